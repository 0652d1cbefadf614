//! `/api/maintenance`: drains, resets and revives the node (a Menzil extension).
//!
//! A drained node refuses new connections, and by default also closes the existing ones and hands
//! its leaderships to other nodes. Reviving it ends that state.

use std::sync::atomic::Ordering;

use axum::Extension;
use menzil_base::log;
use menzil_node::cluster::moves;
use menzil_node::cluster::operations::quorum;
use menzil_node::cluster::operations::reachability::Announcement;
use menzil_node::cluster::state::Cluster;
use menzil_node::connections::maintenance::Stage;

use super::process::{SOCKET_ONLY_ERROR, require_socket};
use crate::definitions::at_start;
use crate::http::Peer;
use crate::http::cluster::cluster_operations::{
    not_movable_error, quorum_critical_error, refusal_text,
};
use crate::http::diagnostics::overview::check_node;
use crate::http::prelude::*;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Drain {
    /// Whether to close existing connections and hand over leaderships. Default: true.
    close_connections: Option<bool>,
    /// Whether to proceed although a cluster's quorum depends on this node, or transient messages
    /// would be lost. Default: false.
    force: Option<bool>,
    /// Whether this is RabbitMQ's `stop_app`, which permits a reset. Default: false.
    stop_app: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Maintenance {
    being_drained: bool,
    connections: usize,
    /// Only in a cluster: whether the node is drained and still has leaderships to hand over.
    #[serde(skip_serializing_if = "Option::is_none")]
    handing_over: Option<bool>,
    /// Only in a cluster: a number that changes while messages are copied to other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<u64>,
    /// Why the last drain was cancelled, if it was. The node then serves as before.
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<String>,
    /// The transient messages that the last drain lost, if it lost any.
    #[serde(skip_serializing_if = "Option::is_none")]
    loss: Option<String>,
}

/// Returns whether the node is drained, and its number of client connections.
#[cfg_attr(test, utoipa::path(get, path = "/api/maintenance", tag = "service",
    responses((status = 200, body = Maintenance))))]
pub(crate) async fn show(State(node): State<Arc<Node>>) -> Reply {
    let cluster = node.cluster.as_ref();
    let being_drained = node.maintenance.is_draining();
    let handing_over = cluster.map(|cluster| is_handing_over(&node, cluster));
    // The report is complete before a drain ends, so it is read last.
    let report = node.moves.hand_over.lock().clone();
    ok(&Maintenance {
        being_drained,
        connections: node.client_count(),
        handing_over,
        progress: cluster.map(|_| node.moves.progress.load(Ordering::Relaxed)),
        refusal: report.refusal.as_deref().map(refusal_text),
        loss: report.loss,
    })
}

/// Returns whether a drain is still handing this node's leaderships to other nodes.
fn is_handing_over(node: &Node, cluster: &Cluster) -> bool {
    if node.maintenance.is_close_deferred() {
        return true;
    }
    node.maintenance.closes_connections() && cluster.engine().has_transferable_leadership()
}

/// Refuses new connections and closes existing ones, until a `DELETE` or a restart.
///
/// In a cluster, the leaders move in the background. Repeat `GET /api/maintenance` until
/// `handing_over` is false, and then check its `refusal` and `loss`.
#[cfg_attr(test, utoipa::path(put, path = "/api/maintenance", tag = "service", request_body = Drain))]
pub(crate) async fn drain(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Body(body): Body<Drain>,
) -> Reply {
    let is_forced = body.force.unwrap_or_default();
    let closes_connections = body.close_connections.unwrap_or(true);
    let was_draining = node.maintenance.is_draining();
    let has_begun =
        || node.maintenance.is_close_deferred() || node.maintenance.closes_connections();
    let _announcement = if closes_connections {
        node.cluster.as_ref().map(Announcement::of_drain)
    } else {
        None
    };
    // The check is repeated before the leaders move, because a grace period may have passed.
    if !is_forced && !has_begun() && (closes_connections || !was_draining) {
        quorum::check_can_drain(&node)
            .await
            .map_err(quorum_critical_error)?;
        if was_draining && !node.maintenance.is_draining() {
            let reason = "the node was revived during the drain";
            return Err(ApiError::new(StatusCode::CONFLICT, "not_movable", reason));
        }
    }
    if closes_connections && (is_forced || !has_begun()) {
        begin_hand_over(&node, is_forced).await?;
    }
    log::warn(
        "draining: refusing new connections",
        &[
            ("user", &caller.name()),
            ("close_connections", &closes_connections),
        ],
    );
    node.enter_maintenance(if closes_connections {
        Stage::Closing
    } else {
        Stage::Refusing
    });
    if closes_connections && body.stop_app.unwrap_or_default() {
        node.enter_maintenance(Stage::Stopped);
    }
    no_content()
}

/// Prepares a drain or a stop. Unless it is forced, this fails if it would lose messages.
pub(super) async fn begin_hand_over(node: &Arc<Node>, is_forced: bool) -> Result<(), ApiError> {
    let node = Arc::clone(node);
    run_blocking(move || {
        moves::begin_hand_over(&node, is_forced).map_err(|reason| not_movable_error(&reason))
    })
    .await
}

/// Deletes all virtual hosts, users and parameters of a single node, then creates the defaults and
/// imports the definitions of its settings.
///
/// Available only after `stop_app`, on the socket in the data directory.
#[cfg_attr(test, utoipa::path(post, path = "/api/maintenance/reset", tag = "service",
    params(("force" = Option<bool>, Query, description = "Also delete protected virtual hosts"))))]
pub(crate) async fn reset(
    State(node): State<Arc<Node>>,
    Extension(peer): Extension<Peer>,
    caller: Caller,
    query: Query,
) -> Reply {
    require_socket(&peer, SOCKET_ONLY_ERROR)?;
    let is_forced = query.flag("force");
    // Save the audit records that are still in the virtual hosts, before those are deleted.
    menzil_node::audit::collector::collect(&node).await;
    run_blocking(move || {
        // The definitions are read first, so that nothing is deleted if they are invalid.
        let definitions = at_start::read(&node.settings, &node.users)
            .map_err(|error| ApiError::bad_request(format_args!("nothing was deleted: {error}")))?;
        menzil_node::startup::reset(&node, &caller.actor(), is_forced)?;
        at_start::import_configured_files(&node, definitions).map_err(|error| {
            ApiError::bad_request(format_args!(
                "the node was reset, but the import failed: {error}"
            ))
            .with_possible_effect()
        })?;
        no_content()
    })
    .await
}

/// Revives a drained node, so that it accepts connections again.
#[cfg_attr(test, utoipa::path(delete, path = "/api/maintenance", tag = "service"))]
pub(crate) async fn revive(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    log::info(
        "revived: accepting connections",
        &[("user", &caller.name())],
    );
    node.enter_maintenance(Stage::Serving);
    no_content()
}

/// As `GET /api/maintenance`, for any node of a cluster.
#[cfg_attr(test, utoipa::path(get, path = "/api/nodes/{node}/maintenance", tag = "service",
    responses((status = 200, body = Maintenance))))]
pub(crate) async fn show_node(
    node: State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
) -> Reply {
    // The request has already been forwarded to the named node, so any other name is unknown.
    check_node(&caller, &name)?;
    show(node).await
}

/// As `PUT /api/maintenance`, for any node of a cluster.
#[cfg_attr(test, utoipa::path(put, path = "/api/nodes/{node}/maintenance", tag = "service", request_body = Drain))]
pub(crate) async fn drain_node(
    node: State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body<Drain>,
) -> Reply {
    check_node(&caller, &name)?;
    drain(node, caller, body).await
}

/// As `DELETE /api/maintenance`, for any node of a cluster.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/nodes/{node}/maintenance", tag = "service")
)]
pub(crate) async fn revive_node(
    node: State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
) -> Reply {
    check_node(&caller, &name)?;
    revive(node, caller).await
}
