//! Rebuilds the replica of a follower whose disk is too full to catch up. The follower deletes its
//! replica to free space, and then receives a snapshot.
//!
//! ```text
//! leader:    removes it ─► commits without it ─► claim ─┐              ┌─► adds it as a learner
//! follower:                                             └─► drops it ──┘
//! ```
//! These are ordinary changes of membership, so an interruption leaves nothing to repair. A *claim*
//! is the leader's announcement of the group's members.
//!
//! Invariant: a follower drops its replica only when it is no member, and a majority of the
//! remaining voters has every committed entry.

use std::collections::BTreeMap;

use menzil_journal::Disk;

use super::{Replica, ReplicaContext};
use crate::engine::Event;
use crate::group::{GroupId, NodeId};

/// The interval at which the engine reports that a follower stays behind for lack of space.
const DISK_FULL_REPORT_TICKS: u64 = 100;
/// Ticks that a removed follower has for dropping its replica, before it is added again anyway.
const DROP_TIMEOUT_TICKS: u64 = 200;

#[derive(Default)]
pub(crate) struct Rebuilds {
    /// For how many ticks a follower has been behind with a disk alarm.
    disk_full_ticks: BTreeMap<NodeId, u64>,
    /// The follower that is being removed, and the tick by which it should have dropped its
    /// replica.
    pub(super) pending_removal: Option<(NodeId, u64)>,
    /// See [`crate::Engine::set_space_needed`].
    pub(crate) space_needed: BTreeMap<NodeId, u64>,
}

impl<D: Disk> Replica<D> {
    /// Starts a rebuild if that is safe, and returns whether it did. See
    /// [`crate::Engine::rebuild_follower`].
    pub(crate) fn rebuild_follower(
        &mut self,
        node: NodeId,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        let local_id = context.nodes.local_id;
        let keeps_log = |id| id == local_id || (id != node && self.has_caught_up(id, context));
        let leads_vhost = self.group != GroupId::CATALOG && self.is_promoted();
        let is_follower = self.followers().any(|(id, _)| id == node);
        let is_membership_stable = self.members == self.saved_members
            && self.rebuilds.pending_removal.is_none()
            && !self.raw_node.raft.has_pending_conf();
        let is_safe = leads_vhost
            && is_follower
            && is_membership_stable
            && !self.is_transfer_planned()
            && self.members.has_quorum(keeps_log);
        let has_started = is_safe && self.propose_members(self.members.without(node), context);
        if has_started {
            self.rebuilds.pending_removal = Some((node, context.ticks + DROP_TIMEOUT_TICKS));
        }
        has_started
    }

    /// Reports the followers that stay behind for lack of space, and forgets those that do not.
    pub(super) fn report_full_followers(&mut self, context: &mut ReplicaContext<D>) {
        let mut behind: Vec<_> = self
            .followers()
            .map(|(id, _)| id)
            .filter(|id| context.nodes.is_alive(*id) && !self.has_caught_up(*id, context))
            .collect();

        let group = self.group;
        let rebuilds = &mut self.rebuilds;
        rebuilds
            .pending_removal
            .take_if(|(_, deadline_tick)| *deadline_tick <= context.ticks);
        rebuilds.space_needed.retain(|id, _| behind.contains(id));

        behind.retain(|id| !context.nodes.has_disk_space(*id) && group != GroupId::CATALOG);
        rebuilds.disk_full_ticks.retain(|id, _| behind.contains(id));
        for node in behind {
            let ticks = rebuilds.disk_full_ticks.entry(node).or_default();
            *ticks += 1;
            if ticks.is_multiple_of(DISK_FULL_REPORT_TICKS) {
                context.events.push(Event::FollowerDiskFull { group, node });
            }
        }
    }
}
