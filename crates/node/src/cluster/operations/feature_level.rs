//! The feature level: the newest version of the cluster protocol that all members speak.
//!
//! Invariant: it never falls, and a node writes nothing that a lower level could not read.

use crate::cluster::state::Cluster;
use crate::metadata::catalog::Catalog;

/// Returns a higher level if every member is running and supports it. A stopped node prevents that,
/// because it may come back with any release.
pub(super) fn next_supported(catalog: &Catalog, cluster: &Cluster) -> Option<u32> {
    let view = cluster.view();
    let levels = catalog.members.iter().map(|(_, member)| {
        if !view.live_nodes.contains(&member.peer.id) {
            return 0;
        }
        cluster
            .peers
            .version_of(member.peer.id)
            .map_or(0, |version| version.protocol_max)
    });
    let current = catalog.cluster_entry().feature_level;
    levels.min().filter(|level| *level > current)
}

/// Raises the catalog's feature level if possible, and returns the new level.
pub(super) fn raise(catalog: &mut Catalog, cluster: &Cluster) -> Option<u32> {
    let level = next_supported(catalog, cluster)?;
    let mut entry = catalog.cluster_entry();
    entry.feature_level = level;
    // The cluster's entry is the only one in its table, so its key is empty.
    catalog.cluster.set([], entry);
    Some(level)
}
