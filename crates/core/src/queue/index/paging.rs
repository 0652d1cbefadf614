//! Paging out the messages of a queue that are not in the journal.
//!
//! Paging out writes a message to temporary disk space and drops it from memory.

use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::QueueIndex;
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::page::IndexPage;

impl QueueIndex {
    /// Sets the queue for which messages are paged out.
    pub(crate) fn for_queue(mut self, queue: QueueId) -> Self {
        self.queue = queue;
        self
    }

    /// Returns the memory used by messages that exist only in memory and could be paged out.
    #[inline]
    pub(crate) fn pageable_bytes(&self) -> u64 {
        // The mask is 0 if there is no temporary disk space, and all ones otherwise.
        self.memory_only_bytes & self.pageable_mask
    }

    /// Inserts an entry that is too far back in the queue to keep its message in memory, and pages
    /// the message out to disk. If there is no disk space, the message stays in memory.
    #[cold]
    pub(super) fn insert_and_page_out(&mut self, item: QueueItem, content: Option<Arc<Message>>) {
        let mut loaded = LoadedItem::new(item, content);
        loaded.page_out_message(self.queue, &self.page_budget);
        self.insert_entry(loaded.item, loaded.content);
    }

    /// Pages out all messages, except the last one delivered, which is probably still being sent,
    /// and with `keeps_next` the next one to be delivered. Returns false if disk space ran out.
    pub(crate) fn page_out_messages(&mut self, keeps_next: bool) -> bool {
        if self.pageable_bytes() == 0 {
            return true;
        }
        if !self.page_budget.can_page_out_messages() {
            return false;
        }

        let exempt_items = self.items_exempt_from_paging(keeps_next);
        let exempt_bytes: u64 = exempt_items
            .iter()
            .flatten()
            .map(QueueItem::memory_only_bytes)
            .sum();
        let exempt_sequences = exempt_items.map(|item| item.map(|item| item.sequence));

        let page_budget = Arc::clone(&self.page_budget);
        let queue = self.queue;
        let page_out = |loaded: &mut LoadedItem| {
            if exempt_sequences.contains(&Some(loaded.sequence())) {
                0
            } else {
                loaded.page_out_message(queue, &page_budget)
            }
        };

        let front = self.requeued.values_mut().chain(&mut self.head);
        self.memory_only_bytes -= front.map(page_out).sum::<u64>();
        for page in &mut self.pages {
            if page.transient_bytes > 0 {
                let mut entries = page.take_entries(self.durable);
                self.memory_only_bytes -= entries.iter_mut().map(page_out).sum::<u64>();
                if let Some(rebuilt) = IndexPage::from_entries(entries, &page_budget) {
                    *page = rebuilt;
                }
            }
        }
        self.memory_only_bytes -= self.tail.iter_mut().map(page_out).sum::<u64>();

        // The oldest unacknowledged messages were paged out earlier, so the loop can usually end
        // early.
        let delayed = self
            .delayed
            .iter_mut()
            .flat_map(|retries| retries.iter_mut());
        for loaded in self.unacked.iter_newest_first().chain(delayed) {
            if self.memory_only_bytes == exempt_bytes {
                break;
            }
            self.memory_only_bytes -= page_out(loaded);
        }
        self.memory_only_bytes == exempt_bytes
    }

    fn items_exempt_from_paging(&self, keeps_next: bool) -> [Option<QueueItem>; 2] {
        let next_to_deliver = if keeps_next {
            self.head().copied()
        } else {
            None
        };
        let last_delivered = self.unacked.last().map(|loaded| loaded.item);
        [next_to_deliver, last_delivered]
    }
}
