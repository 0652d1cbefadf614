//! Dormant MQTT sessions: compacting them changes nothing that clients or the journal can see.

use menzil_core::{
    PolicyRequest, SessionLimit, SessionOpen, SessionRequest, SessionStats, Shard, ShardSettings,
};
use menzil_model::fact::Content;
use menzil_model::{Fact, Value};
use proptest::prelude::*;

use super::{Clients, clean, lasting, packet};
use crate::support::{arguments, name, references_of};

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

#[test]
fn a_client_that_leaves_during_its_retained_messages_gets_the_rest_from_a_dormant_session() {
    let mut clients = Clients::new();
    clients.world.checks_each = false;
    clients.connect(3, clean());
    for number in 0..1000 {
        clients.publish_as(3, 1, &format!("t/{number:04}"), "x", true, None);
    }
    clients.leave(3, false);
    clients.connect(2, lasting().receives(1));
    clients.subscribe_as(2, "#", 1, 0);
    clients.leave(2, false);
    compact(&mut clients.world.shard);
    assert_eq!(clients.world.shard.dormant_session_count(), 1);

    let mut seen = clients.connect(2, lasting().receives(1));
    for number in 0..1000 {
        seen.extend(clients.pass(1));
        assert!(
            seen.concat().contains(&format!("t/{number:04}")),
            "{seen:?}"
        );
        seen = clients.puback(2, packet(&seen));
    }
}

#[test]
fn retained_messages_keep_their_subscription_identifiers_in_a_dormant_session() {
    for qos in 0..2 {
        let mut clients = Clients::new();
        clients.connect(3, clean());
        clients.publish_as(3, 1, "t/a", "x", true, None);
        clients.publish_as(3, 1, "t/b", "x", true, None);
        clients.publish_as(3, qos, "t/c", "x", true, None);
        clients.leave(3, false);
        clients.connect(2, lasting().receives(1));
        clients.subscribe_as(2, "t/+", 1, 7);
        clients.subscribe_as(2, "t/a", 1, 8);
        clients.leave(2, false);
        compact(&mut clients.world.shard);
        assert_eq!(clients.world.shard.dormant_session_count(), 1);

        let seen = clients.connect(2, lasting());
        let ids: Vec<_> = seen
            .iter()
            .filter_map(|line| Some(line.split_once(" ids ")?.1))
            .collect();
        assert_eq!(ids, ["[7]", "[7]", "[7]", "[8]"], "{seen:?}");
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
    shard.freeze_draft(draft).write(&mut |fact| match fact {
        // The division of the entries into pages may differ.
        Fact::Page { queue, entries } => facts.extend(
            entries
                .entries()
                .map(|entry| format!("{queue:?} {entry:?}")),
        ),
        other => facts.push(format!("{other:?}")),
    });
    let summary = shard.summary();
    // The estimate for entries depends on how they are stored.
    let bytes = (summary.session_messages == 0).then(|| shard.checkpoint_bytes());
    let mut references = Vec::new();
    shard.for_each_reference(&mut |first, count, _| references.extend(first..first + count));
    references.sort_unstable();
    let messages = summary.session_messages;
    format!("{stats:?} {sessions:?} {owned:?} {messages} {bytes:?} {facts:?} {references:?}")
}

/// Drops the cached messages, as a dormant session does, so that two shards read the same ones.
fn evict_messages(shard: &mut Shard) {
    shard.set_content_bytes_max(0);
    shard.set_content_bytes_max(ShardSettings::default().content_bytes_max);
}

fn offline_subscriber(index_page_entries: usize, limit: SessionLimit) -> Clients {
    let mut settings = ShardSettings {
        index_page_entries,
        chunk_bytes: 16,
        ..ShardSettings::default()
    };
    settings.sessions.messages_max = 50;
    settings.sessions.limit = limit;
    let mut clients = Clients::with(settings);
    clients.connect(10, lasting());
    clients.subscribe(10, "t", 1);
    clients.leave(10, false);
    clients.connect(11, clean());
    clients
}

/// Changes the backlog of [`offline_subscriber`]. Returns what the clients receive.
fn backlog_step(clients: &mut Clients, kind: u8, count: u16) -> Vec<String> {
    let mut seen = clients.pass(u64::from(count) * 200);
    clients.world.shard.set_arrival_time(clients.world.now);
    match kind {
        0 | 1 => {
            clients.each_restart(kind.into());
            clients.connect(11, clean());
        }
        2 | 3 => {
            // The client acknowledges some messages, and leaves with others in flight.
            let mut received = clients.connect(10, lasting().receives(3));
            for position in 1..usize::from(count) {
                let Some(copy) = received.get(position) else {
                    break;
                };
                let packet_id = copy.split(['#', ' ']).nth(4).unwrap().parse().unwrap();
                received.extend(clients.puback(10, packet_id));
            }
            clients.leave(10, false);
            seen.extend(received);
        }
        4 => {
            clients
                .world
                .publish("amq.topic", "t", "a body that takes three chunks to store");
        }
        _ => {
            for number in 0..count {
                let expiry = (kind > 9).then_some(u32::from(count ^ number) + 1);
                let body = format!("{kind}-{number}");
                seen.extend(clients.publish_as(
                    11,
                    u8::from(kind != 5),
                    "t",
                    &body,
                    kind.is_multiple_of(3),
                    expiry,
                ));
            }
        }
    }
    seen
}

fn backlog_report(clients: &Clients) -> String {
    let shard = &clients.world.shard;
    let log = &clients.world.log;
    assert_eq!(references_of(shard, log.records.len()), log.references);
    let mut stats = SessionStats::default();
    shard.count_sessions(0, &mut stats);
    let oldest = shard.view_oldest_of_session(b"c10").resolve_arrival_times();
    let messages = shard.summary().session_messages;
    format!(
        "{:?} {stats:?} {oldest:?} {messages}",
        shard.view_session(b"c10")
    )
}

#[test]
fn a_checkpoint_includes_a_message_that_arrives_after_its_session_was_copied() {
    let mut clients = offline_subscriber(256, SessionLimit::DropOldest);
    compact(&mut clients.world.shard);
    let mut draft = clients.world.shard.draft();
    while clients.world.shard.copy_queues(&mut draft) {}
    clients.publish(11, 1, "t", "a");
    let mut shard = Shard::new(ShardSettings::default());
    clients
        .world
        .shard
        .freeze_draft(draft)
        .write(&mut |fact| shard.apply(0, fact.clone()));
    assert_eq!(shard.summary().session_messages, 1);
}

const FLEET: u64 = 1200;

fn offline_fleet() -> Clients {
    let mut clients = Clients::new();
    // The check of the invariants copies every session.
    clients.world.checks_each = false;
    for client in 100..100 + FLEET {
        let open = SessionOpen {
            repeats_refused: false,
            client_id: format!("device-{client}").into(),
            user: name("guest"),
            clean_start: false,
            expiry: 1000,
            receive_max: 20,
            will: None,
            exchange: None,
            rights: None,
        };
        clients.request(client, SessionRequest::Open(Box::new(open)));
        clients.subscribe(client, "t", 1);
        clients.leave(client, false);
    }
    clients.connect(11, clean());
    clients
}

#[track_caller]
fn assert_mostly_dormant(shard: &Shard, messages_each: u64) {
    assert_eq!(shard.summary().session_messages, FLEET * messages_each);
    assert!((shard.expanded_queue_count() as u64) < FLEET / 2);
}

#[test]
fn broadcasts_listings_and_policies_rebuild_no_offline_session() {
    let mut clients = offline_fleet();
    clients.world.shard.set_near_watermark(true);
    clients.publish(11, 0, "t", "dropped");
    clients.publish(11, 1, "t", "fast path");
    clients.publish(11, 2, "t", "general path");
    clients.world.publish("amq.topic", "t", "AMQP");

    let world = &mut clients.world;
    let definition = arguments(&[("alternate-exchange", Value::LongString(b"x"))]);
    let policy = PolicyRequest {
        name: b"p",
        is_operator: false,
        pattern: Some(Value::LongString(b"^none$")),
        apply_to: None,
        priority: None,
        definition: Some(Value::Table(definition.fields())),
    };
    world
        .shard
        .apply(0, Fact::PolicySet(policy.check().unwrap()));
    world
        .shard
        .expire(world.now, &mut world.log, &mut Vec::new());
    for session in world
        .shard
        .sessions()
        .iter()
        .filter(|session| session.durable)
    {
        assert_eq!((session.ready, session.dropped_offline), (3, 1));
        world.shard.view_oldest_of_session(&session.client_id);
    }
    world.checkpoint();
    world.shard.stop(&mut world.log);
    assert_eq!(world.shard.expanded_queue_count(), 1);
    assert_eq!(world.shard.content_bytes(), 0);
}

#[test]
fn recovery_and_expiry_keep_most_offline_sessions_dormant() {
    let mut clients = offline_fleet();
    clients.publish_as(11, 1, "t", "expires", false, Some(5));
    for _ in 0..20 {
        clients.publish(11, 1, "t", "stays");
    }
    let world = &mut clients.world;
    assert_mostly_dormant(&world.shard, 21);

    for records in [world.log.records.clone(), world.checkpoint().1] {
        let mut shard = Shard::new(ShardSettings::default());
        for (index, record) in (1..).zip(&records) {
            shard.apply(index, Fact::decode(record, Content::Skip).unwrap());
        }
        assert!(shard.depends_on_time());
        world.log.references = references_of(&shard, world.log.records.len());
        assert_mostly_dormant(&shard, 21);
        shard.set_replicated();
        shard.start(world.now, &name("/"), &mut world.log);
        assert_mostly_dormant(&shard, 21);
        let later = world.now + 6000;
        while shard.deadline().is_some_and(|at| at <= later) {
            shard.expire(later, &mut world.log, &mut Vec::new());
        }
        assert_mostly_dormant(&shard, 20);
        assert_eq!(
            references_of(&shard, world.log.records.len()),
            world.log.references
        );
        shard.check_invariants();
    }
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
            evict_messages(&mut plain.world.shard);
            evict_messages(&mut compacted.world.shard);
            let summary = format!("{:?}", compacted.world.shard.summary());
            let before = reports(&mut compacted.world.shard);
            compact(&mut compacted.world.shard);
            prop_assert_eq!(reports(&mut compacted.world.shard), before);
            prop_assert_eq!(format!("{:?}", compacted.world.shard.summary()), summary);
        }
        prop_assert_eq!(&plain.world.log.records, &compacted.world.log.records);
    }

    #[test]
    fn a_dormant_backlog_behaves_like_a_resident_one(
        steps in prop::collection::vec((0..12_u8, 1..24_u16), 0..24),
        page_entries in prop::sample::select(vec![3, 256]),
        limit in prop::sample::select(vec![SessionLimit::DropOldest, SessionLimit::DropNewest]),
    ) {
        let mut plain = offline_subscriber(page_entries, limit);
        let mut compacted = offline_subscriber(page_entries, limit);
        for (kind, count) in steps {
            // A mutable lookup makes the session resident.
            let world = &mut plain.world;
            let id = world.shard.session_id(b"c10").unwrap();
            world.shard.set_discards_deferred(0, id, false, &mut world.log, &mut Vec::new());
            compact(&mut compacted.world.shard);
            prop_assert!(compacted.world.shard.dormant_session_count() > 0);

            let expected = backlog_step(&mut plain, kind, count);
            prop_assert_eq!(backlog_step(&mut compacted, kind, count), expected);
            prop_assert_eq!(backlog_report(&compacted), backlog_report(&plain));
        }
    }
}
