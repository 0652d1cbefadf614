//! Saves a queue's index in a checkpoint and loads it again, and lists the journal records that
//! its entries still need.
//!
//! The ready entries are in the *head*, the *pages* and the *tail*, in that order. Pages and the
//! tail may be *packed*, which means compactly encoded.

use menzil_model::fact::{Packed, PackedSummary, Packing};

use super::{QueueIndex, for_each_journal_record_of};
use crate::queue::item::QueueItem;
use crate::queue::page::{IndexPage, IndexPageContent};

impl QueueIndex {
    /// Estimates the memory of [`Self::snapshot_for_checkpoint`], which shares the pages.
    pub(crate) fn checkpoint_copy_bytes(&self) -> u64 {
        if !self.durable {
            return 0;
        }
        self.held_count() * size_of::<QueueItem>() as u64
    }

    /// The number of entries outside the pages and the packed tail.
    fn held_count(&self) -> u64 {
        let listed = self.head.len() + self.tail.len() + self.requeued.len();
        listed as u64 + self.unacked.len() + self.delayed_count()
    }

    /// Loads a page of entries from a checkpoint.
    pub(crate) fn load_entries_from_checkpoint(&mut self, packed: Packed, summary: PackedSummary) {
        // The page can stay encoded only if it follows existing entries. Otherwise its entries are
        // inserted one by one, without their messages.
        let is_last = self
            .last_ready_sequence()
            .is_some_and(|last| last < summary.first);
        if !is_last {
            let memory_limit = 0;
            for entry in packed.entries() {
                self.insert(
                    QueueItem::from_stored_entry(entry, self.durable),
                    None,
                    memory_limit,
                );
            }
            return;
        }

        let page = IndexPage::from_encoded_entries(packed, summary, &self.page_budget);
        self.ready_count += page.count;
        self.ready_bytes += page.body_bytes;
        self.ready_total_bytes += page.total_bytes;
        if page.earliest_expiry.is_some() {
            for item in page.items(self.durable) {
                self.expiry.record_insert(item.expires_at);
            }
        }
        self.move_tail_to_index_pages();
        self.pages.push_back(page);
    }

    /// Returns the durable entries for a checkpoint: the shared index pages, the decoded entries in
    /// order, and the newest entries in encoded form.
    pub(crate) fn snapshot_for_checkpoint(
        &self,
    ) -> (Vec<IndexPageContent>, Vec<QueueItem>, Packing) {
        if !self.durable {
            return (Vec::new(), Vec::new(), Packing::default());
        }
        // A list that grows would briefly take up to three times the memory.
        let mut decoded = Vec::with_capacity(usize::try_from(self.held_count()).unwrap_or(0));
        let items = self.entries_held_in_memory().map(|loaded| loaded.item);
        decoded.extend(items.filter(|item| item.durable));
        decoded.sort_unstable_by_key(|item| item.sequence);
        let pages = self.pages.iter().map(|page| page.content.clone()).collect();
        (pages, decoded, self.packed_tail.clone())
    }

    /// Calls `visit` with the first index and the count of each run of consecutive journal records
    /// that entries reference, once for each reference.
    pub(crate) fn for_each_journal_reference(&self, visit: &mut dyn FnMut(u64, u64)) {
        for page in &self.pages {
            match &page.content {
                IndexPageContent::Encoded(page) => {
                    page.for_each_journal_reference(visit);
                }
                IndexPageContent::Decoded(entries) => {
                    entries
                        .iter()
                        .for_each(|loaded| for_each_journal_record_of(&loaded.item, visit));
                }
            }
        }
        for item in self.decoded_tail_items() {
            for_each_journal_record_of(&item, visit);
        }
        for loaded in self.entries_held_in_memory() {
            for_each_journal_record_of(&loaded.item, visit);
        }
    }
}
