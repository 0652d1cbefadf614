//! Planned changes of leader (ADR 0037). The *host* is the server or simulator that drives the
//! engine. It can *prepare* a transfer by sending its clients' state to the next leader first.
//!
//! ```text
//! Event::TransferPlanned ─► confirm_transfer ─► close_log ─► complete_transfer | cancel_transfer
//! ```
//! The host may skip steps, but must end every plan with `complete_transfer` or `cancel_transfer`.
//! The calls do nothing once the leadership has ended.
//!
//! Invariant: while transfers are prepared, a virtual host has at most one leadership in each term.

use menzil_journal::Disk;

use super::Engine;
use crate::group::{GroupId, NodeId};
use crate::leadership::{ClosedLog, Leadership};
use crate::replica::{Candidate, Replica, ReplicaContext, TransferKind};

impl<D: Disk> Engine<D> {
    /// Sets whether a virtual host's planned transfers begin with
    /// [`crate::Event::TransferPlanned`]. A leader whose disk has stalled always transfers at once,
    /// without that event.
    pub fn set_prepares_transfers(&mut self, prepares: bool) {
        self.context.prepares_transfers = prepares;
    }

    /// Sets the nodes that have yet to be upgraded. They are chosen last as the next leader.
    pub fn set_outdated_nodes(&mut self, nodes: Vec<NodeId>) {
        self.context.nodes.outdated = nodes;
    }

    /// Starts or plans a transfer of the group's leadership to `to`, which must be a voter that has
    /// caught up and has no alarm. Returns false if the transfer is not possible now.
    pub fn transfer_leadership(&mut self, group: GroupId, to: NodeId) -> bool {
        self.schedule_turn(group);
        if self.context.nodes.has_alarm(to) {
            return false;
        }
        self.replicas.get_mut(&group).is_some_and(|replica| {
            replica.plan_transfer(to, TransferKind::Optional, &mut self.context)
        })
    }

    /// Whether the planned successor can still take over, and is not draining.
    pub fn confirm_transfer(&mut self, leadership: &Leadership) -> bool {
        let successor =
            self.with_planned_transfer(leadership, |replica, context| replica.successor(context));
        successor
            .flatten()
            .is_some_and(|to| !self.context.nodes.is_draining(to))
    }

    /// Lists the other voters of a group that this node leads, best first, without those that are
    /// draining. While a transfer is planned, it lists only those that serve the plan's purpose.
    pub fn successor_candidates(&self, group: GroupId) -> Vec<Candidate> {
        self.replicas
            .get(&group)
            .map_or_default(|replica| replica.successor_candidates(&self.context))
    }

    /// Changes the planned successor to one of the [`Engine::successor_candidates`].
    pub fn set_successor(&mut self, leadership: &Leadership, to: NodeId) {
        self.with_planned_transfer(leadership, |replica, _| replica.set_successor(to));
    }

    /// Proposes all that was appended, and discards whatever is appended later. The leader then
    /// serves no more requests, but its commit index still advances. Call it with the shard locked,
    /// and without a [`crate::Proposal`].
    pub fn close_log(&mut self, leadership: &Leadership) -> Option<ClosedLog> {
        self.with_planned_transfer(leadership, Replica::close_log)?
    }

    /// Ends the leadership and asks the successor to take over. If that node no longer can, this
    /// acts as [`Engine::cancel_transfer`] and returns false.
    pub fn complete_transfer(&mut self, leadership: &Leadership) -> bool {
        self.with_planned_transfer(leadership, Replica::complete_transfer) == Some(true)
    }

    /// Gives up the plan. If the log is closed, the leadership ends and this node stands for
    /// election in the next term.
    pub fn cancel_transfer(&mut self, leadership: &Leadership) {
        self.with_planned_transfer(leadership, Replica::cancel_transfer);
    }

    /// Runs `work` on the replica. Returns `None` if no transfer is planned or the leadership has
    /// ended.
    fn with_planned_transfer<T>(
        &mut self,
        leadership: &Leadership,
        work: impl FnOnce(&mut Replica<D>, &mut ReplicaContext<D>) -> T,
    ) -> Option<T> {
        let replica = self
            .replicas
            .get_mut(&leadership.group)
            .filter(|replica| replica.is_transfer_planned() && !leadership.has_ended())?;
        let result = work(replica, &mut self.context);
        self.schedule_turn(leadership.group);
        Some(result)
    }
}

#[cfg(test)]
mod tests;
