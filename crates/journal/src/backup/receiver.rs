//! The receiving side of a backup, which writes the backup directory.
//!
//! Invariant: after any interruption, the backup can be restored to the end of the last complete
//! round (incremental transfer).

use std::io::{self, Read};

use super::BackupError;
use super::chunk::{Chunk, FINISHED};
use super::manifest::Manifest;
use crate::disk::{Disk, DiskFile};
use crate::format::names::FORMAT;

/// Writes the output of a [`Sender`](super::Sender) to a backup directory.
#[derive(Debug)]
pub struct Receiver<'a, D: Disk> {
    disk: &'a D,
    /// The name and handle of the file being written.
    current_file: Option<(String, D::File)>,
    file_count: usize,
    is_finished: bool,
}

impl<'a, D: Disk> Receiver<'a, D> {
    /// Starts a backup in a directory, which must be empty.
    pub fn new(disk: &'a D) -> Result<Self, BackupError> {
        Manifest::mark_backup_unfinished(disk)?;
        Ok(Self {
            disk,
            current_file: None,
            file_count: 0,
            is_finished: false,
        })
    }

    /// Receives one round (incremental transfer) of the backup and makes it durable. Returns the
    /// number of file bytes received.
    pub fn round(&mut self, source: &mut dyn Read) -> Result<u64, BackupError> {
        let mut bytes = 0;
        let last_batch = loop {
            let chunk = Chunk::read(source)?;
            // A chunk without a name ends the round. Its length field says whether more rounds
            // follow, and its offset field holds the number of the last complete batch.
            if chunk.name.is_empty() {
                self.is_finished = chunk.length == FINISHED;
                break chunk.offset;
            }
            bytes += chunk.data.len() as u64;
            self.write_chunk(&chunk)?;
        };
        if bytes > 0 {
            self.sync_current_file()?;
            self.disk.sync_folder()?;
            Manifest {
                file_count: self.file_count,
                last_batch,
            }
            .write(self.disk)?;
        }
        Ok(bytes)
    }

    /// Whether the sender has announced the end of the backup.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    fn write_chunk(&mut self, chunk: &Chunk) -> Result<(), BackupError> {
        if chunk.offset == 0 {
            self.sync_current_file()?;
            let file = create_sparse_file(self.disk, &chunk.name, chunk.length)?;
            // The manifest counts only data files.
            if chunk.name != FORMAT {
                self.file_count += 1;
            }
            self.current_file = Some((chunk.name.clone(), file));
        }
        match &self.current_file {
            Some((name, file)) if *name == chunk.name => {
                Ok(file.write_at(&chunk.data, chunk.offset)?)
            }
            _ => Err(BackupError::Malformed),
        }
    }

    fn sync_current_file(&self) -> io::Result<()> {
        self.current_file
            .as_ref()
            .map_or(Ok(()), |(_, file)| file.sync_data())
    }
}

/// Creates a file of `length` zero bytes, sparse if the file system supports that.
fn create_sparse_file<D: Disk>(disk: &D, name: &str, length: u64) -> io::Result<D::File> {
    let file = disk.create(name)?;
    if let Some(last) = length.checked_sub(1) {
        file.write_at(&[0], last)?;
    }
    Ok(file)
}
