//! Reads records by position, combining adjacent records into one read.
//!
//! Records that are far apart are read individually by the `sparse` module, and only those that it
//! cannot read are read here. Invariant: a returned record has the requested position and valid
//! checksums. Header checksums include the segment's *salt*, a random number that changes when the
//! file is reused. If that happens during a read, the checksum fails and the record is looked up
//! again.

use std::borrow::Cow;
use std::cell::Cell;
use std::ops::Range;

use menzil_model::{Position, RecordIndex, ShardId};

use crate::disk::{Disk, DiskFile};
use crate::error::ReadError;
use crate::format::batch;
use crate::format::record::{self, FLAG_DROPPED, Record, RecordHeader};
use crate::format::segment::Segment;
use crate::index::RecordLocation;
use crate::index::contents::INDEX_INTERVAL_BYTES_MAX;
use crate::journal::sparse::are_record_indexes_dense;
use crate::journal::{Journal, lock_mutex, read_lock};
use crate::layout::{PAGE, SECTOR, checksum, to_usize};

type ReadResult = Result<Record, ReadError>;
type RecordResult<'a> = Result<(RecordHeader, &'a [u8]), ReadError>;

/// A callback that is called once for each requested record, in any order, with the record's offset
/// in the request.
pub(crate) type RecordCallback<'a> =
    dyn FnMut(usize, Result<(RecordHeader, &[u8]), ReadError>) + 'a;

thread_local! {
    /// The thread's read buffer, of at most [`READ_BYTES_MAX`] bytes. It is reused because a new
    /// buffer would have to be zeroed for each read.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl<D: Disk> Journal<D> {
    /// The payload of a record, whether it is pending, being written or on disk.
    #[doc(hidden)]
    pub fn payload(&self, shard: ShardId, record: RecordIndex) -> Result<Vec<u8>, ReadError> {
        let position = Position {
            shard,
            index: record.0,
        };
        self.payloads(shard, [record])
            .pop()
            .unwrap_or(Err(ReadError::Gone(position)))
    }

    /// Returns the payloads of records, which must be in ascending order. Adjacent records are read
    /// together.
    #[doc(hidden)]
    pub fn payloads(
        &self,
        shard: ShardId,
        records: impl IntoIterator<Item = RecordIndex>,
    ) -> Vec<Result<Vec<u8>, ReadError>> {
        let indexes: Vec<u64> = records.into_iter().map(|record| record.0).collect();
        let mut results: Vec<_> = record_not_found_errors(shard, &indexes).collect();
        self.visit_payloads_by_index(shard, &indexes, &mut |request_offset, payload| {
            if let Some(result) = results.get_mut(request_offset) {
                *result = payload.map(<[u8]>::to_vec);
            }
        });
        results
    }

    /// As [`payloads`](Self::payloads), without copying: calls `visit` once for every record, with
    /// its offset in `records`. Failures may be reported last.
    #[doc(hidden)]
    pub fn visit_payloads(
        &self,
        shard: ShardId,
        records: impl IntoIterator<Item = RecordIndex>,
        visit: &mut impl FnMut(usize, Result<&[u8], ReadError>),
    ) {
        let indexes: Vec<u64> = records.into_iter().map(|record| record.0).collect();
        self.visit_payloads_by_index(shard, &indexes, visit);
    }

    /// Prefetches the data that follows a record, on the calling thread.
    #[doc(hidden)]
    pub fn prefetch_after(&self, shard: ShardId, RecordIndex(index): RecordIndex) {
        let location = read_lock(&self.locations).find_record(Position { shard, index });
        if let Some(location) = location {
            location.segment.file.read_ahead(location.extent.end);
        }
    }

    /// Like [`prefetch_after`](Self::prefetch_after), for data that may be read many times. Most
    /// of the record's file is read through the page cache from now on.
    #[doc(hidden)]
    pub fn prefetch_for_replay(&self, shard: ShardId, RecordIndex(index): RecordIndex) {
        let locations = read_lock(&self.locations);
        let active = locations
            .active_segment_entry()
            .map(|entry| entry.segment.id);
        let location = locations.find_record(Position { shard, index });
        drop(locations);
        if let Some(RecordLocation {
            segment, extent, ..
        }) = location
        {
            let is_complete = Some(segment.id) != active;
            segment.file.expect_replays(is_complete);
            segment.file.read_ahead(extent.end);
        }
    }

    /// The payload of a record.
    #[deprecated(note = "use `payload`: its typed index keeps record and fact indexes apart")]
    pub fn read(&self, position: Position) -> Result<Vec<u8>, ReadError> {
        self.payload(position.shard, RecordIndex(position.index))
    }

    /// Returns the payloads of records, which must be in ascending order.
    #[deprecated(note = "use `payloads`: its typed index keeps record and fact indexes apart")]
    pub fn read_many(&self, shard: ShardId, indexes: &[u64]) -> Vec<Result<Vec<u8>, ReadError>> {
        self.payloads(shard, indexes.iter().copied().map(RecordIndex))
    }

    /// Calls `visit` once for every record, with its offset in `indexes`, which must be ascending.
    #[deprecated(
        note = "use `visit_payloads`: its typed index keeps record and fact indexes apart"
    )]
    pub fn read_each(
        &self,
        shard: ShardId,
        indexes: &[u64],
        visit: &mut impl FnMut(usize, Result<&[u8], ReadError>),
    ) {
        self.visit_payloads_by_index(shard, indexes, visit);
    }

    /// Prefetches the data that follows a record.
    #[deprecated(
        note = "use `prefetch_after`: its typed index keeps record and fact indexes apart"
    )]
    pub fn read_ahead(&self, shard: ShardId, index: u64) {
        self.prefetch_after(shard, RecordIndex(index));
    }

    fn visit_payloads_by_index(
        &self,
        shard: ShardId,
        indexes: &[u64],
        visit: &mut impl FnMut(usize, Result<&[u8], ReadError>),
    ) {
        let committed = self.committed(shard);
        let committed_count = indexes.partition_point(|index| *index <= committed);
        let (on_disk, rest) = indexes.split_at(committed_count);
        self.visit_records(shard, on_disk, &mut |request_offset, record| {
            visit(request_offset, record.map(|(_, payload)| payload));
        });
        for (request_offset, &index) in (on_disk.len()..).zip(rest) {
            if let Some(payload) = self.read_uncommitted_record(Position { shard, index }) {
                visit(request_offset, Ok(&payload));
                continue;
            }
            // The record was committed meanwhile, or does not exist.
            self.visit_records(shard, &[index], &mut |_, record| {
                visit(request_offset, record.map(|(_, payload)| payload));
            });
        }
    }

    /// Reads committed records with their headers.
    pub(crate) fn read_records(&self, shard: ShardId, indexes: &[u64]) -> Vec<ReadResult> {
        let mut results: Vec<ReadResult> = record_not_found_errors(shard, indexes).collect();
        self.visit_records(shard, indexes, &mut |request_offset, record| {
            if let Some(result) = results.get_mut(request_offset) {
                *result = record.map(|(header, payload)| (header, payload.to_vec()));
            }
        });
        results
    }

    /// Reads committed records and passes them to `visit`, retrying those that moved during the
    /// read.
    fn visit_records(&self, shard: ShardId, indexes: &[u64], visit: &mut RecordCallback<'_>) {
        // Each unread record is a pair of its offset in the request and its index.
        let mut requests: Vec<(usize, u64)> =
            if indexes.len() >= DENSE_RECORDS_MIN && are_record_indexes_dense(indexes) {
                (0..).zip(indexes.iter().copied()).collect()
            } else {
                self.read_scattered_records(shard, indexes, visit)
            };
        let mut buffer = BUFFER.take();
        for attempt in 1..=ATTEMPTS_MAX {
            let mut corrupt = Vec::new();
            let mut defer_corrupt = |request_offset: usize, record: RecordResult<'_>| match record {
                Ok(intact) => visit(request_offset, Ok(intact)),
                Err(error @ ReadError::Corrupt { .. }) => corrupt.push((request_offset, error)),
                Err(error @ (ReadError::Gone(_) | ReadError::Io(_))) => {
                    visit(request_offset, Err(error));
                }
            };
            self.read_from_disk(shard, &requests, &mut buffer, &mut defer_corrupt);
            requests.clear();
            for (request_offset, error) in corrupt {
                let ReadError::Corrupt {
                    position, segment, ..
                } = error
                else {
                    continue;
                };
                let locations = read_lock(&self.locations);
                let file_exists = locations.file_entry(segment).is_some();
                // Retry if the file was freed during the read: the record may have moved.
                let should_retry = !file_exists
                    && attempt < ATTEMPTS_MAX
                    && locations.find_record(position).is_some();
                drop(locations);
                if should_retry {
                    requests.push((request_offset, position.index));
                } else if file_exists {
                    visit(request_offset, Err(error));
                } else {
                    visit(request_offset, Err(ReadError::Gone(position)));
                }
            }
            if requests.is_empty() {
                break;
            }
        }
        BUFFER.set(buffer);
    }

    /// Copies the payload of a record that is still in memory. Records move from the `pending`
    /// buffer to the `in_flight` buffer and then to disk, so the buffers are searched in that
    /// order.
    fn read_uncommitted_record(&self, position: Position) -> Option<Vec<u8>> {
        let pending = lock_mutex(&self.pending)
            .buffer
            .find_payload(position)
            .map(<[u8]>::to_vec);
        pending.or_else(|| {
            read_lock(&self.in_flight)
                .find_payload(position)
                .map(<[u8]>::to_vec)
        })
    }

    fn read_from_disk(
        &self,
        shard: ShardId,
        requests: &[(usize, u64)],
        buffer: &mut Vec<u8>,
        visit: &mut impl FnMut(usize, RecordResult<'_>),
    ) {
        let mut group: Option<AdjacentRecordsRead<D::File>> = None;
        for &(request_offset, index) in requests {
            let position = Position { shard, index };
            if let Some(group) = &mut group
                && index <= group.last_index_in_range
            {
                group.requests.push((request_offset, position));
                continue;
            }
            let Some(location) = read_lock(&self.locations).find_record(position) else {
                visit(request_offset, Err(ReadError::Gone(position)));
                continue;
            };
            match &mut group {
                Some(group) if group.can_add_record(&location) => {
                    group.add(&location, request_offset, position);
                }
                _ => {
                    let next = AdjacentRecordsRead::new(location, request_offset, position);
                    if let Some(full) = group.replace(next) {
                        self.read_adjacent_records(&full, buffer, visit);
                    }
                }
            }
        }
        if let Some(last) = group {
            self.read_adjacent_records(&last, buffer, visit);
        }
    }

    fn read_adjacent_records(
        &self,
        group: &AdjacentRecordsRead<D::File>,
        buffer: &mut Vec<u8>,
        visit: &mut impl FnMut(usize, RecordResult<'_>),
    ) {
        group.read(buffer, visit);
        self.counters.count_read(
            group.requests.len() as u64,
            group.extent.end - group.extent.start,
        );
    }
}

/// Returns a `Gone` error for each index, as the initial result of a read.
fn record_not_found_errors<T>(
    shard: ShardId,
    indexes: &[u64],
) -> impl Iterator<Item = Result<T, ReadError>> {
    indexes
        .iter()
        .map(move |&index| Err(ReadError::Gone(Position { shard, index })))
}

/// Records that are fetched with one read.
struct AdjacentRecordsRead<F> {
    segment: Segment<F>,
    extent: Range<u64>,
    /// The last record known to start in the byte range to read. Records up to it need no lookup.
    last_index_in_range: u64,
    /// The requested records, each with its offset in the request.
    requests: Vec<(usize, Position)>,
}

impl<F: DiskFile> AdjacentRecordsRead<F> {
    fn new(location: RecordLocation<F>, request_offset: usize, position: Position) -> Self {
        Self {
            last_index_in_range: last_record_index_in_range(&location),
            extent: limit_read_range(&location.extent),
            segment: location.segment,
            requests: vec![(request_offset, position)],
        }
    }

    fn can_add_record(&self, location: &RecordLocation<F>) -> bool {
        let Range { start, end } = limit_read_range(&location.extent);
        let is_adjacent = self.segment.id == location.segment.id
            && (self.extent.start..=self.extent.end + PAGE).contains(&start);
        is_adjacent && end - self.extent.start <= READ_BYTES_MAX
    }

    fn add(&mut self, location: &RecordLocation<F>, request_offset: usize, position: Position) {
        self.extent.end = self.extent.end.max(limit_read_range(&location.extent).end);
        self.last_index_in_range = last_record_index_in_range(location);
        self.requests.push((request_offset, position));
    }

    fn read(&self, buffer: &mut Vec<u8>, visit: &mut impl FnMut(usize, RecordResult<'_>)) {
        let length = to_usize(self.extent.end - self.extent.start);
        if buffer.len() < length {
            buffer.reserve_exact(length - buffer.len());
            buffer.resize(length, 0);
        }

        let buffer = buffer.get_mut(..length).unwrap_or_default();
        if let Err(error) = self.segment.file.read_at(buffer, self.extent.start) {
            for (request_offset, _) in &self.requests {
                visit(*request_offset, Err(ReadError::Io(clone_error(&error))));
            }
            return;
        }

        let cursor = RecordCursor {
            bytes: buffer,
            start: self.extent.start,
            salt: self.segment.salt,
        };

        let mut last_found_offset = 0;
        let mut next_offset = 0;
        for (request_offset, position) in &self.requests {
            if let Some((header, payload)) = cursor.intact_record_at(*position, next_offset) {
                last_found_offset = next_offset;
                next_offset += header.size();
                visit(*request_offset, Ok((header, payload)));
                continue;
            }
            // First search onward from the last record without verifying headers. Damage in an
            // earlier record can make that search fail. In that case, search from the start and
            // verify each header.
            let found = cursor
                .find(*position, last_found_offset, HeaderCheck::Magic)
                .or_else(|| cursor.find(*position, 0, HeaderCheck::Checksum));
            let Some((offset, header)) = found else {
                // No valid header was found, so both checksums are reported as 0.
                visit(
                    *request_offset,
                    Err(self.corruption_error(*position, self.extent.start, 0, 0)),
                );
                continue;
            };
            last_found_offset = offset;
            next_offset = offset + header.size();
            match self.payload(buffer, offset, header, *position) {
                Ok(payload) => visit(*request_offset, Ok((header, &payload))),
                Err(error) => visit(*request_offset, Err(error)),
            }
        }
    }

    /// Returns the verified payload of the record at `at`. Reads from the file if `bytes` ends
    /// before the payload does.
    fn payload<'a>(
        &self,
        bytes: &'a [u8],
        at: u64,
        header: RecordHeader,
        position: Position,
    ) -> Result<Cow<'a, [u8]>, ReadError> {
        let offset = self.extent.start + at;
        if header.flags & FLAG_DROPPED != 0 {
            return Err(ReadError::Gone(position));
        }
        let rest = bytes.get(to_usize(at)..).unwrap_or_default();
        let payload = if let Some(payload) = record::payload(rest, &header) {
            Cow::Borrowed(payload)
        } else {
            let mut payload = vec![0; to_usize(u64::from(header.length))];
            let start = offset + record::HEADER_BYTES;
            self.segment
                .file
                .read_at(&mut payload, start)
                .map_err(ReadError::Io)?;
            Cow::Owned(payload)
        };
        let actual = checksum(&payload);
        if actual != header.payload_crc {
            return Err(self.corruption_error(position, offset, header.payload_crc, actual));
        }
        Ok(payload)
    }

    fn corruption_error(
        &self,
        position: Position,
        offset: u64,
        expected: u32,
        actual: u32,
    ) -> ReadError {
        ReadError::Corrupt {
            position,
            segment: self.segment.id,
            offset,
            expected,
            actual,
        }
    }
}

/// The check that a record header must pass before a search trusts its length.
#[derive(Clone, Copy)]
enum HeaderCheck {
    Magic,
    Checksum,
}

/// A cursor over the records in a part of a file that has been read into memory.
pub(crate) struct RecordCursor<'a> {
    pub(crate) bytes: &'a [u8],
    /// The file offset of the first byte of `bytes`.
    pub(crate) start: u64,
    pub(crate) salt: u64,
}

impl RecordCursor<'_> {
    /// Returns the offset and unverified header of the next record from `at` on.
    pub(crate) fn next(&self, mut at: u64) -> Option<(u64, RecordHeader)> {
        loop {
            let rest = self.bytes.get(to_usize(at)..)?;
            match RecordHeader::decode_if_magic_matches(rest.get(..record::HEADER)?) {
                Some(header) => return Some((at, header)),
                None => at = self.next_offset_after_padding(at, HeaderCheck::Magic)?,
            }
        }
    }

    /// Returns the record at `at` if it has this position, valid checksums and its whole payload.
    #[inline]
    fn intact_record_at(&self, position: Position, at: u64) -> Option<(RecordHeader, &[u8])> {
        let rest = self.bytes.get(to_usize(at)..)?;
        let header = RecordHeader::decode_if_magic_matches(rest)?;
        if header.position != position
            || header.flags & FLAG_DROPPED != 0
            || !record::has_valid_header_checksum(rest, self.start + at, self.salt)
        {
            return None;
        }
        let payload = record::payload(rest, &header)?;
        (checksum(payload) == header.payload_crc).then_some((header, payload))
    }

    /// Finds a record from `at` on, and returns its offset and header.
    fn find(&self, position: Position, at: u64, check: HeaderCheck) -> Option<(u64, RecordHeader)> {
        let mut at = at;
        loop {
            let rest = self.bytes.get(to_usize(at)..)?;
            let offset = self.start + at;
            let header = if let HeaderCheck::Checksum = check {
                RecordHeader::decode_verified(rest, offset, self.salt)
            } else {
                RecordHeader::decode_if_magic_matches(rest)
            };
            let Some(header) = header else {
                at = self.next_offset_after_padding(at, check)?;
                continue;
            };
            if covers_position(rest, &header, position) {
                let header = RecordHeader::decode_verified(rest, offset, self.salt)?;
                return Some((at, header));
            }
            if header.position.shard == position.shard && header.position.index > position.index {
                return None;
            }
            at += header.size();
        }
    }

    /// Returns the offset at which to look for the next record. This is normally after the batch's
    /// padding and the next batch header. A search that verifies checksums tries every aligned
    /// offset instead.
    fn next_offset_after_padding(&self, at: u64, check: HeaderCheck) -> Option<u64> {
        if let HeaderCheck::Checksum = check {
            return (at < self.bytes.len() as u64).then_some(at + record::ALIGNMENT);
        }
        // A batch is padded to either a sector or a page, so try both boundaries.
        [SECTOR, PAGE].into_iter().find_map(|unit| {
            let next = (self.start + at).next_multiple_of(unit) - self.start;
            let header = self.bytes.get(to_usize(next)..)?;
            batch::starts_with_magic(header).then_some(next + batch::HEADER_BYTES)
        })
    }
}

/// Whether the record has this position, or is a placeholder for lost records that include it.
#[inline]
fn covers_position(record: &[u8], header: &RecordHeader, position: Position) -> bool {
    let Position { shard, index } = header.position;
    if shard != position.shard {
        return false;
    }
    if index == position.index {
        return true;
    }
    header.flags & FLAG_DROPPED != 0
        && index < position.index
        && position.index - index < covered_index_count(record, header)
}

/// Returns the number of indexes that the record covers.
fn covered_index_count(record: &[u8], header: &RecordHeader) -> u64 {
    record::covered_index_count(header, record::payload(record, header).unwrap_or_default())
}

/// Limits a long byte range to the part in which the requested record can start.
pub(crate) fn limit_read_range(extent: &Range<u64>) -> Range<u64> {
    let Range { start, end } = *extent;
    if end - start <= READ_BYTES_MAX {
        return start..end;
    }
    start..(start + INDEX_INTERVAL_BYTES_MAX + record::HEADER_BYTES).min(end)
}

/// Returns the last record index known to start in the byte range to be read, or 0 if
/// `limit_read_range` shortens that range.
fn last_record_index_in_range<F>(location: &RecordLocation<F>) -> u64 {
    if limit_read_range(&location.extent) == location.extent {
        location.last_index
    } else {
        0
    }
}

fn clone_error(error: &std::io::Error) -> std::io::Error {
    std::io::Error::new(error.kind(), error.to_string())
}

/// The minimum number of requested records for which the whole byte range is read at once. With
/// fewer, the unwanted records at both ends of the range would outweigh the requested ones.
const DENSE_RECORDS_MIN: usize = 128;
const READ_BYTES_MAX: u64 = 256 << 10;
/// The maximum number of attempts when files are freed between the lookup and the read.
const ATTEMPTS_MAX: usize = 8;
