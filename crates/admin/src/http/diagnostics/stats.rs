//! `/api/stats`: the counters that `menzil stats` prints.

use crate::http::prelude::*;
use crate::http::request::change::{existing_shard, object_not_found};
use crate::stats;

/// Returns the counters of the connections, the journal, and every virtual host and queue.
#[cfg_attr(test, utoipa::path(get, path = "/api/stats", tag = "node"))]
pub(crate) async fn all(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    run_blocking(move || ok(&stats::node_stats(&node, &caller.visible_shards(&node)))).await
}

/// Returns the counters of one queue.
#[cfg_attr(
    test,
    utoipa::path(get, path = "/api/stats/queues/{vhost}/{name}", tag = "node")
)]
pub(crate) async fn queue(
    State(node): State<Arc<Node>>,
    Path((vhost, name)): Path<(String, String)>,
) -> Reply {
    run_blocking(move || ok(&queue_counters(&node, &vhost, &name)?)).await
}

pub(crate) fn queue_counters(node: &Node, vhost: &str, name: &str) -> Result<Value, ApiError> {
    let queue = existing_shard(node, vhost)?.queue_stats(name.as_bytes());
    let queue = queue.ok_or_else(|| object_not_found("queue", name.as_bytes(), vhost))?;
    Ok(stats::queue_stats(&queue))
}
