//! The shard of a group that a node leads, with the code that runs its commands. This is the
//! simulation's counterpart of the server's `ShardDriver`.
//!
//! A shard is the state of one virtual host. It executes commands in batches, appends facts
//! (durable changes) to the log of its Raft group, and produces effects (output for clients). A
//! resuming client keeps its connection when the leader changes, and a move is a planned change of
//! leader.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use menzil_cluster::{Leadership, Proposal};
use menzil_core::resume::{ClientId, Progress};
use menzil_core::{Body, Command, Effect, Effects, FetchRequest, Log, Shard, TopicPublish};
use menzil_journal::{Journal, Space};
use menzil_model::{ConnectionId, Fact, FactIndex, Name, QueueId};

use super::disk::NodeDisk;
use super::resume::{Move, MovedClient};
use super::world::Env;
use super::{Bug, stream};

/// The disk space that must be free in addition to the size of a write.
const MARGIN_BYTES: u64 = 4096;

pub(super) struct Driver {
    pub(super) leadership: Arc<Leadership>,
    pub(super) shard: Box<Shard>,
    journal: Arc<Journal<NodeDisk>>,
    /// The pending output of each connection, with the fact index that must commit first.
    pub(super) outputs: BTreeMap<ConnectionId, VecDeque<(u64, Effect)>>,
    /// Reports of how much input of each resuming client was executed, each with the fact index
    /// that must commit first.
    pub(super) progress_reports: BTreeMap<ConnectionId, VecDeque<(u64, Progress)>>,
    /// The connections that were imported in a move, and whose clients have not reached this leader
    /// yet.
    pub(super) moved_connections: BTreeMap<ClientId, MovedClient>,
    pub(super) planned_move: Option<Move>,
    /// Whether the shard was exported for a move. It then executes no more commands.
    pub(super) is_exported: bool,
    /// The messages that queues have asked to have read from the journal.
    pub(super) fetches: VecDeque<(QueueId, Vec<FetchRequest>)>,
    /// Commands that run before the next batch.
    pub(super) queued_commands: Vec<Input>,
    bug: Option<Bug>,
    /// The encoded facts that the planted bug [`Bug::StaleFacts`] appends again, with their
    /// indexes.
    pub(super) facts: Vec<(u64, Vec<u8>)>,
    /// The number of records that combine several stream facts and are not counted in the run's
    /// statistics yet.
    pub(super) regrouped_records: u64,
}

pub(super) enum Input {
    Command(Command),
    /// An MQTT publish, and its payload.
    Topic(ConnectionId, TopicPublish<'static>, Vec<Bytes>),
    Stream(ConnectionId, stream::Request),
    /// Starts the shard on a new leader.
    Start,
    /// Runs the shard's timers that are due.
    Expire,
}

/// The shard's log for one batch.
struct GroupLog<'a> {
    leadership: &'a Leadership,
    proposal: Option<Proposal<'a>>,
    journal: &'a Journal<NodeDisk>,
    bug: Option<Bug>,
    facts: &'a mut Vec<(u64, Vec<u8>)>,
    regrouped_records: &'a mut u64,
}

impl Driver {
    pub(super) fn new(
        leadership: Arc<Leadership>,
        mut shard: Box<Shard>,
        journal: Arc<Journal<NodeDisk>>,
        bug: Option<Bug>,
    ) -> Self {
        shard.set_replicated();
        shard.set_clock_lead(leadership.clock_ahead_ms);
        Self {
            leadership,
            shard,
            journal,
            outputs: BTreeMap::new(),
            progress_reports: BTreeMap::new(),
            moved_connections: BTreeMap::new(),
            planned_move: None,
            is_exported: false,
            fetches: VecDeque::new(),
            queued_commands: vec![Input::Start],
            bug,
            facts: Vec::new(),
            regrouped_records: 0,
        }
    }

    pub(super) fn has_work(&self, node_ms: u64) -> bool {
        let now = self.leadership.time_ms(node_ms);
        !self.queued_commands.is_empty() || self.shard.deadline().is_some_and(|at| at <= now)
    }

    /// Adds a connection of a resuming client.
    pub(super) fn add_relayed_connection(&mut self, env: &mut Env) -> ConnectionId {
        env.last_connection += 1;
        let connection = ConnectionId(env.last_connection);
        self.outputs.insert(connection, VecDeque::new());
        self.progress_reports.insert(connection, VecDeque::new());
        connection
    }

    /// Whether a move is under way, or clients of an earlier leader have yet to arrive.
    pub(super) fn is_changing_leader(&self) -> bool {
        self.planned_move.is_some()
            || !self.moved_connections.is_empty()
            || !self.shard.pending_clients().is_empty()
    }

    /// Executes the queued commands and `inputs` as one batch, with no further work. `node_ms` is
    /// the time on the node's clock.
    pub(super) fn run_batch(&mut self, node_ms: u64, inputs: Vec<Input>) {
        self.queued_commands.extend(inputs);
        self.run_batch_with(node_ms, |_, _, _, _| ());
    }

    /// Runs the queued commands and then `work` as one batch. `None` if the shard is exported.
    pub(super) fn run_batch_with<T>(
        &mut self,
        node_ms: u64,
        work: impl FnOnce(&mut Shard, u64, &mut dyn Log, &mut dyn Effects) -> T,
    ) -> Option<T> {
        if self.is_exported {
            return None;
        }
        let now = self.leadership.time_ms(node_ms);
        let shard = &mut *self.shard;
        let mut log = GroupLog {
            leadership: &self.leadership,
            proposal: None,
            journal: &self.journal,
            bug: self.bug,
            facts: &mut self.facts,
            regrouped_records: &mut self.regrouped_records,
        };
        if shard.is_resumable() {
            log.proposal().begin_batch();
        }

        // The barrier makes replies wait for a commit, so that a deposed leader cannot answer from
        // stale state.
        let mut barrier = self.leadership.barrier();
        let mut effects = Vec::new();
        for input in self.queued_commands.drain(..) {
            input.execute(shard, now, &mut log, &mut effects);
        }
        let result = work(shard, now, &mut log, &mut effects);
        shard.finish(&mut log);

        for (connection, after, progress) in shard.take_progress_reports() {
            if let Some(reports) = self.progress_reports.get_mut(&connection) {
                reports.push_back((after, progress));
            }
        }
        for mut effect in effects {
            if self.bug != Some(Bug::NoBarrier) {
                barrier.delay_effect(&mut effect);
            }
            enqueue_effect(effect, &mut self.outputs, &mut self.fetches);
        }
        if let Some(index) = barrier.awaited_index() {
            log.proposal().request_commit_through(index);
        }
        Some(result)
    }
}

/// Adds `effect` to the output of its connection, or to the pending journal reads.
fn enqueue_effect(
    effect: Effect,
    outputs: &mut BTreeMap<ConnectionId, VecDeque<(u64, Effect)>>,
    fetches: &mut VecDeque<(QueueId, Vec<FetchRequest>)>,
) {
    let (to, after) = match effect {
        Effect::Channel { to, after, .. } => (to.connection, after),
        Effect::Connection { to, after, .. }
        | Effect::Session { to, after, .. }
        | Effect::Stream { to, after, .. } => (to, after),
        Effect::Fetch { queue, wanted, .. } => {
            fetches.push_back((queue, wanted));
            return;
        }
    };
    if let Some(output) = outputs.get_mut(&to) {
        output.push_back((after, effect));
    }
}

impl Input {
    fn execute(self, shard: &mut Shard, now: u64, log: &mut dyn Log, effects: &mut Vec<Effect>) {
        match self {
            Self::Command(command) => shard.execute(now, command, log, effects),
            Self::Topic(connection, publish, parts) => {
                let payload = match parts.as_slice() {
                    [whole] => Body::Whole(whole),
                    parts => Body::Parts(parts),
                };
                let publish = TopicPublish { payload, ..publish };
                shard.publish_topic(now, connection, &publish, log, effects);
            }
            Self::Stream(connection, request) => {
                request.execute(shard, connection, now, log, effects);
            }
            Self::Start => shard.start(now, &Name::from("/"), log),
            Self::Expire => shard.expire(now, log, effects),
        }
    }
}

impl<'a> GroupLog<'a> {
    /// Whether [`Bug::EarlyRelease`] applies to fact `index`. That bug changes a record's reference
    /// count at once, before the change is committed. It applies only if the record itself is
    /// already committed.
    fn releases_early(&self, index: u64) -> bool {
        let is_committed = index <= self.leadership.committed() && !self.leadership.is_log_closed();
        self.bug == Some(Bug::EarlyRelease) && is_committed
    }

    fn proposal(&mut self) -> &mut Proposal<'a> {
        self.proposal
            .get_or_insert_with(|| self.leadership.begin_proposal())
    }
}

impl Log for GroupLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        let index = self.proposal().append(fact, references);
        let combines_stream_facts = matches!(fact.parts(), [Fact::Stream { .. }, _, ..]);
        if combines_stream_facts {
            *self.regrouped_records += 1;
        }
        // Plant the selected bug: end the proposal in the middle of a message, or keep a fact for
        // the next leader to append again.
        match (self.bug, fact) {
            (Some(Bug::SplitBatch), Fact::Chunk(_)) => self.proposal = None,
            (Some(Bug::StaleFacts), Fact::Published(published))
                if published.extent.chunks.count == 0 =>
            {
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
        let bytes = bytes + MARGIN_BYTES + unwritten + self.leadership.buffered_bytes();
        self.leadership.has_disk_space()
            && match self.journal.space() {
                Space::Ample => self.journal.fits(bytes) || self.journal.make_room(bytes),
                Space::Full => self.journal.has_room(bytes),
            }
    }

    fn has_appended(&self) -> bool {
        self.proposal.as_ref().is_some_and(Proposal::has_appended)
    }

    fn release(&mut self, index: u64, count: u32) {
        let leadership = self.leadership;
        if self.releases_early(index) {
            let record = leadership.locate(FactIndex(index)).0;
            self.journal
                .adjust(leadership.shard, record, 1, -i64::from(count));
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
        if self.releases_early(first + count - 1) {
            let record = leadership.locate(FactIndex(first)).0;
            self.journal.adjust(leadership.shard, record, count, 1);
        } else {
            self.proposal().retain_run(first, count);
        }
    }
}
