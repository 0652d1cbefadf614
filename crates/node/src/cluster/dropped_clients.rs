//! Asks the leaders which of this node's waiting clients they have dropped.
//!
//! A client is *stranded* if its tunnel no longer reaches a leader, so that only an offer can
//! continue it. No offer comes if some leader has removed the client's record meanwhile.
//!
//! Invariant: a client counts as dropped only if a leader of its own or a later term has no record
//! of it, and that state is committed. No leader can then resume it.

use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, NodeId};
use menzil_core::resume::ClientId;
use menzil_model::Name;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::state::{Cluster, StrandedClient};
use crate::driver::Node;
use crate::feature_level;

/// The answer lists the numbers of the dropped clients, or is `None` if the node cannot tell.
const SERVICE: &str = "dropped-clients";
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// This bounds the time for which a request locks the shard.
const CLIENTS_PER_REQUEST: usize = 4096;

#[derive(Serialize, Deserialize)]
struct Request {
    group: u64,
    clients: Vec<StrandedClient>,
}

/// Answers the requests of other nodes, and sends those of this node until it stops.
pub(crate) async fn run(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let shared_node = Arc::clone(&node);
    cluster.peers.answer(SERVICE, move |entry_node, request| {
        answer(Arc::clone(&shared_node), entry_node, request)
    });
    while node
        .until_stopped(query_leaders(&node, cluster))
        .await
        .is_some()
    {}
}

/// Waits for one interval, and asks about the virtual hosts in which no client has resumed in it.
async fn query_leaders(node: &Arc<Node>, cluster: &Cluster) {
    let since_ms = node.clock.now_ms();
    sleep(QUERY_INTERVAL).await;
    if !node.has_feature_level(feature_level::RELEASE_0_4) {
        return;
    }
    for vhost in cluster.relays.stalled_vhosts(since_ms) {
        query_leader(node, cluster, &vhost).await;
    }
}

async fn query_leader(node: &Arc<Node>, cluster: &Cluster, vhost: &Name) -> Option<()> {
    let group = cluster.group_of(vhost.as_bytes())?;
    let leader = cluster.leader_of(vhost.as_bytes()).ok()?;
    let stranded = cluster.relays.stranded_clients(vhost);
    for clients in stranded.chunks(CLIENTS_PER_REQUEST) {
        let request = Request {
            group: group.0,
            clients: clients.to_vec(),
        };
        let dropped = if leader == cluster.local_id() {
            answer(Arc::clone(node), leader, request).await
        } else {
            cluster
                .query_nodes::<Option<Vec<u64>>>(&[leader], SERVICE, &request, ANSWER_TIMEOUT)
                .await
                .remove(&leader)?
        };
        cluster.relays.mark_dropped(&dropped?);
    }
    Some(())
}

async fn answer(node: Arc<Node>, entry_node: NodeId, request: Request) -> Option<Vec<u64>> {
    timeout(ANSWER_TIMEOUT, list_dropped(&node, entry_node, request))
        .await
        .ok()?
}

async fn list_dropped(node: &Node, entry_node: NodeId, request: Request) -> Option<Vec<u64>> {
    let driver = node.shards.get_by_group(GroupId(request.group))?;
    let leadership = driver.commit_progress.leadership()?;
    // The restoration tells an idle client why it was closed, such as after a takeover.
    if driver.detached_count() > 0 {
        return None;
    }
    let mut numbers: Vec<u64> = request
        .clients
        .iter()
        .filter(|client| client.term <= leadership.term)
        .map(|client| client.number)
        .collect();
    let shared_driver = Arc::clone(&driver);
    let lookup = spawn_blocking(move || {
        shared_driver.inspect(|shard| {
            numbers.retain(|&number| {
                shard.has_dropped_client(ClientId {
                    node: entry_node,
                    number,
                })
            });
        });
        numbers
    });
    let dropped = lookup.await.ok()?;
    // What the shard does after its log is closed does not reach the next leader.
    if leadership.is_log_closed() {
        return None;
    }
    if !dropped.is_empty() {
        node.log.sync(&driver.commit_progress).await.ok()?;
        // A client that was offered and then closed must first get that offer and its output.
        node.cluster.as_ref()?.trunks.flush_node(entry_node).await;
    }
    Some(dropped)
}
