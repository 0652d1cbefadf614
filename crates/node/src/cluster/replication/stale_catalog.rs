//! Stops serving virtual hosts while this node may have missed a change of users or permissions.
//!
//! A virtual host can keep its majority while its leader cannot reach the catalog's leader. Ending
//! the leadership stops everything that acts on its shard: connections, links and ingest rules.
//! [`super::leadership`] starts no shard until the catalog is current again.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::GroupId;

use super::catalog_contact::SILENCE_MS_MAX;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::feature_level;

const SERVICE: &str = "catalog-is-current";
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// For how many checks in a row the node may be unable to apply a catalog that it has received, as
/// when a shard is stuck: one minute.
const UNAPPLIED_CHECKS_MAX: u64 = 120;
/// The time beyond the node timeout that the catalog gets to elect a leader after a pause, which may
/// have hit all nodes.
const ELECTION_GRACE_MS: u64 = 4000;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Gives up this node's leaderships whenever its catalog is stale, until the server stops.
pub(super) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let shared_node = Arc::clone(&node);
    // Tell other nodes whether this one could take over their groups.
    cluster.peers.answer(SERVICE, move |_, (): ()| {
        let is_current = |cluster: &Cluster| cluster.engine().is_up_to_date(GroupId::CATALOG);
        let can_take_over = !shared_node.maintenance.is_draining()
            && shared_node.cluster.as_ref().is_some_and(is_current);
        std::future::ready(can_take_over)
    });

    let mut failed_checks = 0;
    let mut previous_check_ms = node.clock.uptime_ms();
    let mut grace_ends_ms = 0;
    while let Some(_round) = node.wait_for_next_run(CHECK_EVERY).await {
        let now_ms = node.clock.uptime_ms();
        let was_paused = now_ms > previous_check_ms + SILENCE_MS_MAX;
        previous_check_ms = now_ms;
        if was_paused {
            grace_ends_ms = now_ms + node.settings.cluster_node_timeout_ms + ELECTION_GRACE_MS;
        }
        let Err(reason) = cluster.check_catalog_current(now_ms) else {
            failed_checks = 0;
            continue;
        };
        failed_checks += 1;
        // The check also fails just after a pause of this process, or while a large change applies.
        let may_become_current = (now_ms < grace_ends_ms
            && !serves_without_catalog_majority(cluster))
            || cluster.engine().is_up_to_date(GroupId::CATALOG);
        if failed_checks <= UNAPPLIED_CHECKS_MAX && may_become_current {
            continue;
        }
        let is_serving = node
            .shards
            .all()
            .any(|shard| !shard.commit_progress.has_ended());
        if is_serving {
            log::warn(
                "closing all virtual hosts on this node until it has the current users and \
                 permissions; check its connection to the other nodes",
                &[("why", &reason.to_string())],
            );
            cluster.engine().resign();
        }
        // `resign` stops the shards, but this node remains Raft's leader until it transfers.
        if node.has_feature_level(feature_level::RELEASE_0_3) {
            transfer_leaderships(cluster).await;
        }
    }
}

/// Whether this node reaches a majority of a group that it leads, but not of the catalog. Its
/// clients could then work with old permissions while it waited for an election.
fn serves_without_catalog_majority(cluster: &Cluster) -> bool {
    let view = cluster.view();
    let is_alive = |id| view.live_nodes.contains(&id);
    let catalog = cluster.engine().status(GroupId::CATALOG);
    !catalog.is_some_and(|status| status.members.has_quorum(is_alive))
        && view
            .claims
            .values()
            .any(|claim| claim.leader == cluster.local_id() && claim.members.has_quorum(is_alive))
}

/// Gives each group that this node leads to a voter that has the current catalog.
async fn transfer_leaderships(cluster: &Cluster) {
    let view = cluster.view();
    let claims: Vec<_> = view
        .claims
        .values()
        .filter(|claim| claim.leader == cluster.local_id())
        .collect();
    if claims.is_empty() {
        return;
    }
    let answers = cluster
        .query_nodes::<bool>(&view.live_nodes, SERVICE, &(), ANSWER_TIMEOUT)
        .await;
    for claim in claims {
        for voter in &claim.members.voters {
            let is_current = answers.get(voter) == Some(&true);
            if is_current && cluster.engine().transfer_leadership(claim.group, *voter) {
                break;
            }
        }
    }
}
