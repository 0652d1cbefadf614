//! `/api/backup`: streams a backup, and shows the continuous one (Menzil extensions).

use crate::backup;
use crate::backup_status::BackupStatus;
use crate::http::prelude::*;
use crate::http::response::reply::streaming_response;

/// Streams a backup for `menzil backup`. With `follow=true`, continues to stream new data.
/// With `collections=true`, includes the SQLite collections.
#[cfg_attr(test, utoipa::path(get, path = "/api/backup", tag = "service"))]
pub(crate) async fn stream(State(admin): State<Admin>, caller: Caller, query: Query) -> Reply {
    // In a cluster, this node's replicas must first catch up with their leaders.
    menzil_node::cluster::operations::catch_up::catch_up(&admin.node)
        .await
        .map_err(ApiError::unavailable)?;
    let mut pieces = backup::start_with_collections(
        admin.node,
        query.flag("collections").then_some(admin.ingest),
        admin.backups,
        query.flag("follow"),
        caller.identity,
    )
    .map_err(ApiError::unavailable)?;
    streaming_response("application/octet-stream", move |cx| pieces.poll_recv(cx))
}

/// Returns the state of this node's continuous backup. `/api/nodes` has it for every node.
#[cfg_attr(test, utoipa::path(get, path = "/api/backup/status", tag = "service",
    responses((status = 200, body = BackupStatus))))]
pub(crate) async fn status(State(admin): State<Admin>) -> Reply {
    ok(&BackupStatus::from_monitor(&admin.backups.monitor))
}
