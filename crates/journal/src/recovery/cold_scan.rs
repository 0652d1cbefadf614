//! Indexes the cold (compacted) files during recovery, from their sidecars (index files) or by
//! scanning them.
//!
//! A cold file holds the records that compaction has copied out of other files.

use crate::damage::{Damage, DamageKind};
use crate::disk::DiskFile;
use crate::error::OpenError;
use crate::format::names::FileName;
use crate::format::segment::{self, Segment};
use crate::index::contents::FileIndex;
use crate::layout::{round_up_to_sector, to_u32, to_usize};
use crate::recovery::listing::{DirectoryListing, SegmentFile};
use crate::recovery::scan::{ScanEvent, ScannedRecord};
use crate::recovery::walk::LogVisitor;
use crate::report::{Quarantined, Report};

/// A cold (compacted) file and the index of its records, as loaded by recovery.
pub(crate) struct RecoveredColdFile<F> {
    pub(crate) segment: Segment<F>,
    pub(crate) contents: FileIndex,
    /// Whether the file was scanned, so that its sidecar (index file) must be rewritten.
    pub(crate) is_rebuilt: bool,
}

/// Whether the contents of the file are completely unknown: it is not empty, but has neither a
/// valid sidecar nor a valid batch (its first batch number is 0).
pub(crate) fn is_unreadable<F>(segment_file: &SegmentFile<F>) -> bool {
    let is_empty =
        !segment_file.has_damaged_header && segment_file.segment.length == segment::HEADER_BYTES;
    segment_file.sidecar_index.is_none() && segment_file.first_batch == 0 && !is_empty
}

/// Whether the file is shorter than when it was written.
pub(crate) fn is_truncated<F>(segment_file: &SegmentFile<F>) -> bool {
    let length = segment_file.segment.length;
    match &segment_file.sidecar_index {
        Some(contents) => length < contents.end_offset,
        // A cold file is written in whole sectors.
        None => length < round_up_to_sector(length),
    }
}

/// Returns all cold (compacted) files with the index of their records. A file is scanned only if
/// its sidecar (index file) is damaged or missing; damage found by the scan is reported.
pub(crate) fn load_cold_files<F: DiskFile>(
    listing: &DirectoryListing<F>,
    visitor: &mut dyn LogVisitor,
    report: &mut Report,
) -> Result<Vec<RecoveredColdFile<F>>, OpenError> {
    let mut files = Vec::new();
    for segment_file in &listing.cold_files {
        if is_unreadable(segment_file) {
            continue;
        }
        let is_rebuilt = segment_file.sidecar_index.is_none();
        let contents = match &segment_file.sidecar_index {
            Some(contents) => contents.clone(),
            None => rebuild_file_index(segment_file, visitor, report)?,
        };
        files.push(RecoveredColdFile {
            segment: segment_file.segment.clone(),
            contents,
            is_rebuilt,
        });
    }
    Ok(files)
}

/// Rebuilds the record index of a cold (compacted) file by scanning it.
pub(crate) fn rebuild_file_index<F: DiskFile>(
    segment_file: &SegmentFile<F>,
    visitor: &mut dyn LogVisitor,
    report: &mut Report,
) -> Result<FileIndex, OpenError> {
    let name = FileName::Cold(segment_file.segment.id);
    let bytes = segment_file
        .read()
        .map_err(OpenError::io(name.to_string()))?;
    if segment_file.has_damaged_header {
        report.harmless.push(Damage {
            segment: segment_file.segment.id,
            offset: 0,
            length: segment::HEADER_BYTES,
            kind: DamageKind::SegmentHeader,
        });
    }

    let mut contents = FileIndex::default();
    let is_last_segment = false;
    let scan = segment_file
        .scanner(&bytes)
        .scan(is_last_segment, &mut |event| {
            let record = match event {
                ScanEvent::Record(record) => record,
                ScanEvent::DamagedPayload(record, damage) => {
                    let position = record.position();
                    let class = record.header.class;
                    report.quarantined.push(Quarantined {
                        position,
                        class,
                        damage: *damage,
                    });
                    visitor.on_damaged_record(position, class, damage);
                    record
                }
                // The lost records are identified later, when the recovered queues refer to them.
                ScanEvent::Missing(missing) => {
                    let line = format!("{name} has lost records: {}", missing.damage);
                    report.segments_damaged.push(line);
                    return;
                }
                ScanEvent::HarmlessDamage(damage) => {
                    report.harmless.push(*damage);
                    return;
                }
                ScanEvent::Batch(_) => return,
            };
            index_record(&mut contents, record);
        });
    contents.end_offset = scan.end;
    contents.first_batch = 1;
    contents.last_batch = scan.last_batch;
    Ok(contents)
}

/// Adds a record to the index, unless it is out of order: the index needs ascending records.
fn index_record(contents: &mut FileIndex, record: &ScannedRecord) {
    let position = record.position();
    let shard_records = contents.shards.entry(position.shard).or_default();
    if position.index > shard_records.last {
        let offset = to_u32(to_usize(record.offset));
        let references = 0;
        shard_records.push_nonconsecutive_record(
            position.index,
            offset,
            record.header.size(),
            references,
        );
    }
}
