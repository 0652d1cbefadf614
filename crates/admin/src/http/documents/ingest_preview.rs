//! `/api/previews/ingest-rule`: shows what an ingest rule makes of a sample message.

use base64ct::{Base64, Encoding};
use menzil_base::config::IngestRule;
use menzil_ingest::preview::Preview;
use menzil_node::metadata::ingest_rules;

use super::ingest_rules::parse_rule;
use crate::http::prelude::*;

/// A rule and a message.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct IngestSample {
    /// The name of an existing rule, or the fields of a new one. By default, a new one matches all
    /// topics.
    rule: Value,
    /// The topic name, or the routing key for a rule on an exchange.
    topic: String,
    payload: String,
    /// `string` (the default) or `base64`.
    payload_encoding: Option<String>,
}

/// Returns the documents and readings that an ingest rule makes of a message, and what it skips.
///
/// Nothing is stored.
#[cfg_attr(test, utoipa::path(post, path = "/api/previews/ingest-rule/{vhost}", tag = "documents",
    request_body = IngestSample, responses((status = 200, body = schemas::IngestPreview))))]
pub(crate) async fn preview(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    Body(sample): Body<IngestSample>,
) -> Reply {
    let shard = caller.accessible_shard(&node, &vhost)?;
    let rule = match sample.rule.as_str() {
        Some(name) => ingest_rules::all(&node.settings, &node.catalog.read(), &shard.name)
            .into_iter()
            .find(|rule| rule.name() == name)
            .ok_or_else(|| {
                ApiError::bad_request(format_args!("there is no ingest rule {name:?}"))
            })?,
        None => unsaved_rule(sample.rule)?,
    };
    let payload = match sample.payload_encoding.as_deref() {
        None | Some("string") => sample.payload.into_bytes(),
        Some("base64") => Base64::decode_vec(&sample.payload)
            .map_err(|_| ApiError::bad_request("payload is not valid Base64"))?,
        Some(_) => {
            return Err(ApiError::bad_request(
                "payload_encoding must be string or base64",
            ));
        }
    };
    let topic = sample.topic;
    let now_ms = node.clock.to_calendar_ms(node.clock.now_ms());
    run_blocking(move || ok(&Preview::new(&rule, &topic, &payload, now_ms))).await
}

fn unsaved_rule(value: Value) -> Result<IngestRule, ApiError> {
    let Value::Object(mut fields) = value else {
        return Err(ApiError::bad_request(
            "rule must be the name of an ingest rule, or an object",
        ));
    };
    fields.insert("name".to_owned(), "preview".into());
    fields.insert("collection".to_owned(), "preview".into());
    let mut rule = parse_rule(fields).map_err(ApiError::bad_request)?;
    if rule.topic.is_none() && rule.exchange.is_none() {
        rule.topic = Some("#".to_owned());
    }
    rule.check().map_err(ApiError::bad_request)?;
    Ok(rule)
}
