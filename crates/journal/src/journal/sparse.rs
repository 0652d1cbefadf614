//! Reads scattered records without reading the records between them.
//!
//! An *extent* is a byte range of a file with up to 64 records of a shard. The location index
//! stores only the start of each extent, not the offset of each record. If the records have equal
//! sizes, the offset is calculated. Otherwise the extent is read once, and the offsets of its other
//! records are cached. Invariant: an offset is only a guess until the record's checksums are
//! verified. Records that cannot be read here are left to the `reader` module, which reports the
//! reason.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_model::{Map, Position, ShardId};

use crate::disk::{Disk, DiskFile};
use crate::format::record::{self, FLAG_DROPPED, RecordHeader};
use crate::format::segment::Segment;
use crate::index::contents::INDEX_INTERVAL_BYTES_MAX;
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
const SCAN_READ_BYTES: usize = 4 << 10;

/// With fewer ranges, finding out whether they are cached would cost more than it can save.
const PREFETCH_RANGES_MIN: usize = 8;

/// The alignment of records in bytes, and the unit of the cached offsets and sizes.
const RECORD_ALIGNMENT: u64 = record::ALIGNMENT;

/// Identifies an extent (a range of up to 64 records) by its file and its offset in that file.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ExtentKey {
    segment: u64,
    start: u64,
}

/// A cache of the record offsets in recently read extents.
#[derive(Debug, Default)]
pub(crate) struct RecordOffsetCache {
    by_extent: Mutex<Map<ExtentKey, CachedRecordOffsets>>,
    /// The highest file number for which offsets have been cached.
    newest_file: AtomicU64,
}

/// A record's offset within its extent and its size, both in units of `RECORD_ALIGNMENT`.
#[derive(Debug)]
struct RecordSpan {
    offset: u16,
    size: u16,
}

#[derive(Debug)]
struct CachedRecordOffsets {
    /// The location of each of the shard's records in the extent.
    records: Box<[RecordSpan]>,
    /// The number of reads until these cached offsets are evicted; by then all their records were
    /// probably read.
    reads_left: usize,
}

/// The byte range that contains a record, from one entry of the file's sparse index to the next.
struct RecordExtent<F> {
    segment: Segment<F>,
    bytes: Range<u64>,
    /// The ordinal of the record among the shard's records in the extent.
    ordinal: u32,
    records: u32,
    /// The total size of the shard's records in the extent.
    record_bytes: u32,
}

/// A request for one record.
struct RecordReadRequest<F> {
    /// The record's offset in the caller's list of indexes.
    request_offset: usize,
    position: Position,
    extent: RecordExtent<F>,
}

/// Whether ascending indexes fill at least three quarters of their range, so that reading the whole
/// range wastes little.
pub(crate) fn are_record_indexes_dense(indexes: &[u64]) -> bool {
    let (Some(first), Some(last)) = (indexes.first(), indexes.last()) else {
        return true;
    };
    indexes.len() as u64 * 4 >= (last.saturating_sub(*first) + 1).saturating_mul(3)
}

impl<D: Disk> Journal<D> {
    /// Reads scattered records and passes them to `visit`. Returns those that it could not read,
    /// each with its offset in `indexes`.
    pub(crate) fn read_scattered_records(
        &self,
        shard: ShardId,
        indexes: &[u64],
        visit: &mut RecordCallback<'_>,
    ) -> Vec<(usize, u64)> {
        let mut requests = Vec::with_capacity(indexes.len());
        let mut unread = Vec::new();
        for (request_offset, &index) in indexes.iter().enumerate() {
            let position = Position { shard, index };
            match self.file_extent_of_record(position) {
                Some(extent) => requests.push(RecordReadRequest {
                    request_offset,
                    position,
                    extent,
                }),
                None => unread.push((request_offset, index)),
            }
        }

        let mut buffer = Vec::new();
        let needs_scan = self.read_at_predicted_offsets(requests, &mut buffer, visit);
        prefetch(
            needs_scan
                .iter()
                .map(|request| (&request.extent.segment, request.extent.bytes.clone())),
        );
        for group in needs_scan
            .chunk_by(|request, next| request.extent.cache_key() == next.extent.cache_key())
        {
            self.read_extent(group, &mut buffer, visit, &mut unread);
        }
        unread.sort_unstable();
        unread
    }

    fn file_extent_of_record(&self, position: Position) -> Option<RecordExtent<D::File>> {
        let locations = read_lock(&self.locations);
        let location = locations.find_record(position)?;
        let contents = &locations.file_entry(location.segment.id)?.contents;
        let shard_records = contents.shards.get(&position.shard)?;
        // Find the entry of the sparse index at which the extent starts.
        let next_slot = shard_records
            .sparse_index
            .partition_point(|entry| entry.index <= position.index);
        let entry = shard_records.sparse_index.get(next_slot.checked_sub(1)?)?;
        let end = shard_records
            .sparse_index
            .get(next_slot)
            .map_or(shard_records.record_count, |next| next.ordinal);
        Some(RecordExtent {
            segment: location.segment,
            bytes: limit_read_range(&location.extent),
            ordinal: shard_records.ordinal_in_file(position.index)? - entry.ordinal,
            records: end - entry.ordinal,
            record_bytes: entry.bytes,
        })
    }

    /// Reads the records whose offsets are known or can be calculated. Returns the others, in
    /// order.
    fn read_at_predicted_offsets(
        &self,
        requests: Vec<RecordReadRequest<D::File>>,
        buffer: &mut Vec<u8>,
        visit: &mut RecordCallback<'_>,
    ) -> Vec<RecordReadRequest<D::File>> {
        let mut predicted = Vec::with_capacity(requests.len());
        let mut needs_scan = Vec::new();
        for request in requests {
            match self
                .offset_cache
                .take_cached_byte_range(&request.extent)
                .or_else(|| request.extent.predict_record_byte_range())
            {
                Some(bytes) => predicted.push((request, bytes)),
                None => needs_scan.push(request),
            }
        }

        prefetch(
            predicted
                .iter()
                .map(|(request, bytes)| (&request.extent.segment, bytes.clone())),
        );

        // Fetch each group of adjacent records with one read.
        let mut predicted = predicted.into_iter().peekable();
        let mut group = Vec::new();
        while let Some((first, bytes)) = predicted.next() {
            let segment = first.extent.segment.clone();
            let mut range = bytes.clone();
            group.push((first, bytes));
            while let Some((next, bytes)) = predicted.next_if(|(next, bytes)| {
                let is_adjacent = next.extent.segment.id == segment.id && bytes.start == range.end;
                is_adjacent && bytes.end - range.start <= READ_BYTES_MAX
            }) {
                range.end = bytes.end;
                group.push((next, bytes));
            }

            buffer.resize(to_usize(range.end - range.start), 0);
            let is_read = segment.file.read_at(buffer, range.start).is_ok();
            let mut found_count = 0;
            for (request, bytes) in group.drain(..) {
                if is_read
                    && request.verify_and_emit_record(buffer, range.start, bytes.start, visit)
                {
                    found_count += 1;
                } else {
                    needs_scan.push(request);
                }
            }
            self.counters
                .count_read(found_count, range.end - range.start);
        }
        needs_scan.sort_unstable_by_key(|request| request.request_offset);
        needs_scan
    }

    /// Evicts the cached record offsets of freed files. This runs once for each new segment that is
    /// read.
    fn evict_offsets_of_deleted_files(&self, segment: u64) {
        let newest_file = self
            .offset_cache
            .newest_file
            .fetch_max(segment, Ordering::Relaxed);
        if newest_file < segment {
            let mut by_extent = lock_mutex(&self.offset_cache.by_extent);
            let locations = read_lock(&self.locations);
            by_extent.retain(|key, _| locations.file_entry(key.segment).is_some());
        }
    }

    /// Scans the byte range that contains the requested records, and caches the offsets of the
    /// other records in it.
    fn read_extent(
        &self,
        requests: &[RecordReadRequest<D::File>],
        buffer: &mut Vec<u8>,
        visit: &mut RecordCallback<'_>,
        unread: &mut Vec<(usize, u64)>,
    ) {
        let Some(RecordReadRequest {
            extent, position, ..
        }) = requests.first()
        else {
            return;
        };
        let start = extent.bytes.start;
        let records = extent.scan_record_offsets(position.shard, buffer);
        let mut found_count = 0;
        for request in requests {
            if let Some(bytes) = record_byte_range(&records, &request.extent)
                && request.verify_and_emit_record(buffer, start, bytes.start, visit)
            {
                found_count += 1;
            } else {
                unread.push((request.request_offset, request.position.index));
            }
        }

        self.counters.count_read(found_count, buffer.len() as u64);
        let reads_left = records.len().saturating_sub(requests.len());
        if reads_left > 0 {
            self.evict_offsets_of_deleted_files(extent.segment.id);
            self.offset_cache.insert(
                extent.cache_key(),
                CachedRecordOffsets {
                    records: records.into(),
                    reads_left,
                },
            );
        }
    }
}

/// Announces the ranges of each file, which are in ascending order. Long ones are left out, because they
/// may be read without the page cache.
fn prefetch<'a, F: DiskFile + 'a>(ranges: impl Iterator<Item = (&'a Segment<F>, Range<u64>)>) {
    let mut files: Vec<(&Segment<F>, Vec<Range<u64>>)> = Vec::new();
    for (segment, range) in ranges {
        match files.last_mut() {
            Some((last, ranges)) if last.id == segment.id => match ranges.last_mut() {
                Some(previous) if (previous.start..=previous.end).contains(&range.start) => {
                    previous.end = previous.end.max(range.end);
                }
                Some(_) | None => ranges.push(range),
            },
            Some(_) | None => files.push((segment, Vec::from([range]))),
        }
    }
    for (segment, mut ranges) in files {
        ranges.retain(|range| range.end - range.start <= INDEX_INTERVAL_BYTES_MAX);
        if ranges.len() >= PREFETCH_RANGES_MIN {
            segment.file.prefetch(&ranges);
        }
    }
}

impl<F> RecordReadRequest<F> {
    /// Passes the record to `visit` if it is valid at `offset`. `bytes` holds the file from `start`
    /// on. Returns whether the record was valid.
    fn verify_and_emit_record(
        &self,
        bytes: &[u8],
        start: u64,
        offset: u64,
        visit: &mut RecordCallback<'_>,
    ) -> bool {
        let rest = byte_range(bytes, offset - start, bytes.len() as u64).unwrap_or_default();
        let Some(header) = RecordHeader::decode_verified(rest, offset, self.extent.segment.salt)
        else {
            return false;
        };
        if header.position != self.position || header.flags & FLAG_DROPPED != 0 {
            return false;
        }
        let Some(payload) = record::payload(rest, &header) else {
            return false;
        };
        if checksum(payload) != header.payload_crc {
            return false;
        }
        visit(self.request_offset, Ok((header, payload)));
        true
    }
}

impl<F: DiskFile> RecordExtent<F> {
    fn cache_key(&self) -> ExtentKey {
        ExtentKey {
            segment: self.segment.id,
            start: self.bytes.start,
        }
    }

    /// Calculates the record's byte range, assuming that its neighbours are contiguous and of equal
    /// size.
    fn predict_record_byte_range(&self) -> Option<Range<u64>> {
        let size = u64::from(self.record_bytes.checked_div(self.records)?);
        let may_have_equal_sizes = self.record_bytes.is_multiple_of(self.records);
        let start = self.bytes.start + u64::from(self.ordinal) * size;
        (may_have_equal_sizes && size.is_multiple_of(RECORD_ALIGNMENT))
            .then_some(start..start + size)
    }

    /// Reads the extent into `buffer`, up to the shard's last record in it. Returns the offsets and
    /// sizes of the shard's records.
    fn scan_record_offsets(&self, shard: ShardId, buffer: &mut Vec<u8>) -> Vec<RecordSpan> {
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
            // Records with flags are placeholders from a repair, which the location index omits.
            if header.position.shard == shard && header.flags == 0 {
                let units =
                    |bytes: u64| u16::try_from(bytes / RECORD_ALIGNMENT).unwrap_or(u16::MAX);
                records.push(RecordSpan {
                    offset: units(offset),
                    size: units(header.size()),
                });
            }
        }
        records
    }

    /// Appends the next part of the byte range to `buffer`. Returns false at its end, or if the
    /// read fails.
    fn read_next_part(&self, buffer: &mut Vec<u8>) -> bool {
        let filled = buffer.len();
        let length = to_usize(self.bytes.end - self.bytes.start).min(filled + SCAN_READ_BYTES);
        buffer.resize(length, 0);
        let part = buffer.get_mut(filled..).unwrap_or_default();
        let offset = self.bytes.start + filled as u64;
        length > filled && self.segment.file.read_at(part, offset).is_ok()
    }
}

fn record_byte_range<F>(records: &[RecordSpan], extent: &RecordExtent<F>) -> Option<Range<u64>> {
    let span = records.get(extent.ordinal as usize)?;
    let start = extent.bytes.start + u64::from(span.offset) * RECORD_ALIGNMENT;
    Some(start..start + u64::from(span.size) * RECORD_ALIGNMENT)
}

impl RecordOffsetCache {
    /// Returns a record's cached byte range. Evicts the offsets of the whole extent after the
    /// expected number of reads.
    fn take_cached_byte_range<F: DiskFile>(&self, extent: &RecordExtent<F>) -> Option<Range<u64>> {
        let mut by_extent = lock_mutex(&self.by_extent);
        let cached = by_extent.get_mut(&extent.cache_key())?;
        let bytes = record_byte_range(&cached.records, extent)?;
        cached.reads_left -= 1;
        if cached.reads_left == 0 {
            by_extent.remove(&extent.cache_key());
            if by_extent.is_empty() {
                // Replace the empty map to free its memory.
                *by_extent = Map::default();
            }
        }
        Some(bytes)
    }

    /// Caches the record offsets of an extent. If the cache is full, an arbitrary eighth of it is
    /// evicted.
    fn insert(&self, key: ExtentKey, cached: CachedRecordOffsets) {
        let mut by_extent = lock_mutex(&self.by_extent);
        if by_extent.len() >= EXTENTS_MAX {
            let mut visited = 0_usize;
            by_extent.retain(|_, _| {
                let is_evicted = visited.is_multiple_of(8);
                visited += 1;
                !is_evicted
            });
        }
        by_extent.insert(key, cached);
    }
}
