//! Chooses which member's backup provides each replica of a cluster.
//!
//! Each virtual host has a Raft group, and so does the *catalog*, which lists the members and
//! virtual hosts. As in a Raft election, the replica with the highest term and index has every
//! committed entry that the others have. A removed node's replica is used only if no member has the
//! group.
//!
//! One backup, the *primary*, is restored whole. Replicas from other backups are *imported* into
//! it.

use std::collections::{BTreeMap, BTreeSet};

use menzil_cluster::GroupId;

use crate::format::ClusterState;

const CATALOG: u64 = GroupId::CATALOG.0;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The index of the backup that is restored whole.
    pub(crate) primary: usize,
    /// The groups that other backups replace or add, by the index of the backup.
    pub(crate) imports: BTreeMap<usize, Vec<u64>>,
    /// The virtual hosts that no backup has.
    pub(crate) missing_vhosts: Vec<String>,
}

/// Returns the state with the most recent catalog. Each state comes from one node's backup.
pub(crate) fn newest_catalog<'a>(states: &[&'a ClusterState]) -> Option<&'a ClusterState> {
    states
        .iter()
        .copied()
        .max_by_key(|state| state.replicas.get(&CATALOG))
}

/// Whether most replicas of `group` have an unknown end. They may then have committed entries that
/// no other member received. `ends` has each backup's state and whether its end is unknown, newest
/// first.
pub(crate) fn is_majority_unknown(
    ends: &[(&ClusterState, bool)],
    catalog: &ClusterState,
    group: u64,
) -> bool {
    let mut members = BTreeMap::new();
    for (state, is_unknown) in ends {
        if state.id == catalog.id
            && catalog.members.contains(&state.member)
            && state.replicas.contains_key(&group)
        {
            members.entry(state.member).or_insert(*is_unknown);
        }
    }
    2 * members.values().filter(|is_unknown| **is_unknown).count() > members.len()
}

/// Assigns each group to a backup, preferring to use few backups. `forced` is the index of a backup
/// that the user has named. Its replicas are used even if other backups have newer ones.
pub(crate) fn plan(states: &[&ClusterState], forced: Option<usize>) -> Plan {
    let forced_state = forced.and_then(|index| states.get(index).copied());
    let Some(catalog) = forced_state.or_else(|| newest_catalog(states)) else {
        return Plan::default();
    };
    let candidates = Candidates {
        states,
        catalog,
        forced,
    };

    let groups = catalog.groups.keys().copied().chain([CATALOG]);
    let mut unassigned: BTreeSet<u64> = groups
        .filter(|group| candidates.best_rank(*group).is_some())
        .collect();
    let missing_vhosts = catalog
        .groups
        .iter()
        .filter(|(group, _)| !unassigned.contains(group))
        .map(|(_, name)| name.clone())
        .collect();
    let mut primary = forced;
    let mut imports = BTreeMap::new();
    while !unassigned.is_empty() {
        // Choose the backup that provides the largest share of the remaining groups, measured by
        // import cost. Unless a backup is forced, the first choice becomes the primary, whose
        // groups need no import. `max_by_key` returns the last maximum, so the reversal makes the
        // lowest index win a tie.
        let index = (0..states.len())
            .rev()
            .max_by_key(|index| import_cost(&candidates.best_groups(*index, &unassigned)))
            .unwrap_or_default();
        let groups = candidates.best_groups(index, &unassigned);
        unassigned.retain(|group| !groups.contains(group));
        if primary.is_none() {
            primary = Some(index);
        } else if primary != Some(index) {
            imports.insert(index, groups);
        }
    }

    Plan {
        primary: primary.unwrap_or_default(),
        imports,
        missing_vhosts,
    }
}

/// The backups among which a plan chooses.
struct Candidates<'a> {
    states: &'a [&'a ClusterState],
    catalog: &'a ClusterState,
    forced: Option<usize>,
}

/// The preference for a replica. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_forced: bool,
    is_member: bool,
    term_and_index: (u64, u64),
}

impl Candidates<'_> {
    /// Ranks a backup's replica of `group`. Returns `None` if the backup has no such replica.
    fn rank(&self, index: usize, group: u64) -> Option<Rank> {
        let state = self.states.get(index)?;
        Some(Rank {
            is_forced: self.forced == Some(index),
            is_member: self.catalog.members.contains(&state.member),
            term_and_index: *state.replicas.get(&group)?,
        })
    }

    fn best_rank(&self, group: u64) -> Option<Rank> {
        (0..self.states.len())
            .filter_map(|index| self.rank(index, group))
            .max()
    }

    /// Returns the groups in `groups` for which no backup has a better replica than the backup at
    /// `index` has.
    fn best_groups(&self, index: usize, groups: &BTreeSet<u64>) -> Vec<u64> {
        groups
            .iter()
            .copied()
            .filter(|group| self.rank(index, *group) == self.best_rank(*group))
            .collect()
    }
}

/// Estimates the relative cost of importing these groups. The catalog is the cheapest.
fn import_cost(groups: &[u64]) -> usize {
    groups
        .iter()
        .map(|group| if *group == CATALOG { 1 } else { 2 })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(member: u64, replicas: &[(u64, (u64, u64))]) -> ClusterState {
        ClusterState {
            member,
            members: [1, 2, 3].into(),
            groups: (1..=3).map(|group| (group, format!("v{group}"))).collect(),
            replicas: replicas.iter().copied().collect(),
            ..ClusterState::default()
        }
    }

    #[test]
    fn each_group_comes_from_its_most_recent_replica_on_a_member() {
        let deposed = state(1, &[(0, (1, 9)), (1, (1, 50))]);
        let leader = state(2, &[(0, (1, 8)), (1, (2, 40)), (7, (1, 1))]);
        let other = state(3, &[(0, (1, 9)), (2, (1, 5))]);
        let removed = state(4, &[(0, (1, 2)), (1, (9, 99))]);
        let states = [&deposed, &leader, &other, &removed];
        let expected = Plan {
            primary: 2,
            imports: [(1, vec![1])].into(),
            missing_vhosts: vec!["v3".to_owned()],
        };
        assert_eq!(plan(&states, None), expected);
        assert_eq!(plan(&states, Some(0)).imports, [(2, vec![2])].into());
    }

    #[test]
    fn equal_backups_need_only_the_first() {
        let states = [1, 2, 3].map(|member| state(member, &[(0, (1, 9)), (1, (1, 5))]));
        let chosen = plan(&states.each_ref(), None);
        assert_eq!((chosen.primary, chosen.imports.len()), (0, 0));
    }
}
