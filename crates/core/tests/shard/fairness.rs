//! Queues whose consumers share a connection or a channel's prefetch limit take turns.

use menzil_core::{Command, Effect, Reply, Request, ShardSettings};
use menzil_model::{ConnectionId, Value};

use crate::support::{Seen, World, arguments, key, name, seen};

/// Credit for about four of the messages below.
const CREDIT_BYTES: u64 = 1000;

fn world(content_bytes_max: u64) -> World {
    World::with(ShardSettings {
        credit_bytes: CREDIT_BYTES,
        content_bytes_max,
        ..ShardSettings::default()
    })
}

/// Messages whose bodies repeat the queue's name. Transient ones stay in memory.
fn fill(world: &mut World, queue: &str, count: usize, delivery_mode: u8) {
    for _ in 0..count {
        let body = queue.repeat(200);
        world.publish_as("", queue, &body, false, Some(delivery_mode), None);
    }
}

/// Returns the queue name of each delivery, one character each.
fn queues(seen: &[Seen]) -> String {
    seen.iter()
        .filter_map(|one| match one {
            Seen::Delivered { body, .. } | Seen::Got { body, .. } => body.chars().next(),
            _ => None,
        })
        .collect()
}

fn drain(world: &mut World) -> Vec<Effect> {
    world.execute(Command::Drained {
        connection: ConnectionId(1),
        bytes: CREDIT_BYTES,
    })
}

/// Evicts cached bodies: with no memory for bodies, any work on queue `a` evicts those of other
/// queues.
fn evict(world: &mut World) {
    world.declare("a");
}

/// Queue `a` uses all the credit of connection 1, and has more in memory.
fn saturated(content_bytes_max: u64) -> World {
    let mut world = world(content_bytes_max);
    world.declare("a");
    fill(&mut world, "a", 100, 1);
    world.consume(key(1, 1), "a", "a");
    world.open(key(1, 2));
    world
}

#[test]
fn a_second_queue_is_served_as_soon_as_a_saturated_connection_has_credit() {
    for channel in [1, 2] {
        let mut world = saturated(u64::MAX);
        world.declare("b");
        world.consume(key(1, channel), "b", "b");
        for _ in 0..3 {
            fill(&mut world, "b", 1, 1);
            assert!(queues(&seen(&drain(&mut world))).starts_with("ba"));
        }
    }
}

#[test]
fn a_consumer_that_never_gets_a_message_does_not_keep_its_queue_first() {
    let mut world = saturated(u64::MAX);
    let lower = arguments(&[("x-priority", Value::I32(-1))]);
    world.consume_with(key(1, 2), "a", "spare", lower);
    world.declare("b");
    fill(&mut world, "b", 100, 1);
    world.consume(key(1, 2), "b", "b");
    let first = |_| queues(&seen(&drain(&mut world))).remove(0);
    assert_eq!((0..6).map(first).collect::<String>(), "bababa");
}

#[test]
fn a_queue_keeps_its_turn_while_its_message_is_read() {
    let grouped = [("x-group-header", Value::LongString(b"group"))];
    for fields in [&[][..], &grouped] {
        let mut world = saturated(0);
        world.declare_with("b", true, arguments(fields));
        fill(&mut world, "b", 3, 2);
        world.consume(key(1, 2), "b", "b");
        evict(&mut world);
        world.answer_fetches = false;
        let mut order = String::new();
        for _ in 0..8 {
            let effects = drain(&mut world);
            order += &queues(&seen(&effects));
            order += &queues(&seen(&world.answer(&effects)));
            evict(&mut world);
        }
        assert_eq!(order.matches('b').count(), 3, "{order}");
    }
}

#[test]
fn a_get_keeps_its_turn_while_its_message_is_read() {
    let mut world = saturated(0);
    world.declare("b");
    fill(&mut world, "b", 1, 2);
    evict(&mut world);
    let queue = name("b");
    let no_ack = true;
    assert_eq!(world.request(key(1, 2), Request::Get { queue, no_ack }), []);
    let order = queues(&seen(&drain(&mut world)));
    assert!(order.starts_with('a') && order.contains('b'), "{order}");
}

#[test]
fn reserved_credit_is_released_when_the_queue_is_deleted() {
    let mut world = saturated(0);
    world.declare("b");
    world.publish("", "b", &"b".repeat(5000));
    evict(&mut world);
    world.consume(key(1, 2), "b", "b");
    world.answer_fetches = false;
    let read = drain(&mut world);
    assert_eq!(queues(&seen(&read)), "");
    world.request(key(1, 2), delete("b"));
    assert!(queues(&seen(&world.answer(&read))).starts_with('a'));
}

#[test]
fn a_get_is_answered_when_its_queue_is_deleted_during_the_read() {
    let mut world = world(0);
    world.declare("b");
    fill(&mut world, "b", 1, 2);
    world.restart();
    world.answer_fetches = false;
    world.open(key(1, 2));
    let queue = name("b");
    let no_ack = true;
    let read = world.execute(Command::Request {
        channel: key(1, 1),
        request: Request::Get { queue, no_ack },
    });
    world.request(key(1, 2), delete("b"));
    assert_eq!(seen(&world.answer(&read)), [Seen::Reply(Reply::GetEmpty)]);
}

fn delete(queue: &str) -> Request {
    Request::QueueDelete {
        queue: name(queue),
        if_unused: false,
        if_empty: false,
        nowait: false,
    }
}

#[test]
fn queues_take_turns_at_a_channel_limit_whether_in_memory_or_on_disk() {
    for modes in [[1, 1, 1], [2, 2, 2], [1, 2, 1], [2, 1, 2]] {
        let mut world = World::with(ShardSettings {
            content_bytes_max: 0,
            ..ShardSettings::default()
        });
        let qos = Request::Qos {
            prefetch_size: 0,
            prefetch_count: 1,
            global: true,
        };
        world.request(key(1, 1), qos);
        let mut order = String::new();
        for (queue, mode) in ["a", "b", "c"].into_iter().zip(modes) {
            world.declare(queue);
            fill(&mut world, queue, 10, mode);
            order += &queues(&world.consume(key(1, 1), queue, queue));
        }
        for tag in 1..30 {
            order += &queues(&world.ack(key(1, 1), tag));
        }
        assert_eq!(order, "abc".repeat(10), "{modes:?}");
    }
}
