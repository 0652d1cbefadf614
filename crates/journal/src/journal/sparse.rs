//! Reads scattered records without reading the records between them.
//!
//! The location index gives the start of an extent of up to 64 records, not the offset of each
//! record. If the records have equal sizes, the offset is calculated. Otherwise the extent is read
//! once, and the offsets of its other records are cached. Invariant: an offset is only a guess
//! until the record's checksums are verified. Any failure is passed to `reader`, which reports the
//! reason.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_model::{Map, Position, ShardId};

use crate::disk::{Disk, DiskFile};
use crate::format::record::{self, DROPPED, RecordHeader};
use crate::format::segment::Segment;
use crate::journal::reader::{RecordCallback, RecordCursor, limit_read_range};
use crate::journal::{Journal, lock_mutex, read_lock};
use crate::layout::{byte_range, checksum, to_usize};

/// The maximum number of extents (ranges of up to 64 records) whose record offsets are cached:
/// about 20 MiB, for 3 to 4 million records.
const EXTENTS_MAX: usize = 1 << 16;

/// The maximum size of one read of adjacent records.
const READ_BYTES_MAX: u64 = 256 << 10;

/// The size of each read when a range of records is scanned. Such reads go through the page cache,
/// which then serves later reads of the neighbouring records.
const PIECE_BYTES: usize = 4 << 10;

/// The alignment of records in bytes, and the unit of the cached offsets and sizes.
const RECORD_ALIGNMENT: u64 = 8;

/// A cache of record offsets, keyed by segment number and the start of the extent (a range of up to
/// 64 records).
#[derive(Debug, Default)]
pub(crate) struct RecordOffsetCache {
    layouts: Mutex<Map<(u64, u64), CachedRecordOffsets>>,
    /// The highest file number for which offsets have been cached.
    newest: AtomicU64,
}

#[derive(Debug)]
struct CachedRecordOffsets {
    /// The offset within the extent and the size of each of the shard's records, in
    /// `RECORD_ALIGNMENT`.
    records: Box<[(u16, u16)]>,
    /// The number of reads until these cached offsets are evicted; by then all their records were
    /// probably read.
    reads_left: usize,
}

/// The byte range that contains a record, from one entry of the file's sparse index to the next.
struct RecordExtent<F> {
    segment: Segment<F>,
    bytes: Range<u64>,
    /// The ordinal of the record among the shard's records in the extent.
    nth: u32,
    records: u32,
    /// The total size of the shard's records in the extent.
    record_bytes: u32,
}

/// A request for one record.
struct RecordReadRequest<F> {
    target: usize,
    position: Position,
    extent: RecordExtent<F>,
}

/// Whether ascending indexes are so close that reading all between them wastes little.
pub(crate) fn are_record_indexes_dense(indexes: &[u64]) -> bool {
    let (Some(first), Some(last)) = (indexes.first(), indexes.last()) else {
        return true;
    };
    indexes.len() as u64 * 4 >= (last.saturating_sub(*first) + 1).saturating_mul(3)
}

impl<D: Disk> Journal<D> {
    /// Reads scattered records and passes them to `each`. Returns those that it could not read,
    /// each with its offset in `indexes`.
    pub(crate) fn read_scattered_records(
        &self,
        shard: ShardId,
        indexes: &[u64],
        each: &mut RecordCallback<'_>,
    ) -> Vec<(usize, u64)> {
        let mut wanted = Vec::with_capacity(indexes.len());
        let mut left = Vec::new();
        for (target, &index) in indexes.iter().enumerate() {
            let position = Position { shard, index };
            match self.file_extent_of_record(position) {
                Some(extent) => wanted.push(RecordReadRequest {
                    target,
                    position,
                    extent,
                }),
                None => left.push((target, index)),
            }
        }
        let mut buffer = Vec::new();
        let missed = self.read_at_predicted_offsets(wanted, &mut buffer, each);
        for some in missed.chunk_by(|one, next| one.extent.cache_key() == next.extent.cache_key()) {
            self.read_extent(some, &mut buffer, each, &mut left);
        }
        left.sort_unstable();
        left
    }

    fn file_extent_of_record(&self, position: Position) -> Option<RecordExtent<D::File>> {
        let locations = read_lock(&self.locations);
        let location = locations.find_record(position)?;
        let contents = &locations.file_entry(location.segment.id)?.contents;
        let run = contents.runs.get(&position.shard)?;
        let after = run
            .points
            .partition_point(|point| point.index <= position.index);
        let point = run.points.get(after.checked_sub(1)?)?;
        let end = run.points.get(after).map_or(run.records, |next| next.rank);
        Some(RecordExtent {
            segment: location.segment,
            bytes: limit_read_range(&location.extent),
            nth: run.ordinal_in_file(position.index)? - point.rank,
            records: end - point.rank,
            record_bytes: point.bytes,
        })
    }

    /// Reads the records whose offsets are known or can be calculated. Returns the others, in
    /// order.
    fn read_at_predicted_offsets(
        &self,
        wanted: Vec<RecordReadRequest<D::File>>,
        buffer: &mut Vec<u8>,
        each: &mut RecordCallback<'_>,
    ) -> Vec<RecordReadRequest<D::File>> {
        let mut guessed = Vec::with_capacity(wanted.len());
        let mut missed = Vec::new();
        for one in wanted {
            match self
                .offsets
                .take_cached_byte_range(&one.extent)
                .or_else(|| one.extent.predict_record_byte_range())
            {
                Some(bytes) => guessed.push((one, bytes)),
                None => missed.push(one),
            }
        }
        let mut guessed = guessed.into_iter().peekable();
        let mut group = Vec::new();
        while let Some((first, bytes)) = guessed.next() {
            let segment = first.extent.segment.clone();
            let mut all = bytes.clone();
            group.push((first, bytes));
            while let Some((next, bytes)) = guessed.next_if(|(next, bytes)| {
                let is_adjacent = next.extent.segment.id == segment.id && bytes.start == all.end;
                is_adjacent && bytes.end - all.start <= READ_BYTES_MAX
            }) {
                all.end = bytes.end;
                group.push((next, bytes));
            }
            buffer.resize(to_usize(all.end - all.start), 0);
            let is_read = segment.file.read_at(buffer, all.start).is_ok();
            let mut found = 0;
            for (one, bytes) in group.drain(..) {
                if is_read && one.verify_and_emit_record(buffer, all.start, bytes.start, each) {
                    found += 1;
                } else {
                    missed.push(one);
                }
            }
            self.counts.count_read(found, all.end - all.start);
        }
        missed.sort_unstable_by_key(|one| one.target);
        missed
    }

    /// Evicts the cached record offsets of freed files. This runs once for each new segment that is
    /// read.
    fn evict_offsets_of_deleted_files(&self, segment: u64) {
        if self.offsets.newest.fetch_max(segment, Ordering::Relaxed) < segment {
            let mut all = lock_mutex(&self.offsets.layouts);
            let locations = read_lock(&self.locations);
            all.retain(|(segment, _), _| locations.file_entry(*segment).is_some());
        }
    }

    /// Scans the byte range that contains the requested records, and caches the offsets of the
    /// other records in it.
    fn read_extent(
        &self,
        wanted: &[RecordReadRequest<D::File>],
        buffer: &mut Vec<u8>,
        each: &mut RecordCallback<'_>,
        left: &mut Vec<(usize, u64)>,
    ) {
        let Some(RecordReadRequest {
            extent, position, ..
        }) = wanted.first()
        else {
            return;
        };
        let start = extent.bytes.start;
        let records = extent.scan_record_offsets(position.shard, buffer);
        let before = left.len();
        for one in wanted {
            let bytes = record_byte_range(&records, &one.extent);
            if !bytes
                .is_some_and(|bytes| one.verify_and_emit_record(buffer, start, bytes.start, each))
            {
                left.push((one.target, one.position.index));
            }
        }
        let found = wanted.len() - (left.len() - before);
        self.counts.count_read(found as u64, buffer.len() as u64);
        let reads_left = records.len().saturating_sub(wanted.len());
        if reads_left > 0 {
            self.evict_offsets_of_deleted_files(extent.segment.id);
            let records = records.into();
            self.offsets.insert(
                extent.cache_key(),
                CachedRecordOffsets {
                    records,
                    reads_left,
                },
            );
        }
    }
}

impl<F> RecordReadRequest<F> {
    /// Passes the record to `each` if it is valid at `offset`. `bytes` holds the file from `start`
    /// on.
    fn verify_and_emit_record(
        &self,
        bytes: &[u8],
        start: u64,
        offset: u64,
        each: &mut RecordCallback<'_>,
    ) -> bool {
        let rest = byte_range(bytes, offset - start, bytes.len() as u64).unwrap_or_default();
        let header = RecordHeader::decode_verified(rest, offset, self.extent.segment.salt)
            .filter(|one| one.position == self.position && one.flags & DROPPED == 0);
        header
            .and_then(|header| Some((header, record::payload(rest, &header)?)))
            .filter(|(header, payload)| checksum(payload) == header.payload_crc)
            .map(|record| each(self.target, Ok(record)))
            .is_some()
    }
}

impl<F: DiskFile> RecordExtent<F> {
    fn cache_key(&self) -> (u64, u64) {
        (self.segment.id, self.bytes.start)
    }

    /// Calculates the record's byte range, assuming that its neighbours are contiguous and of equal
    /// size.
    fn predict_record_byte_range(&self) -> Option<Range<u64>> {
        let size = u64::from(self.record_bytes.checked_div(self.records)?);
        let is_even = self.record_bytes.is_multiple_of(self.records);
        let start = self.bytes.start + u64::from(self.nth) * size;
        (is_even && size.is_multiple_of(RECORD_ALIGNMENT)).then_some(start..start + size)
    }

    /// Reads a range of records into `buffer` up to the shard's last one, and returns their offsets
    /// and sizes.
    fn scan_record_offsets(&self, shard: ShardId, buffer: &mut Vec<u8>) -> Vec<(u16, u16)> {
        let mut records = Vec::with_capacity(self.records as usize);
        let start = self.bytes.start;
        let mut at = 0;
        buffer.clear();
        while records.len() < self.records as usize {
            let cursor = RecordCursor {
                bytes: buffer,
                start,
                salt: self.segment.salt,
            };
            let is_whole =
                |(at, header): &(u64, RecordHeader)| at + header.size() <= buffer.len() as u64;
            let Some((offset, header)) = cursor.next(at).filter(is_whole) else {
                if self.read_next_part(buffer) {
                    continue;
                }
                break;
            };
            at = offset + header.size();
            if header.position.shard == shard && header.flags == 0 {
                let units =
                    |bytes: u64| u16::try_from(bytes / RECORD_ALIGNMENT).unwrap_or(u16::MAX);
                records.push((units(offset), units(header.size())));
            }
        }
        records
    }

    /// Appends the next part of the byte range to `buffer`. Returns false at its end, or if the
    /// read fails.
    fn read_next_part(&self, buffer: &mut Vec<u8>) -> bool {
        let have = buffer.len();
        let length = to_usize(self.bytes.end - self.bytes.start).min(have + PIECE_BYTES);
        buffer.resize(length, 0);
        let piece = buffer.get_mut(have..).unwrap_or_default();
        let offset = self.bytes.start + have as u64;
        length > have && self.segment.file.read_at(piece, offset).is_ok()
    }
}

fn record_byte_range<F>(records: &[(u16, u16)], extent: &RecordExtent<F>) -> Option<Range<u64>> {
    let (start, size) = *records.get(extent.nth as usize)?;
    let start = extent.bytes.start + u64::from(start) * RECORD_ALIGNMENT;
    Some(start..start + u64::from(size) * RECORD_ALIGNMENT)
}

impl RecordOffsetCache {
    /// Returns a record's cached byte range. Evicts it and its neighbours after the expected number
    /// of reads.
    fn take_cached_byte_range<F: DiskFile>(&self, extent: &RecordExtent<F>) -> Option<Range<u64>> {
        let mut all = lock_mutex(&self.layouts);
        let layout = all.get_mut(&extent.cache_key())?;
        let bytes = record_byte_range(&layout.records, extent)?;
        layout.reads_left -= 1;
        if layout.reads_left == 0 {
            all.remove(&extent.cache_key());
            if all.is_empty() {
                *all = Map::default();
            }
        }
        Some(bytes)
    }

    /// Caches the record offsets of an extent. If the cache is full, an arbitrary eighth of it is
    /// evicted.
    fn insert(&self, key: (u64, u64), layout: CachedRecordOffsets) {
        let mut all = lock_mutex(&self.layouts);
        if all.len() >= EXTENTS_MAX {
            let mut keeps = (0..8).cycle().map(|nth| nth > 0);
            all.retain(|_, _| keeps.next().unwrap_or_default());
        }
        all.insert(key, layout);
    }
}
