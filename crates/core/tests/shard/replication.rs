//! Replicated leaders and their followers: the cases that random histories rarely reach.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_core::testing::MemoryScratch;
use menzil_core::{
    Command, Effect, ExchangeBind, ExchangeDeclare, Log, Output, Request, Scratch, Shard,
    ShardSettings,
};
use menzil_model::fact::{ApplyTo, Content, PolicyDefinition, Range, Ranges, RemovalReason};
use menzil_model::{ConnectionId, Fact, Properties, QueueId, Sequence, Table, Value};
use proptest::test_runner::{Config, RngSeed};

use crate::follower::replicated;
use crate::support::{Records, World, arguments, key, name, references_of};

const LARGE: &str = "a body that takes several chunks";

/// Runs the same `cases` every time, unless `PROPTEST_CASES` or `PROPTEST_RNG_SEED` is a number.
pub(crate) fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(21),
        ..Config::default()
    }
}

/// Bodies go in chunks, entries are packed at once, and no message stays in memory.
fn tight() -> World {
    World::with(ShardSettings {
        chunk_bytes: 8,
        content_bytes_max: 0,
        index_page_entries: 1,
        ..ShardSettings::default()
    })
}

fn declare_transient_exchange(world: &mut World, exchange: &str, kind: &str, arguments: Table) {
    let declare = ExchangeDeclare {
        exchange: name(exchange),
        kind: name(kind),
        passive: false,
        durable: false,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments,
    };
    world.request(key(1, 1), Request::ExchangeDeclare(declare));
}

fn bind_exchange(world: &mut World, destination: &str, source: &str, arguments: Table) {
    let bind = ExchangeBind {
        destination: name(destination),
        source: name(source),
        routing_key: name(""),
        nowait: false,
        arguments,
    };
    world.request(key(1, 1), Request::ExchangeBind(bind));
}

fn replay(world: &mut World, queue: &str) {
    let from = arguments(&[("x-replay-from", Value::LongString(b"first"))]);
    world.bind_with(key(1, 1), queue, "kept", "", from);
}

#[test]
fn a_dead_letter_from_a_transient_queue_gets_its_own_chunks() {
    replicated(|| {
        let mut world = tight();
        let dies = arguments(&[
            ("x-message-ttl", Value::I32(10)),
            ("x-dead-letter-exchange", Value::LongString(b"amq.direct")),
        ]);
        world.declare_with("transient", false, dies);
        world.declare("durable");
        world.declare("dead");
        world.bind("transient", "amq.fanout", "");
        world.bind("durable", "amq.fanout", "");
        world.bind("dead", "amq.direct", "");
        world.publish("amq.fanout", "", LARGE);
        assert_eq!(world.drain("durable"), [LARGE]);
        world.tick(20);
        world.restart();
        assert_eq!(world.drain("dead"), [LARGE]);
    });
}

#[test]
fn a_replay_from_a_transient_store_names_no_records() {
    replicated(|| {
        let mut world = tight();
        let keeps = arguments(&[("x-retain-messages", Value::I32(5))]);
        declare_transient_exchange(&mut world, "kept", "fanout", keeps);
        world.declare("first");
        world.declare("late");
        world.bind("first", "kept", "");
        let bodies = ["one", LARGE, "three"];
        for body in bodies {
            world.publish("kept", "", body);
        }
        assert_eq!(world.drain("first"), bodies);
        replay(&mut world, "late");
        assert_eq!(world.drain("late"), bodies);
    });
}

#[test]
fn a_transient_entry_in_a_durable_queue_stays_out_of_checkpoints() {
    replicated(|| {
        let mut world = tight();
        let delays = arguments(&[("x-delayed-type", Value::LongString(b"fanout"))]);
        world.declare_exchange("later", "x-delayed-message", delays);
        bind_exchange(&mut world, "later", "amq.fanout", Table::empty());
        world.declare("q");
        world.bind("q", "amq.fanout", "");
        let headers = arguments(&[("x-delay", Value::I32(1000))]);
        let transient = Properties {
            headers: Some(headers.as_bytes()),
            ..Properties::default()
        };
        for body in ["a", "b", "c", "d"] {
            world.publish_with("amq.fanout", "", body, false, &transient);
        }
        world.restart_from_checkpoint();
        assert_eq!(world.drain("q"), [""; 0]);
    });
}

#[test]
fn a_replayed_message_waits_for_the_record_of_the_replay() {
    replicated(|| {
        let mut world = World::new();
        let keeps = arguments(&[("x-retain-messages", Value::I32(5))]);
        world.declare_exchange("kept", "fanout", keeps);
        world.declare("q");
        // These deliveries advance the delivery mark, so the next delivery writes no record.
        for body in ["1", "2", "3", "4", "5"] {
            world.publish("", "q", body);
        }
        world.drain("q");
        world.publish("kept", "", "old");
        replay(&mut world, "q");
        let replayed = world.log.records.len() as u64;
        let queue = name("q");
        let no_ack = false;
        let effects = world.execute(Command::Request {
            channel: key(1, 1),
            request: Request::Get { queue, no_ack },
        });
        let [Effect::Channel { after, output, .. }] = effects.as_slice() else {
            panic!("{effects:?}");
        };
        assert!(matches!(output, Output::GetOk { .. }));
        assert_eq!(*after, replayed);
    });
}

/// The queues that 40 messages from connection 1, on node 7, reach. Queues `a` and `b` have a
/// consumer on the given nodes, and `c` has none.
fn reached_by_local_random(nodes: [u64; 2]) -> BTreeSet<&'static str> {
    let mut world = World::new();
    world.shard.set_connection_node(ConnectionId(1), 7);
    world.declare_exchange("local", "x-local-random", Table::empty());
    let queues = ["a", "b", "c"];
    for queue in queues {
        world.declare(queue);
        world.bind(queue, "local", "");
    }
    for ((connection, node), queue) in (2..).zip(nodes).zip(queues) {
        world.connect(connection);
        world
            .shard
            .set_connection_node(ConnectionId(connection), node);
        world.open(key(connection, 1));
        world.consume(key(connection, 1), queue, queue);
    }
    for number in 0..40 {
        world.publish("local", "", &number.to_string());
    }
    for connection in [ConnectionId(2), ConnectionId(3)] {
        world.execute(Command::ConnectionClosed { connection });
    }
    queues
        .into_iter()
        .filter(|queue| !world.drain(queue).is_empty())
        .collect()
}

#[test]
fn local_random_prefers_consumers_on_the_node_of_the_publisher() {
    let all = BTreeSet::from(["a", "b", "c"]);
    assert_eq!(reached_by_local_random([8, 7]), all, "a single node");
    replicated(|| {
        assert_eq!(reached_by_local_random([8, 7]), ["b"].into());
        assert_eq!(reached_by_local_random([7, 7]), ["a", "b"].into());
        assert_eq!(reached_by_local_random([8, 9]), all);
    });
}

#[test]
fn a_follower_spills_its_index_and_a_discarded_shard_frees_it() {
    let mut world = World::new();
    world.declare("q");
    let bodies: Vec<String> = (0..40).map(|number| number.to_string()).collect();
    world.fill("", "q", &bodies);
    let scratch = MemoryScratch::shared();
    let mut follower = Shard::new(ShardSettings {
        index_page_entries: 4,
        index_bytes_max: 0,
        scratch: Some(Arc::clone(&scratch) as Arc<dyn Scratch>),
        ..ShardSettings::default()
    });
    follow_all(&mut follower, &world.log);
    assert!(scratch.pages() >= 8);
    follower.discard();
    assert_eq!(scratch.pages(), 0);
}

#[test]
fn a_follower_releases_everything_when_its_virtual_host_is_deleted() {
    let mut world = tight();
    world.declare("q");
    world.publish("", "q", LARGE);
    world.log.append(&Fact::VirtualHostDeleted, 0);
    let references = follow_all(&mut Shard::new(world.settings.clone()), &world.log);
    assert!(references.iter().all(|count| *count == 0));
}

#[test]
fn a_follower_forgets_dead_letters_that_have_moved() {
    let checkpoint_bytes_after = |letters: u64| {
        let mut world = World::new();
        world.declare("q");
        let queue = QueueId(1);
        let why = RemovalReason::Rejected;
        for sequence in (1..=letters).map(Sequence) {
            world.publish("", "q", "letter");
            let first = sequence;
            let last = sequence;
            let one = || Ranges::from_slice(&[Range { first, last }]);
            let ranges = one();
            world.log.append_lazy(&Fact::Dying { queue, why, ranges });
            let ranges = one();
            world.log.append_lazy(&Fact::Settled { queue, ranges, why });
        }
        let mut follower = Shard::new(world.settings.clone());
        follow_all(&mut follower, &world.log);
        follower.checkpoint_bytes()
    };
    assert_eq!(checkpoint_bytes_after(50), checkpoint_bytes_after(1));
}

#[test]
fn a_replay_into_the_store_of_a_policy_reaches_a_follower() {
    let mut world = World::new();
    let keeps = arguments(&[("x-retain-messages", Value::I32(5))]);
    world.declare_exchange("kept", "fanout", keeps);
    world.declare_exchange("copy", "fanout", Table::empty());
    let policy = PolicyDefinition {
        name: name("keep"),
        is_operator: false,
        pattern: "^copy$".into(),
        apply_to: ApplyTo::Exchanges,
        priority: 0,
        definition: arguments(&[("retain-messages", Value::I32(5))]),
    };
    let now = world.now;
    let log = &mut world.log;
    world
        .shard
        .set_policy(now, policy, log, &mut Vec::new())
        .unwrap();
    world.tick(0);
    world.publish("kept", "", "old");
    let from = arguments(&[("x-replay-from", Value::LongString(b"first"))]);
    bind_exchange(&mut world, "copy", "kept", from);
    assert!(world.log.references.contains(&2), "both stores have it");
    let references = follow_all(&mut Shard::new(world.settings.clone()), &world.log);
    assert_eq!(references, world.log.references);
}

/// Follows a whole log in one run, and returns the reference counts.
fn follow_all(follower: &mut Shard, log: &Records) -> Vec<u32> {
    // `Records` refuses to retain a record without references, so each starts with one.
    let mut counts = Records {
        references: vec![1; log.records.len()],
        ..Records::default()
    };
    follower.start_following();
    for (index, record) in (1..).zip(&log.records) {
        let fact = Fact::decode(record, Content::Skip).unwrap();
        follower.follow(index, fact, &mut counts);
    }
    while follower.finish_following(&mut counts) {}
    counts.release_run(1, log.records.len() as u64);
    assert_eq!(
        counts.references,
        references_of(follower, log.records.len())
    );
    counts.references
}
