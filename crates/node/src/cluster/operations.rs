//! What operators do to a running cluster: remove nodes, rebalance, upgrade, back up, and recover a
//! virtual host.
//!
//! Invariant: an operation records the intended state in the catalog, or sends a request to a
//! leader. It can be repeated from any node after an interruption.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions.
//!
//! The *feature level* is the version of the cluster protocol that all members support.

pub mod catch_up;
mod feature_level;
pub mod quorum;
pub mod reachability;
pub mod rebalance;
pub mod recovery;
pub mod removal;
mod zone;

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::GroupId;
use menzil_model::Name;

use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::changes::change_catalog;

/// The last sentence of a refusal to move a leader.
pub const FORCE_ADVICE: &str =
    "Remove the cause or let consumers empty the queues, or use --force to accept that outcome";

const UPKEEP_EVERY: Duration = Duration::from_millis(250);
/// The most virtual hosts that one error or status text lists.
const LISTED_GROUPS_MAX: usize = 10;

/// Registers the services that other nodes call, and starts the periodic task in which each node
/// stores its zone, and the catalog's leader completes removals and raises the feature level.
pub(crate) fn start(node: &Arc<Node>, cluster: &Cluster) {
    catch_up::serve(node, cluster);
    reachability::serve(node, cluster);
    rebalance::serve(node, cluster);
    recovery::serve(node, cluster);
    let node = Arc::clone(node);
    cluster.runtime.spawn(async move {
        while let Some(_round) = node.wait_for_next_run(UPKEEP_EVERY).await {
            if is_upkeep_due(&node) {
                let node = Arc::clone(&node);
                let _ = tokio::task::spawn_blocking(move || run_upkeep(&node)).await;
            }
            zone::update(&node).await;
        }
    });
}

fn is_upkeep_due(node: &Node) -> bool {
    let Some(cluster) = &node.cluster else {
        return false;
    };
    let catalog = node.catalog.read();
    let leads_catalog = cluster.leadership(GroupId::CATALOG).is_some();
    if !leads_catalog {
        return false;
    }
    let has_removable_members = !removal::removable_members(&catalog, &cluster.view()).is_empty();
    has_removable_members || feature_level::next_supported(&catalog, cluster).is_some()
}

/// Completes removals and raises the feature level. After a failure, the next round tries again.
fn run_upkeep(node: &Node) {
    let Some(cluster) = &node.cluster else { return };
    let changed = change_catalog(node, &Name::from("menzil"), |draft| {
        let removed = removal::complete(&mut draft.catalog, &cluster.view());
        Ok((removed, feature_level::raise(&mut draft.catalog, cluster)))
    });
    let Ok((removed, level)) = changed else {
        return;
    };
    for name in removed {
        log::info("removed a node from the cluster", &[("node", &name)]);
    }
    if let Some(level) = level {
        log::info(
            "raised the cluster's feature level",
            &[("level", &u64::from(level))],
        );
    }
}

/// Lists the selected groups, as in `the catalog, vhost '/'`. Returns `None` if there are none.
pub(crate) fn describe_groups(
    catalog: &Catalog,
    is_selected: impl Fn(GroupId) -> bool,
) -> Option<String> {
    let vhosts = catalog
        .groups
        .iter()
        .filter(|(_, group)| is_selected(GroupId(group.id)));
    let mut names = Vec::new();
    if is_selected(GroupId::CATALOG) {
        names.push("the catalog".to_owned());
    }
    names.extend(vhosts.map(|([name], _)| format!("vhost '{name}'")));
    if names.is_empty() {
        return None;
    }

    let omitted = names.len().saturating_sub(LISTED_GROUPS_MAX);
    names.truncate(LISTED_GROUPS_MAX);
    let text = names.join(", ");
    if omitted == 0 {
        Some(text)
    } else {
        Some(format!("{text} and {omitted} more"))
    }
}
