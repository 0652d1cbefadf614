//! Chooses the replicas and leaders that a rebalance moves. Other nodes than `nodes` are left alone.

use std::collections::BTreeMap;

use menzil_cluster::{Claim, GroupId, NodeId};

use crate::metadata::catalog::cluster::Group;

type Counts = BTreeMap<NodeId, usize>;

/// Changes voters until the nodes' numbers of replicas differ by at most one. Returns whether it
/// changed any. `fixed` lists replicas that must stay, each as its group and its node.
pub(super) fn replicas(groups: &mut [Group], nodes: &[NodeId], fixed: &[(u64, NodeId)]) -> bool {
    let mut counts = count(nodes, groups.iter().flat_map(|group| &group.voters));
    let mut has_moved = false;
    let mut next = 0;
    while let Some(((&from, &most), (&to, &least))) = counts
        .iter()
        .max_by_key(|one| one.1)
        .zip(counts.iter().min_by_key(|one| one.1))
        && most > least + 1
    {
        // Resume after the last group used, which spreads the moves over the groups.
        let fits = |one: &Group| {
            one.voters.contains(&from)
                && !one.voters.contains(&to)
                && !fixed.contains(&(one.id, from))
        };
        let place = (next..groups.len())
            .chain(0..next)
            .find(|place| groups.get(*place).is_some_and(fits));
        let Some((place, group)) = place.and_then(|at| Some((at, groups.get_mut(at)?))) else {
            break;
        };
        group.voters.retain(|voter| *voter != from);
        group.voters.push(to);
        counts.extend([(from, most - 1), (to, least + 1)]);
        has_moved = true;
        next = place + 1;
    }
    has_moved
}

/// The new leaders that make the nodes' numbers of leaderships as equal as the voters allow. A
/// group that `is_fixed` counts for its leader, but does not move.
pub(super) fn leaders(
    claims: &[&Claim],
    nodes: &[NodeId],
    is_fixed: impl Fn(GroupId) -> bool,
) -> BTreeMap<GroupId, NodeId> {
    let counts = count(nodes, claims.iter().map(|claim| &claim.leader));
    let movable = claims
        .iter()
        .copied()
        .filter(|claim| !is_fixed(claim.group));
    let claims = &movable.collect::<Vec<_>>();
    let mut plan = Leaders {
        counts,
        leaders: claims.iter().map(|claim| claim.leader).collect(),
        claims,
    };
    while plan.improve() {}
    claims
        .iter()
        .zip(plan.leaders)
        .filter(|(claim, to)| claim.leader != *to)
        .map(|(claim, to)| (claim.group, to))
        .collect()
}

fn count<'a>(nodes: &[NodeId], all: impl Iterator<Item = &'a NodeId>) -> Counts {
    let mut counts: Counts = nodes.iter().map(|node| (*node, 0)).collect();
    for node in all {
        counts.entry(*node).and_modify(|count| *count += 1);
    }
    counts
}

struct Leaders<'a> {
    claims: &'a [&'a Claim],
    /// The planned leader for each claim.
    leaders: Vec<NodeId>,
    counts: Counts,
}

impl Leaders<'_> {
    fn improve(&mut self) -> bool {
        let mut busiest: Vec<(usize, NodeId)> = self.counts.iter().map(|(a, b)| (*b, *a)).collect();
        busiest.sort_unstable();
        busiest
            .into_iter()
            .rev()
            .any(|(count, node)| self.shed(node, count.saturating_sub(1), &mut vec![node]))
    }

    /// Moves one leadership from a node to one that has fewer than `limit`, if need be through
    /// nodes that pass another one on.
    fn shed(&mut self, from: NodeId, limit: usize, visited: &mut Vec<NodeId>) -> bool {
        let mut others: Vec<(usize, NodeId)> = self.counts.iter().map(|(a, b)| (*b, *a)).collect();
        others.sort_unstable();
        for (count, to) in others {
            let Some(place) = self.movable(from, to).filter(|_| !visited.contains(&to)) else {
                continue;
            };
            visited.push(to);
            if count < limit || self.shed(to, limit, visited) {
                self.leaders.splice(place..=place, [to]);
                self.counts.entry(from).and_modify(|count| *count -= 1);
                self.counts.entry(to).and_modify(|count| *count += 1);
                return true;
            }
        }
        false
    }

    fn movable(&self, from: NodeId, to: NodeId) -> Option<usize> {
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
            members: Members::voting(voters.to_vec()),
            behind: Vec::new(),
        }
    }

    #[test]
    fn a_leader_moves_through_a_node_that_passes_another_on() {
        let claims = [claim(1, &[1, 2]), claim(2, &[1, 2]), claim(3, &[2, 3])];
        let claims: Vec<_> = claims.iter().collect();
        let moves = BTreeMap::from([(GroupId(1), 2), (GroupId(3), 3)]);
        assert_eq!(leaders(&claims, &[1, 2, 3], |_| false), moves);
        assert_eq!(leaders(&claims, &[1, 2], |_| false), BTreeMap::new());
    }

    #[test]
    fn a_fixed_leader_keeps_its_group_and_its_replica() {
        let claims = [claim(1, &[1, 2]), claim(2, &[1, 2])];
        let claims: Vec<_> = claims.iter().collect();
        let moves = leaders(&claims, &[1, 2], |group| group == GroupId(1));
        assert_eq!(moves, BTreeMap::from([(GroupId(2), 2)]));
        assert_eq!(leaders(&claims, &[1, 2], |_| true), BTreeMap::new());

        let mut groups = [1, 2].map(|id| Group {
            id,
            founders: Vec::new(),
            voters: vec![1],
        });
        assert!(!replicas(&mut groups, &[1, 2], &[(1, 1), (2, 1)]));
        assert!(replicas(&mut groups, &[1, 2], &[(1, 1)]));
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
        assert!(replicas(&mut groups, &nodes, &[]));
        let counts = count(&nodes, groups.iter().flat_map(|group| &group.voters));
        assert!(counts.values().all(|count| *count == 6), "{counts:?}");
        assert!(!replicas(&mut groups, &nodes, &[]));
    }
}
