//! The manifest file, which marks a directory as a backup and records how much of it is complete.
//!
//! Invariant: the manifest is the first file written, and it describes only durable data.

use std::io;

use super::BackupError;
use crate::disk::{Disk, read_all};
use crate::format::names::{MANIFEST, write_atomic};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    /// The total number of checkpoints, cold files and segments.
    pub(super) file_count: usize,
    /// The number of the last complete batch. Later data may be partly written.
    pub(super) last_batch: u64,
}

impl Manifest {
    /// Checks that the directory is empty, and marks it as an unfinished backup.
    pub(super) fn mark_backup_unfinished<D: Disk>(disk: &D) -> Result<(), BackupError> {
        let is_content = |name: &String| name != "lost+found" && !name.starts_with('.');
        match disk.list()?.into_iter().find(is_content) {
            Some(name) => Err(BackupError::NotEmpty(name)),
            None => Ok(write_atomic(disk, MANIFEST, &[b"unfinished\n"])?),
        }
    }

    pub(super) fn write<D: Disk>(self, disk: &D) -> io::Result<()> {
        let text = format!(
            "menzil backup 1\nfiles {}\nbatch {}\n",
            self.file_count, self.last_batch
        );
        write_atomic(disk, MANIFEST, &[text.as_bytes()])
    }

    pub(super) fn read<D: Disk>(disk: &D) -> Result<Self, BackupError> {
        let bytes = match disk.open(MANIFEST) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            file => read_all(&file?)?,
        };
        Self::parse(&String::from_utf8_lossy(&bytes)).ok_or(BackupError::Unfinished)
    }

    fn parse(text: &str) -> Option<Self> {
        let numbers = text
            .strip_prefix("menzil backup 1\nfiles ")?
            .strip_suffix('\n')?;
        let (files, batch) = numbers.split_once("\nbatch ")?;
        Some(Self {
            file_count: files.parse().ok()?,
            last_batch: batch.parse().ok()?,
        })
    }
}
