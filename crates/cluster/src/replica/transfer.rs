//! Transfers the leadership of a group to another voter. A transfer either starts at once, or is
//! *planned*: the host, which is the server that drives the engine, first moves its clients' state
//! and then completes or cancels the transfer.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_journal::Disk;
use raft::Progress;

use super::{HASH_MULTIPLIER, Replica, ReplicaContext};
use crate::engine::Event;
use crate::group::{GroupId, NodeId};
use crate::leadership::{ClosedLog, LogPosition};

/// Ticks that a write may take before the leader gives way to a follower with a faster disk.
const STALL_TICKS: u64 = 60;

impl<D: Disk> Replica<D> {
    /// Transfers the leadership if this node is draining, its disk has stalled, or it has an alarm
    /// that blocks publishers whom another leader could serve. Returns whether a transfer has begun
    /// or is planned.
    pub(super) fn hand_over_if_unfit(&mut self, shared: &mut ReplicaContext<D>) -> bool {
        let oldest = self.unsynced.front();
        let is_stalled = oldest.is_some_and(|write| write.since_tick + STALL_TICKS < shared.ticks);
        let persisted = self.node.raft.raft_log.persisted;
        let is_draining = shared.nodes.is_draining;
        if is_stalled {
            // A planned transfer would wait for the stalled disk, so this one starts at once.
            let best =
                self.best_successor(|_, other| is_draining || other.matched > persisted, shared);
            return best.is_some_and(|to| self.transfer(to, shared)) || self.is_transfer_planned();
        }
        if self.is_transfer_planned() {
            return true;
        }
        if is_draining {
            return self.transfer_to_best(|_| true, shared);
        }

        let nodes = &shared.nodes;
        let has_room = |id| nodes.is_alive(id) && nodes.has_disk_space(id);
        if !shared.has_lasting_alarm() || !self.members.has_quorum(has_room) {
            return false;
        }
        let without_alarm: Vec<_> = self
            .members
            .all()
            .filter(|id| !nodes.has_alarm(*id))
            .collect();
        self.transfer_to_best(|id| without_alarm.contains(&id), shared)
    }

    /// Starts or plans a transfer, which is not optional, to the best voter that satisfies
    /// `is_candidate`. Returns whether it did.
    pub(super) fn transfer_to_best(
        &mut self,
        is_candidate: impl Fn(NodeId) -> bool,
        shared: &mut ReplicaContext<D>,
    ) -> bool {
        let best = self.best_successor(|id, _| is_candidate(id), shared);
        best.is_some_and(|to| self.plan_transfer(to, false, shared))
    }

    /// Chooses the voter that has the most of the log, among those that have caught up. Upgraded
    /// nodes are preferred. A node with an alarm is chosen only if all others are far behind.
    fn best_successor(
        &self,
        is_candidate: impl Fn(NodeId, &Progress) -> bool,
        shared: &ReplicaContext<D>,
    ) -> Option<NodeId> {
        let possible = self.followers().filter(|(id, progress)| {
            self.members.voters.contains(id)
                && !shared.nodes.is_draining(*id)
                && is_candidate(*id, progress)
        });
        let (alarmed, mut candidates): (Vec<_>, Vec<_>) =
            possible.partition(|(id, _)| shared.nodes.has_alarm(*id));
        if !candidates
            .iter()
            .any(|(id, _)| self.is_within_lag_limit(*id, shared))
        {
            candidates = alarmed;
        }
        let candidates = candidates
            .into_iter()
            .filter(|(id, _)| self.has_caught_up(*id, shared));

        // Ties are broken differently in each group, which spreads the leaders over the nodes.
        let spread = |id: NodeId| (id ^ self.group.0).wrapping_mul(HASH_MULTIPLIER);
        let best = candidates.max_by_key(|(id, progress)| {
            let is_upgraded = !shared.nodes.outdated.contains(id);
            (is_upgraded, progress.matched, spread(*id))
        });
        best.map(|(id, _)| id)
    }

    /// As [`Replica::transfer`], but lets a host that has asked for it prepare the transfer.
    /// Returns whether a transfer to `to` has started or is planned.
    pub(crate) fn plan_transfer(
        &mut self,
        to: NodeId,
        is_optional: bool,
        shared: &mut ReplicaContext<D>,
    ) -> bool {
        if !self.prepares_transfers(shared) {
            return self.transfer(to, shared);
        }
        if !self.can_take_over(to, shared) {
            return false;
        }
        // An elected leader must be promoted first, because its host may hold client state from the
        // previous leader that it has to import.
        let Some(lead) = &mut self.leader_state else {
            return false;
        };
        if lead.successor.is_none() {
            lead.successor = Some(to);
            shared.events.push(Event::TransferPlanned {
                leadership: Arc::clone(&lead.leadership),
                to,
                is_optional,
            });
        }
        lead.successor == Some(to)
    }

    pub(super) fn prepares_transfers(&self, shared: &ReplicaContext<D>) -> bool {
        shared.prepares_transfers && self.group != GroupId::CATALOG
    }

    pub(crate) fn is_transfer_planned(&self) -> bool {
        self.leader_state
            .as_ref()
            .is_some_and(|lead| lead.successor.is_some())
    }

    /// The planned successor, unless it is lost or has fallen far behind.
    pub(crate) fn successor(&self, shared: &ReplicaContext<D>) -> Option<NodeId> {
        let to = self.leader_state.as_ref()?.successor?;
        (self.members.voters.contains(&to) && self.is_within_lag_limit(to, shared)).then_some(to)
    }

    /// Proposes all buffered facts, and makes the leadership discard later ones. Returns the end of
    /// the log, or `None` if the leadership has ended.
    pub(crate) fn close_log(&mut self, shared: &mut ReplicaContext<D>) -> Option<ClosedLog> {
        self.propose_with(None, shared, |_| true);
        let leadership = &self.leader_state.as_ref()?.leadership;
        let buffer = leadership.buffer.lock();
        leadership.is_log_closed.store(true, Ordering::Release);
        let last_fact = buffer.appended();
        drop(buffer);
        Some(ClosedLog {
            last_fact,
            position: LogPosition::new(leadership.term, self.last_index(), last_fact),
        })
    }

    /// Transfers to the planned successor. If that node can no longer take over, cancels the plan
    /// and returns false.
    pub(crate) fn complete_transfer(&mut self, shared: &mut ReplicaContext<D>) -> bool {
        let successor = self.successor(shared);
        match successor {
            Some(to) => self.start_raft_transfer(to, shared),
            None => self.cancel_transfer(shared),
        }
        successor.is_some()
    }

    /// Drops the plan. If the log is already closed, the leadership ends.
    pub(crate) fn cancel_transfer(&mut self, shared: &mut ReplicaContext<D>) {
        match &mut self.leader_state {
            Some(lead) if !lead.leadership.is_log_closed() => {
                lead.successor = None;
                lead.leadership
                    .is_admission_paused
                    .store(false, Ordering::Release);
            }
            Some(_) | None => self.demote(shared),
        }
    }

    /// Stands for election if this node would otherwise be promoted twice in one term, as after a
    /// transfer that failed. Other nodes tell leaderships apart by their terms.
    pub(super) fn campaign_if_term_used(&mut self, shared: &ReplicaContext<D>) {
        let raft = &self.node.raft;
        if self.leader_state.is_none()
            && self.is_raft_leader()
            && raft.term == self.promoted_term
            && raft.lead_transferee.is_none()
            && self.prepares_transfers(shared)
        {
            self.step_down();
            self.schedule_election(0);
        }
    }

    /// Ends the leadership and asks `to` to take over. Returns false if that node cannot.
    fn transfer(&mut self, to: NodeId, shared: &mut ReplicaContext<D>) -> bool {
        let can_take_over = self.can_take_over(to, shared);
        if can_take_over {
            self.start_raft_transfer(to, shared);
        }
        can_take_over
    }

    fn can_take_over(&self, to: NodeId, shared: &ReplicaContext<D>) -> bool {
        to != shared.nodes.local_id
            && self.members.voters.contains(&to)
            && self.has_caught_up(to, shared)
            && self.node.raft.lead_transferee.is_none()
    }

    /// Proposes all buffered facts, starts Raft's transfer, and ends the leadership.
    fn start_raft_transfer(&mut self, to: NodeId, shared: &mut ReplicaContext<D>) {
        self.propose_with(None, shared, |_| true);
        self.node.transfer_leader(to);
        self.demote(shared);
        self.wake();
    }
}
