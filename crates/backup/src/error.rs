//! The error type of backups and restores.

use std::path::{Path, PathBuf};
use std::time::Duration;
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
    /// A restore would lose records, so it needs the option `--partial`.
    Incomplete(String),
    /// The store has no complete backup, but the log of backup `id` shows that its server had data.
    Unfinished { id: String, descent: String },
    /// Several backups have clients' writes, so a restore needs the option `--from`.
    Ambiguous(String),
    /// The server has no key, although its earlier backup or another one in the store is encrypted.
    EncryptionRemoved,
    /// The backup does not cover the restore point.
    PointNotCovered,
    /// The upload cannot continue from its position, because the journal has discarded data that
    /// was not uploaded, or the store has changed unexpectedly. A cancelled job also returns this.
    CannotResume,
    /// The backup's directory shares a file system with the data, which needs the remaining space.
    DataDiskShort,
    /// The backup's directory is not a mount point, although `file` records that it was one.
    Unmounted { directory: PathBuf, file: PathBuf },
    /// The store has refused a request, or has stayed unavailable while the request was retried.
    Store(menzil_objects::Error),
    /// Any other failure, such as an I/O error.
    Other(String),
}

impl Error {
    /// Whether the store was unavailable, so that the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Store(error) if error.kind == menzil_objects::ErrorKind::Unavailable)
    }

    /// Whether the store refuses an object because of its storage class, disk or KMS key, so that
    /// other objects may still be readable.
    pub(crate) fn is_object_refused(&self) -> bool {
        !self.is_temporary()
            && matches!(self, Self::Store(error) if error.is_object_unreadable || error.is_kms_failure)
    }

    /// Whether the store's permissions deny the download of an object.
    pub(crate) fn is_download_denied(&self) -> bool {
        !self.is_temporary() && matches!(self, Self::Store(error) if error.is_download_denied)
    }

    /// Whether an object is refused or denied. Unlike damage, an operator may be able to end that.
    pub(crate) fn is_object_inaccessible(&self) -> bool {
        self.is_object_refused() || self.is_download_denied()
    }

    /// Whether an object is damaged or inaccessible, so that a reader should try other copies.
    pub(crate) fn is_object_unusable(&self) -> bool {
        matches!(self, Self::Damaged { .. }) || self.is_object_inaccessible()
    }

    /// How long the store has asked its clients to wait, or zero.
    pub(crate) fn retry_after(&self) -> Duration {
        if let Self::Store(error) = self {
            error.retry_after
        } else {
            Duration::ZERO
        }
    }

    /// Returns a function for `map_err` that adds `path` to an error.
    pub(crate) fn with_path<E: fmt::Display>(path: &Path) -> impl Fn(E) -> Self {
        move |error| Self::Other(format!("{}: {error}", path.display()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Damaged { key, what } => write!(f, "object {key} {what}"),
            Self::DataDiskShort => f.write_str(
                "uploads are paused, because the backup shares a file system with the data \
                 directory and would raise the disk alarm; free some space, or move the backup",
            ),
            Self::Unmounted { directory, file } => write!(
                f,
                "{} is no longer mounted; mount it, or delete {} to use the directory as it is",
                directory.display(),
                file.display()
            ),
            Self::Store(error) => error.fmt(f),
            Self::Unfinished { id, descent } => write!(
                f,
                "there is no complete backup, and backup {id} ({descent}) cannot be restored: \
                 {id}/base/ has no manifest, because its first upload was not finished. If its \
                 data directory still exists, start the server on that"
            ),
            Self::PointNotCovered => {
                f.write_str("the restore point is outside the range of the backup")
            }
            Self::CannotResume => f.write_str(
                "the journal reclaimed segments that were not uploaded yet, or received a snapshot",
            ),
            Self::EncryptionRemoved => f.write_str(
                "nothing is uploaded, because earlier backups are encrypted and this server has \
                 no key: set backup_key_file, or set backup_allow_unencrypted=true to upload in \
                 plain text",
            ),
            Self::Unreadable(text)
            | Self::Ambiguous(text)
            | Self::Incomplete(text)
            | Self::Other(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Error {}

impl From<menzil_objects::Error> for Error {
    fn from(error: menzil_objects::Error) -> Self {
        Self::Store(error)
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
