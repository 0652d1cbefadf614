//! Queues with a single active consumer or message groups, whose consumer holds a delivery in a crash.

use menzil_core::Request;
use menzil_core::resume::{ClientState, RelayNotice};
use menzil_model::{ConnectionId, Value};

use super::{abandon, describe, fail_over, leader, register, resume};
use crate::support::{Seen, World, arguments, delivered, key, name, seen};

const SINGLE_ACTIVE: (&str, Value<'_>) = ("x-single-active-consumer", Value::Bool(true));
const GROUPS: (&str, Value<'_>) = ("x-group-header", Value::LongString(b"group"));

/// Crashes while client 1 holds a message, and resumes client 2. Returns the state of client 1.
fn crash_with_holder(argument: (&str, Value<'_>)) -> (World, ClientState) {
    crash_after(argument, consume)
}

fn consume(world: &mut World) {
    world.consume(key(1, 1), "q", "holder");
}

fn get(world: &mut World) {
    world.get("q");
}

fn consume_and_cancel(world: &mut World) {
    consume(world);
    cancel(world, "holder");
}

fn cancel(world: &mut World, tag: &str) -> Vec<Seen> {
    world.request(
        key(1, 1),
        Request::Cancel {
            consumer_tag: name(tag),
            nowait: true,
        },
    )
}

fn crash_after(argument: (&str, Value<'_>), take: fn(&mut World)) -> (World, ClientState) {
    let mut world = leader();
    world.connect(2);
    register(&mut world, 2);
    world.open(key(2, 1));
    world.declare_with("q", true, arguments(&[argument]));
    world.publish("", "q", "a");
    take(&mut world);
    world.consume(key(2, 1), "q", "other");
    let [holder, other] = [1, 2].map(|number| describe(&world, number));
    fail_over(&mut world);
    assert_eq!(resume(&mut world, 2, &other, true), []);
    (world, holder)
}

#[test]
fn the_active_consumer_stays_active_if_it_resumes_last() {
    let (mut world, holder) = crash_with_holder(SINGLE_ACTIVE);
    assert_eq!(
        resume(&mut world, 1, &holder, true),
        [delivered(2, "a", true)]
    );
    assert_eq!(world.tick(30_000), []);
}

#[test]
fn a_queue_continues_when_its_holder_is_abandoned() {
    for argument in [SINGLE_ACTIVE, GROUPS] {
        let (mut world, _) = crash_with_holder(argument);
        assert_eq!(seen(&abandon(&mut world, 1)), [delivered(1, "a", true)]);
    }
}

#[test]
fn groups_wait_until_the_holder_has_settled_its_last_delivery() {
    let (mut world, holder) = crash_with_holder(GROUPS);
    let settled = |tag| Request::Cancel {
        consumer_tag: name(&RelayNotice::Settled(tag).to_tag()),
        nowait: true,
    };
    assert_eq!(resume(&mut world, 1, &holder, true), []);
    assert_eq!(world.request(key(1, 1), settled(0)), []);
    assert!(world.shard.move_blocker(ConnectionId(1)).is_some());
    assert_eq!(
        world.request(key(1, 1), settled(1)),
        [delivered(1, "a", true)]
    );
    assert_eq!(world.shard.move_blocker(ConnectionId(1)), None);
}

#[test]
fn a_holder_that_does_not_settle_is_told_before_another_consumer_continues() {
    for cancel_notify in [true, false] {
        let (mut world, holder) = crash_with_holder(GROUPS);
        resume(&mut world, 1, &holder, cancel_notify);
        assert_eq!(world.tick(29_000), []);
        let seen = world.tick(1000);
        assert!(matches!(
            (&seen[0], cancel_notify),
            (Seen::Cancelled(_), true) | (Seen::Refused(_), false)
        ));
        assert_eq!(seen[1..], []);
        assert_eq!(world.tick(4000), []);
        assert_eq!(world.tick(1000), [delivered(1, "a", true)]);
    }
}

#[test]
fn a_queue_waits_for_a_holder_without_a_consumer() {
    for argument in [SINGLE_ACTIVE, GROUPS] {
        for take in [get, consume_and_cancel] {
            let resumed = || {
                let (mut world, holder) = crash_after(argument, take);
                assert_eq!(resume(&mut world, 1, &holder, true), []);
                world
            };
            let next = [delivered(1, "a", true)];
            assert_eq!(
                cancel(&mut resumed(), &RelayNotice::Settled(1).to_tag()),
                next
            );
            // An unknown tag closes the channel.
            assert_eq!(resumed().ack(key(1, 1), 9)[1..], next);
            let mut world = resumed();
            assert!(matches!(world.tick(30_000)[..], [Seen::Refused(_)]));
            assert_eq!(world.tick(5000), next);
        }
    }
}

#[test]
fn a_holder_that_cancels_after_the_crash_keeps_its_group() {
    let (mut world, holder) = crash_with_holder(GROUPS);
    resume(&mut world, 1, &holder, true);
    assert_eq!(cancel(&mut world, "holder"), []);
    assert_eq!(
        cancel(&mut world, &RelayNotice::Settled(1).to_tag()),
        [delivered(1, "a", true)]
    );
}

#[test]
fn a_holder_without_a_consumer_is_closed_only_if_another_channel_waits() {
    let (mut world, holder) = crash_after(SINGLE_ACTIVE, get);
    resume(&mut world, 1, &holder, true);
    world.request(
        key(2, 1),
        Request::Cancel {
            consumer_tag: name("other"),
            nowait: true,
        },
    );
    assert_eq!(world.tick(60_000), []);
    assert!(world.shard.move_blocker(ConnectionId(1)).is_some());
    world.request(
        key(2, 1),
        Request::Get {
            queue: name("q"),
            no_ack: true,
        },
    );
    assert!(matches!(world.tick(5000)[..], [Seen::Refused(_)]));
    world.tick(5000);
    assert!(
        world
            .consume(key(2, 1), "q", "other")
            .contains(&delivered(1, "a", true))
    );
}
