//! Keeps the trunks connected, and wakes both ends of client tunnels when a node or a leader comes
//! or goes, so that an idle tunnel need not watch the cluster itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::driver::Node;

pub(super) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let own = Arc::clone(&node);
    let is_enabled = move || own.has_feature_level(2);
    // It outlives this task, because a stopping node's clients still need their trunks.
    tokio::spawn(Arc::clone(&cluster.trunks).run(cluster.view.subscribe(), is_enabled));
    let mut changes = cluster.view.subscribe();
    let mut seen = Arc::default();
    loop {
        let view = cluster.view();
        if !Arc::ptr_eq(&seen, &view) {
            seen = view;
            wake(&node);
        }
        if !matches!(node.until_stopped(changes.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

fn wake(node: &Node) {
    for link in node.connections.lock().values() {
        if link.tunnel_origin.is_some() || link.is_forwarded.load(Ordering::Acquire) {
            link.wake.notify_one();
        }
    }
}
