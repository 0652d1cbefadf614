//! `/api/mqtt/import`: imports sessions and retained messages from another broker.

use menzil_base::log;
use menzil_node::auth::access::Owner;
use menzil_node::auth::sessions::import::{self, ImportError};

use crate::definitions::CONTENT_BYTES_MAX;
use crate::http::prelude::*;
use crate::http::request::body::parse;
use crate::http::request::change::VhostRequest;

/// Imports MQTT sessions and retained messages. Needs the `administrator` tag.
///
/// `menzil migrate` calls this route with `retained` and `sessions`, in up to 256 MiB. The caller
/// needs write permission on `mqtt_exchange` and on each topic. Existing sessions and retained
/// messages stay as they are. The response follows the commit; it has the numbers of imported
/// items, and lists the others in `left_out`.
#[cfg_attr(test, utoipa::path(post, path = "/api/mqtt/import/{vhost}", tag = "mqtt", request_body = Object,
    responses((status = 200, body = Object))))]
pub(crate) async fn import(request: VhostRequest, http_request: axum::extract::Request) -> Reply {
    let bytes = read_body(&request.node, http_request, CONTENT_BYTES_MAX).await?;
    run_blocking(move || {
        let caller = Owner::from_identity(&request.node.users, &request.caller.identity);
        let outcome = import::import(&request.node, &request.shard, &caller, &parse(&bytes)?)
            .map_err(|error| match error {
                ImportError::Denied(denial) => ApiError::from(denial),
                ImportError::Unavailable(reason) => ApiError::unavailable(reason),
            })?;
        log::info(
            "MQTT state imported",
            &[
                ("vhost", &request.shard.name),
                ("retained", &outcome.retained),
                ("sessions", &outcome.sessions),
                ("messages", &outcome.messages),
                ("by", &request.caller.name()),
            ],
        );
        ok(&outcome)
    })
    .await
}
