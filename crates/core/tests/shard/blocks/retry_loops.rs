//! A retry loop neither outgrows the disk or a quota, nor stops for good.

use std::collections::BTreeSet;

use menzil_core::{DeadLetterWait, Pressure, Rejection, Request, Stage};
use menzil_model::{DeliveryTag, Table, Value};

use super::{KIB, LOW_DISK, blocked, feed, review, world_with};
use crate::delays::{delay, delayed};
use crate::support::{World, arguments, key};

#[test]
fn an_empty_work_queue_stays_blocked_while_its_retry_loop_is_full() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_dead_lettering("work", "retry", &[]);
    world.declare_dead_lettering("retry", "work", &[("x-message-ttl", Value::I32(1000))]);
    world.consume(key(1, 1), "work", "worker");
    feed(&mut world, "work", 300);
    world.shard.set_pressure(LOW_DISK);
    let reject_all = Request::Reject {
        delivery_tag: DeliveryTag(300),
        multiple: true,
        requeue: false,
        method: Rejection::Nack,
    };
    world.request(key(1, 1), reject_all);
    // The expired messages wait for their reads, so new dead letters cannot wait for them.
    world.answer_fetches = false;
    world.tick(2000);
    assert_eq!(blocked(&mut world), ["queue 'retry'", "queue 'work'"]);
}

/// Rejects one message again and again, which leaves a copy in `audit` each time. Returns the number of copies.
fn run_retry_loop(world: &mut World, is_work_durable: bool) -> usize {
    world.declare_exchange("dlx", "fanout", Table::empty());
    let settings = [("x-dead-letter-exchange", Value::LongString(b"dlx"))];
    world.declare_with("work", is_work_durable, arguments(&settings));
    world.declare_dead_lettering("wait", "work", &[("x-message-ttl", Value::I32(50))]);
    for queue in ["audit", "wait"] {
        world.bind(queue, "dlx", "");
    }
    world.publish("", "work", &"x".repeat(512 * KIB));
    let mut delivery_count = world.consume(key(1, 1), "work", "worker").len();
    let mut tag = 0;
    for _ in 0..150 {
        if delivery_count > 0 {
            tag += 1;
            let reject = Request::Reject {
                delivery_tag: DeliveryTag(tag),
                multiple: false,
                requeue: false,
                method: Rejection::Reject,
            };
            world.request(key(1, 1), reject);
        }
        review(world);
        delivery_count = world.tick(1000).len();
    }
    world.drain("audit").len()
}

#[test]
fn a_retry_loop_stops_in_front_of_a_transient_queue() {
    let mut world = world_with(&["audit"], LOW_DISK);
    let count = run_retry_loop(&mut world, false);
    assert!((5..20).contains(&count), "{count}");
    review(&mut world);
    assert_eq!(world.tick(1000).len(), 1, "the loop continues");
}

#[test]
fn a_retry_loop_stops_at_the_excess_of_a_quota() {
    let mut world = world_with(&["audit"], Pressure::default());
    world.shard.set_quota(Some(1 << 20));
    let count = run_retry_loop(&mut world, true);
    assert!((90..110).contains(&count), "{count}");
    review(&mut world);
    let delivery_count: usize = (0..3).map(|_| world.tick(1000).len()).sum();
    assert_eq!(delivery_count, 1, "the loop continues");
}

#[test]
fn a_retry_loop_does_not_outgrow_the_disk_and_drains_once_its_worker_recovers() {
    const COUNT: u64 = 10_000;
    let mut world = world_with(&[], Pressure::default());
    world.declare_dead_lettering("work", "wait", &[]);
    world.declare_dead_lettering("wait", "work", &[("x-message-ttl", Value::I32(100))]);
    let bodies: Vec<_> = (0..COUNT).map(|number| format!("{number:100}")).collect();
    world.fill("", "work", &bodies);
    world.shard.set_pressure(Pressure {
        disk: Stage::Blocking {
            headroom_bytes: 1 << 20,
        },
        ..LOW_DISK
    });
    let mut rejected = BTreeSet::new();
    let mut returned = BTreeSet::new();
    for _ in 0..60 {
        while let Some((tag, letter)) = world.take("work", false) {
            world.reject(key(1, 1), tag);
            returned.extend(rejected.replace(letter.body));
        }
        world.tick(1000);
    }
    assert_eq!(rejected.len() as u64, COUNT);
    assert!((1..20).contains(&returned.len()), "{}", returned.len());

    let view = world.shard.view_queue(b"work").unwrap();
    assert_eq!(view.dead_letter_wait, Some(DeadLetterWait::LoopLimit));

    let mut taken_count = 0;
    for _ in 0..20 {
        taken_count += world.drain("work").len() as u64;
        world.tick(1000);
        world.tick_until_still();
    }
    assert_eq!(taken_count, COUNT);
}

/// Rejects 10,000 messages of `work` with little disk space, and returns whether the loop limit then applies.
fn is_limited_as_loop(
    is_durable: bool,
    target: &str,
    target_settings: &[(&str, Value<'_>)],
) -> bool {
    let mut world = world_with(&[], Pressure::default());
    let settings = arguments(&[
        ("x-dead-letter-exchange", Value::LongString(b"")),
        (
            "x-dead-letter-routing-key",
            Value::LongString(target.as_bytes()),
        ),
    ]);
    world.declare_with("work", is_durable, settings);
    world.declare_dead_lettering("other", "work", target_settings);
    world.fill("", "work", &vec![String::new(); 10_000]);
    world.shard.set_pressure(LOW_DISK);
    let (tag, _) = world.take("work", false).unwrap();
    world.reject(key(1, 1), tag);
    let view = world.shard.view_queue(b"work").unwrap();
    view.dead_letter_wait == Some(DeadLetterWait::LoopLimit)
}

#[test]
fn the_loop_limit_applies_only_if_the_messages_can_return() {
    let ttl = [("x-message-ttl", Value::I32(100))];
    assert!(is_limited_as_loop(true, "work", &[]));
    assert!(is_limited_as_loop(false, "other", &ttl));
    assert!(!is_limited_as_loop(true, "other", &[]));
}

#[test]
fn the_loop_limit_applies_to_a_delayed_exchange() {
    let mut world = world_with(&[], Pressure::default());
    delayed(&mut world, "fanout");
    let settings = arguments(&[("x-dead-letter-exchange", Value::LongString(b"x"))]);
    world.declare_with("work", true, settings);
    world.bind("work", "x", "");
    for _ in 0..10_000 {
        world.publish_delayed("", "work", &delay(5000), "", false);
    }
    world.shard.set_pressure(LOW_DISK);
    let (tag, _) = world.take("work", false).unwrap();
    world.reject(key(1, 1), tag);
    let view = world.shard.view_queue(b"work").unwrap();
    assert_eq!(view.dead_letter_wait, Some(DeadLetterWait::LoopLimit));
}

#[test]
fn a_limited_retry_loop_drains_if_its_worker_gives_up_at_the_third_attempt() {
    // More than a wait list holds.
    const COUNT: usize = 66_000;
    let mut world = world_with(&[], Pressure::default());
    world.declare_dead_lettering("work", "wait", &[]);
    world.declare_dead_lettering("wait", "work", &[("x-message-ttl", Value::I32(100))]);
    let bodies: Vec<_> = (0..COUNT).map(|number| number.to_string()).collect();
    world.fill("", "work", &bodies);
    world.shard.set_pressure(LOW_DISK);
    let mut attempts = vec![0; COUNT];
    for _ in 0..15 {
        while let Some((tag, letter)) = world.take("work", false) {
            let attempt = &mut attempts[letter.body.parse::<usize>().unwrap()];
            *attempt += 1;
            if *attempt < 3 {
                world.reject(key(1, 1), tag);
            } else {
                world.ack(key(1, 1), tag);
            }
        }
        world.tick(1000);
        world.tick_until_still();
    }
    let finished_count = attempts.iter().filter(|count| **count == 3).count();
    assert!((100..COUNT).contains(&finished_count), "{finished_count}");
    assert!(attempts.is_sorted_by(|earlier, later| earlier >= later));
}
