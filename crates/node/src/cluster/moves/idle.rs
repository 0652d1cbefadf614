//! Takes idle MQTT clients out of the pause of a move.
//!
//! While the other clients are still served, each idle one *detaches*: its connection gives up its
//! state and ends, its entry node holds its input, and the shard queues its messages.
//!
//! Invariant: unless the leadership ends, every detached client is restored on this node.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::log;
use menzil_model::{ConnectionId, Set};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep, timeout_at};

use super::{progress, step_timeout};
use crate::cluster::state::Cluster;
use crate::cluster::tunnel_message::TunnelMessage;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::move_request::DetachedClient;
use crate::driver::move_state::{MovedClient, Promotion};
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;

/// Fewer clients than this add too little to the pause to be worth the wait for [`IDLE_PERIOD`].
const CLIENTS_MIN: usize = 256;
/// A client is idle if it has no traffic for this long.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
const CLIENTS_PER_TURN: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SESSION_ENDED: &str = "the session has ended during a change of leader";

/// The detached clients of a move. Dropping this restores those that no handoff has taken.
pub(super) struct IdleClients {
    node: Arc<Node>,
    shard: Arc<ShardDriver>,
    clients: Vec<DetachedClient>,
}

impl IdleClients {
    pub(super) fn new(node: &Arc<Node>, shard: &Arc<ShardDriver>) -> Self {
        Self {
            node: Arc::clone(node),
            shard: Arc::clone(shard),
            clients: Vec::new(),
        }
    }

    /// Detaches the connections in turns. Returns false if one of them has not answered in time.
    pub(super) async fn detach(&mut self, ids: &[ConnectionId]) -> bool {
        let time_limit = step_timeout(&self.node, ids.len());
        for turn in ids.chunks(CLIENTS_PER_TURN) {
            if !self.detach_turn(turn, time_limit).await {
                return false;
            }
            self.node.moves.progress.fetch_add(1, Ordering::Relaxed);
        }
        delay_for_test("detachment").await;
        true
    }

    async fn detach_turn(&mut self, ids: &[ConnectionId], time_limit: Duration) -> bool {
        let mut deadline = Instant::now();
        let mut is_on_time = true;
        for (connection, mut reply) in self.shard.request_detach(ids) {
            if is_on_time {
                deadline = Instant::now() + time_limit;
            }
            if let Ok(answer) = timeout_at(deadline, unconstrained(&mut reply)).await {
                self.clients.extend(answer.ok());
            } else {
                is_on_time = false;
                drop(connection.take_detach_request());
                tokio::spawn(Self::new(&self.node, &self.shard).restore_late_client(reply));
            }
        }
        is_on_time
    }

    async fn restore_late_client(mut self, reply: oneshot::Receiver<DetachedClient>) {
        self.clients.extend(reply.await.ok());
    }

    /// Returns the clients that are among the exported connections, and closes the others.
    pub(super) fn into_moved(mut self, exported: Vec<ConnectionId>, term: u64) -> Vec<MovedClient> {
        let exported: Set<_> = exported.into_iter().collect();
        let mut clients = Vec::with_capacity(self.clients.len());
        for DetachedClient { moved, trunk } in self.clients.drain(..) {
            if exported.contains(&moved.connection) {
                clients.push(moved);
            } else if let Some(trunk) = trunk {
                // Only an offer names a client, so the refusal follows one.
                let offer = TunnelMessage::Offer {
                    client: moved.client,
                    term,
                    progress: None,
                };
                let substream = trunk.open();
                substream.send_control(&offer.encode());
                substream.send_control(&TunnelMessage::Refused(SESSION_ENDED.to_owned()).encode());
                substream.close();
            }
        }
        clients
    }
}

impl Drop for IdleClients {
    fn drop(&mut self) {
        if !self.clients.is_empty()
            && Handle::try_current().is_ok()
            && let Some(leadership) = self.shard.commit_progress.leadership()
            && let Some(hook) = &*self.node.moves.hook.read()
        {
            let promotion = Promotion {
                shard: Arc::clone(&self.shard),
                term: leadership.term,
                moved_clients: Vec::new(),
                pending_clients: Vec::new(),
                detached_clients: std::mem::take(&mut self.clients),
            };
            hook(&self.node, promotion);
        }
    }
}

/// Waits until the clients of the previous move are restored, because only then can they move
/// again. A forced move waits only while that makes progress.
pub(super) async fn await_restoration(shard: &ShardDriver, is_forced: impl Fn() -> bool) {
    if shard.detached_count() == 0 {
        return;
    }
    log::info(
        "a move waits until the idle clients of the previous move are restored",
        &[("virtual_host", &shard.name)],
    );
    let restored = || async {
        while shard.detached_count() > 0 && !shard.commit_progress.has_ended() {
            sleep(POLL_INTERVAL).await;
        }
    };
    loop {
        let outcome = progress::unless_stalled(|| shard.detached_count() as u64, restored()).await;
        if outcome.is_ok() || is_forced() {
            return;
        }
    }
}

/// Watches the MQTT connections, if there are many, and returns those that are idle.
pub(super) async fn find(node: &Node, cluster: &Cluster, shard: &ShardDriver) -> Vec<ConnectionId> {
    let connections = shard.detachable_connections();
    // An entry node of release 0.3.0 ignores the offer that follows a cancelled move.
    if connections.len() < CLIENTS_MIN || !node.has_feature_level(feature_level::RELEASE_0_4) {
        return Vec::new();
    }
    let traffic = |connection: &Arc<ConnectionHandle>| {
        connection.bytes_in.load(Ordering::Relaxed) + connection.bytes_out.load(Ordering::Relaxed)
    };
    let traffic_before: Vec<u64> = connections.iter().map(traffic).collect();
    sleep(IDLE_PERIOD).await;

    let view = cluster.view();
    let mut ids = Vec::new();
    for (connection, before) in connections.iter().zip(traffic_before) {
        if let Some(origin) = &connection.tunnel_origin
            && view.live_nodes.contains(&origin.node)
            && traffic(connection) == before
        {
            ids.push(connection.id);
        }
    }
    // Connections with close IDs are usually close in memory.
    ids.sort_unstable();
    ids
}

/// In debug builds, `MENZIL_TEST_SLOW_MOVES` names a directory. This waits while that has a file
/// with the name of the step.
pub async fn delay_for_test(step: &str) {
    let Some(directory) = std::env::var_os("MENZIL_TEST_SLOW_MOVES") else {
        return;
    };
    let file = Path::new(&directory).join(step);
    if cfg!(debug_assertions) && file.is_file() {
        log::warn("delaying a move for a test", &[("step", &step)]);
        while file.is_file() {
            sleep(POLL_INTERVAL).await;
        }
    }
}
