//! Splits the records of a commit into batches, and computes their checksums for their offsets.
//!
//! A *batch* is a group of records that is written to a log file (a *segment*) with one header. The
//! records come from a buffer that consists of byte vectors, called *chunks*.
//!
//! This module does no I/O. Invariant: a batch takes whole records in order, as many as fit in the
//! segment and in [`BATCH_BYTES_MAX`]. The checksums are computed while the batch is filled, which
//! needs only read access to the record buffer. [`BatchBuilder::write_checksums`] then copies the
//! checksums into the records, so that readers of the buffer are blocked only briefly.

use std::io::IoSlice;

use menzil_model::{Map, ShardId};

use crate::append::pending::RecordBuffer;
use crate::format::batch::{self, BatchHeader, RecordClassSet};
use crate::format::record;
use crate::index::contents::ShardRecords;
use crate::layout::{PAGE, to_u32, to_usize};

/// The position in the record buffer of the first record that is not in a batch yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BufferCursor {
    chunk: usize,
    /// The byte offset within the chunk.
    offset: usize,
}

/// The location at which the next batch will be written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteTarget {
    pub(crate) segment: u64,
    /// The segment's random number, which the checksum of each record header covers.
    pub(crate) salt: u64,
    pub(crate) offset: u64,
    /// Bytes from `offset` to the end of the segment.
    pub(crate) bytes_left: u64,
}

/// A byte range of one chunk of the record buffer.
#[derive(Debug)]
struct ChunkRange {
    chunk: usize,
    start: usize,
    end: usize,
}

/// The records of one batch.
#[derive(Debug, Default)]
pub(crate) struct BatchBuilder {
    /// The batch's records, as byte ranges of the record buffer.
    ranges: Vec<ChunkRange>,
    /// The checksums and the size of each record, in order.
    checksums: Vec<(record::Checksums, usize)>,
    /// The offsets and reference counts of each shard's records. Only the first `shard_count`
    /// elements are valid; the rest are kept for their allocations.
    shard_lists: Vec<(ShardId, ShardRecords)>,
    shard_count: usize,
    /// The position of each shard in `shard_lists`.
    slot_by_shard: Map<ShardId, usize>,
    /// The position in `shard_lists` of the shard whose record was added last.
    recent_slot: usize,
    pub(crate) records: u32,
    /// The length of the batch in bytes, including its header.
    pub(crate) length: u64,
    classes: RecordClassSet,
    /// The size of the first record that did not fit, or 0 if all did.
    pub(crate) overflow_bytes: u64,
}

impl BatchBuilder {
    /// Returns a batch without records. A batch is written only after the previous one was synced,
    /// so an empty batch proves to recovery that the previous one was durable.
    pub(crate) fn empty() -> Self {
        Self {
            length: batch::HEADER_BYTES,
            ..Self::default()
        }
    }

    /// Fills the batch with as many records as fit, starting at the cursor.
    pub(crate) fn fill_from_buffer(
        &mut self,
        buffer: &RecordBuffer,
        cursor: &mut BufferCursor,
        target: WriteTarget,
    ) {
        self.clear();
        while let Some(chunk) = buffer.chunk(cursor.chunk) {
            let start = cursor.offset;
            self.fill_from_chunk(chunk, cursor, target);
            if cursor.offset > start {
                self.ranges.push(ChunkRange {
                    chunk: cursor.chunk,
                    start,
                    end: cursor.offset,
                });
            }
            if self.overflow_bytes > 0 {
                return;
            }
            *cursor = BufferCursor {
                chunk: cursor.chunk + 1,
                offset: 0,
            };
        }
    }

    fn clear(&mut self) {
        self.ranges.clear();
        self.checksums.clear();
        self.records = 0;
        self.shard_count = 0;
        self.recent_slot = 0;
        self.slot_by_shard.clear();
        self.shard_lists.truncate(SPARE_SHARD_LISTS_MAX);
        self.length = batch::HEADER_BYTES;
        self.classes = RecordClassSet::default();
        self.overflow_bytes = 0;
    }

    fn fill_from_chunk(&mut self, chunk: &[u8], cursor: &mut BufferCursor, target: WriteTarget) {
        while let Some(rest) = chunk.get(cursor.offset..)
            && let Some(header) = record::RecordHeader::decode_unchecked(rest)
        {
            if self.length + header.size() > target.bytes_left || self.length >= BATCH_BYTES_MAX {
                self.overflow_bytes = header.size();
                return;
            }
            let offset = target.offset + self.length;
            let computed = record::Checksums::compute(rest, &header, offset, target.salt);
            debug_assert!(computed.is_some(), "a pending record is whole");
            let (checksums, references) = computed.unwrap_or_default();
            self.checksums.push((checksums, to_usize(header.size())));
            let slot = self.find_or_add_shard(header.position.shard);
            if let Some((_, list)) = self.shard_lists.get_mut(slot) {
                let offset = to_u32(to_usize(offset));
                list.push(header.position.index, offset, header.size(), references);
            }
            self.records += 1;
            self.classes.insert(header.class);
            self.length += header.size();
            cursor.offset += to_usize(header.size());
        }
    }

    /// Writes the checksums into the batch's records.
    #[inline(never)] // `scripts/bench locks` looks for this function.
    pub(crate) fn write_checksums(&mut self, buffer: &mut RecordBuffer) {
        let mut records = self.checksums.drain(..);
        for &ChunkRange { chunk, start, end } in &self.ranges {
            let chunk = buffer.chunk_mut(chunk).unwrap_or_default();
            let mut record_offset = start;
            while record_offset < end
                && let Some((checksums, size)) = records.next()
            {
                checksums.write(chunk.get_mut(record_offset..).unwrap_or_default());
                record_offset += size;
            }
        }
    }

    /// Returns each shard in the batch, with the offsets and reference counts of its records.
    pub(crate) fn records_by_shard(&self) -> impl Iterator<Item = (ShardId, &ShardRecords)> {
        let lists_in_use = self.shard_lists.iter().take(self.shard_count);
        lists_in_use.map(|(shard, list)| (*shard, list))
    }

    /// Returns the position of the shard's list in `shard_lists`, adding a list if necessary.
    fn find_or_add_shard(&mut self, shard: ShardId) -> usize {
        let lists_in_use = self.shard_lists.get(..self.shard_count);
        let recent = lists_in_use.and_then(|shard_lists| shard_lists.get(self.recent_slot));
        if recent.is_none_or(|(list_shard, _)| *list_shard != shard) {
            self.recent_slot = *self.slot_by_shard.entry(shard).or_insert(self.shard_count);
        }
        // If the shard is new to this batch, it takes the first unused list.
        if self.recent_slot == self.shard_count {
            self.shard_count += 1;
            match self.shard_lists.get_mut(self.recent_slot) {
                Some((list_shard, list)) => {
                    *list_shard = shard;
                    list.clear();
                }
                None => self.shard_lists.push((shard, ShardRecords::default())),
            }
        }
        self.recent_slot
    }

    /// Builds the batch's header. `number` is the batch's sequence number, `previous_segment` is
    /// the segment that holds the preceding batch, and `seconds` is the Unix time of the write.
    pub(crate) fn build_header(
        &self,
        target: WriteTarget,
        number: u64,
        previous_segment: u64,
        seconds: u32,
    ) -> BatchHeader {
        let padded_end = (target.offset + self.length).next_multiple_of(PAGE);
        let segment_end = target.offset + target.bytes_left;
        BatchHeader {
            classes: self.classes,
            salt: target.salt,
            segment: target.segment,
            number,
            previous_segment,
            length: to_u32(to_usize(self.length)),
            record_count: self.records,
            offset: target.offset,
            seconds,
            is_page_padded: self.length >= batch::PAGE_PADDED_BYTES_MIN
                && padded_end <= segment_end,
        }
    }

    /// Returns the bytes of the batch, followed by `padding_bytes` zero bytes.
    pub(crate) fn io_slices<'a>(
        &self,
        header: &'a [u8],
        buffer: &'a RecordBuffer,
        mut padding_bytes: u64,
    ) -> Vec<IoSlice<'a>> {
        let mut slices = Vec::with_capacity(self.ranges.len() + 2);
        slices.push(IoSlice::new(header));
        for ChunkRange { chunk, start, end } in &self.ranges {
            let bytes = buffer
                .chunk(*chunk)
                .and_then(|chunk| chunk.get(*start..*end));
            slices.push(IoSlice::new(bytes.unwrap_or_default()));
        }
        while padding_bytes > 0 {
            let count = padding_bytes.min(PAGE);
            slices.push(IoSlice::new(
                ZEROS.get(..to_usize(count)).unwrap_or_default(),
            ));
            padding_bytes -= count;
        }
        slices
    }
}

/// The length at which a batch is closed, so that the first messages of a large commit are
/// confirmed while the rest is written.
const BATCH_BYTES_MAX: u64 = 2 << 20;
const ZEROS: [u8; 4096] = [0; 4096];
const _: () = assert!(PAGE == 4096, "the zeros fill a page");
/// The maximum number of per-shard record lists whose allocations are kept for reuse between
/// batches.
const SPARE_SHARD_LISTS_MAX: usize = 64;
