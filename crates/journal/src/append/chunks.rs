//! The memory that holds encoded records until they are written.
//!
//! The memory is a list of *chunks*, which are byte vectors that are reused between commits.
//! Invariant: no record spans two chunks.
//!
//! Records are encoded without checksums. The writer thread adds the checksums, because a header's
//! checksum depends on the record's offset in the file.

use menzil_model::{Class, Position, ShardId};

use crate::format::record::{HEADER, RecordHeader};
use crate::layout::{to_u32, to_usize, write_field};

/// Encoded records, in the order in which they were appended.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    chunks: Vec<Vec<u8>>,
    /// The number of chunks in use. Later chunks are empty and kept for reuse.
    used_count: usize,
    /// The end offset of the last complete record in the last used chunk.
    last_record_end: usize,
    /// Whether records are damaged or out of order, which fails the journal.
    pub(crate) is_corrupted: bool,
}

/// The properties of a record to append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordProperties {
    pub(crate) shard: ShardId,
    pub(crate) class: Class,
    /// The initial reference count.
    pub(crate) references: u32,
    /// The maximum payload length.
    pub(crate) payload_max: u64,
}

/// Where a record starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkPosition {
    pub(crate) chunk: usize,
    pub(crate) offset: usize,
}

impl Chunks {
    /// Returns the records of a chunk, or `None` if it is not in use.
    pub(crate) fn get(&self, chunk: usize) -> Option<&[u8]> {
        self.chunks
            .get(..self.used_count)?
            .get(chunk)
            .map(Vec::as_slice)
    }

    /// As [`get`](Self::get), but mutable, for adding the checksums.
    pub(crate) fn get_mut(&mut self, chunk: usize) -> Option<&mut [u8]> {
        let used = self.chunks.get_mut(..self.used_count)?;
        used.get_mut(chunk).map(Vec::as_mut_slice)
    }

    /// Encodes a record. Returns its position and its size on disk.
    #[inline]
    pub(crate) fn push(
        &mut self,
        index: u64,
        properties: RecordProperties,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> (ChunkPosition, u64) {
        if self.writable_chunk().is_none() {
            self.start_chunk();
        }
        let mut position = ChunkPosition {
            chunk: self.used_count - 1,
            offset: 0,
        };
        let Some(chunk) = self.chunks.get_mut(position.chunk) else {
            return (position, 0);
        };
        let start = chunk.len();
        let mut header = RecordHeader {
            position: Position {
                shard: properties.shard,
                index,
            },
            class: properties.class,
            flags: 0,
            term: 0,
            length: 0,
            payload_crc: 0,
        };
        chunk.extend_from_slice(&header.encode(properties.references));
        encode(chunk);
        if chunk.len() < start + HEADER {
            self.is_corrupted = true;
            panic!("an encoder may only append to the buffer");
        }

        let length = chunk.len() - start - HEADER;
        assert!(
            length as u64 <= properties.payload_max,
            "a payload of {length} bytes is over its bound"
        );
        header.length = to_u32(length);
        // The payload length is the first field of the header.
        write_field(chunk, start, &header.length.to_le_bytes());
        let padding = start + to_usize(header.size()) - chunk.len();

        // A large payload fills the chunk exactly, and an ordinary `reserve` for the padding would
        // double the chunk's capacity.
        chunk.reserve_exact(padding);
        chunk.extend_from_slice(PADDING.get(..padding).unwrap_or_default());
        self.last_record_end = chunk.len();
        position.offset = start;
        (position, header.size())
    }

    /// Appends the records of one chunk of `source`, and returns the position of the first. A short
    /// chunk is copied. A longer one is moved, and `source` gets an empty chunk in exchange.
    pub(crate) fn take_chunk(&mut self, source: &mut Self, number: usize) -> Option<ChunkPosition> {
        source.discard_partial_record();
        let records = source.chunks.get_mut(number)?;
        if records.len() <= COPIED_BYTES_MAX
            && let Some(chunk) = self.writable_chunk()
        {
            let offset = chunk.len();
            chunk.extend_from_slice(records);
            self.last_record_end = chunk.len();
            let chunk = self.used_count - 1;
            return Some(ChunkPosition { chunk, offset });
        }

        self.discard_partial_record();
        let chunk = self.used_count;
        self.last_record_end = records.len();
        match self.chunks.get_mut(chunk) {
            Some(spare) => std::mem::swap(spare, records),
            None => self.chunks.push(std::mem::take(records)),
        }
        self.used_count += 1;
        Some(ChunkPosition { chunk, offset: 0 })
    }

    /// Removes all records, and keeps enough empty chunks for about `retained_bytes_max` of future
    /// records.
    pub(crate) fn clear(&mut self, retained_bytes_max: usize) {
        let mut bytes = 0;
        self.chunks.retain_mut(|chunk| {
            // A nearly empty chunk still occupies memory, so it counts as a quarter of a chunk.
            bytes += chunk.len().clamp(CHUNK_BYTES / 4, CHUNK_BYTES);
            chunk.clear();
            let has_usual_capacity = (CHUNK_BYTES..=2 * CHUNK_BYTES).contains(&chunk.capacity());
            bytes <= retained_bytes_max && has_usual_capacity
        });
        self.used_count = 0;
        self.last_record_end = 0;
        self.is_corrupted = false;
    }

    /// Returns the last used chunk for appending, unless it is nearly full.
    #[inline]
    fn writable_chunk(&mut self) -> Option<&mut Vec<u8>> {
        let chunk = self.discard_partial_record()?;
        (chunk.len() < NEARLY_FULL_BYTES).then_some(chunk)
    }

    /// Removes the bytes that a panicking encoder left in the last used chunk. Returns that chunk.
    #[inline]
    fn discard_partial_record(&mut self) -> Option<&mut Vec<u8>> {
        let chunk = self.chunks.get_mut(self.used_count.checked_sub(1)?)?;
        chunk.truncate(self.last_record_end);
        Some(chunk)
    }

    fn start_chunk(&mut self) {
        if self.chunks.len() == self.used_count {
            self.chunks.push(Vec::with_capacity(CHUNK_BYTES));
        }
        self.used_count += 1;
        self.last_record_end = 0;
    }
}

const PADDING: [u8; 8] = [0; 8];
const CHUNK_BYTES: usize = 256 << 10;
const NEARLY_FULL_BYTES: usize = CHUNK_BYTES - CHUNK_BYTES / 8;
/// The length up to which a chunk is copied instead of moved. Such a copy takes about a
/// microsecond, whereas a move would leave most of the chunk unused.
const COPIED_BYTES_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_record_reserves_only_its_own_size() {
        let payload = vec![7; (1 << 20) + 1];
        let properties = RecordProperties {
            shard: ShardId(1),
            class: Class::Message,
            references: 1,
            payload_max: u64::MAX,
        };
        let mut chunks = Chunks::default();
        let (_, bytes) = chunks.push(1, properties, |chunk| chunk.extend_from_slice(&payload));
        let capacity: usize = chunks.chunks.iter().map(Vec::capacity).sum();
        assert_eq!(capacity as u64, bytes);
    }
}
