//! Waits for the leaderships to move, before a drain or a stop closes the node's own clients.
//!
//! A *move* is the planned transfer of one virtual host to another leader. A *drain* takes the node
//! out of service for maintenance.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::log;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;

/// The wait ends if the number of virtual hosts that this node leads does not fall for this long.
const MOVES_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest wait while no move runs, because no successor has caught up or is elected.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for the last output of other nodes' clients.
const TUNNELS_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which progress is checked. It does not add to the pause of any client.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Transfers this node's leaderships to other nodes, and waits a limited time for that.
pub async fn transfer_leaderships(node: &Node) {
    if let Some(cluster) = &node.cluster {
        node.moves.forced.lock().is_leaving = true;
        cluster.engine().set_draining(true);
        wait_for_moves(node, cluster, || true).await;
    }
}

/// Cancels the drain or the requested stop, if there is one, so that the node serves again.
pub(super) fn cancel(node: &Node, cluster: &Cluster, reason: &str) {
    if super::losses::are_all_forced(node) || !cluster.engine().is_draining(cluster.local_id()) {
        return;
    }
    log::warn(
        "the node stays in service, because its virtual hosts cannot move without a loss",
        &[("why", &reason)],
    );
    node.moves.hand_over.lock().refusal = Some(reason.to_owned());
    node.enter_maintenance(crate::connections::maintenance::Stage::Serving);
}

/// Marks the in-process clients of all shards as being closed by the broker, so that their
/// deliveries do not count as failed. Call it before shovels and federation links are stopped. See
/// [`menzil_core::Shard::interrupt`].
pub fn interrupt_in_process_clients(node: &Node) {
    node.shards
        .all()
        .for_each(|shard| shard.interrupt_in_process_clients());
}

/// Lets each drain close connections once the leaderships have moved. Runs until the server stops.
/// A drain is *deferred* while it waits for those moves.
pub(super) async fn complete_drains(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let drains = async {
        loop {
            node.maintenance.close_deferred.notified().await;
            wait_for_moves(&node, cluster, || node.maintenance.is_close_deferred()).await;
            if node.maintenance.is_close_deferred() {
                node.maintenance.end_deferral();
                node.wake_connections();
            }
        }
    };
    node.until_stopped(drains).await;
}

/// Waits until the leaderships have moved, a timeout expires, or `should_wait` returns false.
async fn wait_for_moves(node: &Node, cluster: &Cluster, should_wait: impl Fn() -> bool) {
    let mut move_seen_at = Instant::now();
    let mut progressed_at = move_seen_at;
    let mut led_count_min = usize::MAX;
    // A node that holds a leader's exported state may be about to lead that virtual host.
    let may_lead_next = || !node.moves.handoffs.lock().is_empty();
    while should_wait() {
        if node.moves.running.load(Ordering::Acquire) > 0 {
            move_seen_at = Instant::now();
        } else if !may_lead_next() && !cluster.engine().has_transferable_leadership() {
            break;
        }

        let led_count = node
            .shards
            .all()
            .filter(|shard| !shard.is_deleted())
            .count();
        if led_count < led_count_min {
            led_count_min = led_count;
            progressed_at = Instant::now();
        }
        if progressed_at.elapsed() > MOVES_TIMEOUT || move_seen_at.elapsed() > SUCCESSOR_TIMEOUT {
            return log::warn("other nodes did not take over in time", &[]);
        }
        sleep(POLL_INTERVAL).await;
    }

    if node.keeps_connections() && should_wait() {
        let _ = timeout(TUNNELS_TIMEOUT, wait_for_tunnels(node)).await;
    }
}

/// Completes when the tunnels of the shards that have moved have passed on their last output. A
/// tunnel carries a client of another node, and a shard that has moved is marked as deleted.
async fn wait_for_tunnels(node: &Node) {
    let is_ending = |connection: &Arc<ConnectionHandle>| {
        connection.tunnel_origin.is_some()
            && connection.shard().is_some_and(|shard| shard.is_deleted())
    };
    while node.connections.lock().values().any(is_ending) {
        sleep(POLL_INTERVAL).await;
    }
}
