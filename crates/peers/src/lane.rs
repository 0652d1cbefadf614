//! Lanes: ordered, lossy streams of frames, each on a connection that carries one direction.
//!
//! A lane is lossy because the sender drops frames while it is disconnected or its queue is full.
//!
//! An idle sender writes a keep-alive, which is the length `0xFFFFFFFF` without a frame. The
//! receiver therefore closes a connection that stays silent for [`IDLE_TIMEOUT`].

use std::io::{self, BufRead as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use rustls::ServerConnection;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::PeerStream;
use crate::frame::{FRAME_BYTES_MAX, check_length};

/// The size of reads, and of writes that combine frames.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;
/// At most this much of a frame is copied into the write buffer. The rest is encrypted directly.
pub(crate) const COPY_BYTES_MAX: usize = 16 << 10;
pub(crate) const KEEPALIVE: [u8; 4] = [0xFF; 4];
/// A connection ends after this long without a byte received or acknowledged.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The two connections to each peer. Large frames on one do not delay the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    /// Heartbeats, votes, responses and small log entries.
    Control,
    /// Large log entries, and those that must follow them.
    Entries,
}

/// What arrives on the lanes.
#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    /// One frame, as it was given to `Peers::send`.
    Frame {
        /// The sender's node ID.
        from: u64,
        /// The frame's content, which may share a buffer with other frames.
        bytes: Bytes,
    },
    /// That peer closed or reset its Control connection, or restarted. A connection that only times
    /// out is not reported.
    Lost(u64),
}

/// Reads a lane until its connection ends. The frames of each read are delivered together, and each
/// read is counted in `reads`. Returns `Ok` after silence, and an error for any other end.
pub(crate) async fn receive(
    stream: PeerStream,
    reads: &AtomicU64,
    deliver: impl Fn(Vec<Bytes>),
) -> io::Result<()> {
    // Lanes are read only on accepted connections.
    let PeerStream::Server(stream) = stream else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    // The socket is read directly, because rustls would read only 4 KiB at a time.
    let (mut socket, mut tls) = stream.into_inner();
    let mut encrypted = Vec::with_capacity(BUFFER_BYTES);
    let mut plaintext = BytesMut::new();
    loop {
        let mut frames = Vec::new();
        let decoded = decode(&mut tls, &encrypted, &mut plaintext, &mut frames);
        if !frames.is_empty() {
            deliver(frames);
        }
        // The frames before an error are delivered first.
        decoded?;
        encrypted.clear();
        let Ok(count) = timeout(IDLE_TIMEOUT, socket.read_buf(&mut encrypted)).await else {
            return Ok(());
        };
        if count? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        reads.fetch_add(1, Ordering::Relaxed);
        // The other lanes share this thread, so they get to run after a large read.
        if encrypted.len() > COPY_BYTES_MAX {
            tokio::task::yield_now().await;
        }
    }
}

/// Adds the frames that `encrypted` completes to `frames`.
fn decode(
    tls: &mut ServerConnection,
    mut encrypted: &[u8],
    plaintext: &mut BytesMut,
    frames: &mut Vec<Bytes>,
) -> io::Result<()> {
    loop {
        decrypt(tls, plaintext)?;
        while let Some(frame) = next_frame(plaintext)? {
            frames.push(frame);
        }
        if encrypted.is_empty() {
            return Ok(());
        }
        if tls.read_tls(&mut encrypted)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn decrypt(tls: &mut ServerConnection, plaintext: &mut BytesMut) -> io::Result<()> {
    tls.process_new_packets().map_err(io::Error::other)?;
    let mut reader = tls.reader();
    while let Ok(chunk) = reader.fill_buf()
        && !chunk.is_empty()
    {
        let count = chunk.len();
        plaintext.extend_from_slice(chunk);
        reader.consume(count);
    }
    Ok(())
}

/// Removes the next frame from the buffer, skipping keep-alives. Returns `None` if it is
/// incomplete.
fn next_frame(plaintext: &mut BytesMut) -> io::Result<Option<Bytes>> {
    while plaintext.starts_with(&KEEPALIVE) {
        plaintext.advance(KEEPALIVE.len());
    }
    let Some((header, body)) = plaintext.split_first_chunk() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*header) as usize;
    check_length(length, FRAME_BYTES_MAX)?;
    if body.len() < length {
        let missing = length - body.len();
        if plaintext.capacity() - plaintext.len() < missing {
            // The TLS record that completes the frame may hold the start of the next one.
            plaintext.reserve(missing + 2 * COPY_BYTES_MAX);
        }
        return Ok(None);
    }

    plaintext.advance(size_of::<u32>());
    let frame = plaintext.split_to(length).freeze();
    if length > BUFFER_BYTES {
        // Copy the remaining bytes, so that the large buffer is freed with its frame.
        *plaintext = BytesMut::from(&**plaintext);
    }
    Ok(Some(frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_however_the_input_is_split() {
        let input = b"\xff\xff\xff\xff\0\0\0\x02ab\0\0\0\0\xff\xff\xff\xff\0\0\0\x01c";
        for size in 1..=input.len() {
            let mut plaintext = BytesMut::new();
            let mut frames = Vec::new();
            for chunk in input.chunks(size) {
                plaintext.extend_from_slice(chunk);
                frames.extend(std::iter::from_fn(|| next_frame(&mut plaintext).unwrap()));
            }
            assert_eq!(frames, ["ab", "", "c"]);
        }
        assert!(next_frame(&mut BytesMut::from(&b"\xf0\0\0\0"[..])).is_err());
    }
}
