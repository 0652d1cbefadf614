//! A follower that applies the encoded log of a test's shard and checks each step.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use menzil_core::{Effect, Log, Output, SessionOutput, Shard, ShardSettings};
use menzil_model::fact::{Content, StoredEntry, read_chunk, read_message};
use menzil_model::{Fact, Message, Properties, QueueId};

use crate::support::{Records, name, references_of};

thread_local! {
    static IS_REPLICATED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a test in which every `World` is a replicated leader with a [`Follower`].
pub(crate) fn replicated(test: impl FnOnce()) {
    IS_REPLICATED.set(true);
    test();
    IS_REPLICATED.set(false);
}

/// The reference counts of a follower's journal.
#[derive(Default)]
struct Counts {
    references: Vec<u32>,
    /// Records that may get their first reference: the current one, and chunks of its command.
    new: BTreeSet<u64>,
}

impl Log for Counts {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        panic!("a follower appended {fact:?}")
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, index: u64, count: u32) {
        let references = &mut self.references[index as usize - 1];
        *references = references.checked_sub(count).unwrap();
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        for index in first..first + count {
            let references = &mut self.references[index as usize - 1];
            let is_new = self.new.remove(&index);
            assert!(*references > 0 || is_new, "record {index} may be freed");
            *references += 1;
        }
    }
}

pub(crate) struct Follower {
    shard: Shard,
    settings: ShardSettings,
    counts: Counts,
    /// The first record that has a durable entry of each body.
    records: BTreeMap<Vec<u8>, u64>,
}

impl Follower {
    pub(crate) fn if_replicated(settings: &ShardSettings) -> Option<Self> {
        IS_REPLICATED.get().then(|| Self::recovered(settings, &[]))
    }

    fn recovered(settings: &ShardSettings, records: &[Vec<u8>]) -> Self {
        let mut shard = recovered(settings, records);
        let counts = Counts {
            references: references_of(&shard, records.len()),
            new: BTreeSet::new(),
        };
        shard.start_following();
        Self {
            shard,
            settings: settings.clone(),
            counts,
            records: BTreeMap::new(),
        }
    }

    /// Applies the records of the last command, and releases references as early as possible.
    pub(crate) fn catch_up(&mut self, log: &Records) {
        let followed = self.counts.references.len();
        for (index, record) in (1..).zip(&log.records).skip(followed) {
            let fact = Fact::decode(record, Content::Skip).unwrap();
            self.note_bodies(index, &fact, log);
            let is_chunk = matches!(fact, Fact::Chunk(_));
            self.counts.references.push(0);
            self.counts.new.insert(index);
            self.shard.follow(index, fact, &mut self.counts);
            while self.shard.finish_following(&mut self.counts) {}
            // A follower with many sessions may compact one between any two facts.
            self.shard.compact_idle_sessions(0);
            if !is_chunk {
                self.counts.new.remove(&index);
            }
        }
        self.counts.new.clear();
        if followed < log.records.len() {
            let needed = references_of(&self.shard, log.records.len());
            assert_eq!(self.counts.references, needed);
        }
    }

    fn note_bodies(&mut self, index: u64, fact: &Fact, log: &Records) {
        for (part, fact) in (0..).zip(fact.parts()) {
            if let Fact::Published(published) = fact
                && !published.entries.is_empty()
            {
                let chunks = published
                    .extent
                    .chunks
                    .indexes()
                    .map(|chunk| read_chunk(log.record(chunk)).unwrap());
                let message = read_message(log.record(index), part, chunks.collect()).unwrap();
                self.records.entry(body(&message)).or_insert(index);
            }
        }
    }

    /// No persistent message is delivered before its record is committed. Bodies must be unique.
    pub(crate) fn check_deliveries(&self, effects: &[Effect]) {
        let is_persistent = |message: &Message| {
            let properties = Properties::parse(Properties::split(message.properties()).1);
            properties.is_ok_and(|properties| properties.is_persistent())
        };
        for effect in effects {
            let (after, message) = match effect {
                Effect::Channel {
                    after,
                    output: Output::Deliver { message, .. } | Output::GetOk { message, .. },
                    ..
                } if is_persistent(message) => (after, message),
                Effect::Session {
                    after,
                    output: SessionOutput::Copy(copy),
                    ..
                } if copy.qos > 0 => (after, &copy.message),
                _ => continue,
            };
            let record = self.records.get(&body(message));
            assert!(Some(after) >= record, "before {record:?}: {effect:?}");
        }
    }

    /// Handles a new leader, recovered from `log` or from a checkpoint of the previous leader.
    pub(crate) fn leader_changed(&mut self, leader: &Shard, log: &Records) {
        if log.records.len() < self.counts.references.len() {
            let mut records = std::mem::take(&mut self.records);
            records.retain(|_, index| *index <= log.records.len() as u64);
            *self = Self::recovered(&self.settings, &log.records);
            self.records = records;
        }
        self.catch_up(log);
        assert_eq!(entries_of(leader), entries_of(&self.shard));
    }

    /// Checks that the follower has the leader's durable entries, and that both the promoted
    /// follower and a shard loaded from its checkpoint equal a shard recovered from the log.
    pub(crate) fn check_promotion(mut self, leader: &Shard, log: &Records, now: u64) {
        self.leader_changed(leader, log);
        let mut loaded = Shard::new(self.settings.clone());
        let mut bytes = 0;
        for fact in checkpoint_of(&self.shard) {
            let mut record = Vec::new();
            fact.encode(&mut record);
            bytes += record.len() as u64;
            loaded.apply(0, Fact::decode(&record, Content::Skip).unwrap());
        }
        assert!(bytes <= self.shard.checkpoint_bytes());
        let expected = started(recovered(&self.settings, &log.records), log, now);
        assert_eq!(started(self.shard, log, now), expected);
        assert_eq!(started(loaded, log, now).entries, expected.entries);
    }
}

fn body(message: &Message) -> Vec<u8> {
    message.body_parts().collect::<Vec<_>>().concat()
}

fn recovered(settings: &ShardSettings, records: &[Vec<u8>]) -> Shard {
    let mut shard = Shard::new(settings.clone());
    for (index, record) in (1..).zip(records) {
        shard.apply(index, Fact::decode(record, Content::Skip).unwrap());
    }
    shard
}

fn checkpoint_of(shard: &Shard) -> Vec<Fact> {
    let mut facts = Vec::new();
    shard.freeze().write(&mut |fact| facts.push(fact.clone()));
    facts
}

fn entries_of(shard: &Shard) -> Vec<(QueueId, StoredEntry)> {
    let mut all = Vec::new();
    for fact in checkpoint_of(shard) {
        if let Fact::Page { queue, entries } = fact {
            all.extend(entries.entries().map(|entry| (queue, entry)));
        }
    }
    all.sort_by_key(|(queue, entry)| (*queue, entry.sequence));
    all
}

/// The state of a shard after it starts.
#[derive(Debug, PartialEq)]
struct Started {
    entries: Vec<(QueueId, StoredEntry)>,
    /// The other facts of a checkpoint.
    facts: Vec<Fact>,
    appended: Vec<Vec<u8>>,
    references: Vec<u32>,
}

fn started(mut shard: Shard, log: &Records, now: u64) -> Started {
    let mut log = log.clone();
    let length = log.records.len();
    log.references = references_of(&shard, length);
    shard.set_replicated();
    shard.start(now, &name("/"), &mut log);
    shard.check_invariants();
    let mut facts = checkpoint_of(&shard);
    facts.retain(|fact| match fact {
        Fact::Page { .. } => false,
        // Recovery does not create the unused store of a policy that has been cleared since.
        Fact::QueueState { queue, next, .. } => !queue.is_store() || next.0 > 1,
        _ => true,
    });
    Started {
        entries: entries_of(&shard),
        facts,
        appended: log.records.split_off(length),
        references: log.references,
    }
}
