//! The cluster-wide lock on the catalog. Its leader grants it to one node at a time.
//!
//! ```text
//! node ── connects ──► leader: waits for the lock, commits an empty entry
//!      ◄── index ───           the node applies the catalog up to there, and makes its draft
//!      ── record ───►          proposes it
//!      ◄── index ───           the node waits until all live nodes have applied it
//! ```
//! Invariant: the lock is lost when the leader that granted it stops leading, so a change is based
//! on the catalog that precedes it in the log.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, Leadership, NodeId};
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::ChangeError;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::storage::commit_log::ShardCommitProgress;

const LOCK_SERVICE: &str = "catalog-turn";
const APPLIED_SERVICE: &str = "catalog-applied";
const RECORD_BYTES_MAX: usize = 512 << 20;

/// How long a change waits for the catalog to have a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_TIMEOUT: Duration = Duration::from_mins(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a committed change waits for the other nodes to apply it.
const PEER_APPLY_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The lock, held either by the leader itself or through a connection to the leader.
pub(super) enum ClusterLock {
    Local {
        leadership: Arc<Leadership>,
        _guard: OwnedMutexGuard<()>,
    },
    Remote(NodeId, Box<PeerStream>),
}

/// Serves other nodes' requests for the catalog lock.
pub(crate) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let serving_node = Arc::clone(node);
    cluster.peers.serve(LOCK_SERVICE, move |from, stream| {
        let node = Arc::clone(&serving_node);
        async move {
            if let Some(cluster) = &node.cluster {
                cluster
                    .while_alive(from, hold_lock_for_peer(&node, cluster, stream))
                    .await;
            }
        }
    });
    let applied = cluster.catalog_applied.subscribe();
    cluster.peers.answer(APPLIED_SERVICE, move |_, index: u64| {
        let mut applied = applied.clone();
        async move {
            let reached = applied.wait_for(|applied| *applied >= index);
            timeout(PEER_APPLY_TIMEOUT, reached).await.is_ok()
        }
    });
}

/// Takes the lock for another node, and commits that node's records until the connection or the
/// leadership ends.
async fn hold_lock_for_peer(
    node: &Node,
    cluster: &Cluster,
    mut stream: PeerStream,
) -> Option<Infallible> {
    let (mut lock, mut index) = ClusterLock::acquire_as_leader(node, cluster).await?;
    loop {
        write_frame(&mut stream, &index.to_be_bytes()).await.ok()?;
        let record = read_frame(&mut stream, RECORD_BYTES_MAX).await.ok()?;
        index = lock.propose(node, cluster, &record).await?;
    }
}

impl ClusterLock {
    /// Completes once this node has the lock and the current catalog.
    pub(super) async fn acquire(node: &Node, cluster: &Cluster) -> Result<Self, ChangeError> {
        let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;
        loop {
            let leader = cluster
                .wait_for(ELECTION_TIMEOUT, || cluster.catalog_leader())
                .await
                .map_err(unavailable)?;
            let acquired = timeout(LOCK_TIMEOUT, Self::acquire_from(node, cluster, leader))
                .await
                .map_err(|_| unavailable("another change is still in progress"))?;
            if let Some((lock, index)) = acquired {
                wait_until_applied(cluster, index).await?;
                return Ok(lock);
            }
            // The leader was lost during the attempt, so try again with its successor.
            if tokio::time::Instant::now() > deadline {
                return Err(unavailable("the catalog's leader does not answer"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Takes the lock from the leader. Also returns the index up to which the catalog must be
    /// applied. Returns `None` if the leader is unreachable or no longer leads.
    async fn acquire_from(node: &Node, cluster: &Cluster, leader: NodeId) -> Option<(Self, u64)> {
        if leader == cluster.local_id() {
            return Self::acquire_as_leader(node, cluster).await;
        }
        let mut stream = cluster.peers.open(leader, LOCK_SERVICE).await.ok()?;
        let index = cluster.while_alive(leader, read_index(&mut stream)).await?;
        Some((Self::Remote(leader, Box::new(stream)), index))
    }

    async fn acquire_as_leader(node: &Node, cluster: &Cluster) -> Option<(Self, u64)> {
        let guard = Arc::clone(&cluster.catalog_lock).lock_owned().await;
        let leadership = cluster.leadership(GroupId::CATALOG)?;
        // Committing an empty entry proves that this node still leads, and that all earlier changes
        // are committed.
        let index = leadership.request_entry();
        let progress = ShardCommitProgress::Leader(Arc::clone(&leadership));
        node.log.wait_for_commit(&progress, index).await.ok()?;
        let lock = Self::Local {
            leadership,
            _guard: guard,
        };
        Some((lock, index))
    }

    /// Completes once the record is committed, and applied on this node and on all nodes that
    /// respond.
    pub(super) async fn commit(
        &mut self,
        node: &Node,
        cluster: &Cluster,
        record: &[u8],
    ) -> Result<(), ChangeError> {
        let proposed = timeout(COMMIT_TIMEOUT, self.propose(node, cluster, record)).await;
        let index = proposed.ok().flatten().ok_or_else(|| {
            unavailable(
                "the catalog's leader was lost, so the change may or may not have been made",
            )
        })?;
        wait_until_peers_applied(cluster, index).await;
        wait_until_applied(cluster, index).await
    }

    /// Proposes a record, and returns its index once it is committed. Returns `None` if the leader
    /// is lost.
    async fn propose(&mut self, node: &Node, cluster: &Cluster, record: &[u8]) -> Option<u64> {
        match self {
            Self::Local { leadership, .. } => {
                let index = leadership.begin_proposal().append_encoded(record);
                let progress = ShardCommitProgress::Leader(Arc::clone(leadership));
                node.log.wait_for_commit(&progress, index).await.ok()?;
                Some(index)
            }
            Self::Remote(leader, stream) => {
                let round_trip = async {
                    write_frame(stream, record).await.ok()?;
                    read_index(stream).await
                };
                cluster.while_alive(*leader, round_trip).await
            }
        }
    }
}

async fn read_index(stream: &mut PeerStream) -> Option<u64> {
    let frame = read_frame(stream, size_of::<u64>()).await.ok()?;
    Some(u64::from_be_bytes(*frame.first_chunk()?))
}

/// Waits until the other live nodes have applied the catalog up to `index`. The change is already
/// committed, so a node that does not answer in time causes no error.
async fn wait_until_peers_applied(cluster: &Cluster, index: u64) {
    let mut calls = JoinSet::new();
    for &peer in &cluster.view().live_nodes {
        if peer == cluster.local_id() {
            continue;
        }
        let peers = Arc::clone(&cluster.peers);
        calls.spawn(async move { peers.call::<_, bool>(peer, APPLIED_SERVICE, &index).await });
    }
    let _ = timeout(PEER_APPLY_TIMEOUT, calls.join_all()).await;
}

async fn wait_until_applied(cluster: &Cluster, index: u64) -> Result<(), ChangeError> {
    let mut applied = cluster.catalog_applied.subscribe();
    timeout(
        COMMIT_TIMEOUT,
        applied.wait_for(|applied| *applied >= index),
    )
    .await
    .map(drop)
    .map_err(|_| unavailable(crate::cluster::state::UnavailableReason::CatchingUp))
}

fn unavailable(reason: impl std::fmt::Display) -> ChangeError {
    ChangeError::Unavailable(reason.to_string())
}
