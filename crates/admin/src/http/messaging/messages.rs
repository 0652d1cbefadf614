//! The HTTP routes that publish a message to an exchange and get messages from a queue.
//!
//! Both run through an in-process client that has the caller's permissions.
//!
//! A shard is the state of one virtual host.

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use menzil_core::{DeliveryControl, Output, Publish, QueueView};
use menzil_node::client::{Client, ClientError, FetchedMessage, SettleAction};
use serde::Serialize;

use super::payload::{
    BodyFormat, Encoding, MESSAGES_BYTES_MAX, MESSAGES_MAX, PayloadEncoding, QueueMessage,
};
use super::properties;
use crate::delivery_controls::control_name;
use crate::http::audit::pending::PendingRecord;
use crate::http::budget::{self, NonEvictable};
use crate::http::objects::{exchanges, queues};
use crate::http::prelude::*;
use crate::http::request::body;
use crate::http::request::change::{VhostRequest, not_found_with_reason};
use crate::http::request::fields::{Count, Rest, Short};
use crate::http::response::answer::ok_with_payloads;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct NewMessage {
    routing_key: Short,
    payload: String,
    payload_encoding: PayloadEncoding,
    /// AMQP message properties, such as `delivery_mode` (2 is persistent) and `headers`.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = HashMap<String, Value>))]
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

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PublishResult {
    /// Whether the message reached a queue.
    routed: bool,
}

/// Publishes a message.
///
/// Like a publisher confirm, the response to a persistent message is sent once it is on disk.
#[cfg_attr(test, utoipa::path(post, path = "/api/exchanges/{vhost}/{name}/publish", tag = "messages", request_body = NewMessage, responses(
    (status = 200, body = PublishResult),
    (status = 503, description = "An alarm blocks publishers, or the node is drained"),
)))]
pub(crate) async fn publish(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    http_request: axum::extract::Request,
) -> Reply {
    let body = read_body(&request.node, http_request, MESSAGES_BYTES_MAX).await?;
    exchanges::find(&request.shard, &name)
        .map_err(|_| not_found_with_reason("exchange_not_found"))?;
    let node = Arc::clone(&request.node);
    let publish = run_blocking(move || build_publish(&node, &name, body::parse(&body)?)).await?;
    let work = |mut client: Client| async move {
        client.publish(publish).await?;
        client.next_output().await
    };
    // A return precedes the confirm of a message that was not routed.
    let Output::Confirm { accepted, .. } = request.execute(work).await? else {
        return ok(&PublishResult { routed: false });
    };
    if !accepted {
        return Err(ApiError::bad_request(
            "Unable to publish message. Check queue limits.",
        ));
    }
    ok(&PublishResult { routed: true })
}

/// Decodes a message and checks its size. The publish is mandatory, so that the broker returns an
/// unroutable message.
fn build_publish(node: &Node, exchange: &Short, message: NewMessage) -> Result<Publish, ApiError> {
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
    let properties = message.properties.encode();
    // A content header must fit in one frame, or no consumer could receive the message.
    if properties.len() as u64 + HEADER_FRAME_BYTES > settings.frame_max.0 {
        return Err(ApiError::bad_request("properties: larger than frame_max"));
    }
    Ok(Publish {
        exchange: exchange.exchange_name(),
        routing_key: message.routing_key.name(),
        mandatory: true,
        properties,
        body: payload
            .chunks(settings.chunk_bytes())
            .map(Bytes::copy_from_slice)
            .collect(),
    })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Wanted {
    /// Maximum number of messages. A response is limited to 10,000 messages or 20 MiB.
    count: Count,
    ackmode: AckMode,
    /// `auto` returns UTF-8 payloads as strings and others as base64.
    #[serde(default)]
    encoding: Encoding,
    /// Truncates each payload to this many bytes.
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    truncate: Option<Count>,
    /// Ignored; use `ackmode`.
    #[serde(default, rename = "requeue")]
    _requeue: Value,
    /// Ignored. Version 1 of rabbitmqadmin sends it.
    #[serde(default, rename = "payload_file")]
    _payload_file: Value,
    #[serde(flatten)]
    _rest: Rest,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum AckMode {
    AckRequeueTrue,
    AckRequeueFalse,
    RejectRequeueTrue,
    RejectRequeueFalse,
}

impl AckMode {
    fn settle_action(&self) -> SettleAction {
        match self {
            Self::AckRequeueTrue | Self::RejectRequeueTrue => SettleAction::Requeue,
            Self::AckRequeueFalse => SettleAction::Acknowledge,
            Self::RejectRequeueFalse => SettleAction::Reject,
        }
    }
}

/// Gets messages from the head of a queue.
///
/// Messages that are not requeued are removed before the response is sent, and are lost if it does
/// not arrive. To look at messages, use `GET …/messages`. The response is 409 if the queue has
/// messages, but its pause, `delivery-rate` or `max-unacked` allows no delivery.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/get", tag = "messages", request_body = Wanted,
    responses((status = 200, body = Vec<QueueMessage>))))]
pub(crate) async fn get(
    request: VhostRequest,
    Path((vhost, name)): Path<(String, Short)>,
    Body(options): Body<Wanted>,
) -> Reply {
    let queue = queues::find(&request.shard, &name)
        .map_err(|_| not_found_with_reason("queue_not_found"))?;
    let settle = options.ackmode.settle_action();
    let removes_messages = settle != SettleAction::Requeue;
    let action = if removes_messages {
        "messages.consumed"
    } else {
        "messages.requeued"
    };
    // The audit record is written only if the request gets at least one message.
    let record = PendingRecord::new(
        &request.node,
        &request.caller,
        action,
        Some(&vhost),
        name.as_bytes(),
    );
    // `reader` is this request's account in the memory budget for responses. A response with
    // removed messages holds their only copy, so it must pass a further limit before anything is
    // removed.
    let reader = budget::current_reader()?;
    if removes_messages {
        budget::removal::admit_get(&reader)?;
    }

    let node = Arc::clone(&request.node);
    let commit_progress = request.shard.commit_progress.clone();
    let count_max = options.count.0.min(MESSAGES_MAX);
    // The messages leave the task through a channel, so that they are available even if the commit
    // fails afterwards.
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let work = move |mut client: Client| async move {
        let (messages, bytes) = fetch_messages(&mut client, &name, count_max).await?;
        if removes_messages && count_max > 0 {
            // Record the caller as a user who consumes from this queue, which `Client::get` does
            // not do.
            client.record_reader(&name.name());
        }
        // Charge the fetched messages to the memory budget for responses.
        reader.finish_read(bytes);
        if !messages.is_empty()
            && let Some(mut record) = record
        {
            record.add_detail("messages", messages.len());
            record.finish().await;
        }
        if removes_messages && !messages.is_empty() {
            // The response must reveal no message whose publish is not committed.
            node.log.sync(&commit_progress).await?;
        }
        client.settle(settle);
        let _ = sender.send(messages);
        Ok(())
    };

    let committed = request.execute(work).await;
    let messages = receiver.await.unwrap_or_default();
    // After a failed commit, the messages may have been removed nevertheless. They are returned
    // instead of the error, because this could be their only copy.
    if !removes_messages || messages.is_empty() {
        committed?;
    }
    if messages.is_empty() && count_max > 0 {
        check_not_limited(&queue)?;
    }
    run_blocking(move || build_get_response(&messages, &options)).await
}

/// Fails if a delivery control explains why no message was fetched. Scripts take an empty response
/// to mean that the queue is empty.
fn check_not_limited(queue: &QueueView) -> Result<(), ApiError> {
    let by_rate = queue.delivery_rate().map(|_| DeliveryControl::Rate);
    match queue.limited_by.or(by_rate) {
        Some(control) if queue.ready > 0 => Err(ApiError::new(
            StatusCode::CONFLICT,
            "deliveries_limited",
            format_args!(
                "the queue has messages, but the control {} allows no delivery now; try again later, \
                 or peek at them or move them instead",
                control_name(control)
            ),
        )),
        Some(_) | None => Ok(()),
    }
}

/// Fetches messages until the queue is empty or the response is full. Returns them with their total
/// size.
async fn fetch_messages(
    client: &mut Client,
    name: &Short,
    count_max: u64,
) -> Result<(Vec<FetchedMessage>, u64), ClientError> {
    let mut messages = Vec::new();
    let mut bytes = 0;
    while (messages.len() as u64) < count_max
        && bytes < MESSAGES_BYTES_MAX as u64
        && let Some(fetched) = client.get(name.name()).await?
    {
        bytes += fetched.message.total_bytes();
        messages.push(fetched);
    }
    Ok((messages, bytes))
}

fn build_get_response(messages: &[FetchedMessage], options: &Wanted) -> Reply {
    let items: Vec<_> = messages
        .iter()
        .map(|fetched| queue_message(fetched, options))
        .collect();
    let mut response = ok_with_payloads(&items, items.iter().map(|item| &item.payload))?;
    if options.ackmode.settle_action() != SettleAction::Requeue {
        // The response has the only copy, so it must not be dropped to free memory.
        response.extensions_mut().insert(NonEvictable);
    }
    Ok(response)
}

fn queue_message(fetched: &FetchedMessage, options: &Wanted) -> QueueMessage {
    let format = BodyFormat {
        encoding: options.encoding,
        truncate: options.truncate.map(|bytes| bytes.0),
    };
    QueueMessage {
        message_count: fetched.message_count.into(),
        redelivered: fetched.redelivered,
        ..QueueMessage::from_message(&fetched.message, fetched.properties.as_deref(), format)
    }
}

/// The size of a content header frame without its properties (AMQP 0-9-1 §4.2.6.1).
pub(super) const HEADER_FRAME_BYTES: u64 = 20;
