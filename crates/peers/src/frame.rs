//! Length-prefixed frames.
//!
//! ```text
//! length: u32, big-endian | bytes
//! ```

use std::io;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::PeerStream;

/// The largest frame that is sent or received.
pub const FRAME_BYTES_MAX: usize = 600 << 20;
/// The limit for hellos, verdicts and the messages of a join.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// This many bytes of a frame fit into one 16 KiB TLS record together with the length.
const FIRST_RECORD_BYTES: usize = (16 << 10) - 4;

/// Writes one frame and flushes the stream.
pub async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let (first, rest) = bytes.split_at(bytes.len().min(FIRST_RECORD_BYTES));
    stream
        .write_all(&[header(bytes)?.as_slice(), first].concat())
        .await?;
    stream.write_all(rest).await?;
    stream.flush().await
}

/// Reads one frame of at most `bytes_max` bytes, and nothing beyond it.
pub async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Bytes> {
    let length = stream.read_u32().await? as usize;
    check_length(length, bytes_max)?;
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes.into())
}

pub(crate) fn header(bytes: &[u8]) -> io::Result<[u8; 4]> {
    check_length(bytes.len(), FRAME_BYTES_MAX)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    Ok(length.to_be_bytes())
}

pub(crate) fn check_length(length: usize, bytes_max: usize) -> io::Result<()> {
    if length > bytes_max {
        let reason = format!("a frame of {length} bytes exceeds the limit of {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(())
}

pub(crate) async fn write_json(stream: &mut PeerStream, value: &impl Serialize) -> io::Result<()> {
    write_frame(stream, &serde_json::to_vec(value)?).await
}

pub(crate) async fn read_json<T: DeserializeOwned>(stream: &mut PeerStream) -> io::Result<T> {
    let frame = read_frame(stream, MESSAGE_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&frame)?)
}
