//! A compact encoding of many entries of one queue. It holds the middle of a long queue, in memory
//! and in checkpoints.
//!
//! An *entry* is a message's place in a queue, and its *sequence* is its number in the queue's
//! order. Its *part* is the message's position in a journal record that holds several messages. A
//! large body is stored in separate records, called *chunks*.
//!
//! Each field of the entries is stored in a separate column. A *symbol* is one number in a column,
//! and a *run* is a repeated symbol, which is stored once with its count. Sequences, record indexes
//! and expiry times are stored as *steps*: differences from the previous entry. Regular data
//! (consecutive records, equal sizes, one TTL) therefore takes a few bytes for any number of
//! entries, and the records that the entries refer to can be listed without decoding the columns of
//! sizes.
//!
//! ```text
//! packed := count flags:u8 column*       column := length bytes, see `runs`
//! columns: sequence, record, body bytes, total bytes minus body bytes,
//!          part (flag 1), chunk count and first chunk (flag 2), expiry (flag 4)
//! ```
//!
//! Invariant: sequences ascend, and there is at least one entry. [`Packed::read`] checks it.
//!
//! Signed differences are zigzag encoded. `unzigzag(base, symbol)` adds the difference to `base`,
//! so a base of 0 gives the difference itself.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use super::runs::{ColumnReader, ColumnWriter, unzigzag, zigzag};
use super::{Chunks, Extent, FactError, Origin};
use crate::Sequence;
use crate::wire::{Reader, Writer};

const HAS_PARTS: u8 = 1;
const HAS_CHUNKS: u8 = 2;
const HAS_EXPIRY: u8 = 4;

/// Maximum entry count that is accepted from untrusted input.
const COUNT_MAX: u64 = 1 << 20;

/// An entry whose message is in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredEntry {
    /// The entry's position in the queue's order.
    pub sequence: Sequence,
    /// The record that holds the message.
    pub origin: Origin,
    /// The message's size, and the location of a chunked body.
    pub extent: Extent,
    /// When the entry expires, in milliseconds since 1970.
    pub expires_at: Option<u64>,
}

/// Queue entries in a compact columnar encoding. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Packed(Arc<[u8]>);

/// Totals over a set of packed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedSummary {
    /// The number of entries.
    pub count: u64,
    /// The first sequence.
    pub first: Sequence,
    /// The last sequence.
    pub last: Sequence,
    /// The total size of the bodies.
    pub body_bytes: u64,
    /// The total size of the messages.
    pub total_bytes: u64,
    /// The earliest expiry time.
    pub expires_first: Option<u64>,
}

/// A cursor for each column of packed entries.
struct Columns<'a> {
    count: u64,
    sequences: ColumnReader<'a>,
    records: ColumnReader<'a>,
    body_sizes: ColumnReader<'a>,
    /// The total size of each message minus the size of its body.
    overheads: ColumnReader<'a>,
    parts: Option<ColumnReader<'a>>,
    /// The chunk counts, and the indexes of the first chunks.
    chunks: Option<(ColumnReader<'a>, ColumnReader<'a>)>,
    expiries: Option<ColumnReader<'a>>,
}

impl<'a> Columns<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, FactError> {
        let mut reader = Reader::new(bytes);
        let count = reader.varint()?;
        let flags = reader.u8()?;
        let mut column = || -> Result<ColumnReader<'a>, FactError> {
            let length = usize::try_from(reader.varint()?).map_err(|_| FactError::Truncated)?;
            Ok(ColumnReader::new(reader.bytes(length)?))
        };
        let mut columns = Self {
            count,
            sequences: column()?,
            records: column()?,
            body_sizes: column()?,
            overheads: column()?,
            parts: None,
            chunks: None,
            expiries: None,
        };
        if flags & HAS_PARTS != 0 {
            columns.parts = Some(column()?);
        }
        if flags & HAS_CHUNKS != 0 {
            columns.chunks = Some((column()?, column()?));
        }
        if flags & HAS_EXPIRY != 0 {
            columns.expiries = Some(column()?);
        }

        if reader.is_empty() {
            Ok(columns)
        } else {
            Err(FactError::Trailing)
        }
    }
}

impl Packed {
    /// Packs entries with ascending sequences. Returns `None` if there are no entries.
    pub fn pack(entries: impl Iterator<Item = StoredEntry>) -> Option<Self> {
        let mut writer = PackWriter::default();
        entries.for_each(|entry| writer.add(&entry));
        writer.to_packed()
    }

    /// Validates bytes from [`Packed::as_bytes`], and returns the entries with their summary.
    pub fn read(bytes: &[u8]) -> Result<(Self, PackedSummary), FactError> {
        let packed = Self(bytes.into());
        let summary = packed.check()?;
        Ok((packed, summary))
    }

    /// Computes the summary. The cost depends on the number of runs, not of entries.
    pub fn summary(&self) -> PackedSummary {
        // The bytes were validated or produced by this module, so the check is not expected to
        // fail.
        self.check().unwrap_or(PackedSummary {
            count: 0,
            first: Sequence(0),
            last: Sequence(0),
            body_bytes: 0,
            total_bytes: 0,
            expires_first: None,
        })
    }

    fn check(&self) -> Result<PackedSummary, FactError> {
        let invalid = FactError::Invalid("packed entries");
        let columns = Columns::read(&self.0)?;
        let count = columns.count;
        if count == 0 || count > COUNT_MAX {
            return Err(invalid);
        }
        let (first, last) = check_sequences(columns.sequences, count).ok_or(invalid)?;

        let mut body_bytes = 0_u64;
        for_each_run(columns.body_sizes, count, |bytes, times| {
            body_bytes = body_bytes.saturating_add(bytes.saturating_mul(times));
        })?;
        let mut total_bytes = body_bytes;
        for_each_run(columns.overheads, count, |symbol, times| {
            total_bytes = total_bytes.wrapping_add(unzigzag(0, symbol).wrapping_mul(times));
        })?;

        check_length(columns.records, count)?;
        if let Some(parts) = columns.parts {
            check_length(parts, count)?;
        }
        if let Some((counts, first_chunks)) = columns.chunks {
            check_length(counts, count)?;
            check_length(first_chunks, count)?;
        }

        let expires_first = match columns.expiries {
            Some(column) => earliest_expiry(column, count)?,
            None => None,
        };
        Ok(PackedSummary {
            count,
            first,
            last,
            body_bytes,
            total_bytes,
            expires_first,
        })
    }

    /// Returns the same entries with `offset` added to every sequence.
    #[must_use]
    pub fn shifted(&self, offset: u64) -> Self {
        self.try_shifted(offset).unwrap_or_else(|| self.clone())
    }

    fn try_shifted(&self, offset: u64) -> Option<Self> {
        let mut reader = Reader::new(&self.0);
        let count = reader.varint().ok()?;
        let flags = reader.u8().ok()?;
        let length = usize::try_from(reader.varint().ok()?).ok()?;
        let mut column = ColumnReader::new(reader.bytes(length).ok()?);
        let mut sequences = ColumnWriter::default();
        let mut is_first = true;
        while let Some((step, mut times)) = column.next_run() {
            // Only the first step is absolute. The others are differences and do not change.
            if is_first {
                is_first = false;
                sequences.push(step.checked_add(offset)?);
                times -= 1;
            }
            if times > 0 {
                sequences.push(step);
                sequences.repeat(times - 1);
            }
        }

        let mut shifted = Vec::with_capacity(length);
        sequences.write(&mut shifted);
        // The extra capacity allows for a longer first step.
        let mut out = Vec::with_capacity(self.0.len() + 16);
        out.put_varint(count);
        out.put_u8(flags);
        out.put_varint(shifted.len() as u64);
        out.put(&shifted);
        out.put(reader.rest());
        Some(Self(out.into()))
    }

    /// Returns the encoded bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The entries, in order.
    pub fn entries(&self) -> PackedEntries<'_> {
        PackedEntries {
            columns: Columns::read(&self.0).ok(),
            sequence: 0,
            record: 0,
            expiry: ExpiryCodec::default(),
        }
    }

    /// Calls `visit` with the first index and the length of every range of consecutive journal
    /// records that the entries refer to, including body chunks. A record is reported once for each
    /// entry that refers to it.
    pub fn for_each_reference(&self, visit: &mut dyn FnMut(u64, u64)) {
        let Ok(columns) = Columns::read(&self.0) else {
            return;
        };
        let mut column = columns.records;
        let mut range_first = 0_u64;
        let mut range_length = 0_u64;
        let mut record = 0_u64;
        while let Some((symbol, times)) = column.next_run() {
            // A run of +1 steps extends the current range without visiting each entry.
            if symbol == NEXT_RECORD
                && range_first.wrapping_add(range_length) == record.wrapping_add(1)
            {
                range_length += times;
                record = record.wrapping_add(times);
                continue;
            }
            for _ in 0..times {
                record = unzigzag(record, symbol);
                if range_length > 0 && range_first.wrapping_add(range_length) == record {
                    range_length += 1;
                } else {
                    if range_length > 0 {
                        visit(range_first, range_length);
                    }
                    range_first = record;
                    range_length = 1;
                }
            }
        }
        if range_length > 0 {
            visit(range_first, range_length);
        }
        if columns.chunks.is_some() {
            let chunks = self.entries().map(|entry| entry.extent.chunks);
            for chunks in chunks.filter(|chunks| chunks.count > 0) {
                visit(chunks.first, chunks.count.into());
            }
        }
    }
}

/// The zigzag encoding of +1: the next consecutive record.
const NEXT_RECORD: u64 = 2;

impl std::fmt::Debug for Packed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Packed")
            .field("bytes", &self.0.len())
            .field("summary", &self.summary())
            .finish()
    }
}

/// Returns the first and last sequence, or `None` unless the column has `count` ascending ones.
fn check_sequences(mut column: ColumnReader<'_>, count: u64) -> Option<(Sequence, Sequence)> {
    let mut first = None;
    let mut last = 0_u64;
    let mut symbol_count = 0_u64;
    while let Some((step, times)) = column.next_run() {
        symbol_count = symbol_count.checked_add(times)?;
        first.get_or_insert(step);
        last = last.checked_add(step.checked_mul(times)?)?;
        // The first step is the first sequence itself. Any later step of 0 would repeat a sequence.
        if symbol_count > 1 && step == 0 {
            return None;
        }
    }
    if symbol_count != count || !column.is_at_end() {
        return None;
    }
    Some((Sequence(first?), Sequence(last)))
}

/// Returns the earliest time in a column of expiry times, or `None` if no entry expires.
fn earliest_expiry(column: ColumnReader<'_>, count: u64) -> Result<Option<u64>, FactError> {
    let mut earliest: Option<u64> = None;
    let mut expiry = ExpiryCodec::default();
    for_each_run(column, count, |symbol, times| {
        // A run of equal steps is monotonic, so its minimum is at one end.
        let ends = [expiry.decode(symbol), expiry.decode_run(symbol, times - 1)];
        for time in ends.into_iter().flatten() {
            earliest = Some(earliest.map_or(time, |known| known.min(time)));
        }
    })?;
    Ok(earliest)
}

fn check_length(column: ColumnReader<'_>, count: u64) -> Result<(), FactError> {
    for_each_run(column, count, |_, _| {})
}

/// Calls `visit` with the runs of a column that must have exactly `count` symbols.
fn for_each_run(
    mut column: ColumnReader<'_>,
    count: u64,
    mut visit: impl FnMut(u64, u64),
) -> Result<(), FactError> {
    let mut symbol_count = 0_u64;
    while let Some((symbol, times)) = column.next_run() {
        symbol_count = symbol_count.saturating_add(times);
        if symbol_count > count {
            break;
        }
        visit(symbol, times);
    }
    if symbol_count == count && column.is_at_end() {
        Ok(())
    } else {
        Err(FactError::Invalid("column of packed entries"))
    }
}

/// Encodes expiry times as symbols: 0 for none, otherwise 1 plus the zigzag difference from the
/// previous time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpiryCodec {
    last: u64,
}

impl ExpiryCodec {
    /// Encodes an expiry time and makes it the base for the next one.
    pub(super) fn encode(&mut self, at: Option<u64>) -> u64 {
        let symbol = self.peek(at);
        self.last = at.unwrap_or(self.last);
        symbol
    }

    /// Encodes an expiry time without changing the base.
    pub(super) fn peek(self, at: Option<u64>) -> u64 {
        at.map_or(0, |at| zigzag(self.last, at).wrapping_add(1))
    }

    /// Decodes an expiry time and makes it the base for the next one.
    pub(super) fn decode(&mut self, symbol: u64) -> Option<u64> {
        if symbol == 0 {
            return None;
        }
        self.last = unzigzag(self.last, symbol - 1);
        Some(self.last)
    }

    /// Decodes `symbol` `times` times and returns the final expiry time.
    pub(super) fn decode_run(&mut self, symbol: u64, times: u64) -> Option<u64> {
        if symbol == 0 {
            return None;
        }
        let step = unzigzag(0, symbol - 1);
        self.last = self.last.wrapping_add(step.wrapping_mul(times));
        Some(self.last)
    }
}

/// The iterator returned by [`Packed::entries`].
pub struct PackedEntries<'a> {
    columns: Option<Columns<'a>>,
    sequence: u64,
    record: u64,
    expiry: ExpiryCodec,
}

impl Iterator for PackedEntries<'_> {
    type Item = StoredEntry;

    #[expect(
        clippy::inline_always,
        reason = "without inlining, the processor stalls when the caller copies the returned entry"
    )]
    #[inline(always)]
    fn next(&mut self) -> Option<StoredEntry> {
        let columns = self.columns.as_mut()?;
        self.sequence = self.sequence.wrapping_add(columns.sequences.next_symbol()?);
        self.record = unzigzag(self.record, columns.records.next_symbol()?);
        let body_bytes = columns.body_sizes.next_symbol()?;
        let total_bytes = unzigzag(body_bytes, columns.overheads.next_symbol()?);
        let part = match &mut columns.parts {
            Some(column) => u32::try_from(column.next_symbol()?).ok()?,
            None => 0,
        };
        let chunks = match &mut columns.chunks {
            Some((counts, first_chunks)) => {
                let count = u32::try_from(counts.next_symbol()?).ok()?;
                let symbol = first_chunks.next_symbol()?;
                Chunks {
                    first: if count == 0 {
                        0
                    } else {
                        unzigzag(self.record, symbol)
                    },
                    count,
                }
            }
            None => Chunks::default(),
        };
        let expires_at = match &mut columns.expiries {
            Some(column) => self.expiry.decode(column.next_symbol()?),
            None => None,
        };
        Some(StoredEntry {
            sequence: Sequence(self.sequence),
            origin: Origin {
                index: self.record,
                part,
            },
            extent: Extent {
                body_bytes,
                total_bytes,
                chunks,
            },
            expires_at,
        })
    }
}

/// Builds the run-length encoded columns of [`Packed`].
#[derive(Default)]
pub(super) struct PackWriter {
    sequences: ColumnWriter,
    records: ColumnWriter,
    body_sizes: ColumnWriter,
    overheads: ColumnWriter,
    parts: ColumnWriter,
    chunk_counts: ColumnWriter,
    first_chunks: ColumnWriter,
    expiries: ColumnWriter,
    count: u64,
    flags: u8,
    /// The sequence of the last entry. The next entry's steps are relative to this field, `record`
    /// and `expiry`.
    sequence: u64,
    record: u64,
    expiry: ExpiryCodec,
}

impl PackWriter {
    /// Adds an entry whose sequence is above the last one.
    #[inline]
    pub(super) fn add(&mut self, entry: &StoredEntry) {
        let StoredEntry {
            sequence,
            origin,
            extent,
            expires_at,
        } = *entry;
        self.count += 1;
        self.sequences.push(sequence.0.wrapping_sub(self.sequence));
        self.sequence = sequence.0;
        self.records.push(zigzag(self.record, origin.index));
        self.record = origin.index;
        self.body_sizes.push(extent.body_bytes);
        self.overheads
            .push(zigzag(extent.body_bytes, extent.total_bytes));
        self.parts.push(origin.part.into());
        let chunks = extent.chunks;
        self.chunk_counts.push(chunks.count.into());
        self.first_chunks.push(match chunks.count {
            0 => 0,
            _ => zigzag(origin.index, chunks.first),
        });
        self.expiries.push(self.expiry.encode(expires_at));

        if origin.part > 0 {
            self.flags |= HAS_PARTS;
        }
        if chunks.count > 0 {
            self.flags |= HAS_CHUNKS;
        }
        if expires_at.is_some() {
            self.flags |= HAS_EXPIRY;
        }
    }

    /// Adds `times` entries by repeating the last symbol of every column.
    pub(super) fn repeat(&mut self, times: u64) {
        self.count += times;
        let step = self.sequences.repeat(times);
        self.sequence = self.sequence.wrapping_add(step.wrapping_mul(times));
        let step = unzigzag(0, self.records.repeat(times));
        self.record = self.record.wrapping_add(step.wrapping_mul(times));
        // Decoding the repeated steps advances `self.expiry` to the last entry's expiry time.
        self.expiry.decode_run(self.expiries.repeat(times), times);
        for column in [
            &mut self.body_sizes,
            &mut self.overheads,
            &mut self.parts,
            &mut self.chunk_counts,
            &mut self.first_chunks,
        ] {
            column.repeat(times);
        }
    }

    /// Returns the packed entries, or `None` if there are none.
    pub(super) fn to_packed(&self) -> Option<Packed> {
        (self.count > 0).then(|| Packed(self.finish().into()))
    }

    fn finish(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(INITIAL_CAPACITY);
        out.put_varint(self.count);
        out.put_u8(self.flags);
        let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
        let mut put = |column: &ColumnWriter, out: &mut Vec<u8>| {
            bytes.clear();
            column.write(&mut bytes);
            out.put_varint(bytes.len() as u64);
            out.put(&bytes);
        };
        for column in [
            &self.sequences,
            &self.records,
            &self.body_sizes,
            &self.overheads,
        ] {
            put(column, &mut out);
        }
        if self.flags & HAS_PARTS != 0 {
            put(&self.parts, &mut out);
        }
        if self.flags & HAS_CHUNKS != 0 {
            put(&self.chunk_counts, &mut out);
            put(&self.first_chunks, &mut out);
        }
        if self.flags & HAS_EXPIRY != 0 {
            put(&self.expiries, &mut out);
        }
        out
    }
}

/// Initial buffer capacity, which is enough for regular entries.
const INITIAL_CAPACITY: usize = 64;
