//! The file that says that a folder is a backup, and how far it is whole.
//!
//! Invariant: it is the first file of its folder, and says only what is durable.

use std::io;

use super::BackupError;
use crate::disk::{Disk, read_all};
use crate::folder::write_whole;

/// A folder with a file of this name is a backup, or is being restored to: no data folder.
pub const MANIFEST: &str = "backup-manifest";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    /// Checkpoints, cold files and segments.
    pub(super) files: usize,
    /// Number of the last batch; what lies behind it was still being written.
    pub(super) batch: u64,
}

impl Manifest {
    /// Takes an empty folder, and marks it as unfinished.
    pub(super) fn begin<D: Disk>(disk: &D) -> Result<(), BackupError> {
        let counts = |name: &String| name != "lost+found" && !name.starts_with('.');
        match disk.list()?.into_iter().find(counts) {
            Some(name) => Err(BackupError::NotEmpty(name)),
            None => Ok(write_whole(disk, MANIFEST, &[b"unfinished\n"])?),
        }
    }

    pub(super) fn write<D: Disk>(self, disk: &D) -> io::Result<()> {
        let text = format!(
            "menzil backup 1\nfiles {}\nbatch {}\n",
            self.files, self.batch
        );
        write_whole(disk, MANIFEST, &[text.as_bytes()])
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
            files: files.parse().ok()?,
            batch: batch.parse().ok()?,
        })
    }
}
