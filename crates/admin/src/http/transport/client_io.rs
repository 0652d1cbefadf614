//! Wraps a client's socket for hyper, and times out writes to a client that has stopped reading.
//!
//! HTTP lets a client close its sending side and still read the response, and only a write shows
//! whether the client has disconnected. A query on the messages that are stored as JSON documents
//! may write nothing for a long time, so the connection of a query ends once its client has closed
//! that side and nothing was written for [`HALF_CLOSE_TIMEOUT`].

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Erases the socket's type, so that hyper is compiled only once.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A client's socket with a write timeout.
pub(crate) struct ClientIo<'s> {
    inner: &'s mut dyn Duplex,
    write_timeout: Duration,
    /// The timer that runs while writes are blocked.
    write_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the latest request is a query on a collection of documents.
    is_query: &'s AtomicBool,
    /// The byte that was read while checking for the end of the input.
    read_ahead: Option<u8>,
    /// The timer that starts at the end of the input, and restarts with each later write.
    half_close_timer: Option<Pin<Box<Sleep>>>,
}

impl<'s> ClientIo<'s> {
    pub(crate) fn new(
        inner: &'s mut dyn Duplex,
        write_timeout: Duration,
        is_query: &'s AtomicBool,
    ) -> Self {
        Self {
            inner,
            write_timeout,
            write_timer: None,
            is_query,
            read_ahead: None,
            half_close_timer: None,
        }
    }

    /// Returns whether the client of a query counts as gone. hyper does not read during a request,
    /// so this reads one byte itself to detect the end of the input.
    fn has_disconnected(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.is_query.load(Ordering::Relaxed) || self.read_ahead.is_some() {
            return false;
        }
        let has_input_ended = self.half_close_timer.is_some();
        if !has_input_ended {
            let mut byte = [0];
            let mut buffer = ReadBuf::new(&mut byte);
            let read = Pin::new(&mut self.inner).poll_read(cx, &mut buffer);
            if read.is_pending() {
                return false;
            }
            self.read_ahead = buffer.filled().first().copied();
            if self.read_ahead.is_some() {
                // hyper may be waiting for this byte.
                cx.waker().wake_by_ref();
                return false;
            }
        }
        let sleep = || Box::pin(tokio::time::sleep(HALF_CLOSE_TIMEOUT));
        let sleep = self.half_close_timer.get_or_insert_with(sleep);
        sleep.as_mut().poll(cx).is_ready()
    }

    /// Passes on the result of a write, or fails if writes have been blocked for too long.
    fn with_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.write_timer = None;
            return poll;
        }
        let sleep = || Box::pin(tokio::time::sleep(self.write_timeout));
        ready!(self.write_timer.get_or_insert_with(sleep).as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for ClientIo<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0
            && let Some(byte) = self.read_ahead.take()
        {
            buffer.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientIo<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.half_close_timer = None;
        let poll = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.with_timeout(cx, poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.inner).poll_flush(cx);
        // The check runs here because hyper flushes whenever it is polled and has nothing left to
        // write.
        if poll.is_ready() && self.has_disconnected(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        self.with_timeout(cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.inner).poll_shutdown(cx);
        self.with_timeout(cx, poll)
    }
}
