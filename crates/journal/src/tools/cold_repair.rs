//! Repairs a damaged cold (compacted) file by copying its intact records.

use std::io;

use crate::cold::{create_cold_file, discard_cold_file, finish_cold_file};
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
    let mut new_file = create_cold_file(disk, new_id, uses_reserve)?;

    let mut found_damage = false;
    let mut copy_result = Ok(());
    let mut last_position = None;
    // Only the last segment of the log can end in a write that a crash interrupted.
    let may_end_in_torn_write = false;
    segment_file
        .scanner(&bytes)
        .scan(may_end_in_torn_write, &mut |event| match event {
            ScanEvent::Record(record) => {
                // The records of a cold file must be in ascending order.
                let is_in_order = last_position < Some(record.position());
                if copy_result.is_ok() && is_in_order {
                    copy_result = new_file.push_record(&record.header, event.payload(&bytes));
                    last_position = Some(record.position());
                }
            }
            ScanEvent::Batch(_) => {}
            ScanEvent::DamagedPayload(..)
            | ScanEvent::Missing(_)
            | ScanEvent::HarmlessDamage(_) => {
                found_damage = true;
            }
        });

    let needs_repair = found_damage
        || segment_file.has_damaged_header
        || is_unreadable(segment_file)
        || is_truncated(segment_file);
    if !needs_repair {
        discard_cold_file(disk, &new_file);
        return Ok(Vec::new());
    }

    let finished = copy_result.and_then(|()| finish_cold_file(disk, &mut new_file));
    if finished.is_err() {
        discard_cold_file(disk, &new_file);
    }
    let (_, contents) = finished?;
    let target = quarantine_name(disk, &old_name)?;
    disk.rename(&old_name, &target)?;
    disk.sync_folder()?;
    let record_count = contents.record_count();
    Ok(vec![format!(
        "{old_name} quarantined as {target}; {record_count} intact records were copied to {}",
        FileName::Cold(new_id)
    )])
}
