//! Completes and restores a backup directory that was downloaded.
//!
//! The download has verified every byte and knows where the log ends, so nothing is scanned. Bytes
//! after that end may be incomplete, and are never restored.

use std::fs::{self, File};
use std::io::{self, Read as _};

use super::BackupError;
use super::manifest::Manifest;
use super::restore::finish;
use super::tail::Mark;
use crate::disk::os::OsDisk;
use crate::disk::{Disk, DiskFile};
use crate::format::checkpoint_file;
use crate::format::names::{FORMAT, FileName, write_atomic};
use crate::format::version::{FORMAT_WITHOUT_INVENTORY, format_file_content};
use crate::recovery::listing::list_files;

/// Makes downloaded files a backup that ends at `end`.
pub fn seal(backup: &OsDisk, end: &Mark) -> Result<(), BackupError> {
    write_format(backup)?;
    let listing = list_files(backup)?;
    let segments = listing.used.iter().filter(|one| one.number <= end.batch);
    let manifest = Manifest {
        files: listing.checkpoints.newest.len() + listing.cold.len() + segments.count(),
        batch: end.batch,
    };
    Ok(manifest.write(backup)?)
}

/// As [`super::restore_with`] to the end of a sealed backup. Files that no server changes are linked
/// rather than copied, so delete the backup before a server reuses them.
pub fn restore_whole(
    backup: &OsDisk,
    target: &OsDisk,
    end: &Mark,
    complete: &mut dyn FnMut() -> io::Result<()>,
) -> Result<(), BackupError> {
    let listing = list_files(backup)?;
    if !listing.checkpoints.damaged.is_empty() {
        return Err(BackupError::Incomplete);
    }
    Manifest::mark_backup_unfinished(target)?;
    write_format(target)?;
    let link = |name: FileName| {
        let [from, to] = [backup, target].map(|disk| disk.path().join(name.to_string()));
        // Not every file system has hard links.
        fs::hard_link(&from, &to)
            .or_else(|_| fs::copy(&from, &to).and_then(|_| File::open(&to)?.sync_data()))
    };
    for (shard, index, payload) in &listing.checkpoints.newest {
        let [first, copy] = FileName::checkpoint_files(*shard, *index);
        link(first)?;
        checkpoint_file::write(target, copy, &[payload])?;
    }
    let cold = listing
        .cold
        .iter()
        .map(|one| (one, FileName::Cold(one.segment.id)));
    let sealed = listing
        .used
        .iter()
        .filter(|one| one.number <= end.batch && one.segment.id != end.segment);
    for (file, name) in cold.chain(sealed.map(|one| (one, FileName::Segment(one.segment.id)))) {
        link(name)?;
        if file.contents.is_some() {
            link(FileName::Sidecar(file.segment.id))?;
        }
    }
    if end.batch > 0 {
        copy_last_segment(backup, target, end)?;
    }
    finish(target, complete)
}

/// The log continues in this segment, so all of it is allocated.
fn copy_last_segment(backup: &OsDisk, target: &OsDisk, end: &Mark) -> io::Result<()> {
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
