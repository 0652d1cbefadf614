//! `/api/maintenance`, which is Menzil's own: drain and revive.

use menzil_base::log;
use menzil_node::maintenance::Stage;

use super::prelude::*;

pub(super) fn routes() -> Routes {
    Routes::default().routes(routes!(show, drain, revive))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Drain {
    /// With false, clients that are connected go on.
    close_connections: Option<bool>,
}

/// Whether the node is being drained, and how many clients it has.
#[utoipa::path(get, path = "/api/maintenance", tag = "service")]
async fn show(State(node): State<Arc<Node>>, _: Monitor) -> Reply {
    ok(&json!({
        "being_drained": node.maintenance.is_draining(),
        "connections": node.clients(),
    }))
}

/// Refuses new clients and sends the others away, until a DELETE or a restart.
#[utoipa::path(put, path = "/api/maintenance", tag = "service", request_body = Drain)]
async fn drain(
    State(node): State<Arc<Node>>,
    Administrator(caller): Administrator,
    Body(asked): Body<Drain>,
) -> Reply {
    let closes = asked.close_connections.unwrap_or(true);
    log::warn(
        "draining: clients are refused",
        &[("user", &caller.name()), ("close_connections", &closes)],
    );
    node.enter_maintenance(if closes {
        Stage::Closing
    } else {
        Stage::Refusing
    });
    no_content()
}

/// Serves clients again.
#[utoipa::path(delete, path = "/api/maintenance", tag = "service")]
async fn revive(State(node): State<Arc<Node>>, Administrator(caller): Administrator) -> Reply {
    log::info("revived: clients are served", &[("user", &caller.name())]);
    node.enter_maintenance(Stage::Serving);
    no_content()
}
