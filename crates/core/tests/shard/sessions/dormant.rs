//! Dormant MQTT sessions: compacting them changes nothing that clients or the journal can see.

use menzil_core::{SessionStats, Shard};
use proptest::prelude::*;

use super::{Clients, clean, lasting};

fn compact(shard: &mut Shard) {
    let mut next = Some(0);
    while let Some(from) = next {
        next = shard.compact_idle_sessions(from);
    }
}

#[test]
fn clients_that_connect_and_subscribe_leave_only_the_last_session_resident() {
    let mut clients = Clients::new();
    for client in 10..20 {
        clients.connect(client, clean());
        clients.subscribe(client, "t", 1);
    }
    assert_eq!(clients.world.shard.dormant_session_count(), 9);
}

#[test]
fn a_session_is_dormant_again_once_its_messages_are_acknowledged() {
    let mut clients = Clients::new();
    clients.connect(10, lasting());
    clients.subscribe(10, "t", 1);
    for packet_id in 1..3 {
        compact(&mut clients.world.shard);
        assert_eq!(clients.world.shard.dormant_session_count(), 1);
        let seen = clients.publish(10, 1, "t", "a").join(", ");
        let copy = seen.split_once("copy q1 #").unwrap().1;
        assert_eq!(copy, format!("{packet_id} t a"));
        compact(&mut clients.world.shard);
        assert_eq!(clients.world.shard.dormant_session_count(), 0);
        clients.puback(10, packet_id);
    }
}

/// Performs one step for one of three clients. Returns what the clients receive.
fn step(clients: &mut Clients, (kind, client, number): (u8, u64, u8)) -> Vec<String> {
    let qos = number % 3;
    let packet_id = u16::from(number);
    match kind {
        0 => clients.connect(client, clean().will("t", 0)),
        1 | 2 => clients.connect(client, lasting().will("t", 2)),
        3 => clients.leave(client, qos == 0),
        4 | 5 => clients.subscribe_as(client, "t", qos, number.into()),
        6 => clients.subscribe_as(client, "$share/g/t", qos, 0),
        7..=9 => clients.publish_as(client, qos, "t", "m", number == 4, Some(5)),
        10 | 11 => clients.puback(client, packet_id),
        12 => clients.pubrel(client, 7),
        _ => clients.pass(10_u64.pow(number.into())),
    }
}

/// What the management API reports, and the facts of an incremental checkpoint.
fn reports(shard: &mut Shard) -> String {
    let mut stats = SessionStats::default();
    shard.count_sessions(0, &mut stats);
    let mut sessions = shard.view_sessions(0).unwrap_or_default();
    sessions.sort_by(|a, b| a.client_id.cmp(&b.client_id));
    let mut owned = shard.sessions_of(|_| true);
    owned.sort_unstable();
    let draft = shard.draft();
    let mut facts = Vec::new();
    shard
        .freeze_draft(draft)
        .write(&mut |fact| fact.encode(&mut facts));
    let summary = shard.summary();
    let bytes = shard.checkpoint_bytes();
    format!("{stats:?} {sessions:?} {owned:?} {summary:?} {bytes} {facts:?}")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn compacting_after_each_step_changes_no_output_record_or_report(
        steps in prop::collection::vec((0..14_u8, 10..13_u64, 1..7_u8), 0..60),
    ) {
        let (mut plain, mut compacted) = (Clients::new(), Clients::new());
        let mut has_connected = std::collections::BTreeSet::new();
        for one in steps {
            // A connection sends one CONNECT.
            if one.0 <= 2 && !has_connected.insert(one.1) {
                prop_assert_eq!(plain.leave(one.1, true), compacted.leave(one.1, true));
            }
            prop_assert_eq!(step(&mut plain, one), step(&mut compacted, one));
            let before = reports(&mut compacted.world.shard);
            compact(&mut compacted.world.shard);
            prop_assert_eq!(reports(&mut compacted.world.shard), before);
        }
        prop_assert_eq!(&plain.world.log.records, &compacted.world.log.records);
    }
}
