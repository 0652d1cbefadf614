//! Sends the result of a query in bounded memory.
//!
//! A result that fits in one chunk is an ordinary response, so its errors have their status. A
//! longer one is streamed. If it then fails, it ends with the line `error: REASON`, which is not
//! JSON, and the connection is closed without the last HTTP chunk.

use std::io;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::http::header;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use hyper::body::Frame;
use menzil_node::inspection::reader::{ChunkCharge, Reader};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use super::turn::{QUERY_TIME_MAX, RunningQuery};
use crate::http::budget;
use crate::http::prelude::*;

/// A chunk is sent once it has this size.
const CHUNK_BYTES: usize = 256 << 10;

/// An export also sends a smaller chunk after this time.
const CHUNK_INTERVAL: Duration = Duration::from_secs(1);

/// How the documents of a result are joined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// The result is one document.
    Object,
    Array,
    /// Each document is on its own line (NDJSON). Exports use this format.
    Lines,
}

/// A part of a result. It counts towards the node's memory budget for responses until it is
/// dropped.
pub(super) struct Chunk {
    bytes: Vec<u8>,
    _charge: Option<ChunkCharge>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Where a query sends its chunks.
pub(super) struct ChunkSender {
    sender: mpsc::Sender<Chunk>,
    /// The request's account in the memory budget, if its route has one.
    reader: Option<Arc<Reader>>,
}

impl ChunkSender {
    /// Wraps bytes in a chunk that is charged to the memory budget.
    fn charge(&self, bytes: Vec<u8>) -> Chunk {
        let reader = self.reader.clone();
        let charge = reader.map(|reader| reader.charge_chunk(bytes.len() as u64));
        Chunk {
            bytes,
            _charge: charge,
        }
    }
}

/// Starts a query and responds with its result. The query sends every chunk to the [`ChunkSender`],
/// except the last one, which it returns.
pub(super) async fn respond(
    format: Format,
    start: impl FnOnce(ChunkSender) -> RunningQuery<Chunk>,
) -> Reply {
    let (sender, mut chunks) = mpsc::channel(1);
    let reader = budget::current_reader().ok();
    let query = start(ChunkSender { sender, reader });
    let body = match chunks.recv().await {
        // The query ended without sending a chunk, so its last chunk is the whole result.
        None => query.await?.bytes.into(),
        first @ Some(_) => axum::body::Body::new(StreamedBody {
            first,
            chunks,
            stage: Stage::Running(query),
        }),
    };
    let content_type = match format {
        Format::Object | Format::Array => "application/json",
        Format::Lines => "application/x-ndjson",
    };
    Ok(([(header::CONTENT_TYPE, content_type)], body).into_response())
}

/// Collects documents into chunks, and blocks while the client has not read the previous ones.
pub(super) struct ChunkWriter<'a> {
    format: Format,
    output: ChunkSender,
    /// Checks that the caller may still read the result. It runs before each chunk is sent.
    check_access: &'a dyn Fn() -> Result<(), ApiError>,
    stopping: watch::Receiver<bool>,
    deadline: Option<Instant>,
    chunk: Vec<u8>,
    sent_at: Instant,
    has_documents: bool,
    failure: Option<ApiError>,
}

impl<'a> ChunkWriter<'a> {
    pub(super) fn new(
        format: Format,
        output: ChunkSender,
        check_access: &'a dyn Fn() -> Result<(), ApiError>,
        stopping: watch::Receiver<bool>,
        deadline: Option<Instant>,
    ) -> Self {
        Self {
            format,
            output,
            check_access,
            stopping,
            deadline,
            chunk: if format == Format::Array {
                vec![b'[']
            } else {
                Vec::new()
            },
            sent_at: Instant::now(),
            has_documents: false,
            failure: None,
        }
    }

    /// Adds a document. It returns `Break` if the query must stop; [`ChunkWriter::finish`] then
    /// says why.
    pub(super) fn push(&mut self, document: &str) -> ControlFlow<()> {
        let is_export = self.format == Format::Lines;
        if self.has_documents && !is_export {
            self.chunk.push(b',');
        }
        self.has_documents = true;
        self.chunk.extend_from_slice(document.as_bytes());
        if is_export {
            self.chunk.push(b'\n');
        }
        let is_due = self.chunk.len() >= CHUNK_BYTES
            || (is_export && self.sent_at.elapsed() >= CHUNK_INTERVAL);
        if is_due && let Err(error) = self.send() {
            self.failure = Some(error);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    /// Returns whether pushing this document to an array would fill the chunk, and so send it.
    pub(super) fn would_fill_chunk(&self, document: &str) -> bool {
        let separator = if self.has_documents { "," } else { "" };
        self.chunk.len() + separator.len() + document.len() >= CHUNK_BYTES
    }

    /// Returns the last chunk, or the error that stopped the query.
    pub(super) fn finish(mut self) -> Result<Chunk, ApiError> {
        if let Some(error) = self.failure {
            return Err(error);
        }
        (self.check_access)()?;
        if self.format == Format::Array {
            self.chunk.push(b']');
        }
        Ok(self.output.charge(self.chunk))
    }

    fn send(&mut self) -> Result<(), ApiError> {
        (self.check_access)()?;
        let chunk = self.output.charge(std::mem::take(&mut self.chunk));
        let deadline = self.deadline;
        let expired = async {
            match deadline {
                Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                None => std::future::pending().await,
            }
        };
        let sent = Handle::current().block_on(async {
            tokio::select! {
                biased;
                _ = self.stopping.wait_for(|stopping| *stopping) => {
                    Err(ApiError::unavailable("the server is shutting down"))
                }
                sent = self.output.sender.send(chunk) => {
                    sent.map_err(|_| ApiError::unavailable("the client closed the connection"))
                }
                () = expired => Err(ApiError::bad_request(format_args!(
                    "the result was not read within {} s; use export for large results",
                    QUERY_TIME_MAX.as_secs()
                ))),
            }
        });
        self.sent_at = Instant::now();
        sent
    }
}

/// The body of a long result. Dropping it stops the query.
struct StreamedBody {
    first: Option<Chunk>,
    chunks: mpsc::Receiver<Chunk>,
    stage: Stage,
}

enum Stage {
    Running(RunningQuery<Chunk>),
    Complete,
    /// The error line has been passed to hyper. The body yields once so that hyper writes the line,
    /// which it would discard if the body failed at once.
    Flushing,
    Failed,
}

impl hyper::body::Body for StreamedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let ready_frame =
            |chunk: Chunk| Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(chunk)))));
        if let Some(chunk) = self.first.take() {
            return ready_frame(chunk);
        }
        if let Some(chunk) = ready!(self.chunks.poll_recv(cx)) {
            return ready_frame(chunk);
        }
        match &mut self.stage {
            Stage::Running(query) => {
                let (stage, chunk) = match ready!(Pin::new(query).poll(cx)) {
                    Ok(chunk) => (Stage::Complete, chunk),
                    Err(error) => (Stage::Flushing, error_line(&error)),
                };
                self.stage = stage;
                ready_frame(chunk)
            }
            Stage::Complete => Poll::Ready(None),
            Stage::Flushing => {
                self.stage = Stage::Failed;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Stage::Failed => Poll::Ready(Some(Err(io::ErrorKind::Interrupted.into()))),
        }
    }
}

fn error_line(error: &ApiError) -> Chunk {
    Chunk {
        bytes: format!("\nerror: {}\n", error.reason().replace('\n', " ")).into_bytes(),
        _charge: None,
    }
}
