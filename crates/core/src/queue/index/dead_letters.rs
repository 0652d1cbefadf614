//! Entries that are held as unacknowledged, without a consumer, until they are dead-lettered or
//! otherwise transferred to another queue.

use std::sync::Arc;

use menzil_model::fact::Range;
use menzil_model::{Message, Sequence};

use super::fetch::DiskReadBatch;
use super::{DiskReadLimits, QueueIndex, RemovedEntryVisitor};
use crate::api::FetchRequest;
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::page::IndexPage;

/// Collects removed ready entries, with their messages if those were in memory.
struct RemovedEntries {
    durable: bool,
    entries: Vec<LoadedItem>,
}

impl RemovedEntryVisitor for RemovedEntries {
    fn on_entry_removed(&mut self, item: &QueueItem) {
        self.entries.push(LoadedItem::new(*item, None));
    }

    fn on_loaded_entry_removed(&mut self, loaded: &LoadedItem) {
        self.entries.push(loaded.clone());
    }

    fn on_index_page_removed(&mut self, page: IndexPage) {
        self.entries.extend(page.into_entries(self.durable));
    }
}

/// Where the message of an entry is while the entry waits to be dead-lettered or forwarded to
/// another queue.
pub(crate) enum DeadLetterLoadState {
    /// In memory.
    InMemory(Arc<Message>),
    /// Being read from disk.
    Loading,
    /// Only on disk.
    OnDisk,
    /// The entry no longer exists.
    Removed,
}

impl QueueIndex {
    /// Takes the entries in `ranges` for dead-lettering: they become unacknowledged, without a
    /// consumer. They must be ready, except during recovery. Returns the sequences found, in order.
    pub(crate) fn take_for_dead_letter(&mut self, ranges: &[Range]) -> Vec<Sequence> {
        let mut taken = RemovedEntries {
            durable: self.durable,
            entries: Vec::new(),
        };
        self.remove_sequence_ranges(ranges, &mut taken);
        let mut sequences: Vec<Sequence> = taken.entries.iter().map(LoadedItem::sequence).collect();
        sequences.sort_unstable();
        // The removal subtracted the messages from the memory totals, but they stay in the index.
        for loaded in taken.entries {
            self.evictable_bytes += loaded.evictable_bytes();
            self.memory_only_bytes += loaded.item.memory_only_bytes();
            self.unacked.insert(loaded);
        }
        sequences
    }

    /// Returns where the message of a pending dead letter is: in memory, on disk or being read.
    pub(crate) fn dead_letter_load_state(&self, sequence: Sequence) -> DeadLetterLoadState {
        match self.unacked.get(sequence) {
            None => DeadLetterLoadState::Removed,
            Some(loaded) => match &loaded.content {
                Some(message) => DeadLetterLoadState::InMemory(Arc::clone(message)),
                None if loaded.is_loading => DeadLetterLoadState::Loading,
                None => DeadLetterLoadState::OnDisk,
            },
        }
    }

    /// Like [`QueueIndex::plan_disk_reads`], for entries that wait to be dead-lettered or forwarded
    /// to another queue.
    pub(crate) fn plan_dead_letter_disk_reads(
        &mut self,
        sequences: impl Iterator<Item = Sequence>,
        limits: DiskReadLimits,
    ) -> Vec<FetchRequest> {
        let mut batch = DiskReadBatch::with_limits(limits);
        for sequence in sequences.take(limits.messages) {
            let Some(loaded) = self.unacked.get_mut(sequence) else {
                continue;
            };
            if !batch.add(loaded) {
                break;
            }
        }
        self.record_disk_read_started(&batch.requests);
        batch.requests
    }

    /// Attaches a message that was read from disk to its pending dead letter. Returns false if no
    /// entry waits for it.
    pub(super) fn store_fetched_dead_letter(
        &mut self,
        sequence: Sequence,
        content: Option<Arc<Message>>,
    ) -> bool {
        let loaded = self.unacked.get_mut(sequence);
        let Some(loaded) = loaded.filter(|loaded| loaded.is_loading) else {
            return false;
        };
        loaded.is_loading = false;
        if content.is_some() && loaded.content.is_none() {
            loaded.content = content;
            self.evictable_bytes += loaded.evictable_bytes();
        }
        true
    }

    /// Drops the message of a pending dead letter from memory, if it can be read again from disk.
    pub(crate) fn evict_dead_letter_message(&mut self, sequence: Sequence) {
        if let Some(loaded) = self.unacked.get_mut(sequence) {
            self.evictable_bytes -= loaded.evict_message();
        }
    }
}
