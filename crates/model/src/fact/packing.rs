//! An append buffer for queue entries that will later be encoded as a *page*, an immutable
//! [`Packed`] block of entries. The buffer holds the tail of a growing queue, or entries inserted
//! into an existing page. An *entry* is a message's place in a queue: its sequence number, and the
//! index of its journal record.
//!
//! The buffer is a list of *rows*, each of which stores only how an entry differs from the previous
//! one. An entry is *fully predictable* if it has the next sequence and the same size, and its
//! record index and expiry time advance by the same amounts as before. Such an entry is only
//! counted. An entry therefore takes a few bytes or none, and adding one touches very little
//! memory.
//!
//! ```text
//! rows := row*
//! row  := flags:u8 the fields that the flags select, in flag order
//!       | REPEAT varint(count)          fully predictable rows
//! ```
//!
//! Entries may be added in any order, but must be in sequence order to be packed. The encoding is
//! never stored or sent.
//!
//! A *step* is the difference between the values of successive entries. A *symbol* is a signed
//! difference in zigzag encoding: `zigzag(from, to)` computes it, and `unzigzag` applies it.

use super::packed::{ExpiryCodec, PackWriter};
use super::runs::{unzigzag, zigzag};
use super::{Chunks, Extent, Origin, Packed, StoredEntry};
use crate::Sequence;
use crate::wire::{Reader, Writer};

/// The sequence is not consecutive. The row has the signed difference.
const SEQUENCE: u8 = 1;
/// The step between record indexes changed. The row has the new step.
const RECORD: u8 = 2;
/// The body size changed.
const BODY: u8 = 4;
/// The difference between total size and body size changed.
const OVERHEAD: u8 = 8;
/// The message is not the first item of its journal record. The row has its position there.
const PART: u8 = 16;
/// The body is stored in separate records, called chunks. The row has the chunk count and the first
/// chunk's index.
const CHUNKS: u8 = 32;
/// The step between expiry times changed.
const EXPIRY: u8 = 64;
/// Marks a count of fully predictable rows.
const REPEAT: u8 = 128;

/// A delta-encoded list of entries that have not been packed yet.
#[derive(Clone, Debug, Default)]
pub struct Packing {
    rows: Vec<u8>,
    /// The number of fully predictable entries that follow `rows`.
    repeated: u32,
    count: u32,
    last: PreviousEntry,
}

/// The previous entry's values, against which the next row is encoded.
#[derive(Clone, Copy, Debug, Default)]
struct PreviousEntry {
    sequence: u64,
    record: u64,
    /// The last record step, encoded as in the columns of [`Packed`].
    record_symbol: u64,
    body_bytes: u64,
    /// The message's total size minus its body size, as a symbol.
    overhead_symbol: u64,
    expiry: ExpiryCodec,
    expiry_symbol: u64,
}

impl Packing {
    /// Adds an entry.
    #[inline]
    pub fn add(&mut self, entry: &StoredEntry) {
        let flags = self.changed_flags(entry);
        self.count += 1;
        if flags == 0 {
            self.repeated += 1;
        } else {
            self.flush_repeated();
            self.put_row(flags, entry);
        }
        let last = &mut self.last;
        last.sequence = entry.sequence.0;
        last.record_symbol = zigzag(last.record, entry.origin.index);
        last.record = entry.origin.index;
        last.body_bytes = entry.extent.body_bytes;
        last.overhead_symbol = zigzag(entry.extent.body_bytes, entry.extent.total_bytes);
        last.expiry_symbol = last.expiry.encode(entry.expires_at);
    }

    /// Returns the flags of the fields that differ from their predicted values.
    #[inline]
    fn changed_flags(&self, entry: &StoredEntry) -> u8 {
        let last = &self.last;
        let extent = &entry.extent;
        let overhead_symbol = zigzag(extent.body_bytes, extent.total_bytes);

        let mut flags = 0;
        if entry.sequence.0 != last.sequence.wrapping_add(1) {
            flags |= SEQUENCE;
        }
        if zigzag(last.record, entry.origin.index) != last.record_symbol {
            flags |= RECORD;
        }
        if extent.body_bytes != last.body_bytes {
            flags |= BODY;
        }
        if overhead_symbol != last.overhead_symbol {
            flags |= OVERHEAD;
        }
        if entry.origin.part != 0 {
            flags |= PART;
        }
        if extent.chunks.count != 0 {
            flags |= CHUNKS;
        }
        if last.expiry.peek(entry.expires_at) != last.expiry_symbol {
            flags |= EXPIRY;
        }
        flags
    }

    fn put_row(&mut self, flags: u8, entry: &StoredEntry) {
        let last = &self.last;
        let extent = &entry.extent;
        let rows = &mut self.rows;
        rows.put_u8(flags);
        let mut put_if_flagged = |flag: u8, value: u64| {
            if flags & flag != 0 {
                rows.put_varint(value);
            }
        };
        put_if_flagged(SEQUENCE, zigzag(last.sequence, entry.sequence.0));
        put_if_flagged(RECORD, zigzag(last.record, entry.origin.index));
        put_if_flagged(BODY, extent.body_bytes);
        put_if_flagged(OVERHEAD, zigzag(extent.body_bytes, extent.total_bytes));
        put_if_flagged(PART, entry.origin.part.into());
        put_if_flagged(CHUNKS, extent.chunks.count.into());
        put_if_flagged(CHUNKS, zigzag(entry.origin.index, extent.chunks.first));
        put_if_flagged(EXPIRY, last.expiry.peek(entry.expires_at));
    }

    fn flush_repeated(&mut self) {
        if self.repeated > 0 {
            self.rows.put_u8(REPEAT);
            self.rows.put_varint(self.repeated.into());
            self.repeated = 0;
        }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the sequence of the last entry added.
    pub fn last(&self) -> Option<Sequence> {
        (!self.is_empty()).then_some(Sequence(self.last.sequence))
    }

    /// Returns the size of the encoded rows.
    pub fn bytes(&self) -> u64 {
        self.rows.len() as u64
    }

    /// Returns the allocated capacity in bytes.
    pub fn capacity(&self) -> usize {
        self.rows.capacity()
    }

    /// Removes all entries and keeps the allocation.
    pub fn clear(&mut self) {
        self.rows.clear();
        self.repeated = 0;
        self.count = 0;
        self.last = PreviousEntry::default();
    }

    /// The entries, in the order in which they were added.
    pub fn entries(&self) -> impl Iterator<Item = StoredEntry> + '_ {
        let mut rows = RowReader::new(self);
        let mut remaining_in_row = 0;
        let mut row = Row::default();
        std::iter::from_fn(move || {
            if remaining_in_row == 0 {
                (row, remaining_in_row) = rows.next_row()?;
            }
            remaining_in_row -= 1;
            Some(rows.decode_entry(row))
        })
    }

    /// Packs the entries, whose sequences must ascend. Returns `None` if there are none.
    pub fn pack(&self) -> Option<Packed> {
        let mut writer = PackWriter::default();
        let mut rows = RowReader::new(self);
        while let Some((row, times)) = rows.next_row() {
            // Add the row's first entry, then its repetitions all at once, and move the cursor past
            // them.
            writer.add(&rows.decode_entry(row));
            writer.repeat(times - 1);
            rows.skip(times - 1);
        }
        writer.to_packed()
    }
}

/// The decoded fields of a row that do not carry over to the next one.
#[derive(Clone, Copy, Debug)]
struct Row {
    /// The sequence difference, encoded by [`zigzag`].
    sequence_symbol: u64,
    part: u32,
    chunk_count: u32,
    /// The first chunk's index relative to the message's record, encoded by [`zigzag`].
    first_chunk_symbol: u64,
}

impl Default for Row {
    fn default() -> Self {
        Self {
            sequence_symbol: NEXT_SEQUENCE,
            part: 0,
            chunk_count: 0,
            first_chunk_symbol: 0,
        }
    }
}

/// The zigzag encoding of +1: the next consecutive sequence.
const NEXT_SEQUENCE: u64 = 2;

/// A cursor that decodes the rows of a [`Packing`].
struct RowReader<'a> {
    reader: Reader<'a>,
    repeated: u32,
    last: PreviousEntry,
}

impl<'a> RowReader<'a> {
    fn new(packing: &'a Packing) -> Self {
        Self {
            reader: Reader::new(&packing.rows),
            repeated: packing.repeated,
            last: PreviousEntry::default(),
        }
    }

    /// Returns the next row and its repeat count.
    fn next_row(&mut self) -> Option<(Row, u64)> {
        let mut row = Row::default();
        if self.reader.is_empty() {
            // The predictable entries after the last row are only counted, and have no row.
            let times = std::mem::take(&mut self.repeated);
            return (times > 0).then_some((row, times.into()));
        }

        let flags = self.reader.u8().ok()?;
        if flags & REPEAT != 0 {
            return Some((row, self.reader.varint().ok()?));
        }
        let reader = &mut self.reader;
        let mut read_if_flagged = |flag: u8, value: &mut u64| {
            if flags & flag != 0 {
                *value = reader.varint().ok()?;
            }
            Some(())
        };
        let mut part = 0;
        let mut chunk_count = 0;
        read_if_flagged(SEQUENCE, &mut row.sequence_symbol)?;
        read_if_flagged(RECORD, &mut self.last.record_symbol)?;
        read_if_flagged(BODY, &mut self.last.body_bytes)?;
        read_if_flagged(OVERHEAD, &mut self.last.overhead_symbol)?;
        read_if_flagged(PART, &mut part)?;
        read_if_flagged(CHUNKS, &mut chunk_count)?;
        read_if_flagged(CHUNKS, &mut row.first_chunk_symbol)?;
        read_if_flagged(EXPIRY, &mut self.last.expiry_symbol)?;
        row.part = u32::try_from(part).ok()?;
        row.chunk_count = u32::try_from(chunk_count).ok()?;
        Some((row, 1))
    }

    /// Reconstructs the next entry from a row and the previous values.
    fn decode_entry(&mut self, row: Row) -> StoredEntry {
        let last = &mut self.last;
        last.sequence = unzigzag(last.sequence, row.sequence_symbol);
        last.record = unzigzag(last.record, last.record_symbol);
        StoredEntry {
            sequence: Sequence(last.sequence),
            origin: Origin {
                index: last.record,
                part: row.part,
            },
            extent: Extent {
                body_bytes: last.body_bytes,
                total_bytes: unzigzag(last.body_bytes, last.overhead_symbol),
                chunks: match row.chunk_count {
                    0 => Chunks::default(),
                    count => Chunks {
                        first: unzigzag(last.record, row.first_chunk_symbol),
                        count,
                    },
                },
            },
            expires_at: last.expiry.decode(last.expiry_symbol),
        }
    }

    /// Skips `times` fully predictable entries.
    fn skip(&mut self, times: u64) {
        let last = &mut self.last;
        last.sequence = last.sequence.wrapping_add(times);
        let step = unzigzag(0, last.record_symbol);
        last.record = last.record.wrapping_add(step.wrapping_mul(times));
        last.expiry.decode_run(last.expiry_symbol, times);
    }
}
