//! Gets the old leader's copy of a handoff to a node that is elected in place of the successor.
//!
//! Invariant: a promotion waits only while a reachable node has or is making the handoff for the
//! previous term.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use menzil_base::log;
use menzil_cluster::{GroupId, Leadership, NodeId};
use menzil_peers::PeerStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::progress::unless_stalled_for;
use super::promotion::PROMOTION_TIMEOUT;
use super::transport::{self, Refusal, Successor};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::ShardState;
use crate::feature_level;

const FIND_SERVICE: &str = "find-handoff";
const SEND_SERVICE: &str = "send-handoff";
const FIND_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Marks a handoff as being made. Promotions that need it wait until this guard is dropped.
pub(super) struct PendingExport<'a> {
    node: &'a Node,
    key: (GroupId, u64),
}

impl<'a> PendingExport<'a> {
    pub(super) fn begin(node: &'a Node, leadership: &Leadership) -> Self {
        let key = (leadership.group, leadership.raft_term());
        node.moves.pending_exports.lock().insert(key);
        Self { node, key }
    }
}

impl Drop for PendingExport<'_> {
    fn drop(&mut self) {
        self.node.moves.pending_exports.lock().remove(&self.key);
    }
}

/// Waits until this node has the previous leader's handoff, if there is one. Blocks the thread.
pub(crate) fn retrieve_handoff(node: &Arc<Node>, cluster: &Cluster, leadership: &Leadership) {
    let group = leadership.group;
    let term = leadership.previous_log_end.term;
    let node = Arc::clone(node);
    if is_pending(&node, group, term) {
        cluster.block_on(async move { wait_for_export(&node, group, term).await });
    } else if !is_stored(&node, group, term)
        && node.keeps_connections()
        && node.has_feature_level(feature_level::RELEASE_0_4)
    {
        // Only the previous leader can send a copy. After its crash, no node is asked.
        let mut nodes = cluster.view().live_nodes.clone();
        nodes.retain(|id| {
            leadership
                .previous_leader
                .is_none_or(|leader| leader == *id)
        });
        if nodes.is_empty() {
            return;
        }
        cluster.block_on(async move {
            let _ = node
                .until_stopped(request_copy(&node, &nodes, group, term))
                .await;
        });
    }
}

async fn request_copy(node: &Node, nodes: &[NodeId], group: GroupId, term: u64) {
    let Some(cluster) = &node.cluster else { return };
    let request = (group.0, term);
    let mut answers = cluster
        .query_nodes::<bool>(nodes, FIND_SERVICE, &request, FIND_TIMEOUT)
        .await;
    answers.retain(|_, has_copy| *has_copy);
    for holder in answers.into_keys() {
        let sent = Box::pin(async { ask_to_send(node, cluster, holder, group, term).await.ok() });
        cluster.while_alive(holder, sent).await;
    }
}

/// Completes when the holder closes the connection, which it does after sending. An ordinary call
/// would time out during a large handoff.
async fn ask_to_send(
    node: &Node,
    cluster: &Cluster,
    holder: NodeId,
    group: GroupId,
    term: u64,
) -> io::Result<()> {
    let mut stream = cluster.peers.open(holder, SEND_SERVICE).await?;
    stream.write_u64(group.0).await?;
    stream.write_u64(term).await?;
    stream.flush().await?;
    let progress = || node.moves.progress.load(Ordering::Relaxed);
    unless_stalled_for(PROMOTION_TIMEOUT, progress, stream.read_u8())
        .await?
        .map(drop)
}

/// Registers the services that answer [`retrieve_handoff`].
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let holder = Arc::clone(node);
    cluster
        .peers
        .answer(FIND_SERVICE, move |_, (group, term): (u64, u64)| {
            let group = GroupId(group);
            std::future::ready(is_pending(&holder, group, term) || is_stored(&holder, group, term))
        });
    let node = Arc::clone(node);
    cluster.peers.serve(SEND_SERVICE, move |to, stream| {
        let node = Arc::clone(&node);
        async move {
            if let Err(refusal) = Box::pin(send_copy(&node, to, Box::new(stream))).await {
                log::warn(
                    "cannot send the transient messages of a virtual host to its new leader",
                    &[("why", &refusal.to_string())],
                );
            }
        }
    });
}

async fn send_copy(node: &Node, to: NodeId, mut request: Box<PeerStream>) -> Result<(), Refusal> {
    let group = GroupId(request.read_u64().await?);
    let term = request.read_u64().await?;
    wait_for_export(node, group, term).await;
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let Some((shard, clients)) = encode_copy(node, group, term) else {
        return Ok(());
    };
    // The limit applies to the estimate, which the handoff may have outgrown.
    let bytes = node
        .settings
        .cluster_move_bytes_max
        .0
        .min(shard.len() as u64);
    // This counts as forced: the leader has already changed, so a refusal would lose the messages.
    let mut successor = Successor::connect(node, cluster, to, group, term, bytes, None).await?;
    successor.finish(node, &shard, &clients).await
}

/// Returns the encoded shard and clients, if this node has made the handoff.
fn encode_copy(node: &Node, group: GroupId, term: u64) -> Option<(Bytes, Vec<u8>)> {
    let handoffs = node.moves.handoffs.lock();
    let handoff = handoffs
        .get(&group)
        .filter(|handoff| handoff.position.term == term)?;
    let ShardState::Encoded(shard) = &handoff.shard else {
        return None;
    };
    let clients = transport::encode_clients(handoff.position, &handoff.clients);
    Some((shard.clone(), clients))
}

async fn wait_for_export(node: &Node, group: GroupId, term: u64) {
    let finished = async {
        while is_pending(node, group, term) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(PROMOTION_TIMEOUT, finished).await;
}

fn is_pending(node: &Node, group: GroupId, term: u64) -> bool {
    node.moves.pending_exports.lock().contains(&(group, term))
}

fn is_stored(node: &Node, group: GroupId, term: u64) -> bool {
    let handoffs = node.moves.handoffs.lock();
    handoffs
        .get(&group)
        .is_some_and(|handoff| handoff.position.term == term)
}
