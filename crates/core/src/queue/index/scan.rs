//! Read-only access to ready entries anywhere in a queue. Only for queues without consumers, which
//! have no unacknowledged or requeued entries.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::{Message, Sequence};

use super::QueueIndex;
use crate::queue::item::{LoadedItem, QueueItem};

/// An entry, and its message if that is in memory.
#[derive(Clone, Debug)]
pub(crate) struct ScannedEntry {
    pub(crate) item: QueueItem,
    pub(crate) content: Option<Arc<Message>>,
}

impl ScannedEntry {
    fn from_loaded_item(loaded: &LoadedItem) -> Self {
        Self {
            item: loaded.item,
            content: loaded.content.clone(),
        }
    }

    fn without_message(item: QueueItem) -> Self {
        Self {
            item,
            content: None,
        }
    }
}

impl QueueIndex {
    /// Returns at most `count` entries from sequence `first` onward, in order.
    pub(crate) fn scan_entries_from(&self, first: Sequence, count: usize) -> Vec<ScannedEntry> {
        let mut scanned = Vec::new();
        let head_position = self
            .head
            .partition_point(|loaded| loaded.sequence() < first);
        scanned.extend(
            self.head
                .range(head_position..)
                .take(count)
                .map(ScannedEntry::from_loaded_item),
        );

        let first_page = self.pages.partition_point(|page| page.last < first);
        for page in self.pages.range(first_page..) {
            if scanned.len() >= count {
                return scanned;
            }
            let entries = page.clone().into_entries(self.durable);
            let page_position = entries.partition_point(|loaded| loaded.sequence() < first);
            let remaining = count - scanned.len();
            scanned.extend(
                entries
                    .iter()
                    .skip(page_position)
                    .take(remaining)
                    .map(ScannedEntry::from_loaded_item),
            );
        }
        let remaining = count - scanned.len();
        if self.last_ready_sequence().is_none_or(|last| last < first) {
            return scanned;
        }

        let encoded_tail = self.decoded_tail_items().map(ScannedEntry::without_message);
        let in_tail = encoded_tail
            .chain(self.tail.iter().map(ScannedEntry::from_loaded_item))
            .filter(|entry| entry.item.sequence >= first);
        scanned.extend(in_tail.take(remaining));
        scanned
    }

    /// Returns the last entry of a stream that was appended before `time`. In a stream,
    /// `expires_at` holds the arrival time.
    pub(crate) fn last_entry_before_time(&self, time: u64) -> Option<Sequence> {
        let is_before = |arrived_at: Option<u64>| arrived_at.unwrap_or_default() < time;
        // Only the last page that starts before `time`, and the entries after it, need a search.
        let earlier_page_count = self
            .pages
            .partition_point(|page| is_before(page.earliest_expiry));
        let page = earlier_page_count
            .checked_sub(1)
            .and_then(|index| self.pages.get(index));
        let search_after = Sequence(page.map_or(0, |page| page.first.0 - 1));
        let earlier_items = self
            .ready_items_after(search_after)
            .take_while(|item| is_before(item.expires_at));
        earlier_items.last().map(|item| item.sequence)
    }

    /// Returns the last `count` entries before sequence `below`, in order.
    pub(crate) fn scan_entries_before(&self, below: Sequence, count: usize) -> Vec<ScannedEntry> {
        let mut scanned = VecDeque::new();
        let encoded_tail = self.decoded_tail_items().map(ScannedEntry::without_message);
        let tail = encoded_tail.chain(self.tail.iter().map(ScannedEntry::from_loaded_item));
        prepend_entries_before(&mut scanned, tail.collect(), below, count);

        let earlier_page_count = self.pages.partition_point(|page| page.first < below);
        for page in self.pages.range(..earlier_page_count).rev() {
            if scanned.len() >= count {
                break;
            }
            let entries = page.clone().into_entries(self.durable);
            prepend_entries_before(
                &mut scanned,
                entries.iter().map(ScannedEntry::from_loaded_item).collect(),
                below,
                count,
            );
        }
        prepend_entries_before(
            &mut scanned,
            self.head
                .iter()
                .map(ScannedEntry::from_loaded_item)
                .collect(),
            below,
            count,
        );
        scanned.into()
    }
}

/// Prepends the last of the ascending `entries` that precede `below`, until `scanned` has `count`
/// entries.
fn prepend_entries_before(
    scanned: &mut VecDeque<ScannedEntry>,
    entries: Vec<ScannedEntry>,
    below: Sequence,
    count: usize,
) {
    let entries = entries.into_iter().rev();
    for entry in entries.filter(|entry| entry.item.sequence < below) {
        if scanned.len() >= count {
            return;
        }
        scanned.push_front(entry);
    }
}
