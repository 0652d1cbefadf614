//! Streams the messages of a queue or stream as lines of JSON.
//!
//! Invariant: the response ends normally only if it is complete.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::http::{HeaderName, header};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use hyper::body::Frame;
use menzil_base::log;
use menzil_base::message_line::MessageLine;
use menzil_model::{Properties, Sequence};
use menzil_node::selection::Selection;
use tokio::sync::mpsc;

use super::message_filter::Filter;
use super::payload::body_start;
use super::{scan, selection};
use crate::http::prelude::*;
use crate::http::request::change::{Change, missing};
use crate::http::request::fields::Short;

/// A chunk of the response ends after this many bytes or examined messages.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_SCANNED_MAX: u64 = 10_000;

/// Some lines, and where the next ones start.
#[derive(Default)]
struct Chunk {
    bytes: Vec<u8>,
    lines: u64,
    next: Option<Sequence>,
}

/// The response's body: chunks, and `None` after the last.
struct Lines(mpsc::Receiver<Option<Vec<u8>>>);

/// Exports the ready messages of a queue, or those of a stream, without consuming them.
///
/// Each line is a message as `menzil publish --format json` reads it. Messages that arrive after the
/// request are left out. If the export fails, the connection is closed before the body ends. The
/// headers `Menzil-Ready` and `Menzil-Unacknowledged` give the queue's counts at the start. Needs
/// read permission on the queue.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/export", tag = "messages", params(
    ("count" = Option<u64>, Query, description = "Maximum number of messages; all by default"),
    ("key" = Option<String>, Query, description = "As in `…/scan`"),
    ("header" = Option<Vec<String>>, Query, description = "As in `…/scan`"),
    ("property" = Option<Vec<String>>, Query, description = "As in `…/scan`"),
    ("contains" = Option<String>, Query, description = "As in `…/scan`"),
    ("size_min" = Option<u64>, Query, description = "As in `…/scan`"),
    ("size_max" = Option<u64>, Query, description = "As in `…/scan`"),
    ("cause" = Option<String>, Query, description = "As in `…/scan`"),
), responses((status = 200, content_type = "application/x-ndjson", body = String))))]
pub(crate) async fn export(
    change: Change,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let count = query.number("count")?.unwrap_or(u64::MAX);
    let (selection, queue) = selection::open(&change, &name, Filter::of(&query)?).await?;
    // A failure of the first chunk can still be reported with its reason.
    let first = next_chunk(&change, &name, selection.clone(), count).await?;
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        match send(&change, &name, (selection, count), first, &sender).await {
            Ok(()) => drop(sender.send(None).await),
            Err(error) => log::warn(
                "export of messages ended early",
                &[
                    ("virtual_host", &change.shard.name),
                    ("queue", &name.name()),
                    ("why", &error.reason()),
                ],
            ),
        }
    });
    let counts = [
        ("menzil-ready", queue.ready),
        ("menzil-unacknowledged", queue.unsettled),
    ];
    let counts = counts.map(|(name, count)| (HeaderName::from_static(name), count.to_string()));
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    Ok((headers, counts, axum::body::Body::new(Lines(receiver))).into_response())
}

/// Sends `chunk` and those that follow, each once the client has read the previous one.
async fn send(
    change: &Change,
    name: &Short,
    (mut selection, mut count): (Selection, u64),
    mut chunk: Chunk,
    sender: &mpsc::Sender<Option<Vec<u8>>>,
) -> Result<(), ApiError> {
    loop {
        let room = tokio::select! {
            room = sender.reserve() => room.ok(),
            () = change.node.stopped() => None,
        };
        let room = room.ok_or_else(|| ApiError::unavailable("the connection was closed"))?;
        count -= chunk.lines;
        if !chunk.bytes.is_empty() {
            room.send(Some(chunk.bytes));
        }
        match chunk.next {
            Some(after) if count > 0 => selection.cursor.after = after,
            _ => return Ok(()),
        }
        chunk = next_chunk(change, name, selection.clone(), count).await?;
    }
}

/// Reads a chunk, and returns it if the caller may still read the queue.
async fn next_chunk(
    change: &Change,
    name: &Short,
    selection: Selection,
    count: u64,
) -> Result<Chunk, ApiError> {
    let read = move || read_chunk(selection, count);
    let chunk = scan::in_turn(&change.node, &change.shard.marks, read).await?;
    change.caller.confirm(&change.node)?;
    selection::check_may_read(change, name).await?;
    Ok(chunk)
}

fn read_chunk(mut selection: Selection, count: u64) -> Result<Chunk, ApiError> {
    let (mut chunk, mut scanned) = (Chunk::default(), 0);
    loop {
        let run = selection.read_run();
        let run = run.ok_or_else(|| missing("the queue was deleted"))?;
        if let Some(id) = run.unreadable {
            return Err(ApiError::unavailable(format_args!(
                "message {id} cannot be read: its record is damaged, or only an offline replica has it"
            )));
        }
        let left = usize::try_from(count - chunk.lines).unwrap_or(usize::MAX);
        for one in run.selected.iter().take(left) {
            let line = MessageLine {
                exchange: one.message.exchange(),
                routing_key: one.message.routing_key(),
                properties: Properties::of_stored(one.message.properties()),
                body: &body_start(&one.message, u64::MAX),
            };
            serde_json::to_writer(&mut chunk.bytes, &line).map_err(ApiError::internal)?;
            chunk.bytes.push(b'\n');
            chunk.lines += 1;
        }
        (chunk.next, scanned) = (run.next, scanned + run.scanned);
        let is_full = chunk.bytes.len() >= CHUNK_BYTES || scanned >= CHUNK_SCANNED_MAX;
        match run.next {
            Some(after) if !is_full && chunk.lines < count => selection.cursor.after = after,
            _ => return Ok(chunk),
        }
    }
}

impl hyper::body::Body for Lines {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(cx).map(|received| match received {
            Some(chunk) => chunk.map(|bytes| Ok(Frame::data(bytes.into()))),
            None => Some(Err(io::Error::other("the export failed"))),
        })
    }
}
