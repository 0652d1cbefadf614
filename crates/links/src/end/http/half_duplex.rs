//! A stream that reads a response only after its request is written.
//!
//! A server may respond before it has read the request. If the shovel saw a 2xx status then, it
//! would acknowledge the message, and could close the connection with a part of the body unsent.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use hyper::rt::{Read, ReadBufCursor, Write};

/// After a failed write, this discards the rest of the request. A server that closes the connection
/// has usually sent its reason, such as 413, and otherwise the read fails too.
pub(super) struct HalfDuplex<S> {
    stream: S,
    /// Whether a write has begun since the last flush.
    is_writing: bool,
    has_write_failed: bool,
    waiting_reader: Option<Waker>,
}

impl<S> HalfDuplex<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            is_writing: false,
            has_write_failed: false,
            waiting_reader: None,
        }
    }
}

impl<S: Read + Unpin> Read for HalfDuplex<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_writing {
            self.waiting_reader = Some(cx.waker().clone());
            return Poll::Pending;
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
        if let Some(reader) = self.waiting_reader.take() {
            reader.wake();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
