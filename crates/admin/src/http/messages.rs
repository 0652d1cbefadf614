//! Publishes, gets and replays messages.

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use menzil_core::{Output, Publish};
use menzil_model::text_of;
use menzil_node::client::{Client, Got, Settle};

use super::change::{Change, missing};
use super::fields::{Count, Rest, Short};
use super::prelude::*;
use super::{body, exchanges, properties, queues};

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(publish))
        .routes(routes!(get))
        .routes(routes!(replay))
}

#[derive(Deserialize, ToSchema)]
struct NewMessage {
    routing_key: Short,
    payload: String,
    payload_encoding: PayloadEncoding,
    /// AMQP message properties, such as `delivery_mode` (2 is persistent) and `headers`.
    #[serde(default)]
    #[schema(value_type = Object)]
    properties: properties::Given,
    /// Ignored; use `properties`.
    #[serde(default, rename = "delivery_mode")]
    _delivery_mode: Value,
    /// Ignored; use `properties`.
    #[serde(default, rename = "headers")]
    _headers: Value,
    /// Ignored; use `properties`.
    #[serde(default, rename = "props")]
    _props: Value,
    /// Ignored; the response always includes `routed`.
    #[serde(default, rename = "mandatory")]
    _mandatory: Value,
    #[serde(flatten)]
    _rest: Rest,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum PayloadEncoding {
    String,
    Base64,
}

/// Publishes a message.
///
/// Like a publisher confirm, the response to a persistent message is sent once it is on disk.
#[utoipa::path(post, path = "/api/exchanges/{vhost}/{name}/publish", tag = "messages", request_body = NewMessage, responses(
    (status = 200, description = "`routed` is true if the message reached a queue"),
    (status = 503, description = "An alarm blocks publishers, or the node is drained"),
))]
async fn publish(
    change: Change,
    Path((_, name)): Path<(String, Short)>,
    request: axum::extract::Request,
) -> Reply {
    let body = read_body(&change.node, request, MESSAGES_BYTES_MAX).await?;
    exchanges::find(&change.shard, &name).map_err(|_| missing("exchange_not_found"))?;
    let node = Arc::clone(&change.node);
    let publish = blocking(move || publish_of(&node, &name, body::parse(&body)?)).await?;
    let work = |mut client: Client| async move {
        client.publish(publish).await?;
        client.next().await
    };
    // A return precedes the confirm of a message that was not routed.
    let Output::Confirm { accepted, .. } = change.carry_out(work).await? else {
        return ok(&json!({ "routed": false }));
    };
    if !accepted {
        return Err(ApiError::bad_request(
            "Unable to publish message. Check queue limits.",
        ));
    }
    ok(&json!({ "routed": true }))
}

fn publish_of(node: &Node, exchange: &Short, message: NewMessage) -> Result<Publish, ApiError> {
    let settings = &node.settings;
    let payload = match message.payload_encoding {
        PayloadEncoding::String => message.payload.into_bytes(),
        PayloadEncoding::Base64 => Base64::decode_vec(&message.payload.replace(['\r', '\n'], ""))
            .map_err(|_| ApiError::bad_request("payload: invalid base64"))?,
    };
    if payload.len() as u64 > settings.message_bytes_max.0 {
        return Err(ApiError::bad_request(
            "payload: larger than message_bytes_max",
        ));
    }
    let properties = message.properties.encoded();
    // No consumer could be sent it.
    if properties.len() as u64 + HEADER_FRAME_BYTES > settings.frame_max.0 {
        return Err(ApiError::bad_request("properties: larger than frame_max"));
    }
    Ok(Publish {
        exchange: exchange.exchange(),
        routing_key: message.routing_key.name(),
        mandatory: true,
        properties,
        body: payload
            .chunks(settings.chunk_bytes())
            .map(Bytes::copy_from_slice)
            .collect(),
    })
}

#[derive(Deserialize, ToSchema)]
struct Wanted {
    /// Maximum number of messages. A response is limited to 10,000 messages or 20 MiB.
    count: Count,
    ackmode: AckMode,
    /// `auto` returns UTF-8 payloads as strings and others as base64.
    #[serde(default)]
    encoding: Encoding,
    /// Truncates each payload to this many bytes.
    #[schema(value_type = Option<u64>)]
    truncate: Option<Count>,
    /// Ignored; use `ackmode`.
    #[serde(default, rename = "requeue")]
    _requeue: Value,
    #[serde(flatten)]
    _rest: Rest,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum AckMode {
    AckRequeueTrue,
    AckRequeueFalse,
    RejectRequeueTrue,
    RejectRequeueFalse,
}

#[derive(Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Encoding {
    #[default]
    Auto,
    Base64,
}

/// Gets messages from the head of a queue.
///
/// Messages that are not requeued are removed before the response is sent, and are lost if it does
/// not arrive. Use this for inspection, not for consuming.
#[utoipa::path(post, path = "/api/queues/{vhost}/{name}/get", tag = "messages", request_body = Wanted)]
async fn get(
    change: Change,
    Path((_, name)): Path<(String, Short)>,
    Body(wanted): Body<Wanted>,
) -> Reply {
    queues::find(&change.shard, &name).map_err(|_| missing("queue_not_found"))?;
    let work = |mut client: Client| async move {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        while (messages.len() as u64) < wanted.count.0.min(MESSAGES_MAX)
            && bytes < MESSAGES_BYTES_MAX as u64
            && let Some(got) = client.get(name.name()).await?
        {
            bytes += got.message.total_bytes();
            messages.push(got);
        }
        client.settle(match wanted.ackmode {
            AckMode::AckRequeueTrue | AckMode::RejectRequeueTrue => Settle::Requeue,
            AckMode::AckRequeueFalse => Settle::Acknowledge,
            AckMode::RejectRequeueFalse => Settle::Reject,
        });
        Ok((messages, wanted))
    };
    let (messages, wanted) = change.carry_out(work).await?;
    blocking(move || {
        let shown: Vec<_> = messages.iter().map(|got| json(got, &wanted)).collect();
        ok(&shown)
    })
    .await
}

fn json(got: &Got, wanted: &Wanted) -> Value {
    let message = &got.message;
    let mut body = message.body_parts().collect::<Vec<_>>().concat();
    if let Some(Count(shown)) = wanted.truncate {
        body.truncate(usize::try_from(shown).unwrap_or(usize::MAX));
    }
    let (payload, encoding) = match (&wanted.encoding, std::str::from_utf8(&body)) {
        (Encoding::Auto, Ok(text)) => (text.to_owned(), "string"),
        _ => (Base64::encode_string(&body), "base64"),
    };
    json!({
        "exchange": text_of(message.exchange()),
        "routing_key": text_of(message.routing_key()),
        "redelivered": got.redelivered,
        "message_count": got.message_count,
        "properties": properties::json(got.properties.as_deref().unwrap_or_else(|| message.properties())),
        "payload": payload,
        "payload_bytes": message.body_bytes(),
        "payload_encoding": encoding,
    })
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Replay {
    /// Number of messages to process, from the head of the queue. Default: all ready messages.
    count: Option<u64>,
}

/// Routes messages captured by an alternate exchange through their original exchange again.
///
/// Each message moves in one journal record, so a crash cannot lose or duplicate it. A message that
/// is still unroutable, or whose target queue is full, keeps its position.
#[utoipa::path(post, path = "/api/queues/{vhost}/{name}/replay", tag = "messages", request_body = Replay, responses(
    (status = 200, description = "The counts `replayed`, `unroutable`, `refused`, `denied` and `remaining`"),
))]
async fn replay(
    change: Change,
    Path((_, name)): Path<(String, Short)>,
    Body(asked): Body<Replay>,
) -> Reply {
    let ready = queues::find(&change.shard, &name)?.ready;
    let count = asked.count.map_or(ready, |count| count.min(ready));
    let work = move |mut client: Client| async move { client.replay(&name.name(), count).await };
    ok(&change.carry_out(work).await?)
}

const MESSAGES_MAX: u64 = 10_000;
const MESSAGES_BYTES_MAX: usize = 20 << 20;
/// Around the properties (AMQP 0-9-1 §4.2.6.1).
const HEADER_FRAME_BYTES: u64 = 20;
