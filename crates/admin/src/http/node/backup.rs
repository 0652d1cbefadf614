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
    let mut status = BackupStatus::from_monitor(&admin.backups.monitor);
    status.restored_links = admin.backups.restored_links.get().cloned();
    ok(&status)
}

/// Starts a base of this node's continuous backup that uploads all data again.
///
/// `full_base_pending` in `/api/backup/status` is true until the base is complete. The answer is 409
/// if `backup_url` is not set.
#[cfg_attr(test, utoipa::path(post, path = "/api/backup/base", tag = "service"))]
pub(crate) async fn start_full_base(State(admin): State<Admin>) -> Reply {
    let monitor = &admin.backups.monitor;
    if monitor.status().is_none() {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            "no_backup",
            "there is no continuous backup: backup_url is not set",
        ));
    }
    monitor.request_full_base();
    no_content()
}
