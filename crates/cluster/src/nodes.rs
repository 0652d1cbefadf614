//! The state of the cluster's nodes as this node sees it: liveness, alarms, clocks and claims of
//! leadership.
//!
//! A node is *lost* if its connection has closed or it has been silent for the node timeout. A
//! *claim* is a node's announcement that it leads a group.

use std::collections::BTreeMap;

use crate::engine::Resources;
use crate::group::{Claim, GroupId, Members, NodeId};
use crate::message::{LOST_NODES_MAX, Ping};

/// For how long a reported index counts. Nodes repeat their claims every second, but releases up
/// to 0.3 send only pings to a node that they do not hear.
const CLAIMED_INDEX_TICKS_MAX: usize = 60;
/// For how long one node must reach fewer nodes than another before that counts as a broken link.
/// Nodes do not notice a crash or a restart at the same moment.
pub(crate) const CUT_OFF_TICKS: u32 = 40;

pub(crate) struct Nodes {
    pub(crate) local_id: NodeId,
    pub(crate) resources: Resources,
    pub(crate) is_draining: bool,
    /// The nodes that have not been upgraded yet, which are chosen last as leaders.
    pub(crate) outdated: Vec<NodeId>,
    others: BTreeMap<NodeId, Peer>,
}

#[derive(Default)]
struct Peer {
    /// Ticks since its last message; `None` while it is lost.
    silent_ticks: Option<usize>,
    /// Its last ping, and the time here when that arrived.
    ping: Option<(Ping, u64)>,
    /// The groups that the peer leads, each with the Raft index that it has applied.
    claims: BTreeMap<GroupId, (Claim, u64)>,
    /// Ticks since those claims arrived.
    claims_age_ticks: usize,
    /// For how many ticks it has reached fewer nodes than this node does.
    cut_off_ticks: u32,
}

impl Peer {
    fn is_alive(&self) -> bool {
        self.silent_ticks.is_some()
    }

    /// Whether messages pass in both directions.
    fn is_reachable(&self) -> bool {
        self.is_alive() && self.ping.is_none_or(|(ping, _)| !ping.has_lost_receiver)
    }
}

impl Nodes {
    pub(crate) fn new(local_id: NodeId) -> Self {
        Self {
            local_id,
            resources: Resources {
                has_disk_space: true,
                has_memory_alarm: false,
                spare_bytes: u64::MAX,
                catch_up_bytes: u64::MAX,
            },
            is_draining: false,
            outdated: Vec::new(),
            others: BTreeMap::new(),
        }
    }

    /// Sets the cluster's nodes. An unlisted node is kept if it is still alive.
    pub(crate) fn set(&mut self, nodes: &[NodeId]) {
        self.others
            .retain(|id, peer| nodes.contains(id) || peer.is_alive());
        for id in nodes.iter().filter(|id| **id != self.local_id) {
            self.others.entry(*id).or_default();
        }
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> {
        self.others.keys().copied()
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.local_id || self.others.get(&node).is_some_and(Peer::is_alive)
    }

    /// Whether another node has reported that its journal can still allocate segments.
    pub(crate) fn can_allocate(&self, node: NodeId) -> bool {
        self.is_alive(node) && self.ping(node).is_some_and(|ping| ping.can_allocate)
    }

    /// Whether the node's disk can take more messages.
    pub(crate) fn has_disk_space(&self, node: NodeId) -> bool {
        if node == self.local_id {
            return self.resources.has_disk_space;
        }
        // A lost node counts as having space, so that its loss causes no nacks. If a majority is
        // lost, the leader steps down instead.
        !self.is_alive(node) || self.ping(node).is_none_or(|ping| ping.has_disk_space)
    }

    pub(crate) fn has_memory_alarm(&self, node: NodeId) -> bool {
        if node == self.local_id {
            return self.resources.has_memory_alarm;
        }
        self.is_alive(node) && self.ping(node).is_some_and(|ping| ping.has_memory_alarm)
    }

    /// Whether that node would block publishers if it led.
    pub(crate) fn has_alarm(&self, node: NodeId) -> bool {
        !self.has_disk_space(node) || self.has_memory_alarm(node)
    }

    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.ping(node).is_some_and(|ping| ping.is_draining)
    }

    /// How many nodes that node cannot reach, up to [`LOST_NODES_MAX`].
    pub(crate) fn lost_count(&self, node: NodeId) -> u8 {
        if node != self.local_id {
            return self
                .ping(node)
                .map_or(LOST_NODES_MAX, |ping| ping.lost_nodes);
        }
        let lost = self
            .others
            .values()
            .filter(|peer| !peer.is_reachable())
            .count();
        u8::try_from(lost).unwrap_or(u8::MAX).min(LOST_NODES_MAX)
    }

    pub(crate) fn has_broken_link(&self, node: NodeId) -> bool {
        self.others
            .get(&node)
            .is_some_and(|peer| peer.cut_off_ticks >= CUT_OFF_TICKS)
    }

    fn ping(&self, node: NodeId) -> Option<Ping> {
        self.others.get(&node)?.ping.map(|(ping, _)| ping)
    }

    /// Notes a message. Returns whether the node was lost until now.
    pub(crate) fn record_message(&mut self, node: NodeId) -> bool {
        let peer = self.others.entry(node).or_default();
        peer.silent_ticks.replace(0).is_none()
    }

    /// Records a ping. Returns whether the node's alarms or its drain have changed.
    pub(crate) fn record_ping(&mut self, node: NodeId, ping: Ping, now_ms: u64) -> bool {
        let peer = self.others.entry(node).or_default();
        let Some((mut previous, _)) = peer.ping.replace((ping, now_ms)) else {
            return true;
        };
        previous.time_ms = ping.time_ms;
        previous.has_lost_receiver = ping.has_lost_receiver;
        previous.lost_nodes = ping.lost_nodes;
        previous != ping
    }

    /// Marks a node as lost. Returns whether it was alive until now.
    pub(crate) fn mark_lost(&mut self, node: NodeId) -> bool {
        self.others.get_mut(&node).is_some_and(|peer| {
            peer.claims.clear();
            peer.silent_ticks.take().is_some()
        })
    }

    /// Counts a tick, and returns the nodes that have been silent for more than `silent_ticks_max`
    /// ticks.
    pub(crate) fn tick(&mut self, silent_ticks_max: usize) -> Vec<NodeId> {
        let mut silent = Vec::new();
        // The maximum is left out, because releases up to 0.3 always report it.
        let higher_counts = self.lost_count(self.local_id) + 1..LOST_NODES_MAX;
        for (id, peer) in &mut self.others {
            let is_cut_off = peer.is_alive()
                && peer
                    .ping
                    .is_some_and(|(ping, _)| higher_counts.contains(&ping.lost_nodes));
            peer.cut_off_ticks = if is_cut_off {
                peer.cut_off_ticks.saturating_add(1)
            } else {
                0
            };
            peer.claims_age_ticks = peer.claims_age_ticks.saturating_add(1);
            if let Some(silent_ticks) = &mut peer.silent_ticks {
                *silent_ticks += 1;
                if *silent_ticks > silent_ticks_max {
                    silent.push(*id);
                }
            }
        }
        silent
    }

    /// Returns how far the clock of `node` is ahead of the local clock.
    pub(crate) fn clock_offset_ms(&self, node: NodeId) -> Option<i64> {
        if node == self.local_id {
            return Some(0);
        }
        let (ping, received_ms) = self.others.get(&node)?.ping?;
        ping.time_ms.checked_signed_diff(received_ms)
    }

    /// The latest time that the clocks of a majority have reached, or `None` if the clocks of too
    /// few voters are known.
    pub(crate) fn majority_time_ms(&self, members: &Members, now_ms: u64) -> Option<u64> {
        let mut offsets: Vec<i64> = members
            .voters
            .iter()
            .filter_map(|id| self.clock_offset_ms(*id))
            .collect();
        offsets.sort_unstable();
        let offset = offsets.iter().rev().nth(members.quorum() - 1)?;
        Some(now_ms.saturating_add_signed(*offset))
    }

    /// Replaces a node's claims. Returns whether they differ in more than their indexes.
    pub(crate) fn set_claims(&mut self, node: NodeId, claims: Vec<(Claim, u64)>) -> bool {
        let peer = self.others.entry(node).or_default();
        peer.claims_age_ticks = 0;
        let known = &mut peer.claims;
        let is_same = known
            .values()
            .map(|(claim, _)| claim)
            .eq(claims.iter().map(|(claim, _)| claim));
        *known = claims
            .into_iter()
            .map(|(claim, index)| (claim.group, (claim, index)))
            .collect();
        !is_same
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = &Claim> {
        self.others
            .values()
            .flat_map(|peer| peer.claims.values())
            .map(|(claim, _)| claim)
    }

    /// The term in which another node claims to lead the group. A lost node has no claims.
    pub(crate) fn claimed_term(&self, node: NodeId, group: GroupId) -> Option<u64> {
        let (claim, _) = self.others.get(&node)?.claims.get(&group)?;
        Some(claim.term)
    }

    /// The highest Raft index that a live leader of the group has recently reported.
    pub(crate) fn claimed_index(&self, group: GroupId) -> Option<u64> {
        self.others
            .values()
            .filter(|peer| peer.claims_age_ticks <= CLAIMED_INDEX_TICKS_MAX)
            .filter_map(|peer| peer.claims.get(&group))
            .map(|(_, index)| *index)
            .max()
    }
}
