//! A replica, which is one group on this node: its Raft instance, its log and its state.
//!
//! The *host* is the server or simulator that drives the engine. A *turn* is one pass over a
//! replica's pending work. A *trailer* is the journal record that ends a Raft entry.
//!
//! # States
//!
//! ```text
//! Following ──its whole log is committed in its own term──► Leading
//!     ▲                                                        │ loses or gives up the leadership
//!     └──────── checkpoint and committed log are read ◄── Reloading
//! ```
//!
//! | State | `state` | `leader_state` | Handling of committed entries |
//! |---|---|---|---|
//! | Following | `Some` | `None` | The replica applies their facts. |
//! | Leading | `None` | `Some` | The host has the shard, and releases the output that waited. |
//! | Reloading | `None` | `None` | They stay in the log until the state is loaded again. |
//!
//! Raft runs in all three states, and the winner of an election is Following until its promotion.
//! The catalog's leader keeps its state and follows its own entries, so it never reloads.
//! A leader that loses its majority stays in Leading for a limited time (`suspension`).
//!
//! # Why this is safe
//!
//! - A vote or an acknowledgement is sent only after the journal has synced what it promises
//!   (`ready`). A committed entry is therefore on the disks of a majority.
//! - A replica is promoted only after it has applied its whole log, including an entry of its own
//!   term (`lead`). Its shard therefore has everything that an earlier leader has confirmed.
//! - A leader applies facts before their commit, but its output waits for the commit index of its
//!   [`crate::Leadership`]. At the demotion that index stops, and the shard is dropped and
//!   reloaded. An uncommitted fact is therefore never confirmed, and never has to be undone.
//! - The journal counts only the references of committed entries (`apply`), so an entry that is
//!   superseded has freed no record.
//! - The membership changes by one node at a time (`membership`), so the majorities before and
//!   after a change overlap.
//! - Raft assumes that no node loses synced data. `history` detects violations of that assumption.

mod apply;
mod bulk;
mod election;
mod history;
mod lag;
mod lead;
mod membership;
mod reads;
mod ready;
mod rebuild;
mod retention;
mod suspension;
mod transfer;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_journal::{Disk, Journal, ShardIndexes};
use menzil_model::ShardId;
use raft::eraftpb::{ConfState, HardState};
use raft::{RaftState, RawNode, StateRole};

use crate::engine::{Counters, Event, Options};
use crate::entry::LogPoint;
use crate::error::ReplicaError;
use crate::group::{GroupId, Members, NodeId};
use crate::leadership::EngineNotifier;
use crate::log::{Log, LogEntries};
use crate::nodes::Nodes;
use crate::record::Vote;
use crate::state::State;

pub use transfer::Candidate;
pub(crate) use transfer::TransferKind;

const HEARTBEAT_TICKS: usize = 2;
/// The maximum number of appends that a follower has not answered.
const INFLIGHT_MAX: usize = 16;
/// Ticks that an alarm may last before the node gives up its leaderships.
const ALARM_TICKS: u64 = 60;
/// If the engine does not run for this long, its process counts as having been paused.
const PAUSE_MS_MIN: u64 = 1000;
/// The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio.
const HASH_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

pub(crate) struct Replica<D: Disk> {
    pub(crate) group: GroupId,
    pub(crate) raw_node: RawNode<Log<D>>,
    /// The journal's appended and synced indexes for this replica's shard.
    journal_indexes: Arc<ShardIndexes>,
    /// The last vote that was appended to the journal.
    pub(crate) vote: Vote,
    /// The membership that Raft uses.
    pub(crate) members: Members,
    /// The membership that Raft would use after a restart, according to the trailers on disk.
    saved_members: Members,
    /// The commit index at the last change of membership.
    members_changed_index: u64,
    /// The membership before a removal, until an entry is committed without the removed node.
    members_before_removal: Option<Members>,
    /// Recent commit indexes, from which the lag of followers is measured.
    commits: lag::RecentCommits,
    /// The followers whose appends use the connection for large entries.
    bulk: bulk::BulkFollowers,
    pub(crate) rebuilds: rebuild::Rebuilds,
    /// The last entry that is committed and on this node's disk.
    pub(crate) committed: u64,
    /// The applied state. It is `None` while the replica leads a virtual host or reloads.
    pub(crate) state: Option<State>,
    pub(crate) applied: AppliedPosition,
    /// Whether applied facts have left work in the shard that later turns must finish.
    has_housekeeping: bool,
    pub(crate) leader_state: Option<lead::LeaderState>,
    /// Whether this replica, or one that has voted for it, has had a leader since its process
    /// started. If so, the group was not restarted as a whole, and a new leader keeps the transient
    /// state, such as non-durable queues.
    has_had_leader: bool,
    /// The last term in which this node was promoted, or 0.
    promoted_term: u64,
    /// The Raft index of the current checkpoint.
    pub(crate) checkpoint_index: u64,
    /// Every member has the log up to this index, as the leader last said.
    reported_replicated_index: u64,
    /// The output of Raft that waits for a sync of the journal, oldest first.
    unsynced: VecDeque<ready::UnsyncedReady>,
    pub(crate) timers: election::Timers,
    /// The progress of snapshots for the followers that have needed one.
    snapshots: BTreeMap<NodeId, retention::SnapshotState>,
    /// Followers with another history than this leader's, with the term in which that was seen.
    diverged: BTreeMap<NodeId, u64>,
}

/// How far the state has followed the log.
#[derive(Clone, Debug)]
pub(crate) struct AppliedPosition {
    pub(crate) point: LogPoint,
    /// The journal index of the entry's trailer.
    pub(crate) trailer_record: u64,
    /// The last fact index that ended a batch of commands.
    pub(crate) batch_end: u64,
    /// The term that precedes `point.term` in the log, or 0 if it is not known.
    previous_term: u64,
}

/// A replica as it is stored.
pub(crate) struct StoredReplica {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    pub(crate) vote: Vote,
    pub(crate) state: State,
    pub(crate) applied: AppliedPosition,
    pub(crate) log_entries: LogEntries,
}

/// What the replicas of a node share.
pub(crate) struct ReplicaContext<D: Disk> {
    pub(crate) journal: Arc<Journal<D>>,
    pub(crate) options: Options,
    pub(crate) nodes: Nodes,
    pub(crate) notifier: Arc<EngineNotifier>,
    pub(crate) events: Vec<Event>,
    pub(crate) counters: Counters,
    pub(crate) now_ms: u64,
    pub(crate) ticks: u64,
    /// The bytes that the journal had written at the last tick.
    pub(crate) journal_bytes_written: u64,
    /// For how many ticks this node has had an alarm.
    pub(crate) alarm_ticks: u64,
    /// The groups that this node leads, or their members, have changed.
    pub(crate) has_new_claims: bool,
    /// See [`crate::Engine::require_voter_approval`].
    pub(crate) requires_voter_approval: bool,
    /// See [`crate::Engine::set_prepares_transfers`].
    pub(crate) prepares_transfers: bool,
    /// See [`crate::Engine::set_stopping`].
    pub(crate) is_stopping: bool,
    /// After a pause of this process, elections prefer each group's last leader until this tick.
    pub(crate) prefers_leaders_until_tick: u64,
}

impl<D: Disk> ReplicaContext<D> {
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        if now_ms.saturating_sub(self.now_ms) >= PAUSE_MS_MIN {
            self.prefers_leaders_until_tick = self.ticks + election::LEADER_PREFERENCE_TICKS;
        }
        self.now_ms = now_ms;
    }

    pub(crate) fn has_lasting_alarm(&self) -> bool {
        self.alarm_ticks >= ALARM_TICKS
    }

    fn raft_config(&self, group: GroupId, applied_index: u64) -> raft::Config {
        raft::Config {
            id: self.nodes.local_id,
            applied: applied_index,
            heartbeat_tick: HEARTBEAT_TICKS,
            election_tick: self.options.election_ticks().start,
            max_election_tick: self.options.election_ticks().end,
            max_size_per_msg: self.options.entry_bytes as u64,
            max_inflight_msgs: INFLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            // The followers of a virtual host learn of a commit with the next message.
            skip_bcast_commit: group != GroupId::CATALOG,
            ..raft::Config::default()
        }
    }
}

impl AppliedPosition {
    /// Starts at `point`, which must be the end of a batch.
    pub(crate) fn starting_at(point: LogPoint, record: u64) -> Self {
        Self {
            batch_end: point.fact,
            previous_term: 0,
            point,
            trailer_record: record,
        }
    }

    pub(crate) fn advance(&mut self, entry: &crate::log::LogEntry) {
        if entry.term != self.point.term {
            self.previous_term = self.point.term;
        }
        self.point.advance(entry.term, &entry.metadata);
        self.trailer_record = entry.trailer_record;
        if entry.metadata.ends_batch {
            self.batch_end = self.point.fact;
        }
    }

    /// Whether the last applied entry ends a batch. A checkpoint within a batch could free the
    /// first parts of a large message body before the fact that refers to them is applied.
    pub(crate) fn ends_batch(&self) -> bool {
        self.batch_end == self.point.fact
    }
}

impl<D: Disk> Replica<D> {
    pub(crate) fn new(
        stored: StoredReplica,
        context: &ReplicaContext<D>,
    ) -> Result<Self, ReplicaError> {
        let StoredReplica {
            group,
            shard,
            vote,
            state,
            applied,
            log_entries,
        } = stored;
        let LogPoint { index, members, .. } = applied.point.clone();
        let config = context.raft_config(group, index);

        let hard_state = HardState {
            term: vote.term,
            vote: vote.node,
            commit: index,
            ..HardState::default()
        };
        let conf_state = ConfState::from((members.voters.clone(), members.learners.clone()));
        let checkpoint_index = log_entries.first_index() - 1;
        let log = Log {
            journal: Arc::clone(&context.journal),
            shard,
            log_entries,
            initial_state: RaftState::new(hard_state, conf_state),
            snapshot_requests: RefCell::default(),
            reads: RefCell::default(),
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, log, &logger).map_err(ReplicaError::Raft)?;

        Ok(Self {
            group,
            raw_node: node,
            journal_indexes: context.journal.marks(shard),
            vote,
            saved_members: members.clone(),
            members,
            members_changed_index: index,
            members_before_removal: None,
            commits: lag::RecentCommits::default(),
            bulk: bulk::BulkFollowers::default(),
            rebuilds: rebuild::Rebuilds::default(),
            committed: index,
            state: Some(state),
            applied,
            has_housekeeping: false,
            leader_state: None,
            has_had_leader: false,
            promoted_term: 0,
            checkpoint_index,
            reported_replicated_index: 0,
            unsynced: VecDeque::new(),
            timers: election::Timers::default(),
            snapshots: BTreeMap::new(),
            diverged: BTreeMap::new(),
        })
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.raw_node.store().shard
    }

    pub(crate) fn log_entries(&self) -> &LogEntries {
        &self.raw_node.store().log_entries
    }

    pub(crate) fn is_raft_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    /// Whether the replica is in the Leading state, which begins later than Raft's leadership.
    pub(crate) fn is_promoted(&self) -> bool {
        self.leader_state.is_some()
    }

    pub(crate) fn is_reloading(&self) -> bool {
        self.state.is_none() && !self.is_promoted()
    }

    /// Returns Raft's record of how much of the log a member has.
    fn progress_of(&self, member: NodeId) -> Option<&raft::Progress> {
        self.raw_node.raft.prs().get(member)
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.raw_node.raft.raft_log.last_index()
    }

    /// The vote as Raft has it, which may not be in the journal yet.
    pub(crate) fn current_vote(&self) -> Vote {
        Vote {
            term: self.raw_node.raft.term,
            node: self.raw_node.raft.vote,
        }
    }

    /// Does the replica's pending work. Returns whether work is left for the next turn.
    pub(crate) fn process_pending(
        &mut self,
        context: &mut ReplicaContext<D>,
    ) -> Result<bool, ReplicaError> {
        // Syncs and messages since the last turn may have committed entries, or deposed this
        // leader.
        self.finish_synced(context);
        self.check_leadership(context);
        self.handle_ready(context)?;
        let has_housekeeping = self.apply(context)?;

        // A promotion needs the whole log to be applied, so it comes next. A node that has already
        // led a virtual host in this term may first need a new election.
        self.campaign_if_term_used(context);
        self.prepare_reelection(context);
        self.promote(context);

        // New entries are written and sent in the turn that proposes them.
        self.propose(crate::proposal::Urgency::Now, context);
        self.handle_ready(context)?;
        self.check_leadership(context);

        // While Raft prepared its appends, it may have asked for entries that are not in memory.
        self.request_snapshots(context);
        self.request_reads(context);
        self.evict_cached_entries(context);

        if cfg!(debug_assertions) {
            self.assert_invariants();
        }
        Ok(has_housekeeping || self.can_apply())
    }

    /// Checks the invariants that hold at the end of every turn.
    fn assert_invariants(&self) {
        debug_assert!(
            self.applied.point.index <= self.committed,
            "an uncommitted entry was applied"
        );
        debug_assert!(
            self.group != GroupId::CATALOG || self.state.is_some(),
            "the catalog has lost its state"
        );
        if let Some(leader) = &self.leader_state {
            let leadership = &leader.leadership;
            debug_assert!(
                self.is_suspended() || self.may_propose(leadership.raft_term()),
                "a leadership has outlasted its term"
            );
            debug_assert!(!leadership.has_ended(), "an ended leadership is in use");
            debug_assert_eq!(
                leadership.committed(),
                self.applied.point.fact,
                "the host sees a different commit index"
            );
        }
    }
}
