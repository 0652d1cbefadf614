//! How dead letters and delayed messages meet a blocked backlog.

use menzil_core::{
    Body, Command, ExchangeBind, Pressure, PublishRef, QueueBind, QueueDeclare, Rejection, Request,
};
use menzil_model::{ConnectionId, DeliveryTag, Properties, Table, Value};

use super::{
    KIB, LOW_DISK, blocked, feed, may_publish, may_publish_bytes, review, take, world_with,
};
use crate::delays::{delay, delayed};
use crate::support::{World, arguments, key, name};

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

/// Lets a flood and a worker of `dead` publish to `source`, both on connections that do not consume.
/// Checks that the worker finishes, and that the flood gets at most half as much.
fn assert_worker_repairs_dead_letters(world: &mut World) {
    let flood = ConnectionId(8);
    let worker = ConnectionId(9);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "dead", "worker");
    let mut flooded_count = 0;
    let mut repaired_count = 0;
    for _ in 0..100 {
        review(world);
        while may_publish(world, flood, "source") {
            feed(world, "source", 1);
            flooded_count += 1;
        }
        if repaired_count < 20 && may_publish(world, worker, "source") {
            feed(world, "source", 1);
            take(world, "dead", 1);
            repaired_count += 1;
        }
    }
    assert_eq!(repaired_count, 20);
    assert!(flooded_count <= 10, "{flooded_count}");
}

#[test]
fn a_second_connection_can_publish_after_dead_letters_have_used_up_the_excess() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "source", 200);
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    assert_worker_repairs_dead_letters(&mut world);
}

#[test]
fn the_worker_of_a_dead_letter_queue_can_publish_to_a_source_that_waits_for_it() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-message-ttl", Value::I32(1000))]);
    feed(&mut world, "dead", 200);
    feed(&mut world, "source", 200);
    world.tick(2000);
    let causes = review(&mut world).largest;
    assert_eq!(causes.len(), 2);
    assert!(causes.iter().all(|one| one.cause == one.backlog));
    assert_worker_repairs_dead_letters(&mut world);
}

#[test]
fn the_worker_of_a_dead_letter_queue_can_publish_to_a_queue_whose_cause_waits_for_it() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("wait", "dead", &[("x-message-ttl", Value::I32(1000))]);
    world.declare_dead_lettering("source", "wait", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "dead", 200);
    feed(&mut world, "source", 200);
    world.tick(2000);
    assert_eq!(blocked(&mut world).len(), 3);
    assert_worker_repairs_dead_letters(&mut world);
}

#[test]
fn failed_turns_add_at_most_half_of_the_headroom_to_a_used_up_excess() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "source", 200);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "dead", "worker");
    let mut passed_count = 0;
    for _ in 0..1000 {
        review(&mut world);
        let floods = (10..110).map(ConnectionId);
        passed_count += floods
            .filter(|&flood| may_publish(&mut world, flood, "source"))
            .count();
    }
    // The two blocked queues have 2 MiB each.
    assert_eq!(passed_count, 31);
}

#[test]
fn a_worker_gets_its_turn_before_those_that_waited_without_a_consumer() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "source", 200);
    review(&mut world);
    let flood_passes = |world: &mut World| {
        (10..110).any(|flood| may_publish(world, ConnectionId(flood), "source"))
    };
    assert!(!flood_passes(&mut world));
    review(&mut world);
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "dead", "worker");
    let has_turn = (0..20).any(|_| {
        assert!(!flood_passes(&mut world));
        // The message is larger than an allowance.
        let passes = may_publish_bytes(&mut world, ConnectionId(9), "source", 1500 << 10);
        review(&mut world);
        passes
    });
    assert!(has_turn);
}

#[test]
fn an_empty_work_queue_stays_blocked_while_its_dead_letters_cross_another_queue() {
    let mut world = world_with(&["parked"], LOW_DISK);
    world.declare_dead_lettering("retry", "parked", &[("x-message-ttl", Value::I32(10))]);
    world.declare_dead_lettering("work", "retry", &[]);
    world.consume(key(1, 1), "work", "worker");
    let mut tag = 0;
    for _ in 0..500 {
        if may_publish(&mut world, ConnectionId(8), "work") {
            feed(&mut world, "work", 1);
            tag += 1;
            let reject = Request::Reject {
                delivery_tag: DeliveryTag(tag),
                multiple: false,
                requeue: false,
                method: Rejection::Reject,
            };
            world.request(key(1, 1), reject);
        }
        world.tick(20);
        review(&mut world);
    }
    assert!(tag < 120, "{tag}");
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
fn dead_letters_wait_in_order_and_those_of_a_transient_queue_at_the_highest_excess() {
    for (is_durable, passed) in [(true, 40..60), (false, 60..130)] {
        let mut world = world_with(&["dead"], Pressure::default());
        let settings = arguments(&[
            ("x-message-ttl", Value::I32(1000)),
            ("x-expires", Value::I32(5000)),
            ("x-dead-letter-exchange", Value::LongString(b"")),
            ("x-dead-letter-routing-key", Value::LongString(b"dead")),
        ]);
        world.declare_with("source", is_durable, settings);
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
        assert!(passed.contains(&received.len()), "{}", received.len());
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
fn a_delayed_message_passes_very_many_that_wait_for_a_blocked_queue() {
    let mut world = world_with(&["due", "other"], Pressure::default());
    delayed(&mut world, "direct");
    world.bind("due", "x", "due");
    world.bind("other", "x", "other");
    let headers = arguments(&[("x-delay", Value::I32(10))]);
    for _ in 0..70_000 {
        world.publish_delayed("x", "due", &headers, "x", false);
    }
    world.publish_delayed("x", "other", &headers, "last", false);
    world.shard.set_pressure(LOW_DISK);
    feed(&mut world, "due", 100);
    for _ in 0..3 {
        world.tick(1000);
    }
    assert_eq!(world.drain("other"), ["last"]);
    assert!(review(&mut world).largest[0].holds_back_forwarded);
}

#[test]
fn the_dead_letters_of_a_new_length_limit_wait_in_order() {
    let mut world = world_with(&[], Pressure::default());
    world.declare("dead");
    world.declare_dead_lettering("source", "dead", &[]);
    let bodies: Vec<_> = (0..200)
        .map(|number| format!("{number:4}").repeat(16 * KIB))
        .collect();
    for body in &bodies {
        world.publish("", "source", body);
    }
    world.shard.set_pressure(LOW_DISK);
    world.set("p", "source", &[("max-length", Value::I64(10))]);
    let settle = |world: &mut World| {
        for _ in 0..50 {
            world.tick(1000);
        }
        world.drain("dead")
    };
    let mut received = settle(&mut world);
    assert!(received.len() < 120, "{}", received.len());
    world.restart_from_checkpoint();
    received.extend(settle(&mut world));
    assert!(received == bodies[..190], "{} dead letters", received.len());
    assert_eq!(world.drain("source"), bodies[190..]);
}

#[test]
fn due_messages_with_several_recipients_wait_at_the_excess_of_a_quota() {
    let queues = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut world = world_with(&queues, Pressure::default());
    delayed(&mut world, "fanout");
    for queue in queues {
        world.bind(queue, "x", "");
    }
    for number in 1..=300 {
        world.publish_delayed("x", "", &delay(10 * number), &"x".repeat(64 * KIB), false);
    }
    world.shard.set_quota(Some(20 << 20));
    for _ in 0..300 {
        review(&mut world);
        world.tick(10);
    }
    let count = world.ready("a");
    assert!((100..130).contains(&count), "{count}");

    world.shard.set_quota(None);
    review(&mut world);
    world.tick(5000);
    world.tick_until_still();
    assert_eq!(queues.map(|queue| world.ready(queue)), [300; 8]);
}

#[test]
fn a_recipient_with_its_own_limit_holds_no_copies_back_at_a_quota() {
    let queues = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut world = world_with(&[], Pressure::default());
    delayed(&mut world, "fanout");
    for queue in queues {
        world.declare_with(queue, true, arguments(&[("x-max-length", Value::I32(200))]));
        world.bind(queue, "x", "");
    }
    for number in 1..=300 {
        world.publish_delayed("x", "", &delay(10 * number), &"x".repeat(64 * KIB), false);
    }
    world.shard.set_quota(Some(20 << 20));
    for _ in 0..300 {
        review(&mut world);
        world.tick(10);
    }
    assert_eq!(queues.map(|queue| world.ready(queue)), [200; 8]);
}

#[test]
fn a_subscriber_that_rejects_through_ever_new_queues_is_stopped() {
    for is_exclusive in [true, false] {
        let mut world = world_with(&["dead"], LOW_DISK);
        let stopped_round = (2..200).find(|&number| {
            let channel = key(number, 1);
            let queue = format!("subscriber-{number}");
            world.connect(number);
            world.open(channel);
            let declare = QueueDeclare {
                queue: name(&queue),
                passive: false,
                durable: true,
                exclusive: is_exclusive,
                auto_delete: !is_exclusive,
                nowait: false,
                arguments: arguments(&[
                    ("x-dead-letter-exchange", Value::LongString(b"")),
                    ("x-dead-letter-routing-key", Value::LongString(b"dead")),
                ]),
                entropy: 0,
            };
            world.request(channel, Request::QueueDeclare(declare));
            world.consume(channel, &queue, "worker");
            if !may_publish(&mut world, key(1, 1).connection, &queue) {
                return true;
            }
            feed(&mut world, &queue, 8);
            for tag in 1..=8 {
                world.reject(channel, tag);
            }
            world.execute(Command::ConnectionClosed {
                connection: channel.connection,
            });
            review(&mut world);
            false
        });
        assert!(
            stopped_round.is_some_and(|round| round < 30),
            "{stopped_round:?}"
        );
    }
}

#[test]
fn restored_blocks_include_the_sources_and_the_excess_of_their_target() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-max-length", Value::I32(1))]);
    feed(&mut world, "source", 200);
    let mut causes = review(&mut world).indirect_causes;
    causes.sort_by_key(|cause| cause.target);
    world.restart();
    world.shard.set_pressure(LOW_DISK);
    for cause in causes {
        world.shard.restore_block(cause);
    }
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    world.declare("other");
    world.consume(key(1, 1), "other", "worker");
    assert!(!may_publish(&mut world, key(1, 1).connection, "dead"));
}

#[test]
fn a_source_resumes_when_a_new_binding_diverts_its_dead_letters() {
    let mut world = world_with(&["dead", "right"], LOW_DISK);
    let alternate = ("alternate-exchange", Value::LongString(b"amq.fanout"));
    world.declare_exchange("dlx", "direct", arguments(&[alternate]));
    world.bind("dead", "amq.fanout", "");
    let settings = arguments(&[
        ("x-dead-letter-exchange", Value::LongString(b"dlx")),
        ("x-max-length", Value::I32(1)),
    ]);
    world.declare_with("source", true, settings);
    review(&mut world);
    feed(&mut world, "source", 40);
    let blocked_later = |world: &mut World| {
        for _ in 0..20 {
            review(world);
        }
        blocked(world)
    };
    assert_eq!(
        blocked_later(&mut world),
        ["queue 'dead'", "queue 'source'"]
    );
    world.bind("right", "dlx", "source");
    assert_eq!(blocked_later(&mut world), ["queue 'dead'"]);
}

#[test]
fn a_limited_source_resumes_when_a_polling_worker_has_emptied_it() {
    let mut world = world_with(&["dead"], LOW_DISK);
    world.declare_dead_lettering("source", "dead", &[("x-max-length", Value::I32(2))]);
    feed(&mut world, "source", 40);
    take(&mut world, "source", 1);
    assert_eq!(blocked(&mut world), ["queue 'dead'", "queue 'source'"]);
    take(&mut world, "source", 1);
    assert_eq!(blocked(&mut world), ["queue 'dead'"]);
}
