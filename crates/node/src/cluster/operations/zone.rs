//! Copies this node's setting `cluster_zone` to its entry in the catalog.
//!
//! Invariant: a zone is stored only once every member understands it, because all members must
//! derive the same voters from the catalog.

use std::sync::Arc;

use menzil_base::log;
use menzil_model::Name;

use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::feature_level::RELEASE_0_4;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::cluster::{Member, node_key};
use crate::metadata::changes::change_catalog;

/// Stores the zone if the catalog has another. After a failure, the next call tries again.
pub(super) async fn update(node: &Arc<Node>) {
    let is_due = node.cluster.as_ref().is_some_and(|cluster| {
        changed_member(node, cluster, &node.catalog.read()).is_some()
            && cluster.catalog_leader().is_ok()
    });
    if is_due {
        let node = Arc::clone(node);
        let _ = tokio::task::spawn_blocking(move || store(&node)).await;
    }
}

fn store(node: &Node) {
    let Some(cluster) = &node.cluster else { return };
    let stored = change_catalog(node, &Name::from("menzil"), |draft| {
        if let Some(member) = changed_member(node, cluster, &draft.catalog) {
            draft.catalog.members.set(node_key(member.peer.id), member);
        }
        Ok(())
    });
    if stored.is_ok() {
        let zone = &node.settings.cluster_zone;
        log::info("stored this node's zone in the catalog", &[("zone", zone)]);
    }
}

/// Returns this node's entry with the configured zone, or `None` if there is nothing to store.
fn changed_member(node: &Node, cluster: &Cluster, catalog: &Catalog) -> Option<Member> {
    let member = catalog.member(cluster.local_id())?;
    let zone = node.settings.cluster_zone.as_str();
    let is_current = member.zone.as_deref().unwrap_or_default() == zone;
    if is_current || catalog.cluster_entry().feature_level < RELEASE_0_4 {
        return None;
    }
    Some(Member {
        zone: (!zone.is_empty()).then(|| zone.to_owned()),
        ..member.clone()
    })
}
