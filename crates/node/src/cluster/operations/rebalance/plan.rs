//! Chooses the leaders that a rebalance moves. Only the nodes passed as `nodes` take part. A
//! [`Claim`] describes a group's current leader and members.

use std::collections::BTreeMap;

use menzil_cluster::{Claim, GroupId, NodeId};

pub(super) type Counts = BTreeMap<NodeId, usize>;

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

/// Returns pairs of a count and its node, in ascending order.
pub(super) fn nodes_by_load(counts: &Counts) -> Vec<(usize, NodeId)> {
    let mut nodes: Vec<_> = counts.iter().map(|(node, count)| (*count, *node)).collect();
    nodes.sort_unstable();
    nodes
}

pub(super) fn count_per_node<'a>(
    nodes: &[NodeId],
    occurrences: impl Iterator<Item = &'a NodeId>,
) -> Counts {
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
    /// Takes a leadership from the busiest node that can give one up. Returns false if none can.
    fn improve(&mut self) -> bool {
        // A move helps only if the receiver has at least two leaderships fewer.
        nodes_by_load(&self.counts)
            .into_iter()
            .rev()
            .any(|(count, node)| self.move_one_from(node, count.saturating_sub(1), &mut vec![node]))
    }

    /// Moves one leadership away from `from`, and returns whether that was possible. The receiver
    /// must lead fewer than `limit` groups, or pass one of its own on in the same way. `visited`
    /// lists the nodes that the search has already tried.
    fn move_one_from(&mut self, from: NodeId, limit: usize, visited: &mut Vec<NodeId>) -> bool {
        for (count, to) in nodes_by_load(&self.counts) {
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
    fn a_fixed_leader_keeps_its_group() {
        let claims = [claim(1, &[1, 2]), claim(2, &[1, 2])];
        let claims: Vec<_> = claims.iter().collect();
        let moves = balance_leaders(&claims, &[1, 2], |group| group == GroupId(1));
        assert_eq!(moves, BTreeMap::from([(GroupId(2), 2)]));
        assert_eq!(balance_leaders(&claims, &[1, 2], |_| true), BTreeMap::new());
    }
}
