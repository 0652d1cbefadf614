//! Lanes: ordered, lossy streams of frames, each on a connection that carries one direction.
//!
//! An idle sender writes the length `0xFFFFFFFF` alone, so silence means that the peer is gone.

use std::io::{self, BufRead as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use parking_lot::Mutex;
use rustls::ServerConnection;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::PeerStream;
use crate::frame::{FRAME_BYTES_MAX, check_length, header};

const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The size of reads, and of writes that combine frames.
const BUFFER_BYTES: usize = 256 << 10;
/// Larger frames are encrypted from where they are.
const COPY_BYTES_MAX: usize = 16 << 10;
const KEEPALIVE: [u8; 4] = [0xFF; 4];
const KEEPALIVE_EVERY: Duration = Duration::from_millis(250);
/// A connection ends after this long without a byte received or acknowledged.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The two connections to each peer. Large frames on one do not delay the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    /// Heartbeats, votes and responses.
    Control,
    /// Log entries.
    Entries,
}

/// What arrives on the lanes.
#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    /// One frame, as it was given to `Peers::send`.
    Frame {
        /// The sender's node ID.
        from: u64,
        /// It may share a buffer with other frames.
        bytes: Bytes,
    },
    /// That peer closed or reset its Control connection, or restarted. Silence is not reported.
    Lost(u64),
}

/// The frames that wait to be written.
#[derive(Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    filled: Notify,
}

#[derive(Default)]
struct Queue {
    connected: bool,
    frames: Vec<Vec<u8>>,
    bytes: usize,
}

impl Outbox {
    pub(crate) fn push(&self, frame: Vec<u8>) {
        let mut queue = self.queue.lock();
        if queue.connected && queue.bytes < QUEUE_BYTES_MAX && frame.len() <= FRAME_BYTES_MAX {
            let was_empty = queue.frames.is_empty();
            queue.bytes += frame.len() + size_of::<Vec<u8>>();
            queue.frames.push(frame);
            drop(queue);
            if was_empty {
                self.filled.notify_one();
            }
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.queue.lock().connected
    }

    /// Writes frames until the connection fails.
    pub(crate) async fn drain_into(&self, stream: &mut PeerStream) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_user_timeout(
            stream.get_ref().0,
            u32::try_from(SILENCE_MAX.as_millis()).unwrap_or(u32::MAX),
        )?;
        if let PeerStream::Client(tls) = stream {
            tls.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES));
        }
        let _connected = Connected::new(self);
        let (mut frames, mut buffer) = (Vec::new(), Vec::new());
        let mut keepalive = interval(KEEPALIVE_EVERY);
        keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.filled.notified() => self.take(&mut frames),
                _ = keepalive.tick() => buffer.extend_from_slice(&KEEPALIVE),
                // The receiver sends nothing, so this is the end of the connection.
                end = stream.read_u8() => return end.map(drop),
            }
            write_batch(stream, &mut frames, &mut buffer).await?;
        }
    }

    fn take(&self, frames: &mut Vec<Vec<u8>>) {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        std::mem::swap(&mut queue.frames, frames);
    }
}

/// Opens an outbox, and closes and empties it when dropped.
struct Connected<'a>(&'a Outbox);

impl<'a> Connected<'a> {
    fn new(outbox: &'a Outbox) -> Self {
        outbox.queue.lock().connected = true;
        Self(outbox)
    }
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let _freed_after_unlocking = std::mem::take(&mut *self.0.queue.lock());
    }
}

async fn write_batch(
    stream: &mut PeerStream,
    frames: &mut Vec<Vec<u8>>,
    buffer: &mut Vec<u8>,
) -> io::Result<()> {
    for frame in frames.drain(..) {
        let (first, rest) = frame.split_at(frame.len().min(COPY_BYTES_MAX));
        buffer.extend_from_slice(&header(&frame)?);
        buffer.extend_from_slice(first);
        if !rest.is_empty() || buffer.len() >= BUFFER_BYTES {
            stream.write_all(buffer).await?;
            stream.write_all(rest).await?;
            buffer.clear();
        }
    }
    stream.write_all(buffer).await?;
    buffer.clear();
    stream.flush().await
}

/// Delivers frames and counts `reads`. Returns `Ok` after silence, and an error for any other end.
pub(crate) async fn receive(
    stream: PeerStream,
    reads: &AtomicU64,
    deliver: impl Fn(Bytes),
) -> io::Result<()> {
    let PeerStream::Server(stream) = stream else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    // Left to itself, rustls would read the socket 4 KiB at a time.
    let (mut socket, mut tls) = stream.into_inner();
    let mut encrypted = Vec::with_capacity(BUFFER_BYTES);
    let mut plain = BytesMut::new();
    loop {
        let mut rest = encrypted.as_slice();
        loop {
            decrypt(&mut tls, &mut plain)?;
            while let Some(frame) = next_frame(&mut plain)? {
                deliver(frame);
            }
            if rest.is_empty() {
                break;
            }
            if tls.read_tls(&mut rest)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        encrypted.clear();
        let Ok(count) = timeout(SILENCE_MAX, socket.read_buf(&mut encrypted)).await else {
            return Ok(());
        };
        if count? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        reads.fetch_add(1, Ordering::Relaxed);
        if encrypted.len() > COPY_BYTES_MAX {
            // The other lanes share this thread.
            tokio::task::yield_now().await;
        }
    }
}

fn decrypt(tls: &mut ServerConnection, plain: &mut BytesMut) -> io::Result<()> {
    tls.process_new_packets().map_err(io::Error::other)?;
    let mut reader = tls.reader();
    while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
        let count = chunk.len();
        plain.extend_from_slice(chunk);
        reader.consume(count);
    }
    Ok(())
}

fn next_frame(plain: &mut BytesMut) -> io::Result<Option<Bytes>> {
    while plain.starts_with(&KEEPALIVE) {
        plain.advance(KEEPALIVE.len());
    }
    let Some((header, body)) = plain.split_first_chunk() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*header) as usize;
    check_length(length, FRAME_BYTES_MAX)?;
    if body.len() < length {
        let missing = length - body.len();
        if plain.capacity() - plain.len() < missing {
            // The record that completes the frame may hold the start of the next one.
            plain.reserve(missing + 2 * COPY_BYTES_MAX);
        }
        return Ok(None);
    }
    plain.advance(4);
    let frame = plain.split_to(length).freeze();
    if length > BUFFER_BYTES {
        // A large buffer is freed with its frame.
        *plain = BytesMut::from(&**plain);
    }
    Ok(Some(frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outbox_drops_frames_while_disconnected_or_full() {
        let outbox = Outbox::default();
        outbox.push(vec![1]);
        let _connected = Connected::new(&outbox);
        for length in [FRAME_BYTES_MAX + 1, FRAME_BYTES_MAX, 2] {
            outbox.push(vec![0; length]);
        }
        let mut frames = Vec::new();
        outbox.take(&mut frames);
        assert_eq!(
            frames.iter().map(Vec::len).collect::<Vec<_>>(),
            [FRAME_BYTES_MAX]
        );
    }

    #[test]
    fn frames_are_found_however_the_input_is_split() {
        let input = b"\xff\xff\xff\xff\0\0\0\x02ab\0\0\0\0\xff\xff\xff\xff\0\0\0\x01c";
        for size in 1..=input.len() {
            let (mut plain, mut frames) = (BytesMut::new(), Vec::new());
            for chunk in input.chunks(size) {
                plain.extend_from_slice(chunk);
                frames.extend(std::iter::from_fn(|| next_frame(&mut plain).unwrap()));
            }
            assert_eq!(frames, ["ab", "", "c"]);
        }
        assert!(next_frame(&mut BytesMut::from(&b"\xf0\0\0\0"[..])).is_err());
    }
}
