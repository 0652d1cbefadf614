//! The TLS record layer of an established connection, between its socket and its protocol.
//!
//! The connection's task reads and any thread may write, so the keys are behind a lock. Invariant:
//! the lock is taken per socket read or write, not per message, and no other lock is taken under
//! it.

use std::cell::RefCell;
use std::io::{self, IoSlice, Read as _, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use rustls::Connection;
use tokio::io::{AsyncRead as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;

use super::Details;
use crate::config::LoginField;
use crate::tls::READ_BYTES;

/// See the module.
pub struct Records {
    pub details: Details,
    state: Mutex<State>,
}

struct State {
    connection: Connection,
    /// Bytes of the protocol in the records that the socket has not taken whole.
    sealed_bytes: usize,
}

thread_local! {
    /// Records on their way from a socket; a thread that never sees TLS has no such buffer.
    static SEALED: RefCell<Box<[u8]>> = RefCell::new(vec![0; SEALED_BYTES].into_boxed_slice());
}

impl Records {
    pub(crate) fn new(connection: Connection, login_field: LoginField) -> Self {
        Self {
            details: Details::of(&connection, login_field),
            state: Mutex::new(State {
                connection,
                sealed_bytes: 0,
            }),
        }
    }

    /// As a socket's own: bytes count as written once their records have left, so that nothing
    /// waits here that the caller does not know of. After an error it offers the same bytes again.
    pub(crate) fn try_write(
        &self,
        socket: &TcpStream,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.sealed_bytes == 0 {
            state.sealed_bytes = state.connection.writer().write_vectored(slices)?;
        }
        state.send(socket)?;
        match std::mem::take(&mut state.sealed_bytes) {
            0 => Err(io::ErrorKind::WriteZero.into()),
            count => Ok(count),
        }
    }

    /// Reads until there is something of the protocol, into a buffer of [`READ_BYTES`]; 0 is the end.
    pub fn poll_read(
        &self,
        cx: &mut Context<'_>,
        socket: &mut OwnedReadHalf,
        read_bytes_max: usize,
        plain: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        SEALED.with_borrow_mut(|sealed| {
            let sealed = sealed
                .get_mut(..read_bytes_max.min(SEALED_BYTES))
                .unwrap_or_default();
            // Empty at first: something may have come with the handshake's last message.
            let mut sealed = ReadBuf::new(sealed);
            loop {
                let mut state = self.state.lock();
                let opened = state.open(sealed.filled(), plain);
                // An alert, mostly. What does not fit leaves with the next write.
                let _ = state.send(socket.as_ref());
                drop(state);
                if let Some(count) = opened? {
                    return Poll::Ready(Ok(count));
                }
                sealed.clear();
                ready!(Pin::new(&mut *socket).poll_read(cx, &mut sealed))?;
                if sealed.filled().is_empty() {
                    return Poll::Ready(Ok(0));
                }
            }
        })
    }

    /// Whether the peer has sent `close_notify`.
    pub fn is_closed_by_peer(&self) -> bool {
        let now = self.state.lock().connection.process_new_packets();
        now.is_ok_and(|now| now.peer_has_closed())
    }

    /// Says `close_notify`, if the socket takes it.
    pub fn close(&self, socket: &TcpStream) {
        let mut state = self.state.lock();
        state.connection.send_close_notify();
        let _ = state.send(socket);
    }
}

impl State {
    /// Takes all of `sealed`. `None` where no record of the protocol is whole yet.
    fn open(&mut self, mut sealed: &[u8], plain: &mut [u8]) -> io::Result<Option<usize>> {
        let mut count = 0;
        loop {
            let now = self
                .connection
                .process_new_packets()
                .map_err(io::Error::other)?;
            if now.plaintext_bytes_to_read() > 0 {
                count += self
                    .connection
                    .reader()
                    .read(plain.get_mut(count..).unwrap_or_default())?;
            }
            if now.peer_has_closed() {
                if count == 0 {
                    self.connection.send_close_notify();
                }
                return Ok(Some(count));
            }
            if sealed.is_empty() {
                return Ok((count > 0).then_some(count));
            }
            self.connection.read_tls(&mut sealed)?;
        }
    }

    fn send(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut WithoutWaiting(socket))?;
        }
        Ok(())
    }
}

struct WithoutWaiting<'a>(&'a TcpStream);

impl Write for WithoutWaiting<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// With a record of 16 KiB that was begun before, what they hold fits into a read buffer.
const SEALED_BYTES: usize = READ_BYTES - 16 * 1024;
