//! Batches of acknowledgements and runs of deliveries have the same effects as single ones.

use std::collections::BTreeSet;

use crate::support::{Seen, World, key, name};
use menzil_core::{Command, Consume, Effect, QueueSummary, Refusal, Request, ShardSettings};
use menzil_model::{ConnectionId, DeliveryTag, Fact, Table, fact::Content};
use proptest::prelude::*;

/// The setup of the queues and consumers in one test case.
#[derive(Clone, Debug)]
struct Scene {
    durable: bool,
    /// Whether each message is persistent.
    persistent: Vec<bool>,
    prefetch: u16,
    /// Whether the channel has several queues and consumers. Delivery order may then differ.
    is_crowded: bool,
    is_transaction: bool,
    global_prefetch: bool,
}

fn scene() -> impl Strategy<Value = Scene> {
    let persistent = prop::collection::vec(any::<bool>(), 1..40);
    let rare = || prop::bool::weighted(0.2);
    (
        any::<bool>(),
        persistent,
        1..12_u16,
        any::<bool>(),
        rare(),
        rare(),
    )
        .prop_map(
            |(durable, persistent, prefetch, is_crowded, is_transaction, global_prefetch)| Scene {
                durable,
                persistent,
                prefetch,
                is_crowded,
                is_transaction,
                global_prefetch,
            },
        )
}

fn world(scene: &Scene, settings: &ShardSettings) -> (World, Vec<Seen>) {
    let mut world = World::with(settings.clone());
    let queues: &[&str] = if scene.is_crowded {
        &["q", "r"]
    } else {
        &["q"]
    };
    for queue in queues {
        world.declare_with(queue, scene.durable, Table::empty());
    }
    world.open(key(1, 2));
    if scene.is_transaction {
        world.request(key(1, 2), Request::TxSelect);
    }
    world.request(
        key(1, 2),
        Request::Qos {
            prefetch_size: 0,
            prefetch_count: scene.prefetch,
            global: scene.global_prefetch,
        },
    );
    for (number, persistent) in scene.persistent.iter().enumerate() {
        let mode = Some(if *persistent { 2 } else { 1 });
        let queue = queues[number % queues.len()];
        world.publish_as("", queue, &number.to_string(), false, mode, None);
    }
    let mut seen = Vec::new();
    for queue in queues {
        seen.extend(world.consume(key(1, 2), queue, queue));
        if scene.is_crowded {
            seen.extend(world.consume(key(1, 2), queue, &format!("{queue}-too")));
        }
    }
    (world, seen)
}

/// Delivery tags that the client has seen.
fn tags(seen: &[Seen]) -> impl Iterator<Item = u64> + '_ {
    seen.iter().filter_map(|seen| match seen {
        Seen::Delivered { tag, .. } => Some(*tag),
        _ => None,
    })
}

/// Acknowledges each tag with a separate command.
fn one_by_one(world: &mut World, tags: &[u64]) -> Vec<Seen> {
    tags.iter()
        .flat_map(|tag| world.ack(key(1, 2), *tag))
        .collect()
}

fn refusals(seen: &[Seen]) -> Vec<Refusal> {
    let refusal = |seen: &Seen| match seen {
        Seen::Refused(refusal) => Some(refusal.clone()),
        _ => None,
    };
    seen.iter().filter_map(refusal).collect()
}

/// Returns the sequences in `Settled` facts, sorted and including any duplicates.
fn settled(world: &World) -> Vec<u64> {
    let facts = world
        .log
        .records
        .iter()
        .map(|record| Fact::decode(record, Content::Skip).unwrap());
    let mut settled = Vec::new();
    for fact in facts {
        if let Fact::Settled { queue, ranges, .. } = fact {
            let of_queue = queue.0 * 1000;
            let all = ranges.iter().flat_map(|range| range.first.0..=range.last.0);
            settled.extend(all.map(|sequence| of_queue + sequence));
        }
    }
    settled.sort_unstable();
    settled
}

/// Returns the number of remaining entries and of acknowledgements.
fn counted(queues: &[QueueSummary]) -> (u64, u64) {
    let there = queues.iter().map(|queue| queue.ready + queue.unsettled);
    let acknowledged = queues.iter().map(|queue| queue.counters.acknowledged);
    (there.sum(), acknowledged.sum())
}

proptest! {
    #[test]
    fn batched_acknowledgements_equal_single_acknowledgements(
        scene in scene(),
        steps in prop::collection::vec((0..9_usize, 1..9_usize, prop::option::weighted(0.1, 990..999_u64)), 1..16),
        cache in prop::sample::select(&[0, 300, 1 << 20][..]),
    ) {
        let settings = ShardSettings {
            content_bytes_max: cache,
            index_page_entries: 4,
            ..ShardSettings::default()
        };
        let ((mut one, seen_one), (mut run, seen_run)) =
            (world(&scene, &settings), world(&scene, &settings));
        let mut out_one: BTreeSet<u64> = tags(&seen_one).collect();
        let mut out_run: BTreeSet<u64> = tags(&seen_run).collect();
        for (skip, count, odd) in steps {
            let known = out_one.intersection(&out_run).copied();
            let tags_now: Vec<u64> = known.skip(skip).take(count).chain(odd).collect();
            let seen_one = one_by_one(&mut one, &tags_now);
            let seen_run = run.acknowledge_each(key(1, 2), &tags_now);
            prop_assert_eq!(refusals(&seen_one), refusals(&seen_run));
            if !refusals(&seen_one).is_empty() {
                // The channel is closed, so earlier deliveries are not compared.
                break;
            }
            if !scene.is_crowded {
                prop_assert_eq!(&seen_one, &seen_run);
            }
            for tag in &tags_now {
                out_one.remove(tag);
                out_run.remove(tag);
            }
            out_one.extend(tags(&seen_one));
            out_run.extend(tags(&seen_run));
        }
        prop_assert_eq!(counted(&one.shard.queues()), counted(&run.shard.queues()));
        if !scene.is_crowded {
            prop_assert_eq!(settled(&one), settled(&run));
            let needed = |world: &World| world.log.references.iter().sum::<u32>();
            prop_assert_eq!(needed(&one), needed(&run));
        }
    }
}

#[test]
fn acknowledgements_after_an_unknown_delivery_tag_are_ignored() {
    let scene = Scene {
        durable: true,
        persistent: vec![true; 5],
        prefetch: 3,
        is_crowded: false,
        is_transaction: false,
        global_prefetch: false,
    };
    let (mut world, _) = world(&scene, &ShardSettings::default());
    let seen = world.acknowledge_each(key(1, 2), &[1, 9, 2]);
    assert_eq!(
        refusals(&seen),
        [Refusal::UnknownDeliveryTag(DeliveryTag(9))]
    );
    assert_eq!(settled(&world).len(), 1);
    assert_eq!(world.drain("q"), ["1", "2", "3", "4"]);
}

#[test]
fn a_batch_cannot_acknowledge_a_message_that_was_not_yet_delivered() {
    let scene = Scene {
        durable: true,
        persistent: vec![true; 3],
        prefetch: 1,
        is_crowded: false,
        is_transaction: false,
        global_prefetch: false,
    };
    let (mut world, _) = world(&scene, &ShardSettings::default());
    let seen = world.acknowledge_each(key(1, 2), &[1, 2]);
    assert_eq!(
        seen,
        [Seen::Refused(Refusal::UnknownDeliveryTag(DeliveryTag(2)))]
    );
    assert_eq!(settled(&world).len(), 1);
}

#[test]
fn acknowledgements_wait_behind_a_pending_get() {
    let scene = Scene {
        durable: true,
        persistent: vec![true; 6],
        prefetch: 2,
        is_crowded: false,
        is_transaction: false,
        global_prefetch: false,
    };
    let settings = ShardSettings {
        content_bytes_max: 0,
        ..ShardSettings::default()
    };
    let (mut world, _) = world(&scene, &settings);
    world.answer_fetches = false;
    let get = Request::Get {
        queue: name("q"),
        no_ack: false,
    };
    world.request(key(1, 2), get);
    assert_eq!(world.acknowledge_each(key(1, 2), &[1, 2]), []);
    assert!(settled(&world).is_empty());
}

/// Consumes a backlog, and returns every effect and journal record. With tracing, messages are
/// delivered one at a time.
fn consume_backlog(
    settings: &ShardSettings,
    messages: &[(bool, bool)],
    prefetch: u16,
    no_ack: bool,
    is_tracing: bool,
) -> (Vec<String>, Vec<Vec<u8>>) {
    let mut world = World::with(settings.clone());
    world.declare("q");
    world.open(key(1, 2));
    world.qos(key(1, 2), prefetch);
    for (number, (persistent, expires)) in messages.iter().enumerate() {
        let mode = Some(1 + u8::from(*persistent));
        let ttl = expires.then_some("5");
        world.publish_as("", "q", &number.to_string(), false, mode, ttl);
    }
    let consume = Consume {
        no_ack,
        ..world.consume_of("q", "first")
    };
    world.shard.set_tracing(is_tracing);
    world.now += 10;
    let channel = key(1, 2);
    let request = Request::Consume(consume);
    let mut effects = world.execute(Command::Request { channel, request });
    let mut all = Vec::new();
    while !effects.is_empty() {
        all.extend(effects.iter().map(|effect| format!("{effect:?}")));
        let seen = crate::support::seen(&effects);
        all.push(format!("{seen:?}"));
        let tags: Vec<_> = if no_ack {
            Vec::new()
        } else {
            tags(&seen).map(DeliveryTag).collect()
        };
        let mut next: Vec<Effect> = Vec::new();
        world
            .shard
            .acknowledge_each(world.now, channel, &tags, &mut world.log, &mut next);
        effects = world.answered(next);
        let connection = ConnectionId(1);
        let bytes = settings.credit_bytes;
        effects.extend(world.execute(Command::Drained { connection, bytes }));
    }
    let queue = &world.shard.queues()[0];
    assert_eq!((queue.ready, queue.unsettled), (0, 0));
    all.push(format!("{:?} {:?}", queue.counters, world.shard.counters()));
    (all, world.log.records.clone())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn runs_of_deliveries_equal_single_deliveries(
        messages in prop::collection::vec((prop::bool::weighted(0.9), prop::bool::weighted(0.05)), 1..120),
        (prefetch, no_ack) in (prop::sample::select(&[0, 2, 7, 70][..]), prop::bool::weighted(0.3)),
        content_bytes_max in prop::sample::select(&[0, 8000, 1 << 20][..]),
        credit_bytes in prop::sample::select(&[700, 1 << 20][..]),
        index_page_entries in prop::sample::select(&[4, 256][..]),
    ) {
        let settings = ShardSettings {
            content_bytes_max,
            credit_bytes,
            index_page_entries,
            ..ShardSettings::default()
        };
        prop_assert_eq!(
            consume_backlog(&settings, &messages, prefetch, no_ack, false),
            consume_backlog(&settings, &messages, prefetch, no_ack, true)
        );
    }
}
