//! A copy of a journal that is in use, and a data folder made of such a copy.
//!
//! Lacks a way between the two sides, and any idea of payloads. Invariant: a backup is the
//! checkpoints of one moment, the files that were there at that moment, and every batch since; so
//! wherever it is cut behind its checkpoints, it is what a crash might have left.
//!
//! ```text
//! Journal::backup → Sender ── pieces ──► Receiver → backup folder ── restore ──► data folder
//! ```

mod manifest;
mod piece;
mod pins;
mod receiver;
mod restore;
mod sender;
mod span;

use std::{fmt, io};

pub use manifest::MANIFEST;
pub(crate) use pins::Pins;
pub use receiver::Receiver;
pub use restore::{restore, restore_with};
pub use sender::{Next, Sender};
pub use span::{Span, Until, span};

use crate::error::OpenError;

/// Why there is no backup, or no data folder of it.
#[derive(Debug)]
#[non_exhaustive]
pub enum BackupError {
    /// The journal's disk is full, and took back segments that were not copied yet.
    Overtaken,
    /// The folder to write to has that file.
    NotEmpty(String),
    /// What came is no piece of a backup.
    Malformed,
    /// The folder is no backup, or one that was never finished.
    Unfinished,
    /// Files of the backup, or the end of its log, are missing.
    Incomplete,
    /// The backup cannot be cut there; that is what it spans.
    Outside(Span),
    /// Its files are not understood.
    Open(OpenError),
    /// The system refused, or the other side went away.
    Io(io::Error),
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overtaken => f.write_str(
                "the server's disk is full, so it reclaimed segments that were not yet copied",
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
