//! Message groups: one consumer at a time, in order, spread over consumers.

use menzil_core::{Command, Effect, Output, Reply, Request, ShardSettings};
use menzil_model::{Table, Value};
use proptest::prelude::*;

use crate::reference::{Reference, play, step};
use crate::support::{Seen, World, arguments, body_of, key, name};

fn grouped(extra: &[(&str, Value<'_>)]) -> Table {
    let mut all = vec![("x-group-header", Value::LongString(b"group"))];
    all.extend_from_slice(extra);
    arguments(&all)
}

fn world(settings: ShardSettings, channels: u16, prefetch: u16) -> World {
    let mut world = World::with(settings);
    world.declare_with("q", true, grouped(&[]));
    for channel in 2..2 + channels {
        world.open(key(1, channel));
        world.qos(key(1, channel), prefetch);
        world.consume(key(1, channel), "q", &format!("c{channel}"));
    }
    world
}

/// Returns the channel and body of each delivery.
fn given(effects: &[Effect]) -> Vec<(u16, String)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Channel {
                to,
                output: Output::Deliver { message, .. },
                ..
            } => Some((to.channel.number(), body_of(message))),
            _ => None,
        })
        .collect()
}

fn publish(world: &mut World, group: u8, body: &str) -> Vec<(u16, String)> {
    given(&world.publish_to_group("q", body, group, true))
}

fn ack(world: &mut World, channel: u16, tag: u64) -> Vec<(u16, String)> {
    let request = Request::Ack {
        delivery_tag: menzil_model::DeliveryTag(tag),
        multiple: false,
    };
    let channel = key(1, channel);
    given(&world.execute(Command::Request { channel, request }))
}

fn to(channel: u16, body: &str) -> (u16, String) {
    (channel, body.to_owned())
}

#[test]
fn a_group_stays_with_its_consumer_and_does_not_block_other_groups() {
    let mut world = world(ShardSettings::default(), 2, 1);
    assert_eq!(publish(&mut world, 1, "a1"), [to(2, "a1")]);
    assert_eq!(publish(&mut world, 1, "a2"), [], "its consumer has no room");
    assert_eq!(publish(&mut world, 2, "b1"), [to(3, "b1")]);
    assert_eq!(ack(&mut world, 3, 1), [], "the group is not free");
    assert_eq!(
        publish(&mut world, 0, "-"),
        [to(3, "-")],
        "a message without a group is not blocked"
    );
    assert_eq!(ack(&mut world, 2, 1), [to(2, "a2")]);
}

#[test]
fn messages_of_a_closed_consumer_are_redelivered_in_order() {
    let mut world = world(ShardSettings::default(), 1, 10);
    for body in ["1", "2", "3"] {
        publish(&mut world, 1, body);
    }
    world.requeue(key(1, 2), 2);
    world.open(key(1, 3));
    world.consume(key(1, 3), "q", "other");
    let effects = world.execute(Command::ChannelClosed(key(1, 2)));
    assert_eq!(given(&effects), [to(3, "1"), to(3, "2"), to(3, "3")]);
}

#[test]
fn a_cancelled_consumer_keeps_its_group_until_it_has_settled() {
    let mut world = world(ShardSettings::default(), 2, 1);
    assert_eq!(publish(&mut world, 1, "1"), [to(2, "1")]);
    assert_eq!(publish(&mut world, 1, "2"), []);
    let cancel = Request::Cancel {
        consumer_tag: name("c2"),
        nowait: true,
    };
    assert_eq!(world.request(key(1, 2), cancel), []);
    assert_eq!(publish(&mut world, 1, "3"), []);
    assert_eq!(ack(&mut world, 2, 1), [to(3, "2")]);
    assert_eq!(ack(&mut world, 3, 1), [to(3, "3")]);
}

#[test]
fn get_returns_the_first_message_whose_group_is_free() {
    let mut world = world(ShardSettings::default(), 1, 1);
    for (group, body) in [(1, "a1"), (1, "a2"), (2, "b1"), (2, "b2"), (0, "-")] {
        publish(&mut world, group, body);
    }
    let got: Vec<String> = (0..2)
        .map(|_| match world.get("q").as_slice() {
            [Seen::Got { body, .. }] => body.clone(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(got, ["b1", "-"]);
    assert_eq!(world.get("q"), [Seen::Reply(Reply::GetEmpty)]);
    assert_eq!(ack(&mut world, 1, 1), []);
    assert_eq!(ack(&mut world, 2, 1), [to(2, "a2")]);
}

#[test]
fn purge_and_expiry_remove_skipped_messages() {
    let mut world = World::new();
    world.declare_with("q", true, grouped(&[("x-message-ttl", Value::I32(50))]));
    for channel in 2..4 {
        world.open(key(1, channel));
        world.qos(key(1, channel), 1);
        world.consume(key(1, channel), "q", &format!("c{channel}"));
    }
    assert_eq!(publish(&mut world, 1, "1"), [to(2, "1")]);
    for body in ["2", "3"] {
        assert_eq!(publish(&mut world, 1, body), []);
    }
    assert_eq!(world.tick(60), []);
    assert_eq!(world.shard.queues()[0].counters.expired, 2);
    assert_eq!(publish(&mut world, 1, "4"), []);
    let purge = Request::QueuePurge {
        queue: name("q"),
        nowait: true,
    };
    assert_eq!(world.request(key(1, 1), purge), []);
    assert_eq!(publish(&mut world, 1, "5"), []);
    assert_eq!(ack(&mut world, 2, 1), [to(3, "5")]);
}

#[test]
fn a_full_queue_drops_skipped_messages_first() {
    let mut world = World::new();
    world.declare_with("q", true, grouped(&[("x-max-length", Value::I32(2))]));
    for channel in 2..4 {
        world.open(key(1, channel));
        world.qos(key(1, channel), 1);
        world.consume(key(1, channel), "q", &format!("c{channel}"));
    }
    for body in ["1", "2", "3", "4"] {
        publish(&mut world, 1, body);
    }
    assert_eq!(world.shard.queues()[0].ready, 2);
    assert_eq!(ack(&mut world, 2, 1), [to(3, "3")]);
}

/// A queue with a backlog of these groups, whose bodies are their numbers and are not in memory.
/// Invariants are checked only by `tick`; after each command that would take minutes.
fn backlog(groups: impl Iterator<Item = u8>) -> World {
    let mut world = World::with(ShardSettings {
        content_bytes_max: 100_000,
        index_page_entries: 100,
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.checks_each = false;
    world.declare_with("q", true, grouped(&[]));
    for (number, group) in groups.enumerate() {
        publish(&mut world, group, &number.to_string());
    }
    world
}

/// Starts a consumer with a prefetch of 1 and returns its deliveries.
fn join(world: &mut World, channel: u16) -> Vec<(u16, String)> {
    world.open(key(1, channel));
    world.qos(key(1, channel), 1);
    let request = Request::Consume(world.consume_of("q", "c"));
    let channel = key(1, channel);
    run(world, Command::Request { channel, request })
}

/// Executes a command and finishes any search for a free group. Returns the deliveries.
fn run(world: &mut World, command: Command) -> Vec<(u16, String)> {
    let mut all = world.execute(command);
    while world.shard.deadline().is_some_and(|at| at <= world.now) {
        let mut effects = Vec::new();
        world.shard.expire(world.now, &mut world.log, &mut effects);
        all.extend(world.answered(effects));
    }
    given(&all)
}

/// The consumer acknowledges its first delivery and all that follow, and is cancelled. Returns their
/// numbers.
fn work(world: &mut World, channel: u16) -> Vec<usize> {
    let mut numbers = Vec::new();
    while let [(to, body)] = ack(world, channel, numbers.len() as u64 + 1).as_slice() {
        assert_eq!(*to, channel);
        numbers.push(body.parse().unwrap());
    }
    let cancel = Request::Cancel {
        consumer_tag: name("c"),
        nowait: true,
    };
    world.request(key(1, channel), cancel);
    world.tick(0);
    numbers
}

#[test]
fn other_groups_are_delivered_behind_a_long_busy_group() {
    const BUSY: usize = 30_000;
    let mut world = backlog(std::iter::repeat_n(1, BUSY).chain(2..102));
    assert_eq!(join(&mut world, 2), [to(2, "0")]);
    assert_eq!(join(&mut world, 3), [to(3, &BUSY.to_string())]);
    assert!(work(&mut world, 3).into_iter().eq(BUSY + 1..BUSY + 100));
    let memory_bytes = world.shard.view_queue(b"q").unwrap().memory_bytes;
    assert!(memory_bytes < 1 << 20, "{memory_bytes}");
    assert!(work(&mut world, 2).into_iter().eq(1..BUSY));
    let reads = world.shard.counters().fetched as usize;
    assert!(reads <= 2 * (BUSY + 100), "{reads} reads");
}

#[test]
fn busy_groups_that_alternate_keep_their_order_and_are_read_twice() {
    const COUNT: usize = 15_000;
    let mut world = backlog((1..=3).cycle().take(COUNT).chain([9]));
    for channel in 2..5 {
        let first = (channel - 2).to_string();
        assert_eq!(join(&mut world, channel), [to(channel, &first)]);
    }
    let get = world.get("q");
    assert!(
        matches!([get, world.tick(0)].concat().as_slice(), [Seen::Got { body, .. }] if body == "15000")
    );
    for channel in [4, 2, 3] {
        let own = (usize::from(channel) + 1..COUNT).step_by(3);
        assert!(work(&mut world, channel).into_iter().eq(own));
    }
    let reads = world.shard.counters().fetched as usize;
    assert!(reads <= 2 * (COUNT + 1), "{reads} reads");
}

#[test]
fn a_long_busy_group_survives_a_large_requeue_and_a_purge() {
    const COUNT: usize = 20_000;
    let mut world = backlog(std::iter::repeat_n(1, COUNT));
    world.open(key(1, 2));
    world.qos(key(1, 2), 9000);
    assert_eq!(world.consume(key(1, 2), "q", "c").len(), 9001);
    assert_eq!(join(&mut world, 3), []);
    let closed = Command::ChannelClosed(key(1, 2));
    assert_eq!(run(&mut world, closed), [to(3, "0")]);
    world.tick(0);
    assert_eq!(join(&mut world, 4), []);
    assert_eq!(publish(&mut world, 2, "other"), [to(4, "other")]);
    for number in 1..15_000 {
        assert_eq!(ack(&mut world, 3, number), [to(3, &number.to_string())]);
    }
    let purge = Request::QueuePurge {
        queue: name("q"),
        nowait: true,
    };
    world.request(key(1, 1), purge);
    assert_eq!(publish(&mut world, 1, "new"), []);
    assert_eq!(ack(&mut world, 3, 15_000), [to(3, "new")]);
    world.tick(0);
}

#[test]
fn a_restart_keeps_the_order() {
    let mut world = world(ShardSettings::default(), 2, 1);
    for (group, body) in [(1, "a1"), (1, "a2"), (2, "b1"), (2, "b2"), (1, "a3")] {
        publish(&mut world, group, body);
    }
    world.restart();
    let mut all = Vec::new();
    for channel in 2..4 {
        world.open(key(1, channel));
        world.qos(key(1, channel), 1);
        let consume = Request::Consume(world.consume_of("q", "c"));
        all.extend(given(&world.execute(Command::Request {
            channel: key(1, channel),
            request: consume,
        })));
    }
    assert_eq!(all, [to(2, "a1"), to(3, "b1")]);
    assert_eq!(ack(&mut world, 2, 1), [to(2, "a2")]);
    assert_eq!(ack(&mut world, 3, 1), [to(3, "b2")]);
    assert_eq!(ack(&mut world, 3, 2), []);
    assert_eq!(ack(&mut world, 2, 2), [to(2, "a3")]);
}

proptest! {
    #[test]
    fn groups_match_the_reference_model(
        single_active in prop::bool::weighted(0.2),
        timeout in prop::option::weighted(0.2, 10..30_u64),
        content in prop_oneof![Just(0_u64), Just(300), Just(1 << 20)],
        steps in prop::collection::vec(step(), 0..100),
    ) {
        let queue = grouped(&[
            ("x-single-active-consumer", Value::Bool(single_active)),
            ("x-consumer-timeout", Value::I64(timeout.unwrap_or_default().cast_signed())),
        ]);
        let settings = ShardSettings {
            content_bytes_max: content,
            index_page_entries: 3,
            ..ShardSettings::default()
        };
        let twin = Reference::new(single_active, true).with_timeout(timeout);
        play(World::with(settings), twin, queue, &steps);
    }
}
