//! Completes and restores a backup directory that was downloaded.
//!
//! The download has verified every byte and knows where the log ends, so nothing is scanned. Bytes
//! after that end may be incomplete, and are never restored.

use std::fs::{self, File};
use std::io::{self, Read as _};

use super::BackupError;
use super::manifest::Manifest;
use super::restore::finish;
use super::tail::TailPosition;
use crate::disk::os::{OsDisk, OsFile};
use crate::disk::{Disk, DiskFile};
use crate::format::checkpoint_file;
use crate::format::names::{FORMAT, FileName, write_atomic};
use crate::format::version::{FORMAT_WITHOUT_INVENTORY, format_file_content};
use crate::recovery::listing::{SegmentFile, list_files};

/// Writes the format file and the manifest, so that downloaded files form a backup up to `end`.
pub fn finalize_download(backup: &OsDisk, end: &TailPosition) -> Result<(), BackupError> {
    write_format(backup)?;
    let listing = list_files(backup)?;
    let segments = listing
        .used_segments
        .iter()
        .filter(|file| file.first_batch <= end.last_batch);
    let manifest = Manifest {
        file_count: listing.checkpoints.newest.len() + listing.cold_files.len() + segments.count(),
        last_batch: end.last_batch,
    };
    Ok(manifest.write(backup)?)
}

/// Restores a backup that [`finalize_download`] has completed, as [`super::restore_with`] does.
/// Files that will not grow are hard-linked rather than copied. Delete the backup afterwards,
/// because a server that reuses such a file also overwrites it in the backup.
pub fn restore_downloaded(
    backup: &OsDisk,
    target: &OsDisk,
    end: &TailPosition,
    add_other_files: &mut dyn FnMut() -> io::Result<()>,
) -> Result<(), BackupError> {
    let listing = list_files(backup)?;
    if !listing.checkpoints.damaged.is_empty() {
        return Err(BackupError::Incomplete);
    }
    Manifest::mark_backup_unfinished(target)?;
    write_format(target)?;

    for checkpoint in &listing.checkpoints.newest {
        let [first, copy] = checkpoint.file_names();
        link_or_copy(backup, target, first)?;
        checkpoint_file::write(target, copy, &[&checkpoint.payload])?;
    }

    for file in &listing.cold_files {
        link_with_sidecar(backup, target, file, FileName::Cold(file.segment.id))?;
    }
    for file in &listing.used_segments {
        let is_complete_segment =
            file.first_batch <= end.last_batch && file.segment.id != end.segment;
        if is_complete_segment {
            link_with_sidecar(backup, target, file, FileName::Segment(file.segment.id))?;
        }
    }
    if end.last_batch > 0 {
        copy_last_segment(backup, target, end)?;
    }
    finish(target, add_other_files)
}

/// Links a segment or cold file into `target`, with its sidecar (index file) if that is valid.
fn link_with_sidecar(
    backup: &OsDisk,
    target: &OsDisk,
    file: &SegmentFile<OsFile>,
    name: FileName,
) -> io::Result<()> {
    link_or_copy(backup, target, name)?;
    if file.sidecar_index.is_some() {
        link_or_copy(backup, target, FileName::Sidecar(file.segment.id))?;
    }
    Ok(())
}

fn link_or_copy(backup: &OsDisk, target: &OsDisk, name: FileName) -> io::Result<()> {
    let from = backup.path().join(name.to_string());
    let to = target.path().join(name.to_string());
    if fs::hard_link(&from, &to).is_ok() {
        return Ok(());
    }
    // Not every file system has hard links.
    fs::copy(&from, &to)?;
    File::open(&to)?.sync_data()
}

/// Copies the last segment up to `end`. The log continues in it, so its whole length is allocated.
fn copy_last_segment(backup: &OsDisk, target: &OsDisk, end: &TailPosition) -> io::Result<()> {
    let name = end.file_name();
    let source = File::open(backup.path().join(&name))?;
    target.create(&name)?.allocate(source.metadata()?.len())?;
    let mut copy = File::options()
        .write(true)
        .open(target.path().join(&name))?;
    io::copy(&mut source.take(end.offset), &mut copy)?;
    copy.sync_data()
}

fn write_format(disk: &OsDisk) -> io::Result<()> {
    let text = format_file_content(FORMAT_WITHOUT_INVENTORY);
    write_atomic(disk, FORMAT, &[text.as_bytes()])
}
