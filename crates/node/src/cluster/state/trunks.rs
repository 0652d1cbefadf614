//! The trunks between this node and the others (ADR 0037). A *trunk* is a connection that
//! multiplexes *substreams*, each of which carries one client's traffic to or from a leader.
//!
//! A node connects [`TRUNKS_PER_NODE`] trunks to each live node ahead of need, and opens substreams
//! only on those. A *gap* is a time in which the other node counts as down. A trunk outlasts a
//! short gap, so its substreams continue where they stopped. If the other process has ended, its
//! host closes the socket, and the trunk fails at once.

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
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::View;

/// The name of the service between nodes, with the version of its frames.
const SERVICE: &str = "trunk-1";
const TRUNKS_PER_NODE: usize = 2;
const RETRY_AFTER: Duration = Duration::from_millis(100);
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a trunk waits for a node that counts as down. This must exceed the 8 seconds for which
/// a leader without a majority keeps its shard. Otherwise, that leader would drop the clients of
/// the other nodes, and commit their removal when it is elected again.
const GAP_TIMEOUT: Duration = Duration::from_secs(10);
/// The replication connections to a node end after this long without an acknowledgement.
const LANE_TIMEOUT: Duration = Duration::from_secs(3);
const LANE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a trunk may take to answer a ping after a long loss of the replication connections.
/// This exceeds the interval at which they try to connect.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How much longer a trunk that has answered that ping waits for the node to count as alive.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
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
    /// Notified when a trunk has ended.
    pub(crate) ended: Notify,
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
            ended: Notify::new(),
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

    /// Whether any trunk to or from another node is still open.
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.connected
            .borrow()
            .iter()
            .any(|entry| entry.node == node && !entry.trunk.has_failed())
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
        let _ = timeout(limit, self.begin_flushes(|_| true).join_all()).await;
    }

    /// Waits until one node has received all that was written so far, or its trunks have failed.
    pub async fn flush_node(&self, node: NodeId) {
        self.begin_flushes(|other| other == node).join_all().await;
    }

    fn begin_flushes(&self, is_selected: impl Fn(NodeId) -> bool) -> JoinSet<()> {
        let mut flushes = JoinSet::new();
        let connected = self.connected.borrow();
        for entry in connected.iter().filter(|entry| is_selected(entry.node)) {
            let trunk = entry.trunk.clone();
            flushes.spawn(async move { trunk.flush().await });
        }
        flushes
    }

    /// Accepts the trunks of other nodes. Once `is_enabled` returns true, it also keeps this node's
    /// outgoing trunks connected.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut views: Views,
        node_timeout: Duration,
        is_enabled: impl Fn() -> bool,
    ) {
        let trunks = Arc::clone(&self);
        let shared_views = views.clone();
        self.peers.serve(SERVICE, move |from, stream| {
            Arc::clone(&trunks).run_trunk(from, stream, shared_views.clone(), node_timeout)
        });
        let mut tasks_by_node: BTreeMap<NodeId, JoinSet<()>> = BTreeMap::new();
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            // Dropping a lost node's `JoinSet` aborts the tasks of its trunks.
            tasks_by_node
                .retain(|node, _| view.live_nodes.contains(node) || self.is_connected(*node));
            let others = view
                .live_nodes
                .iter()
                .filter(|node| **node != self.peers.me().id);
            for &node in others {
                if !tasks_by_node.contains_key(&node) && is_enabled() {
                    let tasks = (0..TRUNKS_PER_NODE).map(|_| {
                        Arc::clone(&self).keep_connected(node, views.clone(), node_timeout)
                    });
                    tasks_by_node.insert(node, tasks.collect());
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps one trunk connected, until it is dropped.
    async fn keep_connected(
        self: Arc<Self>,
        node: NodeId,
        mut views: Views,
        node_timeout: Duration,
    ) {
        loop {
            await_liveness(&mut views, node, true).await;
            // A failure is not logged here, because the replication connections report it.
            let stream = tokio::select! {
                opened = self.peers.open(node, SERVICE) => opened.ok(),
                () = await_liveness(&mut views, node, false) => None,
            };
            if let Some(stream) = stream {
                Box::pin(Arc::clone(&self).run_trunk(node, stream, views.clone(), node_timeout))
                    .await;
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Runs a trunk until it fails, or a gap lasts too long.
    async fn run_trunk(
        self: Arc<Self>,
        node: NodeId,
        stream: PeerStream,
        views: Views,
        node_timeout: Duration,
    ) {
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
                trunk: trunk.clone(),
            });
        });
        let reason = tokio::select! {
            reason = Box::pin(task) => reason.to_string(),
            () = await_long_gap(|| trunk.flush(), node, views, GAP_TIMEOUT) => {
                "the node is unreachable".to_owned()
            }
            () = self.await_one_way_gap(&trunk, node, node_timeout), if is_outgoing => {
                "this node cannot connect to it".to_owned()
            }
        };
        self.ended.notify_one();
        log::debug("a trunk was closed", &[("node", &node), ("why", &reason)]);
    }

    /// Completes when this node has been unable to reach another for so long that the other has
    /// dropped the trunk. That node counts as alive while its own connections work, and TCP would
    /// notice the drop only at a retransmission, which can be many seconds after a repair.
    async fn await_one_way_gap(&self, trunk: &Trunk, node: NodeId, node_timeout: Duration) {
        let mut gap = LANE_TIMEOUT;
        let mut checks = interval(LANE_CHECK_INTERVAL);
        // A pause of this process does not count towards the gap.
        checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            checks.tick().await;
            if self.peers.is_connected(node) {
                gap = LANE_TIMEOUT;
                continue;
            }
            gap += LANE_CHECK_INTERVAL;
            if gap >= node_timeout + GAP_TIMEOUT
                && timeout(PING_TIMEOUT, trunk.flush()).await.is_err()
                && !self.peers.is_connected(node)
            {
                return;
            }
        }
    }
}

/// Completes when the node has been down for too long, or the trunk does not work after its return.
/// `ping` completes when the other end of the trunk has answered.
async fn await_long_gap<F: Future<Output = ()>>(
    ping: impl Fn() -> F,
    node: NodeId,
    mut views: Views,
    gap_timeout: Duration,
) {
    loop {
        await_liveness(&mut views, node, false).await;
        let overdue = async {
            sleep(gap_timeout).await;
            // After a repair, the trunk can be in use again before the node counts as alive.
            if timeout(PING_TIMEOUT, ping()).await.is_ok() {
                sleep(RECONNECT_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            () = await_liveness(&mut views, node, true) => {}
            () = overdue => return,
        }
        // The node may return as a new process on another host, which does not have this socket.
        // The check has its own time limit, because TCP's retransmissions slow down during a gap.
        // A further gap ends the check, which is repeated afterwards.
        tokio::select! {
            biased;
            () = await_liveness(&mut views, node, false) => {}
            () = ping() => {}
            () = sleep(gap_timeout) => return,
        }
    }
}

/// Waits until the node counts as alive, or as down if `is_alive` is false.
async fn await_liveness(views: &mut Views, node: NodeId, is_alive: bool) {
    let has_stopped = views
        .wait_for(|view| view.live_nodes.contains(&node) == is_alive)
        .await
        .is_err();
    if has_stopped {
        std::future::pending::<()>().await;
    }
}

fn acceptor(
    from: NodeId,
    arrivals: mpsc::UnboundedSender<IncomingSubstream>,
) -> impl Fn(Substream) {
    move |substream| drop(arrivals.send((from, substream)))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;

    const NODE: NodeId = 2;
    const LIMIT: Duration = Duration::from_millis(1);

    fn view(live_nodes: &[NodeId]) -> Arc<View> {
        Arc::new(View {
            live_nodes: live_nodes.to_vec(),
            ..View::default()
        })
    }

    /// Timers fire only while the test's single thread awaits, so the load does not affect this.
    fn keeps_trunk(gap: Pin<&mut impl Future>) -> bool {
        gap.poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }

    #[tokio::test]
    async fn a_trunk_that_answers_is_kept_until_its_node_has_reconnected() {
        let (sender, views) = watch::channel(view(&[]));
        let mut gap = pin!(await_long_gap(|| ready(()), NODE, views, LIMIT));
        assert!(keeps_trunk(gap.as_mut()));
        sleep(2 * LIMIT).await;
        assert!(keeps_trunk(gap.as_mut()));
        sender.send_replace(view(&[NODE]));
        assert!(keeps_trunk(gap));
    }

    #[tokio::test]
    async fn a_second_gap_postpones_the_check_of_a_silent_trunk() {
        let (sender, views) = watch::channel(view(&[]));
        let mut gap = pin!(await_long_gap(pending, NODE, views, LIMIT));
        for live_nodes in [&[][..], &[NODE], &[], &[NODE]] {
            sender.send_replace(view(live_nodes));
            assert!(keeps_trunk(gap.as_mut()));
            sleep(2 * LIMIT).await;
        }
        gap.await;
    }
}
