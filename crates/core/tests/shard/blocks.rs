//! Which backlogs are blocked near a limit or at the quota, and when they resume.

use menzil_core::{BacklogReview, Pressure, Request, ShardSettings, Stage, Weights};
use menzil_model::{Table, Value};

use crate::delays::delayed;
use crate::support::{World, arguments, key, name};

const KIB: usize = 1024;
const BLOCKING: Stage = Stage::Blocking {
    headroom_bytes: 8 << 20,
};
const LOW_DISK: Pressure = Pressure {
    disk: BLOCKING,
    memory: Stage::Normal,
};

fn world_with(queues: &[&str], pressure: Pressure) -> World {
    let mut world = World::new();
    world.checks_each = false;
    for queue in queues {
        world.declare(queue);
    }
    world.shard.set_pressure(pressure);
    world
}

/// Publishes persistent messages of 64 KiB.
fn feed(world: &mut World, queue: &str, count: usize) {
    for _ in 0..count {
        world.publish("", queue, &"x".repeat(64 * KIB));
    }
}

fn take(world: &mut World, queue: &str, count: usize) {
    for _ in 0..count {
        let get = Request::Get {
            queue: name(queue),
            no_ack: true,
        };
        assert_eq!(world.request(key(1, 1), get).len(), 1);
    }
}

/// Reviews the shard as the node does.
fn review(world: &mut World) -> BacklogReview {
    assert!(!world.shard.review_quota(0, &mut 0));
    let mut known = Weights::default();
    let mut review = BacklogReview::default();
    for _ in 0..2 {
        let mut measured = Weights::default();
        review = BacklogReview::default();
        while world
            .shard
            .review_backlogs(&mut review, &known, &mut measured)
        {}
        known = measured;
    }
    review
}

fn blocked(world: &mut World) -> Vec<String> {
    let mut names: Vec<_> = review(world)
        .largest
        .iter()
        .map(|one| one.backlog.to_string())
        .collect();
    names.sort();
    names
}

#[test]
fn a_flood_is_blocked_between_reviews_and_resumes_when_it_shrinks() {
    let mut world = world_with(&["flood", "small"], LOW_DISK);
    feed(&mut world, "small", 3);
    feed(&mut world, "flood", 18);
    assert!(world.shard.has_blocks());
    take(&mut world, "flood", 1);
    assert_eq!(blocked(&mut world), ["queue 'flood'"]);
    take(&mut world, "flood", 4);
    assert!(blocked(&mut world).is_empty());
    assert_eq!(world.shard.unblock_count(), 1);
}

#[test]
fn a_block_lasts_until_the_limit_is_no_longer_near() {
    let mut world = world_with(&["flood"], LOW_DISK);
    feed(&mut world, "flood", 20);
    world.shard.set_near_watermark(true);
    assert_eq!(blocked(&mut world), ["queue 'flood'"]);
    world.shard.set_near_watermark(false);
    assert!(blocked(&mut world).is_empty());
    assert!(!world.shard.needs_backlog_review());
}

#[test]
fn many_small_backlogs_are_blocked_and_a_larger_burst_is_not() {
    let mut world = world_with(&["consumed"], LOW_DISK);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "consumed", "tag");
    feed(&mut world, "consumed", 40);
    for number in 0..600 {
        let queue = number.to_string();
        world.declare(&queue);
        world.publish("", &queue, &"x".repeat(4 * KIB));
    }
    assert!(!world.shard.has_blocks());
    assert_eq!(review(&mut world).blocked_count, 600);
    assert!(!blocked(&mut world).contains(&"queue 'consumed'".to_owned()));
}

#[test]
fn one_of_many_slow_queues_is_blocked_again_at_its_earlier_size() {
    let mut world = world_with(&["small"], LOW_DISK);
    for number in 0..10 {
        let queue = number.to_string();
        world.declare(&queue);
        feed(&mut world, &queue, 2);
        take(&mut world, &queue, 1);
        feed(&mut world, &queue, 23);
    }
    assert_eq!(review(&mut world).blocked_count, 10);
    take(&mut world, "0", 4);
    feed(&mut world, "small", 3);
    assert_eq!(review(&mut world).blocked_count, 9);
    feed(&mut world, "0", 4);
    assert_eq!(review(&mut world).blocked_count, 10);
}

#[test]
fn after_a_restart_a_large_backlog_is_blocked_once_it_grows() {
    let mut world = world_with(&["large", "modest"], Pressure::default());
    feed(&mut world, "large", 130);
    feed(&mut world, "modest", 30);
    world.restart();
    world.shard.set_pressure(LOW_DISK);
    assert!(blocked(&mut world).is_empty());
    feed(&mut world, "large", 1);
    feed(&mut world, "modest", 1);
    assert_eq!(blocked(&mut world), ["queue 'large'"]);
}

#[test]
fn a_backlog_at_its_own_limit_is_neither_blocked_nor_throttled() {
    for kind in ["classic", "stream"] {
        let mut world = world_with(&[], Pressure::default());
        let limited = arguments(&[
            ("x-queue-type", Value::LongString(kind.as_bytes())),
            ("x-max-length-bytes", Value::I32(2_000_000)),
        ]);
        world.declare_with("limited", true, limited);
        world.shard.set_near_watermark(true);
        feed(&mut world, "limited", 40);
        assert!(world.shard.take_growth_bytes() > 0);
        let disk = Stage::Blocking { headroom_bytes: 1 };
        world.shard.set_pressure(Pressure { disk, ..LOW_DISK });
        feed(&mut world, "limited", 5);
        assert!(blocked(&mut world).is_empty(), "{kind}");
        assert_eq!(world.shard.take_growth_bytes(), 0);
    }
}

#[test]
fn memory_and_disk_have_different_causes() {
    let low_memory = Pressure {
        disk: Stage::Normal,
        memory: BLOCKING,
    };
    for (pressure, cause) in [
        (LOW_DISK, "queue 'stored'"),
        (low_memory, "queue 'unpaged'"),
    ] {
        let mut world = world_with(&["stored", "unpaged"], pressure);
        feed(&mut world, "stored", 20);
        for _ in 0..20 {
            world.publish_as("", "unpaged", &"x".repeat(64 * KIB), false, Some(1), None);
        }
        assert_eq!(blocked(&mut world), [cause]);
    }
}

#[test]
fn a_queue_that_keeps_dead_lettering_into_a_blocked_one_is_blocked_with_it() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "source", 22);
    assert_eq!(blocked(&mut world), ["queue 'dead'"]);
    feed(&mut world, "source", 16);
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    let purge = Request::QueuePurge {
        queue: name("dead"),
        nowait: false,
    };
    world.request(key(1, 1), purge);
    assert!(blocked(&mut world).is_empty());
}

#[test]
fn an_exchange_whose_due_messages_reach_a_blocked_queue_is_blocked_with_it() {
    let mut world = world_with(&["due"], LOW_DISK);
    delayed(&mut world, "fanout");
    world.bind("due", "x", "");
    let headers = arguments(&[("x-delay", Value::I32(10))]);
    for _ in 0..40 {
        world.publish_delayed("x", "", &headers, &"x".repeat(64 * KIB), false);
        world.tick(20);
    }
    assert_eq!(blocked(&mut world), ["exchange 'x'", "queue 'due'"]);
}

#[test]
fn a_broadcast_is_not_blamed_for_each_copy() {
    let mut world = world_with(&[], LOW_DISK);
    world.declare_exchange("all", "fanout", Table::empty());
    for number in 0..32 {
        world.declare(&number.to_string());
        world.bind(&number.to_string(), "all", "");
    }
    world.publish("all", "", &"x".repeat(64 * KIB));
    assert!(blocked(&mut world).is_empty());
}

#[test]
fn the_quota_counts_what_stays_and_applies_between_reviews() {
    let mut world = world_with(&["consumed", "a", "b"], Pressure::default());
    world.shard.set_quota(Some(250_000));
    for _ in 0..5 {
        feed(&mut world, "consumed", 1);
        take(&mut world, "consumed", 1);
    }
    assert!(!world.shard.has_blocks());
    review(&mut world);
    feed(&mut world, "a", 3);
    assert!(!world.shard.has_blocks());
    feed(&mut world, "b", 1);
    assert!(world.shard.has_blocks());
    take(&mut world, "a", 1);
    review(&mut world);
    assert!(!world.shard.has_blocks());

    world.shard.set_quota(Some(1));
    assert!(world.shard.has_blocks());
    assert_eq!(world.drain("a").len(), 2);
}

/// Returns how many times its size the next publish is charged.
fn charge_factor(world: &mut World, queue: &str) -> u64 {
    world.shard.take_growth_bytes();
    feed(world, queue, 1);
    world.shard.take_growth_bytes() / (64 << 10)
}

#[test]
fn publishes_that_pass_a_block_are_throttled_more_as_the_backlog_grows() {
    let mut world = world_with(&["flood", "other"], LOW_DISK);
    feed(&mut world, "flood", 20);
    for factor in [1, 2, 4] {
        assert_eq!(charge_factor(&mut world, "flood"), factor);
        feed(&mut world, "flood", 31);
    }
    assert_eq!(charge_factor(&mut world, "other"), 0);
    let purge = Request::QueuePurge {
        queue: name("flood"),
        nowait: false,
    };
    world.request(key(1, 1), purge);
    assert_eq!(charge_factor(&mut world, "flood"), 1);
}

#[test]
fn only_growth_after_a_quota_was_lowered_reduces_the_rate() {
    let mut world = world_with(&["flood"], Pressure::default());
    feed(&mut world, "flood", 100);
    world.shard.set_quota(Some(1));
    review(&mut world);
    assert_eq!(charge_factor(&mut world, "flood"), 1);
    feed(&mut world, "flood", 70);
    review(&mut world);
    assert_eq!(charge_factor(&mut world, "flood"), 4);
}

#[test]
fn a_get_lets_a_limited_number_of_publishes_pass_a_block() {
    let mut world = world_with(&["q"], LOW_DISK);
    feed(&mut world, "q", 2);
    let connection = key(1, 1).connection;
    assert!(!world.shard.try_pass_block(connection, 1));
    for _ in 0..2 {
        take(&mut world, "q", 1);
        let passed = (0..1000).filter(|_| world.shard.try_pass_block(connection, 1));
        assert_eq!(passed.count(), 100);
    }
}

#[test]
fn small_transient_backlogs_count_towards_the_body_cache() {
    let mut world = World::with(ShardSettings {
        scratch: Some(crate::pager::paging_scratch()),
        ..ShardSettings::default()
    });
    world.declare("q");
    for count in 1..=10 {
        world.publish_as("", "q", &"x".repeat(KIB), false, None, None);
        assert!(world.shard.content_bytes() >= count * 680, "{count}");
    }
}
