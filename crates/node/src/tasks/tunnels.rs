//! Keeps the trunks connected, and wakes both ends of client tunnels when a node or a leader comes
//! or goes, so that an idle tunnel need not watch the cluster itself.
//!
//! A *tunnel* carries one client's traffic to its leader, and a *trunk* is the connection between
//! two nodes that tunnels share.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::driver::Node;
use crate::feature_level;

pub(super) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let shared_node = Arc::clone(&node);
    let is_enabled = move || shared_node.has_feature_level(feature_level::RELEASE_0_3);
    // The trunks outlive this task, because a stopping node's clients still need them.
    tokio::spawn(Arc::clone(&cluster.trunks).run(cluster.view.subscribe(), is_enabled));
    let mut changes = cluster.view.subscribe();
    let mut last_view = Arc::default();
    loop {
        let view = cluster.view();
        // Watchers are also notified of other changes, which leave the view as it is.
        if !Arc::ptr_eq(&last_view, &view) {
            last_view = view;
            wake_tunnels(&node);
        }
        tokio::select! {
            changed = node.until_stopped(changes.changed()) => {
                if !matches!(changed, Some(Ok(()))) {
                    return;
                }
            }
            () = cluster.trunks.ended.notified() => wake_tunnels(&node),
        }
    }
}

fn wake_tunnels(node: &Node) {
    for connection in node.connections.lock().values() {
        if connection.tunnel_origin.is_some() || connection.is_forwarded.load(Ordering::Acquire) {
            connection.wake.notify_one();
        }
    }
}
