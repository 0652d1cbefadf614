//! Frees the buffers and queues of MQTT clients that were busy and have become idle.

use std::sync::Arc;
use std::time::Duration;

use crate::driver::Node;

/// Compacts idle clients periodically, until the server stops.
pub(super) async fn compact_loop(node: Arc<Node>) {
    while let Some(_timer_guard) = node.wait_for_next_run(INTERVAL).await {
        let node = Arc::clone(&node);
        let _ = tokio::task::spawn_blocking(move || compact_idle_clients(&node)).await;
    }
}

/// Compacts all idle MQTT connections and sessions. It blocks, so async tasks must not call it.
fn compact_idle_clients(node: &Node) {
    let connections: Vec<_> = node
        .connections
        .lock()
        .values()
        .filter(|connection| connection.protocol.is_mqtt())
        .cloned()
        .collect();
    let now_ms = node.clock.now_ms();
    for connection in connections {
        connection.on_idle(now_ms);
    }
    for shard in node.shards.all() {
        shard.compact_idle_sessions(node);
    }
}

const INTERVAL: Duration = Duration::from_secs(5);
