//! Which backlogs are blocked near a limit or at the quota, and when they resume.

mod dead_letters;
mod exemptions;
mod expiry;
mod offline;
mod replays;
mod retry_loops;
mod sharing;

use menzil_core::{
    BacklogReview, Body, PendingPublish, Pressure, PublishRef, Request, ShardSettings, Stage,
    Survey, Weights,
};
use menzil_model::{ConnectionId, Properties, Value};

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
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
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
    assert!(blocked(&mut world).is_empty(), "a trickle is no cause");
    feed(&mut world, "large", 8);
    feed(&mut world, "modest", 2);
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
fn a_full_queue_is_blocked_below_an_earlier_peak() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-max-length", Value::I32(200))]));
    world.shard.set_near_watermark(true);
    feed(&mut world, "q", 200);
    for _ in 0..200 {
        world.publish("", "q", "small");
        review(&mut world);
    }
    world.shard.set_pressure(LOW_DISK);
    assert!(feed_until_held(&mut world, "q") < 70);
}

#[test]
fn a_queue_that_has_filled_up_is_not_blamed_once_it_is_level() {
    let mut world = world_with(&[], LOW_DISK);
    world.declare_with("q", true, arguments(&[("x-max-length", Value::I32(10))]));
    feed(&mut world, "q", 20);
    for _ in 0..10 {
        review(&mut world);
    }
    let disk = Stage::Blocking { headroom_bytes: 1 };
    world.shard.set_pressure(Pressure { disk, ..LOW_DISK });
    feed(&mut world, "q", 5);
    assert!(blocked(&mut world).is_empty());
}

#[test]
fn the_quota_names_its_largest_backlog() {
    let mut world = world_with(&["large", "small"], Pressure::default());
    feed(&mut world, "large", 3);
    feed(&mut world, "small", 1);
    world.shard.set_quota(Some(1));
    let largest = |world: &mut World| {
        review(world);
        let (backlog, _) = world.shard.quota_usage().unwrap().largest.unwrap();
        backlog.to_string()
    };
    assert_eq!(largest(&mut world), "queue 'large'");
    take(&mut world, "large", 3);
    assert_eq!(largest(&mut world), "queue 'small'");
}

#[test]
fn many_queues_that_fill_up_to_their_limit_are_stopped() {
    for is_full in [false, true] {
        let mut world = world_with(&[], Pressure::default());
        let names: Vec<_> = (0..200).map(|number| format!("q-{number}")).collect();
        for name in &names {
            world.declare_with(name, true, arguments(&[("x-max-length", Value::I32(1))]));
            if is_full {
                world.publish("", name, "small");
            }
        }
        world.shard.set_pressure(LOW_DISK);
        let accepted = names.iter().filter(|name| {
            let is_accepted = may_publish(&mut world, key(1, 1).connection, name);
            if is_accepted {
                feed(&mut world, name, 1);
            }
            review(&mut world);
            is_accepted
        });
        assert!(accepted.count() < 200, "{is_full}");
    }
}

#[test]
fn a_large_backlog_at_its_length_limit_may_grow_a_little() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-max-length", Value::I32(200))]));
    feed(&mut world, "q", 200);
    world.shard.set_pressure(LOW_DISK);
    for _ in 0..200 {
        world.publish("", "q", &"x".repeat(80 * KIB));
    }
    assert!(blocked(&mut world).is_empty());
}

#[test]
fn a_large_deduplication_window_blocks_its_queue_until_its_keys_expire() {
    let mut world = world_with(&[], Pressure::default());
    let settings = [
        ("x-deduplication", Value::Bool(true)),
        ("x-deduplication-size", Value::I32(10_000_000)),
        ("x-max-length", Value::I32(0)),
    ];
    world.declare_with("q", true, arguments(&settings));
    let memory = Stage::Blocking {
        headroom_bytes: 100_000,
    };
    world.shard.set_pressure(Pressure {
        memory,
        disk: Stage::Normal,
    });
    let mut publish_keys = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            let id = number.to_string();
            let properties = Properties {
                message_id: Some(id.as_bytes()),
                ..Properties::default()
            };
            let request = world.publish_request("", "q", "", false, &properties);
            world.request(key(1, 1), request);
        }
        blocked(&mut world)
    };
    assert!(publish_keys(0..100_000).is_empty());
    assert_eq!(publish_keys(100_000..110_000), ["queue 'q'"]);
    world.shard.set_arrival_time(world.now + 601_000);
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

/// Asks as the driver does whether the connection may publish 64 KiB to the queue.
fn may_publish(world: &mut World, connection: ConnectionId, queue: &str) -> bool {
    may_publish_bytes(world, connection, queue, 64 << 10)
}

fn may_publish_bytes(
    world: &mut World,
    connection: ConnectionId,
    queue: &str,
    body_bytes: u64,
) -> bool {
    let publish = &PublishRef {
        exchange: b"",
        routing_key: queue.as_bytes(),
        mandatory: false,
        properties: &[0, 0],
        body: Body::Whole(&[]),
    };
    let pending = PendingPublish::Exchange {
        publish,
        body_bytes,
    };
    world
        .shard
        .find_publish_block(connection, pending)
        .is_none_or(|block| {
            world
                .shard
                .try_pass_block(connection, &block, Some(body_bytes))
        })
}

/// Publishes until the first connection must wait, and returns the number of messages.
fn feed_until_held(world: &mut World, queue: &str) -> usize {
    for count in 0..2000 {
        if !may_publish(world, key(1, 1).connection, queue) {
            return count;
        }
        feed(world, queue, 1);
    }
    panic!("publishing to {queue} was never stopped");
}

#[test]
fn a_backlog_whose_messages_expire_soon_may_grow_like_a_consumed_one() {
    for (ttl_ms, expected) in [(60_000, 60..70), (600_000, 14..18)] {
        let mut world = world_with(&[], LOW_DISK);
        world.declare_with(
            "q",
            true,
            arguments(&[("x-message-ttl", Value::I32(ttl_ms))]),
        );
        feed(&mut world, "q", 1);
        review(&mut world);
        let count = feed_until_held(&mut world, "q");
        assert!(expected.contains(&count), "{ttl_ms}: {count}");
    }
}

#[test]
fn a_backlog_at_its_length_limit_is_blocked_if_its_messages_get_larger() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-max-length", Value::I32(500))]));
    for _ in 0..500 {
        world.publish("", "q", "small");
    }
    world.shard.set_pressure(LOW_DISK);
    assert!((60..70).contains(&feed_until_held(&mut world, "q")));
    assert_eq!(blocked(&mut world), ["queue 'q'"]);

    // Small messages displace the large ones, which ends the block.
    assert!(!may_publish_bytes(&mut world, ConnectionId(8), "q", 1000));
    for _ in 0..500 {
        assert!(may_publish_bytes(&mut world, ConnectionId(8), "q", 5));
        world.publish("", "q", "small");
        review(&mut world);
    }
    assert!(blocked(&mut world).is_empty());
}

#[test]
fn unacknowledged_messages_count_with_their_properties() {
    let mut world = world_with(&["q"], Pressure::default());
    world.shard.set_quota(Some(1 << 20));
    world.consume(key(1, 1), "q", "idle");
    let large = vec![b'x'; 60_000];
    let headers = arguments(&[("large", Value::LongString(&large))]);
    for _ in 0..20 {
        world.publish_delayed("", "q", &headers, "body", false);
    }
    review(&mut world);
    assert!(world.shard.is_blocked_by_quota());
}

#[test]
fn the_earlier_size_counts_sooner_if_the_measurement_begins_near_the_alarm() {
    let mut world = world_with(&["q"], Pressure::default());
    feed(&mut world, "q", 1600);
    world.shard.set_pressure(Pressure {
        disk: Stage::Blocking {
            headroom_bytes: 64 << 20,
        },
        ..LOW_DISK
    });
    feed(&mut world, "q", 40);
    assert!(blocked(&mut world).is_empty());
    feed(&mut world, "q", 40);
    assert_eq!(blocked(&mut world), ["queue 'q'"]);
}

#[test]
fn later_causes_get_less_of_the_headroom() {
    let mut world = world_with(&["first", "second"], LOW_DISK);
    let counts = ["first", "second"].map(|queue| {
        feed(&mut world, queue, 2);
        take(&mut world, queue, 1);
        (1..100).find(|_| {
            feed(&mut world, queue, 1);
            blocked(&mut world).contains(&format!("queue '{queue}'"))
        })
    });
    assert_eq!(counts, [Some(63), Some(31)]);
}

#[test]
fn ever_new_queues_with_one_message_each_are_stopped() {
    let mut world = world_with(&["small", "polled"], LOW_DISK);
    feed(&mut world, "polled", 1);
    take(&mut world, "polled", 1);
    let publisher = ConnectionId(9);
    let stopped_at = (0..100).find(|number| {
        let queue = number.to_string();
        world.declare(&queue);
        review(&mut world);
        let is_held = !may_publish(&mut world, publisher, &queue);
        feed(&mut world, &queue, 1);
        is_held
    });
    assert!(matches!(stopped_at, Some(32..=48)), "{stopped_at:?}");
    assert!(may_publish(&mut world, publisher, "polled"));
    assert!(may_publish_bytes(&mut world, publisher, "small", 100));
}

#[test]
fn ever_new_queues_are_stopped_for_their_own_memory() {
    let pressure = Pressure {
        disk: Stage::Normal,
        memory: Stage::Blocking {
            headroom_bytes: 1 << 20,
        },
    };
    let mut world = world_with(&["old"], pressure);
    let publisher = ConnectionId(9);
    let stopped_at = (0..300).find(|number| {
        let queue = number.to_string();
        world.declare(&queue);
        review(&mut world);
        let is_held = !may_publish_bytes(&mut world, publisher, &queue, 100);
        world.publish("", &queue, "result");
        is_held
    });
    assert!(matches!(stopped_at, Some(175..=230)), "{stopped_at:?}");
    assert!(may_publish_bytes(&mut world, publisher, "old", 100));
}

#[test]
fn a_few_new_queues_are_not_blamed_for_the_many_of_another_virtual_host() {
    let pressure = Pressure {
        disk: Stage::Normal,
        memory: Stage::Blocking {
            headroom_bytes: 1 << 20,
        },
    };
    let mut worlds: Vec<_> = (0..2).map(|_| world_with(&[], pressure)).collect();
    let mut known = Weights::default();
    for number in 0..2000 {
        for world in worlds.iter_mut().take(if number < 1997 { 1 } else { 2 }) {
            world.declare(&number.to_string());
            world.publish("", &number.to_string(), "result");
        }
        if number % 100 == 99 || number > 1990 {
            let mut measured = Weights::default();
            for world in &mut worlds {
                let mut review = BacklogReview::default();
                while world
                    .shard
                    .review_backlogs(&mut review, &known, &mut measured)
                {}
            }
            known = measured;
        }
    }
    let has_blocks: Vec<_> = worlds
        .iter()
        .map(|world| world.shard.has_blocks())
        .collect();
    assert_eq!(has_blocks, [true, false]);
}

#[test]
fn small_backlogs_that_a_start_has_blocked_also_stop_new_ones() {
    let mut world = world_with(&["new"], Pressure::default());
    for number in 0..100 {
        world.declare(&number.to_string());
        feed(&mut world, &number.to_string(), 1);
    }
    world.shard.set_pressure(LOW_DISK);
    assert_eq!(
        world.shard.survey_backlogs(0, Survey::Abandoned).unwrap(),
        []
    );
    for (queue, _) in world.shard.survey_backlogs(0, Survey::Small).unwrap() {
        world.shard.block_backlog(queue, Survey::Small);
    }
    assert_eq!(review(&mut world).blocked_count, 100);
    assert!(!may_publish(&mut world, ConnectionId(9), "new"));
    assert!(may_publish_bytes(&mut world, ConnectionId(9), "new", 100));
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

#[test]
fn a_large_backlog_that_is_drained_may_vary_by_a_sixteenth() {
    let mut world = world_with(&["q"], Pressure::default());
    feed(&mut world, "q", 640);
    world.shard.set_near_watermark(true);
    feed(&mut world, "q", 1);
    take(&mut world, "q", 1);
    review(&mut world);
    world.shard.set_pressure(LOW_DISK);
    feed(&mut world, "q", 38);
    assert!(blocked(&mut world).is_empty());
    feed(&mut world, "q", 4);
    assert_eq!(blocked(&mut world), ["queue 'q'"]);
}

#[test]
fn a_backlog_is_not_blocked_if_its_own_limit_fits() {
    for kind in ["classic", "stream"] {
        for (bytes_max, is_blocked) in [(3_000_000, false), (30_000_000, true)] {
            let mut world = world_with(&[], LOW_DISK);
            let limited = arguments(&[
                ("x-queue-type", Value::LongString(kind.as_bytes())),
                ("x-max-length-bytes", Value::I32(bytes_max)),
            ]);
            world.declare_with("q", true, limited);
            for _ in 0..60 {
                feed(&mut world, "q", 1);
                review(&mut world);
            }
            assert_eq!(world.shard.unblock_count(), 0, "{kind}");
            assert_eq!(world.shard.has_blocks(), is_blocked, "{kind}");
        }
    }
}

#[test]
fn a_stream_with_a_reader_may_grow_like_a_consumed_queue() {
    let mut world = world_with(&[], LOW_DISK);
    let stream = arguments(&[("x-queue-type", Value::LongString(b"stream"))]);
    world.declare_with("s", true, stream);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "s", "reader");
    feed(&mut world, "s", 60);
    assert!(blocked(&mut world).is_empty());
    feed(&mut world, "s", 10);
    assert_eq!(blocked(&mut world), ["stream 's'"]);
}

#[test]
fn a_consumer_that_acknowledges_in_batches_is_throttled_only_at_first() {
    let mut world = world_with(&["q"], Pressure::default());
    world.shard.set_near_watermark(true);
    world.consume(key(1, 1), "q", "batches");
    for round in 0..3 {
        feed(&mut world, "q", 50);
        assert_eq!(world.shard.take_growth_bytes() > 0, round == 0);
        for tag in 1..=50 {
            world.ack(key(1, 1), round * 50 + tag);
        }
        review(&mut world);
    }
    feed(&mut world, "q", 110);
    assert!(world.shard.take_growth_bytes() > 0);
}

#[test]
fn a_surveyed_block_outlasts_sums_that_omit_its_shard() {
    let mut world = world_with(&["large", "small"], Pressure::default());
    feed(&mut world, "large", 150);
    feed(&mut world, "small", 30);
    world.shard.set_pressure(LOW_DISK);
    for (queue, _) in world.shard.survey_backlogs(0, Survey::Abandoned).unwrap() {
        world.shard.block_backlog(queue, Survey::Abandoned);
    }
    assert_eq!(blocked(&mut world).len(), 2);
    let mut count_blocks_without_sums = || {
        let mut review = BacklogReview::default();
        let known = Weights::default();
        while world
            .shard
            .review_backlogs(&mut review, &known, &mut Weights::default())
        {}
        review.blocked_count
    };
    let counts = [(); 4].map(|()| count_blocks_without_sums());
    assert_eq!(counts, [2, 2, 1, 1], "one exceeds the headroom by itself");
}
