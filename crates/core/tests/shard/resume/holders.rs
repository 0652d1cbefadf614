//! Queues with a single active consumer or message groups, whose consumer holds a delivery in a crash.

use menzil_core::resume::{ClientState, RelayNotice};
use menzil_core::{Command, Effect, Request};
use menzil_model::{ConnectionId, Properties, Value};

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

/// A leader on which client 1 holds a message, and client 2 waits for it.
fn leader_with_holder(queue_arguments: &[(&str, Value<'_>)], take: fn(&mut World)) -> World {
    let mut world = leader();
    world.connect(2);
    register(&mut world, 2);
    world.open(key(2, 1));
    world.declare_with("q", true, arguments(queue_arguments));
    world.publish("", "q", "a");
    take(&mut world);
    world.consume(key(2, 1), "q", "other");
    world
}

fn crash_after(argument: (&str, Value<'_>), take: fn(&mut World)) -> (World, ClientState) {
    let mut world = leader_with_holder(&[argument], take);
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

/// Whether the redelivery that `event` causes waits for a commit. A leader that was replaced can
/// commit nothing, so it sends only a redelivery that does not wait.
fn redelivery_waits(world: &mut World, event: impl Fn(&mut World) -> Vec<Effect>) -> bool {
    let committed = world.log.records.len() as u64;
    let mut effects = event(world);
    effects.retain(|effect| matches!(effect, Effect::Channel { to, .. } if *to == key(2, 1)));
    assert_eq!(seen(&effects), [delivered(1, "a", true)]);
    matches!(effects[0], Effect::Channel { after, .. } if after > committed)
}

/// What the old leader sees when client 1 resumes on a new one.
fn lose_tunnel(world: &mut World) -> Vec<Effect> {
    let connection = ConnectionId(1);
    world.shard.interrupt(connection);
    world.execute(Command::ConnectionClosed { connection })
}

#[test]
fn a_replaced_leader_does_not_redeliver_what_a_resumed_client_holds() {
    let quorum = ("x-queue-type", Value::LongString(b"quorum"));
    for arguments in [&[SINGLE_ACTIVE, quorum][..], &[SINGLE_ACTIVE], &[GROUPS]] {
        let mut world = leader_with_holder(arguments, consume);
        assert!(redelivery_waits(&mut world, lose_tunnel));
    }
    for take in [get, consume_and_cancel] {
        let mut world = leader_with_holder(&[SINGLE_ACTIVE], take);
        assert!(redelivery_waits(&mut world, lose_tunnel));
    }
    let mut unordered = leader_with_holder(&[], consume);
    assert!(!redelivery_waits(&mut unordered, lose_tunnel));
}

#[test]
fn a_replaced_leader_does_not_redeliver_after_a_consumer_timeout() {
    let timeout = ("x-consumer-timeout", Value::I64(60_000));
    for take in [consume, get] {
        let mut world = leader_with_holder(&[SINGLE_ACTIVE, timeout], take);
        assert!(redelivery_waits(&mut world, |world| world.pass_time(120_000)));
    }
}

#[test]
fn a_replaced_leader_does_not_redeliver_what_is_held_from_an_earlier_crash() {
    for take in [consume, get, consume_and_cancel] {
        let (mut world, holder) = crash_after(GROUPS, take);
        resume(&mut world, 1, &holder, true);
        assert!(redelivery_waits(&mut world, lose_tunnel));
    }
}

#[test]
fn a_redelivery_waits_until_an_abandoned_holder_cannot_resume() {
    for argument in [SINGLE_ACTIVE, GROUPS] {
        let (mut world, _) = crash_with_holder(argument);
        assert!(redelivery_waits(&mut world, |world| abandon(world, 1)));
    }
}

#[test]
fn a_replaced_leader_does_not_pass_new_transient_messages_to_the_next_consumer() {
    let mut world = leader_with_holder(&[SINGLE_ACTIVE], consume);
    world.ack(key(1, 1), 1);
    let committed = world.log.records.len() as u64;
    lose_tunnel(&mut world);
    // The later publishes use the cached route.
    for _ in 0..3 {
        let effects = world.execute(Command::Request {
            channel: key(2, 1),
            request: world.publish_request("", "q", "b", false, &Properties::default()),
        });
        assert!(matches!(effects[..], [Effect::Channel { after, .. }] if after > committed));
    }
}
