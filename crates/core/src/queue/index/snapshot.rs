//! Snapshots of consecutive entries, for browsing a queue without changing it.
//!
//! An encoded index page may be on disk. An [`EntriesSnapshot`] therefore only shares the pages
//! that it needs, and they are decoded after the shard is unlocked.

use menzil_model::Sequence;

use super::{DeliveredBeforeCrash, QueueIndex};
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::page::IndexPage;

/// The state of an entry in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryState {
    /// Waiting for a consumer.
    Ready,
    /// Delivered and not settled, or waiting to be dead-lettered.
    Unacknowledged,
    /// Waiting for a delayed retry.
    Retrying,
}

/// A snapshot of up to `count` entries of a queue, starting at sequence `first`. They are spread
/// over `entries` and `pages` until [`EntriesSnapshot::into_entries`] collects them.
#[derive(Debug)]
pub(crate) struct EntriesSnapshot {
    first: Sequence,
    count: usize,
    /// The entries that are not in the encoded `pages`, each with the end of its retry delay, if it
    /// has one.
    entries: Vec<(LoadedItem, Option<u64>)>,
    pages: Vec<IndexPage>,
    /// The number of entries from `first` to the end of the queue, plus those before `first` in the
    /// snapshot's first index page.
    remaining: u64,
    durable: bool,
    delivered_before_crash: DeliveredBeforeCrash,
}

impl EntriesSnapshot {
    /// Returns the entries of the snapshot in order, and the number of entries that the queue had
    /// from the first of them onward. It may read index pages from disk. Each entry comes with the
    /// end of its retry delay, if it has one.
    pub(crate) fn into_entries(self) -> (Vec<(LoadedItem, Option<u64>)>, u64) {
        let mut entries = self.entries;
        let mut remaining = self.remaining;
        let pages = self.pages.into_iter();
        for loaded in pages.flat_map(|page| page.into_entries(self.durable)) {
            if loaded.sequence() < self.first {
                remaining -= 1;
            } else {
                entries.push((loaded, None));
            }
        }
        entries.sort_by_key(|(loaded, _)| loaded.sequence());
        entries.truncate(self.count);
        for (loaded, _) in &mut entries {
            loaded.item.redelivered |= self.delivered_before_crash.was_delivered(loaded.sequence());
        }
        (entries, remaining)
    }
}

impl QueueIndex {
    /// Returns a snapshot of up to `count` entries in the given state, starting at sequence
    /// `first`. It reads nothing from disk.
    pub(crate) fn snapshot_entries(
        &self,
        state: EntryState,
        first: Sequence,
        count: usize,
    ) -> EntriesSnapshot {
        let mut snapshot = EntriesSnapshot {
            first,
            count,
            entries: Vec::new(),
            pages: Vec::new(),
            remaining: 0,
            durable: self.durable,
            delivered_before_crash: self.delivered_before_crash.clone(),
        };
        match state {
            EntryState::Ready => self.snapshot_ready_entries(&mut snapshot),
            EntryState::Unacknowledged => {
                let (in_order, out_of_order) = self.unacked.iter_from(first);
                snapshot.add(in_order.map(|loaded| (loaded.clone(), None)));
                snapshot.add(out_of_order.map(|loaded| (loaded.clone(), None)));
            }
            EntryState::Retrying => {
                let delayed = self
                    .delayed
                    .iter()
                    .flat_map(|retries| retries.iter_from(first));
                snapshot.add(delayed.map(|(retry_at, loaded)| (loaded.clone(), Some(*retry_at))));
            }
        }
        snapshot
    }

    fn snapshot_ready_entries(&self, snapshot: &mut EntriesSnapshot) {
        let first = snapshot.first;
        let mut skipped = self.requeued.range(..first).count();
        let requeued = self.requeued.range(first..);
        snapshot.add(requeued.map(|(_, loaded)| (loaded.clone(), None)));
        for list in [&self.head, &self.tail] {
            let position = list.partition_point(|loaded| loaded.sequence() < first);
            skipped += position;
            snapshot.add(list.range(position..).map(|loaded| (loaded.clone(), None)));
        }
        let is_before = |item: &QueueItem| item.sequence < first;
        skipped += self.decoded_tail_items().take_while(is_before).count();
        let encoded_tail = self.decoded_tail_items().skip_while(is_before);
        snapshot.add(encoded_tail.map(|item| (LoadedItem::new(item, None), None)));

        let position = self.pages.partition_point(|page| page.last < first);
        let skipped_in_pages: u64 = self.pages.range(..position).map(|page| page.count).sum();
        // The exact number is known for ready entries, and replaces the estimate that `add` made.
        snapshot.remaining = self.ready_count - skipped_in_pages - skipped as u64;

        self.share_index_pages(snapshot, position);
    }

    /// Adds pages to the snapshot until they and the head are certain to hold enough entries. A
    /// page that begins before the snapshot's first sequence may contribute only one entry.
    fn share_index_pages(&self, snapshot: &mut EntriesSnapshot, first_page: usize) {
        let first = snapshot.first;
        let mut entries_min = self
            .head
            .iter()
            .rev()
            .take_while(|loaded| loaded.sequence() >= first)
            .count() as u64;
        for page in self.pages.range(first_page..) {
            if entries_min >= snapshot.count as u64 {
                break;
            }
            entries_min += if page.first < first { 1 } else { page.count };
            snapshot.pages.push(page.clone());
        }
    }

    /// Finds a ready entry at any position.
    pub(crate) fn find_ready_entry(&self, sequence: Sequence) -> Option<QueueItem> {
        let requeued = self.requeued.get(&sequence).map(|loaded| loaded.item);
        let before = Sequence(sequence.0.saturating_sub(1));
        let candidate = requeued.or_else(|| self.ready_items_after(before).next());
        candidate.filter(|item| item.sequence == sequence)
    }

    /// The next entry to be delivered, with its message if that is in memory.
    pub(crate) fn peek_first(&self) -> Option<LoadedItem> {
        self.next_entry().cloned()
    }
}

impl EntriesSnapshot {
    /// Adds up to `count` of these ordered entries to the snapshot. If there are more, `remaining`
    /// counts one extra, so that the reader can tell that some follow.
    fn add(&mut self, mut entries: impl Iterator<Item = (LoadedItem, Option<u64>)>) {
        let before = self.entries.len();
        self.entries.extend(entries.by_ref().take(self.count));
        self.remaining += (self.entries.len() - before) as u64;
        if entries.next().is_some() {
            self.remaining += 1;
        }
    }
}
