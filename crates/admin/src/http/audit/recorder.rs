//! Records requests in the audit trail, which is the log of who did what. The route table gives
//! each audited route an [`Action`], which lists the fields to record.
//!
//! Invariant: a record is written before the first effect of its request. For an export, that
//! effect is sending the response. The outcome is added even if the client has disconnected.

use axum::body::{Body as Content, HttpBody as _, to_bytes};
use axum::response::{IntoResponse as _, Response};
use menzil_base::host;

use super::pending::PendingRecord;
use crate::http::prelude::*;
use crate::http::request::body::JSON_BYTES_MAX;
use crate::http::response::error::{NoEffect, PartialCount, PossibleEffect};
use crate::http::routes::effect::{Action, AuditMode};
use crate::http::routes::fields::{AuditUsage, Field, Source};
use crate::http::routes::options::Options;

/// Prepares the record of a request, with the path's parameters and the options that its route
/// lists. Returns `None` if auditing is off.
pub(crate) fn prepare_record(
    node: &Arc<Node>,
    caller: &Caller,
    action: &Action,
    options: &Options,
) -> Option<PendingRecord> {
    let vhost = options.parameter("vhost");
    let mut parameters = options.path.iter().filter(|(name, _)| *name != "vhost");
    // The first parameter besides the virtual host names the object, and the others are details.
    let object = parameters.next().map_or("", |(_, value)| value.as_str());
    let mut record = PendingRecord::new(node, caller, action.name, vhost, object.as_bytes())?;
    record.audit_mode = action.audit_mode;
    for (name, value) in parameters {
        record.add_detail(name, value.as_str());
    }
    if vhost.is_none() && node.cluster.is_some() {
        record.add_detail("on_node", host::node_name());
    }
    for field in action.fields {
        let value = match field.source {
            Source::Query => options.query.text(field.name).map(Value::from),
            Source::Body => options.body.get(field.name).cloned(),
            Source::Response => None,
        };
        add_field(&mut record, field, value);
    }
    Some(record)
}

/// Runs the handler of an export, and records it before the response is sent.
pub(crate) async fn run_export(
    record: PendingRecord,
    handler: impl Future<Output = Response>,
) -> Response {
    let response = handler.await;
    if response.status().is_success() {
        record.finish().await;
    }
    response
}

/// Records a change, runs its handler to the end, and adds the outcome to the record.
pub(crate) async fn run_change(
    mut record: PendingRecord,
    action: &'static Action,
    handler: impl Future<Output = Response> + Send + 'static,
) -> Response {
    // A separate task is not cancelled when the client disconnects.
    tokio::spawn(async move {
        record.begin().await;
        add_outcome(record, action, handler.await).await
    })
    .await
    .map_err(ApiError::internal)
    .into_response()
}

async fn add_outcome(mut record: PendingRecord, action: &Action, response: Response) -> Reply {
    if !response.status().is_success() || response.extensions().get::<NoEffect>().is_some() {
        // An action with `AuditMode::Appended` is a single command, so a failure means that it had
        // no effect.
        let may_have_acted = action.audit_mode != AuditMode::Appended
            && response.extensions().get::<PossibleEffect>().is_some();
        if let Some(partial) = response.extensions().get::<PartialCount>() {
            record.add_detail(partial.field, partial.count);
        }
        record.fail(response.status(), may_have_acted).await;
        return Ok(response);
    }
    let (response, body) = parse_json_body(response).await?;
    for field in action.fields {
        if field.source == Source::Response {
            add_field(&mut record, field, body.get(field.name).cloned());
        }
    }
    record.finish().await;
    Ok(response)
}

/// Returns the response with its parsed body, which is null if the body is streamed or large.
async fn parse_json_body(response: Response) -> Result<(Response, Value), ApiError> {
    let bytes = response.body().size_hint().exact();
    if bytes.is_none_or(|bytes| bytes > JSON_BYTES_MAX as u64) {
        return Ok((response, Value::Null));
    }
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, JSON_BYTES_MAX)
        .await
        .map_err(ApiError::internal)?;
    let json = serde_json::from_slice(&body).unwrap_or_default();
    Ok((Response::from_parts(parts, Content::from(body)), json))
}

fn add_field(record: &mut PendingRecord, field: &Field, value: Option<Value>) {
    match (field.usage, value) {
        (AuditUsage::DryRun | AuditUsage::Unrecorded, _) | (_, None) => {}
        (AuditUsage::Presence, Some(value)) if is_empty(&value) => {}
        (AuditUsage::Presence, Some(_)) => record.add_detail(field.name, true),
        (AuditUsage::Value, Some(Value::Array(items))) => {
            record.add_detail(field.name, items.len());
        }
        (AuditUsage::Value, Some(value)) => record.add_detail(field.name, value),
    }
}

/// Returns whether the value holds nothing but nulls and empty collections.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}
