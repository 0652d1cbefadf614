//! Scans the bytes of one segment, and reports its records and damage in order.
//!
//! This module does no I/O. Invariant: no input makes it panic, and it accepts a record only if it
//! was written at that offset since the file was last recycled.
//!
//! After damage, the scan continues at the next valid record or batch header. If no valid batch
//! follows in the last segment, the invalid bytes count as a torn batch.
//!
//! A *torn* batch is one whose write a crash interrupted. It was never acknowledged, so it is not
//! damage. The *salt* is a random number that changes whenever the file is reused.

use menzil_model::{Class, Position};

use crate::damage::{Damage, DamageKind};
use crate::format::batch::{self, BatchHeader, RecordClassSet};
use crate::format::record::{self, FLAG_DROPPED, FLAG_FILLER, RecordHeader};
use crate::format::segment;
use crate::layout::{SECTOR, byte_range, checksum};

/// The summary of a segment scan.
#[derive(Debug, Default)]
pub(crate) struct ScanSummary {
    pub(crate) batches: u64,
    /// The offset at which the next batch would start.
    pub(crate) end: u64,
    pub(crate) first: Option<BatchHeader>,
    pub(crate) last_batch: u64,
    /// The number of bytes after `end` that look like an incompletely written batch.
    pub(crate) torn_bytes: u64,
}

impl ScanSummary {
    /// Returns the summary of a scan that has not read a batch yet.
    pub(crate) fn new() -> Self {
        Self {
            end: segment::HEADER_BYTES,
            ..Self::default()
        }
    }

    pub(crate) fn add_batch(&mut self, batch: BatchHeader) {
        self.batches += 1;
        self.first.get_or_insert(batch);
        self.last_batch = batch.number;
        self.end = batch.next_batch_offset();
    }
}

/// An item found by a scan. Events are reported in file order.
#[derive(Clone, Debug)]
pub(crate) enum ScanEvent {
    Batch(BatchHeader),
    Record(ScannedRecord),
    /// A record with a valid header and a damaged payload.
    DamagedPayload(ScannedRecord, Damage),
    /// Records that were written but cannot be read.
    Missing(MissingRecords),
    /// Damage that affects no record.
    HarmlessDamage(Damage),
}

impl ScanEvent {
    /// The payload of an intact record, from the bytes of its segment.
    pub(crate) fn payload<'a>(&self, segment: &'a [u8]) -> &'a [u8] {
        let Self::Record(scanned) = self else {
            return &[];
        };
        let record = byte_range(
            segment,
            scanned.offset,
            scanned.offset + scanned.header.size(),
        );
        let payload = record.and_then(|record| record::payload(record, &scanned.header));
        payload.unwrap_or_default()
    }
}

/// A record found by a scan, with its location.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScannedRecord {
    pub(crate) header: RecordHeader,
    pub(crate) offset: u64,
    /// The number of record indexes that this stands for: one, unless it is a placeholder for
    /// several lost records.
    pub(crate) index_count: u64,
}

impl ScannedRecord {
    pub(crate) fn position(&self) -> Position {
        self.header.position
    }

    /// Whether this is a placeholder for records that a repair dropped.
    pub(crate) fn is_lost_record_placeholder(&self) -> bool {
        self.header.flags & FLAG_DROPPED != 0
    }

    /// Whether this record only fills the space of damaged bytes after a repair.
    pub(crate) fn is_filler_record(&self) -> bool {
        self.header.flags & FLAG_FILLER != 0
    }
}

/// Records of one batch that are not readable.
#[derive(Clone, Debug)]
pub(crate) struct MissingRecords {
    pub(crate) damage: Damage,
    /// The classes (kinds, such as message or topology) that the lost records may have had.
    pub(crate) classes: RecordClassSet,
    /// The number of records, if their batch header is intact.
    pub(crate) count: Option<u64>,
    /// The offset of their batch.
    pub(crate) batch_offset: u64,
    /// The offset and length of each damaged region.
    pub(crate) regions: Vec<(u64, u64)>,
    /// The damaged record headers, to be trusted only if there is no better evidence.
    pub(crate) hints: Vec<DamagedHeaderHint>,
}

/// The fields that can still be read from a damaged record header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DamagedHeaderHint {
    pub(crate) header: RecordHeader,
    /// Whether a single damaged byte was found and corrected using the checksum.
    pub(crate) is_corrected: bool,
}

/// The bytes of a segment, with the information needed to scan them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scanner<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) segment: u64,
    pub(crate) salt: u64,
    /// Whether the file was newly allocated, and so contains no stale data.
    pub(crate) is_newly_allocated: bool,
    /// The end offset and number of the last batch, if known from the segment's sidecar (index
    /// file).
    pub(crate) known_end: Option<(u64, u64)>,
}

impl Scanner<'_> {
    /// Scans the whole segment, and reports events batch by batch because there are too many
    /// records to collect. Only the final batch of the log's last segment may be torn.
    pub(crate) fn scan(
        &self,
        is_last_segment: bool,
        emit: &mut dyn FnMut(&ScanEvent),
    ) -> ScanSummary {
        self.scan_from(ScanSummary::new(), is_last_segment, emit)
    }

    /// Continues a scan after the batches that the given summary already covers. See
    /// [`scan`](Self::scan) for the other arguments.
    pub(crate) fn scan_from(
        &self,
        mut scan: ScanSummary,
        is_last_segment: bool,
        emit: &mut dyn FnMut(&ScanEvent),
    ) -> ScanSummary {
        loop {
            let start = scan.end;
            if let Some(header) = self.batch_header_at(start) {
                let end = start + u64::from(header.length);
                let (events, is_intact) = self.scan_records(
                    start + batch::HEADER_BYTES,
                    end,
                    header.classes,
                    Some(header.record_count),
                );
                // A later batch would prove that this one was synced.
                let is_torn = !is_intact
                    && is_last_segment
                    && self.find_next_batch(header.next_batch_offset()).is_none();
                if is_torn {
                    scan.torn_bytes = u64::from(header.length);
                    return scan;
                }
                scan.add_batch(header);
                emit(&ScanEvent::Batch(header));
                events.iter().for_each(&mut *emit);
            } else if let Some(next) = self.find_next_batch(start + SECTOR) {
                // The batch header is damaged, but the next valid batch shows where this one ends.
                self.scan_headerless_batch(start, next)
                    .iter()
                    .for_each(&mut *emit);
                scan.end = next;
            } else if let Some((end, number)) = self.known_end
                && !is_last_segment
                && end > start
            {
                // The last batch header is damaged, but the sidecar says where the data ends.
                self.scan_headerless_batch(start, end)
                    .iter()
                    .for_each(&mut *emit);
                scan.batches += 1;
                scan.last_batch = number;
                scan.end = end;
            } else {
                scan.torn_bytes = self.estimate_torn_write_bytes(start);
                return scan;
            }
        }
    }

    /// Returns the valid batch header at `offset`, if any.
    pub(crate) fn batch_header_at(&self, offset: u64) -> Option<BatchHeader> {
        BatchHeader::decode(self.bytes, offset, self.segment, Some(self.salt))
    }

    /// The first valid batch header at or after `offset`.
    pub(crate) fn find_next_batch(&self, offset: u64) -> Option<u64> {
        let mut offset = offset;
        while offset < self.bytes.len() as u64 {
            if self.batch_header_at(offset).is_some() {
                return Some(offset);
            }
            offset += SECTOR;
        }
        None
    }

    /// Scans a batch whose header is damaged, up to the `next` valid batch.
    fn scan_headerless_batch(&self, start: u64, next: u64) -> Vec<ScanEvent> {
        let damage = self.new_damage(start, next - start, DamageKind::BatchHeader);
        // Without the header, the classes and the number of the records are unknown.
        let (mut events, _) =
            self.scan_records(start + batch::HEADER_BYTES, next, RecordClassSet::ALL, None);
        if !events
            .iter()
            .any(|event| matches!(event, ScanEvent::Missing(_)))
        {
            let damage = Damage {
                length: batch::HEADER_BYTES,
                ..damage
            };
            events.insert(0, ScanEvent::HarmlessDamage(damage));
        }
        events
    }

    /// Scans the records from `start` to `end`, and returns whether all are intact. `count` is the
    /// number of records according to the batch header. If that header is damaged, `count` is
    /// `None`, and the range may include the batch's padding.
    fn scan_records(
        &self,
        start: u64,
        end: u64,
        classes: RecordClassSet,
        count: Option<u32>,
    ) -> (Vec<ScanEvent>, bool) {
        let mut events = Vec::new();
        // Each damaged region, with the position in `events` at which to report it.
        let mut damages: Vec<(usize, Damage)> = Vec::new();
        let mut hints = Vec::new();
        let mut found_count = 0;
        let mut is_intact = true;
        let mut offset = start;
        while offset < end {
            if let Some(header) = RecordHeader::decode(self.bytes, offset, end, self.salt) {
                let event = self.check_record_payload(header, offset);
                is_intact &= matches!(event, ScanEvent::Record(_));
                events.push(event);
                found_count += 1;
                offset += header.size();
                continue;
            }
            if count.is_none() && self.is_padding(start, offset, end) {
                break;
            }
            let next = self.find_next_record(offset + record::ALIGNMENT, end);
            let damage = self.new_damage(offset, next - offset, DamageKind::RecordHeader);
            damages.push((events.len(), damage));
            let rest = byte_range(self.bytes, offset, end).unwrap_or_default();
            if hints.len() < HINTS_MAX {
                hints.extend(self.decode_damaged_header(rest, offset));
            }
            is_intact = false;
            offset = next;
        }

        let missing = count.map(|count| u64::from(count).saturating_sub(found_count));
        is_intact &= missing.is_none_or(|missing| missing == 0);
        if missing == Some(0) {
            // No record is missing. Insert from the back, so that earlier positions stay valid.
            for (event_index, damage) in damages.into_iter().rev() {
                events.insert(event_index, ScanEvent::HarmlessDamage(damage));
            }
        } else if let Some(&(event_index, first_damage)) = damages.first() {
            // Report all missing records of a batch at its first damaged offset. Later records of
            // the same shards show which indexes are missing.
            let (damage, regions) = merge_damage(first_damage, &damages);
            let records = MissingRecords {
                damage,
                batch_offset: start - batch::HEADER_BYTES,
                classes,
                count: missing,
                regions,
                hints,
            };
            events.insert(event_index, ScanEvent::Missing(records));
        }
        (events, is_intact)
    }

    fn check_record_payload(&self, header: RecordHeader, offset: u64) -> ScanEvent {
        let bytes = byte_range(self.bytes, offset, offset + header.size()).unwrap_or_default();
        let payload = record::payload(bytes, &header).unwrap_or_default();
        let scanned = ScannedRecord {
            header,
            offset,
            index_count: record::covered_index_count(&header, payload),
        };
        let actual = checksum(payload);
        if actual == header.payload_crc {
            return ScanEvent::Record(scanned);
        }
        let kind = DamageKind::Payload {
            expected: header.payload_crc,
            actual,
        };
        let damage = self.new_damage(offset, header.size(), kind);
        // A placeholder stores its index count in the payload, which cannot be trusted here.
        ScanEvent::DamagedPayload(
            ScannedRecord {
                index_count: 1,
                ..scanned
            },
            damage,
        )
    }

    fn decode_damaged_header(&self, record: &[u8], offset: u64) -> Option<DamagedHeaderHint> {
        if let Some(header) = record::correct_one_byte_error(record, offset, self.salt) {
            return Some(DamagedHeaderHint {
                header,
                is_corrected: true,
            });
        }
        RecordHeader::decode_unchecked(record).map(|header| DamagedHeaderHint {
            header,
            is_corrected: false,
        })
    }

    fn find_next_record(&self, offset: u64, end: u64) -> u64 {
        let mut offset = offset;
        while offset < end {
            if RecordHeader::decode(self.bytes, offset, end, self.salt).is_some() {
                return offset;
            }
            offset += record::ALIGNMENT;
        }
        end
    }

    /// Whether the bytes from `offset` to `end` only pad the records that begin at `start`.
    fn is_padding(&self, start: u64, offset: u64, end: u64) -> bool {
        let is_long = batch::HEADER_BYTES + offset - start >= batch::PAGE_PADDED_BYTES_MIN;
        let unit = if is_long { PAGE as u64 } else { SECTOR };
        match byte_range(self.bytes, offset, end) {
            Some(rest) => end - offset < unit && rest.iter().all(|byte| *byte == 0),
            // Past the end of a truncated file, only a gap too short for a record is padding.
            None => end - offset < record::HEADER_BYTES,
        }
    }

    fn new_damage(&self, offset: u64, length: u64, kind: DamageKind) -> Damage {
        Damage {
            segment: self.segment,
            offset,
            length,
            kind,
        }
    }

    /// Estimates how many bytes were written past the end of the log since the file was prepared.
    fn estimate_torn_write_bytes(&self, end: u64) -> u64 {
        if self.is_newly_allocated {
            let rest = byte_range(self.bytes, end, self.bytes.len() as u64).unwrap_or_default();
            let zero_pages = rest
                .rchunks(PAGE)
                .take_while(|page| page.iter().all(|byte| *byte == 0));
            let written_pages = rest.len().div_ceil(PAGE) - zero_pages.count();
            return rest.len().min(written_pages * PAGE) as u64;
        }
        // A reused file contains old data, so only a header with the current salt shows a write.
        if BatchHeader::is_partly_written(self.bytes, end, self.salt) {
            SECTOR
        } else {
            0
        }
    }
}

/// Returns `first` with the total length of `damages`, and the offset and length of each region.
fn merge_damage(first: Damage, damages: &[(usize, Damage)]) -> (Damage, Vec<(u64, u64)>) {
    let regions: Vec<_> = damages
        .iter()
        .map(|(_, damage)| (damage.offset, damage.length))
        .collect();
    let length = regions.iter().map(|(_, length)| length).sum();
    (Damage { length, ..first }, regions)
}

/// Returns the class (kind) of a missing record if known, and otherwise the possible class whose
/// loss is the most serious.
pub(crate) fn assumed_record_class(missing: &MissingRecords) -> Class {
    match missing.hints.as_slice() {
        [hint] if hint.is_corrected && missing.count == Some(1) => hint.header.class,
        hints => missing
            .classes
            .guess_class_of_lost_record(hints.first().map(|hint| hint.header.class)),
    }
}

const PAGE: usize = 4096;
/// The maximum number of headers to correct per batch. Correction is brute force, and with more
/// damage the records cannot be identified anyway.
const HINTS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_a_truncation_only_a_gap_shorter_than_a_record_is_padding() {
        let source = Scanner {
            bytes: &[0; 100],
            segment: 1,
            salt: 1,
            is_newly_allocated: true,
            known_end: None,
        };
        assert!(source.is_padding(0, SECTOR - 8, SECTOR));
        assert!(!source.is_padding(0, SECTOR - record::HEADER_BYTES, SECTOR));
    }
}
