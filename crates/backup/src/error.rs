//! The error type of backups and restores.

use std::path::Path;
use std::{fmt, io};

use menzil_journal::backup::BackupError;

/// A failure of a backup or a restore. Its text contains no secrets.
#[derive(Clone, Debug)]
pub enum Error {
    /// An object is missing, truncated or altered. Other objects may still be of use.
    Damaged { key: String, what: &'static str },
    /// A backup needs another key or release, or has no base (full copy). Other backups may still
    /// be of use.
    Unreadable(String),
    /// The backup does not cover the restore point.
    PointNotCovered,
    /// The upload cannot continue from its position, because the journal has discarded data that
    /// was not uploaded, or the store has changed unexpectedly. A cancelled job also returns this.
    CannotResume,
    /// Any other failure, such as an I/O error or an unavailable store.
    Other(String),
}

impl Error {
    /// Returns a function for `map_err` that adds `path` to an error.
    pub(crate) fn with_path<E: fmt::Display>(path: &Path) -> impl Fn(E) -> Self {
        move |error| Self::Other(format!("{}: {error}", path.display()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Damaged { key, what } => write!(f, "object {key} {what}"),
            Self::PointNotCovered => {
                f.write_str("the restore point is outside the range of the backup")
            }
            Self::CannotResume => f.write_str(
                "the journal reclaimed segments that were not uploaded yet, or received a snapshot",
            ),
            Self::Unreadable(text) | Self::Other(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Error {}

impl From<menzil_objects::Error> for Error {
    fn from(error: menzil_objects::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        if matches!(error, BackupError::Overtaken) {
            return Self::CannotResume;
        }
        Self::Other(error.to_string())
    }
}
