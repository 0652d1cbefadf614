//! The trunks between this node and the others (ADR 0037). A *trunk* is a connection that
//! multiplexes *substreams*, each of which carries one client's traffic to or from a leader.
//!
//! A node connects [`TRUNKS_PER_NODE`] trunks to each live node ahead of need, and opens substreams
//! only on those. Invariant: a trunk lasts only while the other node is alive in this node's view.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use menzil_base::log;
use menzil_base::trunk::{Substream, Trunk};
use menzil_cluster::NodeId;
use menzil_peers::{PeerStream, Peers};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{FIRST_PING_TIMEOUT, View};

/// The name of the service between nodes, with the version of its frames.
const SERVICE: &str = "trunk-1";
const TRUNKS_PER_NODE: usize = 2;
const RETRY_AFTER: Duration = Duration::from_millis(100);
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// A trunk fails if the other host takes none of its output for this long.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MS_MAX: u32 = 30_000;

/// A substream that another node has opened, and that node.
type IncomingSubstream = (NodeId, Substream);
type Views = watch::Receiver<Arc<View>>;

/// This node's trunks. They last until the runtime ends.
pub struct Trunks {
    peers: Arc<Peers>,
    runtime: Handle,
    /// The trunk from this node to itself, which has no socket.
    in_process: Trunk,
    connected: watch::Sender<Vec<ConnectedTrunk>>,
    /// Counts substreams, to spread them over the trunks.
    substream_count: AtomicUsize,
    /// Queues the substreams that nodes open to this one. The channel needs no bound, because each
    /// trunk limits its substreams.
    arrivals: mpsc::UnboundedSender<IncomingSubstream>,
    /// The receiver of `arrivals`, until [`Trunks::serve`] takes it.
    arrival_receiver: Mutex<Option<mpsc::UnboundedReceiver<IncomingSubstream>>>,
}

struct ConnectedTrunk {
    node: NodeId,
    is_outgoing: bool,
    trunk: Trunk,
}

impl Trunks {
    pub(super) fn new(peers: &Arc<Peers>, runtime: &Handle) -> Arc<Self> {
        let (arrivals, arrival_receiver) = mpsc::unbounded_channel();
        let (in_process, task) = Trunk::in_process(acceptor(peers.me().id, arrivals.clone()));
        runtime.spawn(task);
        Arc::new(Self {
            peers: Arc::clone(peers),
            runtime: runtime.clone(),
            in_process,
            connected: watch::Sender::default(),
            substream_count: AtomicUsize::new(0),
            arrivals,
            arrival_receiver: Mutex::new(Some(arrival_receiver)),
        })
    }

    /// Opens a substream to a node, which may be this one. Waits up to 5 seconds for a trunk.
    pub async fn open(&self, node: NodeId) -> io::Result<Substream> {
        let mut changes = self.connected.subscribe();
        let opening = async {
            loop {
                if let Some(substream) = self.try_open(node) {
                    return Some(substream);
                }
                changes.changed().await.ok()?;
            }
        };
        timeout(OPEN_TIMEOUT, opening)
            .await
            .ok()
            .flatten()
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "it is unreachable"))
    }

    /// As [`Trunks::open`], but `None` if no trunk is connected now.
    pub fn try_open(&self, node: NodeId) -> Option<Substream> {
        if node == self.peers.me().id {
            return Some(self.in_process.open());
        }
        let connected = self.connected.borrow();
        let usable = connected
            .iter()
            .filter(|entry| entry.node == node && entry.is_outgoing && !entry.trunk.has_failed());
        // Use the trunks in rotation, or the last usable one if some are not connected.
        let index = self.substream_count.fetch_add(1, Ordering::Relaxed) % TRUNKS_PER_NODE;
        let trunk = usable.take(index + 1).last()?.trunk.clone();
        drop(connected);
        Some(trunk.open())
    }

    /// Starts a task for each substream that a node opens, including those that came earlier.
    /// `handler` gets that node's ID. Only the first call has an effect.
    pub fn serve<F: Future<Output = ()> + Send + 'static>(
        &self,
        handler: impl Fn(NodeId, Substream) -> F + Send + 'static,
    ) {
        let Some(mut arrivals) = self.arrival_receiver.lock().take() else {
            return;
        };
        self.runtime.spawn(async move {
            while let Some((from, substream)) = arrivals.recv().await {
                tokio::spawn(handler(from, substream));
            }
        });
    }

    /// Waits until the other nodes have received all that was written so far, for at most `limit`.
    pub async fn flush(&self, limit: Duration) {
        let mut flushes = JoinSet::new();
        for entry in &*self.connected.borrow() {
            let trunk = entry.trunk.clone();
            flushes.spawn(async move { trunk.flush().await });
        }
        let _ = timeout(limit, flushes.join_all()).await;
    }

    /// Accepts the trunks of other nodes. Once `is_enabled` returns true, it also keeps this node's
    /// outgoing trunks connected.
    pub(crate) async fn run(self: Arc<Self>, mut views: Views, is_enabled: impl Fn() -> bool) {
        let trunks = Arc::clone(&self);
        let shared_views = views.clone();
        self.peers.serve(SERVICE, move |from, stream| {
            Arc::clone(&trunks).accept(from, stream, shared_views.clone())
        });
        let mut tasks_by_node: BTreeMap<NodeId, JoinSet<()>> = BTreeMap::new();
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            // Dropping a lost node's `JoinSet` aborts the tasks of its trunks.
            tasks_by_node.retain(|node, _| view.live_nodes.contains(node));
            let others = view
                .live_nodes
                .iter()
                .filter(|node| **node != self.peers.me().id);
            for &node in others {
                if !tasks_by_node.contains_key(&node) && is_enabled() {
                    let tasks =
                        (0..TRUNKS_PER_NODE).map(|_| Arc::clone(&self).keep_connected(node));
                    tasks_by_node.insert(node, tasks.collect());
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps one trunk connected, until it is dropped.
    async fn keep_connected(self: Arc<Self>, node: NodeId) {
        loop {
            // A failure is not logged here, because the replication connections report it.
            if let Ok(stream) = self.peers.open(node, SERVICE).await {
                Box::pin(self.run_trunk(node, stream)).await;
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Runs an incoming trunk until it fails or its node is lost.
    async fn accept(self: Arc<Self>, from: NodeId, stream: PeerStream, mut views: Views) {
        let lost = async {
            // The trunk can arrive before the first ping has marked its node as alive.
            let alive = views.wait_for(|view| view.live_nodes.contains(&from));
            drop(timeout(FIRST_PING_TIMEOUT, alive).await);
            drop(
                views
                    .wait_for(|view| !view.live_nodes.contains(&from))
                    .await,
            );
        };
        tokio::select! {
            () = Box::pin(self.run_trunk(from, stream)) => {}
            () = lost => {}
        }
    }

    /// Runs a trunk until it fails.
    async fn run_trunk(&self, node: NodeId, stream: PeerStream) {
        #[cfg(target_os = "linux")]
        let _ =
            rustix::net::sockopt::set_tcp_user_timeout(stream.get_ref().0, UNACKNOWLEDGED_MS_MAX);
        let is_outgoing = matches!(stream, PeerStream::Client(_));
        let (trunk, task) = Trunk::over_tls(stream, acceptor(node, self.arrivals.clone()));
        self.connected.send_modify(|connected| {
            connected.retain(|entry| !entry.trunk.has_failed());
            connected.push(ConnectedTrunk {
                node,
                is_outgoing,
                trunk,
            });
        });
        let reason = task.await;
        log::debug("a trunk was closed", &[("node", &node), ("why", &reason)]);
    }
}

fn acceptor(
    from: NodeId,
    arrivals: mpsc::UnboundedSender<IncomingSubstream>,
) -> impl Fn(Substream) {
    move |substream| drop(arrivals.send((from, substream)))
}
