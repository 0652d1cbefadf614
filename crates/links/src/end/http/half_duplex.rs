//! A stream that holds back a response until its request is written.
//!
//! A server may respond before it has read the request. If the shovel saw a 2xx status then, it
//! would acknowledge the message, and could close the connection with a part of the body unsent.
//! The response is read meanwhile, because a server that cannot write may stop reading.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::BytesMut;
use hyper::rt::{Read, ReadBuf, ReadBufCursor, Write};

use super::connection::{RESPONSE_BYTES_MAX, response_body_bytes_max};

const READ_BYTES: usize = 8 << 10;

/// After a failed write, this discards the rest of the request. A server that closes the connection
/// has usually sent its reason, such as 413, and otherwise the read fails too.
pub(super) struct HalfDuplex<S> {
    stream: S,
    /// Whether a write has begun since the last flush.
    is_writing: bool,
    /// The bytes that were written since the last flush.
    written_bytes: usize,
    has_write_failed: bool,
    waiting_reader: Option<Waker>,
    /// What was read during a write. It stops growing at the limits for a head and a body.
    early: BytesMut,
    /// Whether the reader sees the end of the stream after `early`, which prevents its reuse.
    has_ended: bool,
}

impl<S> HalfDuplex<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            is_writing: false,
            written_bytes: 0,
            has_write_failed: false,
            waiting_reader: None,
            early: BytesMut::new(),
            has_ended: false,
        }
    }
}

impl<S: Read + Unpin> HalfDuplex<S> {
    fn read_early(&mut self, cx: &mut Context<'_>) {
        let mut space = [0; READ_BYTES];
        let mut buffer = ReadBuf::new(&mut space);
        let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(cx, buffer.unfilled())
        else {
            return;
        };
        if result.is_err() || buffer.filled().is_empty() {
            self.has_ended = true;
            return;
        }
        if !self.has_ended {
            self.early.extend_from_slice(buffer.filled());
            let is_refused = is_refusal(&self.early);
            self.has_write_failed |= is_refused;
            let bytes_max = RESPONSE_BYTES_MAX + response_body_bytes_max(self.written_bytes);
            self.has_ended = is_refused || self.early.len() >= bytes_max;
        }
        cx.waker().wake_by_ref();
    }
}

/// Whether the bytes have the whole head of a response that does not accept the request. The server
/// need not read the rest of that request (RFC 9112 §9.5).
fn is_refusal(response: &[u8]) -> bool {
    matches!(response.get("HTTP/1.1 ".len()), Some(b'3'..=b'5'))
        && response
            .windows(4)
            .take(RESPONSE_BYTES_MAX)
            .any(|bytes| bytes == b"\r\n\r\n")
}

impl<S: Read + Unpin> Read for HalfDuplex<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_writing {
            self.waiting_reader = Some(cx.waker().clone());
            self.read_early(cx);
            return Poll::Pending;
        }
        if self.has_ended || !self.early.is_empty() {
            let count = self.early.len().min(buffer.remaining());
            buffer.put_slice(&self.early.split_to(count));
            if self.early.is_empty() {
                // An idle connection keeps no memory.
                self.early = BytesMut::new();
            }
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: Write + Unpin> Write for HalfDuplex<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_writing = true;
        if !self.has_write_failed
            && let Ok(count) = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))
        {
            self.written_bytes += count;
            return Poll::Ready(Ok(count));
        }
        self.has_write_failed = true;
        Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.has_write_failed {
            self.has_write_failed = ready!(Pin::new(&mut self.stream).poll_flush(cx)).is_err();
        }
        self.is_writing = false;
        self.written_bytes = 0;
        if let Some(reader) = self.waiting_reader.take() {
            reader.wake();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
