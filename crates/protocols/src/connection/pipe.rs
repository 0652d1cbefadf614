//! The writing side of one direction of a tunnel.
//!
//! Invariant: a pipe holds at most the unwritten part of one read, and nothing when it is idle.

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
    pub(super) fn push(&mut self, writer: &Writer, bytes: &[u8]) {
        let written = self.write(writer, bytes);
        self.pending = bytes.get(written..).unwrap_or_default().to_vec();
    }

    /// Ready once the pipe is empty.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>, writer: &Writer) -> Poll<()> {
        while !self.is_empty() {
            if ready!(writer.poll_write_ready(cx)).is_err() {
                self.is_broken = true;
            }
            let pending = std::mem::take(&mut self.pending);
            self.push(writer, &pending);
        }
        Poll::Ready(())
    }

    /// Writes as much as possible. Returns how many bytes were written, or dropped after a failure.
    fn write(&mut self, writer: &Writer, bytes: &[u8]) -> usize {
        let mut written = 0;
        while !self.is_broken
            && let Some(rest) = bytes.get(written..)
            && !rest.is_empty()
        {
            match writer.try_write(&[IoSlice::new(rest)]) {
                Ok(count) => written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return written,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.is_broken = true,
            }
        }
        bytes.len()
    }
}

/// Whether the kernel has output that it could not send yet. Call it before [`close_write`].
#[cfg(target_os = "linux")]
pub(super) fn has_kernel_backlog(writer: &Writer) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    writer.socket().is_some_and(|socket| {
        let mut sockets = [PollFd::new(socket, PollFlags::OUT)];
        let options = socket2::SockRef::from(socket);
        // With this threshold, a socket is writable only if it has no unsent bytes.
        let _ = options.set_tcp_notsent_lowat(1);
        let ready_count = poll(&mut sockets, Some(&Timespec::default()));
        // The default is restored, so that TLS can still write its closing alert.
        let _ = options.set_tcp_notsent_lowat(0);
        ready_count == Ok(0)
    })
}

#[cfg(not(target_os = "linux"))]
pub(super) fn has_kernel_backlog(_: &Writer) -> bool {
    false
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
