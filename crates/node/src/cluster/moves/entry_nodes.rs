//! Finds the entry nodes that do not answer the old leader or the successor of a move.
//!
//! The clients of such a node cannot take part in the move. They would lose the output that is on
//! its way to them, and the next leader could abandon them before their node returns.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, NodeId};
use tokio::time::timeout;

use super::closing::run_blocking;
use super::progress::CHECK_INTERVAL;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

/// With the default node timeout, a silent node has lost its trunks and clients before this time.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// A forced move waits less, because a stop has limited time. This includes the delay with which
/// TCP retransmits after a gap of 5 seconds.
pub(super) const FORCED_ANSWER_TIMEOUT: Duration = Duration::from_secs(7);

/// A request lists nodes, and the answer lists those that the receiver does not reach.
const SERVICE: &str = "unreached-nodes";
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until each entry node of the shard's clients has answered or has lost its trunks. Returns
/// a node that has done neither by the time that `should_wait` returns false.
pub(super) async fn find_silent(
    cluster: &Cluster,
    shard: &Arc<ShardDriver>,
    should_wait: impl Fn() -> bool,
) -> Option<NodeId> {
    for entry_node in run_blocking(shard, ShardDriver::entry_nodes).await {
        let mut answer = pin!(cluster.trunks.flush_node(entry_node));
        while timeout(CHECK_INTERVAL, &mut answer).await.is_err() {
            if !should_wait() {
                return Some(entry_node);
            }
        }
    }
    None
}

/// Returns an entry node that has a trunk to this node, but that the successor does not reach. A
/// successor of release 0.3.0 does not answer, and is assumed to reach all.
pub(super) async fn find_unreached(
    cluster: &Cluster,
    shard: &Arc<ShardDriver>,
    successor: NodeId,
) -> Option<NodeId> {
    let mut entry_nodes = run_blocking(shard, ShardDriver::entry_nodes).await;
    entry_nodes.retain(|id| ![successor, cluster.local_id()].contains(id));
    if entry_nodes.is_empty() {
        return None;
    }
    let mut answers = cluster
        .query_nodes::<Vec<NodeId>>(&[successor], SERVICE, &entry_nodes, ANSWER_TIMEOUT)
        .await;
    answers
        .remove(&successor)?
        .into_iter()
        .find(|id| cluster.trunks.try_open(*id).is_some())
}

/// Whether the successor does not reach an entry node that answers this node and is no voter.
/// If that node is a voter, it is the alternative, and has the same broken link.
pub(super) async fn is_cut_off(
    cluster: &Cluster,
    shard: &Arc<ShardDriver>,
    group: GroupId,
    successor: NodeId,
) -> bool {
    let is_voter = |id| {
        cluster
            .view()
            .claims
            .get(&group)
            .is_none_or(|claim| claim.members.voters.contains(&id))
    };
    match find_unreached(cluster, shard, successor).await {
        Some(entry_node) => !is_voter(entry_node) && reaches(cluster, entry_node).await,
        None => false,
    }
}

/// Registers the service that answers [`find_unreached`].
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.answer(SERVICE, move |_, targets| {
        list_unreached(Arc::clone(&node), targets)
    });
}

async fn list_unreached(node: Arc<Node>, targets: BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut unreached = Vec::new();
    for target in targets {
        if let Some(cluster) = &node.cluster
            && !reaches(cluster, target).await
        {
            unreached.push(target);
        }
    }
    unreached
}

async fn reaches(cluster: &Cluster, target: NodeId) -> bool {
    let is_alive = cluster.view().live_nodes.contains(&target);
    is_alive
        && timeout(PING_TIMEOUT, cluster.trunks.flush_node(target))
            .await
            .is_ok()
        && cluster.trunks.try_open(target).is_some()
}
