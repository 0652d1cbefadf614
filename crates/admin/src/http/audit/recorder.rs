//! Records the requests that [`ACTIONS`] lists.
//!
//! Invariant: a request is recorded before its response is sent, and also if its client has left.

use axum::body::{Body as Content, HttpBody as _, to_bytes};
use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use axum::http::Method;
use axum::response::Response;
use axum::routing::MethodFilter;
use menzil_node::catalog::audit::Record;
use menzil_node::driver::shard_driver::ShardDriver;

use super::actions::{ACTIONS, Action, Field, Source};
use crate::http::prelude::*;
use crate::http::request::body::{JSON_BYTES_MAX, Kept};
use crate::http::routes::Handler;

/// The action of a route, if its requests are recorded.
pub(crate) fn action_of(method: MethodFilter, path: &str) -> Option<&'static Action> {
    let mut all = ACTIONS.iter();
    all.find(|action| action.method == method && action.path == path)
}

/// Runs the handler, and records the action if it succeeds.
pub(crate) async fn serve(
    action: &'static Action,
    handler: Handler,
    admin: Admin,
    request: Request,
) -> Reply {
    let task = tokio::spawn(serve_and_record(action, handler, admin, request));
    task.await.map_err(ApiError::internal)?
}

async fn serve_and_record(
    action: &Action,
    handler: Handler,
    admin: Admin,
    request: Request,
) -> Reply {
    let (mut parts, body) = request.into_parts();
    let node = Arc::clone(&admin.node);
    let actor = Caller::from_request_parts(&mut parts, &admin)
        .await?
        .actor();
    let path = RawPathParams::from_request_parts(&mut parts, &admin).await;
    let path: Vec<(String, String)> = (path.iter().flat_map(RawPathParams::iter))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let (vhost, others): (Vec<_>, Vec<_>) = path.iter().partition(|(name, _)| name == "vhost");
    let shard = (vhost.first()).and_then(|(_, vhost)| node.shards.get(vhost.as_bytes()));
    let query = Query::parse(parts.uri.query().unwrap_or_default().as_bytes());
    let (kept, is_head) = (
        parts.extensions.get::<Kept>().cloned(),
        parts.method == Method::HEAD,
    );

    let response = handler(Request::from_parts(parts, body), admin).await;

    let is_recorded = response.status().is_success() && !is_head;
    let Some(shard) = shard.filter(|_| is_recorded) else {
        return Ok(response);
    };
    let object = others.first().map_or("", |(_, value)| value.as_str());
    let vhost = Some(shard.name.as_bytes());
    let Some(mut record) = actor.record(action.name, vhost, object.as_bytes()) else {
        return Ok(response);
    };
    for (name, value) in others.into_iter().skip(1) {
        record.add_detail(name, value.as_str());
    }
    let (response, answer) = with_json(response).await?;
    let asked = kept.as_ref().and_then(Kept::bytes);
    let asked = asked.and_then(|bytes| serde_json::from_slice(bytes).ok());
    if let Some(record) = with_fields(record, action, &query, [asked.unwrap_or_default(), answer]) {
        menzil_node::audit::record(&node, &shard, record).await;
    }
    Ok(response)
}

/// Records an action that depends on the request's body, and so has no row in [`ACTIONS`]. Details
/// that are null are left out.
pub(crate) async fn record(
    (node, caller, shard): (&Node, &Caller, &ShardDriver),
    (action, object): (&str, &[u8]),
    details: Value,
) {
    let vhost = Some(shard.name.as_bytes());
    if let Some(mut record) = caller.actor().record(action, vhost, object) {
        let details = details.as_object().into_iter().flatten();
        for (name, value) in details.filter(|(_, value)| !value.is_null()) {
            record.add_detail(name, value.clone());
        }
        menzil_node::audit::record(node, shard, record).await;
    }
}

/// The response and its JSON; null if it is streamed or large.
async fn with_json(response: Response) -> Result<(Response, Value), ApiError> {
    let bytes = response.body().size_hint().exact();
    if bytes.is_none_or(|bytes| bytes > JSON_BYTES_MAX as u64) {
        return Ok((response, Value::Null));
    }
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, JSON_BYTES_MAX).await;
    let body = body.map_err(ApiError::internal)?;
    let json = serde_json::from_slice(&body).unwrap_or_default();
    Ok((Response::from_parts(parts, Content::from(body)), json))
}

/// Adds the action's fields to its record. `None` for a dry run.
fn with_fields(
    mut record: Record,
    action: &Action,
    query: &Query,
    [request, response]: [Value; 2],
) -> Option<Record> {
    for (source, name, field) in action.fields {
        let value = match source {
            Source::Query if query.flag(name) => Some(Value::Bool(true)),
            Source::Query => query.text(name).map(Value::from),
            Source::Request => request.get(name).cloned(),
            Source::Response => response.get(name).cloned(),
        };
        match (field, value) {
            (Field::DryRun, Some(Value::Bool(true))) => return None,
            (Field::DryRun, _) | (_, None | Some(Value::Null)) => {}
            (Field::Presence, Some(value)) if is_empty(&value) => {}
            (Field::Presence, Some(_)) => record.add_detail(name, true),
            (Field::Value, Some(Value::Array(items))) => record.add_detail(name, items.len()),
            (Field::Value, Some(value)) => record.add_detail(name, value),
        }
    }
    Some(record)
}

/// Whether the value holds nothing but nulls and empty collections.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}
