//! Wakes both ends of client tunnels when a node or a leader comes or goes, so that an idle tunnel
//! need not watch the cluster itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::driver::Node;

pub(super) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let (mut changes, mut seen) = (cluster.view.subscribe(), Arc::default());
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
