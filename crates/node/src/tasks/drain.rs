//! Disconnects the clients of a drained cluster node gradually, so that the other nodes do not get
//! all of their logins at once: 200 a second, or faster if that would take more than 20 seconds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_model::ConnectionId;

use crate::cluster::state::{Cluster, Listener};
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::feature_level;

const LISTENERS_SERVICE: &str = "listeners";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
const ROUND_CLIENTS_MIN: usize = 20;
const ROUNDS_MAX: usize = 200;

impl Node {
    /// Whether a drain closes the connection now. Its task is woken when that becomes true.
    pub fn drain_closes_connection(&self, connection: &ConnectionHandle) -> bool {
        if !self.maintenance.closes_connections() {
            return false;
        }
        let Some(cluster) = &self.cluster else {
            return true;
        };
        if !is_gradual(self) || !is_direct_client(connection) {
            return true;
        }
        // A gradual drain closes connections in the order of their IDs.
        connection.id.0 <= cluster.drain.last_connection.load(Ordering::Acquire)
    }

    /// Returns the `HOST:PORT` at which another node serves this MQTT client, while a drain closes
    /// connections.
    pub fn alternate_server(&self, connection: &ConnectionHandle) -> Option<String> {
        if !self.maintenance.closes_connections() || !is_direct_client(connection) {
            return None;
        }
        let cluster = self.cluster.as_ref()?;
        cluster.drain.redirect_address(
            &listeners(self, cluster),
            connection.local_address().ok()?,
            connection.id.0,
        )
    }
}

/// Disconnects clients whenever the node is drained. It ends when the server stops, which closes
/// the remaining clients at once.
pub(super) async fn run(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let shared_node = Arc::clone(&node);
    // Report this node's listeners, so that a draining node can refer MQTT clients to them.
    cluster.peers.answer(LISTENERS_SERVICE, move |_, ()| {
        let is_serving = !shared_node.maintenance.is_draining() && !*shared_node.stopping.borrow();
        std::future::ready(match &shared_node.cluster {
            Some(cluster) if is_serving => listeners(&shared_node, cluster),
            _ => Vec::new(),
        })
    });
    while let Some(_timer_guard) = node.wait_for_next_run(ROUND_INTERVAL).await {
        if node.maintenance.closes_connections() && is_gradual(&node) {
            node.until_stopped(disconnect(&node, cluster)).await;
        }
    }
}

/// Disconnects the current clients in the order of their IDs, some in each round. Each woken
/// connection finds that [`Node::drain_closes_connection`] is true, and closes itself.
async fn disconnect(node: &Node, cluster: &Cluster) {
    let last_closed_id = &cluster.drain.last_connection;
    let mut clients = Vec::<ConnectionId>::new();
    let mut has_mqtt = false;
    for connection in node.connections.lock().values() {
        if is_direct_client(connection) && connection.id.0 > last_closed_id.load(Ordering::Acquire)
        {
            clients.push(connection.id);
            has_mqtt |= connection.protocol.accepts_mqtt();
        }
    }

    if has_mqtt {
        let live_nodes = cluster.view().live_nodes.clone();
        let answers = cluster
            .query_nodes(&live_nodes, LISTENERS_SERVICE, &(), ANSWER_TIMEOUT)
            .await;
        *cluster.drain.other_nodes.lock() = answers.into_values().collect();
    }

    clients.sort_unstable();
    for round in clients.chunks(clients_per_round(clients.len())) {
        if !node.maintenance.closes_connections() {
            return;
        }
        for id in round {
            last_closed_id.store(id.0, Ordering::Release);
            if let Some(connection) = node.connections.lock().get(id) {
                connection.wake.notify_one();
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

fn clients_per_round(clients: usize) -> usize {
    clients.div_ceil(ROUNDS_MAX).max(ROUND_CLIENTS_MIN)
}

/// Whether clients are disconnected gradually. `stop_app` closes them all at once, and so does a
/// drain before the cluster's upgrade is complete.
fn is_gradual(node: &Node) -> bool {
    !node.maintenance.is_stopped() && node.has_feature_level(feature_level::RELEASE_0_3)
}

/// Whether this node has the client's socket, and the client has opened a virtual host.
fn is_direct_client(connection: &ConnectionHandle) -> bool {
    connection.tunnel_origin.is_none()
        && (connection.shard().is_some() || connection.is_forwarded.load(Ordering::Acquire))
}

fn listeners(node: &Node, cluster: &Cluster) -> Vec<Listener> {
    let address = &cluster.peers.me().address;
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let endpoints = node.endpoints.lock();
    endpoints
        .iter()
        .map(|endpoint| Listener {
            protocol: endpoint.protocol.api_name(endpoint.is_tls).to_owned(),
            address: endpoint.address,
            host: host.to_owned(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_closes_200_clients_a_second_and_takes_at_most_20_seconds() {
        let seconds = |clients: usize| {
            let rounds = clients.div_ceil(clients_per_round(clients));
            (ROUND_INTERVAL * u32::try_from(rounds).unwrap()).as_secs()
        };
        assert_eq!(
            [0, 200, 1000, 4000, 1_000_000].map(seconds),
            [0, 1, 5, 20, 20]
        );
    }
}
