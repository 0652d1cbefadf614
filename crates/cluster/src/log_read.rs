//! Reads entries that are no longer in memory, outside the engine, so that a slow disk delays no
//! ping or heartbeat.
//!
//! Invariant: a replica runs one read at a time. For each member, the read covers at most the
//! entries that fit in one Raft message.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_journal::{Disk, Journal};
use menzil_model::ShardId;

use crate::group::GroupId;
use crate::log::{LogEntry, read_entries};

/// Ranges of consecutive entries, by the Raft index of the first.
pub(crate) type EntryRanges = BTreeMap<u64, Vec<LogEntry>>;

/// The entries that a replica waits for.
pub struct LogRead {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    pub(crate) ranges: EntryRanges,
}

/// The result of a [`LogRead`], for [`crate::Engine::finish_read`].
pub struct LogData {
    pub(crate) group: GroupId,
    pub(crate) shard: ShardId,
    /// The data of each entry, by the journal index of its trailer, which no later entry reuses.
    pub(crate) entries: BTreeMap<u64, Bytes>,
    pub(crate) failures: Vec<ReadFailure>,
}

/// A range of entries that cannot be read.
pub(crate) struct ReadFailure {
    /// The Raft index of the range's first entry.
    pub(crate) index: u64,
    /// The journal index of that entry's trailer.
    pub(crate) record: u64,
    pub(crate) error: String,
}

/// A replica's reads.
#[derive(Default)]
pub(crate) struct Reads {
    pub(crate) requested: EntryRanges,
    pub(crate) is_running: bool,
    /// The data from the last read; see [`LogData::entries`]. It is dropped at the end of the next
    /// [`crate::Engine::process_pending`].
    pub(crate) loaded: BTreeMap<u64, Bytes>,
}

impl LogRead {
    /// Reads the entries from the journal. This blocks the thread.
    pub fn run<D: Disk>(self, journal: &Journal<D>) -> LogData {
        let mut entries = BTreeMap::new();
        let mut failures = Vec::new();
        for (index, range) in self.ranges {
            let mut records = range.iter().map(|entry| entry.trailer_record);
            match read_entries(journal, self.shard, &Vec::from_iter(&range)) {
                Ok(data) => entries.extend(records.zip(data)),
                Err(error) => {
                    if let Some(record) = records.next() {
                        failures.push(ReadFailure {
                            index,
                            record,
                            error: error.to_string(),
                        });
                    }
                }
            }
        }
        LogData {
            group: self.group,
            shard: self.shard,
            entries,
            failures,
        }
    }
}
