//! The zones of a cluster's members, and the choice of the catalog's voters among them.
//!
//! A *zone* is a set of nodes that can fail together. A node without a zone shares one with no
//! other node.

use std::collections::BTreeMap;

use menzil_cluster::NodeId;

/// The most voters in the Raft group of the catalog.
const CATALOG_VOTERS_MAX: usize = 5;
/// The fewest voters that keep a majority after a failure.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// The zone of each node that has one.
#[derive(Default)]
pub(crate) struct Zones(BTreeMap<NodeId, String>);

impl Zones {
    /// Counts the voters, other than `node` itself, that are in the zone of `node`.
    pub(crate) fn count_sharing(&self, node: NodeId, voters: &[NodeId]) -> usize {
        let Some(zone) = self.0.get(&node) else {
            return 0;
        };
        voters
            .iter()
            .filter(|voter| **voter != node && self.0.get(*voter) == Some(zone))
            .count()
    }

    /// Chooses the catalog's voters from each zone in turn, and otherwise in the order of
    /// `candidates`. It chooses three if only that number survives the loss of any zone.
    pub(super) fn choose_catalog_voters(&self, candidates: &[NodeId]) -> Vec<NodeId> {
        let mut voters = Vec::new();
        for _ in 0..CATALOG_VOTERS_MAX {
            let next = candidates
                .iter()
                .copied()
                .filter(|node| !voters.contains(node))
                .min_by_key(|node| self.count_sharing(*node, &voters));
            voters.extend(next);
        }
        if !self.survives_zone_loss(&voters)
            && let Some(fewer) = voters.get(..REDUNDANT_VOTERS_MIN)
            && self.survives_zone_loss(fewer)
        {
            return fewer.to_vec();
        }
        voters
    }

    fn survives_zone_loss(&self, voters: &[NodeId]) -> bool {
        voters.iter().all(|voter| {
            let lost = 1 + self.count_sharing(*voter, voters);
            2 * lost < voters.len()
        })
    }
}

impl FromIterator<(NodeId, String)> for Zones {
    fn from_iter<I: IntoIterator<Item = (NodeId, String)>>(zones: I) -> Self {
        Self(zones.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the zone of one node, and `-` is a node without a zone.
    fn catalog_voters(layout: &str) -> Vec<NodeId> {
        let nodes = (1..).zip(layout.chars().map(String::from));
        let zones: Zones = nodes.clone().filter(|(_, zone)| zone != "-").collect();
        zones.choose_catalog_voters(&nodes.map(|(id, _)| id).collect::<Vec<_>>())
    }

    #[test]
    fn the_first_five_nodes_vote_unless_their_zones_differ() {
        assert_eq!(catalog_voters("--"), [1, 2]);
        assert_eq!(catalog_voters("----"), [1, 2, 3, 4]);
        assert_eq!(catalog_voters("------"), [1, 2, 3, 4, 5]);
        assert_eq!(catalog_voters("aaaaaa"), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn none_of_three_zones_has_half_of_the_voters() {
        assert_eq!(catalog_voters("aaabbbccc"), [1, 4, 7, 2, 5]);
        assert_eq!(catalog_voters("aaaabc"), [1, 5, 6]);
        assert_eq!(catalog_voters("aabc"), [1, 3, 4]);
    }
}
