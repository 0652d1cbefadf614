//! Streams the messages of a queue or stream as lines of JSON.
//!
//! The export alternates between reading a chunk into memory and sending it. A chunk consists of
//! batches, each of which has the messages that one read of the queue returns.
//!
//! Invariant: the response ends normally only if it is complete, or if its last line says where to
//! continue on the next leader.
//!
//! A shard is the state of one virtual host.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderName, header};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use hyper::body::Frame;
use menzil_base::log;
use menzil_base::message_line::MessageLine;
use menzil_model::{Message, Properties, QueueId};
use menzil_node::feature_level;
use menzil_node::inspection::reader::{Reader, spawn_blocking};
use menzil_node::inspection::selection::{ScanBatch, Selection};
use serde::ser::{SerializeMap as _, Serializer};

use super::message_filter::Filter;
use super::payload::PayloadEncoding;
use super::position::{Position, destroyed_count};
use super::selection::{self, RequeuedMessages};
use crate::http::budget;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason};
use crate::http::request::fields::Short;
use crate::http::response::answer::{ResponseBody, ResponseMemoryBytes};
use crate::http::response::payload::Payload;
use crate::message_lines::Mark;

/// A chunk of the response ends after this many bytes or examined messages.
const CHUNK_BYTES: u64 = 1 << 20;
const CHUNK_SCANNED_MAX: u64 = 10_000;

/// An export, with the chunk that is being sent.
struct Export {
    request: VhostRequest,
    name: Short,
    /// Accounts for the memory of the chunk in the node's budget for responses.
    reader: Arc<Reader>,
    /// The cursor and the filter that yield the messages to export.
    selection: Selection,
    /// How many more messages may be read; 0 at the end of the selection.
    remaining: u64,
    /// Whether at least one batch has been read.
    has_begun: bool,
    chunk: ResponseBody,
    /// Whether a last line reports the messages that could not be examined.
    reports_missing: bool,
    /// How many of the messages that were ready at the start have not been examined.
    unexamined: u64,
    /// The queue's [`destroyed_count`] when the export began, or `None` if an earlier request began it.
    destroyed_at_start: Option<u64>,
    /// The selection as a position, if the client can continue the export on the next leader.
    position: Option<Position>,
}

/// The body of the response, as a state machine that sends one chunk and then reads the next.
enum ExportBody {
    Sending(Box<Export>),
    Reading(Pin<Box<dyn Future<Output = io::Result<Self>> + Send>>),
    /// The leader has changed, and only the line with the position is left to send.
    Interrupted(Bytes),
    Ended,
}

/// One exported message. Its payload is encoded only while the response is sent.
struct Line<'a> {
    /// Menzil's own metadata about the message, such as its durability.
    mark: Mark,
    head: MessageLine<'a>,
    payload: Payload,
}

/// Exports the ready messages of a queue, or those of a stream, without consuming them.
///
/// Each line is a message as `…/import` reads it. Messages that arrive after the
/// request are left out. If the export fails, as it does when a stream discards messages before
/// they are read, the connection is closed before the body ends. The
/// headers `Menzil-Ready` and `Menzil-Unacknowledged` give the queue's counts at the start. A
/// message that is delivered meanwhile is exported unless it has left the queue. For a queue
/// without a filter, `Menzil-Expected` is the number of lines if none leaves or expires. Needs read
/// permission on the queue.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/export", tag = "messages", params(
    ("count" = Option<u64>, Query, description = "Maximum number of messages; all by default"),
    ("report_missing" = Option<bool>, Query, description = "If messages left a queue before they were examined, adds a last line with their number as `missing`, and with the most of them that a purge, a TTL or a limit removed as `destroyed`"),
    ("resumable" = Option<bool>, Query, description = "If the leader changes, ends the response normally, with a last line that has a position as `next`"),
    ("after" = Option<String>, Query, description = "The `next` of the previous response. Repeat the conditions, and reduce `count` by the lines received"),
    ("key" = Option<String>, Query, description = "As in `…/scan`"),
    ("header" = Option<Vec<String>>, Query, description = "As in `…/scan`"),
    ("property" = Option<Vec<String>>, Query, description = "As in `…/scan`"),
    ("contains" = Option<String>, Query, description = "As in `…/scan`"),
    ("size_min" = Option<u64>, Query, description = "As in `…/scan`"),
    ("size_max" = Option<u64>, Query, description = "As in `…/scan`"),
    ("cause" = Option<String>, Query, description = "As in `…/scan`"),
), responses((status = 200, content_type = "application/x-ndjson", body = String))))]
pub(crate) async fn export(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let count = query.number("count")?.unwrap_or(u64::MAX);
    let filter = Filter::from_query(&query)?;
    let is_unfiltered = filter.is_empty();
    let (mut selection, queue) =
        selection::open(&request, &name, filter, RequeuedMessages::Exclude).await?;
    let resumed = query.text("after").map(Position::parse).transpose()?;
    if let Some(position) = &resumed {
        resume_selection(&mut selection, position)?;
    }
    let is_resumed = resumed.is_some();
    let unexamined = resumed
        .as_ref()
        .map_or(queue.ready, |position| position.unexamined);
    // A leader of an earlier release would ignore `after`, and start again.
    let position = if query.text("resumable") == Some("true")
        && request.node.has_feature_level(feature_level::RELEASE_0_4)
    {
        resumed.or_else(|| Position::start(&selection, QueueId(0), &queue).ok())
    } else {
        None
    };
    let expected_header = (is_unfiltered && !selection.is_stream).then(|| {
        [(
            HeaderName::from_static("menzil-expected"),
            unexamined.min(count).to_string(),
        )]
    });
    let export = Box::new(Export {
        request,
        name,
        reader: budget::current_reader()?,
        reports_missing: query.text("report_missing") == Some("true") && !selection.is_stream,
        unexamined,
        destroyed_at_start: (!is_resumed).then(|| destroyed_count(&queue)),
        position,
        selection,
        remaining: count,
        has_begun: is_resumed,
        chunk: ResponseBody::default(),
    });
    // A failure of the first chunk can still be reported with its reason.
    let export = export.with_next_chunk().await?;
    let memory_bytes = axum::Extension(ResponseMemoryBytes(export.chunk.memory_bytes()));
    let counts = [
        ("menzil-ready", queue.ready),
        ("menzil-unacknowledged", queue.unsettled),
    ];
    let counts = counts.map(|(name, count)| (HeaderName::from_static(name), count.to_string()));
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let body = axum::body::Body::new(ExportBody::Sending(export));
    Ok((headers, counts, expected_header, memory_bytes, body).into_response())
}

/// Limits the selection to the messages that an interrupted export has not sent.
fn resume_selection(selection: &mut Selection, position: &Position) -> Result<(), ApiError> {
    let cursor = &selection.cursor;
    if !position
        .initial_state
        .is_for_queue(&cursor.shard, cursor.queue)
    {
        return Err(ApiError::bad_request(
            "after: it belongs to another queue, or to one that was deleted; omit it to start again",
        ));
    }
    position.restrict(selection);
    Ok(())
}

impl Export {
    /// Returns the line that lets the client continue after the chunks that were read so far.
    fn position_line(&mut self) -> Option<Bytes> {
        let position = self.position.as_mut()?;
        position.after = self.selection.cursor.after;
        position.unexamined = self.unexamined;
        Some(format!("{{\"next\":\"{position}\"}}\n").into())
    }

    /// Waits until the memory budget allows loading messages, and reads the next chunk. Fails if
    /// the caller may no longer read the queue.
    async fn with_next_chunk(mut self: Box<Self>) -> Result<Box<Self>, ApiError> {
        self.chunk = ResponseBody::default();
        self.reader.acquire_permit().await?;
        let reader = Some(Arc::clone(&self.reader));
        let export = spawn_blocking(reader, move || self.read_chunk().map(|()| self))
            .await
            .map_err(ApiError::internal)??;
        export.reader.finish_read(export.chunk.memory_bytes());
        let request = &export.request;
        // The chunk must reveal no message whose publish is not committed.
        request
            .node
            .log
            .sync(&request.shard.commit_progress)
            .await?;
        request.caller.revalidate(&request.node)?;
        selection::check_may_read(request, &export.name).await?;
        Ok(export)
    }

    /// Reads a later chunk. A failure is logged, because the response has begun and cannot report
    /// it.
    async fn read_later_chunk(mut self: Box<Self>) -> io::Result<ExportBody> {
        let shard = Arc::clone(&self.request.shard);
        let queue = self.name.name();
        let position_line = self.position_line();
        let result = self.with_next_chunk().await;
        if let Some(line) = position_line
            && result.is_err()
            && shard.admit_client().is_none()
        {
            return Ok(ExportBody::Interrupted(line));
        }
        result.map(ExportBody::Sending).map_err(|error| {
            log::warn(
                "export of messages ended early",
                &[
                    ("virtual_host", &shard.name),
                    ("queue", &queue),
                    ("why", &error.reason()),
                ],
            );
            io::Error::other("the export failed")
        })
    }

    fn read_chunk(&mut self) -> Result<(), ApiError> {
        let mut scanned = 0;
        while self.remaining > 0
            && self.chunk.memory_bytes() < CHUNK_BYTES
            && scanned < CHUNK_SCANNED_MAX
        {
            let batch = self
                .selection
                .read_batch()
                .ok_or_else(|| not_found_with_reason("the queue was deleted"))?;
            self.check_complete(&batch)?;
            self.has_begun = true;
            scanned += batch.scanned;
            self.unexamined = self
                .unexamined
                .saturating_sub(batch.scanned - batch.skipped);
            let count = usize::try_from(self.remaining).unwrap_or(usize::MAX);
            for selected in batch.selected.into_iter().take(count) {
                self.push_line(&selected.message, selected.is_durable)?;
            }
            match batch.next_position {
                Some(after) => self.selection.cursor.after = after,
                None => self.finish(),
            }
        }
        Ok(())
    }

    /// Ends the export, with a line that counts the missing messages if the client asked for it.
    fn finish(&mut self) {
        let has_missing = self.remaining > 0 && self.unexamined > 0;
        if self.reports_missing && has_missing {
            let id = self.selection.cursor.queue;
            let queue = self
                .request
                .shard
                .inspect(|shard| shard.view_queue_by_id(id));
            let missing = self.unexamined;
            // If the counters cannot be compared, all missing messages count as destroyed.
            let destroyed = match (&queue, self.destroyed_at_start) {
                (Some(queue), Some(before)) => {
                    destroyed_count(queue).saturating_sub(before).min(missing)
                }
                _ => missing,
            };
            let line = format!("{{\"missing\":{missing},\"destroyed\":{destroyed}}}\n");
            self.chunk.push(Payload::verbatim([Bytes::from(line)]));
        }
        self.remaining = 0;
    }

    /// Fails if messages of the batch were unreadable, or were discarded before they were read.
    fn check_complete(&self, batch: &ScanBatch) -> Result<(), ApiError> {
        if let Some(id) = batch.first_unreadable {
            return Err(ApiError::unavailable(format_args!(
                "message {id} cannot be read: its record is damaged, or only an offline replica has it"
            )));
        }
        let Some(removed) = &batch.removed_offsets else {
            return Ok(());
        };
        // A busy stream discards its oldest messages all the time, so a gap before the first
        // exported message is not an error.
        let is_gap_at_start = !self.has_begun
            && batch
                .selected
                .first()
                .is_none_or(|first| first.position.0 > removed.end);
        if is_gap_at_start {
            return Ok(());
        }
        Err(ApiError::unavailable(format_args!(
            "the stream discarded the offsets {} to {} before they were exported; read the \
             export faster, or raise the stream's retention limits",
            removed.start,
            removed.end - 1
        )))
    }

    fn push_line(&mut self, message: &Message, is_durable: bool) -> Result<(), ApiError> {
        let line = Line {
            mark: Mark::from_message(message, is_durable),
            head: MessageLine {
                exchange: message.exchange(),
                routing_key: message.routing_key(),
                properties: Properties::of_stored(message.properties()),
                // The body is written from `payload` instead.
                body: &[],
            },
            payload: Payload::compact(message),
        };
        self.chunk.push_json(&line, [&line.payload])?;
        self.chunk
            .push(Payload::verbatim([Bytes::from_static(b"\n")]));
        self.remaining -= 1;
        Ok(())
    }
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut line = serializer.serialize_map(None)?;
        line.serialize_entry("menzil", &self.mark)?;
        self.head.serialize_head(&mut line)?;
        line.serialize_entry("payload", &self.payload)?;
        line.serialize_entry(
            "payload_encoding",
            &PayloadEncoding::from_payload(&self.payload),
        )?;
        line.end()
    }
}

impl hyper::body::Body for ExportBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        loop {
            match &mut *self {
                Self::Sending(export) => {
                    if let Some(piece) = export.chunk.next_chunk() {
                        return Poll::Ready(Some(Ok(Frame::data(piece))));
                    }
                    let sent = std::mem::replace(&mut *self, Self::Ended);
                    if let Self::Sending(export) = sent
                        && export.remaining > 0
                    {
                        *self = Self::Reading(Box::pin(export.read_later_chunk()));
                    }
                }
                Self::Reading(next) => {
                    let next = ready!(next.as_mut().poll(cx));
                    // The body stays ended if the read has failed.
                    *self = Self::Ended;
                    *self = next?;
                }
                Self::Interrupted(line) => {
                    let line = std::mem::take(line);
                    *self = Self::Ended;
                    return Poll::Ready(Some(Ok(Frame::data(line))));
                }
                Self::Ended => return Poll::Ready(None),
            }
        }
    }
}
