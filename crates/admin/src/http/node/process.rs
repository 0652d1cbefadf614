//! `/api/stop` and `/api/log-level` (Menzil extensions).

use axum::Extension;
use menzil_base::config::LogLevel;
use menzil_base::log;

use crate::http::Peer;
use crate::http::cluster::cluster_operations::quorum_critical;
use crate::http::prelude::*;

/// Starts a graceful shutdown.
///
/// Available only on the socket in the data directory, because a remote user could not start the
/// server again. Refused if a cluster would lose a quorum, unless `force=true`.
#[cfg_attr(test, utoipa::path(post, path = "/api/stop", tag = "service"))]
pub(crate) async fn stop(
    State(node): State<Arc<Node>>,
    Extension(peer): Extension<Peer>,
    query: Query,
) -> Reply {
    if !matches!(peer, Peer::Owner) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "forbidden",
            "the server can only be stopped through its data directory; run `menzil ctl --data-dir DIR stop`",
        ));
    }
    if !query.flag("force") {
        menzil_node::operations::quorum::check_stop(&node).map_err(quorum_critical)?;
    }
    node.stop_requested.notify_one();
    no_content()
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewLevel {
    /// `error`, `warn`, `info` or `debug`.
    #[cfg_attr(test, schema(value_type = String))]
    level: LogLevel,
}

/// Sets the log level until the server restarts.
#[cfg_attr(test, utoipa::path(put, path = "/api/log-level", tag = "service", request_body = NewLevel))]
pub(crate) async fn set_log_level(
    caller: Caller,
    Body(NewLevel { level }): Body<NewLevel>,
) -> Reply {
    // Whatever the level was and will be, the log says who changed it.
    log::set_level(level.max(LogLevel::Warn));
    log::warn(
        "log level set",
        &[("user", &caller.name()), ("to", &json!(level))],
    );
    log::set_level(level);
    no_content()
}
