//! Access to ready entries at any position, for queues that skip some entries.
//!
//! Entries near the front are reached by decoding their index pages. Later entries are moved from
//! their page to the map of requeued entries, so that the pages before them stay encoded.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::sync::Arc;

use menzil_model::fact::Range;
use menzil_model::{Message, Sequence};

use super::fetch::{DiskReadBatch, DiskReadLimits, MessageLoadState, find_entry_mut};
use super::{LoadedItem, QueueIndex};
use crate::api::FetchRequest;
use crate::queue::item::QueueItem;
use crate::queue::single_range;

/// The most index pages at the front of a queue that are decoded to reach an entry.
const HEAD_PAGES_MAX: usize = 8;

/// The number of entries that may be taken out of their index pages for random access, before they
/// are encoded again.
const EXTRACTED_ENTRIES_MAX: usize = 4096;

/// With large pages, the limit on such entries is this many pages instead.
const EXTRACTED_PAGES_MAX: usize = 4;

impl QueueIndex {
    /// Returns the first ready entry in the range. An entry in an encoded index page is taken out
    /// of it, so that it can be accessed directly.
    pub(crate) fn first_ready_in_range(
        &mut self,
        Range { first, last }: Range,
    ) -> Option<Sequence> {
        if first > last {
            return None;
        }
        self.decode_entries_up_to(first);
        let position = self
            .head
            .partition_point(|loaded| loaded.sequence() < first);
        let in_head = self.head.get(position).map(LoadedItem::sequence);
        if in_head.is_none() && !self.requeued.contains_key(&first) {
            self.extract_entries_in_range(first, last);
        }

        let requeued = self.requeued.range(first..).next();
        in_head
            .into_iter()
            .chain(requeued.map(|(sequence, _)| *sequence))
            .min()
            .filter(|found| *found <= last)
    }

    /// Moves the entries in `first..=last` from the first index page that has any into the
    /// `requeued` map, unless that map already has an earlier entry of the range.
    fn extract_entries_in_range(&mut self, first: Sequence, last: Sequence) {
        let page_index = self.pages.partition_point(|page| page.last < first);
        // If the range starts in the tail, make the tail a page, so that the code below applies.
        if page_index == self.pages.len() && self.last_ready_sequence() >= Some(first) {
            self.move_tail_to_index_pages();
        }
        let first_requeued = self.requeued.range(first..=last).next();
        let limit = first_requeued.map_or(last, |(sequence, _)| *sequence);
        if self
            .pages
            .get(page_index)
            .is_none_or(|page| page.first > limit)
        {
            return;
        }

        let mut extracted = Vec::new();
        self.edit_index_page(page_index, |entries| {
            let is_in_range = |loaded: &mut LoadedItem| (first..=last).contains(&loaded.sequence());
            extracted.extend(entries.extract_if(.., is_in_range));
        });
        self.requeued.extend(
            extracted
                .into_iter()
                .map(|loaded| (loaded.sequence(), loaded)),
        );
    }

    /// Puts entries that were taken out for random access back into index pages, if there are many.
    pub(crate) fn reencode_excess_entries(&mut self) {
        let entries_max =
            EXTRACTED_ENTRIES_MAX.max(EXTRACTED_PAGES_MAX * self.entries_per_index_page());
        if self.requeued.len() > entries_max {
            self.compact_requeued_entries();
        }
    }

    /// Returns the first ready entries in these sequence ranges, in order.
    pub(crate) fn ready_entries_in_ranges(
        &mut self,
        ranges: &[Range],
        count_max: usize,
    ) -> Vec<Sequence> {
        let mut sequences = Vec::new();
        for mut range in ranges.iter().copied() {
            while sequences.len() < count_max
                && let Some(sequence) = self.first_ready_in_range(range)
            {
                sequences.push(sequence);
                range.first = Sequence(sequence.0.saturating_add(1));
            }
        }
        sequences
    }

    /// Returns a ready entry, its message if that is in memory, and the message's load state.
    pub(crate) fn ready_entry_with_message(
        &mut self,
        sequence: Sequence,
    ) -> Option<(QueueItem, Option<&Message>, MessageLoadState)> {
        let loaded = self.ready_entry_mut(sequence)?;
        let state = match (&loaded.content, loaded.is_loading) {
            (Some(_), _) => MessageLoadState::InMemory,
            (None, true) => MessageLoadState::Loading,
            (None, false) => MessageLoadState::OnDisk,
        };
        Some((loaded.item, loaded.content.as_deref(), state))
    }

    /// Marks any ready entry as unacknowledged and returns it, like [`QueueIndex::take_head`].
    pub(crate) fn take_for_delivery(
        &mut self,
        sequence: Sequence,
    ) -> Option<(QueueItem, Option<Arc<Message>>)> {
        self.decode_entries_up_to(sequence);
        let loaded = self.take_ready_entry(sequence)?;
        Some(self.mark_unacked(loaded))
    }

    /// Returns the disk reads for the messages of the given entries, and marks them as requested.
    pub(crate) fn plan_disk_reads_for(
        &mut self,
        sequences: &[Sequence],
        limits: DiskReadLimits,
    ) -> Vec<FetchRequest> {
        let mut batch = DiskReadBatch::with_limits(limits);
        for sequence in sequences.iter().take(limits.messages) {
            let Some(loaded) = self.ready_entry_mut(*sequence) else {
                continue;
            };
            if !batch.add(loaded) {
                break;
            }
        }
        self.record_disk_read_started(&batch.requests);
        batch.requests
    }

    /// Evicts the message of a ready entry, if it can be read again.
    pub(crate) fn evict_message(&mut self, sequence: Sequence) {
        let Some(loaded) = self.ready_entry_mut(sequence) else {
            return;
        };
        let evicted_bytes = loaded.evict_message();
        self.evictable_bytes -= evicted_bytes;
    }

    fn ready_entry_mut(&mut self, sequence: Sequence) -> Option<&mut LoadedItem> {
        // This call moves the entry to the head or to `requeued` if it is in a page.
        self.first_ready_in_range(single_range(sequence))?;
        let requeued = self.requeued.get_mut(&sequence);
        requeued.or_else(|| find_entry_mut(&mut self.head, sequence))
    }

    /// Decodes the queue's first entries, up to `sequence` or the limit on decoded entries.
    fn decode_entries_up_to(&mut self, sequence: Sequence) {
        while self.head_ends_before(sequence)
            && self.head.len() < HEAD_PAGES_MAX * self.entries_per_index_page()
        {
            if !self.decode_next_index_page() {
                break;
            }
        }
    }

    fn head_ends_before(&self, sequence: Sequence) -> bool {
        self.head
            .back()
            .is_none_or(|last| last.sequence() < sequence)
    }

    /// Moves the next index page, or else the tail, into the head. Returns false if no entries
    /// follow the head.
    fn decode_next_index_page(&mut self) -> bool {
        if let Some(page) = self.pages.pop_front() {
            page.append_entries_to(&mut self.head, self.durable);
            return true;
        }
        let has_more = self.tail_entry_count() > 0;
        self.decode_tail_into_head();
        self.head.append(&mut self.tail);
        has_more
    }
}
