//! Counts a queue's persistent messages and those in memory, on request and in bounded time.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use super::QueueIndex;
use crate::queue::item::{ENTRY_OVERHEAD_BYTES, LoadedItem};
use crate::queue::page::{IndexPage, IndexPageContent};
use crate::statistics::{MessageTotals, QueueStorage};

/// The most entries that one count visits.
const VISITS_MAX: u64 = 50_000;

/// The totals of the entries that have been visited.
#[derive(Default)]
struct EntryTotals {
    total: MessageTotals,
    persistent: MessageTotals,
    in_memory: MessageTotals,
}

impl EntryTotals {
    fn visit<'a>(&mut self, entries: impl Iterator<Item = &'a LoadedItem>) {
        for LoadedItem { item, content, .. } in entries {
            let bytes = item.extent.body_bytes;
            self.total.add(1, bytes);
            if item.durable {
                self.persistent.add(1, bytes);
            }
            if content.is_some() {
                self.in_memory.add(1, bytes);
            }
        }
    }
}

impl QueueIndex {
    /// Counts the persistent messages and those in memory. `may_be_paged_out` says that encoded
    /// entries may belong to transient messages that were paged out.
    pub(crate) fn storage_stats(&self, may_be_paged_out: bool) -> QueueStorage {
        let mut storage = self
            .count_within_limit(may_be_paged_out)
            .unwrap_or_default();
        if !self.durable {
            storage.persistent = Some(MessageTotals::default());
        }
        storage
    }

    /// Visits the entries. Returns `None` if that would take more than `VISITS_MAX` visits.
    fn count_within_limit(&self, may_be_paged_out: bool) -> Option<QueueStorage> {
        let ready_outside_pages = self.head.len() + self.tail.len() + self.requeued.len();
        let outside_pages =
            ready_outside_pages as u64 + self.unsettled_count() + self.delayed_count();
        let mut visits_left = VISITS_MAX.checked_sub(outside_pages)?;

        let ready = self.count_decoded_ready(&mut visits_left)?;
        let mut unacked = EntryTotals::default();
        unacked.visit(self.unacked.iter());
        unacked.visit(self.delayed.iter().flat_map(|delayed| delayed.iter()));

        // The remaining ready entries are encoded, so their messages are only on disk.
        let encoded_count = self.ready_count.saturating_sub(ready.total.count);
        // In a durable queue they are all persistent, unless some may have been paged out. In that
        // case they must be decoded, which is done only within the limit on visits.
        let encoded_persistent = if !self.durable || !may_be_paged_out {
            let bytes = self.ready_bytes.saturating_sub(ready.total.bytes);
            Some(MessageTotals {
                count: encoded_count,
                bytes,
            })
        } else if encoded_count <= visits_left {
            Some(self.persistent_among_encoded())
        } else {
            None
        };
        let persistent = encoded_persistent.map(|mut sum| {
            for part in [ready.persistent, unacked.persistent] {
                sum.add(part.count, part.bytes);
            }
            sum
        });
        Some(QueueStorage {
            persistent,
            in_memory: Some((ready.in_memory, unacked.in_memory)),
        })
    }

    /// Counts the ready entries that are not encoded. Returns `None` if the decoded pages need more
    /// than `visits_left` visits.
    fn count_decoded_ready(&self, visits_left: &mut u64) -> Option<EntryTotals> {
        let mut ready = EntryTotals::default();
        for page in &self.pages {
            match &page.content {
                IndexPageContent::Encoded(_) => {}
                IndexPageContent::Decoded(_) if is_only_in_memory(page) => {
                    ready.total.add(page.count, page.body_bytes);
                    ready.in_memory.add(page.count, page.body_bytes);
                }
                IndexPageContent::Decoded(entries) => {
                    *visits_left = visits_left.checked_sub(page.count)?;
                    ready.visit(entries.iter());
                }
            }
        }
        ready.visit(
            self.head
                .iter()
                .chain(&self.tail)
                .chain(self.requeued.values()),
        );
        Some(ready)
    }

    fn persistent_among_encoded(&self) -> MessageTotals {
        let items = self
            .pages
            .iter()
            .filter(|page| matches!(page.content, IndexPageContent::Encoded(_)))
            .flat_map(|page| page.items(self.durable));
        let mut sum = MessageTotals::default();
        for item in items.chain(self.decoded_tail_items()) {
            if item.durable {
                sum.add(1, item.extent.body_bytes);
            }
        }
        sum
    }
}

/// Whether none of the page's messages is on disk. That is so if the memory of its memory-only
/// messages equals the memory of all its messages.
fn is_only_in_memory(page: &IndexPage) -> bool {
    page.transient_bytes == page.total_bytes + page.count * ENTRY_OVERHEAD_BYTES
}
