//! Chooses the cluster members that hold the replicas of each virtual host.
//!
//! Invariant: after every change, each virtual host has a Raft group with as many voters as
//! possible. A replica is moved automatically only if its node is leaving the cluster.
//!
//! A *group* is the Raft group of one virtual host. Its *founders* are its first voters, and the
//! first of them is expected to lead it.

use std::collections::BTreeMap;

use menzil_cluster::NodeId;

use super::CatalogDraft;
use crate::cluster::state::View;
use crate::metadata::catalog::cluster::{Group, VHOST_VOTERS_MAX};
use crate::metadata::catalog::zones::Zones;

/// For each node that may get replicas, the numbers of groups that it leads and votes in.
struct Load<'a> {
    view: &'a View,
    zones: Zones,
    leader_counts: BTreeMap<NodeId, usize>,
    replica_counts: BTreeMap<NodeId, usize>,
}

impl CatalogDraft<'_> {
    /// Replaces the voters that are leaving, adds missing voters, and creates a group for each new
    /// virtual host.
    pub(crate) fn place_groups(&mut self, view: &View) {
        let nodes = self.catalog.eligible_nodes();
        let mut load = Load::new(view, self.catalog.zones(), &nodes);
        let mut misplaced: BTreeMap<_, Group> = BTreeMap::new();
        for ([name], group) in self.catalog.groups.iter() {
            load.count_group(group);
            let is_complete = group.voters.len() >= nodes.len().min(VHOST_VOTERS_MAX);
            if !is_complete || !group.voters.iter().all(|id| nodes.contains(id)) {
                misplaced.insert(name.clone(), group.clone());
            }
        }

        for (name, mut group) in misplaced {
            group.voters.retain(|id| nodes.contains(id));
            load.add_voters(&mut group.voters);
            self.catalog.groups.set([name], group);
        }

        for name in &self.vhosts {
            if self.catalog.groups.get([name]).is_none() {
                let mut entry = self.catalog.cluster_entry();
                let id = entry.next_group;
                let voters = load.choose_founders();
                let group = Group {
                    id,
                    founders: voters.clone(),
                    voters,
                };
                self.catalog.groups.set([name.clone()], group);
                entry.next_group = id + 1;
                // This section has a single entry, whose key has no names.
                self.catalog.cluster.set([], entry);
            }
        }
    }
}

impl<'a> Load<'a> {
    fn new(view: &'a View, zones: Zones, nodes: &[NodeId]) -> Self {
        let zero_counts: BTreeMap<NodeId, usize> = nodes.iter().map(|id| (*id, 0)).collect();
        Self {
            view,
            zones,
            leader_counts: zero_counts.clone(),
            replica_counts: zero_counts,
        }
    }

    fn count_group(&mut self, group: &Group) {
        // A claim is a node's announcement that it leads the group. Without a claim, the first
        // founder is assumed to lead.
        let claim = self.view.claims.get(&menzil_cluster::GroupId(group.id));
        let leader = claim
            .map(|claim| &claim.leader)
            .or_else(|| group.founders.first());
        if let Some(count) = leader.and_then(|leader| self.leader_counts.get_mut(leader)) {
            *count += 1;
        }
        for voter in &group.voters {
            self.replica_counts
                .entry(*voter)
                .and_modify(|count| *count += 1);
        }
    }

    /// The voters of a new group, beginning with the live node that leads the fewest.
    fn choose_founders(&mut self) -> Vec<NodeId> {
        // No node is excluded from the choice of the leader.
        let leader = assign_least_loaded(&mut self.leader_counts, self.view, &self.zones, &[]);
        let mut voters = Vec::from_iter(leader);
        for voter in &voters {
            self.replica_counts
                .entry(*voter)
                .and_modify(|count| *count += 1);
        }
        self.add_voters(&mut voters);
        voters
    }

    fn add_voters(&mut self, voters: &mut Vec<NodeId>) {
        while voters.len() < VHOST_VOTERS_MAX
            && let Some(node) =
                assign_least_loaded(&mut self.replica_counts, self.view, &self.zones, voters)
        {
            voters.push(node);
        }
    }
}

/// Chooses a node to add to `voters`, and increments its count. It prefers live nodes without an
/// alarm, then the zone with the fewest of the voters, and then the lowest count.
fn assign_least_loaded(
    counts: &mut BTreeMap<NodeId, usize>,
    view: &View,
    zones: &Zones,
    voters: &[NodeId],
) -> Option<NodeId> {
    let candidates = counts.iter_mut().filter(|(id, _)| !voters.contains(id));
    let (node, count) = candidates.min_by_key(|(id, count)| {
        let is_down = !view.live_nodes.contains(*id);
        let has_alarm = view.nodes_with_alarm.contains(*id);
        (
            is_down,
            has_alarm,
            zones.count_sharing(**id, voters),
            **count,
        )
    })?;
    *count += 1;
    Some(*node)
}
