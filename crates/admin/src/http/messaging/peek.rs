//! Shows the messages of a queue without consuming them.
//!
//! An entry is a message's place in a queue, and a cursor reads the entries that are in one state,
//! such as ready.
//!
//! A shard is the state of one virtual host.

use axum::http::header;
use axum::response::IntoResponse as _;
use menzil_base::log::format_timestamp;
use menzil_core::{EntryState, PeekedEntry};
use menzil_model::{Message, Sequence};
use menzil_node::driver::connection_view::connection;
use menzil_node::inspection::peek::Cursor;
use serde::Serialize;

use super::message_filter::Filter;
use super::payload::{BodyFormat, Encoding, MESSAGES_BYTES_MAX, MESSAGES_MAX, QueueMessage};
use super::scan;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason};
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;
use crate::http::response::answer::{ResponseBody, ok_with_payloads};
use crate::http::response::payload::Payload;

/// The number of messages that are returned if `count` is not given.
pub(crate) const COUNT_DEFAULT: u64 = 10;

/// A message in a queue, with the fields of `POST …/get`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct PeekedMessage {
    /// Identifies the message in this queue. A transient message gets a new ID when the leader
    /// changes.
    id: String,
    state: MessageState,
    /// The channel that holds the unacknowledged message. Absent if the message waits to be
    /// dead-lettered.
    #[serde(skip_serializing_if = "Option::is_none")]
    holder: Option<MessageHolder>,
    /// When it arrived in this queue, to the second. Null if that is unknown.
    arrived_at: Option<String>,
    /// When its retry delay ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_at: Option<String>,
    #[serde(flatten)]
    message: QueueMessage,
    #[serde(skip)]
    sequence: Sequence,
}

#[derive(Clone, Copy, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum MessageState {
    Ready,
    Unacknowledged,
    /// It waits for a delayed retry.
    Retrying,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MessageHolder {
    connection: String,
    channel: String,
    /// The tag of the consumer, or null if the message was fetched with `basic.get`.
    consumer_tag: Option<String>,
}

/// The messages that a scan found, and where it ended.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MessageScan {
    messages: Vec<PeekedMessage>,
    /// The number of messages that this request looked at.
    scanned: u64,
    /// The `after` that continues the scan; null at the end of the queue.
    next: Option<String>,
}

/// Documents the options of [`list`] and [`search`], which read them from a [`Query`].
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "only its schema is used")]
struct Options {
    /// Maximum number of messages; 10 by default. A response is limited to 10,000 messages or 20
    /// MiB.
    count: Option<u64>,
    /// Start after the message with this `id`.
    after: Option<String>,
    /// `ready` (default), `unacknowledged` or `retrying`.
    state: Option<String>,
    /// `auto` (default) returns UTF-8 payloads as strings and others as base64; or `base64`.
    encoding: Option<String>,
    /// Truncates each payload to this many bytes.
    truncate: Option<u64>,
    /// Only routing keys that match this topic pattern, such as `order.*.paid`.
    key: Option<String>,
    /// Only messages with this header: `NAME` or `NAME=VALUE`. May be repeated.
    header: Option<Vec<String>>,
    /// Only messages with this property, such as `message_id=42`. May be repeated.
    property: Option<Vec<String>>,
    /// Only bodies that contain this text.
    contains: Option<String>,
    /// Only bodies of at least this many bytes.
    size_min: Option<u64>,
    /// Only bodies of at most this many bytes.
    size_max: Option<u64>,
    /// Only the dead letters of one group: its `cause`, as JSON.
    cause: Option<String>,
}

/// Returns messages in the order of delivery, without consuming or changing them.
///
/// Needs read permission on the queue. A request looks at up to 10,000 messages or 64 MiB, so use
/// `…/scan` to filter a long queue.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/messages", tag = "messages", params(Options),
    responses((status = 200, body = Vec<PeekedMessage>))))]
pub(crate) async fn list(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let cursor = scan::open_cursor(&request, &name).await?;
    scan::run_with_cursor(cursor, move |cursor| {
        let found = scan_matching(cursor, &query)?.messages;
        ok_with_payloads(&found, payloads(&found))
    })
    .await
}

/// Like `…/messages`, and also tells how many messages were scanned and where to continue.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/scan", tag = "messages", params(Options),
    responses((status = 200, body = MessageScan))))]
pub(crate) async fn search(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let cursor = scan::open_cursor(&request, &name).await?;
    scan::run_with_cursor(cursor, move |cursor| {
        let found = scan_matching(cursor, &query)?;
        ok_with_payloads(&found, payloads(&found.messages))
    })
    .await
}

/// Returns one message in any state, without consuming or changing it.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/messages/{id}", tag = "messages", params(
    ("encoding" = Option<String>, Query, description = "`auto` (default) or `base64`"),
    ("truncate" = Option<u64>, Query, description = "Truncates the payload to this many bytes"),
), responses((status = 200, body = PeekedMessage))))]
pub(crate) async fn show(
    request: VhostRequest,
    Path((_, name, id)): Path<(String, Short, u64)>,
    query: Query,
) -> Reply {
    let mut cursor = scan::open_cursor(&request, &name).await?;
    let format = parse_body_format(&query)?;
    cursor.body_bytes = format.truncate.unwrap_or(u64::MAX);
    scan::run_with_cursor(cursor, move |cursor| {
        let (entry, message) = find(cursor, id)?;
        let mut found = [describe_message(cursor, &entry, &message, format)];
        add_holders(cursor, &mut found);
        ok_with_payloads(&found.first(), payloads(&found))
    })
    .await
}

/// Downloads the body of one message, without consuming or changing it.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/messages/{id}/body", tag = "messages",
    responses((status = 200, content_type = "application/octet-stream", body = String))))]
pub(crate) async fn download(
    request: VhostRequest,
    Path((_, name, id)): Path<(String, Short, u64)>,
) -> Reply {
    let cursor = scan::open_cursor(&request, &name).await?;
    scan::run_with_cursor(cursor, move |cursor| {
        let (_, message) = find(cursor, id)?;
        let mut body = ResponseBody::default();
        body.push(Payload::verbatim(message.body_parts()));
        let disposition = format!("attachment; filename=\"message-{id}.bin\"");
        let headers = [
            (header::CONTENT_DISPOSITION, disposition.as_str()),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        Ok((headers, body.respond("application/octet-stream")).into_response())
    })
    .await
}

fn payloads(messages: &[PeekedMessage]) -> impl Iterator<Item = &Payload> {
    messages.iter().map(|item| &item.message.payload)
}

/// Scans the queue for one page of the messages that match the query. Blocks the thread.
fn scan_matching(cursor: &mut Cursor, query: &Query) -> Result<MessageScan, ApiError> {
    let format = parse_body_format(query)?;
    let filter = Filter::from_query(query)?;
    let count = query.number("count")?.unwrap_or(COUNT_DEFAULT);
    cursor.state = parse_state(query)?;
    scan::seek(cursor, query)?;
    if count == 0 {
        return Ok(MessageScan {
            messages: Vec::new(),
            scanned: 0,
            next: Some(query.text("after").unwrap_or("0").to_owned()),
        });
    }

    cursor.body_bytes = filter.body_bytes_needed(format);
    // Without a filter every message matches, so no more than `count` need to be read.
    let batch_size = if filter.is_empty() { count } else { u64::MAX };
    let start = cursor.clone();
    let mut messages = Vec::new();
    let mut bytes = 0;
    // The scan continues while the closure returns true.
    let progress = scan::visit_messages(cursor, batch_size, |entry, message| {
        let properties_with_counts = entry.counted_properties(message);
        if filter.matches(
            message,
            properties_with_counts.as_deref(),
            entry.body_bytes(),
        ) {
            let item = describe_message(&start, entry, message, format);
            bytes += item.message.payload.unescaped_bytes() + message.properties().len();
            messages.push(item);
        }
        (messages.len() as u64) < count.min(MESSAGES_MAX) && bytes < MESSAGES_BYTES_MAX
    });
    add_holders(cursor, &mut messages);
    Ok(MessageScan {
        messages,
        scanned: progress.scanned,
        next: progress
            .next
            .map(|entry| cursor.message_id(&entry).to_string()),
    })
}

/// Finds a message in any state, and sets the cursor to that state.
fn find(cursor: &mut Cursor, id: u64) -> Result<(PeekedEntry, Arc<Message>), ApiError> {
    use EntryState::{Ready, Retrying, Unacknowledged};
    let sequence = cursor.locate(id);
    // The ready messages are searched again at the end, in case of a concurrent requeue.
    [Ready, Unacknowledged, Retrying, Ready]
        .into_iter()
        .find_map(|state| {
            cursor.state = state;
            let item = cursor.find(sequence?)?;
            Some((item.entry, item.message?))
        })
        .ok_or_else(|| not_found_with_reason(&format!("message {id} is not in the queue")))
}

/// Converts a message for the response. Its `message_count` is the number of ready messages that
/// follow it.
fn describe_message(
    cursor: &Cursor,
    entry: &PeekedEntry,
    message: &Message,
    format: BodyFormat,
) -> PeekedMessage {
    let properties_with_counts = entry.counted_properties(message);
    let (state, message_count) = match cursor.state {
        EntryState::Ready => (MessageState::Ready, entry.behind),
        EntryState::Unacknowledged => (MessageState::Unacknowledged, 0),
        EntryState::Retrying => (MessageState::Retrying, 0),
    };
    PeekedMessage {
        id: cursor.message_id(entry).to_string(),
        state,
        holder: None,
        arrived_at: entry
            .arrival_time()
            .filter(|arrival| arrival.is_exact)
            .map(|arrival| format_timestamp(cursor.shard.to_system_time(&cursor.node, arrival.at))),
        retry_at: entry
            .retry_at
            .map(|at| format_timestamp(cursor.shard.to_system_time(&cursor.node, at))),
        message: QueueMessage {
            message_count,
            payload_bytes: entry.body_bytes(),
            redelivered: entry.is_redelivered(),
            ..QueueMessage::from_message(message, properties_with_counts.as_deref(), format)
        },
        sequence: entry.sequence(),
    }
}

/// Adds the channel that holds each unacknowledged message.
fn add_holders(cursor: &Cursor, messages: &mut [PeekedMessage]) {
    if cursor.state != EntryState::Unacknowledged {
        return;
    }
    let sequences: Vec<_> = messages.iter().map(|message| message.sequence).collect();
    for holder in cursor.holding_channels(&sequences) {
        let index = sequences.binary_search(&holder.sequence).ok();
        if let Some(message) = index.and_then(|index| messages.get_mut(index))
            && let Some(connection) = connection(&cursor.node, holder.channel.connection)
        {
            message.holder = Some(MessageHolder {
                connection: connection.name(),
                channel: connection.channel_name(holder.channel.channel),
                consumer_tag: holder.consumer_tag.as_ref().map(text),
            });
        }
    }
}

pub(crate) fn parse_body_format(query: &Query) -> Result<BodyFormat, ApiError> {
    let encoding = match query.text("encoding") {
        None | Some("auto") => Encoding::Auto,
        Some("base64") => Encoding::Base64,
        Some(_) => return Err(ApiError::bad_request("encoding: expected auto or base64")),
    };
    let truncate = query.number("truncate")?;
    Ok(BodyFormat { encoding, truncate })
}

fn parse_state(query: &Query) -> Result<EntryState, ApiError> {
    match query.text("state") {
        None | Some("ready") => Ok(EntryState::Ready),
        Some("unacknowledged") => Ok(EntryState::Unacknowledged),
        Some("retrying") => Ok(EntryState::Retrying),
        Some(_) => Err(ApiError::bad_request(
            "state: expected ready, unacknowledged or retrying",
        )),
    }
}
