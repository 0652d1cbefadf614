//! Rebuilds the replica of a follower whose disk is too full to catch up.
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

/// The interval at which the host is told that a follower stays behind for lack of space.
const FULL_TICKS: u64 = 100;
/// Ticks that a removed follower has for dropping its replica, before it is added again anyway.
const DROP_TICKS: u64 = 200;

#[derive(Default)]
pub(crate) struct Rebuilds {
    /// For how many ticks a follower has been behind with a disk alarm.
    full_ticks: BTreeMap<NodeId, u64>,
    /// The follower that is being removed, and the tick until which it is waited for.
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
        shared: &mut ReplicaContext<D>,
    ) -> bool {
        let me = shared.nodes.local_id;
        let keeps_log = |id| id == me || id != node && self.has_caught_up(id, shared);
        let is_safe = self.group != GroupId::CATALOG
            && self.leader_state.is_some()
            && !self.is_transfer_planned()
            && self.followers().any(|(id, _)| id == node)
            && self.members.has_quorum(keeps_log)
            && self.members == self.saved_members
            && self.rebuilds.pending_removal.is_none()
            && !self.node.raft.has_pending_conf();
        if is_safe {
            self.rebuilds.pending_removal = Some((node, shared.ticks + DROP_TICKS));
            self.propose_with(Some(self.members.without(node)), shared, |_| true);
        }
        is_safe
    }

    /// Reports the followers that stay behind for lack of space, and forgets those that do not.
    pub(super) fn report_full_followers(&mut self, shared: &mut ReplicaContext<D>) {
        let mut behind: Vec<_> = self
            .followers()
            .map(|(id, _)| id)
            .filter(|id| shared.nodes.is_alive(*id) && !self.has_caught_up(*id, shared))
            .collect();

        let group = self.group;
        let rebuilds = &mut self.rebuilds;
        rebuilds
            .pending_removal
            .take_if(|(_, until)| *until <= shared.ticks);
        rebuilds.space_needed.retain(|id, _| behind.contains(id));

        behind.retain(|id| !shared.nodes.has_disk_space(*id) && group != GroupId::CATALOG);
        rebuilds.full_ticks.retain(|id, _| behind.contains(id));
        for node in behind {
            let ticks = rebuilds.full_ticks.entry(node).or_default();
            *ticks += 1;
            if ticks.is_multiple_of(FULL_TICKS) {
                shared.events.push(Event::FollowerDiskFull { group, node });
            }
        }
    }
}
