//! Online backup of a journal, and restore into a data directory.
//!
//! The caller provides the transport between sender and receiver. Invariant: a backup consists of
//! the checkpoints of one moment, the files that existed at that moment, and every batch since.
//! Truncating it anywhere after its checkpoints therefore gives a state that a crash could have
//! left.
//!
//! ```text
//! Journal::backup → Sender ── chunks ──► Receiver → backup directory ── restore ──► data directory
//! ```
//!
//! A continuous backup, which is uploaded as the log grows, reads the same files through a
//! `BaseBackup` and a `LogTail`, and a download writes them into a backup directory.

mod chunk;
mod manifest;
mod receiver;
mod records;
mod restore;
mod sender;
mod span;
mod tail;
mod whole;

use std::{fmt, io};

pub use receiver::Receiver;
pub use restore::{restore, restore_with};
pub use sender::{Next, Sender};
pub use span::{Span, Until, span};

pub use crate::format::names::MANIFEST;

use crate::error::OpenError;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use self::{
    chunk::{Chunk, is_file_name},
    records::{RecordSplitter, SplitRecord},
    tail::{BaseBackup, Extent, LogTail, TailPosition, TailStep},
    whole::{finalize_download, restore_downloaded},
};

/// An error during a backup or a restore.
#[derive(Debug)]
#[non_exhaustive]
pub enum BackupError {
    /// The journal's disk is full or nearly full, so it reclaimed segments that were not copied yet.
    Overtaken,
    /// The target directory is not empty: it contains the named file.
    NotEmpty(String),
    /// The received bytes are not a valid backup chunk.
    Malformed,
    /// The directory is not a backup, or the backup was never finished.
    Unfinished,
    /// Files of the backup, or the end of its log, are missing.
    Incomplete,
    /// The restore point is outside the range that the backup covers.
    Outside(Span),
    /// The backup's files cannot be read as a journal.
    Open(OpenError),
    /// An I/O error occurred, or the peer disconnected.
    Io(io::Error),
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overtaken => f.write_str(
                "the server's disk is full or nearly full, so it reclaimed segments that were not \
                 yet copied: use a faster connection, or add disk space",
            ),
            Self::NotEmpty(name) => write!(
                f,
                "the directory is not empty (it contains {name:?}): use a new or empty directory"
            ),
            Self::Malformed => {
                f.write_str("the server's response is not a backup that this release can read")
            }
            Self::Unfinished => f.write_str(
                "not a backup, or an unfinished one; a copy of a data directory needs no restore: \
                 start the server on it",
            ),
            Self::Incomplete => f.write_str("backup files are missing, truncated or damaged"),
            Self::Outside(_) => f.write_str("the restore point is outside the range of the backup"),
            Self::Open(error) => error.fmt(f),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for BackupError {}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<OpenError> for BackupError {
    fn from(error: OpenError) -> Self {
        Self::Open(error)
    }
}
