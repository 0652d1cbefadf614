//! Clients that leave messages unacknowledged (case M12).

use menzil_core::{Body, Effect, SessionOutput, ShardSettings, TopicPublish};
use menzil_model::ConnectionId;

use crate::sessions::{Clients, clean, lasting};

#[test]
fn packet_identifiers_in_use_are_skipped_and_survive_a_crash() {
    let mut clients = Clients::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    clients.connect(2, lasting().receives(2));
    clients.subscribe(2, "t", 1);
    clients.connect(3, clean());
    clients.world.checks_each = false;
    // All messages are queued before the broker knows which will stay unacknowledged.
    for number in 1..=65_537 {
        clients.publish(3, 1, "t", &number.to_string());
    }
    for packet_id in 2..u16::MAX {
        assert_eq!(clients.puback(2, packet_id).len(), 1);
    }
    clients.world.checks_each = true;
    assert_eq!(clients.puback(2, u16::MAX), ["2: copy q1 #2 t 65536"]);
    for round in 0..2 {
        clients.each_restart(round);
        assert_eq!(
            clients.connect(2, lasting().receives(2))[1..],
            ["2: copy q1 #1 t 1 dup", "2: copy q1 #2 t 65536 dup"]
        );
    }
    assert_eq!(clients.puback(2, 1), ["2: copy q1 #3 t 65537"]);
}

#[test]
fn qos_0_bypasses_a_full_window_but_not_a_retained_message() {
    let mut clients = Clients::new();
    clients.connect(2, lasting().receives(1));
    clients.subscribe(2, "t", 1);
    clients.connect(3, clean());
    clients.publish(3, 1, "t", "out");
    clients.publish(3, 1, "t", "waits");
    assert_eq!(clients.publish(3, 0, "t", "a"), ["2: copy q0 #0 t a"]);
    let seen = clients.publish_as(3, 0, "t", "b", true, None);
    assert_eq!(seen, ["2: copy q0 #0 t b"]);
    clients.subscribe(2, "t", 1);
    assert!(clients.publish(3, 0, "t", "c").is_empty());
    assert_eq!(
        clients.puback(2, 1),
        [
            "2: copy q1 #2 t waits",
            "2: copy q0 #0 t b retain",
            "2: copy q0 #0 t c"
        ]
    );
}

#[test]
fn in_a_cluster_a_copy_that_overtakes_waits_for_the_commit_of_its_message() {
    let mut clients = Clients::new();
    clients.world.declare("q");
    clients.world.bind("q", "amq.topic", "zero");
    clients.connect(2, lasting().receives(1));
    clients.subscribe(2, "t", 1);
    clients.subscribe(2, "zero", 0);
    clients.connect(3, clean());
    clients.publish(3, 1, "t", "out");
    clients.publish(3, 1, "t", "waits");
    let publish = TopicPublish {
        packet_id: 9,
        qos: 1,
        retain: false,
        topic: b"zero",
        properties: b"",
        expiry: None,
        payload: Body::Whole(b"stored"),
    };
    let world = &mut clients.world;
    let mut effects = Vec::new();
    world.shard.set_replicated();
    let publisher = ConnectionId(3);
    world
        .shard
        .publish_topic(world.now, publisher, &publish, &mut world.log, &mut effects);
    let copies = effects.iter().filter_map(|effect| {
        let Effect::Session {
            after,
            output: SessionOutput::Copy(_),
            ..
        } = effect
        else {
            return None;
        };
        Some(*after)
    });
    assert_eq!(copies.collect::<Vec<_>>(), [world.log.records.len() as u64]);
}
