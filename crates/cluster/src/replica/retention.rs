//! How much of the log a replica keeps: checkpoints, the entries that slow followers still need,
//! and snapshots for those that are too far behind.
//!
//! Log sizes are measured in the bytes that the node's whole journal has written since an entry was
//! appended.

use menzil_journal::{Disk, Space};

use super::suspension::SUSPENSION_TICKS_MAX;
use super::{Replica, ReplicaContext};
use crate::checkpoint::CheckpointPosition;
use crate::engine::Event;
use crate::group::{GroupId, NodeId};
use crate::record::ReplicaStart;

/// The minimum size of the log that is kept for a live follower, so that it can catch up after a
/// snapshot.
const LIVE_LOG_BYTES_MIN: u64 = 1 << 30;
/// The pause between two snapshots for one follower. It also precedes the first snapshot for a
/// voter without a replica, which usually is about to create the replica itself.
const SNAPSHOT_PAUSE_TICKS: u32 = 40;

/// The progress of the snapshots for one follower.
pub(super) enum SnapshotState {
    Sending {
        /// What the journal had written when the snapshot was requested.
        journal_bytes: u64,
    },
    /// The next snapshot may be sent when no ticks are left.
    Paused { ticks_left: u32 },
}

impl SnapshotState {
    const FULL_PAUSE: Self = Self::Paused {
        ticks_left: SNAPSHOT_PAUSE_TICKS,
    };

    fn is_sending(&self) -> bool {
        matches!(self, Self::Sending { .. })
    }

    /// Whether it is being sent, and the disk can keep the log since its start.
    fn keeps_log<D: Disk>(&self, context: &ReplicaContext<D>) -> bool {
        let Self::Sending { journal_bytes } = *self else {
            return false;
        };
        let kept_bytes = context.journal_bytes_written.saturating_sub(journal_bytes);
        kept_bytes <= context.nodes.resources.catch_up_bytes
            && context.nodes.resources.has_disk_space
            && context.journal.space() == Space::Ample
    }
}

impl<D: Disk> Replica<D> {
    /// The index up to which every member has the log.
    pub(super) fn min_replicated_index(&self) -> u64 {
        if !self.is_raft_leader() {
            return self.reported_replicated_index;
        }
        let matched = self.followers().map(|(_, progress)| progress.matched);
        matched.min().unwrap_or(u64::MAX).min(self.committed)
    }

    /// Drops the data of entries that neither the state nor a live follower needs.
    pub(super) fn evict_cached_entries(&mut self, context: &ReplicaContext<D>) {
        let mut through = self.applied.point.index;
        if self.is_raft_leader() {
            for (id, progress) in self.followers() {
                if context.nodes.is_alive(id) {
                    through = through.min(progress.matched);
                }
            }
        }
        self.raw_node.mut_store().log_entries.evict(through);
    }

    /// Returns the last entry that is more than `bytes` from the end of the journal.
    fn last_older_than(&self, bytes: u64, context: &ReplicaContext<D>) -> u64 {
        self.log_entries()
            .last_written_before(context.journal_bytes_written.saturating_sub(bytes))
    }

    /// Returns the last entry that need not be kept for any follower.
    fn last_unneeded_index(&self, context: &ReplicaContext<D>) -> u64 {
        let retention_bytes = context.options.log_retention_bytes;
        if context.journal.space() == Space::Full || !context.nodes.resources.has_disk_space {
            // The disk is short of space, so give up all entries that are checkpointed and were
            // written before the last tick. Newer ones stay, so that a slight lag causes no
            // snapshot.
            return self
                .min_replicated_index()
                .max(self.last_older_than(0, context).min(self.checkpoint_index));
        }

        let nodes = &context.nodes;
        if !self.is_raft_leader() {
            // A follower also keeps entries for the other followers, because it may become the
            // leader.
            let leader = self.raw_node.raft.leader_id;
            let last_expendable = self
                .members
                .all()
                .filter(|id| *id != nodes.local_id && *id != leader)
                .map(|id| self.last_expendable_index(id, context))
                .min()
                .unwrap_or(0);
            return self
                .reported_replicated_index
                .max(self.last_older_than(retention_bytes, context))
                .max(last_expendable);
        }

        let unneeded_by_follower = self.followers().map(|(id, progress)| {
            let retained_bytes = if nodes.is_alive(id) {
                retention_bytes.max(LIVE_LOG_BYTES_MIN)
            } else {
                retention_bytes
            };
            progress
                .matched
                .max(self.last_older_than(retained_bytes, context))
                .max(self.last_expendable_index(id, context))
        });
        unneeded_by_follower.min().unwrap_or(u64::MAX)
    }

    /// Returns the last entry that may be discarded even if `member` lacks it, or 0 if none may.
    /// Entries for a member that is behind must not cause a disk alarm here.
    fn last_expendable_index(&self, member: NodeId, context: &ReplicaContext<D>) -> u64 {
        let nodes = &context.nodes;
        let last_beyond_spare_space = self.last_older_than(nodes.resources.spare_bytes, context);
        if !nodes.is_alive(member) {
            last_beyond_spare_space
        } else if nodes.has_disk_space(member) {
            self.last_older_than(nodes.resources.catch_up_bytes, context)
                .min(self.checkpoint_index)
        } else {
            last_beyond_spare_space.min(self.checkpoint_index)
        }
    }

    /// Forgets the entries that are not needed, and tells the journal what the next checkpoint must
    /// keep. Returns the Raft index up to which that checkpoint may discard the log.
    pub(crate) fn trim_log(&mut self, context: &ReplicaContext<D>) -> u64 {
        if self
            .snapshots
            .values()
            .any(|state| state.keeps_log(context))
        {
            // Keep the whole log, because the snapshot may refer to any of its records.
            context.journal.keep_log(self.shard(), 0);
            return 0;
        }
        let last_unneeded = self
            .last_unneeded_index(context)
            .min(self.applied.point.index);
        let trim_through = last_unneeded.min(self.checkpoint_index);
        self.raw_node.mut_store().log_entries.trim(trim_through);
        let first_retained = self.log_entries().iter_from(last_unneeded + 1).next();
        let first = first_retained.map_or(u64::MAX, crate::log::LogEntry::first_record);
        context.journal.keep_log(self.shard(), first);
        last_unneeded
    }

    /// Trims the log, and returns the position for a checkpoint of the applied state.
    pub(crate) fn prepare_checkpoint(&mut self, context: &ReplicaContext<D>) -> CheckpointPosition {
        CheckpointPosition {
            last_discarded: self.trim_log(context),
            shard: self.shard(),
            freeze: context
                .journal
                .freeze_after(self.shard(), self.applied.trailer_record),
            start: ReplicaStart {
                group: self.group,
                vote: self.vote,
                point: self.applied.point.clone(),
                offsets: self.log_entries().offsets.clone(),
            },
        }
    }

    /// Answers [`crate::Proposal::request_checkpoint`], if the log is committed exactly up to
    /// there.
    pub(super) fn prepare_checkpoint_if_due(&mut self, context: &mut ReplicaContext<D>) {
        if let Some(leader) = &mut self.leader_state
            && leader.checkpoint_after == Some(self.applied.point.fact)
        {
            leader.checkpoint_after = None;
            let leadership = std::sync::Arc::clone(&leader.leadership);
            *leadership.checkpoint_position.lock() = Some(self.prepare_checkpoint(context));
            context.events.push(Event::Committed(leadership));
        }
    }

    /// Handles a node's report that it has no replica. A member gets a snapshot.
    pub(crate) fn handle_missing_replica(&mut self, node: NodeId) {
        if !self.is_raft_leader() || !self.members.contains(node) {
            // If the node was removed for a rebuild, it has now dropped its replica.
            self.rebuilds.pending_removal.take_if(|(id, _)| *id == node);
            return;
        }
        self.diverged.remove(&node);
        if self.members.voters.contains(&node) {
            self.snapshots
                .entry(node)
                .or_insert(SnapshotState::FULL_PAUSE);
        }
        self.raw_node
            .store()
            .snapshot_requests
            .borrow_mut()
            .push(node);
    }

    pub(crate) fn is_sending_snapshot(&self, to: NodeId) -> bool {
        self.snapshots
            .get(&to)
            .is_some_and(SnapshotState::is_sending)
    }

    pub(super) fn is_snapshot_due(&self, to: NodeId) -> bool {
        let state = self.snapshots.get(&to);
        matches!(state, None | Some(SnapshotState::Paused { ticks_left: 0 }))
            && !self.has_diverged(to)
    }

    pub(super) fn request_snapshots(&mut self, context: &mut ReplicaContext<D>) {
        for to in self.raw_node.store().snapshot_requests.take() {
            let is_due = self.is_snapshot_due(to);
            if self.is_commit_blocked_by(to, context) && !self.awaits_absent_voter(to, context) {
                self.demote(context);
            }
            // An elected leader sends snapshots even before it serves clients, because it may need
            // that follower to commit its first entry.
            if is_due && self.is_raft_leader() && context.nodes.is_alive(to) {
                let journal_bytes = context.journal_bytes_written;
                self.snapshots
                    .insert(to, SnapshotState::Sending { journal_bytes });
                let group = self.group;
                context.events.push(Event::SnapshotRequested { group, to });
            }
        }
    }

    /// Whether proposals wait for a follower that needs a snapshot. This is a deadlock: the
    /// snapshot needs a checkpoint, and a leader's checkpoint waits for the commit of those
    /// proposals. The caller resolves it by demoting the replica.
    fn is_commit_blocked_by(&self, follower: NodeId, context: &ReplicaContext<D>) -> bool {
        let can_catch_up_from_log =
            |id| id != follower && context.nodes.is_alive(id) && self.has_log_for(id);
        let has_uncommitted = self
            .leader_state
            .as_ref()
            .is_some_and(|leader| !leader.proposed.is_empty());
        // Just after an election the followers' progress is unknown. A suspension has its own limit.
        has_uncommitted
            && !self.is_suspended()
            && self.members.voters.contains(&follower)
            && !self.members.has_quorum(can_catch_up_from_log)
    }

    fn has_log_for(&self, id: NodeId) -> bool {
        self.progress_of(id)
            .is_some_and(|progress| progress.matched + 1 >= self.log_entries().first_index())
    }

    /// Whether the return of a voter would end that deadlock. A demotion loses the transient
    /// messages, so the voter gets as much time as in a suspension.
    fn awaits_absent_voter(&mut self, follower: NodeId, context: &ReplicaContext<D>) -> bool {
        let may_wait = self.group != GroupId::CATALOG
            && self
                .members
                .has_quorum(|id| id != follower && self.has_log_for(id));
        let Some(leader) = &mut self.leader_state else {
            return false;
        };
        leader
            .stalled_at
            .take_if(|(index, _)| *index != self.committed);
        let (_, since_tick) = *leader
            .stalled_at
            .get_or_insert((self.committed, context.ticks));
        may_wait && context.ticks < since_tick + SUSPENSION_TICKS_MAX
    }

    pub(crate) fn end_snapshot(&mut self, to: NodeId) {
        self.snapshots.insert(to, SnapshotState::FULL_PAUSE);
        self.wake();
    }

    /// Counts down each follower's pause by one tick.
    pub(super) fn tick_snapshot_pauses(&mut self) {
        // A snapshot that is being sent keeps its records, even if the receiver is no member now.
        self.snapshots
            .retain(|id, state| state.is_sending() || self.members.contains(*id));
        for state in self.snapshots.values_mut() {
            if let SnapshotState::Paused { ticks_left } = state {
                *ticks_left = ticks_left.saturating_sub(1);
            }
        }
    }
}
