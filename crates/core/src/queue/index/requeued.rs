//! Merging requeued entries back into the pages of the queue.
//!
//! A few requeued entries wait in a separate map, because they are usually delivered again at once.
//! If there are many, they are merged into the pages, where they take as little memory as any
//! backlog.

use menzil_model::Sequence;

use super::QueueIndex;
use crate::queue::item::LoadedItem;
use crate::queue::page::IndexPage;

/// The maximum number of requeued entries that are merged into an index page at once.
const MERGE_ENTRIES_MAX: usize = 8192;

impl QueueIndex {
    /// Merges the requeued entries back into the index pages if there are enough to fill one.
    #[inline]
    pub(crate) fn compact_requeued_entries(&mut self) {
        if self.requeued.len() >= self.entries_per_index_page() {
            self.merge_requeued_into_index();
        }
    }

    #[cold]
    fn merge_requeued_into_index(&mut self) {
        let requeued = std::mem::take(&mut self.requeued);

        // Turn the head and the tail into pages if requeued entries may belong among theirs.
        let first = requeued.first_key_value().map(|(first, _)| *first);
        if first < self.head.back().map(LoadedItem::sequence) {
            let head = std::mem::take(&mut self.head);
            self.insert_as_index_pages(0, head.into());
        }
        let last = requeued.last_key_value().map(|(last, _)| *last);
        if last > self.pages.back().map(|page| page.last) {
            self.move_tail_to_index_pages();
        }

        // Merge each run of requeued entries with the page that it belongs in.
        let mut requeued = requeued.into_values().peekable();
        while let Some(first) = requeued.peek().map(LoadedItem::sequence) {
            let page_index = self.pages.partition_point(|page| page.last < first);
            let page = self.pages.remove(page_index);
            let last = page.as_ref().map_or(Sequence(u64::MAX), |page| page.last);
            let mut entries = Vec::new();
            while entries.len() < MERGE_ENTRIES_MAX
                && let Some(loaded) = requeued.next_if(|loaded| loaded.sequence() <= last)
            {
                entries.push(loaded);
            }

            // If any merged entry expires, queue order may no longer be the order of expiry.
            let expires_at = entries.iter().find_map(|loaded| loaded.item.expires_at);
            self.expiry.record_out_of_order_insert(expires_at);
            if let Some(page) = page {
                entries.extend(page.into_entries(self.durable));
                entries.sort_by_key(LoadedItem::sequence);
            }
            self.insert_as_index_pages(page_index, entries);
        }

        self.unacked.shrink();
        self.refill_head_buffer();
    }

    /// Inserts sorted queue entries as index pages of equal size before the page `page_index`.
    pub(super) fn insert_as_index_pages(
        &mut self,
        page_index: usize,
        mut entries: Vec<LoadedItem>,
    ) {
        // Cancel pending disk reads: an entry in an encoded index page cannot hold its message.
        for loaded in &mut entries {
            loaded.is_loading = false;
        }
        let page_count = (entries.len() / self.entries_per_index_page()).max(1);
        let entries_per_page = entries.len().div_ceil(page_count);

        // Rotate the insertion point to the front, so that no insertion shifts other pages.
        self.pages.rotate_left(page_index);
        while !entries.is_empty() {
            let page_entries = entries.split_off(entries.len().saturating_sub(entries_per_page));
            if let Some(page) = IndexPage::from_entries(page_entries, &self.page_budget) {
                self.pages.push_front(page);
            }
        }
        self.pages.rotate_right(page_index);
    }
}
