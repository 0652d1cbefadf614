//! Detects and handles segment files that are truncated, unreadable or wrongly named.
//!
//! A segment is *unused* if no valid batch was found in it. To *quarantine* a file is to rename it
//! so that recovery ignores it; the scan of the log reports its records as missing. Invariant: a
//! file's bytes are preserved, and no file replaces another.

use std::collections::BTreeMap;
use std::io;

use crate::damage::{Damage, DamageKind};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::format::names::{FileName, quarantine_name};
use crate::format::segment::{self, SegmentHeader};
use crate::layout::{to_usize, u64_at};
use crate::recovery::listing::{DirectoryListing, SegmentFile, list_files};

/// Describes a problem with the file as a whole, if there is one. The damaged header of a segment
/// that has records is reported by `FullLogScan` instead.
pub(crate) fn describe_file_problem<F: DiskFile>(
    segment_file: &SegmentFile<F>,
    has_batches: bool,
) -> io::Result<Option<String>> {
    let segment = &segment_file.segment;
    let header_bytes = read_header_bytes(segment_file)?;
    if let Some(header) = SegmentHeader::decode(&header_bytes, segment.id) {
        let length = segment.length;
        let original_length = header.length;
        return Ok((length < original_length)
            .then(|| format!("is truncated to {length} of {original_length} bytes")));
    }
    if has_batches {
        return Ok(None);
    }
    Ok(Some(match segment_id_from_header(&header_bytes) {
        Some(id) => format!("was originally named {}", FileName::Segment(id)),
        None => format!(
            "cannot be read ({} bytes): its contents are unknown",
            segment.length
        ),
    }))
}

/// Whether the header is damaged in a few bytes only. With such damage, a segment without valid
/// batches was really empty. A file that was overwritten completely may have held the end of the
/// log.
pub(crate) fn has_minor_header_damage<F: DiskFile>(
    segment_file: &SegmentFile<F>,
) -> io::Result<bool> {
    let header_bytes = read_header_bytes(segment_file)?;
    let segment = &segment_file.segment;
    Ok(segment_id_from_header(&header_bytes).is_none()
        && SegmentHeader::looks_like_header(&header_bytes, segment.id, segment.length))
}

/// Returns the segment number stored in the header, if the header is intact.
pub(crate) fn segment_id_in_header<F: DiskFile>(
    segment_file: &SegmentFile<F>,
) -> io::Result<Option<u64>> {
    read_header_bytes(segment_file).map(|header_bytes| segment_id_from_header(&header_bytes))
}

/// Returns the length stored in the header, if the header is intact and matches the file name.
pub(crate) fn segment_length_in_header<F: DiskFile>(
    segment_file: &SegmentFile<F>,
) -> io::Result<Option<u64>> {
    let header_bytes = read_header_bytes(segment_file)?;
    let header = SegmentHeader::decode(&header_bytes, segment_file.segment.id);
    Ok(header.map(|header| header.length))
}

fn read_header_bytes<F: DiskFile>(segment_file: &SegmentFile<F>) -> io::Result<Vec<u8>> {
    let segment = &segment_file.segment;
    let mut header_bytes = vec![0; to_usize(segment.length.min(segment::HEADER_BYTES))];
    segment.file.read_at(&mut header_bytes, 0)?;
    Ok(header_bytes)
}

fn segment_id_from_header(header_bytes: &[u8]) -> Option<u64> {
    // The segment number is at byte 8. Decoding the header with it verifies the checksum.
    u64_at(header_bytes, 8).filter(|id| SegmentHeader::decode(header_bytes, *id).is_some())
}

const INTERMEDIATE_SUFFIX: &str = "-by-its-header";

/// Renames segment files to the names stored in their headers, unless a correctly named file has
/// that name. Two files may have been swapped, so the renames go through intermediate names that
/// recovery ignores.
///
/// Returns one message for the operator for each renamed file.
pub(crate) fn restore_segment_names<D: Disk>(disk: &D) -> Result<Vec<String>, OpenError> {
    let listing = list_files(disk)?;
    let mut renames: BTreeMap<u64, u64> = BTreeMap::new();
    // Batches contain their segment's number, so a wrongly named file appears to be unused.
    for segment_file in &listing.unused_segments {
        let id = segment_file.segment.id;
        let name = FileName::Segment(segment_file.segment.id);
        let original =
            segment_id_in_header(segment_file).map_err(OpenError::io(name.to_string()))?;
        if let Some(original) = original
            && original != id
        {
            renames.insert(original, id);
        }
    }

    let files = listing.used_segments.iter().chain(&listing.unused_segments);
    let ids: Vec<u64> = files.map(|segment_file| segment_file.segment.id).collect();
    // A cancelled rename leaves its file in place, which may block further renames.
    while let Some(original) = find_blocked_rename(&renames, &ids) {
        renames.remove(&original);
    }
    rename_segments(disk, &renames).map_err(OpenError::io("restoring segment names"))?;
    let describe_rename = |(original, id): (&u64, &u64)| {
        let name = FileName::Segment(*id);
        let original = FileName::Segment(*original);
        format!("{name} was renamed to its original name, {original}")
    };
    Ok(renames.iter().map(describe_rename).collect())
}

/// Returns the target number of a rename whose name is taken by a file that is not being renamed.
fn find_blocked_rename(renames: &BTreeMap<u64, u64>, existing_ids: &[u64]) -> Option<u64> {
    renames.keys().copied().find(|original| {
        let is_being_renamed = renames.values().any(|id| id == original);
        existing_ids.contains(original) && !is_being_renamed
    })
}

/// Renames segments through intermediate names. `renames` maps original numbers to current ones.
fn rename_segments<D: Disk>(disk: &D, renames: &BTreeMap<u64, u64>) -> io::Result<()> {
    for (original, id) in renames {
        let name = format!("{}{INTERMEDIATE_SUFFIX}", FileName::Segment(*original));
        disk.rename(&FileName::Segment(*id).to_string(), &name)?;
    }

    // List the directory again, to include files that an interrupted repair left under
    // intermediate names.
    let names = disk.list()?;
    for intermediate in &names {
        if let Some(name) = intermediate.strip_suffix(INTERMEDIATE_SUFFIX)
            && matches!(FileName::parse(name), FileName::Segment(_))
            && !names.iter().any(|other| other == name)
        {
            disk.rename(intermediate, name)?;
            disk.sync_folder()?;
        }
    }
    Ok(())
}

/// Quarantines the segment files that are completely unreadable.
pub(crate) fn quarantine_unreadable_segments<D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
) -> Result<Vec<String>, OpenError> {
    let mut actions = Vec::new();
    for segment_file in &listing.unused_segments {
        let name = FileName::Segment(segment_file.segment.id).to_string();
        let move_file = || -> io::Result<Option<String>> {
            let has_batches = false;
            let Some(problem) = describe_file_problem(segment_file, has_batches)? else {
                return Ok(None);
            };
            let target = quarantine_name(disk, &name)?;
            disk.rename(&name, &target)?;
            disk.sync_folder()?;
            Ok(Some(format!(
                "{name} quarantined as {target}: it {problem}"
            )))
        };
        actions.extend(move_file().map_err(OpenError::io(name.as_str()))?);
    }
    Ok(actions)
}

/// Accepts the loss of all segments after the last existing one, so that the log continues there.
///
/// Returns a message for the operator, or `None` if no segment was missing.
pub(crate) fn accept_loss_of_last_segments<D: Disk>(disk: &D) -> Result<Option<String>, OpenError> {
    let Some(id) = list_files(disk)?.segment_with_missing_successor() else {
        return Ok(None);
    };
    let name = FileName::Segment(id);
    // The sidecar (index file) is the evidence that the log had moved on, so remove it.
    let sidecar = FileName::Sidecar(id).to_string();
    disk.remove(&sidecar)
        .and_then(|()| disk.sync_folder())
        .map_err(OpenError::io(sidecar))?;
    Ok(Some(format!(
        "the journal now ends with {name}: later records are lost"
    )))
}

/// Returns the damage in segments that were never written to and whose header has a few wrong
/// bytes.
pub(crate) fn damaged_unused_segments<F: DiskFile>(
    listing: &DirectoryListing<F>,
) -> impl Iterator<Item = Damage> {
    let repairable = listing
        .unused_segments
        .iter()
        .filter(|segment_file| segment_file.has_damaged_header)
        .filter(|segment_file| has_minor_header_damage(segment_file).unwrap_or(false));
    repairable.map(|segment_file| Damage {
        segment: segment_file.segment.id,
        offset: 0,
        length: segment::HEADER_BYTES,
        kind: DamageKind::SegmentHeader,
    })
}
