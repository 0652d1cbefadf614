//! The shard of a group that a node leads, driven as the server's `ShardDriver` drives it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use menzil_cluster::{Leadership, Proposal};
use menzil_core::{Body, Command, Effect, FetchRequest, Log, Shard, TopicPublish};
use menzil_journal::{Journal, Space};
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::disk::NodeDisk;
use super::{Bug, stream};

pub(super) struct Driver {
    pub(super) leadership: Arc<Leadership>,
    pub(super) shard: Box<Shard>,
    journal: Arc<Journal<NodeDisk>>,
    /// The pending output of each connection, with the fact index that must commit first.
    pub(super) outputs: BTreeMap<ConnectionId, VecDeque<(u64, Effect)>>,
    pub(super) fetches: VecDeque<(QueueId, Vec<FetchRequest>)>,
    /// Commands that run before the next batch.
    pub(super) queued: Vec<Input>,
    bug: Option<Bug>,
    /// With [`Bug::StaleFacts`]: the encoded facts, by index.
    pub(super) facts: Vec<(u64, Vec<u8>)>,
    /// The number of records with regrouped stream entries that are not in the report yet.
    pub(super) regrouped: u64,
}

pub(super) enum Input {
    Command(Command),
    /// An MQTT publish, and its payload.
    Topic(ConnectionId, TopicPublish<'static>, Vec<Bytes>),
    Stream(ConnectionId, stream::Request),
    Start,
    Expire,
}

/// The shard's log for one batch.
struct GroupLog<'a> {
    leadership: &'a Leadership,
    proposal: Option<Proposal<'a>>,
    journal: &'a Journal<NodeDisk>,
    bug: Option<Bug>,
    facts: &'a mut Vec<(u64, Vec<u8>)>,
    regrouped: &'a mut u64,
}

impl Driver {
    pub(super) fn new(
        leadership: Arc<Leadership>,
        mut shard: Box<Shard>,
        journal: Arc<Journal<NodeDisk>>,
        bug: Option<Bug>,
    ) -> Self {
        shard.set_replicated();
        shard.set_clock_lead(leadership.clock_lead_ms);
        Self {
            leadership,
            shard,
            journal,
            outputs: BTreeMap::new(),
            fetches: VecDeque::new(),
            queued: vec![Input::Start],
            bug,
            facts: Vec::new(),
            regrouped: 0,
        }
    }

    pub(super) fn has_work(&self, node_ms: u64) -> bool {
        let now = self.leadership.time_ms(node_ms);
        !self.queued.is_empty() || self.shard.deadline().is_some_and(|at| at <= now)
    }

    pub(super) fn batch(&mut self, node_ms: u64, inputs: Vec<Input>) {
        let (now, shard) = (self.leadership.time_ms(node_ms), &mut self.shard);
        let (mut barrier, mut effects) = (self.leadership.barrier(), Vec::new());
        let mut log = GroupLog {
            leadership: &self.leadership,
            proposal: None,
            journal: &self.journal,
            bug: self.bug,
            facts: &mut self.facts,
            regrouped: &mut self.regrouped,
        };
        for input in self.queued.drain(..).chain(inputs) {
            match input {
                Input::Command(command) => shard.execute(now, command, &mut log, &mut effects),
                Input::Topic(connection, publish, parts) => {
                    let payload = match parts.as_slice() {
                        [whole] => Body::Whole(whole),
                        parts => Body::Parts(parts),
                    };
                    let publish = TopicPublish { payload, ..publish };
                    shard.publish_topic(now, connection, &publish, &mut log, &mut effects);
                }
                Input::Stream(connection, request) => {
                    request.execute((shard, connection, now), &mut log, &mut effects);
                }
                Input::Start => shard.start(now, &Name::from("/"), &mut log),
                Input::Expire => shard.expire(now, &mut log, &mut effects),
            }
        }
        shard.finish(&mut log);
        for mut effect in effects {
            if self.bug != Some(Bug::NoBarrier) {
                barrier.delay(&mut effect);
            }
            let (to, after) = match effect {
                Effect::Channel { to, after, .. } => (to.connection, after),
                Effect::Connection { to, after, .. }
                | Effect::Session { to, after, .. }
                | Effect::Stream { to, after, .. } => (to, after),
                Effect::Fetch { queue, wanted, .. } => {
                    self.fetches.push_back((queue, wanted));
                    continue;
                }
            };
            if let Some(output) = self.outputs.get_mut(&to) {
                output.push_back((after, effect));
            }
        }
        if let Some(index) = barrier.awaited() {
            log.proposal().reach(index);
        }
    }
}

impl<'a> GroupLog<'a> {
    fn is_early(&self, index: u64) -> bool {
        let is_committed = index <= self.leadership.committed() && !self.leadership.is_over();
        self.bug == Some(Bug::EarlyRelease) && is_committed
    }

    fn proposal(&mut self) -> &mut Proposal<'a> {
        (self.proposal).get_or_insert_with(|| self.leadership.propose())
    }
}

impl Log for GroupLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        let index = self.proposal().append(fact, references);
        *self.regrouped += u64::from(matches!(fact.parts(), [Fact::Stream { .. }, _, ..]));
        match (self.bug, fact) {
            (Some(Bug::SplitBatch), Fact::Chunk(_)) => self.proposal = None,
            (Some(Bug::StaleFacts), Fact::Published(one)) if one.extent.chunks.count == 0 => {
                let mut encoded = Vec::new();
                fact.encode(&mut encoded);
                self.facts.push((index, encoded));
            }
            _ => {}
        }
        index
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.proposal().append_lazy(fact)
    }

    fn has_room(&self, bytes: u64) -> bool {
        let unwritten = self.proposal.as_ref().map_or(0, Proposal::bytes);
        let bytes = bytes + 4096 + unwritten + self.leadership.buffered_bytes();
        self.leadership.has_room()
            && match self.journal.space() {
                Space::Ample => self.journal.fits(bytes) || self.journal.make_room(bytes),
                Space::Full => self.journal.has_room(bytes),
            }
    }

    fn release(&mut self, index: u64, count: u32) {
        let leadership = self.leadership;
        if self.is_early(index) {
            let record = leadership.offsets.record_of(index);
            (self.journal).adjust(leadership.shard, record, 1, -i64::from(count));
        } else {
            self.proposal().release(index, count);
        }
    }

    fn release_run(&mut self, first: u64, count: u64) {
        if self.bug == Some(Bug::EarlyRelease) {
            (first..first + count).for_each(|index| self.release(index, 1));
        } else {
            self.proposal().release_run(first, count);
        }
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        let leadership = self.leadership;
        if self.is_early(first + count - 1) {
            let record = leadership.offsets.record_of(first);
            self.journal.adjust(leadership.shard, record, count, 1);
        } else {
            self.proposal().retain_run(first, count);
        }
    }
}
