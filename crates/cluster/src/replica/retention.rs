//! How much of the log a replica keeps: checkpoints, the entries that slow followers still need, and
//! snapshots for those that are too far behind.

use menzil_journal::{Disk, Space};

use super::{Replica, Shared};
use crate::checkpoint::Cut;
use crate::engine::Event;
use crate::group::NodeId;
use crate::record::Start;

/// The least that is kept for a follower that is alive, so that it can catch up after a snapshot.
const LIVE_LOG_BYTES_MIN: u64 = 1 << 30;
/// Ticks between two snapshots for one follower, and before the first for a voter without a
/// replica, which usually is about to found it.
const SNAPSHOT_PAUSE_TICKS: u32 = 40;

impl<D: Disk> Replica<D> {
    /// The index up to which every member has the log.
    pub(super) fn floor(&self) -> u64 {
        if !self.is_raft_leader() {
            return self.floor;
        }
        let matched = self.followers().map(|(_, progress)| progress.matched);
        matched.min().unwrap_or(u64::MAX).min(self.committed)
    }

    /// Drops the data of entries that neither the state nor a live follower needs.
    pub(super) fn evict(&mut self, shared: &Shared<D>) {
        let sent = self
            .followers()
            .filter(|(id, _)| shared.nodes.is_alive(*id))
            .map(|(_, progress)| progress.matched)
            .min()
            .filter(|_| self.is_raft_leader())
            .unwrap_or(u64::MAX);
        let through = sent.min(self.applied.point.index);
        self.node.mut_store().slots.evict(through);
    }

    /// The last entry that no follower is to get from the log.
    fn last_unneeded(&self, shared: &Shared<D>) -> u64 {
        let limit = shared.options.log_bytes;
        let beyond = |bytes: u64| {
            self.slots()
                .last_before(shared.written.saturating_sub(bytes))
        };
        if shared.journal.space() == Space::Full || !shared.nodes.resources.has_room {
            // Followers that are only a moment behind must not need a snapshot.
            return self.floor().max(beyond(0).min(self.checkpointed));
        }
        // The log for a member that cannot take it gives way before it causes an alarm.
        let nodes = &shared.nodes;
        let spare = beyond(shared.nodes.resources.spare_bytes);
        let given_up = |id: NodeId| match (nodes.is_alive(id), nodes.has_room(id)) {
            (true, true) => 0,
            (true, false) => spare.min(self.checkpointed),
            (false, _) => spare,
        };
        if !self.is_raft_leader() {
            let leader = self.node.raft.leader_id;
            let given_up = self
                .members
                .all()
                .filter(|id| *id != nodes.me && *id != leader)
                .map(given_up)
                .min()
                .unwrap_or(0);
            return self.floor.max(beyond(limit)).max(given_up);
        }
        let each = self.followers().map(|(id, progress)| {
            let least = u64::from(nodes.is_alive(id)) * LIVE_LOG_BYTES_MIN;
            progress
                .matched
                .max(beyond(limit.max(least)))
                .max(given_up(id))
        });
        each.min().unwrap_or(u64::MAX)
    }

    /// Forgets the entries that are not needed, and tells the journal what the next checkpoint must
    /// keep. Returns the last entry that it need not keep.
    pub(crate) fn trim(&mut self, shared: &Shared<D>) -> u64 {
        let is_sending = self.snapshots.values().any(Option::is_none);
        if is_sending && shared.journal.space() == Space::Ample {
            shared.journal.keep_log(self.shard(), 0);
            return 0;
        }
        let unneeded = self.last_unneeded(shared).min(self.applied.point.index);
        let covered = unneeded.min(self.checkpointed);
        self.node.mut_store().slots.trim(covered);
        let kept = self.slots().from(unneeded + 1).next();
        let first = kept.map_or(u64::MAX, crate::log::Slot::first_record);
        shared.journal.keep_log(self.shard(), first);
        unneeded
    }

    /// The place of a checkpoint of the applied state.
    pub(crate) fn cut(&mut self, shared: &Shared<D>) -> Cut {
        Cut {
            unneeded: self.trim(shared),
            shard: self.shard(),
            freeze: shared
                .journal
                .freeze_after(self.shard(), self.applied.record),
            start: Start {
                group: self.group,
                vote: self.vote,
                point: self.applied.point.clone(),
                offsets: self.slots().offsets.clone(),
            },
        }
    }

    /// Answers [`crate::Proposal::request_cut`], if the log is committed exactly up to there.
    pub(super) fn cut_if_due(&mut self, shared: &mut Shared<D>) {
        let fact = self.applied.point.fact;
        let due = self.lead.as_mut().and_then(|lead| {
            lead.cut_after.take_if(|after| *after == fact)?;
            Some(std::sync::Arc::clone(&lead.leadership))
        });
        if let Some(leadership) = due {
            *leadership.cut.lock() = Some(self.cut(shared));
            shared.events.push(Event::Committed(leadership));
        }
    }

    /// That member has no replica.
    pub(crate) fn note_missing(&mut self, node: NodeId) {
        if !self.is_raft_leader() || !self.members.contains(node) {
            self.rebuilds.dropping.take_if(|(id, _)| *id == node);
            return;
        }
        self.diverged.remove(&node);
        if self.members.voters.contains(&node) {
            self.snapshots
                .entry(node)
                .or_insert(Some(SNAPSHOT_PAUSE_TICKS));
        }
        self.node.store().snapshots_wanted.borrow_mut().push(node);
    }

    pub(super) fn is_snapshot_due(&self, to: NodeId) -> bool {
        matches!(self.snapshots.get(&to), None | Some(Some(0))) && !self.has_diverged(to)
    }

    pub(super) fn request_snapshots(&mut self, shared: &mut Shared<D>) {
        for to in self.node.store().snapshots_wanted.take() {
            let is_due = self.is_snapshot_due(to);
            if self.is_commit_blocked_by(to, shared) {
                self.demote(shared);
            }
            // Also before the promotion, which may need that follower for its majority.
            if is_due && self.is_raft_leader() && shared.nodes.is_alive(to) {
                self.snapshots.insert(to, None);
                let group = self.group;
                shared.events.push(Event::SnapshotWanted { group, to });
            }
        }
    }

    /// Whether proposals wait for a follower that needs a snapshot. The checkpoint of a leader waits
    /// for those proposals, so only a replica that has given up its leadership can send one.
    fn is_commit_blocked_by(&self, follower: NodeId, shared: &Shared<D>) -> bool {
        let follows_log = |id: NodeId| {
            let progress = self.node.raft.prs().get(id);
            id != follower
                && shared.nodes.is_alive(id)
                && progress.is_some_and(|one| one.matched + 1 >= self.slots().first_index())
        };
        self.lead
            .as_ref()
            .is_some_and(|lead| !lead.proposed.is_empty())
            && self.members.voters.contains(&follower)
            && !self.members.has_quorum(follows_log)
    }

    pub(crate) fn end_snapshot(&mut self, to: NodeId) {
        self.snapshots.insert(to, Some(SNAPSHOT_PAUSE_TICKS));
        self.wake();
    }

    pub(super) fn count_snapshot_pauses(&mut self) {
        // A snapshot that is being sent keeps its records, even if the receiver is no member now.
        self.snapshots
            .retain(|id, pause| pause.is_none() || self.members.contains(*id));
        for ticks in self.snapshots.values_mut().flatten() {
            *ticks = ticks.saturating_sub(1);
        }
    }
}
