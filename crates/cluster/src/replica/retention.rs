//! How much of the log a replica keeps: checkpoints, the entries that slow followers still need, and
//! snapshots for those that are too far behind.
//!
//! Log sizes are measured in the bytes that the node's whole journal has written since an entry was
//! appended. A *cut* is the position in the log at which a checkpoint is taken.

use menzil_journal::{Disk, Space};

use super::{Replica, ReplicaContext};
use crate::checkpoint::CheckpointPosition;
use crate::engine::Event;
use crate::group::NodeId;
use crate::record::ReplicaStart;

/// The minimum size of the log that is kept for a live follower, so that it can catch up after a
/// snapshot.
const LIVE_LOG_BYTES_MIN: u64 = 1 << 30;
/// The pause between two snapshots for one follower. It also precedes the first snapshot for a
/// voter without a replica, which usually is about to create the replica itself.
const SNAPSHOT_PAUSE_TICKS: u32 = 40;

/// The progress of the snapshots for one follower.
pub(super) enum SnapshotState {
    Sending,
    /// The next snapshot may be sent when no ticks are left.
    Paused {
        ticks_left: u32,
    },
}

impl SnapshotState {
    const FULL_PAUSE: Self = Self::Paused {
        ticks_left: SNAPSHOT_PAUSE_TICKS,
    };

    fn is_sending(&self) -> bool {
        matches!(self, Self::Sending)
    }
}

impl<D: Disk> Replica<D> {
    /// The index up to which every member has the log.
    pub(super) fn min_replicated_index(&self) -> u64 {
        if !self.is_raft_leader() {
            return self.floor;
        }
        let matched = self.followers().map(|(_, progress)| progress.matched);
        matched.min().unwrap_or(u64::MAX).min(self.committed)
    }

    /// Drops the data of entries that neither the state nor a live follower needs.
    pub(super) fn evict_cached_entries(&mut self, shared: &ReplicaContext<D>) {
        let mut through = self.applied.point.index;
        if self.is_raft_leader() {
            for (id, progress) in self.followers() {
                if shared.nodes.is_alive(id) {
                    through = through.min(progress.matched);
                }
            }
        }
        self.node.mut_store().log_entries.evict(through);
    }

    /// Returns the last entry that is more than `bytes` from the end of the journal.
    fn last_older_than(&self, bytes: u64, shared: &ReplicaContext<D>) -> u64 {
        self.log_entries()
            .last_written_before(shared.journal_bytes_written.saturating_sub(bytes))
    }

    /// Returns the last entry that need not be kept for any follower.
    fn last_unneeded(&self, shared: &ReplicaContext<D>) -> u64 {
        let limit = shared.options.log_retention_bytes;
        if shared.journal.space() == Space::Full || !shared.nodes.resources.has_disk_space {
            // The disk is short of space, so give up all entries that are checkpointed and were
            // written before the last tick. Newer ones stay, so that a slight lag causes no
            // snapshot.
            return self
                .min_replicated_index()
                .max(self.last_older_than(0, shared).min(self.checkpoint_index));
        }

        // The log for a member that is absent or out of space is given up before it causes a disk
        // alarm here.
        let nodes = &shared.nodes;
        let last_beyond_spare_space = self.last_older_than(nodes.resources.spare_bytes, shared);
        let last_dropped_for = |id: NodeId| match (nodes.is_alive(id), nodes.has_disk_space(id)) {
            (true, true) => 0,
            (true, false) => last_beyond_spare_space.min(self.checkpoint_index),
            (false, _) => last_beyond_spare_space,
        };
        if !self.is_raft_leader() {
            // A follower also keeps entries for the other followers, because it may become the
            // leader.
            let leader = self.node.raft.leader_id;
            let last_dropped_for_all = self
                .members
                .all()
                .filter(|id| *id != nodes.local_id && *id != leader)
                .map(last_dropped_for)
                .min()
                .unwrap_or(0);
            return self
                .floor
                .max(self.last_older_than(limit, shared))
                .max(last_dropped_for_all);
        }

        let unneeded_by_follower = self.followers().map(|(id, progress)| {
            let kept_bytes = if nodes.is_alive(id) {
                limit.max(LIVE_LOG_BYTES_MIN)
            } else {
                limit
            };
            progress
                .matched
                .max(self.last_older_than(kept_bytes, shared))
                .max(last_dropped_for(id))
        });
        unneeded_by_follower.min().unwrap_or(u64::MAX)
    }

    /// Forgets the entries that are not needed, and tells the journal what the next checkpoint must
    /// keep. Returns the last entry that it need not keep.
    pub(crate) fn trim_log(&mut self, shared: &ReplicaContext<D>) -> u64 {
        let is_sending = self.snapshots.values().any(SnapshotState::is_sending);
        if is_sending && shared.journal.space() == Space::Ample {
            // Keep the whole log, because the snapshot may refer to any of its records.
            shared.journal.keep_log(self.shard(), 0);
            return 0;
        }
        let unneeded = self.last_unneeded(shared).min(self.applied.point.index);
        let covered = unneeded.min(self.checkpoint_index);
        self.node.mut_store().log_entries.trim(covered);
        let kept = self.log_entries().iter_from(unneeded + 1).next();
        let first = kept.map_or(u64::MAX, crate::log::LogEntry::first_record);
        shared.journal.keep_log(self.shard(), first);
        unneeded
    }

    /// Trims the log, and returns the position for a checkpoint of the applied state.
    pub(crate) fn prepare_checkpoint(&mut self, shared: &ReplicaContext<D>) -> CheckpointPosition {
        CheckpointPosition {
            last_discarded: self.trim_log(shared),
            shard: self.shard(),
            freeze: shared
                .journal
                .freeze_after(self.shard(), self.applied.record),
            start: ReplicaStart {
                group: self.group,
                vote: self.vote,
                point: self.applied.point.clone(),
                offsets: self.log_entries().offsets.clone(),
            },
        }
    }

    /// Answers [`crate::Proposal::request_checkpoint`], if the log is committed exactly up to there.
    pub(super) fn prepare_checkpoint_if_due(&mut self, shared: &mut ReplicaContext<D>) {
        if let Some(lead) = &mut self.leader_state
            && lead.checkpoint_after == Some(self.applied.point.fact)
        {
            lead.checkpoint_after = None;
            let leadership = std::sync::Arc::clone(&lead.leadership);
            *leadership.checkpoint_position.lock() = Some(self.prepare_checkpoint(shared));
            shared.events.push(Event::Committed(leadership));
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
        self.node.store().snapshot_requests.borrow_mut().push(node);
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

    pub(super) fn request_snapshots(&mut self, shared: &mut ReplicaContext<D>) {
        for to in self.node.store().snapshot_requests.take() {
            let is_due = self.is_snapshot_due(to);
            if self.is_commit_blocked_by(to, shared) {
                self.demote(shared);
            }
            // A snapshot is also sent before the promotion, which may need that follower for its
            // majority.
            if is_due && self.is_raft_leader() && shared.nodes.is_alive(to) {
                self.snapshots.insert(to, SnapshotState::Sending);
                let group = self.group;
                shared.events.push(Event::SnapshotRequested { group, to });
            }
        }
    }

    /// Whether proposals wait for a follower that needs a snapshot. The checkpoint of a leader waits
    /// for those proposals, so only a replica that has given up its leadership can send one.
    fn is_commit_blocked_by(&self, follower: NodeId, shared: &ReplicaContext<D>) -> bool {
        let follows_log = |id: NodeId| {
            let progress = self.node.raft.prs().get(id);
            id != follower
                && shared.nodes.is_alive(id)
                && progress.is_some_and(|progress| {
                    progress.matched + 1 >= self.log_entries().first_index()
                })
        };
        self.leader_state
            .as_ref()
            .is_some_and(|lead| !lead.proposed.is_empty())
            && self.members.voters.contains(&follower)
            && !self.members.has_quorum(follows_log)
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
