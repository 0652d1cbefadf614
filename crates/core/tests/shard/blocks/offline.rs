//! Many offline MQTT sessions, which are blocked as one backlog.

use menzil_core::Pressure;

use super::{KIB, LOW_DISK, blocked, review, world_with};
use crate::blocked_routes::is_blocked_with;
use crate::sessions::{Clients, clean, lasting};

const BROADCASTS: &str = "a group of offline MQTT sessions with broadcasts";
const DIRECT: &str = "a group of offline MQTT sessions with direct messages";
const PUBLISHER: u64 = 50;
const SESSION_COUNT: u64 = 3000;

/// Each session subscribes to its own number and to `all`. The session `other` has only its own topic.
fn offline_fleet() -> Clients {
    let mut clients = Clients {
        world: world_with(&[], Pressure::default()),
    };
    for number in 0..=SESSION_COUNT {
        let is_other = number == SESSION_COUNT;
        let name = if is_other {
            "other".to_owned()
        } else {
            number.to_string()
        };
        let client = 100 + number;
        clients.connect_as(client, &name, lasting());
        clients.subscribe(client, &name, 1);
        if !is_other {
            clients.subscribe(client, "all", 1);
        }
        clients.leave(client, false);
    }
    clients.connect(PUBLISHER, clean());
    clients.world.shard.set_pressure(LOW_DISK);
    clients
}

fn is_topic_blocked(clients: &mut Clients, topic: &str) -> bool {
    is_blocked_with(&mut clients.world, "amq.topic", topic, "x")
}

#[test]
fn a_broadcast_is_blocked_without_a_block_for_each_session() {
    let mut clients = offline_fleet();
    clients.publish(PUBLISHER, 1, "all", "x");
    clients.publish(PUBLISHER, 1, "other", "x");
    let count = (2..100).find(|_| {
        clients.publish(PUBLISHER, 1, "all", "x");
        review(&mut clients.world).blocked_count > 0
    });
    assert!(matches!(count, Some(18..=24)), "{count:?}");
    assert!(review(&mut clients.world).blocked_count <= 1001);
    assert_eq!(blocked(&mut clients.world), [BROADCASTS]);
    for _ in 0..100 {
        clients.publish(PUBLISHER, 1, "other", "x");
    }
    assert!(is_topic_blocked(&mut clients, "2999"));
    assert!(!is_topic_blocked(&mut clients, "other"));

    clients.pass(2_000_000);
    for _ in 0..SESSION_COUNT {
        clients.pass(1);
    }
    assert!(blocked(&mut clients.world).is_empty());
}

#[test]
fn messages_for_single_sessions_block_the_group() {
    let mut clients = offline_fleet();
    for number in 0..SESSION_COUNT {
        let bytes = if number < 1000 { 1 } else { KIB };
        clients.publish(PUBLISHER, 1, &number.to_string(), &"x".repeat(bytes));
    }
    assert_eq!(blocked(&mut clients.world), [DIRECT]);
    assert!(is_topic_blocked(&mut clients, "2999"));
    assert!(!is_topic_blocked(&mut clients, "0"));

    for _ in 0..3 {
        assert!(!is_topic_blocked(&mut clients, "other"));
        clients.publish(PUBLISHER, 1, "other", "x");
    }
}

#[test]
fn a_flood_into_one_member_blocks_only_that_session() {
    let mut clients = offline_fleet();
    clients.publish(PUBLISHER, 1, "all", "x");
    for _ in 0..300 {
        clients.publish(PUBLISHER, 1, "2999", &"x".repeat(4 * KIB));
    }
    assert_eq!(blocked(&mut clients.world), ["MQTT session '2999'"]);
    assert!(!is_topic_blocked(&mut clients, "2998"));
}

#[test]
fn a_rollout_does_not_continue_to_the_sessions_that_it_has_not_reached() {
    for bytes in [30 * KIB, 100 * KIB] {
        let mut clients = offline_fleet();
        clients.publish(PUBLISHER, 1, "all", "x");
        let body = "x".repeat(bytes);
        let sent_count = (1000..SESSION_COUNT).position(|number| {
            let topic = number.to_string();
            let is_blocked = is_blocked_with(&mut clients.world, "amq.topic", &topic, &body);
            if !is_blocked {
                clients.publish(PUBLISHER, 1, &topic, &body);
                review(&mut clients.world);
            }
            is_blocked
        });
        assert!(sent_count.unwrap() * bytes < 3 << 20, "{sent_count:?}");
        assert!(!is_topic_blocked(&mut clients, "other"));
    }
}
