//! Backlogs that share their messages, or are blocked only together.

use menzil_core::{Pressure, Request};
use menzil_model::Table;

use super::{KIB, LOW_DISK, blocked, feed, review, take, world_with};
use crate::support::{World, key};

/// Binds the queues `0` and so on to the exchange `all`.
fn world_with_fan_out(queue_count: usize) -> World {
    let mut world = world_with(&["other"], LOW_DISK);
    world.declare_exchange("all", "fanout", Table::empty());
    for number in 0..queue_count {
        world.declare(&number.to_string());
        world.bind(&number.to_string(), "all", "");
    }
    world
}

/// Broadcasts messages of 64 KiB until a backlog is blocked, and returns their number.
fn broadcast_until_blocked(world: &mut World, mut after_each: impl FnMut(&mut World)) -> usize {
    let is_blocked = |_: &usize| {
        world.publish("all", "", &"x".repeat(64 * KIB));
        after_each(world);
        review(world).blocked_count > 0
    };
    (1..200).find(is_blocked).unwrap()
}

#[test]
fn a_broadcast_is_blocked_like_one_queue_and_spares_a_smaller_one() {
    let mut world = world_with_fan_out(1000);
    feed(&mut world, "other", 1);
    let count = broadcast_until_blocked(&mut world, |_| {});
    assert!((14..=16).contains(&count), "{count}");
    assert_eq!(review(&mut world).blocked_count, 1000);
}

#[test]
fn a_burst_to_many_consumed_queues_counts_once() {
    let mut world = world_with_fan_out(100);
    world.qos(key(1, 1), 1);
    for number in 0..100 {
        world.consume(key(1, 1), &number.to_string(), &number.to_string());
    }
    let count = broadcast_until_blocked(&mut world, |_| {});
    assert!((60..=68).contains(&count), "{count}");
}

#[test]
fn the_one_queue_that_keeps_a_broadcast_is_blamed_for_all_of_it() {
    let mut world = world_with_fan_out(100);
    let count = broadcast_until_blocked(&mut world, |world| {
        for number in 1..100 {
            take(world, &number.to_string(), 1);
        }
    });
    assert!((15..=18).contains(&count), "{count}");
    assert_eq!(blocked(&mut world), ["queue '0'"]);
}

#[test]
fn own_messages_and_broadcasts_do_not_change_each_others_weight() {
    let send_own = |world: &mut World, bytes| {
        for number in 0..100 {
            world.publish("", &number.to_string(), &"x".repeat(bytes));
        }
    };
    let mut world = world_with_fan_out(100);
    let count = broadcast_until_blocked(&mut world, |world| send_own(world, 1));
    assert!((12..=16).contains(&count), "{count}");

    let mut world = world_with_fan_out(100);
    send_own(&mut world, 32 * KIB);
    world.publish("all", "", "small");
    assert_eq!(review(&mut world).blocked_count, 100);
}

#[test]
fn a_backlog_that_was_blocked_with_others_resumes_when_they_are_drained() {
    let mut world = world_with(&["flood"], LOW_DISK);
    feed(&mut world, "flood", 20);
    for number in 0..100 {
        world.declare(&number.to_string());
        feed(&mut world, &number.to_string(), 1);
    }
    let mut drain = |numbers: std::ops::Range<usize>| {
        for number in numbers {
            take(&mut world, &number.to_string(), 1);
        }
        review(&mut world);
        review(&mut world).blocked_count
    };
    assert_eq!(drain(0..0), 101);
    assert_eq!(drain(0..10), 91);
    assert_eq!(drain(10..99), 1, "the flood stays blocked");
}

#[test]
fn a_small_backlog_is_blamed_for_the_transactions_that_it_keeps_on_disk() {
    let mut world = world_with(&["audit", "consumed"], LOW_DISK);
    world.consume(key(1, 1), "consumed", "worker");
    world.request(key(1, 1), Request::TxSelect);
    for tag in 1..=20 {
        assert!(tag > 15 || blocked(&mut world).is_empty());
        world.publish("", "audit", "small");
        feed(&mut world, "consumed", 1);
        world.request(key(1, 1), Request::TxCommit);
        world.ack(key(1, 1), tag);
    }
    assert_eq!(blocked(&mut world), ["queue 'audit'"]);
    take(&mut world, "audit", 10);
    assert!(blocked(&mut world).is_empty());
}

#[test]
fn a_small_backlog_is_blamed_for_the_messages_of_a_polled_queue_too() {
    let mut world = world_with(&["audit", "polled"], LOW_DISK);
    world.request(key(1, 1), Request::TxSelect);
    for _ in 0..20 {
        world.publish("", "audit", "small");
        feed(&mut world, "polled", 1);
        world.request(key(1, 1), Request::TxCommit);
        take(&mut world, "polled", 1);
    }
    assert_eq!(blocked(&mut world), ["queue 'audit'"]);
}

#[test]
fn transactions_that_began_before_the_shortage_block_their_queue() {
    let mut world = world_with(&["abandoned", "tasks"], Pressure::default());
    let channel = key(1, 1);
    world.publish("", "tasks", "small");
    world.request(channel, Request::TxSelect);
    feed(&mut world, "abandoned", 40);
    let must_wait = |world: &mut World| {
        let block = world
            .shard
            .find_commit_block(channel, || (LOW_DISK.disk, 16 << 20));
        block.is_some()
    };
    assert!(!must_wait(&mut world));
    world.request(channel, Request::TxCommit);

    // An acknowledgement frees too little to exempt a large commit.
    world.consume(channel, "tasks", "worker");
    world.ack(channel, 1);
    feed(&mut world, "abandoned", 40);
    assert!(must_wait(&mut world));
}

#[test]
fn a_commit_waits_until_it_leaves_most_of_the_remaining_space() {
    let mut world = world_with(&["empty"], Pressure::default());
    world.request(key(1, 1), Request::TxSelect);
    feed(&mut world, "empty", 40);
    let must_wait = |world: &mut World, headroom_bytes: u64| {
        let measure = || (LOW_DISK.disk, headroom_bytes);
        world.shard.find_commit_block(key(1, 1), measure).is_some()
    };
    assert!(must_wait(&mut world, 8 << 20));
    let before = world.shard.unblock_count();
    review(&mut world);
    assert_eq!(world.shard.unblock_count(), before + 1);
    assert!(!must_wait(&mut world, 16 << 20));
}

#[test]
fn a_block_for_kept_transactions_is_restored_unless_the_queue_has_shrunk() {
    let mut world = world_with(&["audit", "consumed"], LOW_DISK);
    world.consume(key(1, 1), "consumed", "worker");
    world.request(key(1, 1), Request::TxSelect);
    for tag in 1..=20 {
        world.publish("", "audit", "small");
        feed(&mut world, "consumed", 1);
        world.request(key(1, 1), Request::TxCommit);
        world.ack(key(1, 1), tag);
    }
    let [cause] = review(&mut world).indirect_causes[..] else {
        panic!("the queue 'audit' is not the only cause");
    };
    let restore = |world: &mut World| {
        world.shard.set_pressure(Pressure::default());
        assert!(blocked(world).is_empty());
        world.shard.set_pressure(LOW_DISK);
        world.shard.restore_block(cause);
        blocked(world)
    };
    assert_eq!(restore(&mut world), ["queue 'audit'"]);
    take(&mut world, "audit", 10);
    assert!(blocked(&mut world).is_empty());
    assert!(restore(&mut world).is_empty());
}

#[test]
fn the_block_of_an_abandoned_queue_is_restored_unless_the_queue_has_shrunk() {
    let mut world = world_with(&["abandoned"], LOW_DISK);
    feed(&mut world, "abandoned", 40);
    let [cause] = review(&mut world).indirect_causes[..] else {
        panic!("the block is not stored");
    };
    let restore = |world: &mut World| {
        world.restart();
        world.shard.set_pressure(LOW_DISK);
        assert!(blocked(world).is_empty());
        world.shard.restore_block(cause);
        blocked(world)
    };
    assert_eq!(restore(&mut world), ["queue 'abandoned'"]);
    let mut shrunk = world_with(&["abandoned"], Pressure::default());
    // The block began at 16 messages.
    feed(&mut shrunk, "abandoned", 13);
    assert!(restore(&mut shrunk).is_empty());
}
