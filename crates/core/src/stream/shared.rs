//! Stream entries that one reader has loaded or is loading, kept for the readers behind it. Readers
//! that are close to each other thus share one disk read and one copy.
//!
//! Invariant: an entry without a message has a disk read in progress, whose result reaches every
//! reader of its stream.

use std::collections::{BTreeMap, VecDeque};

use menzil_model::QueueId;
use menzil_model::fact::Origin;

use super::LoadedEntry;
use crate::queue::QueueItem;

/// The most entries that a shard keeps, so that freeing all of them takes about a millisecond.
const ENTRIES_MAX: usize = 16 << 10;

/// An entry is kept only if this many entries of its size would fit in the memory limit.
const FITTING_ENTRIES_MIN: u64 = 8;

/// A stream, and the offset after the last message of one of its entries.
type Key = (QueueId, u64);

/// The shared entries of all streams of a shard. Above the limits, the oldest are dropped.
#[derive(Debug, Default)]
pub(crate) struct SharedEntries {
    entries: BTreeMap<Key, SharedEntry>,
    /// The keys in the order of insertion, including those of entries that were released since.
    insertion_order: VecDeque<Key>,
    bytes: u64,
}

#[derive(Debug)]
pub(crate) struct SharedEntry {
    /// The entry's location in the journal. Defragmentation can rewrite entries under the same key,
    /// and the location distinguishes the old entry from the new one.
    origin: Origin,
    bytes: u64,
    /// The entry's message, or `None` while it is being read from disk.
    pub(crate) loaded: Option<LoadedEntry>,
}

impl SharedEntries {
    /// Whether `count` entries of the size of `item` would fit within the limits.
    pub(crate) fn could_hold(count: u64, item: &QueueItem, bytes_max: u64) -> bool {
        count <= ENTRIES_MAX as u64
            && count.saturating_mul(item.message_memory_bytes()) <= bytes_max
    }

    pub(crate) fn get(&self, stream: QueueId, item: &QueueItem) -> Option<&SharedEntry> {
        let entry = self.entries.get(&(stream, item.sequence.0))?;
        (entry.origin == item.origin).then_some(entry)
    }

    /// Keeps an entry. If `loaded` is `None`, the caller must request the disk read.
    pub(crate) fn insert(
        &mut self,
        stream: QueueId,
        item: &QueueItem,
        loaded: Option<LoadedEntry>,
        bytes_max: u64,
    ) {
        if !Self::could_hold(FITTING_ENTRIES_MIN, item, bytes_max) {
            return;
        }
        let key = (stream, item.sequence.0);
        let bytes = item.message_memory_bytes();
        self.remove(key);
        while (self.bytes + bytes > bytes_max || self.insertion_order.len() >= ENTRIES_MAX)
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.remove(oldest);
        }
        let entry = SharedEntry {
            origin: item.origin,
            bytes,
            loaded,
        };
        self.entries.insert(key, entry);
        self.insertion_order.push_back(key);
        self.bytes += bytes;
    }

    /// Stores the result of a disk read, which is `None` if the record could not be read.
    pub(crate) fn complete_read(&mut self, key: Key, result: Option<&LoadedEntry>) {
        let entry = self.entries.get_mut(&key);
        match (entry.filter(|entry| entry.loaded.is_none()), result) {
            (Some(entry), Some(result)) => entry.loaded = Some(result.clone()),
            (Some(_), None) => self.remove(key),
            (None, _) => {}
        }
    }

    /// Drops the stream's entries that end at or before `offset`.
    pub(crate) fn release_through(&mut self, stream: QueueId, offset: u64) {
        if self.insertion_order.is_empty() {
            return;
        }
        let keys = (stream, 0)..=(stream, offset);
        for (_, entry) in self.entries.extract_if(keys, |_, _| true) {
            self.bytes -= entry.bytes;
        }
        if self.entries.is_empty() {
            self.insertion_order = VecDeque::new();
        }
    }

    pub(crate) fn release_stream(&mut self, stream: QueueId) {
        self.release_through(stream, u64::MAX);
    }

    /// The memory of the entries, including those that are being read.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Asserts that the size is right, and that only streams with readers have entries.
    pub(crate) fn check_invariants(&self, has_readers: impl Fn(QueueId) -> bool) {
        let sizes = self.entries.values().map(|entry| entry.bytes);
        assert_eq!(self.bytes, sizes.sum::<u64>());
        assert!(self.entries.len() <= self.insertion_order.len());
        assert!(self.entries.keys().all(|(stream, _)| has_readers(*stream)));
    }

    fn remove(&mut self, key: Key) {
        self.bytes -= self.entries.remove(&key).map_or(0, |entry| entry.bytes);
    }
}
