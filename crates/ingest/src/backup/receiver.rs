//! Writes the collections of documents in a backup stream to the backup directory. The file names
//! are fixed, so a server cannot choose where the client writes.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::frame::Frame;
use super::{DOCUMENTS, INDEXES, RULES};
use crate::sqlite_directory;

/// The client's side of one backup.
pub struct Receiver {
    directory: PathBuf,
    documents: Option<File>,
    bytes: u64,
    is_postgres: bool,
    damage: Vec<String>,
}

impl Receiver {
    /// Returns a receiver for a backup directory. No file is created unless the server sends
    /// collections, which release 0.1.0 does not.
    pub fn new(backup: &Path) -> Self {
        Self {
            directory: sqlite_directory(backup),
            documents: None,
            bytes: 0,
            is_postgres: false,
            damage: Vec::new(),
        }
    }

    /// Stores the collections' frames at the start of `stream`, and returns the rest of the stream.
    /// The server sends the journal in increments, called rounds, and these frames can precede each
    /// round.
    pub fn round<'a, R: Read>(&mut self, stream: &'a mut R) -> io::Result<impl Read + use<'a, R>> {
        Frame::read_leading(stream, &mut |frame| self.write(frame))
    }

    /// The size of the documents that were copied.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the server keeps its collections in PostgreSQL.
    pub fn is_postgres(&self) -> bool {
        self.is_postgres
    }

    /// Describes the server's files that were missing or damaged.
    #[doc(hidden)]
    pub fn damage(&self) -> &[String] {
        &self.damage
    }

    fn write(&mut self, frame: &Frame) -> io::Result<()> {
        let documents = if let Some(file) = &mut self.documents {
            file
        } else {
            create_directory(&self.directory)?;
            self.documents
                .insert(create_private_file(&self.directory.join(DOCUMENTS))?)
        };
        let bytes = frame.encode()?;
        match frame {
            Frame::Indexes(_) => return self.replace_file(INDEXES, &bytes),
            Frame::Rules(_) => return self.replace_file(RULES, &bytes),
            Frame::Rows(_) | Frame::Series(_) | Frame::Snapshot(_) | Frame::End { .. } => {}
        }

        documents.write_all(&bytes)?;
        self.bytes += bytes.len() as u64;
        if let Frame::End {
            is_sqlite, damage, ..
        } = frame
        {
            self.damage.clone_from(damage);
            self.is_postgres = !is_sqlite;
            documents.sync_data()?;
            sync_directory(&self.directory)?;
        }
        Ok(())
    }

    /// Replaces a file of the directory atomically and durably.
    fn replace_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.directory.join(name).with_extension("tmp");
        let mut file = create_private_file(&temporary)?;
        file.write_all(bytes)?;
        file.sync_data()?;
        fs::rename(temporary, self.directory.join(name))?;
        sync_directory(&self.directory)
    }
}

/// Creates a directory that only its owner can access. The parent directory is not synced here,
/// because the journal does that before it changes the backup's manifest.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

pub(super) fn create_private_file(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
