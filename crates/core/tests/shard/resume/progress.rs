//! The record says exactly which input has taken durable effect.

use std::cell::RefCell;

use menzil_core::Log as _;
use menzil_core::resume::Outcome;
use menzil_core::{Command, Effect, Request, ShardSettings, batch_split_fact};
use menzil_model::{ConnectionId, Table, Value};

use super::{fail_over, has_queue, leader, leader_with, publish_transient, recorded, register};
use crate::support::{Seen, World, arguments, key, name};

/// The recorded publishes and requests of channel 1.
fn counts(world: &World) -> (u64, u64) {
    let progress = recorded(world, 1, 1).unwrap();
    (progress.publishes, progress.requests)
}

#[test]
fn transient_publishes_without_confirms_are_reported_but_not_written() {
    let mut world = leader();
    world.declare("q");
    world.publish("", "q", "stored");
    publish_transient(&mut world, "q", "first");
    world.shard.take_progress_reports();
    let written = world.log.records.len();
    world.log.batch_start = Some(written);
    publish_transient(&mut world, "q", "second");
    assert_eq!(world.log.records.len(), written);
    let reports = world.shard.take_progress_reports();
    let [(ConnectionId(1), after, progress)] = reports.as_slice() else {
        panic!("{reports:?}");
    };
    assert_eq!(
        (*after, progress.channels[0].publishes),
        (written as u64, 3)
    );
    assert_eq!(counts(&world), (2, 1));

    world.publish("", "q", "stored");
    assert_eq!(counts(&world), (4, 1));
    world.confirm_select();
    world.log.batch_start = Some(world.log.records.len());
    publish_transient(&mut world, "q", "confirmed");
    assert_eq!(counts(&world), (5, 2));
}

#[test]
fn parked_input_counts_when_it_is_executed() {
    let mut world = leader_with(ShardSettings {
        content_bytes_max: 0,
        ..ShardSettings::default()
    });
    world.declare("q");
    world.publish("", "q", "a");
    world.publish("", "q", "b");
    world.get("q");
    world.answer_fetches = false;
    let request = Request::Get {
        queue: name("q"),
        no_ack: true,
    };
    let channel = key(1, 1);
    let effects = world.execute(Command::Request { channel, request });
    assert!(matches!(effects.as_slice(), [Effect::Fetch { .. }]));
    world.publish("", "q", "c");
    assert_eq!(counts(&world), (2, 2));
    world.answer(&effects);
    assert_eq!(counts(&world), (3, 3));
}

#[test]
fn a_closed_channel_keeps_its_counts_until_it_is_opened_again() {
    let mut world = leader_with(ShardSettings {
        transaction_bytes_max: 100,
        ..ShardSettings::default()
    });
    world.declare("q");
    world.request(key(1, 1), Request::TxSelect);
    world.publish("", "q", "fits");
    let refused = world.publish("", "q", "does not fit any more");
    assert!(matches!(refused.as_slice(), [Seen::Refused(_)]));
    assert_eq!(counts(&world), (1, 2));
    world.open(key(1, 1));
    assert_eq!(counts(&world), (0, 0));
    assert_eq!(recorded(&world, 1, 1).unwrap().open_ordinal, 2);
    let connection = ConnectionId(1);
    world.execute(Command::ConnectionClosed { connection });
    assert_eq!(recorded(&world, 1, 1), None);
}

#[test]
fn outcomes_are_merged_and_bounded() {
    let mut world = leader();
    let full = arguments(&[
        ("x-max-length", Value::I32(0)),
        ("x-overflow", Value::LongString(b"reject-publish-dlx")),
        ("x-dead-letter-exchange", Value::LongString(b"amq.fanout")),
    ]);
    world.declare_with("full", true, full);
    world.confirm_select();
    world.publish("", "nowhere", "dropped");
    assert_eq!(world.publish("", "full", "a"), [Seen::Nacked(2)]);
    world.publish("", "full", "b");
    world.publish_as("", "nowhere", "returned", true, None, None);
    let progress = recorded(&world, 1, 1).unwrap();
    let outcome = |first, last, code| Outcome { first, last, code };
    let expected = [
        outcome(2, 3, Outcome::NACKED),
        outcome(4, 4, Outcome::RETURNED),
    ];
    assert_eq!(progress.outcomes, expected);
    assert_eq!(
        (progress.returned, progress.outcomes_dropped_through),
        (1, 0)
    );

    for _ in 0..255 {
        world.publish("", "nowhere", "dropped");
        world.publish("", "full", "c");
    }
    let progress = recorded(&world, 1, 1).unwrap();
    assert_eq!(
        (progress.outcomes.len(), progress.outcomes_dropped_through),
        (256, 3)
    );
    let (.., reported) = world.shard.take_progress_reports().pop().unwrap();
    assert_eq!(reported.channels, [progress]);
    assert!(world.log.records.last().unwrap().len() < 64);
}

#[test]
fn a_full_disk_drops_all_records_until_there_is_room() {
    let mut world = leader();
    world.declare("q");
    world.publish("", "q", "a");
    world.log.full = true;
    assert_eq!(world.drain("q"), ["a"]);
    world.connect(2);
    register(&mut world, 2);
    world.open(key(2, 1));
    assert!(!world.shard.is_resumable());
    assert_eq!(recorded(&world, 1, 1), None);
    // A report must not reach the entry node while a next leader could still have the old record.
    let (_, after, _) = world.shard.take_progress_reports().pop().unwrap();
    world.log.full = false;
    let later = world.log.records.split_off(after as usize);
    assert_eq!(recorded(&world, 1, 1), None);
    world.log.records.extend(later);

    world.publish("", "q", "b");
    assert_eq!(counts(&world).0, 2);
    assert_eq!(recorded(&world, 2, 1).unwrap().open_ordinal, 1);
}

#[test]
fn a_table_that_did_not_fit_is_seldom_measured_again() {
    let mut world = leader();
    let sizes_asked_in = |world: &mut World, batches: u32| {
        world.log.refused_growth = Some(RefCell::default());
        (0..batches).for_each(|_| world.shard.finish(&mut world.log));
        let mut sizes = world.log.refused_growth.as_ref().unwrap().take();
        sizes.dedup();
        sizes
    };
    world.log.refused_growth = Some(RefCell::default());
    world.declare_with("first", false, Table::empty());
    let measured = sizes_asked_in(&mut world, 1000);
    assert_eq!(measured.len(), 1);
    world.declare_with("second", false, Table::empty());
    assert_eq!(sizes_asked_in(&mut world, 1000), measured);
    assert!(sizes_asked_in(&mut world, 66_000).last() > measured.last());
    assert!(!world.shard.is_resumable());

    world.log.refused_growth = None;
    (0..257).for_each(|_| world.shard.finish(&mut world.log));
    fail_over(&mut world);
    assert!(has_queue(&world, "first") && has_queue(&world, "second"));
}

#[test]
fn a_log_that_ends_inside_a_split_batch_resumes_nobody() {
    let mut world = leader();
    world.log.append(&batch_split_fact(true), 0);
    assert_eq!(recorded(&world, 1, 1), None);
    world.log.append(&batch_split_fact(false), 0);
    fail_over(&mut world);
    assert_eq!(world.shard.pending_clients().len(), 1);
}

#[test]
fn a_change_of_another_version_drops_all_records() {
    let mut world = leader();
    let unknown = menzil_model::Fact::Catalogued {
        section: name("resume"),
        key: Vec::new(),
        value: Some(vec![2, 1].into()),
    };
    world.log.append(&unknown, 0);
    fail_over(&mut world);
    assert_eq!(world.shard.pending_clients(), []);
    assert!(world.shard.may_have_lost_transient_messages());
}
