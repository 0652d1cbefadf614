//! Bytes that wait for a socket or a substream.
//!
//! Invariant: an empty queue holds no memory.

use std::io::{self, ErrorKind, IoSlice};
use std::task::{Context, Poll, ready};

#[derive(Default)]
pub(super) struct WriteQueue {
    bytes: Vec<u8>,
    /// How many bytes at the start of `bytes` have been written.
    sent: usize,
}

impl WriteQueue {
    pub(super) fn len(&self) -> usize {
        self.bytes.len() - self.sent
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends the bytes. An empty queue takes over their buffer without a copy.
    pub(super) fn push(&mut self, bytes: Vec<u8>) {
        if bytes.is_empty() {
            return;
        }
        if self.is_empty() {
            *self = Self { bytes, sent: 0 };
            return;
        }
        if self.sent >= self.len() {
            // At least half of the buffer is sent, so move the rest to its start.
            self.bytes.drain(..self.sent);
            self.sent = 0;
        }
        self.bytes.extend_from_slice(&bytes);
    }

    /// Ready once everything is written, or writing has failed.
    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        mut write: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>,
        poll_ready: impl Fn(&mut Context<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        while let Some(rest) = self.bytes.get(self.sent..)
            && !rest.is_empty()
        {
            match write(&[IoSlice::new(rest)]) {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => ready!(poll_ready(cx))?,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        *self = Self::default();
        Poll::Ready(Ok(()))
    }
}
