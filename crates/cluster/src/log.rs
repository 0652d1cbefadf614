//! A replica's Raft log, which is stored in the journal: one record for each fact, then a *trailer*
//! record with the entry's metadata.
//!
//! Memory holds the metadata of every entry that is kept, and the data of the newest ones. Three
//! kinds of index appear here. The *Raft index* numbers entries, the *fact index* numbers facts and
//! trailers identically on all replicas, and the *journal index* numbers this node's records.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use menzil_journal::{Disk, Journal, ReadError};
use menzil_model::wire::Reader;
use menzil_model::{Class, RecordIndex, ShardId};
use raft::eraftpb::{Entry, EntryType, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

use crate::entry::{EntryMetadata, facts, push_fact};
use crate::error::{LogGap, ReplicaError};
use crate::group::NodeId;
use crate::log_read::Reads;
use crate::offsets::Offsets;
use crate::record::Record;

/// The maximum number of entries in one message.
const ENTRIES_MAX: usize = 1024;
/// The maximum size of the cached entries. The newest entry stays cached regardless.
const CACHE_BYTES_MAX: u64 = 32 << 20;

/// The metadata of one entry, and its data while that is cached.
#[derive(Clone, Debug)]
pub(crate) struct LogEntry {
    pub(crate) term: u64,
    pub(crate) metadata: EntryMetadata,
    /// The journal index of its trailer.
    pub(crate) trailer_record: u64,
    pub(crate) bytes: u64,
    /// The total bytes that the journal had written before this entry, which measures its age.
    pub(crate) journal_bytes_before: u64,
    pub(crate) data: Option<Bytes>,
}

/// The entries that are kept.
#[derive(Debug)]
pub(crate) struct LogEntries {
    last_trimmed: EntryId,
    entries: VecDeque<LogEntry>,
    pub(crate) offsets: Offsets,
    /// No entry below this index has its data.
    cached_from: u64,
    cached_bytes: u64,
}

/// The fields that identify an entry. They are also kept for the last entry that was trimmed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryId {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The fact index of the entry's trailer.
    pub(crate) fact: u64,
    pub(crate) time_ms: u64,
}

/// The storage of one Raft instance.
pub(crate) struct Log<D: Disk> {
    pub(crate) journal: Arc<Journal<D>>,
    pub(crate) shard: ShardId,
    pub(crate) log_entries: LogEntries,
    /// The vote and membership with which Raft starts.
    pub(crate) initial_state: RaftState,
    /// Followers that need entries which are gone.
    pub(crate) snapshot_requests: RefCell<Vec<NodeId>>,
    pub(crate) reads: RefCell<Reads>,
}

impl LogEntry {
    /// The journal index of its first record.
    pub(crate) fn first_record(&self) -> u64 {
        self.trailer_record - self.metadata.fact_count
    }
}

impl LogEntries {
    /// Creates an empty log that continues after `point`.
    pub(crate) fn starting_after(point: &crate::entry::LogPoint, offsets: Offsets) -> Self {
        Self {
            last_trimmed: EntryId {
                index: point.index,
                term: point.term,
                fact: point.fact,
                time_ms: point.time_ms,
            },
            entries: VecDeque::new(),
            offsets,
            cached_from: point.index + 1,
            cached_bytes: 0,
        }
    }

    pub(crate) fn first_index(&self) -> u64 {
        self.last_trimmed.index + 1
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.last_trimmed.index + self.entries.len() as u64
    }

    pub(crate) fn get(&self, index: u64) -> Option<&LogEntry> {
        self.entries.get(self.position(index)?)
    }

    /// The entries from that index on.
    pub(crate) fn iter_from(&self, index: u64) -> impl Iterator<Item = &LogEntry> {
        let position = self.position(index).unwrap_or(0).min(self.entries.len());
        self.entries.range(position..)
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.first_index())?).ok()
    }

    /// Returns the ID of the entry at a Raft index, which may be the last trimmed entry.
    pub(crate) fn id_at(&self, index: u64) -> Option<EntryId> {
        if index == self.last_trimmed.index {
            return Some(self.last_trimmed);
        }
        self.get(index).map(|entry| EntryId {
            index,
            term: entry.term,
            fact: entry.metadata.last_fact(),
            time_ms: entry.metadata.time_ms,
        })
    }

    /// Adds an entry at `index`, and removes any existing entries at or after that index.
    pub(crate) fn push(&mut self, index: u64, entry: LogEntry) -> Result<(), LogGap> {
        let previous = self.id_at(index.saturating_sub(1));
        if previous.is_none_or(|previous| previous.fact + 1 != entry.metadata.first_fact) {
            return Err(LogGap {
                index,
                first_fact: entry.metadata.first_fact,
            });
        }
        while self.last_index() >= index {
            if let Some(superseded) = self.entries.pop_back()
                && superseded.data.is_some()
            {
                self.cached_bytes -= superseded.bytes;
            }
        }
        self.offsets
            .insert(entry.metadata.first_fact, entry.first_record());
        self.cached_from = self.cached_from.min(index);
        if entry.data.is_some() {
            self.cached_bytes += entry.bytes;
        }
        self.entries.push_back(entry);
        debug_assert_eq!(self.last_index(), index, "the log has a gap");
        Ok(())
    }

    /// Drops the cached data of the entries up to `through`, and then of the oldest remaining
    /// entries until the cache fits in [`CACHE_BYTES_MAX`].
    pub(crate) fn evict(&mut self, through: u64) {
        self.drop_data(through);
        while self.cached_bytes > CACHE_BYTES_MAX && self.cached_from < self.last_index() {
            self.drop_data(self.cached_from);
        }
    }

    pub(crate) fn drop_data(&mut self, through: u64) {
        while self.cached_from <= through.min(self.last_index()) {
            let position = self.position(self.cached_from);
            if let Some(entry) = position.and_then(|position| self.entries.get_mut(position))
                && entry.data.is_some()
            {
                entry.data = None;
                self.cached_bytes -= entry.bytes;
            }
            self.cached_from += 1;
        }
        debug_assert!(
            self.cached_from <= self.last_index() || self.cached_bytes == 0,
            "bytes are counted for an empty cache"
        );
    }

    /// Forgets the entries up to that index.
    pub(crate) fn trim(&mut self, through: u64) {
        if let Some(position) = self.position(through)
            && let Some(last_trimmed) = self.id_at(through)
        {
            self.drop_data(through);
            self.entries.drain(..=position);
            self.entries.shrink_to(2 * self.entries.len());
            self.last_trimmed = last_trimmed;
        }
    }

    /// The last entry that was appended before the journal had written that many bytes.
    pub(crate) fn last_written_before(&self, journal_bytes_written: u64) -> u64 {
        self.last_trimmed.index
            + self
                .entries
                .partition_point(|entry| entry.journal_bytes_before < journal_bytes_written)
                as u64
    }
}

impl<D: Disk> Log<D> {
    /// Appends an entry to the journal. `commit` is Raft's commit index.
    pub(crate) fn append(
        &mut self,
        entry: Entry,
        commit: u64,
        journal_bytes_written: u64,
    ) -> Result<(), ReplicaError> {
        let index = entry.index;
        let term = entry.term;
        let metadata = self.metadata_of(&entry)?;
        if facts(&entry.data).count() as u64 != metadata.fact_count {
            return Err(ReplicaError::WrongFactCount { index });
        }
        self.reserve_space_if_large(&entry.data);

        let trailer = Record::Trailer {
            index,
            term,
            commit: commit.min(index),
            metadata: metadata.clone(),
        };
        // The facts request no sync of their own, because the trailer's sync covers them. No record
        // gets references before the entry is committed.
        let mut batch = self.journal.batch();
        for fact in facts(&entry.data) {
            batch.append_lazy(self.shard, Class::Message, |out| {
                out.extend_from_slice(fact);
            });
        }
        let trailer = batch.append(self.shard, Class::Topology, 0, |out| trailer.encode(out));
        drop(batch);

        let log_entry = LogEntry {
            term,
            metadata,
            trailer_record: trailer.index,
            bytes: entry.data.len() as u64,
            journal_bytes_before: journal_bytes_written,
            data: Some(entry.data),
        };
        self.log_entries
            .push(index, log_entry)
            .map_err(ReplicaError::Gap)
    }

    fn reserve_space_if_large(&self, data: &[u8]) {
        if self.journal.is_longer_than_segment(data.len() as u64) {
            for fact in facts(data) {
                // If the space cannot be allocated now, the journal's writer waits for it.
                self.journal
                    .make_room_for_record(self.shard, fact.len() as u64);
            }
        }
    }

    fn metadata_of(&self, entry: &Entry) -> Result<EntryMetadata, ReplicaError> {
        let metadata = if entry.context.is_empty() {
            // This is the empty entry that Raft appends for a new leader.
            self.log_entries
                .id_at(entry.index - 1)
                .map(|previous| EntryMetadata {
                    first_fact: previous.fact + 1,
                    fact_count: 0,
                    time_ms: previous.time_ms,
                    ends_batch: true,
                    members: None,
                })
        } else {
            EntryMetadata::decode(&mut Reader::new(&entry.context)).ok()
        };
        metadata.ok_or(ReplicaError::MalformedEntry { index: entry.index })
    }

    /// Returns the data of `entries`, which begin at the index `first`, up to the first entry that
    /// is not in memory. If the result is empty, a [`crate::LogRead`] is requested.
    pub(crate) fn cached_data(&self, first: u64, entries: &[&LogEntry]) -> Vec<Bytes> {
        let mut reads = self.reads.borrow_mut();
        let data_in_memory = |entry: &&LogEntry| {
            entry
                .data
                .as_ref()
                .or_else(|| reads.loaded.get(&entry.trailer_record))
                .cloned()
        };
        let data: Vec<Bytes> = entries.iter().map_while(data_in_memory).collect();
        let needs_read = data.is_empty() && !entries.is_empty();
        if needs_read && !reads.is_running {
            let uncached = entries
                .iter()
                .copied()
                .take_while(|entry| entry.data.is_none());
            reads.requested.insert(first, uncached.cloned().collect());
        }
        data
    }

    /// Returns as many entries from `first` to `last` as fit in `bytes_max`. The first entry is
    /// included whatever its size.
    pub(crate) fn limited_range(&self, first: u64, last: u64, bytes_max: u64) -> Vec<&LogEntry> {
        let mut bytes = 0;
        let entries = (first..=last)
            .zip(self.log_entries.iter_from(first))
            .take(ENTRIES_MAX);
        entries
            .take_while(|(index, entry)| {
                bytes += entry.bytes;
                *index == first || bytes <= bytes_max
            })
            .map(|(_, entry)| entry)
            .collect()
    }
}

/// Reads the data of entries from the journal.
pub(crate) fn read_entries<D: Disk>(
    journal: &Journal<D>,
    shard: ShardId,
    entries: &[&LogEntry],
) -> Result<Vec<Bytes>, ReadError> {
    let records = entries
        .iter()
        .flat_map(|entry| entry.first_record()..entry.trailer_record);
    let mut payloads = journal
        .payloads(shard, records.map(RecordIndex))
        .into_iter();
    let mut entry_data = Vec::with_capacity(entries.len());
    for entry in entries {
        let mut data = Vec::with_capacity(usize::try_from(entry.bytes).unwrap_or_default());
        for (_, fact) in (0..entry.metadata.fact_count).zip(&mut payloads) {
            let fact = fact?;
            push_fact(&mut data, |out| out.extend_from_slice(&fact));
        }
        entry_data.push(Bytes::from(data));
    }
    Ok(entry_data)
}

/// Builds an entry for the Raft library. A change of membership is stored in the metadata and has
/// empty data, so that the library parses no protobuf from the network.
pub(crate) fn raft_entry(metadata: &EntryMetadata, data: Bytes) -> Entry {
    let mut context = Vec::new();
    metadata.encode(&mut context);
    Entry {
        entry_type: entry_type(metadata),
        context: context.into(),
        data,
        ..Entry::default()
    }
}

fn entry_type(metadata: &EntryMetadata) -> EntryType {
    match metadata.members {
        Some(_) => EntryType::EntryConfChange,
        None => EntryType::EntryNormal,
    }
}

impl<D: Disk> raft::Storage for Log<D> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_state.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.log_entries.first_index() {
            return Err(StorageError::Compacted.into());
        }
        if !context.can_async() {
            // Raft allows an asynchronous answer only when it fetches entries to send them. In all
            // other requests it looks only at the entries' types, so their data is omitted.
            let mut entries = (low..high)
                .zip(self.log_entries.iter_from(low))
                .map(|(index, entry)| Entry {
                    index,
                    term: entry.term,
                    entry_type: entry_type(&entry.metadata),
                    ..Entry::default()
                })
                .collect();
            raft::util::limit_size(&mut entries, max_size.into());
            return Ok(entries);
        }

        let entries = self.limited_range(low, high - 1, max_size.into().unwrap_or(u64::MAX));
        let data = self.cached_data(low, &entries);
        if data.is_empty() {
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        let entries = (low..)
            .zip(entries)
            .zip(data)
            .map(|((index, entry), data)| Entry {
                index,
                term: entry.term,
                ..raft_entry(&entry.metadata, data)
            });
        Ok(entries.collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.log_entries.id_at(index) {
            Some(entry) => Ok(entry.term),
            None if index < self.log_entries.first_index() => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log_entries.first_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log_entries.last_index())
    }

    /// Records that a follower needs a snapshot. Snapshots are sent outside the Raft library, which
    /// learns of the follower's progress from its next response.
    fn snapshot(&self, _: u64, to: u64) -> raft::Result<Snapshot> {
        self.snapshot_requests.borrow_mut().push(to);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
