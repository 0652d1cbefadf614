//! Splits a request's body into batches of lines as it arrives, so that it may have any length.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout_at};

use crate::http::prelude::*;
use crate::http::request::body::{BYTES_PER_SECOND_MIN, TIMEOUT};
use crate::http::request::body_memory::Reservation;
use crate::http::request::change::VhostRequest;

/// A batch ends with the line that reaches either of these limits. Batches are small, because other
/// clients wait while one is committed.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_LINES_MAX: usize = 512;

/// The maximum size of a line without its payload.
const METADATA_BYTES_MAX: usize = 4 << 20;
/// The most bytes that one byte of a payload takes in JSON, where it can be written as `\u0000`.
const ESCAPE_BYTES_MAX: usize = 6;

/// Reads the body of an import request, which has one message on each line.
pub(super) struct Upload<'a> {
    request: &'a VhostRequest,
    body: axum::body::Body,
    /// The received bytes that are not in a batch yet.
    unread: Bytes,
    has_ended: bool,
}

/// Consecutive lines, and their share of the memory for requests.
pub(super) struct Batch {
    /// A line that does not fit into memory is an error, and the last of its batch.
    pub(super) lines: Vec<Result<Vec<u8>, ApiError>>,
    reservation: Reservation,
    bytes: usize,
    started_at: Instant,
}

impl<'a> Upload<'a> {
    pub(super) fn new(request: &'a VhostRequest, body: axum::body::Body) -> Self {
        Self {
            request,
            body,
            unread: Bytes::new(),
            has_ended: false,
        }
    }

    /// Reads the next batch, or returns `None` at the end of the body. Fails if the caller has lost
    /// its login meanwhile.
    pub(super) async fn next_batch(&mut self) -> Result<Option<Batch>, ApiError> {
        let mut batch = Batch {
            lines: Vec::new(),
            reservation: Reservation::new(&self.request.caller.quota, BATCH_BYTES),
            bytes: 0,
            started_at: Instant::now(),
        };
        while !batch.is_full() && self.wait_for_data(&batch).await? {
            self.read_line(&mut batch).await?;
        }
        self.request.caller.revalidate(&self.request.node)?;
        Ok((!batch.lines.is_empty()).then_some(batch))
    }

    /// Appends the next line to the batch. A refused line is still read to its end, and is appended
    /// as an error. The function itself fails only if the body cannot be read.
    async fn read_line(&mut self, batch: &mut Batch) -> Result<(), ApiError> {
        let mut line: Result<_, ApiError> = Ok(Vec::new());
        while self.wait_for_data(batch).await? {
            let newline_index = self.unread.iter().position(|byte| *byte == b'\n');
            let piece = self
                .unread
                .split_to(newline_index.map_or(self.unread.len(), |index| index + 1));
            batch.bytes += piece.len();
            line = line.and_then(|mut text| {
                self.check_line_allowed(text.len() + piece.len())?;
                batch.reservation.grow(&piece)?;
                text.extend_from_slice(&piece);
                Ok(text)
            });
            if newline_index.is_some() {
                break;
            }
        }
        batch.lines.push(line);
        Ok(())
    }

    /// Fails if the line is too long, or if the node blocks publishers.
    fn check_line_allowed(&self, line_bytes: usize) -> Result<(), ApiError> {
        let VhostRequest { node, caller, .. } = self.request;
        let payload_bytes_max = node
            .settings
            .message_bytes_max
            .as_usize()
            .saturating_mul(ESCAPE_BYTES_MAX);
        let exceeds_message_limit =
            line_bytes.saturating_sub(METADATA_BYTES_MAX) > payload_bytes_max;
        let exceeds_body_limit = !caller.identity.is_data_dir_owner
            && line_bytes > node.settings.http_body_bytes_max.as_usize();
        let advice = if exceeds_message_limit {
            "raise the setting message_bytes_max"
        } else if exceeds_body_limit {
            "import it on the server with --data-dir, which is exempt from http_body_bytes_max"
        } else {
            return match node.blocked_reason() {
                Some(reason) => Err(ApiError::unavailable(reason)),
                None => Ok(()),
            };
        };
        Err(ApiError::bad_request(format_args!(
            "the line is too long; {advice}"
        )))
    }

    /// Waits until there is something to read. Returns false at the end of the body.
    async fn wait_for_data(&mut self, batch: &Batch) -> Result<bool, ApiError> {
        while self.unread.is_empty() && !self.has_ended {
            let mut stopping = self.request.node.stopping.subscribe();
            let frame = tokio::select! {
                biased;
                _ = stopping.wait_for(|stopping| *stopping) => {
                    return Err(ApiError::unavailable("the server is shutting down"));
                }
                frame = timeout_at(batch.deadline(), self.body.frame()) => frame,
            };
            match frame.map_err(|_| timeout_error())? {
                Some(frame) => {
                    self.unread = frame
                        .map_err(ApiError::bad_request)?
                        .into_data()
                        .unwrap_or_default();
                }
                None => self.has_ended = true,
            }
        }
        Ok(!self.unread.is_empty())
    }
}

impl Batch {
    fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
            || self.lines.len() >= BATCH_LINES_MAX
            || self.lines.last().is_some_and(Result::is_err)
    }

    /// Returns the time by which more data must arrive. The client must keep up a minimum average
    /// rate, and may never pause for longer than `TIMEOUT`.
    fn deadline(&self) -> Instant {
        let allowance = Duration::from_secs(self.bytes as u64 / BYTES_PER_SECOND_MIN);
        (self.started_at + allowance).min(Instant::now()) + TIMEOUT
    }
}

fn timeout_error() -> ApiError {
    ApiError::new(
        StatusCode::REQUEST_TIMEOUT,
        "timeout",
        "timed out reading the request body",
    )
}
