//! Sends and receives snapshots, a few at a time, each on a connection of its own.
//!
//! A snapshot is a copy of a replica for a node that cannot catch up from the Raft log. It is sent
//! in *pieces*, one in each frame.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fmt, io};

use menzil_base::fatal::stop_node;
use menzil_base::log;
use menzil_cluster::{GroupId, NodeId, SnapshotError, SnapshotReceiver, SnapshotSender};
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::space;
use crate::cluster::state::Cluster;
use crate::driver::{Node, checkpointer, fetcher};

const SERVICE: &str = "snapshot";
const PIECE_BYTES_MAX: usize = 600 << 20;
/// How long either side waits for the other to take or send a piece.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Limits how many snapshots of virtual hosts are sent at once. The catalog needs no permit.
static SEND_PERMITS: Semaphore = Semaphore::const_new(2);

/// Spawns the task that sends a snapshot of `group` to the node `to`.
pub(super) fn start(node: &Arc<Node>, cluster: &Cluster, group: GroupId, to: NodeId) {
    let node = Arc::clone(node);
    cluster.runtime.spawn(async move {
        let Some(cluster) = &node.cluster else { return };
        let _permit = match group {
            GroupId::CATALOG => None,
            _ => Some(SEND_PERMITS.acquire().await),
        };
        if !space::check_space_for_snapshot(&node, cluster, group, to).await {
            // The receiver lacks disk space, so report the snapshot as not sent.
            return cluster.engine().end_snapshot(group, to, false);
        }
        node.alarms.snapshot_count.fetch_add(1, Ordering::Relaxed);
        let sent = send(&node, cluster, group, to).await;
        node.alarms.snapshot_count.fetch_sub(1, Ordering::Relaxed);
        cluster.engine().end_snapshot(group, to, sent.is_ok());
        let (group_name, node_name) = space::group_and_node_names(&node, group, to);
        match sent {
            Ok(bytes) => log::info(
                "snapshot sent",
                &[("of", &group_name), ("node", &node_name), ("bytes", &bytes)],
            ),
            Err(reason) => log::warn(
                "cannot send a snapshot; it will be retried",
                &[
                    ("of", &group_name),
                    ("node", &node_name),
                    ("why", &reason.to_string()),
                ],
            ),
        }
    });
}

/// Sends a snapshot, and returns its size.
async fn send(
    node: &Arc<Node>,
    cluster: &Cluster,
    group: GroupId,
    to: NodeId,
) -> Result<usize, TransferError> {
    if !cluster.view().live_nodes.contains(&to) {
        return Err(TransferError::Unreachable);
    }
    let shared_node = Arc::clone(node);
    let mut sender = spawn_blocking(move || open_snapshot(&shared_node, group)).await??;
    let mut stream = cluster.peers.open(to, SERVICE).await?;
    let mut bytes = 0;
    loop {
        cluster.engine().check_snapshot_source(group, &sender)?;
        let shared_node = Arc::clone(node);
        // Reading blocks, so `sender` moves to a blocking task and is returned with the piece.
        let (returned, piece) = spawn_blocking(move || {
            let mut fetch_copy = |fact| fetcher::read_from_replicas(&shared_node, group, fact);
            let piece = sender.next_piece(&shared_node.journal, &mut fetch_copy);
            piece.map(|piece| (sender, piece))
        })
        .await??;
        let Some(piece) = piece else { break };
        sender = returned;
        bytes += piece.len();
        let written = timeout(TIMEOUT, write_frame(&mut stream, &piece));
        written.await??;
    }

    // The receiver confirms the snapshot with an empty frame.
    timeout(TIMEOUT, read_frame(&mut stream, 0)).await??;
    Ok(bytes)
}

/// Brings the replica's checkpoint up to date, and opens it as a snapshot.
fn open_snapshot(node: &Node, group: GroupId) -> Result<SnapshotSender, TransferError> {
    let cluster = node.cluster.as_ref().ok_or(TransferError::NotLeader)?;
    let _storage = cluster.storage_lock.lock();
    let source = cluster
        .engine()
        .snapshot_source(group)
        .ok_or(TransferError::NotLeader)?;
    checkpointer::checkpoint_replica(node, cluster, group).map_err(TransferError::Checkpoint)?;
    Ok(SnapshotSender::open(
        &node.journal,
        source,
        &node.shards.settings,
    )?)
}

pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    space::serve(node, cluster);
    let node = Arc::clone(node);
    cluster.peers.serve(SERVICE, move |_, stream| {
        let node = Arc::clone(&node);
        async move {
            if let Err(reason) = receive(node, stream).await {
                log::warn("cannot receive a snapshot", &[("why", &reason.to_string())]);
            }
        }
    });
}

/// Frees the disk space of a snapshot that does not complete, however its task ends.
struct ReceiveGuard {
    node: Arc<Node>,
    incoming: Option<SnapshotReceiver>,
}

async fn receive(node: Arc<Node>, mut stream: PeerStream) -> Result<(), TransferError> {
    let incoming = node
        .cluster
        .as_ref()
        .map(|cluster| cluster.engine().begin_snapshot());
    let mut guard = ReceiveGuard { node, incoming };
    while guard.incoming.is_some() {
        let piece = timeout(TIMEOUT, read_frame(&mut stream, PIECE_BYTES_MAX)).await??;
        let added = spawn_blocking(move || guard.add_piece(&piece).map(|()| guard));
        guard = added.await??;
    }
    write_frame(&mut stream, &[]).await?;
    Ok(())
}

impl ReceiveGuard {
    /// Stores one piece. After the last piece, installs the snapshot and clears `incoming`.
    fn add_piece(&mut self, piece: &[u8]) -> Result<(), TransferError> {
        if let Some(incoming) = &mut self.incoming
            && let Some(cluster) = &self.node.cluster
            && let Some(staged) = incoming.add_piece(&self.node.journal, piece)?
        {
            self.incoming = None;
            let installed = cluster.engine().install_snapshot(staged);
            installed.unwrap_or_else(|error| stop_node(&error.to_string()));
        }
        Ok(())
    }
}

impl Drop for ReceiveGuard {
    fn drop(&mut self) {
        if let Some(incoming) = &self.incoming
            && let Some(cluster) = &self.node.cluster
        {
            cluster.engine().abandon_snapshot(incoming);
        }
    }
}

/// Why a snapshot was not transferred.
#[derive(Debug)]
enum TransferError {
    Unreachable,
    NotLeader,
    Checkpoint(String),
    Snapshot(SnapshotError),
    Connection(io::Error),
    Timeout(Elapsed),
    Task(JoinError),
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable => f.write_str("the node is unreachable"),
            Self::NotLeader => f.write_str("this node no longer leads the group"),
            Self::Checkpoint(reason) => f.write_str(reason),
            Self::Snapshot(error) => error.fmt(f),
            Self::Connection(error) => error.fmt(f),
            Self::Timeout(error) => error.fmt(f),
            Self::Task(error) => error.fmt(f),
        }
    }
}

impl From<SnapshotError> for TransferError {
    fn from(error: SnapshotError) -> Self {
        Self::Snapshot(error)
    }
}

impl From<io::Error> for TransferError {
    fn from(error: io::Error) -> Self {
        Self::Connection(error)
    }
}

impl From<Elapsed> for TransferError {
    fn from(error: Elapsed) -> Self {
        Self::Timeout(error)
    }
}

impl From<JoinError> for TransferError {
    fn from(error: JoinError) -> Self {
        Self::Task(error)
    }
}
