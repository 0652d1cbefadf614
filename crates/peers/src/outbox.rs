//! The sending end of a lane, which is a connection that carries frames to one peer.
//!
//! A small frame for an idle connection is written by the thread that sends it. Other frames, and
//! what the socket does not take at once, are left to the lane's task.
//!
//! Invariant: frames are written in the order in which they were pushed, and only the lane's task
//! waits for the socket.

use std::io::{self, IoSlice, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ClientConnection;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use crate::PeerStream;
use crate::frame::{FRAME_BYTES_MAX, header};
use crate::lane::{BUFFER_BYTES, COPY_BYTES_MAX, KEEPALIVE};

const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The largest frame that its sender encrypts and writes.
const DIRECT_BYTES_MAX: usize = 32 << 10;
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);

/// The frames that wait to be written.
#[derive(Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    /// Wakes the lane's task when it has something to write.
    has_output: Notify,
}

#[derive(Default)]
struct Queue {
    is_connected: bool,
    frames: Vec<Vec<u8>>,
    bytes: usize,
    /// The connection, while the lane's task is not writing to it.
    idle_connection: Option<Box<Connection>>,
}

struct Connection {
    socket: Arc<TcpStream>,
    tls: ClientConnection,
}

impl Outbox {
    /// Writes or queues a frame. It is dropped if it is too large, or the lane is full or down.
    pub(crate) fn push(&self, frame: Vec<u8>) {
        let mut guard = self.queue.lock();
        let queue = &mut *guard;
        let accepts_frames = queue.is_connected && queue.bytes < QUEUE_BYTES_MAX;
        if !accepts_frames || frame.len() > FRAME_BYTES_MAX {
            return;
        }

        let was_empty = queue.frames.is_empty();
        let may_write_directly = was_empty && frame.len() <= DIRECT_BYTES_MAX;
        if may_write_directly
            && let Some(connection) = &mut queue.idle_connection
            && !connection.tls.wants_write()
        {
            // After an error the encrypted frame stays in the connection, and the task tries again.
            if connection.try_write_frame(&frame).is_ok() {
                return;
            }
        } else {
            // The overhead is counted too, so that the limit also bounds many tiny frames.
            queue.bytes += frame.len() + size_of::<Vec<u8>>();
            queue.frames.push(frame);
        }
        drop(guard);
        if was_empty {
            self.has_output.notify_one();
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.queue.lock().is_connected
    }

    /// Writes frames until the connection fails.
    pub(crate) async fn drain_into(&self, stream: PeerStream) -> io::Result<()> {
        let connection = Connection::new(stream)?;
        let socket = Arc::clone(&connection.socket);
        self.queue.lock().idle_connection = Some(connection);
        let _connected = ConnectedGuard::new(self);

        let mut frames = Vec::new();
        let mut buffer = Vec::new();
        let mut byte = [0];
        let mut keepalive = interval(KEEPALIVE_INTERVAL);
        keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.has_output.notified() => {}
                _ = keepalive.tick() => buffer.extend_from_slice(&KEEPALIVE),
                // The receiver sends nothing, so this is the end of the connection.
                end = socket.peek(&mut byte) => return end.map(drop),
            }
            let mut connection = self
                .take_frames_and_connection(&mut frames)
                .ok_or(io::ErrorKind::NotConnected)?;
            connection.write_batch(&mut frames, &mut buffer).await?;
            self.queue.lock().idle_connection = Some(connection);
        }
    }

    /// Takes the frames together with the connection, so that no later frame overtakes them.
    fn take_frames_and_connection(&self, frames: &mut Vec<Vec<u8>>) -> Option<Box<Connection>> {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        std::mem::swap(&mut queue.frames, frames);
        queue.idle_connection.take()
    }
}

/// Opens an outbox, and closes and empties it when dropped.
struct ConnectedGuard<'a> {
    outbox: &'a Outbox,
}

impl<'a> ConnectedGuard<'a> {
    fn new(outbox: &'a Outbox) -> Self {
        outbox.queue.lock().is_connected = true;
        Self { outbox }
    }
}

impl Drop for ConnectedGuard<'_> {
    fn drop(&mut self) {
        let _freed_after_unlocking = std::mem::take(&mut *self.outbox.queue.lock());
    }
}

impl Connection {
    fn new(stream: PeerStream) -> io::Result<Box<Self>> {
        // Lanes are written only on connections that this node has opened.
        let PeerStream::Client(stream) = stream else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let (socket, mut tls) = stream.into_inner();
        // The connection fails if sent data stays unacknowledged for this long.
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_user_timeout(
            &socket,
            u32::try_from(crate::lane::IDLE_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
        )?;
        // rustls needs no buffer limit, because `write` and `Outbox::push` already limit what is
        // encrypted and not yet sent.
        tls.set_buffer_limit(None);
        let socket = Arc::new(socket);
        Ok(Box::new(Self { socket, tls }))
    }

    fn try_write_frame(&mut self, frame: &[u8]) -> io::Result<()> {
        let bytes = [header(frame)?.as_slice(), frame].concat();
        self.tls.writer().write_all(&bytes)?;
        self.try_flush()
    }

    fn try_flush(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            if self.tls.write_tls(&mut NonBlocking(&self.socket))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        loop {
            match self.try_flush() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.socket.writable().await?;
                }
                done => return done,
            }
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        for chunk in bytes.chunks(BUFFER_BYTES) {
            self.tls.writer().write_all(chunk)?;
            self.flush().await?;
            if chunk.len() > COPY_BYTES_MAX {
                // The other lanes share this thread.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Writes the frames, combining small ones in `buffer`.
    async fn write_batch(
        &mut self,
        frames: &mut Vec<Vec<u8>>,
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        for frame in frames.drain(..) {
            // Only the start of a large frame is copied. The rest is encrypted from the frame
            // itself.
            let (first, rest) = frame.split_at(frame.len().min(COPY_BYTES_MAX));
            buffer.extend_from_slice(&header(&frame)?);
            buffer.extend_from_slice(first);
            if !rest.is_empty() || buffer.len() >= BUFFER_BYTES {
                self.tls.writer().write_all(buffer)?;
                buffer.clear();
                self.write(rest).await?;
                self.flush().await?;
            }
        }
        self.write(buffer).await?;
        buffer.clear();
        self.flush().await
    }
}

/// A socket whose writes fail with `WouldBlock` instead of waiting.
struct NonBlocking<'a>(&'a TcpStream);

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match slices {
            [only] => self.0.try_write(only),
            _ => self.0.try_write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outbox_drops_frames_while_disconnected_or_full() {
        let outbox = Outbox::default();
        outbox.push(vec![1]);
        let _connected = ConnectedGuard::new(&outbox);
        for length in [FRAME_BYTES_MAX + 1, FRAME_BYTES_MAX, 2] {
            outbox.push(vec![0; length]);
        }
        let mut frames = Vec::new();
        outbox.take_frames_and_connection(&mut frames);
        assert_eq!(
            frames.iter().map(Vec::len).collect::<Vec<_>>(),
            [FRAME_BYTES_MAX]
        );
    }
}
