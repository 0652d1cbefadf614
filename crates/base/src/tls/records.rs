//! The TLS record layer of an established connection, between its socket and its protocol.
//!
//! Only the connection's task reads, but any thread may write, so the TLS state is behind a lock.
//! Invariant: the lock is taken per socket read or write, not per message, and no other lock is
//! taken under it.

use std::cell::RefCell;
use std::io::{self, IoSlice, Read as _, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use rustls::Connection;
use tokio::io::{AsyncRead as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;

use super::TlsDetails;
use crate::config::LoginField;
use crate::tls::READ_BYTES;

/// Encrypts and decrypts the data of one connection.
pub struct RecordLayer {
    /// The results of the handshake, such as the peer's certificate.
    pub details: TlsDetails,
    state: Mutex<State>,
}

struct State {
    connection: Connection,
    /// The number of plaintext bytes that are encrypted, but whose records the socket has not fully
    /// accepted.
    pending_bytes: usize,
}

thread_local! {
    /// The buffer for encrypted input. It is allocated only on threads that read from a TLS
    /// connection.
    static CIPHERTEXT: RefCell<Box<[u8]>> = RefCell::new(vec![0; CIPHERTEXT_BYTES].into_boxed_slice());
}

impl RecordLayer {
    pub(crate) fn new(connection: Connection, login_field: LoginField) -> Self {
        Self {
            details: TlsDetails::from_connection(&connection, login_field),
            state: Mutex::new(State {
                connection,
                pending_bytes: 0,
            }),
        }
    }

    /// Encrypts and writes `slices` without blocking, and returns the number of plaintext bytes
    /// written.
    ///
    /// Bytes count as written only when the socket has accepted their records, so the caller knows
    /// of all pending output. After an error, the caller must offer the same bytes again.
    pub(crate) fn try_write(
        &self,
        socket: &TcpStream,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        let mut state = self.state.lock();
        // If bytes are pending, the caller is offering them again. They are already encrypted, so
        // only their records are sent.
        if state.pending_bytes == 0 {
            state.pending_bytes = state.connection.writer().write_vectored(slices)?;
        }
        state.write_records(socket)?;
        match std::mem::take(&mut state.pending_bytes) {
            0 => Err(io::ErrorKind::WriteZero.into()),
            count => Ok(count),
        }
    }

    /// Reads from the socket until some data is decrypted into `plaintext`, which must have room
    /// for [`READ_BYTES`]. Returns 0 at the end of the stream.
    ///
    /// `read_bytes_max` limits the ciphertext of each socket read.
    pub fn poll_read(
        &self,
        cx: &mut Context<'_>,
        socket: &mut OwnedReadHalf,
        read_bytes_max: usize,
        plaintext: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        CIPHERTEXT.with_borrow_mut(|ciphertext| {
            let ciphertext = ciphertext
                .get_mut(..read_bytes_max.min(CIPHERTEXT_BYTES))
                .unwrap_or_default();
            // The buffer is empty in the first iteration, which returns any data that rustls
            // received together with the last message of the handshake.
            let mut ciphertext = ReadBuf::new(ciphertext);
            loop {
                let mut state = self.state.lock();
                let decrypted = state.decrypt(ciphertext.filled(), plaintext);
                // Input can cause a reply, usually an alert. If the socket is full, the next write
                // sends the reply.
                let _ = state.write_records(socket.as_ref());
                drop(state);
                if let Some(count) = decrypted? {
                    return Poll::Ready(Ok(count));
                }

                ciphertext.clear();
                ready!(Pin::new(&mut *socket).poll_read(cx, &mut ciphertext))?;
                if ciphertext.filled().is_empty() {
                    return Poll::Ready(Ok(0));
                }
            }
        })
    }

    /// Whether the peer has sent `close_notify`.
    pub fn is_closed_by_peer(&self) -> bool {
        let io_state = self.state.lock().connection.process_new_packets();
        io_state.is_ok_and(|io_state| io_state.peer_has_closed())
    }

    /// Sends `close_notify`, unless the socket is full.
    pub fn close(&self, socket: &TcpStream) {
        let mut state = self.state.lock();
        state.connection.send_close_notify();
        let _ = state.write_records(socket);
    }
}

impl State {
    /// Decrypts all of `ciphertext`, and returns the number of plaintext bytes. Returns `None` if
    /// no data record is complete yet, and 0 if the peer has closed the connection.
    fn decrypt(
        &mut self,
        mut ciphertext: &[u8],
        plaintext: &mut [u8],
    ) -> io::Result<Option<usize>> {
        let mut count = 0;
        loop {
            let io_state = self
                .connection
                .process_new_packets()
                .map_err(io::Error::other)?;
            if io_state.plaintext_bytes_to_read() > 0 {
                count += self
                    .connection
                    .reader()
                    .read(plaintext.get_mut(count..).unwrap_or_default())?;
            }
            if io_state.peer_has_closed() {
                // Answer the peer's `close_notify` only once its last data has been returned, so
                // that the caller can still reply to that data.
                if count == 0 {
                    self.connection.send_close_notify();
                }
                return Ok(Some(count));
            }
            if ciphertext.is_empty() {
                return Ok((count > 0).then_some(count));
            }
            self.connection.read_tls(&mut ciphertext)?;
        }
    }

    /// Writes the pending records to the socket.
    fn write_records(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut NonBlockingWriter(socket))?;
        }
        Ok(())
    }
}

struct NonBlockingWriter<'a>(&'a TcpStream);

impl Write for NonBlockingWriter<'_> {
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

/// The maximum amount of ciphertext in one read. It leaves room in the plaintext buffer for a
/// record of 16 KiB that began in an earlier read.
const CIPHERTEXT_BYTES: usize = READ_BYTES - 16 * 1024;
