//! `/api/events`: the events of `amq.rabbitmq.event`, read without a queue (ADR 0042).

use menzil_core::{Right, Subject};
use menzil_model::{Table, text_of};
use serde::Serializer;

use crate::definitions::table_to_json;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;

const EXCHANGE: &str = "amq.rabbitmq.event";
/// The queue whose permissions are checked. It is never declared.
const QUEUE: &str = "ctl.events.0000000000000000";

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BrokerEvents {
    /// The events, the oldest first.
    events: Vec<BrokerEvent>,
    /// The `after` of the next request.
    next: String,
    /// Whether events may be missing before these.
    has_gap: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BrokerEvent {
    routing_key: String,
    #[cfg_attr(test, schema(value_type = Object))]
    #[serde(serialize_with = "headers_as_json")]
    headers: Table,
}

/// Returns copies of the events since an earlier request.
///
/// Only the `event_virtual_host` has events. It keeps 16 MiB of them for 60 seconds, until a
/// restart or a change of leader. Needs the permissions to declare and read the queue
/// `ctl.events.0000000000000000`, and to bind it to `amq.rabbitmq.event` with `#`.
#[cfg_attr(test, utoipa::path(get, path = "/api/events/{vhost}", tag = "node",
    params(("after" = Option<String>, Query, description = "The `next` of the previous response. Without it, no events are returned")),
    responses((status = 200, body = BrokerEvents))))]
pub(crate) async fn list(request: VhostRequest, query: Query) -> Reply {
    check_permissions(&request).await?;
    let position = query.number("after")?;
    run_blocking(move || {
        let now_ms = request.node.clock.now_ms();
        let page = request.shard.recent_events.lock().read(now_ms, position);
        let events = page.events.into_iter().map(|event| BrokerEvent {
            routing_key: text_of(event.routing_key.as_bytes()),
            headers: event.headers,
        });
        ok(&BrokerEvents {
            events: events.collect(),
            next: page.next_position.to_string(),
            has_gap: page.has_gap,
        })
    })
    .await
}

/// Requires the permissions that consuming the events through a queue would need, because the
/// events describe every virtual host.
async fn check_permissions(request: &VhostRequest) -> Result<(), ApiError> {
    let exchange = EXCHANGE.as_bytes();
    let every_key = Subject::Topic {
        exchange,
        key: b"#",
        right: Right::Read,
    };
    for subject in [Subject::Exchange(exchange, Right::Read), every_key] {
        if !request.has_permission(subject).await? {
            return Err(ApiError::not_authorised(format_args!(
                "this needs read permission on exchange '{EXCHANGE}' and on its topic '#'"
            )));
        }
    }
    for right in [Right::Configure, Right::Write, Right::Read] {
        if !request
            .has_permission(Subject::Queue(QUEUE.as_bytes(), right))
            .await?
        {
            let right = right.name();
            return Err(ApiError::not_authorised(format_args!(
                "this needs {right} permission on queue '{QUEUE}'"
            )));
        }
    }
    Ok(())
}

/// Converts headers during serialization. Parsed headers can be many times as large, so only one
/// event is converted at a time.
fn headers_as_json<S: Serializer>(headers: &Table, serializer: S) -> Result<S::Ok, S::Error> {
    table_to_json(headers).serialize(serializer)
}
