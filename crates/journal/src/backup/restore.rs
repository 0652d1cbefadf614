//! Restores a backup into a data directory.
//!
//! Damage is copied unrepaired; `verify` reports it. The backup is only read.
//!
//! A server refuses to start in a directory that has a backup manifest. The restore therefore
//! writes a manifest to the target first, and removes it once all other files are durable.

use std::io;

use super::BackupError;
use super::manifest::Manifest;
use super::span::{Until, search_restore_points};
use crate::disk::{Disk, read_all};
use crate::format::batch::BatchHeader;
use crate::format::checkpoint_file;
use crate::format::names::{FORMAT, FileName, MANIFEST, write_and_sync};
use crate::layout::{to_usize, write_field};
use crate::recovery::listing::SegmentFile;
use crate::tools::salvage::write_inventory;

/// Restores the backup into the empty directory `target`. Returns the time of the last restored
/// batch in seconds since 1970, if known.
pub fn restore<D: Disk>(backup: &D, target: &D, until: Until) -> Result<Option<u32>, BackupError> {
    restore_with(backup, target, until, &mut || Ok(()))
}

/// Restores the backup as [`restore`] does, and calls `add_other_files` to add other files once the
/// journal is in `target`. No server can start there unless that callback succeeds.
pub fn restore_with<D: Disk>(
    backup: &D,
    target: &D,
    until: Until,
    add_other_files: &mut dyn FnMut() -> io::Result<()>,
) -> Result<Option<u32>, BackupError> {
    let (listing, search) = search_restore_points(backup, until)?;
    let last_batch = search.into_restore_point()?;
    Manifest::mark_backup_unfinished(target)?;
    let copy =
        |name: &str| write_and_sync(&target.create(name)?, &[&read_all(&backup.open(name)?)?]);
    copy(FORMAT)?;
    for checkpoint in &listing.checkpoints.newest {
        for name in checkpoint.file_names() {
            checkpoint_file::write(target, name, &[&checkpoint.payload])?;
        }
    }

    for cold in &listing.cold_files {
        copy(&FileName::Cold(cold.segment.id).to_string())?;
    }
    if let Some(last_batch) = &last_batch {
        for segment_file in &listing.used_segments {
            if segment_file.segment.id == last_batch.segment {
                copy_last_segment(segment_file, last_batch, target)?;
                break;
            }
            copy(&FileName::Segment(segment_file.segment.id).to_string())?;
        }
    }
    finish(target, add_other_files)?;
    // A time of 0 means that the batch has no timestamp.
    Ok(last_batch
        .map(|batch| batch.seconds)
        .filter(|seconds| *seconds > 0))
}

/// Turns the restored files into a data directory.
pub(super) fn finish<D: Disk>(
    target: &D,
    add_other_files: &mut dyn FnMut() -> io::Result<()>,
) -> Result<(), BackupError> {
    add_other_files()?;
    target.sync_folder()?;
    write_inventory(target)?;
    target.remove(MANIFEST)?;
    Ok(target.sync_folder()?)
}

/// Copies the last segment up to the restore point. The log continues in this segment, so the rest
/// is filled with zeros: a commit must never have to allocate space.
fn copy_last_segment<D: Disk>(
    segment_file: &SegmentFile<D::File>,
    last_batch: &BatchHeader,
    target: &D,
) -> io::Result<()> {
    let mut bytes = segment_file.read()?;
    let length = bytes.len();
    bytes.truncate(to_usize(last_batch.offset + u64::from(last_batch.length)));
    bytes.resize(length, 0);
    // The restore point may be inside the batch, so write a header with the shortened length.
    write_field(
        &mut bytes,
        to_usize(last_batch.offset),
        &last_batch.encode(),
    );
    write_and_sync(
        &target.create(&FileName::Segment(last_batch.segment).to_string())?,
        &[&bytes],
    )
}
