//! A compactly encoded page of queue entries, plus the entries inserted into its range since it was
//! encoded. Re-encoding a page costs as much for one entry as for several, so the first few
//! insertions are buffered separately. The page's *delivery history* holds the redelivered flags
//! and the delivery counts of its requeued entries.
//!
//! Invariants: sequences are unique, and a page with a delivery history has no buffered entries.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::fact::{Packed, Packing, StoredEntry};

use super::history::DeliveryHistory;
use super::index::for_each_journal_record_of;
use super::item::{LoadedItem, QueueItem};
use crate::api::is_paged;
use crate::memory::{IndexMemoryBudget, StoredIndexPage};

/// The usual upper bound on the encoded size of a queue entry.
pub(crate) const ENTRY_PACKED_BYTES: u64 = 24;

/// The usual upper bound on the encoded size of an entry's sequence and delivery counts.
const DELIVERY_COUNT_BYTES: u64 = 13;

/// The fixed size of an encoded index page in bytes, apart from its queue entries.
const PAGE_OVERHEAD_BYTES: u64 = 16;

/// An encoded block of queue entries, with later insertions and delivery counts. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct EncodedIndexPage {
    page: StoredIndexPage,
    /// Entries inserted since the page was encoded, in insertion order. Shared with checkpoints.
    buffered: Option<Arc<Packing>>,
    history: Option<Arc<DeliveryHistory>>,
}

impl EncodedIndexPage {
    pub(crate) fn new(
        packed: Packed,
        history: Option<DeliveryHistory>,
        page_budget: &Arc<IndexMemoryBudget>,
    ) -> Self {
        Self {
            page: page_budget.store_index_page(packed),
            buffered: None,
            history: history.map(Arc::new),
        }
    }

    /// Whether the index page stores redelivered flags or delivery counts, because some of its
    /// entries were requeued.
    pub(crate) fn has_delivery_history(&self) -> bool {
        self.history.is_some()
    }

    /// Whether any entry has a nonzero delivery count.
    pub(crate) fn has_delivery_counts(&self) -> bool {
        self.delivery_count_bytes(0) > 0
    }

    /// Estimates the size of the delivery counts in a checkpoint. Equal ones are written as a run, up to the
    /// next of the `gap_count` sequences that the page lacks.
    pub(crate) fn delivery_count_bytes(&self, gap_count: u64) -> u64 {
        let Some(history) = &self.history else {
            return 0;
        };
        let (entry_count, run_count) = history.count_entries_and_runs();
        // A fact has a limited number of entries, so it can also end a run.
        let split_count = gap_count.min(entry_count) + run_count + entry_count / 256;
        (entry_count * DELIVERY_COUNT_BYTES).min(2 * split_count * ENTRY_PACKED_BYTES)
    }

    /// Buffers an inserted queue entry, so that the page need not be encoded again.
    pub(crate) fn buffer_insertion(&mut self, entry: &StoredEntry) {
        Arc::make_mut(self.buffered.get_or_insert_default()).add(entry);
    }

    /// Returns the number of queue entries inserted since the page was encoded.
    pub(crate) fn buffered_insertion_count(&self) -> usize {
        self.buffered.as_ref().map_or(0, |buffered| buffered.len())
    }

    fn buffered_insertions(&self) -> impl Iterator<Item = StoredEntry> {
        self.buffered.iter().flat_map(|buffered| buffered.entries())
    }

    /// Calls `visit` with all entries, in order.
    pub(crate) fn for_each_entry(&self, mut visit: impl FnMut(StoredEntry)) {
        let mut buffered: Vec<StoredEntry> = self.buffered_insertions().collect();
        buffered.sort_unstable_by_key(|entry| entry.sequence);
        let mut buffered = buffered.into_iter().peekable();
        for entry in self.page.load_encoded_entries().entries() {
            while let Some(earlier) =
                buffered.next_if(|buffered| buffered.sequence < entry.sequence)
            {
                visit(earlier);
            }
            visit(entry);
        }
        buffered.for_each(visit);
    }

    /// Like [`EncodedIndexPage::for_each_entry`], with each entry's redelivered flag and delivery
    /// counts.
    pub(crate) fn for_each_item(&self, is_queue_durable: bool, mut visit: impl FnMut(QueueItem)) {
        let Some(history) = &self.history else {
            self.for_each_entry(|entry| {
                visit(QueueItem::from_stored_entry(entry, is_queue_durable));
            });
            return;
        };
        let mut restore = history.delivery_count_restorer();
        self.for_each_entry(|entry| {
            visit(restore(QueueItem::from_stored_entry(
                entry,
                is_queue_durable,
            )));
        });
    }

    /// Appends all entries to `list`, without their messages.
    pub(crate) fn append_entries_to(
        &self,
        list: &mut VecDeque<LoadedItem>,
        is_queue_durable: bool,
    ) {
        if self.buffered.is_some() || self.history.is_some() {
            self.for_each_item(is_queue_durable, |item| {
                list.push_back(LoadedItem::new(item, None));
            });
            return;
        }
        for entry in self.page.load_encoded_entries().entries() {
            list.push_back(LoadedItem::new(
                QueueItem::from_stored_entry(entry, is_queue_durable),
                None,
            ));
        }
    }

    /// Encodes all queue entries of the page together, including the buffered insertions.
    pub(crate) fn encode_all_entries(&self) -> Option<Packed> {
        if self.buffered.is_none() {
            return Some(self.page.load_encoded_entries());
        }
        let mut entries = Vec::new();
        self.for_each_entry(|entry| entries.push(entry));
        Packed::pack(entries.into_iter())
    }

    /// Calls `visit` with the first index and the count of the journal records that the entries
    /// reference, in no particular order. Returns whether any entry's message is paged out instead.
    pub(crate) fn for_each_journal_reference(&self, visit: &mut dyn FnMut(u64, u64)) -> bool {
        let mut has_paged_out = false;
        self.page
            .load_encoded_entries()
            .for_each_reference(&mut |first, count| {
                if is_paged(first) {
                    has_paged_out = true;
                } else {
                    visit(first, count);
                }
            });
        for entry in self.buffered_insertions() {
            has_paged_out |= is_paged(entry.origin.index);
            // The durability flag (`true`) does not affect which records an entry refers to.
            for_each_journal_record_of(&QueueItem::from_stored_entry(entry, true), visit);
        }
        has_paged_out
    }

    /// Returns the approximate size of the encoded entries in bytes, including buffered insertions,
    /// whether in memory or on disk.
    pub(crate) fn size_bytes(&self) -> u64 {
        let buffered = self.buffered_insertion_count() as u64;
        self.page.size_bytes() + PAGE_OVERHEAD_BYTES + buffered * ENTRY_PACKED_BYTES
    }

    /// Returns the approximate number of bytes in memory.
    pub(crate) fn bytes_in_memory(&self) -> u64 {
        if self.page.is_in_memory() {
            self.size_bytes()
        } else {
            self.size_bytes() - self.page.size_bytes()
        }
    }

    /// Starts reading the encoded entries from disk, because they will be needed soon.
    pub(crate) fn prefetch_from_disk(&self) {
        self.page.prefetch_from_disk();
    }
}
