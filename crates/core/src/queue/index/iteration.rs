//! Iterates over the entries of a queue's index without changing it.
//!
//! The ready entries are in the *head*, the *pages* and the *tail*, in the order of their
//! *sequences*, which are their positions in the queue. Requeued entries are kept separately.

use menzil_model::Sequence;
use menzil_model::fact::{Range, Ranges};

use super::QueueIndex;
use crate::queue::item::{LoadedItem, QueueItem};

impl QueueIndex {
    /// Iterates over the unacknowledged entries, in no particular order.
    pub(crate) fn unacked_items(&self) -> impl Iterator<Item = &QueueItem> {
        self.unacked.iter().map(|loaded| &loaded.item)
    }

    /// Iterates in order over the ready entries after a sequence, except requeued ones.
    pub(crate) fn ready_items_after(&self, after: Sequence) -> impl Iterator<Item = QueueItem> {
        let first = self.pages.partition_point(|page| page.last <= after);
        let pages = self.pages.iter().skip(first);
        let head = self
            .head
            .partition_point(|loaded| loaded.sequence() <= after);
        self.head
            .iter()
            .skip(head)
            .map(|loaded| loaded.item)
            .chain(pages.flat_map(|page| page.items(self.durable)))
            .chain(self.decoded_tail_items())
            .chain(self.tail.iter().map(|loaded| loaded.item))
            .skip_while(move |item| item.sequence <= after)
    }

    /// The total size of [`Self::ready_items_after`]. It decodes at most one page.
    pub(crate) fn ready_total_bytes_after(&self, after: Sequence) -> u64 {
        let first = self.pages.partition_point(|page| page.last <= after);
        let first_whole_page = self.pages.partition_point(|page| page.first <= after);
        let page_bytes: u64 = self
            .pages
            .range(first_whole_page..)
            .map(|page| page.total_bytes)
            .sum();
        let item_bytes: u64 = self
            .pages
            .range(first..first_whole_page)
            .flat_map(|page| page.items(self.durable))
            .chain(self.head.iter().map(|loaded| loaded.item))
            .chain(self.decoded_tail_items())
            .chain(self.tail.iter().map(|loaded| loaded.item))
            .filter(|item| item.sequence > after)
            .map(|item| item.extent.total_bytes)
            .sum();
        page_bytes + item_bytes
    }

    /// Iterates over the ready entries in delivery order.
    pub(crate) fn ready_items(&self) -> impl Iterator<Item = QueueItem> {
        let mut front = self
            .head
            .iter()
            .map(|loaded| loaded.item)
            .chain(self.pages.iter().flat_map(|page| page.items(self.durable)))
            .chain(self.decoded_tail_items())
            .chain(self.tail.iter().map(|loaded| loaded.item))
            .peekable();
        let mut requeued = self.requeued.values().map(|loaded| loaded.item).peekable();
        std::iter::from_fn(move || match (front.peek(), requeued.peek()) {
            (Some(listed), Some(returned)) if returned.sequence < listed.sequence => {
                requeued.next()
            }
            (Some(_), _) => front.next(),
            (None, _) => requeued.next(),
        })
    }

    pub(super) fn decoded_tail_items(&self) -> impl Iterator<Item = QueueItem> {
        let entries = self.packed_tail.entries();
        entries.map(|entry| QueueItem::from_stored_entry(entry, self.durable))
    }

    /// Iterates over all entries: first the ready ones, then the unacknowledged and the delayed
    /// ones.
    pub(crate) fn all_items(&self) -> impl Iterator<Item = QueueItem> {
        self.ready_items()
            .chain(self.unacked.iter().map(|loaded| loaded.item))
            .chain(
                self.delayed
                    .iter()
                    .flat_map(|delayed| delayed.iter())
                    .map(|loaded| loaded.item),
            )
    }

    /// Returns ranges that cover every ready entry and no unacknowledged or delayed entry.
    pub(crate) fn ready_sequence_ranges(&self) -> Ranges {
        let mut ranges = Ranges::new();
        let Some(head) = self.head() else {
            return ranges;
        };
        let requeued = self.requeued.last_key_value().map(|(last, _)| *last);
        let Some(last) = self.last_ready_sequence().max(requeued) else {
            return ranges;
        };

        let delayed = self.delayed.iter().flat_map(|delayed| delayed.iter());
        let mut excluded: Vec<Sequence> = self
            .unacked
            .iter()
            .chain(delayed)
            .map(LoadedItem::sequence)
            .collect();
        excluded.retain(|sequence| (head.sequence..=last).contains(sequence));
        excluded.sort_unstable();

        let mut first = head.sequence.0;
        for sequence in excluded {
            if first < sequence.0 {
                ranges.push(Range {
                    first: Sequence(first),
                    last: Sequence(sequence.0 - 1),
                });
            }
            first = sequence.0 + 1;
        }
        if first <= last.0 {
            let first = Sequence(first);
            ranges.push(Range { first, last });
        }
        ranges
    }

    /// Iterates over the entries, in any state, that are neither in a page nor in the encoded tail.
    pub(super) fn entries_held_in_memory(&self) -> impl Iterator<Item = &LoadedItem> {
        self.head
            .iter()
            .chain(&self.tail)
            .chain(self.requeued.values())
            .chain(self.unacked.iter())
            .chain(self.delayed.iter().flat_map(|delayed| delayed.iter()))
    }
}
