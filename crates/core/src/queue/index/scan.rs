//! Read-only access to ready entries anywhere in a queue. Only for queues without consumers, which
//! have no unacknowledged or requeued entries.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::{Message, Sequence};

use super::Index;
use crate::queue::item::{Item, LoadedItem};

/// An entry, and its message if that is in memory.
#[derive(Clone, Debug)]
pub(crate) struct ScannedEntry {
    pub(crate) item: Item,
    pub(crate) content: Option<Arc<Message>>,
}

impl ScannedEntry {
    fn from_loaded(loaded: &LoadedItem) -> Self {
        Self {
            item: loaded.item,
            content: loaded.content.clone(),
        }
    }

    fn without_message(item: Item) -> Self {
        Self {
            item,
            content: None,
        }
    }
}

impl Index {
    /// Returns at most `count` entries from sequence `first` onward, in order.
    pub(crate) fn scan_from(&self, first: Sequence, count: usize) -> Vec<ScannedEntry> {
        let mut seen = Vec::new();
        let in_head = self
            .head
            .partition_point(|loaded| loaded.sequence() < first);
        seen.extend(
            self.head
                .range(in_head..)
                .take(count)
                .map(ScannedEntry::from_loaded),
        );
        let first_page = self.pages.partition_point(|page| page.last < first);
        for page in self.pages.range(first_page..) {
            if seen.len() >= count {
                return seen;
            }
            let entries = page.clone().into_entries(self.durable);
            let from = entries.partition_point(|loaded| loaded.sequence() < first);
            let left = count - seen.len();
            seen.extend(
                entries
                    .iter()
                    .skip(from)
                    .take(left)
                    .map(ScannedEntry::from_loaded),
            );
        }
        let left = count - seen.len();
        if self.last_ordered_sequence().is_none_or(|last| last < first) {
            return seen;
        }
        let packed = self.packed_tail_items().map(ScannedEntry::without_message);
        let tail = packed.chain(self.tail.iter().map(ScannedEntry::from_loaded));
        let behind = tail.filter(|entry| entry.item.sequence >= first);
        seen.extend(behind.take(left));
        seen
    }

    /// The last entry of a stream that was appended before a time.
    pub(crate) fn last_entry_before_time(&self, time: u64) -> Option<Sequence> {
        let is_before = |at: Option<u64>| at.unwrap_or_default() < time;
        let pages = self
            .pages
            .partition_point(|page| is_before(page.expires_first));
        let page = pages.checked_sub(1).and_then(|at| self.pages.get(at));
        let after = Sequence(page.map_or(0, |page| page.first.0 - 1));
        let before = self
            .ready_items_after(after)
            .take_while(|item| is_before(item.expires_at));
        before.last().map(|item| item.sequence)
    }

    /// Returns the last `count` entries before sequence `below`, in order.
    pub(crate) fn scan_before(&self, below: Sequence, count: usize) -> Vec<ScannedEntry> {
        let mut seen = VecDeque::new();
        let packed = self.packed_tail_items().map(ScannedEntry::without_message);
        let tail = packed.chain(self.tail.iter().map(ScannedEntry::from_loaded));
        prepend_entries_below(&mut seen, tail.collect(), below, count);
        let pages = self.pages.partition_point(|page| page.first < below);
        for page in self.pages.range(..pages).rev() {
            if seen.len() >= count {
                break;
            }
            let entries = page.clone().into_entries(self.durable);
            prepend_entries_below(
                &mut seen,
                entries.iter().map(ScannedEntry::from_loaded).collect(),
                below,
                count,
            );
        }
        prepend_entries_below(
            &mut seen,
            self.head.iter().map(ScannedEntry::from_loaded).collect(),
            below,
            count,
        );
        seen.into()
    }
}

fn prepend_entries_below(
    seen: &mut VecDeque<ScannedEntry>,
    entries: Vec<ScannedEntry>,
    below: Sequence,
    count: usize,
) {
    let entries = entries.into_iter().rev();
    for entry in entries.filter(|entry| entry.item.sequence < below) {
        if seen.len() >= count {
            return;
        }
        seen.push_front(entry);
    }
}
