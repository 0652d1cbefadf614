//! A response whose payloads are encoded chunk by chunk, while the client reads it.
//!
//! The JSON is first serialized with a marker in place of each message payload. It is then split at
//! the markers into a sequence of literal text and payloads.
//!
//! Invariant: a response keeps each payload in memory only in its stored form, because JSON escapes
//! can make a payload six times as large.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

use super::error::ApiError;
use super::payload::Payload;

/// The size at which a chunk, which is one frame of the HTTP body, is complete.
pub(crate) const CHUNK_BYTES: usize = 32 << 10;

/// The byte that marks the place of a payload. It cannot occur otherwise, because JSON escapes it.
const MARKER: u8 = 0;

/// The part of a body that is not sent yet.
#[derive(Default)]
pub(crate) struct ResponseBody {
    parts: VecDeque<Payload>,
    memory_bytes: u64,
    unsent_bytes: u64,
}

/// A response extension that reports how much memory the response uses until it is sent. It is
/// needed when that amount differs from the length of the body.
#[derive(Clone, Copy)]
pub(crate) struct ResponseMemoryBytes(pub(crate) u64);

/// A JSON formatter that writes a [`MARKER`] for each [`Payload`], which serializes as a byte
/// array.
struct MarkerFormatter;

impl ResponseBody {
    /// Appends a value as JSON. `payloads` must list the payloads in the value, in order.
    pub(crate) fn push_json<'a>(
        &mut self,
        value: &impl Serialize,
        payloads: impl IntoIterator<Item = &'a Payload>,
    ) -> Result<(), ApiError> {
        let mut text = Vec::new();
        value
            .serialize(&mut Serializer::with_formatter(&mut text, MarkerFormatter))
            .map_err(ApiError::internal)?;
        let text = Bytes::from(text.into_boxed_slice());
        let mut payloads = payloads.into_iter();
        let mut start = 0;
        for marker_index in memchr::memchr_iter(MARKER, &text) {
            let payload = payloads
                .next()
                .ok_or_else(|| ApiError::internal("the response lacks a payload"))?;
            self.push(Payload::verbatim([text.slice(start..marker_index)]));
            self.push(payload.clone());
            start = marker_index + 1;
        }
        self.push(Payload::verbatim([text.slice(start..)]));
        Ok(())
    }

    pub(crate) fn push(&mut self, part: Payload) {
        self.memory_bytes += part.memory_bytes();
        self.unsent_bytes += part.encoded_bytes();
        self.parts.push_back(part);
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Encodes the next chunk of the body. Returns `None` at the end.
    pub(crate) fn next_chunk(&mut self) -> Option<Bytes> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(part) = self.parts.front_mut()
        {
            let has_more = part.encode_next(&mut chunk);
            if !has_more {
                self.parts.pop_front();
            }
        }
        self.unsent_bytes = self.unsent_bytes.saturating_sub(chunk.len() as u64);
        (!chunk.is_empty()).then(|| chunk.into())
    }

    pub(crate) fn respond(self, content_type: &'static str) -> Response {
        let memory_extension = axum::Extension(ResponseMemoryBytes(self.memory_bytes));
        let headers = [(header::CONTENT_TYPE, content_type)];
        (headers, memory_extension, Body::new(self)).into_response()
    }
}

/// Responds with 200 and a JSON value. `payloads` must list the payloads in the value, in order.
pub(crate) fn ok_with_payloads<'a>(
    value: &impl Serialize,
    payloads: impl IntoIterator<Item = &'a Payload>,
) -> Result<Response, ApiError> {
    let mut body = ResponseBody::default();
    body.push_json(value, payloads)?;
    Ok(body.respond("application/json"))
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.next_chunk().map(|chunk| Ok(Frame::data(chunk))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.unsent_bytes)
    }
}

impl Formatter for MarkerFormatter {
    fn write_byte_array<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        _: &[u8],
    ) -> io::Result<()> {
        writer.write_all(&[b'"', MARKER, b'"'])
    }
}
