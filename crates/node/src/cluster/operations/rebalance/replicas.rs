//! Chooses the replicas that a rebalance moves.
//!
//! Invariant: no move puts more of a group's voters in one zone, even if the nodes' numbers of
//! replicas then stay unequal.

use std::cmp::{Ordering, Reverse};

use menzil_cluster::NodeId;

use super::plan::{Counts, count_per_node, nodes_by_load};
use crate::metadata::catalog::cluster::Group;
use crate::metadata::catalog::zones::Zones;

/// Spreads each group's voters over the zones, and then evens out the replicas of `nodes`. Returns
/// whether it changed any. `pinned` lists replicas that must stay, each as its group and its node.
pub(super) fn balance(
    groups: &mut [Group],
    nodes: &[NodeId],
    zones: &Zones,
    pinned: &[(u64, NodeId)],
) -> bool {
    let mut plan = ReplicaPlan {
        counts: count_per_node(nodes, groups.iter().flat_map(|group| &group.voters)),
        zones,
        pinned,
        has_moved: false,
    };
    for group in &mut *groups {
        while let Some(step) = plan.find_zone_move(group) {
            plan.apply(group, step);
        }
    }
    // Each search resumes after the last group used, which spreads the moves over the groups.
    let mut search_start = 0;
    while let Some((index, step)) = plan.find_load_move(groups, search_start)
        && let Some(group) = groups.get_mut(index)
    {
        plan.apply(group, step);
        search_start = index + 1;
    }
    plan.has_moved
}

struct ReplicaPlan<'a> {
    /// The number of replicas on each node that takes part.
    counts: Counts,
    zones: &'a Zones,
    pinned: &'a [(u64, NodeId)],
    has_moved: bool,
}

#[derive(Clone, Copy)]
struct Move {
    from: NodeId,
    to: NodeId,
}

impl ReplicaPlan<'_> {
    /// Finds a move to a zone that has fewer of the group's voters.
    fn find_zone_move(&self, group: &Group) -> Option<Move> {
        let counts = &self.counts;
        group
            .voters
            .iter()
            .filter(|from| counts.contains_key(*from))
            .flat_map(|&from| counts.keys().map(move |&to| Move { from, to }))
            .filter(|step| self.can_move(group, *step) && self.compare_zones(group, *step).is_lt())
            .min_by_key(|step| (counts.get(&step.to), Reverse(counts.get(&step.from))))
    }

    /// Finds a move to a node that has at least two replicas fewer, with the index of its group.
    fn find_load_move(&self, groups: &[Group], search_start: usize) -> Option<(usize, Move)> {
        let nodes = nodes_by_load(&self.counts);
        let mut steps = nodes.iter().rev().flat_map(|&(from_count, from)| {
            nodes
                .iter()
                .take_while(move |(to_count, _)| to_count + 1 < from_count)
                .map(move |&(_, to)| Move { from, to })
        });
        steps.find_map(|step| {
            let is_suitable = |group: &Group| {
                self.can_move(group, step) && self.compare_zones(group, step).is_le()
            };
            let index = (search_start..groups.len())
                .chain(0..search_start)
                .find(|index| groups.get(*index).is_some_and(is_suitable))?;
            Some((index, step))
        })
    }

    fn can_move(&self, group: &Group, step: Move) -> bool {
        group.voters.contains(&step.from)
            && !group.voters.contains(&step.to)
            && !self.pinned.contains(&(group.id, step.from))
    }

    /// Compares the number of other voters in the replica's new zone with that in its old zone.
    fn compare_zones(&self, group: &Group, step: Move) -> Ordering {
        let mut others = group.voters.clone();
        others.retain(|voter| *voter != step.from);
        let before = self.zones.count_sharing(step.from, &others);
        self.zones.count_sharing(step.to, &others).cmp(&before)
    }

    fn apply(&mut self, group: &mut Group, step: Move) {
        group.voters.retain(|voter| *voter != step.from);
        group.voters.push(step.to);
        self.counts.entry(step.from).and_modify(|count| *count -= 1);
        self.counts.entry(step.to).and_modify(|count| *count += 1);
        self.has_moved = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(id: u64, voters: &[NodeId]) -> Group {
        Group {
            id,
            founders: Vec::new(),
            voters: voters.to_vec(),
        }
    }

    /// Balances ten groups from the first three nodes, and returns each node's number of replicas.
    fn balanced_counts(nodes: &[NodeId], zones: &Zones) -> Vec<usize> {
        let mut groups: Vec<_> = (0..10).map(|id| group(id, &[1, 2, 3])).collect();
        assert!(balance(&mut groups, nodes, zones, &[]));
        assert!(!balance(&mut groups, nodes, zones, &[]));
        for Group { voters, .. } in &groups {
            assert!(
                voters
                    .iter()
                    .all(|id| zones.count_sharing(*id, voters) == 0)
            );
        }
        let counts = count_per_node(nodes, groups.iter().flat_map(|group| &group.voters));
        counts.into_values().collect()
    }

    #[test]
    fn a_pinned_replica_stays() {
        let zones = Zones::default();
        let mut groups = [1, 2].map(|id| group(id, &[1]));
        assert!(!balance(&mut groups, &[1, 2], &zones, &[(1, 1), (2, 1)]));
        assert!(balance(&mut groups, &[1, 2], &zones, &[(1, 1)]));
        assert_eq!(groups.map(|group| group.voters), [[1], [2]]);
    }

    #[test]
    fn replicas_spread_to_new_nodes_once() {
        assert_eq!(balanced_counts(&[1, 2, 3, 4, 5], &Zones::default()), [6; 5]);
    }

    #[test]
    fn distinct_zones_come_before_equal_numbers_of_replicas() {
        let zones: Zones = (1..).zip("aabbc".chars().map(String::from)).collect();
        assert_eq!(balanced_counts(&[1, 2, 3, 4, 5], &zones), [5, 5, 5, 5, 10]);
    }
}
