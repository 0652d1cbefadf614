//! Chooses the replicas and leaders that a rebalance moves. Only the nodes passed as `nodes` take
//! part. A [`Claim`] describes a group's current leader and members.

use std::collections::BTreeMap;

use menzil_cluster::{Claim, GroupId, NodeId};

use crate::metadata::catalog::cluster::Group;

type Counts = BTreeMap<NodeId, usize>;

/// Changes voters until the nodes' numbers of replicas differ by at most one. Returns whether it
/// changed any. `pinned` lists replicas that must stay, each as its group and its node.
pub(super) fn balance_replicas(
    groups: &mut [Group],
    nodes: &[NodeId],
    pinned: &[(u64, NodeId)],
) -> bool {
    let mut counts = count_per_node(nodes, groups.iter().flat_map(|group| &group.voters));
    let mut has_moved = false;
    let mut search_start = 0;
    while let Some((&from, &count_max)) = counts.iter().max_by_key(|(_, count)| **count)
        && let Some((&to, &count_min)) = counts.iter().min_by_key(|(_, count)| **count)
        && count_max > count_min + 1
    {
        // Resume after the last group used, which spreads the moves over the groups.
        let can_move = |group: &Group| {
            group.voters.contains(&from)
                && !group.voters.contains(&to)
                && !pinned.contains(&(group.id, from))
        };
        let index = (search_start..groups.len())
            .chain(0..search_start)
            .find(|index| groups.get(*index).is_some_and(can_move));
        let Some(index) = index else { break };
        let Some(group) = groups.get_mut(index) else {
            break;
        };
        group.voters.retain(|voter| *voter != from);
        group.voters.push(to);
        counts.extend([(from, count_max - 1), (to, count_min + 1)]);
        has_moved = true;
        search_start = index + 1;
    }
    has_moved
}

/// Returns the new leaders that make the nodes' numbers of leaderships as equal as the voters
/// allow. A pinned group counts towards its leader's load, but does not move.
pub(super) fn balance_leaders(
    claims: &[&Claim],
    nodes: &[NodeId],
    is_pinned: impl Fn(GroupId) -> bool,
) -> BTreeMap<GroupId, NodeId> {
    let counts = count_per_node(nodes, claims.iter().map(|claim| &claim.leader));
    let claims: Vec<&Claim> = claims
        .iter()
        .copied()
        .filter(|claim| !is_pinned(claim.group))
        .collect();
    let mut plan = LeaderPlan {
        counts,
        leaders: claims.iter().map(|claim| claim.leader).collect(),
        claims: &claims,
    };
    while plan.improve() {}
    claims
        .iter()
        .zip(plan.leaders)
        .filter(|(claim, to)| claim.leader != *to)
        .map(|(claim, to)| (claim.group, to))
        .collect()
}

fn count_per_node<'a>(nodes: &[NodeId], occurrences: impl Iterator<Item = &'a NodeId>) -> Counts {
    let mut counts: Counts = nodes.iter().map(|node| (*node, 0)).collect();
    for node in occurrences {
        counts.entry(*node).and_modify(|count| *count += 1);
    }
    counts
}

/// A plan of leaders, which is improved by one leadership at a time.
struct LeaderPlan<'a> {
    claims: &'a [&'a Claim],
    /// The planned leader for each claim.
    leaders: Vec<NodeId>,
    counts: Counts,
}

impl LeaderPlan<'_> {
    /// Returns pairs of a leadership count and its node, in ascending order.
    fn nodes_by_load(&self) -> Vec<(usize, NodeId)> {
        let mut nodes: Vec<_> = self
            .counts
            .iter()
            .map(|(node, count)| (*count, *node))
            .collect();
        nodes.sort_unstable();
        nodes
    }

    /// Takes a leadership from the busiest node that can give one up. Returns false if none can.
    fn improve(&mut self) -> bool {
        // A move helps only if the receiver has at least two leaderships fewer.
        self.nodes_by_load()
            .into_iter()
            .rev()
            .any(|(count, node)| self.move_one_from(node, count.saturating_sub(1), &mut vec![node]))
    }

    /// Moves one leadership away from `from`, and returns whether that was possible. The receiver
    /// must lead fewer than `limit` groups, or pass one of its own on in the same way. `visited`
    /// lists the nodes that the search has already tried.
    fn move_one_from(&mut self, from: NodeId, limit: usize, visited: &mut Vec<NodeId>) -> bool {
        for (count, to) in self.nodes_by_load() {
            if visited.contains(&to) {
                continue;
            }
            let Some(index) = self.find_movable_group(from, to) else {
                continue;
            };
            visited.push(to);
            if count < limit || self.move_one_from(to, limit, visited) {
                if let Some(leader) = self.leaders.get_mut(index) {
                    *leader = to;
                }
                self.counts.entry(from).and_modify(|count| *count -= 1);
                self.counts.entry(to).and_modify(|count| *count += 1);
                return true;
            }
        }
        false
    }

    /// Returns the index of a group that `from` leads and in which `to` is a voter.
    fn find_movable_group(&self, from: NodeId, to: NodeId) -> Option<usize> {
        self.claims
            .iter()
            .zip(&self.leaders)
            .position(|(claim, leader)| *leader == from && claim.members.voters.contains(&to))
    }
}

#[cfg(test)]
mod tests {
    use menzil_cluster::Members;

    use super::*;

    fn claim(group: u64, voters: &[NodeId]) -> Claim {
        Claim {
            group: GroupId(group),
            leader: voters[0],
            term: 1,
            members: Members::from_voters(voters.to_vec()),
            lagging_members: Vec::new(),
        }
    }

    #[test]
    fn a_leader_moves_through_a_node_that_passes_another_on() {
        let claims = [claim(1, &[1, 2]), claim(2, &[1, 2]), claim(3, &[2, 3])];
        let claims: Vec<_> = claims.iter().collect();
        let moves = BTreeMap::from([(GroupId(1), 2), (GroupId(3), 3)]);
        assert_eq!(balance_leaders(&claims, &[1, 2, 3], |_| false), moves);
        assert_eq!(
            balance_leaders(&claims, &[1, 2], |_| false),
            BTreeMap::new()
        );
    }

    #[test]
    fn a_fixed_leader_keeps_its_group_and_its_replica() {
        let claims = [claim(1, &[1, 2]), claim(2, &[1, 2])];
        let claims: Vec<_> = claims.iter().collect();
        let moves = balance_leaders(&claims, &[1, 2], |group| group == GroupId(1));
        assert_eq!(moves, BTreeMap::from([(GroupId(2), 2)]));
        assert_eq!(balance_leaders(&claims, &[1, 2], |_| true), BTreeMap::new());

        let mut groups = [1, 2].map(|id| Group {
            id,
            founders: Vec::new(),
            voters: vec![1],
        });
        assert!(!balance_replicas(&mut groups, &[1, 2], &[(1, 1), (2, 1)]));
        assert!(balance_replicas(&mut groups, &[1, 2], &[(1, 1)]));
        assert_eq!(groups.map(|group| group.voters), [[1], [2]]);
    }

    #[test]
    fn replicas_spread_to_new_nodes_once() {
        let group = |id| Group {
            id,
            founders: Vec::new(),
            voters: vec![1, 2, 3],
        };
        let mut groups = (0..10).map(group).collect::<Vec<_>>();
        let nodes = [1, 2, 3, 4, 5];
        assert!(balance_replicas(&mut groups, &nodes, &[]));
        let counts = count_per_node(&nodes, groups.iter().flat_map(|group| &group.voters));
        assert!(counts.values().all(|count| *count == 6), "{counts:?}");
        assert!(!balance_replicas(&mut groups, &nodes, &[]));
    }
}
