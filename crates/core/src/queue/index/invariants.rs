//! The consistency check of a queue's index.

use super::QueueIndex;
use crate::queue::item::{LoadedItem, QueueItem};

impl QueueIndex {
    /// Checks the cached totals and the order against the entries; for tests.
    pub(crate) fn check_invariants(&self) {
        let ready: Vec<QueueItem> = self.ready_items().collect();
        assert_eq!(self.ready_count, ready.len() as u64);
        let bytes: u64 = ready.iter().map(|item| item.extent.body_bytes).sum();
        assert_eq!(self.ready_bytes, bytes);
        let bytes: u64 = ready.iter().map(|item| item.extent.total_bytes).sum();
        assert_eq!(self.ready_total_bytes, bytes);
        assert!(ready.is_sorted_by(|a, b| a.sequence < b.sequence));

        let expires_first = ready.iter().filter_map(|item| self.expiry_of(item)).min();
        assert!(
            expires_first.is_none_or(|at| self.next_expiry().is_some_and(|bound| bound <= at)),
            "an entry would expire late"
        );
        assert!(!self.head.is_empty() || self.pages.is_empty() && self.tail_entry_count() == 0);
        assert!(self.tail.is_empty() || self.packed_tail.is_empty());

        let decoded: u64 = self
            .entries_held_in_memory()
            .map(LoadedItem::evictable_bytes)
            .sum();
        let in_pages: u64 = self.pages.iter().map(|page| page.evictable_bytes).sum();
        assert_eq!(
            self.evictable_bytes,
            decoded + in_pages,
            "content bytes are off"
        );

        self.check_index_page_invariants();
        self.check_byte_totals();
        for page in &self.pages {
            let items: Vec<QueueItem> = page.items(self.durable).collect();
            assert_eq!(page.count, items.len() as u64);
            assert_eq!(Some(page.first), items.first().map(|item| item.sequence));
            assert_eq!(Some(page.last), items.last().map(|item| item.sequence));
            let at = items.iter().filter_map(|item| item.expires_at).min();
            assert_eq!(page.earliest_expiry, at);
        }
        for loaded in self.unacked.iter() {
            assert!(!self.requeued.contains_key(&loaded.sequence()));
            assert!(!ready.iter().any(|item| item.sequence == loaded.sequence()));
        }
    }
}
