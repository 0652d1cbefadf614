//! Dead letters that wait for their target queue survive restarts and are never redelivered from
//! their source queue.

use menzil_core::{DeadLetterWait, Rejection, Request, ShardSettings};
use menzil_model::fact::Content;
use menzil_model::{DeliveryTag, Fact, Value};

use crate::dead_letters::letter;
use crate::support::{World, arguments, key};

const MAX_ONE: (&str, Value<'_>) = ("x-max-length", Value::I32(1));
pub(crate) const REFUSES: (&str, Value<'_>) = ("x-overflow", Value::LongString(b"reject-publish"));
const AT_LEAST_ONCE: (&str, Value<'_>) = (
    "x-dead-letter-strategy",
    Value::LongString(b"at-least-once"),
);

/// The kind of restart.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Restart {
    Crash,
    CleanStop,
    Checkpoint,
}

pub(crate) const RESTARTS: [Restart; 3] = [Restart::Crash, Restart::CleanStop, Restart::Checkpoint];

impl World {
    pub(crate) fn restart_by(&mut self, how: Restart) {
        match how {
            Restart::Crash => self.restart(),
            Restart::CleanStop => {
                self.shard.stop(&mut self.log);
                self.restart();
            }
            Restart::Checkpoint => self.restart_from_checkpoint(),
        }
        self.tick_until_still();
    }

    /// Declares a queue of length 1 with `reject-publish`, and fills it.
    fn declare_full(&mut self, queue: &str) {
        self.declare_with(queue, true, arguments(&[MAX_ONE, REFUSES]));
        self.publish("", queue, "first");
    }

    fn reject_all(&mut self, queue: &str) {
        while let Some((tag, _)) = self.take(queue, false) {
            self.reject(key(1, 1), tag);
        }
    }

    /// Counts the facts that record entries awaiting dead-lettering.
    fn waiting_facts(&self) -> usize {
        self.log
            .records
            .iter()
            .map(|record| Fact::decode(record, Content::Skip).unwrap())
            .filter(|fact| matches!(fact, Fact::Dying { .. }))
            .count()
    }
}

#[test]
fn a_queue_with_too_many_waiting_dead_letters_delivers_only_as_those_leave() {
    let mut world = World::new();
    world.declare_full("dead");
    world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE]);
    world.publish_each("work", &["x"; 150]);
    world.reject_all("work");
    world.publish_each("work", &["y"; 2]);
    crate::returns::limit_retries(&mut world);
    assert_eq!(world.take("work", false), None);

    world.take("dead", true).unwrap();
    world.tick_until_still();
    assert!(world.take("work", false).is_some());
    assert_eq!(world.take("work", false), None);
}

#[test]
fn a_retry_loop_of_full_queues_continues_under_the_limit_on_waiting_dead_letters() {
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.checks_each = false;
    let length = ("x-max-length", Value::I32(600));
    let ttl = ("x-message-ttl", Value::I32(10));
    world.declare_dead_lettering("work", "wait", &[REFUSES, length]);
    world.declare_dead_lettering("wait", "work", &[REFUSES, length, ttl]);
    for _ in 0..5 {
        world.publish_each("work", &["x"; 600]);
        world.reject_all("work");
    }
    world.publish_each("work", &["x"; 600]);
    for _ in 0..20 {
        world.tick(20);
        crate::returns::limit_retries(&mut world);
    }
    assert_eq!(world.shard.count_waiting_retries().count(), 2);

    let mut taken_count = 0;
    for _ in 0..100 {
        taken_count += world.drain("work").len();
        world.tick(1000);
        crate::returns::limit_retries(&mut world);
    }
    assert_eq!(taken_count, 3600);
}

#[test]
fn the_limit_on_waiting_dead_letters_also_delays_expiry() {
    let mut world = World::new();
    world.checks_each = false;
    world.declare_full("dead");
    let ttl = ("x-message-ttl", Value::I32(10));
    world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE, ttl]);
    let expire = |world: &mut World| {
        world.publish_each("work", &["x"; 1000]);
        for _ in 0..10 {
            world.tick(20);
        }
    };
    expire(&mut world);
    crate::returns::limit_retries(&mut world);
    expire(&mut world);
    assert!(world.shard.count_waiting_retries().eq([1000]));

    world.declare_dead_lettering("later", "dead", &[AT_LEAST_ONCE, ttl]);
    world.publish_each("later", &["x"; 400]);
    for _ in 0..10 {
        world.tick(20);
    }
    assert!(world.shard.count_waiting_retries().eq([1000, 120]));

    // Deleting the limited queues ends the limit.
    for queue in ["work", "later"] {
        let delete = Request::QueueDelete {
            queue: crate::support::name(queue),
            if_unused: false,
            if_empty: false,
            nowait: false,
        };
        world.request(key(1, 1), delete);
    }
    world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE, ttl]);
    expire(&mut world);
    assert!(world.shard.count_waiting_retries().eq([1000]));
}

#[test]
fn recovered_dead_letters_keep_their_order_if_their_route_appears_while_they_are_tried() {
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.checks_each = false;
    world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE]);
    let bodies: Vec<_> = (0..5000).map(|number| number.to_string()).collect();
    world.fill("", "work", &bodies);
    world.reject_all("work");
    world.tick_until_still();
    world.restart();
    world.tick(1);
    world.declare("dead");
    for _ in 0..20 {
        world.tick(1000);
    }
    assert_eq!(world.drain("dead"), bodies);
}

#[test]
fn a_dead_letter_does_not_overtake_earlier_ones_that_wait_behind_another_missing_route() {
    let mut world = World::new();
    let exchange = ("x-dead-letter-exchange", Value::LongString(b"amq.direct"));
    world.declare_with("work", true, arguments(&[exchange, AT_LEAST_ONCE]));
    for routing_key in ["a", "b"] {
        world.bind("work", "amq.topic", routing_key);
    }
    let reject = |world: &mut World, routing_key, body| {
        world.publish("amq.topic", routing_key, body);
        world.reject_all("work");
    };
    for (routing_key, body) in [("a", "1"), ("b", "2"), ("a", "3"), ("b", "4")] {
        reject(&mut world, routing_key, body);
    }
    for (queue, body, expected) in [("b", "5", ["2", "4", "5"]), ("a", "6", ["1", "3", "6"])] {
        world.declare(queue);
        world.bind(queue, "amq.direct", queue);
        reject(&mut world, queue, body);
        assert_eq!(world.drain(queue), expected);
    }
}

/// Rejects the numbers below `count`, whose routing keys are a, b and c in turn and have no route.
fn world_with_three_missing_routes(count: usize) -> World {
    let mut world = World::with(ShardSettings {
        credit_bytes: 1 << 30,
        ..ShardSettings::default()
    });
    world.checks_each = false;
    let exchange = ("x-dead-letter-exchange", Value::LongString(b"amq.direct"));
    world.declare_with("work", true, arguments(&[exchange, AT_LEAST_ONCE]));
    world.bind("work", "amq.topic", "*");
    for (number, routing_key) in (0..count).zip(["a", "b", "c"].iter().cycle()) {
        world.publish("amq.topic", routing_key, &number.to_string());
    }
    world.reject_all("work");
    world.tick_until_still();
    world
}

#[test]
fn dead_letters_take_a_new_route_in_order_while_other_routes_appear_or_stay_missing() {
    let mut world = world_with_three_missing_routes(3000);
    for queue in ["b", "c"] {
        world.declare(queue);
    }
    world.now += 1000;
    world.bind("b", "amq.direct", "b");
    world.tick(1);
    let moved_count = world.ready("b");
    assert!((1..1000).contains(&moved_count), "{moved_count}");
    world.bind("c", "amq.direct", "c");
    world.tick_until_still();
    for (queue, first) in [("b", 1), ("c", 2)] {
        let numbers = (first..3000).step_by(3).map(|number| number.to_string());
        assert_eq!(world.drain(queue), numbers.collect::<Vec<_>>());
    }
    assert_eq!(world.dying("work"), 1000);
    let view = world.shard.view_queue(b"work").unwrap();
    assert_eq!(view.dead_letter_wait, Some(DeadLetterWait::Route));
}

#[test]
fn changes_to_other_queues_do_not_delay_a_dead_letter_that_has_a_route() {
    let mut world = world_with_three_missing_routes(3000);
    world.declare("d");
    world.bind("d", "amq.direct", "d");
    world.tick(1000);
    world.tick_until_still();
    world.declare("other");
    world.bind("other", "amq.fanout", "");
    world.publish("amq.topic", "d", "routed");
    world.reject_all("work");
    assert_eq!(world.ready("d"), 1);
}

#[test]
fn messages_that_expire_in_many_queues_at_once_are_held_in_smaller_batches() {
    let mut world = World::new();
    world.checks_each = false;
    world.declare("dead");
    let ttl = ("x-message-ttl", Value::I32(10));
    for number in 0..1000 {
        let queue = number.to_string();
        world.declare_dead_lettering(&queue, "dead", &[ttl]);
        world.bind(&queue, "amq.fanout", "");
    }
    world.fill("amq.fanout", "", &vec![String::new(); 100]);
    world.now += 20;
    let mut effects = Vec::new();
    world.shard.expire(world.now, &mut world.log, &mut effects);
    let held_count: u64 = world.shard.queues().iter().map(|one| one.unsettled).sum();
    assert!((1000..=32_000).contains(&held_count), "{held_count}");
    world.answered(effects);
    world.tick_until_still();
    assert_eq!(world.shard.view_queue(b"dead").unwrap().ready, 100_000);
}

#[test]
fn recovered_dead_letters_do_not_raise_the_size_of_expiry_batches() {
    let mut world = World::new();
    world.checks_each = false;
    for number in 0..1000 {
        let queue = number.to_string();
        let ttl = ("x-message-ttl", Value::I32(10));
        world.declare_dead_lettering(&queue, "dead", &[ttl, AT_LEAST_ONCE]);
        world.bind(&queue, "amq.fanout", "");
    }
    world.publish("amq.fanout", "", "");
    world.tick(20);
    world.fill("amq.fanout", "", &vec![String::new(); 100]);
    world.restart();
    world.now += 20;
    // No read is answered, so no dead letter is tried.
    for _ in 0..5 {
        world
            .shard
            .expire(world.now, &mut world.log, &mut Vec::new());
    }
    let held_count: u64 = world.shard.queues().iter().map(|one| one.unsettled).sum();
    assert!((2000..=33_000).contains(&held_count), "{held_count}");
}

#[test]
fn dead_letters_slow_down_while_the_journal_is_behind() {
    let mut world = World::new();
    world.declare("dead");
    world.declare_dead_lettering("work", "dead", &[]);
    world.fill("", "work", &vec!["x".repeat(10_000); 10]);
    world.log.is_behind = true;
    world.reject_all("work");
    assert_eq!(world.ready("dead"), 2);
    world.now += 1;
    let mut effects = Vec::new();
    world.shard.expire(world.now, &mut world.log, &mut effects);
    world.answered(effects);
    assert_eq!(world.ready("dead"), 4);
    world.log.is_behind = false;
    world.tick_until_still();
    assert_eq!(world.ready("dead"), 10);
}

#[test]
fn dead_letters_keep_their_order_on_a_full_disk() {
    let mut world = World::new();
    world.declare("dead");
    world.declare_dead_lettering("work", "dead", &[]);
    let long = "x".repeat(3000);
    world.publish_each("work", &[&long, "short"]);
    world.log.room_bytes = Some(2000);
    world.reject_all("work");
    assert_eq!(world.take("dead", true), None);
    world.log.room_bytes = None;
    world.tick(5000);
    world.tick_until_still();
    assert_eq!(world.drain("dead"), [&long, "short"]);
}

#[test]
fn pending_rejected_dead_letters_survive_a_restart() {
    for how in RESTARTS {
        let mut world = World::new();
        world.declare_full("dead");
        let limit = ("x-delivery-limit", Value::I32(1));
        world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE, limit]);
        for body in ["1", "2", "3"] {
            world.publish("", "work", body);
        }
        let tags: Vec<u64> = (0..3)
            .map(|_| world.take("work", false).unwrap().0)
            .collect();
        world.reject(key(1, 1), tags[1]);
        world.reject(key(1, 1), tags[0]);
        for _ in 0..2 {
            let tag = match world.take("work", false) {
                Some((tag, _)) => tag,
                None => tags[2],
            };
            let request = Request::Reject {
                delivery_tag: DeliveryTag(tag),
                multiple: false,
                requeue: true,
                method: Rejection::Reject,
            };
            world.request(key(1, 1), request);
        }
        world.restart_by(how);
        assert_eq!(
            (world.ready("work"), world.dying("work")),
            (0, 3),
            "{how:?}"
        );
        world.restart_by(how);
        assert_eq!(
            world.take("work", false),
            None,
            "{how:?}: nobody gets it again"
        );
        world.take("dead", true).unwrap();
        world.tick(1_000);
        let expected = [
            letter("2", "", &["work rejected 1"]),
            letter("1", "", &["work rejected 1"]),
            letter("3", "", &["work delivery_limit 1"]),
        ];
        let mut letters = Vec::new();
        for _ in 0..3 {
            letters.extend(world.letters("dead"));
            world.tick(1_000);
        }
        assert_eq!(letters, expected, "{how:?}");
        world.restart_by(how);
        assert_eq!(world.shard.summary().messages, 0, "{how:?}");
        assert!(world.log.references.iter().all(|needed| *needed == 0));
    }
}

#[test]
fn many_pending_expired_dead_letters_survive_a_restart() {
    for how in RESTARTS {
        let mut world = World::new();
        world.declare_full("dead");
        let ttl = ("x-message-ttl", Value::I32(10));
        world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE, ttl]);
        let bodies: Vec<String> = (0..200).map(|body| body.to_string()).collect();
        world.fill("", "work", &bodies);
        world.tick(11);
        world.tick_until_still();
        let dying = world.dying("work");
        world.restart_by(how);
        assert_eq!(world.take("work", false), None, "{how:?}");
        world.tick_until_still();
        assert_eq!(world.ready("work") + world.dying("work"), 200, "{how:?}");
        assert!(world.dying("work") >= dying, "{how:?}");
        let mut letters = Vec::new();
        for _ in 0..3 {
            letters.extend(world.letters("dead").into_iter().map(|letter| letter.body));
            world.tick(1_000);
        }
        assert_eq!(letters.remove(0), "first");
        assert_eq!(letters, bodies, "{how:?}");
    }
}

#[test]
fn a_clean_stop_records_dead_letters_that_await_a_read() {
    let mut world = World::with(ShardSettings {
        content_bytes_max: 0,
        ..Default::default()
    });
    world.declare("dead");
    world.declare_dead_lettering("work", "dead", &[]);
    world.publish("", "work", "1");
    world.publish("", "work", "2");
    for _ in 0..2 {
        let (tag, _) = world.take("work", false).unwrap();
        world.answer_fetches = false;
        world.reject(key(1, 1), tag);
        world.answer_fetches = true;
    }
    assert_eq!(world.dying("work"), 2);
    let mut crashed = world.log.clone();
    world.restart_by(Restart::CleanStop);
    assert_eq!(world.drain("work"), [""; 0]);
    let expected = ["1", "2"].map(|body| letter(body, "", &["work rejected 1"]));
    assert_eq!(world.letters("dead"), expected);
    std::mem::swap(&mut world.log, &mut crashed);
    world.restart_by(Restart::Crash);
    assert_eq!(
        world.drain("work"),
        ["1", "2"],
        "the rejections are lost, like uncommitted acks"
    );
}

#[test]
fn only_blocked_dead_letters_are_recorded_as_pending_and_only_once() {
    let mut world = World::new();
    world.declare("open");
    world.declare_dead_lettering("work", "open", &[AT_LEAST_ONCE]);
    for body in 0..50 {
        world.publish("", "work", &body.to_string());
    }
    world.reject_all("work");
    assert_eq!(world.letters("open").len(), 50);
    assert_eq!(
        world.waiting_facts(),
        0,
        "unblocked dead letters are not recorded as pending"
    );
    world.declare_full("full");
    world.declare_dead_lettering("held", "full", &[AT_LEAST_ONCE]);
    for body in 0..50 {
        world.publish("", "held", &body.to_string());
    }
    world.reject_all("held");
    assert_eq!(world.dying("held"), 50);
    assert_eq!(world.waiting_facts(), 50);
    for _ in 0..20 {
        world.tick(1_000);
    }
    assert_eq!(world.waiting_facts(), 50, "retries write no records");
}

/// A full disk is not a refusal by a queue: dead letters wait for disk space, whatever their
/// strategy and reason, also across a restart.
#[test]
fn on_a_full_disk_dead_letters_wait() {
    let ways: [(&str, (&str, Value<'_>)); 3] = [
        ("rejected", ("x-max-length", Value::I32(100))),
        ("expired", ("x-message-ttl", Value::I32(10))),
        ("maxlen", ("x-max-length", Value::I32(3))),
    ];
    for (reason, argument) in ways {
        for how in RESTARTS {
            let mut world = World::new();
            world.declare_with("dead", true, arguments(&[]));
            world.declare_dead_lettering("work", "dead", &[argument]);
            for body in ["1", "2", "3"] {
                world.publish("", "work", body);
            }
            world.log.full = true;
            match reason {
                "rejected" => world.reject_all("work"),
                "expired" => drop(world.tick(11)),
                _ => drop(world.publish_as("", "work", "4", false, Some(1), None)),
            }
            world.tick_until_still();
            assert_eq!(world.ready("dead"), 0, "{reason} {how:?}");
            if reason != "maxlen" {
                world.restart_by(how);
            }
            world.tick(10_000);
            assert_eq!(world.ready("dead"), 0, "{reason} {how:?}");
            world.log.full = false;
            world.tick(10_000);
            world.tick_until_still();
            let taken: Vec<_> = world.letters("dead");
            let expected: &[&str] = match reason {
                "maxlen" => &["1"],
                _ => &["1", "2", "3"],
            };
            let death = format!("work {reason} 1");
            let expected: Vec<_> = expected
                .iter()
                .map(|body| letter(body, "", &[&death]))
                .collect();
            assert_eq!(taken, expected, "{reason} {how:?}");
            let summary = world.shard.summary();
            assert_eq!(summary.messages, if reason == "maxlen" { 3 } else { 0 });
        }
    }
}

/// As in RabbitMQ, at-least-once does not drop a message in a dead-letter cycle. The message waits
/// in its queue until it has a route.
#[test]
fn at_least_once_keeps_a_message_in_a_dead_letter_cycle() {
    for how in RESTARTS {
        let mut world = World::new();
        let ttl = ("x-message-ttl", Value::I32(10));
        world.declare_dead_lettering("a", "b", &[AT_LEAST_ONCE, ttl]);
        world.declare_dead_lettering("b", "a", &[AT_LEAST_ONCE, ttl]);
        world.publish("", "a", "round");
        for _ in 0..3 {
            world.tick(1_100);
            world.tick_until_still();
        }
        world.restart_by(how);
        let held = ["a", "b"].map(|queue| (world.ready(queue), world.dying(queue)));
        assert_eq!(held, [(0, 0), (0, 1)], "{how:?}");
        assert_eq!(world.shard.counters().dead_letters_dropped, 0, "{how:?}");
    }
}

#[test]
fn a_queue_too_full_for_its_own_dead_letter_does_not_retry_in_a_busy_loop() {
    let mut world = World::new();
    let five_bytes = ("x-max-length-bytes", Value::I32(5));
    world.declare_dead_lettering("work", "work", &[REFUSES, five_bytes]);
    world.publish("", "work", "one");
    let (tag, _) = world.take("work", false).unwrap();
    world.publish("", "work", "two");
    world.reject(key(1, 1), tag);
    assert_eq!((world.ready("work"), world.dying("work")), (1, 1));
    assert_ne!(
        world.shard.deadline(),
        Some(0),
        "retries must not busy-loop"
    );
    world.take("work", true).unwrap();
    assert_eq!((world.ready("work"), world.dying("work")), (1, 0));
}

#[test]
fn a_small_dead_letter_does_not_overtake_a_blocked_large_one() {
    for how in RESTARTS {
        let mut world = World::new();
        let limit = ("x-max-length-bytes", Value::I32(10));
        world.declare_with("dead", true, arguments(&[limit, REFUSES]));
        world.declare_dead_lettering("work", "dead", &[AT_LEAST_ONCE]);
        let bodies = ["1", "2 is large", "3", "4"];
        for body in bodies {
            world.publish("", "work", body);
        }
        world.reject_all("work");
        world.tick(5_000);
        world.restart_by(how);
        assert_eq!(world.drain("dead"), bodies, "{how:?}");
    }
}

#[test]
fn dead_letters_wait_only_for_their_own_queue() {
    let mut world = World::new();
    world.declare_exchange("dlx", "direct", arguments(&[]));
    let exchange = ("x-dead-letter-exchange", Value::LongString(b"dlx"));
    world.declare_with("work", true, arguments(&[exchange, AT_LEAST_ONCE]));
    for queue in ["a", "b"] {
        world.declare_full(queue);
        world.bind(queue, "dlx", queue);
        world.bind("work", "amq.direct", queue);
    }
    for body in ["a1", "b1", "a2", "b2"] {
        world.publish("amq.direct", &body[..1], body);
    }
    world.reject_all("work");
    assert_eq!(world.drain("b"), ["first", "b1", "b2"]);
    assert_eq!(world.drain("a"), ["first", "a1", "a2"]);
}
