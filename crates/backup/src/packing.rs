//! The bodies of format 2. To *pack* a body is to compress it and add the trailer below, before the
//! envelope seals it. Numbers are big-endian, and sizes are in bytes.
//!
//! ```text
//! packed  := chunks │ stored size of each chunk 4 │ size of the body 4 │ 0 │ marker 16
//! head    := size of all parts 4 │ number of parts 1 │ marker 16
//! ```
//! A *chunk* holds 64 KiB of the body. It is a DEFLATE stream if it is shorter than that data, and
//! otherwise the data itself. A *head* stands for an object that is stored in [`crate::archive::parts`].
//!
//! Invariants:
//! - No body of format 1 ends with the marker, which is a hash of the object's key. A block's key
//!   depends on its contents, and the other objects end with JSON or its length.
//! - A packed body is shorter than the original or begins with it. Release 0.3.0 therefore either
//!   refuses a packed block or reads the right data.

use std::time::{Duration, Instant};

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use ring::digest;

use crate::envelope::pop_last_bytes;

const CHUNK_BYTES: usize = 64 << 10;
/// After an incompressible chunk, only this much of the next one is tried at first.
const SAMPLE_BYTES: usize = 4 << 10;
const MARKER_BYTES: usize = 16;
/// The time for which the compression of one object gives way to other threads.
const YIELD_TIME_MAX: Duration = Duration::from_millis(50);

/// How an opened object stores its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// The object has format 1.
    Plain,
    Packed {
        body_bytes: u32,
    },
    Head {
        sealed_bytes: u32,
        parts: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Plain = 1,
    /// The layout that this module describes.
    Packed = 2,
}

/// Whether a body is compressed when it is packed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    Compress,
    Store,
}

impl Layout {
    /// Removes the end of an object of format 2, and returns what it states.
    pub(crate) fn take(key: &str, body: &mut Vec<u8>) -> Option<Self> {
        if !body.ends_with(&marker(key)) {
            return Some(Self::Plain);
        }
        pop_last_bytes::<MARKER_BYTES>(body)?;
        let [parts] = pop_last_bytes(body)?;
        let bytes = u32::from_be_bytes(pop_last_bytes(body)?);
        Some(match parts {
            0 => Self::Packed { body_bytes: bytes },
            _ => Self::Head {
                sealed_bytes: bytes,
                parts,
            },
        })
    }
}

/// Returns the body of a head.
pub(crate) fn head(key: &str, sealed_bytes: usize, parts: u8) -> Vec<u8> {
    [&encode_size(sealed_bytes)[..], &[parts], &marker(key)].concat()
}

/// Packs `body` in place.
pub(crate) fn pack(key: &str, body: &mut Vec<u8>, effort: Effort) {
    let end = head(key, body.len(), 0);
    let trailer_bytes = 4 * body.len().div_ceil(CHUNK_BYTES) + end.len();
    let mut compressor = (effort == Effort::Compress).then(|| Compressor::new(trailer_bytes + 1));
    let mut sizes = Vec::new();
    let mut written = 0;
    for start in (0..body.len()).step_by(CHUNK_BYTES) {
        let range = start..body.len().min(start + CHUNK_BYTES);
        let size = if let Some(compressor) = &mut compressor
            && let Some(chunk) = body.get(range.clone())
            && let Some(compressed) = compressor.compress(chunk)
            && let Some(target) = body.get_mut(written..written + compressed.len())
        {
            target.copy_from_slice(compressed);
            compressed.len()
        } else {
            body.copy_within(range.clone(), written);
            range.len()
        };
        sizes.extend(encode_size(size));
        written += size;
    }
    body.truncate(written);
    body.extend_from_slice(&sizes);
    body.extend_from_slice(&end);
}

/// Expands what [`Layout::take`] has left to exactly `body_bytes`, in place. Returns `None` if the
/// chunks are malformed or have another size.
pub(crate) fn unpack(body: &mut Vec<u8>, body_bytes: usize) -> Option<()> {
    let mut end = body
        .len()
        .checked_sub(4 * body_bytes.div_ceil(CHUNK_BYTES))?;
    let sizes = body.split_off(end);
    body.reserve_exact(body_bytes.checked_sub(end)?);
    let mut scratch = vec![0; CHUNK_BYTES + 1];
    // `resize` writes single bytes in a build without optimisation.
    while body.len() < body_bytes {
        body.extend_from_slice(scratch.get(..CHUNK_BYTES.min(body_bytes - body.len()))?);
    }

    let mut inflater = Decompress::new(false);
    // The last chunk is first, so that no output overwrites a chunk that has not been read.
    for (index, size) in sizes.as_chunks().0.iter().enumerate().rev() {
        let source = end.checked_sub(u32::from_be_bytes(*size) as usize)?..end;
        let target = index * CHUNK_BYTES..body_bytes.min((index + 1) * CHUNK_BYTES);
        end = source.start;
        if target.len().checked_sub(source.len())? == 0 {
            body.copy_within(source, target.start);
            continue;
        }
        inflater.reset(false);
        let status = inflater.decompress(body.get(source)?, &mut scratch, FlushDecompress::Finish);
        if status.ok()? != Status::StreamEnd || inflater.total_out() != target.len() as u64 {
            return None;
        }
        let data = scratch.get(..target.len())?;
        body.get_mut(target)?.copy_from_slice(data);
    }
    (end == 0).then_some(())
}

/// Compresses the chunks of one object.
struct Compressor {
    deflater: Compress,
    output: Vec<u8>,
    saved_bytes_min: usize,
    was_compressible: bool,
    yield_time: Duration,
}

impl Compressor {
    fn new(saved_bytes_min: usize) -> Self {
        Self {
            deflater: Compress::new(Compression::fast(), false),
            output: vec![0; CHUNK_BYTES],
            saved_bytes_min,
            was_compressible: true,
            yield_time: Duration::ZERO,
        }
    }

    /// Returns the compressed chunk, or `None` if it should be stored as it is.
    fn compress(&mut self, chunk: &[u8]) -> Option<&[u8]> {
        // A thread that serves clients waits for one chunk, instead of a whole time slice.
        if self.yield_time < YIELD_TIME_MAX {
            let began = Instant::now();
            std::thread::yield_now();
            self.yield_time += began.elapsed();
        }
        if !self.was_compressible
            && let Some(sample) = chunk.get(..SAMPLE_BYTES)
        {
            self.deflate(sample)?;
        }
        let size = self
            .deflate(chunk)
            .filter(|size| size + self.saved_bytes_min <= chunk.len());
        self.was_compressible = size.is_some();
        self.output.get(..size?)
    }

    /// Compresses `data` into the output, and returns the size if that saves at least a fifth.
    fn deflate(&mut self, data: &[u8]) -> Option<usize> {
        self.deflater.reset();
        let output = self.output.get_mut(..data.len() * 4 / 5)?;
        let status = self
            .deflater
            .compress(data, output, FlushCompress::Finish)
            .ok()?;
        let size = usize::try_from(self.deflater.total_out()).ok()?;
        (status == Status::StreamEnd).then_some(size)
    }
}

/// Encodes a size. One that does not fit is above the limit of every reader.
fn encode_size(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes()
}

fn marker(key: &str) -> [u8; MARKER_BYTES] {
    let hash = digest::digest(&digest::SHA256, format!("menzil format 2 {key}").as_bytes());
    hash.as_ref().first_chunk().copied().unwrap_or_default()
}
