//! Keeps the trunks connected, and wakes both ends of client tunnels when a node or a leader comes
//! or goes, so that an idle tunnel need not watch the cluster itself.
//!
//! A *tunnel* carries one client's traffic to its leader, and a *trunk* is the connection between
//! two nodes that tunnels share.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::cluster::dropped_clients;
use crate::cluster::state::View;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::feature_level;

pub(super) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let shared_node = Arc::clone(&node);
    let is_enabled = move || shared_node.has_feature_level(feature_level::RELEASE_0_3);
    let node_timeout = Duration::from_millis(node.settings.cluster_node_timeout_ms);
    // The trunks outlive this task, because a stopping node's clients still need them.
    tokio::spawn(Arc::clone(&cluster.trunks).run(
        cluster.view.subscribe(),
        node_timeout,
        is_enabled,
    ));
    tokio::spawn(dropped_clients::run(Arc::clone(&node)));
    let mut changes = cluster.view.subscribe();
    let mut last_view = Arc::<View>::default();
    loop {
        let view = cluster.view();
        // Waking many tunnels is costly, so each end is woken only for the changes that it acts on.
        if view.live_nodes != last_view.live_nodes {
            wake(&node, is_tunnel);
        } else if !view.has_same_leaders(&last_view) {
            wake(&node, watches_leader);
        }
        last_view = view;
        tokio::select! {
            changed = node.until_stopped(changes.changed()) => {
                if !matches!(changed, Some(Ok(()))) {
                    return;
                }
            }
            () = cluster.trunks.ended.notified() => wake(&node, is_tunnel),
        }
    }
}

fn wake(node: &Node, is_selected: fn(&ConnectionHandle) -> bool) {
    for connection in node.connections.lock().values() {
        if is_selected(connection) {
            connection.wake.notify_one();
        }
    }
}

fn is_tunnel(connection: &ConnectionHandle) -> bool {
    connection.tunnel_origin.is_some() || is_forwarded(connection)
}

fn is_forwarded(connection: &ConnectionHandle) -> bool {
    connection.is_forwarded.load(Ordering::Acquire)
}

fn watches_leader(connection: &ConnectionHandle) -> bool {
    is_forwarded(connection) && !connection.awaits_offer.load(Ordering::SeqCst)
}
