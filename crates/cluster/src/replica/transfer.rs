//! Transfers the leadership of a group to another voter. A transfer either starts at once, or is
//! *planned*: the host, which is the server that drives the engine, first moves its clients' state
//! and then completes or cancels the transfer.
//!
//! An elected leader is *promoted* when the engine hands the group's state to the host.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_journal::Disk;
use raft::Progress;

use super::{HASH_MULTIPLIER, Replica, ReplicaContext};
use crate::engine::Event;
use crate::group::{GroupId, NodeId};
use crate::leadership::{ClosedLog, LogPosition};
use crate::nodes::{CUT_OFF_TICKS, Nodes};
use crate::proposal::Urgency;

/// Ticks that a write may take before the leader gives way to a follower with a faster disk.
const STALL_TICKS: u64 = 60;
/// The interval in ticks at which a leader with an alarm plans a transfer.
const ALARM_PLAN_TICKS: u64 = 4;
/// Ticks that one batch of commands may take before the leader gives way: one minute.
const BATCH_TICKS_MAX: u64 = 1200;

/// Whether a transfer is planned again if the host cancels it. Only a required transfer is planned
/// again.
#[derive(Clone, Copy)]
pub(crate) enum TransferKind {
    Optional,
    Required,
}

/// A voter to which a leadership could be transferred.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub id: NodeId,
    /// Whether the voter is alive, and has enough of the log to take over.
    pub is_ready: bool,
}

impl<D: Disk> Replica<D> {
    /// Transfers the leadership if this node is draining, its disk has stalled, or it has an alarm
    /// that blocks publishers whom another leader could serve. Returns whether a transfer has begun
    /// or is planned.
    pub(super) fn hand_over_if_unfit(&mut self, context: &mut ReplicaContext<D>) -> bool {
        let oldest = self.unsynced.front();
        let is_stalled = oldest.is_some_and(|write| write.since_tick + STALL_TICKS < context.ticks);
        let persisted = self.raw_node.raft.raft_log.persisted;
        let is_draining = context.nodes.is_draining;
        if is_stalled {
            // A planned transfer would wait for the stalled disk, so this one starts at once.
            let best = self.best_successor(
                |_, progress| is_draining || progress.matched > persisted,
                context,
            );
            return best.is_some_and(|to| self.transfer(to, context)) || self.is_transfer_planned();
        }
        if self.is_transfer_planned() {
            return true;
        }
        if is_draining {
            return self.transfer_to_best(|_| true, context);
        }

        let nodes = &context.nodes;
        let is_alive_with_space = |id| nodes.is_alive(id) && nodes.has_disk_space(id);
        if !context.has_lasting_alarm() || !self.members.has_quorum(is_alive_with_space) {
            return false;
        }
        let without_alarm: Vec<_> = self
            .members
            .all()
            .filter(|id| !nodes.has_alarm(*id) && !self.would_hand_back(*id, nodes))
            .collect();
        if !without_alarm.is_empty() && !context.ticks.is_multiple_of(ALARM_PLAN_TICKS) {
            // The host refuses a transfer that would lose messages for as long as the alarm lasts.
            // The ticks between the plans are left to changes of membership.
            self.wake();
            return false;
        }
        self.transfer_to_best(|id| without_alarm.contains(&id), context)
    }

    /// Transfers the leadership at once if the shard does not finish its batch of commands. Returns
    /// whether a transfer has begun.
    pub(crate) fn hand_over_if_stuck(&mut self, context: &mut ReplicaContext<D>) -> bool {
        if self
            .batch_ticks(context)
            .is_none_or(|ticks| ticks < BATCH_TICKS_MAX)
        {
            return false;
        }
        let best = self.best_successor(|_, _| true, context);
        best.is_some_and(|to| self.transfer(to, context))
    }

    /// Transfers the catalog to a voter that reaches more nodes. That loses nothing, whereas a node
    /// that cannot reach the catalog's leader must give up its virtual hosts. Returns whether a
    /// transfer has begun.
    pub(crate) fn hand_over_if_cut_off(&mut self, context: &mut ReplicaContext<D>) -> bool {
        let nodes = &context.nodes;
        let lost_count = nodes.lost_count(nodes.local_id);
        let is_better = |id| nodes.lost_count(id) < lost_count && nodes.has_disk_space(id);
        let Some(to) = self.best_successor(|id, _| is_better(id), context) else {
            self.timers.cut_off_ticks = 0;
            return false;
        };
        self.timers.cut_off_ticks += 1;
        self.timers.cut_off_ticks.is_multiple_of(CUT_OFF_TICKS) && self.transfer(to, context)
    }

    /// Whether [`Replica::hand_over_if_cut_off`] would undo a transfer to that node.
    fn would_hand_back(&self, node: NodeId, nodes: &Nodes) -> bool {
        self.group == GroupId::CATALOG
            && nodes.resources.has_disk_space
            && !nodes.outdated.contains(&node)
            && nodes.lost_count(node) > nodes.lost_count(nodes.local_id)
    }

    /// Starts or plans a required transfer to the best voter that satisfies
    /// `is_candidate`. Returns whether it did.
    pub(super) fn transfer_to_best(
        &mut self,
        is_candidate: impl Fn(NodeId) -> bool,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        let best = self.best_successor(|id, _| is_candidate(id), context);
        let was_planned = self.is_transfer_planned();
        if !best.is_some_and(|to| self.plan_transfer(to, TransferKind::Required, context)) {
            return false;
        }
        if !was_planned && let Some(leader) = &mut self.leader_state {
            let voters = self.members.voters.iter().copied();
            leader.eligible_successors = voters.filter(|id| is_candidate(*id)).collect();
        }
        true
    }

    /// See [`crate::Engine::successor_candidates`].
    pub(crate) fn successor_candidates(&self, context: &ReplicaContext<D>) -> Vec<Candidate> {
        let Some(leader) = &self.leader_state else {
            return Vec::new();
        };
        let nodes = &context.nodes;
        let mut voters = self.members.voters.clone();
        voters.retain(|id| *id != nodes.local_id && !nodes.is_draining(*id));
        if leader.successor.is_some() {
            voters.retain(|id| !leader.is_plan_outdated && leader.eligible_successors.contains(id));
        }
        voters.sort_by_key(|id| {
            let is_planned = leader.successor == Some(*id);
            (
                nodes.has_alarm(*id),
                nodes.outdated.contains(id),
                !is_planned,
            )
        });
        let candidate = |id| Candidate {
            id,
            is_ready: self.is_within_lag_limit(id, context),
        };
        voters.into_iter().map(candidate).collect()
    }

    /// Changes the successor of the planned transfer.
    pub(crate) fn set_successor(&mut self, to: NodeId) {
        if let Some(leader) = &mut self.leader_state {
            debug_assert!(leader.eligible_successors.contains(&to));
            leader.successor = Some(to);
        }
    }

    /// Chooses the voter that has the longest log, among those that have caught up. Upgraded nodes
    /// are preferred. A node with an alarm is chosen only if all others are far behind.
    fn best_successor(
        &self,
        is_candidate: impl Fn(NodeId, &Progress) -> bool,
        context: &ReplicaContext<D>,
    ) -> Option<NodeId> {
        let eligible = self.followers().filter(|(id, progress)| {
            self.members.voters.contains(id)
                && !context.nodes.is_draining(*id)
                && is_candidate(*id, progress)
        });
        let (alarmed, mut candidates): (Vec<_>, Vec<_>) =
            eligible.partition(|(id, _)| context.nodes.has_alarm(*id));
        if !candidates
            .iter()
            .any(|(id, _)| self.is_within_lag_limit(*id, context))
        {
            candidates = alarmed;
        }
        let candidates = candidates
            .into_iter()
            .filter(|(id, _)| self.has_caught_up(*id, context));

        // Ties are broken differently in each group, which spreads the leaders over the nodes.
        let tie_breaker = |id: NodeId| (id ^ self.group.0).wrapping_mul(HASH_MULTIPLIER);
        let best = candidates.max_by_key(|(id, progress)| {
            let is_upgraded = !context.nodes.outdated.contains(id);
            (is_upgraded, progress.matched, tie_breaker(*id))
        });
        best.map(|(id, _)| id)
    }

    /// As [`Replica::transfer`], but lets a host that has asked for it prepare the transfer.
    /// Returns whether a transfer to `to` has started or is planned.
    pub(crate) fn plan_transfer(
        &mut self,
        to: NodeId,
        kind: TransferKind,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        if !self.prepares_transfers(context) {
            return self.transfer(to, context);
        }
        if !self.can_take_over(to, context) || self.is_suspended() {
            return false;
        }
        // An elected leader must be promoted first, because its host may hold client state from the
        // previous leader that it has to import.
        let Some(leader) = &mut self.leader_state else {
            return false;
        };
        if leader.successor.is_none() {
            leader.successor = Some(to);
            leader.eligible_successors = vec![to];
            leader.is_plan_outdated = false;
            context.events.push(Event::TransferPlanned {
                leadership: Arc::clone(&leader.leadership),
                to,
                is_optional: matches!(kind, TransferKind::Optional),
            });
        }
        leader.successor == Some(to)
    }

    pub(super) fn prepares_transfers(&self, context: &ReplicaContext<D>) -> bool {
        context.prepares_transfers && self.group != GroupId::CATALOG
    }

    /// Whether the leadership has lost its majority, and could be transferred if that returns.
    pub(crate) fn awaits_majority(&self, context: &ReplicaContext<D>) -> bool {
        let nodes = &context.nodes;
        let may_take_over = |id: &NodeId| *id != nodes.local_id && !nodes.is_draining(*id);
        self.leader_state.is_some()
            && (self.is_suspended() || !self.members.has_quorum(|id| nodes.is_alive(id)))
            && self.members.voters.iter().any(may_take_over)
    }

    pub(crate) fn is_transfer_planned(&self) -> bool {
        self.leader_state
            .as_ref()
            .is_some_and(|leader| leader.successor.is_some())
    }

    /// The planned successor, unless it is lost or has fallen far behind, or the plan is outdated.
    pub(crate) fn successor(&self, context: &ReplicaContext<D>) -> Option<NodeId> {
        let leader = self.leader_state.as_ref()?;
        if leader.is_plan_outdated {
            return None;
        }
        let to = leader.successor?;
        (self.members.voters.contains(&to) && self.is_within_lag_limit(to, context)).then_some(to)
    }

    /// Proposes all buffered facts, and makes the leadership discard later ones. Returns the end of
    /// the log, or `None` if the leadership has ended.
    pub(crate) fn close_log(&mut self, context: &mut ReplicaContext<D>) -> Option<ClosedLog> {
        // The caller has locked the shard, so neither of these two batches waits for long. The first
        // seals the open entry, and the second keeps other threads from sealing another one.
        let leadership = Arc::clone(&self.leader_state.as_ref()?.leadership);
        leadership.outbox.lock().request(Urgency::NextTick);
        drop(leadership.begin_proposal());
        let proposal = leadership.begin_proposal();
        self.propose_all_buffered(context);
        leadership.is_log_closed.store(true, Ordering::Release);
        let last_fact = leadership.appended();
        drop(proposal);
        if self.is_suspended() {
            // The buffered facts were not proposed.
            self.demote(context);
        }
        if !self.is_promoted() {
            return None;
        }
        Some(ClosedLog {
            last_fact,
            position: LogPosition::new(leadership.raft_term(), self.last_index(), last_fact),
        })
    }

    /// Transfers to the planned successor. If that node can no longer take over, cancels the plan
    /// and returns false.
    pub(crate) fn complete_transfer(&mut self, context: &mut ReplicaContext<D>) -> bool {
        let successor = self.successor(context);
        match successor {
            Some(to) => self.start_raft_transfer(to, context),
            None => self.cancel_transfer(context),
        }
        successor.is_some()
    }

    /// Drops the plan. If the log is already closed, the leadership ends.
    pub(crate) fn cancel_transfer(&mut self, context: &mut ReplicaContext<D>) {
        match &mut self.leader_state {
            Some(leader) if !leader.leadership.is_log_closed() => {
                leader.successor = None;
                leader
                    .leadership
                    .is_admission_paused
                    .store(false, Ordering::Release);
            }
            Some(_) | None => self.demote(context),
        }
    }

    /// Stands for election if this node would otherwise be promoted twice in one term, as after a
    /// transfer that failed. Other nodes tell leaderships apart by their terms.
    pub(super) fn campaign_if_term_used(&mut self, context: &ReplicaContext<D>) {
        let raft = &self.raw_node.raft;
        let awaits_promotion =
            !self.is_promoted() && self.is_raft_leader() && raft.lead_transferee.is_none();
        let is_term_used = raft.term == self.promoted_term;
        if awaits_promotion && is_term_used && self.prepares_transfers(context) {
            self.step_down();
            self.schedule_election(0);
        }
    }

    /// Ends the leadership and asks `to` to take over. Returns false if that node cannot.
    fn transfer(&mut self, to: NodeId, context: &mut ReplicaContext<D>) -> bool {
        let can_take_over = self.can_take_over(to, context);
        if can_take_over {
            self.start_raft_transfer(to, context);
        }
        can_take_over
    }

    fn can_take_over(&self, to: NodeId, context: &ReplicaContext<D>) -> bool {
        to != context.nodes.local_id
            && self.members.voters.contains(&to)
            && self.has_caught_up(to, context)
            && self.raw_node.raft.lead_transferee.is_none()
    }

    /// Proposes all buffered facts, starts Raft's transfer, and ends the leadership.
    fn start_raft_transfer(&mut self, to: NodeId, context: &mut ReplicaContext<D>) {
        self.propose_all_buffered(context);
        self.raw_node.transfer_leader(to);
        self.demote(context);
        self.wake();
    }
}
