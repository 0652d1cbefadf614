//! The writing side of one direction of a tunnel.
//!
//! Invariant: it holds only what the socket did not take of one read, and nothing when idle.

use std::io::{ErrorKind, IoSlice};
use std::task::{Context, Poll, ready};

use menzil_base::transport::Writer;

#[derive(Default)]
pub(super) struct Pipe {
    pending: Vec<u8>,
    /// Writing has failed. Further bytes are dropped, so that the other direction can finish.
    is_broken: bool,
}

impl Pipe {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Writes the bytes and keeps the rest. The pipe must be empty.
    pub(super) fn push(&mut self, to: &Writer, bytes: &[u8]) {
        let written = self.write(to, bytes);
        self.pending = bytes.get(written..).unwrap_or_default().to_vec();
    }

    /// Ready once the pipe is empty.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>, to: &Writer) -> Poll<()> {
        while !self.is_empty() {
            self.is_broken |= ready!(to.poll_write_ready(cx)).is_err();
            let pending = std::mem::take(&mut self.pending);
            self.push(to, &pending);
        }
        Poll::Ready(())
    }

    /// Returns how many bytes are written or dropped.
    fn write(&mut self, to: &Writer, bytes: &[u8]) -> usize {
        let mut written = 0;
        while !self.is_broken
            && let Some(rest @ [_, ..]) = bytes.get(written..)
        {
            match to.try_write(&[IoSlice::new(rest)]) {
                Ok(count) => written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return written,
                Err(error) => self.is_broken = error.kind() != ErrorKind::Interrupted,
            }
        }
        bytes.len()
    }
}

/// Ends the output of a stream in order. Returns false if the peer is gone.
pub(super) fn close_write(writer: &Writer) -> bool {
    match writer {
        Writer::Socket { socket, records } => {
            if let Some(records) = records {
                records.close(socket.as_ref());
            }
            rustix::net::shutdown(socket.as_ref(), rustix::net::Shutdown::Write).is_ok()
        }
        Writer::Tunnel(substream) => {
            substream.close();
            !substream.is_reset()
        }
    }
}
