//! The arrival times of entries, against a model that stores one for each message.

use std::collections::BTreeMap;

use menzil_core::{Arrival, EntryState, OldestArrivals, Shard, ShardSettings};
use menzil_model::fact::Content;
use menzil_model::{Fact, Sequence, Value};
use proptest::prelude::*;

use crate::support::{Seen, World, arguments, key};

/// One queue, and the arrival of each message in it. A message's body is its arrival counter.
struct Timed {
    world: World,
    arrivals: BTreeMap<u64, Arrival>,
    published: u64,
    /// The delivery tag and the counter of each unacknowledged message.
    held: Vec<(u64, u64)>,
    /// The time of each record of the log, as the journal would store it.
    written: Vec<u64>,
}

impl Timed {
    fn new(kind: &[(&str, Value<'_>)]) -> Self {
        // With small pages and no memory, priorities begin inside encoded pages.
        let mut world = World::with(ShardSettings {
            index_page_entries: 4,
            content_bytes_max: 0,
            ..ShardSettings::default()
        });
        world.shard.set_arrival_time(world.now);
        world.declare_with("q", true, arguments(kind));
        Self {
            world,
            arrivals: BTreeMap::new(),
            published: 0,
            held: Vec::new(),
            written: Vec::new(),
        }
    }

    fn wait(&mut self, milliseconds: u64) {
        let world = &mut self.world;
        self.written.resize(world.log.records.len(), world.now);
        world.shard.set_arrival_time(world.now + milliseconds);
        world.tick(milliseconds);
    }

    fn publish(&mut self, priority: u8) {
        self.published += 1;
        let body = self.published.to_string();
        self.world.publish_with_priority("q", Some(priority), &body);
        let arrival = Arrival {
            at: self.world.now / 1000 * 1000,
            is_exact: true,
        };
        self.arrivals.insert(self.published, arrival);
    }

    fn get(&mut self) {
        if let [Seen::Got { tag, body, .. }] = self.world.get("q").as_slice() {
            self.held.push((*tag, body.parse().unwrap()));
        }
    }

    fn settle(&mut self, nth: usize, is_requeued: bool) {
        let Some(at) = nth.checked_rem(self.held.len()) else {
            return;
        };
        let (tag, counter) = self.held.remove(at);
        if is_requeued {
            self.world.requeue(key(1, 1), tag);
        } else {
            self.world.ack(key(1, 1), tag);
            self.arrivals.remove(&counter);
        }
    }

    /// Recovers from the facts of a checkpoint or from records, each with its time.
    fn recover(&mut self, facts: impl Iterator<Item = (u64, u64, Vec<u8>)>) {
        let mut shard = Shard::new(self.world.settings.clone());
        for (index, at, fact) in facts {
            shard.set_arrival_time(at);
            shard.apply(index, Fact::decode(&fact, Content::Skip).unwrap());
        }
        shard.set_arrival_time(self.world.now);
        self.world.take_over(shard);
        self.held.clear();
    }

    fn restart_from_log(&mut self) {
        self.wait(0);
        let records = self.world.log.records.clone();
        let records = (1..).zip(self.written.clone()).zip(records);
        self.recover(records.map(|((index, at), record)| (index, at, record)));
    }

    fn restart_from_checkpoint(&mut self, keeps: impl Fn(&Fact) -> bool) {
        let mut facts = self.world.checkpoint().1;
        facts.retain(|fact| keeps(&Fact::decode(fact, Content::Skip).unwrap()));
        self.recover(facts.into_iter().map(|fact| (0, 0, fact)));
    }

    fn oldest(&self) -> OldestArrivals {
        let queue = self.world.shard.view_queue(b"q").unwrap();
        queue.oldest_entries().resolve_arrival_times()
    }

    fn check(&self) {
        let shard = &self.world.shard;
        let id = shard.view_queue(b"q").unwrap().definition.id;
        let mut count = 0;
        let mut oldest = |state| {
            let entries = shard.peek(id, state, Sequence(0), 10_000).unwrap().open();
            count += entries.len();
            let times = entries.iter().map(|entry| {
                let expected = self.arrivals[&entry.arrival()];
                assert_eq!(entry.arrival_time(), Some(expected));
                expected
            });
            times.min()
        };
        let waiting = [EntryState::Unacknowledged, EntryState::Retrying].map(&mut oldest);
        let expected = OldestArrivals {
            ready: oldest(EntryState::Ready),
            unacknowledged: waiting.into_iter().flatten().min(),
        };
        assert_eq!((self.oldest(), count), (expected, self.arrivals.len()));
    }
}

const KINDS: [&[(&str, Value<'static>)]; 3] = [
    &[],
    &[("x-max-priority", Value::U8(3))],
    &[
        ("x-queue-type", Value::LongString(b"quorum")),
        ("x-delivery-limit", Value::I32(1000)),
        ("x-delayed-retry-type", Value::LongString(b"all")),
        ("x-delayed-retry-min", Value::I32(3000)),
    ],
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_entry_keeps_its_arrival_time(
        kind in 0..KINDS.len(),
        steps in prop::collection::vec((0..40_u8, any::<u8>()), 1..300),
    ) {
        let mut timed = Timed::new(KINDS[kind]);
        for (action, number) in steps {
            match action {
                0 => timed.restart_from_log(),
                1 => timed.restart_from_checkpoint(|_| true),
                2..12 => timed.wait(u64::from(number) * 10),
                12..26 => timed.publish(number % 4),
                26..33 => timed.get(),
                _ => timed.settle(number.into(), action < 36),
            }
            timed.check();
        }
    }
}

#[test]
fn entries_of_an_earlier_release_have_a_lower_bound() {
    let mut timed = Timed::new(&[]);
    timed.publish(0);
    timed.wait(60_000);
    timed.restart_from_checkpoint(|fact| !matches!(fact, Fact::Catalogued { .. }));
    let bound = Arrival {
        at: timed.world.now,
        is_exact: false,
    };
    timed.arrivals.insert(1, bound);
    for _ in 0..2 {
        timed.check();
        timed.wait(5000);
        timed.publish(0);
        timed.restart_from_checkpoint(|_| true);
    }
    timed.check();
    assert_eq!(timed.oldest().ready, Some(bound));
}

#[test]
fn one_stuck_message_does_not_keep_the_times_of_later_ones() {
    let mut timed = Timed::new(&[]);
    timed.publish(0);
    timed.get();
    let memory = |timed: &Timed| timed.world.shard.view_queue(b"q").unwrap().memory_bytes;
    let before = memory(&timed);
    for _ in 0..6000 {
        timed.wait(100_000);
        timed.publish(0);
        timed.get();
        timed.settle(1, false);
        assert!(memory(&timed) < before + 6000);
    }
    timed.check();
}
