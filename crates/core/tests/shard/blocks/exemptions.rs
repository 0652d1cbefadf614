//! Which publishes of consumers and workers pass a block, and how they are throttled.

use menzil_core::forwarding::{self, Identify};
use menzil_core::{Body, Pressure, PublishRef, Request, Stage};
use menzil_model::{ConnectionId, Value};

use super::{
    LOW_DISK, feed, feed_until_held, may_publish, may_publish_bytes, review, take, world_with,
};
use crate::support::{World, arguments, key, name};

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
fn a_burst_in_front_of_missing_acknowledgements_is_read_at_the_full_rate() {
    let mut world = world_with(&["q"], LOW_DISK);
    feed(&mut world, "q", 200);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "q", "worker");
    for _ in 0..30 {
        review(&mut world);
    }
    assert_eq!(charge_factor(&mut world, "q"), 1);
    world.ack(key(1, 1), 1);
    review(&mut world);
    assert_eq!(charge_factor(&mut world, "q"), 32);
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
    feed_until_held(&mut world, "q");
    let connection = key(1, 1).connection;
    for _ in 0..2 {
        take(&mut world, "q", 1);
        let passed = (0..1000).filter(|_| may_publish(&mut world, connection, "q"));
        assert_eq!(passed.count(), 100);
    }
}

#[test]
fn fewer_consumers_pass_a_block_as_the_backlog_grows() {
    let mut world = world_with(&["flood", "commands"], LOW_DISK);
    feed_until_held(&mut world, "flood");
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "commands", "idle");
    assert_eq!(feed_until_held(&mut world, "flood"), 32);
    feed(&mut world, "commands", 1);
    assert_eq!(feed_until_held(&mut world, "flood"), 32);
    world.consume(key(1, 1), "flood", "draining");
    let reserve_count = 7;
    assert_eq!(feed_until_held(&mut world, "flood"), 32 + reserve_count);
}

#[test]
fn the_consumers_of_blocked_backlogs_share_two_thirds_of_the_headroom() {
    let disk = Stage::Blocking {
        headroom_bytes: 90 << 20,
    };
    // The excess reduces the headroom, also before the next reading: 36 is two thirds of 90 - 36.
    for (names, excess_mib) in [(&["a"][..], 36 + 2), (&["a", "b", "c"][..], 16 + 1)] {
        let mut world = world_with(names, Pressure { disk, ..LOW_DISK });
        for name in names {
            feed_until_held(&mut world, name);
        }
        world.qos(key(1, 1), 1);
        world.consume(key(1, 1), "a", "draining");
        assert_eq!((feed_until_held(&mut world, "a") + 8) / 16, excess_mib);
    }
}

#[test]
fn a_worker_with_a_second_connection_continues_and_the_flood_does_not() {
    for quota in [None, Some(4 << 20)] {
        let pressure = quota.map_or(LOW_DISK, |_| Pressure::default());
        let mut world = world_with(&["tasks"], pressure);
        world.shard.set_quota(quota);
        feed_until_held(&mut world, "tasks");
        let flood = ConnectionId(8);
        let worker = ConnectionId(9);
        for _ in 0..100 {
            review(&mut world);
            assert!(
                !may_publish(&mut world, flood, "tasks"),
                "no consumer waits"
            );
        }

        world.qos(key(1, 1), 1);
        world.consume(key(1, 1), "tasks", "worker");
        let mut flooded_count = 0;
        let mut finished_count = 0;
        for _ in 0..300 {
            review(&mut world);
            while may_publish(&mut world, flood, "tasks") {
                feed(&mut world, "tasks", 1);
                flooded_count += 1;
            }
            if may_publish(&mut world, worker, "tasks") {
                feed(&mut world, "tasks", 1);
                take(&mut world, "tasks", 1);
                finished_count += 1;
            }
        }
        assert_eq!(flooded_count, 0, "{quota:?}");
        assert!(finished_count > 200, "{quota:?}: {finished_count}");
    }
}

#[test]
fn at_the_highest_excess_a_short_queue_takes_copies_unless_it_passes_them_on() {
    let mut world = world_with(&["short", "backlog"], Pressure::default());
    world.declare_dead_lettering("retry", "backlog", &[("x-message-ttl", Value::I32(10))]);
    world.shard.set_quota(Some(1 << 20));
    feed(&mut world, "backlog", 16);
    review(&mut world);
    feed(&mut world, "backlog", 100 * 16);
    for (queue, stops_copies) in [("short", false), ("retry", true), ("backlog", true)] {
        let publish = PublishRef {
            exchange: b"",
            routing_key: queue.as_bytes(),
            mandatory: false,
            properties: &[0, 0],
            body: Body::Whole(&[]),
        };
        let connection = key(1, 1).connection;
        let block = world
            .shard
            .find_publish_block(connection, (&publish).into());
        assert_eq!(block.unwrap().stops_copies, stops_copies, "{queue}");
    }
}

#[test]
fn a_slow_worker_keeps_its_turn_while_another_queue_is_consumed() {
    let mut world = world_with(&["tasks", "results", "mail"], Pressure::default());
    world.publish_each("mail", &["x"; 600]);
    world.shard.set_quota(Some(32 << 20));
    feed_until_held(&mut world, "tasks");
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "tasks", "worker");
    world.consume(key(1, 1), "mail", "mailer");
    let mut flooded_count = 0;
    let mut finished_count = 0;
    let mut busy_until = 0;
    for time in 0..500 {
        take(&mut world, "mail", 1);
        review(&mut world);
        while may_publish(&mut world, ConnectionId(8), "tasks") {
            feed(&mut world, "tasks", 1);
            flooded_count += 1;
        }
        if time >= busy_until && may_publish(&mut world, ConnectionId(9), "results") {
            take(&mut world, "tasks", 1);
            finished_count += 1;
            busy_until = time + 40;
        }
    }
    assert_eq!(finished_count, 12);
    assert!(flooded_count <= 3, "{flooded_count}");
}

#[test]
fn a_worker_gets_the_second_turn_among_a_thousand_publishers_to_another_queue() {
    let mut world = world_with(&["tasks", "results"], Pressure::default());
    feed(&mut world, "tasks", 600);
    world.shard.set_quota(Some(16 << 20));
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "tasks", "worker");
    let mut flooded_count = 0;
    let has_turn = (0..50).any(|_| {
        review(&mut world);
        flooded_count += (10..1010)
            .filter(|&flood| may_publish(&mut world, ConnectionId(flood), "tasks"))
            .count();
        may_publish(&mut world, ConnectionId(9), "results")
    });
    assert!(has_turn);
    assert_eq!(flooded_count, 1);
}

#[test]
fn a_publisher_that_has_left_does_not_end_the_turns_of_the_others() {
    let mut world = world_with(&["tasks", "results"], Pressure::default());
    feed(&mut world, "tasks", 600);
    world.shard.set_quota(Some(16 << 20));
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "tasks", "worker");
    let mut turns = Vec::new();
    for time in 0..70 {
        review(&mut world);
        let holders = (10..20).filter(|&id| may_publish(&mut world, ConnectionId(id), "tasks"));
        turns.extend(holders.map(|id| (time, id)));
        if time == 35 {
            assert!(!may_publish(&mut world, ConnectionId(9), "results"));
        }
    }
    // Only the turn that was kept for the other publisher is missing.
    assert_eq!(turns, [(29, 10), (49, 11), (59, 12), (69, 13)]);
}

#[test]
fn workers_that_connect_for_each_job_continue_beside_a_slow_consumer() {
    let mut world = world_with(&["tasks"], Pressure::default());
    feed(&mut world, "tasks", 600);
    world.shard.set_quota(Some(16 << 20));
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "tasks", "worker");
    let mut flooded_count = 0;
    let mut finished_count = 0;
    for time in 0..200 {
        take(&mut world, "tasks", usize::from(time % 20 == 0));
        review(&mut world);
        while may_publish(&mut world, ConnectionId(8), "tasks") {
            feed(&mut world, "tasks", 1);
            flooded_count += 1;
        }
        if may_publish_bytes(&mut world, ConnectionId(9 + time), "tasks", 200) {
            take(&mut world, "tasks", 1);
            finished_count += 1;
        }
    }
    assert_eq!(finished_count, 160);
    assert!(flooded_count < 40, "{flooded_count}");
}

#[test]
fn the_quota_spares_consumed_results_while_workers_hold_tasks() {
    let mut world = world_with(&["tasks", "results"], Pressure::default());
    world.shard.set_quota(Some(8 << 20));
    feed_until_held(&mut world, "tasks");
    world.qos(key(1, 1), 1);
    let is_spared = |world: &mut World| {
        review(world);
        may_publish(world, ConnectionId(9), "results")
    };
    world.consume(key(1, 1), "results", "reader");
    assert!(!is_spared(&mut world));
    world.consume(key(1, 1), "tasks", "worker");
    assert!(is_spared(&mut world));
    assert!(!may_publish(&mut world, ConnectionId(9), "tasks"));
    feed(&mut world, "results", 4);
    assert!(!is_spared(&mut world));
    world.set("p", "results", &[("max-length", Value::I64(3))]);
    assert!(is_spared(&mut world), "a full queue takes no more space");
    let exchange = ("dead-letter-exchange", Value::LongString(b"amq.fanout"));
    world.set("p", "results", &[("max-length", Value::I64(4)), exchange]);
    feed(&mut world, "results", 1);
    assert!(!is_spared(&mut world), "its dead letters do");
}

#[test]
fn the_quota_spares_consumed_results_of_a_worker_that_holds_no_task() {
    let mut world = world_with(&["tasks", "results"], Pressure::default());
    world.shard.set_quota(Some(4 << 20));
    feed(&mut world, "tasks", 70);
    world.consume(key(1, 1), "results", "collector");
    review(&mut world);
    assert!(!may_publish(&mut world, ConnectionId(9), "results"));
    take(&mut world, "tasks", 1);
    review(&mut world);
    assert!(may_publish(&mut world, ConnectionId(9), "results"));
}

#[test]
fn the_quota_spares_polled_queues_and_short_streams_while_workers_hold_tasks() {
    let mut world = world_with(&["tasks", "polled"], Pressure::default());
    for (stream, bytes) in [("short", 1 << 20), ("long", 6 << 20)] {
        let settings = [
            ("x-queue-type", Value::LongString(b"stream")),
            ("x-max-length-bytes", Value::I32(bytes)),
        ];
        world.declare_with(stream, true, arguments(&settings));
    }
    world.shard.set_quota(Some(8 << 20));
    feed_until_held(&mut world, "tasks");
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "tasks", "worker");
    review(&mut world);
    let is_spared = |world: &mut World, queue| may_publish(world, ConnectionId(9), queue);
    assert!(is_spared(&mut world, "short"));
    assert!(!is_spared(&mut world, "long"));
    assert!(!is_spared(&mut world, "polled"));
    take(&mut world, "polled", 1);
    assert!(is_spared(&mut world, "polled"));
}

#[test]
fn a_worker_that_holds_no_delivery_can_publish_to_its_own_queue() {
    let mut world = world_with(&["tasks"], LOW_DISK);
    feed(&mut world, "tasks", 40);
    take(&mut world, "tasks", 1);
    let worker = ConnectionId(9);
    let has_turn = (0..40).any(|_| {
        review(&mut world);
        may_publish(&mut world, worker, "tasks")
    });
    assert!(world.shard.has_blocks());
    assert!(has_turn);
}

/// Returns a shard at its quota, in which `out` has a consumer that acknowledges nothing, and the
/// first connection publishes as a link.
fn world_with_stalled_consumer(is_link: bool) -> World {
    let mut world = world_with(&["out", "in"], Pressure::default());
    feed(&mut world, "out", 160);
    world.shard.set_quota(Some(10 << 20));
    world.connect(2);
    world.open(key(2, 1));
    world.qos(key(2, 1), 1);
    let name = if is_link { forwarding::ARGUMENT } else { "x" };
    let link = arguments(&[(name, Value::LongString(b"link"))]);
    world.consume_with(key(2, 1), "out", "tag", link);
    world.request(key(1, 1), Request::Identify(Identify::default()));
    world
}

/// Returns how many messages the incoming link publishes in five seconds.
fn feed_as_link(world: &mut World) -> usize {
    let mut count = 0;
    for _ in 0..50 {
        review(world);
        count += feed_until_held(world, "in");
    }
    count
}

#[test]
fn a_link_adds_a_tenth_of_the_quota_while_an_outgoing_link_has_stalled() {
    let mut world = world_with_stalled_consumer(true);
    assert_eq!(feed_until_held(&mut world, "in"), 0);
    // One further message can pass with a turn.
    assert!((16..=17).contains(&feed_as_link(&mut world)));

    let purge = Request::QueuePurge {
        queue: name("in"),
        nowait: false,
    };
    world.request(key(1, 1), purge);
    assert!(feed_as_link(&mut world) >= 16, "what has left is no debt");
}

#[test]
fn another_publisher_gets_only_a_turn_beside_a_stalled_link() {
    let mut world = world_with_stalled_consumer(true);
    for _ in 0..35 {
        review(&mut world);
    }
    let passed_count = (0..10)
        .filter(|_| may_publish(&mut world, ConnectionId(9), "in"))
        .count();
    assert!(passed_count <= 1);
}

#[test]
fn a_link_gets_only_a_turn_beside_a_stalled_worker() {
    let mut world = world_with_stalled_consumer(false);
    assert!(feed_as_link(&mut world) <= 1);
}

#[test]
fn a_restored_block_of_the_quota_keeps_its_excess() {
    let mut world = world_with(&["flood"], Pressure::default());
    feed(&mut world, "flood", 100);
    world.shard.set_quota(Some(1));
    review(&mut world);
    feed(&mut world, "flood", 70);
    review(&mut world);
    let block = world.shard.quota_usage().unwrap().block.unwrap();
    for (bytes_max, factor) in [(1, 4), (2, 1)] {
        world.restart();
        world.shard.set_quota(Some(bytes_max));
        review(&mut world);
        world.shard.restore_quota_block(block);
        assert_eq!(charge_factor(&mut world, "flood"), factor);
    }
}
