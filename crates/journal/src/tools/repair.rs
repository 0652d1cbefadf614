//! Repairs a data directory that cannot be opened, or that reports the same damage at every start.
//!
//! A repair cannot recover lost bytes: it reports the losses and makes the rest readable.
//! Invariant: damaged bytes are durably copied to a `quarantine-…` file before they are
//! overwritten, and every lost index is accounted for by a placeholder record.
//!
//! ```text
//! │ record 4 │ ✗✗✗✗✗✗✗✗✗✗✗✗✗✗✗ │ record 7 │
//! │ record 4 │ dropped 5..=6 │ filler │ record 7 │      the same bytes after repair
//! ```
//!
//! A *placeholder* stands for a range of consecutive lost records of one shard. A *filler* record
//! has no index, and only occupies the space of damaged bytes.

use std::collections::BTreeMap;
use std::io;

use menzil_model::{Class, Map, Position, ShardId};

use crate::damage::{Damage, DamageKind};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::format::batch::{self, BatchHeader, RecordClassSet};
use crate::format::names::{FileName, quarantine_name, write_atomic};
use crate::format::record::{self, FLAG_DROPPED, FLAG_FILLER, RecordHeader};
use crate::format::segment::{self, SegmentHeader};
use crate::layout::{SECTOR, byte_range, round_up_to_sector, to_u32, to_usize};
use crate::recovery::continuity::LostRecords;
use crate::recovery::listing::{SegmentFile, ensure_locked, list_files, lock_existing_journal};
use crate::recovery::missing;
use crate::recovery::resume_file;
use crate::recovery::scan::{MissingRecords, ScanEvent, ScanSummary, ScannedRecord};
use crate::recovery::segment_checks::{restore_segment_names, segment_length_in_header};
use crate::recovery::walk::{FullLogScan, LogVisitor};
use crate::report::Report;
use crate::tools::cold_repair::repair_compacted_file;
use crate::tools::salvage::{Salvage, accept_loss_of_missing_files};

/// Quarantines damaged data and reports the lost records. The report lists the findings and the
/// actions taken; open the directory afterwards to see whether they were sufficient. A shard that
/// has lost its checkpoint needs [`repair_with`].
pub fn repair<D: Disk>(disk: &D) -> Result<Report, OpenError> {
    repair_directory(disk, None)
}

/// As [`repair`], but a shard whose state is lost is given the replacement state that `salvage`
/// returns.
pub fn repair_with<D: Disk>(disk: &D, salvage: &mut Salvage<'_>) -> Result<Report, OpenError> {
    repair_directory(disk, Some(salvage))
}

fn repair_directory<D: Disk>(
    disk: &D,
    salvage: Option<&mut Salvage<'_>>,
) -> Result<Report, OpenError> {
    let _lock = ensure_locked(disk, lock_existing_journal(disk)?)?;
    // The resume file caches the locations of records in the last segment. The repair may change
    // that segment, which would make the cache wrong.
    resume_file::remove(disk).map_err(OpenError::io(crate::format::names::RESUME))?;
    let rename_actions = restore_segment_names(disk)?;
    let listing = list_files(disk)?;
    let mut scan = FullLogScan::lenient(&listing);
    let mut plan = RepairPlan::default();
    scan.fail_on_file_problems(missing::required_file_problems(&listing)?)?;
    scan.run(&listing, &mut plan)?;
    scan.check_last_segment(&listing)?;
    let last_batch_of_log = scan.last_batch;
    let mut report = scan.into_report();
    report.actions = rename_actions;

    for (position, segment_file) in listing.used_segments.iter().enumerate() {
        let last_batch_number = listing
            .used_segments
            .get(position + 1)
            .map_or(last_batch_of_log, |next| next.first_batch.saturating_sub(1));
        let id = segment_file.segment.id;
        let outcome = repair_segment(disk, segment_file, &plan, last_batch_number)
            .map_err(OpenError::io(FileName::Segment(id).to_string()))?;
        report.actions.extend(outcome.actions);
        report.unmended.extend(outcome.unrepaired);
    }

    for (segment_file, id) in listing.cold_files.iter().zip(listing.next_id..) {
        let name = FileName::Cold(segment_file.segment.id).to_string();
        let actions = repair_compacted_file(disk, segment_file, id).map_err(OpenError::io(name))?;
        report.actions.extend(actions);
    }
    report.actions.extend(describe_lost_records(&plan));
    accept_loss_of_missing_files(
        disk,
        &missing::missing_required_files(&listing),
        salvage,
        &mut report,
    )?;
    Ok(report)
}

/// The damage to repair, as found by a pass over the log.
#[derive(Debug, Default)]
struct RepairPlan {
    segments: Map<u64, SegmentDamage>,
    lost: Vec<LostRecords>,
}

/// The damage of one segment.
#[derive(Debug, Default)]
struct SegmentDamage {
    /// Records with a damaged payload.
    payloads: Vec<(ScannedRecord, Damage)>,
    /// Damage that made records unreadable, including their headers.
    missing: Vec<MissingRecords>,
    /// Damaged headers that caused no loss of records.
    harmless: Vec<Damage>,
    /// The valid record headers, by offset.
    records: BTreeMap<u64, RecordHeader>,
    /// The valid batch headers, by offset.
    batches: BTreeMap<u64, BatchHeader>,
    /// The offset at which the segment's last batch ends.
    end: u64,
}

impl LogVisitor for RepairPlan {
    fn on_record(&mut self, _: Position, _: Class, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn on_damaged_record(&mut self, _: Position, _: Class, _: &Damage) {}

    fn on_records_lost(&mut self, lost: &LostRecords) {
        self.lost.push(*lost);
    }

    fn on_segment_end_missing(&mut self, missing: &MissingRecords) {
        self.segments
            .entry(missing.damage.segment)
            .or_default()
            .missing
            .push(missing.clone());
    }

    fn on_scan_event(&mut self, segment: u64, event: &ScanEvent) {
        let findings = self.segments.entry(segment).or_default();
        match event {
            ScanEvent::Batch(header) => {
                findings.batches.insert(header.offset, *header);
            }
            ScanEvent::Record(found) => {
                findings.records.insert(found.offset, found.header);
            }
            ScanEvent::DamagedPayload(found, damage) => {
                findings.records.insert(found.offset, found.header);
                findings.payloads.push((*found, *damage));
            }
            ScanEvent::Missing(missing) => findings.missing.push(missing.clone()),
            ScanEvent::HarmlessDamage(damage) => findings.harmless.push(*damage),
        }
    }

    fn on_segment_scanned(&mut self, segment: u64, scan: &ScanSummary) {
        self.segments.entry(segment).or_default().end = scan.end;
    }
}

/// Returns one line for each range of lost records.
fn describe_lost_records(plan: &RepairPlan) -> Vec<String> {
    let line = |lost: &LostRecords| {
        let last = lost.first.index + lost.count - 1;
        format!("dropped {:?} records {} to {last}", lost.class, lost.first)
    };
    plan.lost.iter().map(line).collect()
}

/// The actions taken on a segment, and the damage that could not be repaired.
#[derive(Default)]
struct RepairOutcome {
    actions: Vec<String>,
    unrepaired: Vec<String>,
}

/// Overwrites the damage in one segment, so that the segment is readable.
fn repair_segment<D: Disk>(
    disk: &D,
    segment_file: &SegmentFile<D::File>,
    plan: &RepairPlan,
    last_batch_number: u64,
) -> io::Result<RepairOutcome> {
    let Some(findings) = plan.segments.get(&segment_file.segment.id) else {
        return Ok(RepairOutcome::default());
    };
    let mut bytes = segment_file.read()?;
    let full_length = length_before_truncation(segment_file)?;
    let is_truncated = segment_file.segment.length < full_length;
    if is_truncated {
        // Treat the truncated part as damage. Restoring the length gives room for placeholders.
        bytes.resize(to_usize(full_length), 0);
    }

    let mut patch = SegmentPatch {
        segment_file,
        bytes: bytes.clone(),
        findings,
    };
    let RepairOutcome {
        mut actions,
        unrepaired,
    } = patch.replace_damaged_records(&plan.lost, last_batch_number);
    patch.restore_headers(last_batch_number);
    let repaired_bytes = patch.bytes;

    if is_truncated && let Some(last_offset) = full_length.checked_sub(1) {
        // Writing the last byte extends the file to its full length.
        segment_file.segment.file.write_at(&[0], last_offset)?;
        segment_file.segment.file.sync_data()?;
        let id = segment_file.segment.id;
        let truncated_length = segment_file.segment.length;
        actions.push(format!(
            "bytes {truncated_length} to {full_length} of segment {id} were filled with zeros"
        ));
    }
    if repaired_bytes != bytes {
        let has_sidecar = segment_file.sidecar_index.is_some();
        if has_sidecar && unrepaired.is_empty() {
            // Remove the sidecar (index file), which still lists the dropped records. Recovery then
            // scans the segment instead.
            disk.remove(&FileName::Sidecar(segment_file.segment.id).to_string())?;
            disk.sync_folder()?;
        }
        actions.extend(quarantine_and_overwrite(
            disk,
            segment_file,
            &bytes,
            &repaired_bytes,
        )?);
    }
    Ok(RepairOutcome {
        actions,
        unrepaired,
    })
}

/// Returns the greatest of the lengths that a segment's header, index and file give.
fn length_before_truncation<F: DiskFile>(segment_file: &SegmentFile<F>) -> io::Result<u64> {
    let indexed_length = segment_file
        .sidecar_index
        .as_ref()
        .map_or(0, |index| index.end_offset);
    let declared_length = segment_length_in_header(segment_file)?.unwrap_or(0);
    Ok(declared_length
        .max(indexed_length)
        .max(segment_file.segment.length))
}

fn is_same_location(damage: &Damage, other: &Damage) -> bool {
    damage.segment == other.segment && damage.offset == other.offset
}

/// Copies every changed sector to a quarantine file, then overwrites it.
fn quarantine_and_overwrite<D: Disk>(
    disk: &D,
    segment_file: &SegmentFile<D::File>,
    old: &[u8],
    new: &[u8],
) -> io::Result<Vec<String>> {
    let id = segment_file.segment.id;
    let mut actions = Vec::new();
    let mut changed: Vec<(u64, u64)> = Vec::new();
    let sector = to_usize(SECTOR);
    for (at, (old, new)) in old.chunks(sector).zip(new.chunks(sector)).enumerate() {
        let start = at as u64 * SECTOR;
        match changed.last_mut() {
            _ if old == new => {}
            Some((_, end)) if *end == start => *end += new.len() as u64,
            _ => changed.push((start, start + new.len() as u64)),
        }
    }

    for (start, end) in &changed {
        let name = quarantine_name(disk, &format!("{id:010}-{start}"))?;
        write_atomic(
            disk,
            &name,
            &[byte_range(old, *start, *end).unwrap_or_default()],
        )?;
        actions.push(format!(
            "bytes {start} to {end} of segment {id} copied to {name}"
        ));
    }

    for (start, end) in &changed {
        segment_file
            .segment
            .file
            .write_at(byte_range(new, *start, *end).unwrap_or_default(), *start)?;
    }
    segment_file.segment.file.sync_data()?;
    Ok(actions)
}

/// The placeholders need more space than the damaged bytes that they would overwrite.
struct NoSpace;

/// Damaged bytes of a segment, and the lost records whose placeholders will overwrite them.
struct DamagedRegion {
    offset: u64,
    length: u64,
    ranges: Vec<LostRecordRange>,
}

impl DamagedRegion {
    fn has_space_for(&self, range: &LostRecordRange) -> bool {
        let used: u64 = self
            .ranges
            .iter()
            .map(LostRecordRange::placeholder_bytes)
            .sum();
        used + range.placeholder_bytes() <= self.length
    }
}

/// An in-memory copy of a segment that is being repaired.
struct SegmentPatch<'a, F> {
    segment_file: &'a SegmentFile<F>,
    bytes: Vec<u8>,
    findings: &'a SegmentDamage,
}

impl<F> SegmentPatch<'_, F> {
    fn write(&mut self, offset: u64, bytes: &[u8]) {
        crate::layout::write_field(&mut self.bytes, to_usize(offset), bytes);
    }

    /// Writes placeholders over the records that are damaged or lost.
    fn replace_damaged_records(
        &mut self,
        lost_records: &[LostRecords],
        last_batch_number: u64,
    ) -> RepairOutcome {
        let mut outcome = RepairOutcome::default();
        for (record, damage) in &self.findings.payloads {
            self.replace_record_with_placeholder(record);
            outcome.actions.push(format!(
                "dropped {:?} record {}: {damage}",
                record.header.class,
                record.position()
            ));
        }

        for missing in &self.findings.missing {
            let lost: Vec<&LostRecords> = lost_records
                .iter()
                .filter(|lost| is_same_location(&lost.damage, &missing.damage))
                .collect();
            let replaced = self.replace_missing_records(missing, &lost, last_batch_number);
            if replaced.is_err() {
                outcome.unrepaired.push(format!(
                    "no space in the segment to record the loss: {}",
                    missing.damage
                ));
            }
        }
        outcome
    }

    /// Overwrites the damaged headers that caused no loss of records.
    fn restore_headers(&mut self, last_batch_number: u64) {
        for damage in &self.findings.harmless {
            match damage.kind {
                DamageKind::BatchHeader => {
                    self.restore_batch_header(damage.offset, last_batch_number);
                }
                DamageKind::RecordHeader => {
                    // No records were lost here, so the region gets only a filler record. A region
                    // that is too short for a filler stays as it is.
                    let _ = self.fill_with_placeholders(damage.offset, damage.length, &[]);
                }
                DamageKind::Payload { .. }
                | DamageKind::SegmentHeader
                | DamageKind::MissingBatches => {}
            }
        }

        if self.segment_file.has_damaged_header {
            let segment = &self.segment_file.segment;
            let header = SegmentHeader {
                id: segment.id,
                salt: segment.salt,
                length: segment.length,
                is_newly_allocated: false,
                is_cold: false,
            };
            self.write(0, &header.encode());
        }
    }

    /// Replaces a record with a placeholder of the same position and length.
    fn replace_record_with_placeholder(&mut self, record: &ScannedRecord) {
        let size = record.header.size();
        let range = LostRecordRange {
            first: record.position(),
            count: 1,
            class: record.header.class,
        };
        self.write_placeholder(record.offset, size, Some(range));
    }

    /// Writes placeholders for the lost ranges over the damaged regions.
    fn replace_missing_records(
        &mut self,
        missing: &MissingRecords,
        lost: &[&LostRecords],
        last_batch_number: u64,
    ) -> Result<(), NoSpace> {
        let ranges: Vec<LostRecordRange> = lost
            .iter()
            .map(|lost| LostRecordRange::from_lost_records(lost))
            .collect();
        match missing.damage.kind {
            DamageKind::MissingBatches => {
                self.write_placeholder_batch(missing, &ranges, last_batch_number)
            }
            DamageKind::BatchHeader
            | DamageKind::RecordHeader
            | DamageKind::Payload { .. }
            | DamageKind::SegmentHeader => {
                let mut regions: Vec<DamagedRegion> = missing
                    .regions
                    .iter()
                    .map(|&(offset, length)| DamagedRegion {
                        offset,
                        length,
                        ranges: Vec::new(),
                    })
                    .collect();
                for range in ranges {
                    self.place_in_damaged_region(range, &mut regions)?;
                }
                for region in regions {
                    self.fill_with_placeholders(region.offset, region.length, &region.ranges)?;
                }
                // An unknown record count means that the batch header is damaged too.
                if missing.count.is_none() {
                    self.restore_batch_header(missing.batch_offset, last_batch_number);
                }
                Ok(())
            }
        }
    }

    /// Replaces missing batches with one new batch that consists of placeholders.
    fn write_placeholder_batch(
        &mut self,
        missing: &MissingRecords,
        ranges: &[LostRecordRange],
        batch_number: u64,
    ) -> Result<(), NoSpace> {
        let (start, length) = *missing.regions.first().ok_or(NoSpace)?;
        let bytes_to_segment_end = (self.bytes.len() as u64).saturating_sub(start);
        let batch_bytes =
            round_up_to_sector(batch::HEADER_BYTES + PLACEHOLDER_BYTES * ranges.len() as u64);
        if batch_bytes > length.max(bytes_to_segment_end) {
            return Err(NoSpace);
        }

        let record_bytes = batch_bytes - batch::HEADER_BYTES;
        self.fill_with_placeholders(start + batch::HEADER_BYTES, record_bytes, ranges)?;
        self.write_batch_header(start, start + batch_bytes, batch_number);
        Ok(())
    }

    /// Chooses the damaged region for the placeholder of lost records, keeping them in index order.
    fn place_in_damaged_region(
        &self,
        range: LostRecordRange,
        regions: &mut [DamagedRegion],
    ) -> Result<(), NoSpace> {
        // The placeholder must lie between the shard's preceding and following intact records.
        let records = self
            .findings
            .records
            .iter()
            .filter(|(_, header)| header.position.shard == range.first.shard);
        let mut preceding_offset = 0;
        let mut following_offset = u64::MAX;
        for (offset, header) in records {
            if header.position.index < range.first.index {
                preceding_offset = *offset;
            } else {
                following_offset = following_offset.min(*offset);
            }
        }
        let region = regions
            .iter_mut()
            .rev()
            .find(|region| {
                (preceding_offset..following_offset).contains(&region.offset)
                    && region.has_space_for(&range)
            })
            .ok_or(NoSpace)?;
        region.ranges.push(range);
        Ok(())
    }

    /// Fills a region with placeholders for the lost ranges, and the rest with a filler record.
    fn fill_with_placeholders(
        &mut self,
        offset: u64,
        length: u64,
        ranges: &[LostRecordRange],
    ) -> Result<(), NoSpace> {
        let end = offset + length;
        let mut offset = offset;
        for (position, range) in ranges.iter().enumerate() {
            let is_last = position + 1 == ranges.len();
            // The last placeholder takes all the remaining space.
            let size = if is_last {
                end.checked_sub(offset).ok_or(NoSpace)?
            } else {
                range.placeholder_bytes()
            };
            if size < range.placeholder_bytes() {
                return Err(NoSpace);
            }
            self.write_placeholder(offset, size, Some(*range));
            offset += size;
        }
        if offset < end {
            if end - offset < record::HEADER_BYTES {
                return Err(NoSpace);
            }
            self.write_placeholder(offset, end - offset, None);
        }
        Ok(())
    }

    /// Writes a placeholder of `size` bytes for `range`, or a filler if `range` is `None`.
    fn write_placeholder(&mut self, offset: u64, size: u64, range: Option<LostRecordRange>) {
        let bytes = encode_placeholder(range, size, offset, self.segment_file.segment.salt);
        self.write(offset, &bytes);
    }

    /// Rewrites the damaged header of a batch whose records are already valid.
    fn restore_batch_header(&mut self, start: u64, last_batch_number: u64) {
        match self.findings.batches.range(start + 1..).next() {
            Some((next, header)) => {
                self.write_batch_header(start, *next, header.number.saturating_sub(1));
            }
            None => self.write_batch_header(start, self.findings.end, last_batch_number),
        }
    }

    fn write_batch_header(&mut self, start: u64, end: u64, number: u64) {
        let salt = self.segment_file.segment.salt;
        let segment = self.segment_file.segment.id;
        let mut count = 0;
        let mut classes = RecordClassSet::default();
        let mut offset = start + batch::HEADER_BYTES;
        while let Some(header) = RecordHeader::decode(&self.bytes, offset, end, salt) {
            count += 1;
            classes.insert(header.class);
            offset += header.size();
        }

        // The previous batch is in this segment, except for the first batch, where it is unknown.
        let previous = if start == segment::HEADER_BYTES {
            0
        } else {
            segment
        };
        let header = BatchHeader {
            classes,
            salt,
            segment,
            number,
            previous_segment: previous,
            length: to_u32(to_usize(offset - start)),
            record_count: count,
            offset: start,
            seconds: 0,
            is_page_padded: round_up_to_sector(offset) < end
                && offset.next_multiple_of(crate::layout::PAGE) == end,
        };
        self.write(start, &header.encode());
    }
}

/// Encodes a placeholder of `size` bytes for `range`, or a filler if `range` is `None`. The result
/// includes its checksums.
pub(crate) fn encode_placeholder(
    range: Option<LostRecordRange>,
    size: u64,
    offset: u64,
    salt: u64,
) -> Vec<u8> {
    let length = size.saturating_sub(record::HEADER_BYTES);
    let filler = LostRecordRange {
        first: NO_POSITION,
        count: 1,
        class: Class::Message,
    };
    let LostRecordRange {
        first: position,
        count,
        class,
    } = range.unwrap_or(filler);
    let header = RecordHeader {
        position,
        class,
        flags: if range.is_some() {
            FLAG_DROPPED
        } else {
            FLAG_FILLER
        },
        term: 0,
        length: to_u32(to_usize(length)),
        payload_crc: 0,
    };
    let mut bytes = header.encode(0).to_vec();
    bytes.resize(to_usize(size), 0);
    // The payload holds the count as a `u64`. Without a payload, the count is 1.
    if length >= COUNT_BYTES {
        crate::layout::write_field(
            &mut bytes,
            to_usize(record::HEADER_BYTES),
            &count.to_le_bytes(),
        );
    }
    record::write_checksums(&mut bytes, offset, salt);
    bytes
}

/// Consecutive records of a shard that are lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostRecordRange {
    pub(crate) first: Position,
    pub(crate) count: u64,
    pub(crate) class: Class,
}

impl LostRecordRange {
    fn from_lost_records(lost: &LostRecords) -> Self {
        Self {
            first: lost.first,
            count: lost.count,
            class: lost.class,
        }
    }

    /// Returns the minimum size of the placeholder record that stands for these lost records.
    pub(crate) fn placeholder_bytes(&self) -> u64 {
        if self.count == 1 {
            record::HEADER_BYTES
        } else {
            PLACEHOLDER_BYTES
        }
    }
}

/// The size of the count of lost records in a placeholder's payload.
const COUNT_BYTES: u64 = 8;
const PLACEHOLDER_BYTES: u64 = record::HEADER_BYTES + COUNT_BYTES;
/// The position in the header of a filler record, which belongs to no shard.
const NO_POSITION: Position = Position {
    shard: ShardId(u32::MAX),
    index: 0,
};
