//! The reasons why a history is not removed.

use std::fmt;

use crate::error::Error;

/// Its text continues the phrase "backup ID was not removed: ".
#[derive(Debug)]
pub enum RemovalError {
    NotFound,
    /// The ID is that of one member of this cluster.
    Member {
        cluster: String,
    },
    /// A restore takes this history, or there is no other.
    Default,
    /// Only this history records that another one was replaced.
    ChangesDefault,
    /// The history may have writes that no other has. The field describes it.
    UniqueWrites(String),
    /// The history has another key or format, and ends after the one that would remain.
    UnreadableAndNewer {
        successor: String,
    },
    StillWritten {
        idle_seconds: u64,
    },
    Unverified {
        successor: String,
        error: Error,
    },
    Failed(Error),
}

impl fmt::Display for RemovalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound => f.write_str("the store has no such backup"),
            Self::Member { cluster } => write!(
                f,
                "it belongs to cluster {cluster}, whose backups are removed together under that ID"
            ),
            Self::Default => f.write_str("it is the backup that a restore takes"),
            Self::ChangesDefault => f.write_str(
                "a restore would then choose differently. First remove the backups that it has replaced",
            ),
            Self::UniqueWrites(description) => {
                write!(f, "it may have writes that no other backup has.\n{description}")
            }
            Self::UnreadableAndNewer { successor } => write!(
                f,
                "it cannot be read and is newer than backup {successor}, so it may be the current \
                 backup. Use the key file and the release of the current server. If that server \
                 writes backup {successor}, run `menzil ctl start_full_backup` on it and try again"
            ),
            Self::StillWritten { idle_seconds } => write!(
                f,
                "a server is still writing to it. Stop that server, and try again after \
                 {idle_seconds} seconds"
            ),
            Self::Unverified { successor, error } => write!(
                f,
                "backup {successor} cannot be restored without it: {error}. Run `menzil ctl \
                 start_full_backup` on that backup's server, and try again once it is complete"
            ),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for RemovalError {}

impl From<Error> for RemovalError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}
