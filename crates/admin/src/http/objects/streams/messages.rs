//! Reads the messages of a stream from an offset or a time on.

use menzil_base::log::timestamp;
use menzil_core::{Right, StartOffset};
use menzil_node::peek::stream_messages;

use super::{check, no_stream};
use crate::http::messaging::payload::{Format, MESSAGES_BYTES_MAX, MESSAGES_MAX, QueueMessage};
use crate::http::messaging::peek::{COUNT_DEFAULT, format_of};
use crate::http::messaging::scan;
use crate::http::prelude::*;
use crate::http::request::change::Change;
use crate::http::request::fields::Short;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamPage {
    messages: Vec<StreamMessage>,
    /// The `offset` of the next page.
    next_offset: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct StreamMessage {
    offset: u64,
    /// When it was stored.
    time: String,
    #[serde(flatten)]
    message: QueueMessage,
}

/// Returns messages of a stream in the form of AMQP 0-9-1, by default from the oldest on.
///
/// Needs read permission on the stream.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/stream/messages", tag = "streams", params(
    ("offset" = Option<u64>, Query, description = "Start at this offset"),
    ("time" = Option<u64>, Query, description = "Start at this time, in milliseconds since 1970"),
    ("count" = Option<u64>, Query, description = "10 by default. A response is limited to 10,000 messages or 20 MiB"),
    ("encoding" = Option<String>, Query, description = "`auto` (default) or `base64`"),
    ("truncate" = Option<u64>, Query, description = "Truncates each payload to this many bytes"),
), responses((status = 200, body = StreamPage))))]
pub(crate) async fn list(
    change: Change,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    check(&change, &name, Right::Read).await?;
    let start = match (query.number("offset")?, query.number("time")?) {
        (Some(_), Some(_)) => return Err(ApiError::bad_request("give either offset or time")),
        (_, Some(time)) => StartOffset::Time(time),
        (offset, None) => StartOffset::Offset(offset.unwrap_or(0)),
    };
    let count = query
        .number("count")?
        .unwrap_or(COUNT_DEFAULT)
        .min(MESSAGES_MAX);
    let format = format_of(&query)?;
    let (node, marks) = (Arc::clone(&change.node), change.shard.marks.clone());
    scan::in_turn(&node, &marks, move || {
        ok(&page(&change, &name, start, count, format)?)
    })
    .await
}

fn page(
    change: &Change,
    name: &Short,
    start: StartOffset,
    count: u64,
    format: Format,
) -> Result<StreamPage, ApiError> {
    let found = stream_messages(&change.node, &change.shard, name.name(), start, count);
    let (mut next_offset, all) = found.ok_or_else(|| no_stream(&change.shard, name))?;
    let (mut messages, mut bytes) = (Vec::new(), 0);
    for (offset, time_ms, message) in all.take(usize::try_from(count).unwrap_or_default()) {
        next_offset = offset + 1;
        let Some(message) = message else { continue };
        bytes += message.total_bytes();
        let (time, message) = (timestamp(time_ms), QueueMessage::of(&message, None, format));
        messages.push(StreamMessage {
            offset,
            time,
            message,
        });
        if bytes >= MESSAGES_BYTES_MAX as u64 {
            break;
        }
    }
    Ok(StreamPage {
        messages,
        next_offset,
    })
}
