//! Which backlogs are blocked near a limit or at the quota, and when they resume.

use menzil_core::{
    BacklogReview, Body, ExchangeBind, PendingPublish, Pressure, PublishRef, QueueBind, Rejection,
    Request, ShardSettings, Stage, Weights,
};
use menzil_model::{ConnectionId, DeliveryTag, Properties, Table, Value};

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
fn many_queues_that_dead_letter_into_a_blocked_one_share_its_excess() {
    let mut world = world_with(&["dead"], LOW_DISK);
    let names: Vec<_> = (0..50).map(|number| format!("source-{number}")).collect();
    for name in &names {
        world.declare_dead_lettering(name, "dead", &[("x-max-length", Value::I32(1))]);
    }
    let mut count = 0;
    for name in names.iter().cycle().take(2000) {
        if may_publish(&mut world, key(1, 1).connection, name) {
            feed(&mut world, name, 1);
            count += 1;
        }
    }
    // Each source holds one message. The others are the weight, the excess and the last dead letter.
    assert_eq!(count, 50 + 16 + 96 + 1);
    world.declare_dead_lettering("new", "dead", &[]);
    assert!(!may_publish(&mut world, key(1, 1).connection, "new"));
}

#[test]
fn a_consumer_can_publish_after_dead_letters_have_used_up_the_excess() {
    let mut world = world_with(&["work"], LOW_DISK);
    world.declare_dead_lettering("source", "work", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "source", 200);
    let connection = key(1, 1).connection;
    assert!(!may_publish_bytes(&mut world, connection, "work", 5));
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "work", "worker");
    assert!(may_publish_bytes(&mut world, connection, "work", 5));
    let passed = (0..100).filter(|_| may_publish(&mut world, connection, "work"));
    // The two blocked queues have a reserve of 256 KiB each.
    assert_eq!(passed.count(), 3);
    review(&mut world);
    world.ack(key(1, 1), 1);
    review(&mut world);
    assert!(may_publish(&mut world, connection, "work"));
}

#[test]
fn a_queue_does_not_expire_while_a_publish_waits_for_it() {
    let mut world = world_with(&["other"], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-expires", Value::I32(500))]));
    feed(&mut world, "other", 1);
    world.shard.set_quota(Some(1));
    for _ in 0..20 {
        assert!(!may_publish(&mut world, key(1, 1).connection, "q"));
        world.tick(1000);
    }
    for _ in 0..2 {
        world.tick(5000);
    }
    assert!(world.shard.view_queue(b"q").is_none());
}

#[test]
fn during_a_block_an_abandoned_queue_expires_and_a_delay_queue_does_not() {
    let mut world = world_with(&["other"], LOW_DISK);
    let expires = [("x-expires", Value::I32(500))];
    world.declare_with("abandoned", true, arguments(&expires));
    world.declare_dead_lettering("delay", "other", &expires);
    feed_until_held(&mut world, "other");
    feed_until_held(&mut world, "abandoned");
    world.tick(1000);
    assert!(world.shard.view_queue(b"abandoned").is_none());
    assert!(world.shard.view_queue(b"delay").is_some());
}

#[test]
fn a_queue_that_a_waiting_connection_renews_keeps_its_messages() {
    for is_renewed in [true, false] {
        let mut world = world_with(&[], Pressure::default());
        let expires = [("x-expires", Value::I32(5000))];
        for _ in 0..=u8::from(is_renewed) {
            world.declare_with("q", true, arguments(&expires));
        }
        feed(&mut world, "q", 20);
        let connection = key(1, 1).connection;
        world.shard.set_waiting(world.now, connection, true);
        for _ in 0..20 {
            world.tick(1000);
        }
        world.shard.set_waiting(world.now, connection, false);
        world.tick(4000);
        assert_eq!(world.shard.view_queue(b"q").is_some(), is_renewed);
        world.tick(4000);
        assert!(world.shard.view_queue(b"q").is_none());
    }
}

#[test]
fn a_small_queue_is_kept_while_the_connection_that_created_it_waits() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-expires", Value::I32(500))]));
    feed(&mut world, "q", 1);
    world
        .shard
        .set_waiting(world.now, key(1, 1).connection, true);
    for _ in 0..20 {
        world.tick(1000);
    }
    assert_eq!(world.drain("q").len(), 1);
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
fn a_work_queue_resumes_once_its_consumers_have_caught_up() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("work", "dead", &[("x-message-ttl", Value::I32(10))]);
    for _ in 0..40 {
        feed(&mut world, "work", 1);
        world.tick(20);
    }
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'work'"]);
    world.consume(key(1, 1), "work", "worker");
    assert_eq!(blocked(&mut world), ["queue 'dead'"]);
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
fn a_queue_resumes_when_its_dead_letters_take_another_route() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.bind("dead", "amq.fanout", "");
    let settings = arguments(&[
        ("x-max-length", Value::I32(1)),
        ("x-dead-letter-exchange", Value::LongString(b"amq.fanout")),
    ]);
    world.declare_with("source", true, settings);
    feed(&mut world, "source", 40);
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    let binding = QueueBind {
        queue: name("dead"),
        exchange: name("amq.fanout"),
        routing_key: name(""),
        arguments: Table::default(),
        nowait: false,
    };
    world.declare("unrelated");
    world.bind("unrelated", "amq.fanout", "");
    let unrelated = QueueBind {
        queue: name("unrelated"),
        ..binding.clone()
    };
    world.request(key(1, 1), Request::QueueUnbind(unrelated));
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    world.request(key(1, 1), Request::QueueUnbind(binding));
    assert_eq!(blocked(&mut world), ["queue 'dead'"]);
    world.bind("dead", "amq.fanout", "");
    feed(&mut world, "source", 1);
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
}

#[test]
fn an_unbind_between_exchanges_releases_a_source_only_if_it_leads_to_the_block() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.bind("dead", "amq.topic", "#");
    let binding = |destination| ExchangeBind {
        destination: name(destination),
        source: name("amq.fanout"),
        routing_key: name(""),
        nowait: false,
        arguments: Table::default(),
    };
    for destination in ["amq.topic", "amq.direct"] {
        world.request(key(1, 1), Request::ExchangeBind(binding(destination)));
    }
    let settings = arguments(&[
        ("x-max-length", Value::I32(1)),
        ("x-dead-letter-exchange", Value::LongString(b"amq.fanout")),
    ]);
    world.declare_with("source", true, settings);
    feed(&mut world, "source", 40);
    world.request(key(1, 1), Request::ExchangeUnbind(binding("amq.direct")));
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    world.request(key(1, 1), Request::ExchangeUnbind(binding("amq.topic")));
    assert_eq!(blocked(&mut world), ["queue 'dead'"]);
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
fn only_the_delayed_messages_for_a_blocked_queue_wait() {
    let mut world = world_with(&["due", "other"], LOW_DISK);
    delayed(&mut world, "direct");
    world.bind("due", "x", "due");
    world.bind("other", "x", "other");
    let headers = arguments(&[("x-delay", Value::I32(10))]);
    for _ in 0..40 {
        world.publish_delayed("x", "due", &headers, &"x".repeat(64 * KIB), false);
        world.tick(20);
    }
    assert_eq!(blocked(&mut world), ["queue 'due'"]);
    let mut properties = Vec::new();
    Properties {
        headers: Some(headers.as_bytes()),
        ..Properties::default()
    }
    .write(&mut properties);
    for (routing_key, must_wait) in [("due", true), ("other", false)] {
        let publish = PublishRef {
            exchange: b"x",
            routing_key: routing_key.as_bytes(),
            mandatory: false,
            properties: &properties,
            body: Body::Whole(&[]),
        };
        let block = world
            .shard
            .find_publish_block(key(1, 1).connection, (&publish).into());
        assert_eq!(block.is_some(), must_wait, "{routing_key}");
    }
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
    for (names, excess_mib) in [(&["a"][..], 48 + 2), (&["a", "b", "c"][..], 20 + 1)] {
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
fn a_backlog_at_its_length_limit_is_blocked_if_its_messages_get_larger() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_with("q", true, arguments(&[("x-max-length", Value::I32(500))]));
    for _ in 0..500 {
        world.publish("", "q", "small");
    }
    world.shard.set_pressure(LOW_DISK);
    assert!((60..70).contains(&feed_until_held(&mut world, "q")));
    assert_eq!(blocked(&mut world), ["queue 'q'"]);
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
fn delayed_messages_that_are_due_ever_earlier_leave_memory() {
    let mut world = world_with(&[], Pressure::default());
    delayed(&mut world, "fanout");
    for milliseconds in (60_000..60_050).rev() {
        let headers = arguments(&[("x-delay", Value::I32(milliseconds))]);
        world.publish_delayed("x", "", &headers, &"x".repeat(64 * KIB), false);
    }
    assert_eq!(world.shard.content_bytes() / (64 << 10), 1);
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
        assert_eq!(flooded_count, 1, "{quota:?}");
        assert!(finished_count > 200, "{quota:?}: {finished_count}");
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
fn waiting_dead_letters_survive_the_removal_of_their_policy() {
    let mut world = world_with(&["source", "dead"], Pressure::default());
    let ttl = ("message-ttl", Value::I64(1000));
    let exchange = ("dead-letter-exchange", Value::LongString(b""));
    let routing_key = ("dead-letter-routing-key", Value::LongString(b"dead"));
    world.set("p", "source", &[ttl, exchange, routing_key]);
    feed(&mut world, "source", 200);
    world.shard.set_pressure(LOW_DISK);
    let settle = |world: &mut World| {
        for _ in 0..50 {
            world.tick(1000);
        }
        world.drain("dead").len()
    };
    for _ in 0..50 {
        world.tick(1000);
    }
    world.set("p", "source", &[ttl]);
    let moved_count = settle(&mut world);
    assert!(moved_count < 100);
    world.restart_from_checkpoint();
    feed(&mut world, "source", 1);
    assert_eq!(settle(&mut world), 0);
    world.set("p", "source", &[ttl, exchange, routing_key]);
    assert_eq!(settle(&mut world), 200 - moved_count);
}

#[test]
fn dead_letters_wait_in_order_unless_their_queue_can_expire() {
    for can_expire in [false, true] {
        let mut world = world_with(&["dead"], Pressure::default());
        let mut limits = vec![("x-message-ttl", Value::I32(1000))];
        if can_expire {
            limits.push(("x-expires", Value::I32(600_000)));
        }
        world.declare_dead_lettering("source", "dead", &limits);
        let bodies: Vec<_> = (0..200)
            .map(|number| format!("{number:4}").repeat(16 * KIB))
            .collect();
        for body in &bodies {
            world.publish("", "source", body);
        }
        world.shard.set_pressure(LOW_DISK);
        let settle = |world: &mut World| {
            for _ in 0..50 {
                world.tick(1000);
                review(world);
            }
            world.drain("dead")
        };
        let mut received = settle(&mut world);
        assert_eq!(received.len() < 100, !can_expire, "{}", received.len());
        world.shard.set_pressure(Pressure::default());
        received.extend(settle(&mut world));
        assert!(received == bodies, "{} dead letters", received.len());
    }
}

#[test]
fn a_work_queue_and_its_retry_queue_do_not_wait_for_each_other() {
    let mut world = world_with(&[], Pressure::default());
    world.declare_dead_lettering("work", "retry", &[]);
    world.declare_dead_lettering("retry", "work", &[("x-message-ttl", Value::I32(1000))]);
    feed(&mut world, "work", 300);
    world.shard.set_pressure(LOW_DISK);
    world.consume(key(1, 1), "work", "worker");
    for tag in 1..=300 {
        let reject = Request::Reject {
            delivery_tag: DeliveryTag(tag),
            multiple: false,
            requeue: false,
            method: Rejection::Reject,
        };
        world.request(key(1, 1), reject);
    }
    assert_eq!(blocked(&mut world), ["queue 'retry'", "queue 'work'"]);
    let mut last_tag = 300;
    for _ in 0..100 {
        review(&mut world);
        for _delivery in world.tick(1000) {
            last_tag += 1;
            world.ack(key(1, 1), last_tag);
        }
    }
    assert_eq!(last_tag, 600);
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
