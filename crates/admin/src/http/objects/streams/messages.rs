//! Reads and searches the messages of a stream from an offset or a time on.
//!
//! The extractor `VhostRequest` holds the caller and the shard, which is the state of the path's
//! virtual host.

use menzil_base::log::format_timestamp;
use menzil_core::{Right, StartOffset};
use menzil_node::driver::shard_driver::FlushList;
use menzil_node::inspection::peek::stream_messages;

use super::offsets::parse_offset_keyword;
use super::{check_permission, stream_not_found};
use crate::http::messaging::message_filter::Filter;
use crate::http::messaging::payload::{BodyFormat, MESSAGES_BYTES_MAX, MESSAGES_MAX, QueueMessage};
use crate::http::messaging::peek::{COUNT_DEFAULT, parse_body_format};
use crate::http::messaging::scan::{self, SCANNED_BYTES_MAX, SCANNED_MAX};
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Short;
use crate::http::response::answer::ok_with_payloads;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamPage {
    messages: Vec<StreamMessage>,
    /// The number of messages that this request looked at.
    scanned: u64,
    /// The `offset` of the next page.
    next_offset: u64,
    /// The offset that the next published message gets. A search is complete when it gets there.
    end_offset: u64,
    /// Identifies the stream. A stream that is deleted and declared again has another ID and other
    /// offsets.
    stream_id: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamMessage {
    offset: u64,
    /// When the message was stored.
    time: String,
    #[serde(flatten)]
    message: QueueMessage,
}

/// Returns messages of a stream in the form of AMQP 0-9-1, by default from the oldest on.
///
/// Needs read permission on the stream. A request looks at up to 10,000 messages or 64 MiB; continue
/// at `next_offset`. To follow a stream, start at `offset=next` and keep continuing.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/stream/messages", tag = "streams", params(
    ("offset" = Option<String>, Query, description = "Start at this offset, or at `first`, `last` or `next`"),
    ("time" = Option<u64>, Query, description = "Start at this time, in milliseconds since 1970"),
    ("count" = Option<u64>, Query, description = "10 by default. A response is limited to 10,000 messages or 20 MiB"),
    ("encoding" = Option<String>, Query, description = "`auto` (default) or `base64`"),
    ("truncate" = Option<u64>, Query, description = "Truncates each payload to this many bytes"),
    ("key" = Option<String>, Query, description = "Only routing keys that match this topic pattern"),
    ("header" = Option<Vec<String>>, Query, description = "Only messages with this header: `NAME` or `NAME=VALUE`"),
    ("property" = Option<Vec<String>>, Query, description = "The same for a property, such as `message_id=42`"),
    ("contains" = Option<String>, Query, description = "Only bodies that contain this text"),
    ("size_min" = Option<u64>, Query, description = "Only bodies of at least this many bytes"),
    ("size_max" = Option<u64>, Query, description = "Only bodies of at most this many bytes"),
), responses((status = 200, body = StreamPage))))]
pub(crate) async fn list(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    check_permission(&vhost_request, &name, Right::Read).await?;
    let count = query.number("count")?.unwrap_or(COUNT_DEFAULT);
    let page_request = PageRequest {
        start: parse_start(&query)?,
        count: count.min(MESSAGES_MAX),
        filter: Filter::from_query(&query)?,
        format: parse_body_format(&query)?,
    };
    let node = Arc::clone(&vhost_request.node);
    let commit_progress = vhost_request.shard.commit_progress.clone();
    // Read on a blocking thread, and respond only once the messages are committed.
    scan::run_with_read_permit(&node, &commit_progress, move || {
        let page = read_page(&vhost_request, &name, &page_request)?;
        ok_with_payloads(
            &page,
            page.messages.iter().map(|entry| &entry.message.payload),
        )
    })
    .await
}

struct PageRequest {
    start: StartOffset,
    count: u64,
    filter: Filter,
    format: BodyFormat,
}

fn parse_start(query: &Query) -> Result<StartOffset, ApiError> {
    match (query.text("offset"), query.number("time")?) {
        (Some(_), Some(_)) => Err(ApiError::bad_request("give either offset or time")),
        (Some(offset), None) => parse_offset_keyword(offset)
            .or_else(|| offset.parse().ok().map(StartOffset::Offset))
            .ok_or_else(|| {
                ApiError::bad_request(
                    "offset: expected a non-negative integer, first, last or next",
                )
            }),
        (None, time) => Ok(time.map_or(StartOffset::First, StartOffset::Time)),
    }
}

/// Scans the stream for one page of matching messages. Blocks the thread.
fn read_page(
    vhost_request: &VhostRequest,
    name: &Short,
    page_request: &PageRequest,
) -> Result<StreamPage, ApiError> {
    let shard = &vhost_request.shard;
    let filter = &page_request.filter;
    let stream_id = read_stream_id(vhost_request, name)?;
    let is_filtered = page_request.count > 0 && !filter.is_empty();
    let scanned_max = if is_filtered {
        SCANNED_MAX
    } else {
        page_request.count
    };
    let (mut next_offset, entries) = stream_messages(
        &vhost_request.node,
        shard,
        name.name(),
        page_request.start,
        scanned_max,
    )
    .ok_or_else(|| stream_not_found(shard, name))?;

    let mut messages = Vec::new();
    let mut scanned = 0;
    let mut found_bytes = 0;
    let mut scanned_bytes = 0;
    for entry in entries.take(usize::try_from(scanned_max).unwrap_or_default()) {
        next_offset = entry.offset + 1;
        scanned += 1;
        let Some(message) = entry.message else {
            continue;
        };
        scanned_bytes += message.total_bytes();
        if filter.matches(&message, None, message.body_bytes()) {
            found_bytes += message.total_bytes();
            messages.push(StreamMessage {
                offset: entry.offset,
                time: format_timestamp(entry.time_ms),
                message: QueueMessage::from_message(&message, None, page_request.format),
            });
        }
        let is_full = messages.len() as u64 >= page_request.count;
        let reached_byte_limit =
            found_bytes >= MESSAGES_BYTES_MAX as u64 || scanned_bytes >= SCANNED_BYTES_MAX;
        if is_full || reached_byte_limit {
            break;
        }
    }

    Ok(StreamPage {
        messages,
        scanned,
        next_offset,
        end_offset: read_end_offset(vhost_request, name, &stream_id)?,
        stream_id,
    })
}

/// Returns the offset that the next published message gets.
fn read_end_offset(
    vhost_request: &VhostRequest,
    name: &Short,
    stream_id: &str,
) -> Result<u64, ApiError> {
    let shard = &vhost_request.shard;
    // The stream may have been replaced by another of the same name during the scan.
    let stream = shard.inspect(|shard| shard.view_queue(name.as_bytes())?.stream);
    if read_stream_id(vhost_request, name)? != stream_id {
        return Err(stream_not_found(shard, name));
    }
    let stream = stream.ok_or_else(|| stream_not_found(shard, name))?;
    Ok(stream.next_offset)
}

/// Returns the ID that distinguishes the stream from others that had or will have its name.
fn read_stream_id(vhost_request: &VhostRequest, name: &Short) -> Result<String, ApiError> {
    // The first lookup assigns the ID, so it runs in a batch, which may change the shard.
    let mut to_flush = FlushList::new();
    let identity = vhost_request
        .shard
        .batch(&vhost_request.node)
        .stream_identity(name.as_bytes(), &mut to_flush);
    vhost_request.node.flush(&mut to_flush);
    identity.ok_or_else(|| stream_not_found(&vhost_request.shard, name))
}
