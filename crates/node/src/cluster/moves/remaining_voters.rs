//! Delays a stop by a signal while a virtual host needs this node's vote, and another voter could
//! soon take its place. A leader that cannot commit gives way, which loses its transient messages.

use menzil_base::log;
use menzil_cluster::{Claim, GroupId, NodeId};
use tokio::time::{Instant, sleep};

use super::progress::CHECK_INTERVAL;
use super::succession::PATIENCE;
use crate::cluster::state::Cluster;

/// Waits while the other voters catch up. Those that are silent or lack disk space get only
/// [`PATIENCE`]. The caller limits the total time.
pub(super) async fn wait_for_catch_up(cluster: &Cluster) {
    let started_at = Instant::now();
    let may_catch_up = |id| {
        let is_alive = cluster.view().live_nodes.contains(&id);
        !cluster.peers.is_port_closed(id)
            && (started_at.elapsed() < PATIENCE
                || (is_alive && cluster.engine().has_disk_space(id)))
    };
    let mut has_logged = false;
    while is_vote_needed(cluster, may_catch_up) {
        if !has_logged {
            has_logged = true;
            log::info("waiting for another voter to catch up before stopping", &[]);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn is_vote_needed(cluster: &Cluster, may_catch_up: impl Fn(NodeId) -> bool) -> bool {
    let local_id = cluster.local_id();
    let view = cluster.view();
    let needs_vote = |claim: &Claim| {
        let is_current = |id| view.live_nodes.contains(&id) && !claim.lagging_members.contains(&id);
        let members = &claim.members;
        claim.group != GroupId::CATALOG
            && claim.leader != local_id
            && is_current(claim.leader)
            && members.voters.contains(&local_id)
            && !members.has_quorum(|id| id != local_id && is_current(id))
            && members.has_quorum(|id| id != local_id && (is_current(id) || may_catch_up(id)))
    };
    view.claims.values().any(needs_vote)
}
