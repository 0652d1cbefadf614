//! The feature level: the newest version of the cluster protocol that all members speak.
//!
//! Invariant: it never falls, and a node writes nothing that a lower level could not read.

use crate::cluster::state::Cluster;
use crate::metadata::catalog::Catalog;

/// A higher level, if every member is running and supports it. A stopped node may come back with
/// any release.
pub(super) fn next(catalog: &Catalog, cluster: &Cluster) -> Option<u32> {
    let view = cluster.view();
    let levels = catalog.members.iter().map(|(_, member)| {
        cluster
            .peers
            .version_of(member.peer.id)
            .filter(|_| view.alive.contains(&member.peer.id))
            .map_or(0, |version| version.protocol_max)
    });
    let current = catalog.cluster_entry().feature_level;
    levels.min().filter(|level| *level > current)
}

/// Returns the new level.
pub(super) fn raise(catalog: &mut Catalog, cluster: &Cluster) -> Option<u32> {
    let level = next(catalog, cluster)?;
    let mut entry = catalog.cluster_entry();
    entry.feature_level = level;
    catalog.cluster.set([], entry);
    Some(level)
}
