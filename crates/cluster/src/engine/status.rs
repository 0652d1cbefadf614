//! The status and the counters that an engine reports.
//!
//! A *claim* is a node's announcement that it leads a group. It lists the group's members, and
//! those of them that are behind.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::leadership::UncommittedGauge;
use menzil_core::Shard;
use menzil_journal::Disk;

use super::Engine;
use crate::group::{Claim, GroupId, Members, NodeId};
use crate::state::State;

/// How long a starting node waits for the claims of its groups, once it has the catalog. After
/// that, a group without a leader no longer counts as behind.
const CLAIMS_TIMEOUT_TICKS: u64 = 100;

/// How far this node has caught up with the cluster since it started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartupState {
    WithoutCatalog,
    /// The node has had the current catalog since this tick.
    CatchingUp(u64),
    CaughtUp,
}

/// Totals since the start of the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Terms in which this node stood for election.
    pub elections: u64,
    /// How often this node began to lead a group.
    pub promotions: u64,
    pub snapshots_sent: u64,
    pub snapshots_installed: u64,
    /// The number of records that queues referred to at startup, but that were missing from the
    /// journal.
    pub records_missing: u64,
}

/// A replica on this node. Indexes are Raft's.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub term: u64,
    /// The leader that Raft knows of.
    pub leader: Option<NodeId>,
    pub members: Members,
    pub last_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub is_reloading: bool,
    /// Empty unless this node leads.
    pub followers: Vec<FollowerStatus>,
}

#[derive(Clone, Debug)]
pub struct FollowerStatus {
    pub node: NodeId,
    /// The number of committed entries that the follower lacks.
    pub lag_entries: u64,
    pub has_caught_up: bool,
    pub is_receiving_snapshot: bool,
}

impl<D: Disk> Engine<D> {
    pub fn counters(&self) -> Counters {
        self.context.counters
    }

    /// Whether a message from the node has arrived within the node timeout. This node always counts
    /// as alive.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.context.nodes.is_alive(node)
    }

    /// Whether that node has for some time reached fewer nodes than this one.
    pub fn has_broken_link(&self, node: NodeId) -> bool {
        self.context.nodes.has_broken_link(node)
    }

    /// Whether that node's disk could take more messages at its last ping.
    pub fn has_disk_space(&self, node: NodeId) -> bool {
        self.context.nodes.has_disk_space(node)
    }

    /// Whether that node had a memory alarm at its last ping.
    pub fn has_memory_alarm(&self, node: NodeId) -> bool {
        self.context.nodes.has_memory_alarm(node)
    }

    /// Whether that node had a disk or memory alarm at its last ping.
    pub fn has_alarm(&self, node: NodeId) -> bool {
        self.context.nodes.has_alarm(node)
    }

    /// Returns the groups whose leaders do not count this node as caught up, and records the
    /// progress. Once the node has caught up in all groups, the result stays empty until a restart.
    pub fn check_startup_catch_up(&mut self) -> Vec<GroupId> {
        let local_id = self.context.nodes.local_id;
        let now = self.context.ticks;
        let has_catalog = self.is_up_to_date(GroupId::CATALOG) && !self.placements.is_empty();
        let since_tick = match self.startup_state {
            StartupState::CaughtUp => return Vec::new(),
            StartupState::WithoutCatalog if !has_catalog => return vec![GroupId::CATALOG],
            StartupState::WithoutCatalog => now,
            StartupState::CatchingUp(since_tick) => since_tick,
        };

        let claims = self.claims();
        let is_behind = |group: &GroupId| match claims.get(group) {
            Some(claim) => {
                !claim.members.contains(local_id) || claim.lagging_members.contains(&local_id)
            }
            None => now < since_tick + CLAIMS_TIMEOUT_TICKS,
        };
        let behind: Vec<_> = self
            .placements
            .iter()
            .filter(|(_, placement)| placement.members.contains(local_id))
            .map(|(group, _)| *group)
            .filter(is_behind)
            .collect();
        self.startup_state = if behind.is_empty() && has_catalog {
            StartupState::CaughtUp
        } else {
            StartupState::CatchingUp(since_tick)
        };
        behind
    }

    /// Whether that node was draining at its last ping.
    pub fn is_draining(&self, node: NodeId) -> bool {
        let nodes = &self.context.nodes;
        nodes.is_draining(node) || (node == nodes.local_id && nodes.is_draining)
    }

    /// Returns how far the clock of `node` was ahead of the local clock at its last ping.
    pub fn clock_offset_ms(&self, node: NodeId) -> Option<i64> {
        self.context.nodes.clock_offset_ms(node)
    }

    /// Returns a handle that reads the number of uncommitted bytes without locking the engine.
    pub fn uncommitted_gauge(&self) -> UncommittedGauge {
        UncommittedGauge(Arc::clone(&self.context.notifier))
    }

    /// Whether this node is still Raft's leader of a group that another voter could take.
    pub fn has_transferable_leadership(&self) -> bool {
        let nodes = &self.context.nodes;
        let can_take_over =
            |id: &NodeId| *id != nodes.local_id && nodes.is_alive(*id) && !nodes.is_draining(*id);
        self.replicas
            .values()
            .filter(|replica| replica.is_raft_leader())
            .any(|replica| replica.members.voters.iter().any(can_take_over))
    }

    /// Whether a leadership has lost its majority, and could be transferred if that returns.
    pub fn awaits_majority(&self) -> bool {
        self.replicas
            .values()
            .any(|replica| replica.awaits_majority(&self.context))
    }

    /// Whether a group that this node leads lacks a majority with disk space.
    pub fn lacks_quorum_disk_space(&self) -> bool {
        let mut leader_states = self
            .replicas
            .values()
            .filter_map(|replica| replica.leader_state.as_ref());
        let nodes = &self.context.nodes;
        // This node's own alarm can end between two steps, so it counts if another node is lost.
        let is_unavailable = |id| {
            !nodes.has_disk_space(id) || (!nodes.is_alive(id) && !nodes.resources.has_disk_space)
        };
        nodes.others().any(is_unavailable)
            && leader_states.any(|leader| !leader.leadership.has_disk_space())
    }

    /// The newest claim for each group that this node or a live one leads.
    pub fn claims(&self) -> BTreeMap<GroupId, Claim> {
        let mut claims: Vec<&Claim> = self
            .context
            .nodes
            .claims()
            .chain(&self.local_claims)
            .collect();
        // Later items replace earlier ones in the map, so the highest term wins.
        claims.sort_by_key(|claim| claim.term);
        claims
            .into_iter()
            .map(|claim| (claim.group, claim.clone()))
            .collect()
    }

    /// Whether the group has a live leader, and this replica has applied the index that the leader
    /// last reported.
    pub fn is_up_to_date(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| {
            let nodes = &self.context.nodes;
            let claimed = nodes.claimed_index(group);
            // A leader that cannot send learns of its successor only from that node's claim.
            let is_replaced = nodes
                .others()
                .any(|node| nodes.claimed_term(node, group) > Some(replica.raw_node.raft.term));
            (replica.is_promoted() && !is_replaced)
                || claimed.is_some_and(|index| index <= replica.applied.point.index)
        })
    }

    /// The state of a virtual host that this node follows, with the last fact that it has applied.
    pub fn follower_shard(&self, group: GroupId) -> Option<(&Shard, u64)> {
        let replica = self.replicas.get(&group)?;
        match replica.state.as_ref()? {
            State::Shard(shard) => Some((shard, replica.applied.point.fact)),
            State::Catalog(_) => None,
        }
    }

    pub fn status(&self, group: GroupId) -> Option<ReplicaStatus> {
        let replica = self.replicas.get(&group)?;
        let raft = &replica.raw_node.raft;
        let mut followers = Vec::new();
        if replica.is_raft_leader() {
            for (node, progress) in replica.followers() {
                followers.push(FollowerStatus {
                    node,
                    lag_entries: replica.committed.saturating_sub(progress.matched),
                    has_caught_up: replica.has_caught_up(node, &self.context),
                    is_receiving_snapshot: replica.is_sending_snapshot(node),
                });
            }
        }
        Some(ReplicaStatus {
            term: raft.term,
            leader: Some(raft.leader_id).filter(|id| *id != raft::INVALID_ID),
            members: replica.members.clone(),
            last_index: replica.last_index(),
            committed_index: replica.committed,
            applied_index: replica.applied.point.index,
            is_reloading: replica.is_reloading(),
            followers,
        })
    }
}
