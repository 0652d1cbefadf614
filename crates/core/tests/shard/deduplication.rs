//! Deduplication: a queue stores each message once, remembers its key for the configured time, and
//! confirms duplicates.

use bytes::Bytes;
use menzil_core::{
    Command, Effect, Output, Publish, QueueCounters, Rejection, Reply, Request, Shard,
    ShardSettings,
};
use menzil_model::{DeliveryTag, Fact, Properties, Table, Value};
use proptest::prelude::*;

use crate::stores::check_references;
use crate::support::{Seen, World, arguments, key, name, references_of};

/// The options of a test publish.
#[derive(Clone, Copy, Debug)]
struct Input<'a> {
    id: Option<&'a str>,
    header: Option<Value<'a>>,
    delay: Option<i32>,
    persistent: bool,
    mandatory: bool,
}

impl<'a> Input<'a> {
    fn id(id: &'a str) -> Self {
        Self {
            id: Some(id),
            header: None,
            delay: None,
            persistent: true,
            mandatory: false,
        }
    }

    fn header(value: Value<'a>) -> Self {
        Self {
            header: Some(value),
            ..Self::id("same")
        }
    }

    fn delayed(self, milliseconds: i32) -> Self {
        Self {
            delay: Some(milliseconds),
            ..self
        }
    }

    fn transient(self) -> Self {
        Self {
            persistent: false,
            ..self
        }
    }

    fn publish(&self, exchange: &str, routing_key: &str, body: &str) -> Request {
        let delay = self.delay.map(|delay| ("x-delay", Value::I32(delay)));
        let headers: Vec<_> = self
            .header
            .map(|value| ("key", value))
            .into_iter()
            .chain(delay)
            .collect();
        let headers = (!headers.is_empty()).then(|| arguments(&headers));
        let properties = Properties {
            delivery_mode: Some(if self.persistent { 2 } else { 1 }),
            message_id: self.id.map(str::as_bytes),
            headers: headers.as_ref().map(Table::as_bytes),
            ..Properties::default()
        };
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        Request::Publish(Publish {
            exchange: name(exchange),
            routing_key: name(routing_key),
            mandatory: self.mandatory,
            properties: Bytes::from(bytes),
            body: vec![Bytes::copy_from_slice(body.as_bytes())],
        })
    }
}

fn once(extra: &[(&str, Value<'_>)]) -> Table {
    let mut all = vec![("x-deduplication", Value::Bool(true))];
    all.extend_from_slice(extra);
    arguments(&all)
}

/// A world in confirm mode with a queue `once`.
fn world(extra: &[(&str, Value<'_>)]) -> World {
    let mut world = World::new();
    let declared = world.declare_with("once", true, once(extra));
    assert!(
        matches!(declared[..], [Seen::Reply(Reply::QueueDeclareOk { .. })]),
        "{declared:?}"
    );
    world.confirm_select();
    world
}

fn send(world: &mut World, input: Input<'_>, body: &str) -> Vec<Seen> {
    world.request(key(1, 1), input.publish("", "once", body))
}

/// Publishes, and returns whether the confirm is an ack and the journal index that it waits for.
fn verdict(
    world: &mut World,
    input: Input<'_>,
    exchange: &str,
    routing_key: &str,
    body: &str,
) -> (bool, u64) {
    let request = input.publish(exchange, routing_key, body);
    let channel = key(1, 1);
    let effects = world.execute(Command::Request { channel, request });
    let mut verdicts = effects.iter().filter_map(|effect| match effect {
        Effect::Channel {
            after,
            output: Output::Confirm { accepted, .. },
            ..
        } => Some((*accepted, *after)),
        _ => None,
    });
    verdicts.next().unwrap()
}

fn counters(world: &World, queue: &str) -> QueueCounters {
    let queues = world.shard.queues();
    let queue = queues.iter().find(|one| one.name == name(queue));
    queue.unwrap().counters
}

/// Restarts from a checkpoint with no later records.
fn restart_from_checkpoint(world: &mut World) {
    let mut shard = Shard::new(world.settings.clone());
    let index = world.log.records.len() as u64;
    world.shard.freeze().write(&mut |fact| {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        let read = Fact::decode(&bytes, menzil_model::fact::Content::Skip);
        shard.apply(index, read.unwrap());
    });
    world.log.references = references_of(&shard, world.log.records.len());
    shard.start(world.now, &name("/"), &mut world.log);
    shard.check_invariants();
    world.shard = shard;
    world.connect(1);
    world.open(key(1, 1));
}

#[test]
fn a_duplicate_is_counted_and_confirmed_when_its_original_is_committed() {
    let mut world = world(&[]);
    let original = verdict(&mut world, Input::id("a"), "", "once", "first");
    let other = verdict(&mut world, Input::id("b"), "", "once", "other");
    let records = world.log.records.len();
    let again = verdict(&mut world, Input::id("a"), "", "once", "second");
    assert_eq!(again, original);
    assert!(other.1 > original.1 && original.1 > 0);
    assert_eq!(world.log.records.len(), records, "nothing is written of it");
    let once = counters(&world, "once");
    assert_eq!((once.entered, once.deduplicated, once.refused), (2, 1, 0));
    let all = world.shard.counters();
    assert_eq!((all.deduplicated, all.published, all.routed), (1, 3, 3));
    assert_eq!((all.confirmed, all.nacked), (3, 0));
    assert_eq!(world.drain("once"), ["first", "other"]);
}

#[test]
fn a_message_without_a_key_is_never_a_duplicate() {
    let mut world = world(&[]);
    let none = Input {
        id: None,
        ..Input::id("")
    };
    for body in ["1", "2"] {
        send(&mut world, none, body);
    }
    // An empty message ID is a valid key.
    for body in ["3", "4"] {
        send(&mut world, Input::id(""), body);
    }
    assert_eq!(world.drain("once"), ["1", "2", "3"]);
}

#[test]
fn the_header_is_compared_with_its_type() {
    let mut world = world(&[("x-deduplication-header", Value::LongString(b"key"))]);
    let values = [
        Value::I32(5),
        Value::I32(5),
        Value::I64(5),
        Value::LongString(b"5"),
        Value::LongString(b"5"),
        Value::Void,
        Value::Void,
    ];
    for (body, value) in ["1", "2", "3", "4", "5", "6", "7"].iter().zip(values) {
        send(&mut world, Input::header(value), body);
    }
    send(&mut world, Input::id("same"), "8");
    send(&mut world, Input::id("same"), "9");
    assert_eq!(world.drain("once"), ["1", "3", "4", "6", "7", "8", "9"]);
}

#[test]
fn a_queue_without_deduplication_stores_duplicates() {
    let mut world = world(&[]);
    world.declare("plain");
    world.declare_with(
        "off",
        true,
        arguments(&[("x-deduplication", Value::Bool(false))]),
    );
    for queue in ["once", "plain", "off"] {
        world.bind(queue, "amq.fanout", "");
    }
    for body in ["1", "2"] {
        let publish = Input::id("a").publish("amq.fanout", "", body);
        world.request(key(1, 1), publish);
    }
    assert_eq!(world.drain("once"), ["1"]);
    assert_eq!(world.drain("plain"), ["1", "2"]);
    assert_eq!(world.drain("off"), ["1", "2"]);
}

#[test]
fn a_retry_after_a_partial_nack_reaches_only_the_queue_that_refused() {
    let mut world = world(&[]);
    let small = [
        ("x-max-length", Value::I32(1)),
        ("x-overflow", Value::LongString(b"reject-publish")),
    ];
    world.declare_with("small", true, once(&small));
    for queue in ["once", "small"] {
        world.bind(queue, "amq.fanout", "");
    }
    world.request(key(1, 1), Input::id("z").publish("", "small", "fills it"));

    assert!(!verdict(&mut world, Input::id("a"), "amq.fanout", "", "message").0);
    assert!(!verdict(&mut world, Input::id("a"), "amq.fanout", "", "message").0);
    assert_eq!(world.drain("small"), ["fills it"]);
    assert!(verdict(&mut world, Input::id("a"), "amq.fanout", "", "message").0);
    // The small queue is full again, but recognizes the duplicate.
    assert!(verdict(&mut world, Input::id("a"), "amq.fanout", "", "message").0);
    assert_eq!(world.drain("once"), ["message"]);
    assert_eq!(world.drain("small"), ["message"]);
    assert_eq!(counters(&world, "once").deduplicated, 3);
    assert_eq!(counters(&world, "small").deduplicated, 1);
}

#[test]
fn a_refused_atomic_publish_records_no_key() {
    let mut world = world(&[]);
    let atomic = arguments(&[("atomic-routing", Value::Bool(true))]);
    world.declare_exchange("x", "fanout", atomic);
    let full = [
        ("x-max-length", Value::I32(0)),
        ("x-overflow", Value::LongString(b"reject-publish")),
    ];
    world.declare_with("full", true, arguments(&full));
    for queue in ["once", "full"] {
        world.bind(queue, "x", "");
    }
    assert!(!verdict(&mut world, Input::id("a"), "x", "", "no").0);
    assert!(verdict(&mut world, Input::id("a"), "", "once", "yes").0);
    assert_eq!(
        world.drain("once"),
        ["yes"],
        "the refused publish recorded no key"
    );
}

#[test]
fn a_duplicate_is_not_returned() {
    let mut world = world(&[]);
    let mandatory = Input {
        mandatory: true,
        ..Input::id("a")
    };
    assert_eq!(send(&mut world, mandatory, "1"), [Seen::Acked(1)]);
    assert_eq!(send(&mut world, mandatory, "2"), [Seen::Acked(2)]);
}

#[test]
fn keys_of_consumed_and_purged_messages_are_remembered() {
    let mut world = world(&[]);
    send(&mut world, Input::id("a"), "1");
    assert_eq!(world.drain("once"), ["1"]);
    send(&mut world, Input::id("b"), "2");
    let purge = Request::QueuePurge {
        queue: name("once"),
        nowait: false,
    };
    world.request(key(1, 1), purge);
    for id in ["a", "b", "c"] {
        send(&mut world, Input::id(id), id);
    }
    assert_eq!(world.drain("once"), ["c"]);
}

#[test]
fn the_oldest_key_is_evicted_at_the_size_limit() {
    let mut world = world(&[("x-deduplication-size", Value::I32(2))]);
    for id in ["a", "b", "a", "c", "b", "a"] {
        send(&mut world, Input::id(id), id);
    }
    // Duplicates do not change the eviction order.
    assert_eq!(world.drain("once"), ["a", "b", "c", "a"]);
}

#[test]
fn a_key_expires_at_the_age_limit() {
    let mut world = world(&[("x-deduplication-age", Value::I32(100))]);
    send(&mut world, Input::id("a"), "1");
    world.tick(99);
    send(&mut world, Input::id("a"), "2");
    world.tick(1);
    send(&mut world, Input::id("a"), "3");
    world.tick(99);
    send(&mut world, Input::id("a"), "4");
    assert_eq!(world.drain("once"), ["1", "3"]);
}

#[test]
fn keys_survive_a_crash_and_a_checkpoint() {
    let extra = [
        ("x-deduplication-size", Value::I32(2)),
        ("x-deduplication-age", Value::I32(100)),
    ];
    for restart in [World::restart, restart_from_checkpoint] {
        let mut world = world(&extra);
        for id in ["x", "a"] {
            send(&mut world, Input::id(id), id);
        }
        world.tick(50);
        send(&mut world, Input::id("b"), "b");
        restart(&mut world);
        for id in ["a", "b"] {
            send(&mut world, Input::id(id), "again");
        }
        assert_eq!(world.drain("once"), ["x", "a", "b"]);
        world.tick(50);
        restart(&mut world);
        for id in ["b", "a"] {
            send(&mut world, Input::id(id), id);
        }
        assert_eq!(world.drain("once"), ["a"], "the key of a has expired");
    }
}

#[test]
fn transient_messages_are_deduplicated_until_a_restart() {
    let mut world = world(&[]);
    world.declare_with("memory", false, once(&[]));
    for body in ["1", "2"] {
        send(&mut world, Input::id("a").transient(), body);
        let persistent = Input::id("a").publish("", "memory", body);
        world.request(key(1, 1), persistent);
    }
    assert_eq!(world.drain("once"), ["1"]);
    assert_eq!(world.drain("memory"), ["1"]);
    // A persistent message is not a duplicate of a transient one, but the reverse holds.
    assert!(verdict(&mut world, Input::id("a"), "", "once", "3").1 > 0);
    send(&mut world, Input::id("a").transient(), "4");
    send(&mut world, Input::id("b").transient(), "5");
    assert_eq!(world.drain("once"), ["3", "5"]);
    world.restart();
    for id in ["a", "b"] {
        send(&mut world, Input::id(id).transient(), id);
    }
    assert_eq!(world.drain("once"), ["b"]);
}

#[test]
fn duplicates_within_a_transaction_are_detected() {
    let mut world = world(&[("x-deduplication-size", Value::I32(2))]);
    send(&mut world, Input::id("before"), "before");
    let tx = key(1, 2);
    world.open(tx);
    world.request(tx, Request::TxSelect);
    for id in ["before", "a", "a", "b", "c", "a"] {
        world.request(tx, Input::id(id).publish("", "once", id));
    }
    let records = world.log.records.len();
    let done = world.request(tx, Request::TxCommit);
    assert_eq!(done, [Seen::Reply(Reply::TxCommitOk)]);
    assert_eq!(world.log.records.len(), records + 1);
    assert_eq!(world.drain("once"), ["before", "a", "b", "c", "a"]);
    assert_eq!(counters(&world, "once").deduplicated, 2);
    // A rolled-back transaction records no keys.
    world.request(tx, Input::id("d").publish("", "once", "d"));
    world.request(tx, Request::TxRollback);
    world.request(tx, Input::id("d").publish("", "once", "d"));
    world.request(tx, Request::TxCommit);
    assert_eq!(world.drain("once"), ["d"]);
}

#[test]
fn a_transaction_of_duplicates_waits_for_the_originals() {
    let mut world = world(&[]);
    let tx = key(1, 2);
    world.open(tx);
    world.request(tx, Request::TxSelect);
    let (_, original) = verdict(&mut world, Input::id("a"), "", "once", "a");
    world.request(tx, Input::id("a").publish("", "once", "a"));
    let effects = world.execute(Command::Request {
        channel: tx,
        request: Request::TxCommit,
    });
    let after = effects.iter().find_map(|effect| match effect {
        Effect::Channel { after, .. } => Some(*after),
        _ => None,
    });
    assert_eq!(after, Some(original));
}

#[test]
fn a_message_that_comes_back_through_a_retry_queue_is_no_duplicate_of_itself() {
    let dead_letters = [
        ("x-dead-letter-exchange", Value::LongString(b"")),
        ("x-dead-letter-routing-key", Value::LongString(b"retry")),
    ];
    let mut world = world(&dead_letters);
    let retry = arguments(&[
        ("x-dead-letter-exchange", Value::LongString(b"")),
        ("x-dead-letter-routing-key", Value::LongString(b"once")),
        ("x-message-ttl", Value::I32(10)),
    ]);
    world.declare_with("retry", true, retry);
    send(&mut world, Input::id("a"), "a");
    reject_next(&mut world);
    world.tick(10);
    send(&mut world, Input::id("a"), "again");
    assert_eq!(world.drain("once"), ["a"]);
    assert_eq!(counters(&world, "once").deduplicated, 1);
}

/// Gets and rejects the next message of the queue `once`.
fn reject_next(world: &mut World) {
    let tag = match world.get("once")[..] {
        [Seen::Got { tag, .. }] => tag,
        ref other => panic!("{other:?}"),
    };
    let reject = Request::Reject {
        delivery_tag: DeliveryTag(tag),
        multiple: false,
        requeue: false,
        method: Rejection::Reject,
    };
    world.request(key(1, 1), reject);
}

/// Declares a delayed exchange `later` that is bound to the queue `once`.
fn declare_later(world: &mut World) {
    let delays = arguments(&[("x-delayed", Value::Bool(true))]);
    world.declare_exchange("later", "fanout", delays);
    world.bind("once", "later", "");
}

#[test]
fn a_delayed_message_is_deduplicated_when_it_is_due() {
    let mut world = world(&[]);
    declare_later(&mut world);
    for (milliseconds, body) in [(10, "first"), (20, "sent again")] {
        let input = Input::id("a").delayed(milliseconds);
        world.request(key(1, 1), input.publish("later", "", body));
    }
    world.tick(9);
    assert_eq!(counters(&world, "once").deduplicated, 0);
    world.tick(1);
    send(&mut world, Input::id("a"), "again at once");
    assert_eq!(counters(&world, "once").deduplicated, 1);
    world.restart();
    world.confirm_select();
    world.tick(10);
    assert_eq!(counters(&world, "once").deduplicated, 1, "since the start");
    assert_eq!(world.drain("once"), ["first"]);
    assert_eq!(world.shard.delays()[0].count, 0);
    check_references(&world);
}

#[test]
fn a_delayed_dead_letter_is_not_a_duplicate_of_itself() {
    let mut world = world(&[("x-dead-letter-exchange", Value::LongString(b"later"))]);
    declare_later(&mut world);
    send(&mut world, Input::id("a").delayed(10), "a");
    reject_next(&mut world);
    assert_eq!(world.shard.delays()[0].count, 1);
    world.restart();
    world.confirm_select();
    world.tick(10);
    // The delay has passed, so this time the message returns at once.
    reject_next(&mut world);
    send(&mut world, Input::id("a"), "again");
    assert_eq!(world.drain("once"), ["a"]);
    assert_eq!(counters(&world, "once").deduplicated, 1);
    check_references(&world);
}

#[test]
fn deleting_a_queue_deletes_its_keys() {
    let mut world = world(&[]);
    send(&mut world, Input::id("a"), "1");
    let delete = Request::QueueDelete {
        queue: name("once"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.request(key(1, 1), delete);
    world.declare_with("once", true, once(&[]));
    send(&mut world, Input::id("a"), "2");
    assert_eq!(world.drain("once"), ["2"]);
}

#[derive(Clone, Debug)]
enum Step {
    Publish { id: u8, persistent: bool },
    Fanout { id: u8, persistent: bool },
    Transaction { ids: Vec<u8>, persistent: bool },
    Wait { milliseconds: u64 },
    Drain,
    Restart { checkpoint: bool },
}

fn step() -> impl Strategy<Value = Step> {
    let id = 0..9_u8;
    prop_oneof![
        8 => (id.clone(), any::<bool>()).prop_map(|(id, persistent)| Step::Publish { id, persistent }),
        4 => (id.clone(), any::<bool>()).prop_map(|(id, persistent)| Step::Fanout { id, persistent }),
        2 => (prop::collection::vec(id, 0..7), any::<bool>())
            .prop_map(|(ids, persistent)| Step::Transaction { ids, persistent }),
        3 => (0..25_u64).prop_map(|milliseconds| Step::Wait { milliseconds }),
        1 => Just(Step::Drain),
        1 => any::<bool>().prop_map(|checkpoint| Step::Restart { checkpoint }),
    ]
}

/// The reference model of a durable queue, which lists every key ever stored.
struct Reference {
    size: usize,
    age: u64,
    stored: Vec<(u8, u64, bool)>,
    bodies: Vec<(String, bool)>,
}

impl Reference {
    fn publish(&mut self, now: u64, id: u8, persistent: bool, body: &str) {
        let known = |durable| {
            let mut last = self
                .stored
                .iter()
                .filter(move |one| one.2 == durable)
                .rev()
                .take(self.size);
            last.any(|(known, at, _)| *known == id && now < at + self.age)
        };
        // Id 0 stands for a message without one.
        if id == 0 || !(known(true) || (!persistent && known(false))) {
            if id > 0 {
                self.stored.push((id, now, persistent));
            }
            self.bodies.push((body.to_owned(), persistent));
        }
    }

    fn restart(&mut self) {
        self.stored.retain(|one| one.2);
        self.bodies.retain(|one| one.1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn deduplication_matches_the_reference_model(
        steps in prop::collection::vec(step(), 1..90),
        sizes in (1..7_u8, 1..7_u8),
        ages in (1..60_u8, 1..60_u8),
    ) {
        let mut world = World::with(ShardSettings { content_bytes_max: 100, ..ShardSettings::default() });
        let mut models = Vec::new();
        for (queue, size, age) in [("q0", sizes.0, ages.0), ("q1", sizes.1, ages.1)] {
            let rule = [
                ("x-deduplication-size", Value::U8(size)),
                ("x-deduplication-age", Value::U8(age)),
            ];
            world.declare_with(queue, true, once(&rule));
            world.bind(queue, "amq.fanout", "");
            let (size, age) = (size.into(), age.into());
            models.push(Reference { size, age, stored: Vec::new(), bodies: Vec::new() });
        }
        let ids: Vec<String> = (0..9).map(|id| id.to_string()).collect();
        let input = |id: u8, persistent| Input {
            id: (id > 0).then(|| ids[usize::from(id)].as_str()),
            persistent,
            ..Input::id("")
        };
        let mut count = 0;
        for step in steps {
            count += 1;
            let body = count.to_string();
            let now = world.now;
            match step {
                Step::Publish { id, persistent } => {
                    world.request(key(1, 1), input(id, persistent).publish("", "q0", &body));
                    models[0].publish(now, id, persistent, &body);
                }
                Step::Fanout { id, persistent } => {
                    world.request(key(1, 1), input(id, persistent).publish("amq.fanout", "", &body));
                    for twin in &mut models {
                        twin.publish(now, id, persistent, &body);
                    }
                }
                Step::Transaction { ids, persistent } => {
                    world.open(key(1, 2));
                    world.request(key(1, 2), Request::TxSelect);
                    for id in ids {
                        let publish = input(id, persistent).publish("amq.fanout", "", &body);
                        world.request(key(1, 2), publish);
                        for twin in &mut models {
                            twin.publish(now, id, persistent, &body);
                        }
                    }
                    world.request(key(1, 2), Request::TxCommit);
                    world.execute(Command::ChannelClosed(key(1, 2)));
                }
                Step::Wait { milliseconds } => drop(world.tick(milliseconds)),
                Step::Drain => {
                    for (queue, twin) in ["q0", "q1"].iter().zip(&mut models) {
                        let expected = twin.bodies.drain(..).map(|one| one.0);
                        prop_assert_eq!(world.drain(queue), expected.collect::<Vec<_>>());
                    }
                }
                Step::Restart { checkpoint } => {
                    if checkpoint {
                        restart_from_checkpoint(&mut world);
                    } else {
                        world.restart();
                    }
                    models.iter_mut().for_each(Reference::restart);
                }
            }
        }
        for (queue, twin) in ["q0", "q1"].iter().zip(&models) {
            let expected = twin.bodies.iter().map(|one| one.0.clone());
            prop_assert_eq!(world.drain(queue), expected.collect::<Vec<_>>());
        }
    }
}
