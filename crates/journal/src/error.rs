//! The errors of writing, opening and reading a journal.
//!
//! A *topology record* stores definitions, such as those of queues, exchanges and bindings.

use std::fmt;
use std::io;
use std::sync::Arc;

use menzil_model::{Position, ShardId};

use crate::format::names::FileName;

/// A permanent failure of the journal: nothing more will be committed, and the node stops.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StorageError {
    /// Writing into a prepared segment failed.
    Write {
        /// Number in the segment's file name.
        segment: u64,
        /// The offset at which the batch was being written.
        offset: u64,
        /// The operating system's error.
        error: Arc<io::Error>,
    },
    /// Syncing a segment failed. The batch may or may not be on disk, and was not reported as
    /// committed.
    Sync {
        /// Number in the segment's file name.
        segment: u64,
        /// The operating system's error.
        error: Arc<io::Error>,
    },
    /// A file operation, such as preparing or recycling a segment, failed for a reason other than
    /// lack of space.
    Folder {
        /// The operation that failed.
        what: &'static str,
        /// The operating system's error.
        error: Arc<io::Error>,
    },
    /// The disk is full, and the space reserved for that case is used up too.
    Full,
    /// The `encode` callback of an append truncated other records in the buffer, which is a bug in
    /// the caller.
    Encoder,
    /// The journal was closed.
    Closed,
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write {
                segment,
                offset,
                error,
            } => {
                write!(
                    f,
                    "writing segment {segment} at byte {offset} failed: {error}"
                )
            }
            Self::Sync { segment, error } => {
                write!(f, "syncing segment {segment} failed: {error}")
            }
            Self::Folder { what, error } => write!(f, "{what} failed: {error}"),
            Self::Full => f.write_str("the disk is full and the journal's reserve is used up"),
            Self::Encoder => f.write_str("an encoder damaged the pending records"),
            Self::Closed => f.write_str("the journal is closed"),
        }
    }
}

impl std::error::Error for StorageError {}

/// The reason why a data directory could not be opened. The directory is unchanged, unless the
/// error came from writing to it.
#[derive(Debug)]
#[non_exhaustive]
pub enum OpenError {
    /// Another journal holds the directory's lock.
    Locked,
    /// The directory was written by a newer release.
    NewerFormat {
        /// The format version of the directory.
        found: u64,
        /// The newest format version that this release reads.
        known: u64,
    },
    /// The `format` file is missing although journal files exist, or its content is invalid.
    Format {
        /// A description of the problem.
        what: String,
    },
    /// A topology record is damaged or lost.
    CorruptTopology {
        /// The position of the record, if known.
        position: Option<Position>,
        /// Number in the segment's file name.
        segment: u64,
        /// The offset in the segment.
        offset: u64,
        /// A description of the damage.
        what: String,
    },
    /// Required files are missing or unreadable.
    Files {
        /// One line for each file, including its name.
        problems: Vec<String>,
    },
    /// The sequence of records in the log is inconsistent.
    Corrupt {
        /// Number in the segment's file name.
        segment: u64,
        /// The offset in the segment.
        offset: u64,
        /// A description of the inconsistency.
        what: String,
    },
    /// Records are missing, and neither a checkpoint nor damage accounts for them: a file was
    /// deleted or truncated. A repair cannot recover them.
    Incomplete {
        /// The shard of the missing records.
        shard: ShardId,
        /// The first missing index.
        first: u64,
        /// The last missing index.
        last: u64,
        /// The number of the segment that has the shard's next record.
        segment: u64,
    },
    /// The log continued after the last segment found, but the later segments are missing: files
    /// were deleted, or the directory is an incomplete copy.
    EndMissing {
        /// The number of the last segment found.
        segment: u64,
    },
    /// The newest checkpoint of a shard has no intact copy, and the log cannot replace it.
    CorruptCheckpoint {
        /// The shard that the checkpoint belongs to.
        shard: ShardId,
        /// The last record that the checkpoint covered.
        index: u64,
        /// The name of the checkpoint file.
        name: String,
    },
    /// The caller's [`Replay`](crate::Replay) returned an error.
    Replay {
        /// The position of the record, or `None` for a checkpoint.
        position: Option<Position>,
        /// The error message.
        message: String,
    },
    /// There is no space for the first segment.
    Full,
    /// An I/O operation failed.
    Io {
        /// The operation or file that failed.
        what: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// The journal failed while it was being prepared for writing.
    Storage(StorageError),
}

impl OpenError {
    /// Returns a function for `map_err` that adds the name of the operation or file to an I/O
    /// error.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |error| Self::Io { what, error }
    }

    /// Returns the advice with which the error message ends, if it has any.
    #[doc(hidden)]
    pub fn advice(&self) -> Option<&'static str> {
        match self {
            Self::CorruptTopology { .. } | Self::Corrupt { .. } => Some(REPAIR_ADVICE),
            Self::Files { .. } | Self::Incomplete { .. } | Self::EndMissing { .. } => {
                Some(RESTORE_FILES_ADVICE)
            }
            Self::CorruptCheckpoint { .. } => Some(SALVAGE_ADVICE),
            Self::Locked
            | Self::NewerFormat { .. }
            | Self::Format { .. }
            | Self::Replay { .. }
            | Self::Full
            | Self::Io { .. }
            | Self::Storage(_) => None,
        }
    }

    /// Returns the error message without the advice at its end.
    pub(crate) fn message_without_advice(&self) -> String {
        let mut message = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_problem(&mut message);
        message
    }

    fn write_problem(&self, f: &mut dyn fmt::Write) -> fmt::Result {
        match self {
            Self::Locked => f.write_str("another process has this data directory open"),
            Self::NewerFormat { found, known } => write!(
                f,
                "the data directory has format {found}, but this release reads up to {known}"
            ),
            Self::Format { what } => write!(f, "not a Menzil data directory: {what}"),
            Self::CorruptTopology {
                position,
                segment,
                offset,
                what,
            } => {
                write!(f, "{}: topology record ", FileName::Segment(*segment))?;
                match position {
                    Some(position) => write!(f, "{position}")?,
                    None => f.write_str("(position unknown)")?,
                }
                write!(
                    f,
                    " in segment {segment} at byte {offset} is corrupt: {what}"
                )
            }
            Self::Files { problems } => {
                let listed = problems.get(..LISTED_PROBLEMS_MAX).unwrap_or(problems);
                f.write_str(&listed.join("; "))?;
                let omitted_count = problems.len() - listed.len();
                if omitted_count > 0 {
                    write!(
                        f,
                        "; `menzil journal verify DIR` lists {omitted_count} more"
                    )?;
                }
                Ok(())
            }
            Self::Corrupt {
                segment,
                offset,
                what,
            } => {
                let name = FileName::Segment(*segment);
                write!(f, "{name} is corrupt at byte {offset}: {what}")
            }
            Self::Incomplete {
                shard,
                first,
                last,
                segment,
            } => {
                write!(
                    f,
                    "records {first} to {last} of shard {shard} are missing: "
                )?;
                write!(f, "checkpoint-{shard}-* or ")?;
                let next = FileName::Segment(*segment);
                write!(f, "a segment before {next} is missing")
            }
            Self::EndMissing { segment } => write!(
                f,
                "the journal continued after segment {segment}, and the segment after {} is \
                 missing",
                FileName::Segment(*segment)
            ),
            Self::CorruptCheckpoint { shard, name, .. } => write!(
                f,
                "{name} is damaged, it has no intact copy, and the journal no longer has all \
                 records of shard {shard}"
            ),
            Self::Replay {
                position: Some(position),
                message,
            } => {
                write!(f, "record {position} cannot be replayed: {message}")
            }
            Self::Replay {
                position: None,
                message,
            } => {
                write!(f, "a checkpoint cannot be replayed: {message}")
            }
            Self::Full => f.write_str("no space for the first segment"),
            Self::Io { what, error } => write!(f, "{what}: {error}"),
            Self::Storage(error) => write!(f, "{error}"),
        }
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_problem(f)?;
        if let Some(advice) = self.advice() {
            write!(f, "; {advice}")?;
        }
        Ok(())
    }
}

impl std::error::Error for OpenError {}

impl From<StorageError> for OpenError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Full => Self::Full,
            error @ (StorageError::Write { .. }
            | StorageError::Sync { .. }
            | StorageError::Folder { .. }
            | StorageError::Encoder
            | StorageError::Closed) => Self::Storage(error),
        }
    }
}

/// The reason why a record could not be read.
#[derive(Debug)]
#[non_exhaustive]
pub enum ReadError {
    /// The record fails its checksum.
    Corrupt {
        /// The position of the record.
        position: Position,
        /// Number in the segment's file name.
        segment: u64,
        /// The offset of the record in the segment.
        offset: u64,
        /// The checksum in the record's header, or 0 if the header is damaged.
        expected: u32,
        /// The checksum of the bytes found.
        actual: u32,
    },
    /// The record does not exist: it has not been appended yet, or has been freed or dropped.
    Gone(Position),
    /// Reading the file failed.
    Io(io::Error),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Corrupt {
                position,
                segment,
                offset,
                expected,
                actual,
            } => write!(
                f,
                "record {position} in segment {segment} at byte {offset} is corrupt \
                 (checksum {actual:08x}, expected {expected:08x})"
            ),
            Self::Gone(position) => write!(f, "there is no record {position}"),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReadError {}

const REPAIR_ADVICE: &str = "run `menzil journal repair DIR` to quarantine it and report lost data";
const RESTORE_FILES_ADVICE: &str =
    "put the files back, or run `menzil journal repair DIR` to continue without them";
const SALVAGE_ADVICE: &str = "restore a backup, or run `menzil journal repair DIR` to keep the \
     other virtual hosts and export the messages that can still be read";
const LISTED_PROBLEMS_MAX: usize = 20;
