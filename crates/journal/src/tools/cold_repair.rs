//! Repairs a damaged cold (compacted) file by copying its intact records.

use std::io;

use crate::cold::{create_compacted_file, discard_compacted_file, finish_compacted_file};
use crate::disk::Disk;
use crate::format::names::{FileName, quarantine_name};
use crate::recovery::cold_scan::{is_truncated, is_unreadable};
use crate::recovery::listing::SegmentFile;
use crate::recovery::scan::ScanEvent;

/// Copies the intact records of a damaged cold (compacted) file to a new one, and quarantines the
/// old file. Returns a message for each action.
pub(crate) fn repair_compacted_file<D: Disk>(
    disk: &D,
    segment_file: &SegmentFile<D::File>,
    new_id: u64,
) -> io::Result<Vec<String>> {
    let old_name = FileName::Cold(segment_file.segment.id).to_string();
    let bytes = segment_file.read()?;
    let uses_reserve = false;
    let mut cold = create_compacted_file(disk, new_id, uses_reserve)?;
    let mut damaged = false;
    let mut copied = Ok(());
    let mut last_position = None;
    // Copy only records in ascending order, as a cold file requires. `false` says that this is not
    // the last segment of the log, so a bad final batch counts as damage.
    segment_file
        .scanner(&bytes)
        .scan(false, &mut |event| match event {
            ScanEvent::Record(found)
                if copied.is_ok() && last_position < Some(found.position()) =>
            {
                copied = cold.push_record(&found.header, event.payload(&bytes));
                last_position = Some(found.position());
            }
            ScanEvent::Batch(_) | ScanEvent::Record(_) => {}
            ScanEvent::DamagedPayload(..)
            | ScanEvent::Missing(_)
            | ScanEvent::HarmlessDamage(_) => {
                damaged = true;
            }
        });
    // If the file turned out to be intact, the copy is not needed.
    if !damaged
        && !segment_file.has_damaged_header
        && !is_unreadable(segment_file)
        && !is_truncated(segment_file)
    {
        discard_compacted_file(disk, &cold);
        return Ok(Vec::new());
    }

    let finished = copied.and_then(|()| finish_compacted_file(disk, &mut cold));
    if finished.is_err() {
        discard_compacted_file(disk, &cold);
    }
    let (_, contents) = finished?;
    let target = quarantine_name(disk, &old_name)?;
    disk.rename(&old_name, &target)?;
    disk.sync_folder()?;
    let kept = contents.record_count();
    Ok(vec![format!(
        "{old_name} quarantined as {target}; {kept} intact records were copied to {}",
        FileName::Cold(new_id)
    )])
}
