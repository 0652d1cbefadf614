//! The errors of replicas and snapshots.

use std::{fmt, io};

use menzil_journal::{CheckpointError, ReadError, StorageError};
use menzil_model::fact::FactError;

use crate::group::GroupId;

const REJOIN: &str = "remove this node from the cluster, and join again with an empty directory";

/// Why a replica cannot be loaded or cannot continue. A running node must stop.
#[derive(Debug)]
pub enum ReplicaError {
    /// Another error, with the group in which it occurred.
    InGroup(GroupId, Box<Self>),
    UnknownRecord {
        tag: u8,
    },
    TruncatedRecord,
    DamagedRecord,
    RecordWithoutReplica,
    LogRecordInCheckpoint,
    MalformedEntry {
        index: u64,
    },
    WrongFactCount {
        index: u64,
    },
    /// A new entry does not continue the log.
    Gap(LogGap),
    /// An entry that was read from the journal does not continue the log.
    StoredGap(LogGap),
    IncompleteLog,
    /// The entries that this node must apply next cannot be read, for this reason.
    UnreadableLog(String),
    /// This node lacks entries that it has acknowledged.
    OlderCopy,
    /// The leader lacks entries that this node has committed.
    RolledBack,
    WriteCheckpoint(CheckpointError),
    ReadCheckpoint(io::Error),
    ReadRecord(ReadError),
    Fact(FactError),
    Storage(StorageError),
    Raft(raft::Error),
}

impl fmt::Display for ReplicaError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InGroup(group, error) => write!(f, "replica of group {}: {error}", group.0),
            Self::UnknownRecord { tag } => write!(
                f,
                "unknown replication record {tag}: start a newer Menzil on this data directory"
            ),
            Self::TruncatedRecord => f.write_str("a replication record is truncated"),
            Self::DamagedRecord => write!(f, "a record of the replicated log is damaged: {REJOIN}"),
            Self::RecordWithoutReplica => write!(f, "the record belongs to no replica: {REJOIN}"),
            Self::LogRecordInCheckpoint => {
                f.write_str("the checkpoint begins with a record of the log")
            }
            Self::MalformedEntry { index } => write!(f, "entry {index} is malformed"),
            Self::WrongFactCount { index } => {
                write!(f, "entry {index} does not have the facts that it names")
            }
            Self::Gap(gap) => gap.fmt(f),
            Self::StoredGap(gap) => write!(f, "{gap}: {REJOIN}"),
            Self::IncompleteLog => write!(f, "the replicated log is incomplete: {REJOIN}"),
            Self::UnreadableLog(reason) => write!(f, "cannot read the log: {reason}"),
            Self::OlderCopy => f.write_str(
                "the data directory lacks entries that this node has acknowledged, so it is an \
                 older copy: remove the node from the cluster, and join with an empty directory",
            ),
            Self::RolledBack => f.write_str(
                "the cluster's history was rolled back: the leader lacks entries that this node \
                 has committed, because a member was started from an older copy of its data \
                 directory. Confirmed messages may now exist only in this node's directory, so \
                 keep it; `menzil cluster recover` makes it readable as a separate cluster. To \
                 continue with the leader's history, join again with an empty directory",
            ),
            Self::WriteCheckpoint(error) => write!(f, "cannot write a checkpoint: {error}"),
            Self::ReadCheckpoint(error) => error.fmt(f),
            Self::ReadRecord(error) => error.fmt(f),
            Self::Fact(error) => error.fmt(f),
            Self::Storage(error) => error.fmt(f),
            Self::Raft(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReplicaError {}

impl ReplicaError {
    pub(crate) fn in_group(self, group: GroupId) -> Self {
        Self::InGroup(group, Box::new(self))
    }
}

/// An entry that does not follow the last fact of the entry before it.
#[derive(Debug)]
pub struct LogGap {
    pub(crate) index: u64,
    pub(crate) first_fact: u64,
}

impl fmt::Display for LogGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { index, first_fact } = self;
        write!(
            f,
            "entry {index}, from fact {first_fact}, does not continue the log"
        )
    }
}

/// Why a snapshot cannot be sent or received. Only that transfer ends.
#[derive(Debug)]
pub enum SnapshotError {
    NoCheckpoint,
    ReplicaGone,
    DamagedRecord {
        fact: u64,
    },
    Malformed,
    MissingRecords,
    /// The state in the checkpoint cannot be decoded.
    State(ReplicaError),
    WriteCheckpoint(CheckpointError),
    Io(io::Error),
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCheckpoint => f.write_str("the replica has no checkpoint yet"),
            Self::ReplicaGone => f.write_str("this node no longer has the replica"),
            Self::DamagedRecord { fact } => {
                write!(f, "record {fact} is damaged, and no replica has sent it")
            }
            Self::Malformed => f.write_str("the snapshot is malformed"),
            Self::MissingRecords => f.write_str("the snapshot lacks records that its queues need"),
            Self::State(error) => error.fmt(f),
            Self::WriteCheckpoint(error) => error.fmt(f),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for SnapshotError {}

impl From<ReplicaError> for SnapshotError {
    fn from(error: ReplicaError) -> Self {
        Self::State(error)
    }
}
