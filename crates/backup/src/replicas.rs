//! Chooses which member's backup provides each replica of a cluster.
//!
//! As in an election, the replica with the highest term and index has every committed entry that
//! the others have. A removed node counts only if no member has the group.

use std::collections::{BTreeMap, BTreeSet};

use menzil_cluster::GroupId;

use crate::format::ClusterState;

const CATALOG: u64 = GroupId::CATALOG.0;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The place of the backup that is restored whole.
    pub(crate) primary: usize,
    /// The groups that other backups replace or add.
    pub(crate) imports: BTreeMap<usize, Vec<u64>>,
    /// The virtual hosts that no backup has.
    pub(crate) lost: Vec<String>,
}

/// The state with the most recent catalog.
pub(crate) fn newest_catalog<'a>(states: &[&'a ClusterState]) -> Option<&'a ClusterState> {
    states
        .iter()
        .copied()
        .max_by_key(|state| state.replicas.get(&CATALOG))
}

/// Uses as few backups as it can. The one that is `forced` keeps all its replicas.
pub(crate) fn plan(states: &[&ClusterState], forced: Option<usize>) -> Plan {
    let own = forced.and_then(|at| states.get(at).copied());
    let Some(catalog) = own.or_else(|| newest_catalog(states)) else {
        return Plan::default();
    };
    let rank = |at: usize, group: u64| {
        let state = states.get(at)?;
        let is_member = catalog.members.contains(&state.member);
        Some((forced == Some(at), is_member, state.replicas.get(&group)?))
    };
    let best = |group| (0..states.len()).filter_map(|at| rank(at, group)).max();
    let groups = catalog.groups.keys().copied().chain([CATALOG]);
    let mut left: BTreeSet<u64> = groups.filter(|group| best(*group).is_some()).collect();
    let lost = catalog
        .groups
        .iter()
        .filter(|one| !left.contains(one.0))
        .map(|(_, name)| name.clone())
        .collect();
    let mut primary = forced;
    let mut imports = BTreeMap::new();
    while !left.is_empty() {
        let won = |at| {
            left.iter()
                .copied()
                .filter(move |group| rank(at, *group) == best(*group))
        };
        // The catalog is the cheapest to import.
        let worth = |at: &usize| {
            won(*at)
                .map(|one| 2 - usize::from(one == CATALOG))
                .sum::<usize>()
        };
        let at = (0..states.len())
            .rev()
            .max_by_key(worth)
            .unwrap_or_default();
        let groups: Vec<u64> = won(at).collect();
        left.retain(|group| !groups.contains(group));
        if *primary.get_or_insert(at) != at {
            imports.insert(at, groups);
        }
    }
    Plan {
        primary: primary.unwrap_or_default(),
        imports,
        lost,
    }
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
            lost: vec!["v3".to_owned()],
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
