//! Repairs a damaged cold (compacted) file by copying its intact records.

use std::io;

use crate::cold::{create_compacted_file, discard_compacted_file, finish_compacted_file};
use crate::disk::Disk;
use crate::format::names::{FileName, quarantine_name};
use crate::format::record;
use crate::layout::byte_range;
use crate::recovery::cold_scan::{is_truncated, is_unreadable};
use crate::recovery::listing::SegmentFile;
use crate::recovery::scan::ScanEvent;

/// Copies the intact records of a damaged cold (compacted) file to a new one, and quarantines the
/// old file. Returns a message for each action.
pub(crate) fn repair_compacted_file<D: Disk>(
    disk: &D,
    segment_file: &SegmentFile<D::File>,
    id: u64,
) -> io::Result<Vec<String>> {
    let old = FileName::Cold(segment_file.segment.id).to_string();
    let bytes = segment_file.read()?;
    let mut cold = create_compacted_file(disk, id, false)?;
    let mut damaged = false;
    let mut done = Ok(());
    let mut last = None;
    segment_file
        .scanner(&bytes)
        .scan(false, &mut |event| match event {
            ScanEvent::Record(found) if done.is_ok() && last < Some(found.position()) => {
                let record = byte_range(&bytes, found.offset, found.offset + found.header.size());
                let payload = record.and_then(|record| record::payload(record, &found.header));
                done = cold.push_record(&(found.header, payload.unwrap_or_default().to_vec()));
                last = Some(found.position());
            }
            ScanEvent::Batch(_) | ScanEvent::Record(_) => {}
            ScanEvent::Payload(..) | ScanEvent::Missing(_) | ScanEvent::Harmless(_) => {
                damaged = true;
            }
        });
    if !damaged
        && !segment_file.has_damaged_header
        && !is_unreadable(segment_file)
        && !is_truncated(segment_file)
    {
        discard_compacted_file(disk, &cold);
        return Ok(Vec::new());
    }
    let finished = done.and_then(|()| finish_compacted_file(disk, &mut cold));
    if finished.is_err() {
        discard_compacted_file(disk, &cold);
    }
    let (_, contents) = finished?;
    let target = quarantine_name(disk, &old)?;
    disk.rename(&old, &target)?;
    disk.sync_folder()?;
    let kept = contents.record_count();
    Ok(vec![format!(
        "{old} quarantined as {target}; {kept} intact records were copied to {}",
        FileName::Cold(id)
    )])
}
