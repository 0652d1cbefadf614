//! Removal of single entries and ranges of entries from a queue.
//!
//! Ready entries are in the *head* (the next ones to deliver), in the *index pages* behind it, in
//! the *tail* (the newest ones), or in the map of requeued entries. Pages and the tail may be
//! compactly encoded.

use std::collections::VecDeque;

use menzil_model::Sequence;
use menzil_model::fact::Range;

use super::QueueIndex;
use crate::memory::MessagePool;
use crate::queue::item::{LoadedItem, QueueItem};
use crate::queue::page::IndexPage;
use crate::queue::{JournalReferencesToRelease, single_range};

/// Receives the entries that are removed from a queue.
pub(crate) trait RemovedEntryVisitor {
    /// Called for a removed entry.
    fn on_entry_removed(&mut self, item: &QueueItem);
    /// Called for a removed entry that was ready or delayed.
    fn on_loaded_entry_removed(&mut self, loaded: &LoadedItem) {
        self.on_entry_removed(&loaded.item);
    }
    /// Called for a whole index page of removed entries.
    fn on_index_page_removed(&mut self, page: IndexPage);
}

/// A cursor over ascending ranges, for lookups with ascending sequences.
struct SequenceRangeCursor<'a> {
    remaining: &'a [Range],
}

impl SequenceRangeCursor<'_> {
    /// The first range that does not end before `sequence`.
    fn seek(&mut self, sequence: Sequence) -> Option<Range> {
        while let Some((range, remaining)) = self.remaining.split_first() {
            if range.last >= sequence {
                return Some(*range);
            }
            self.remaining = remaining;
        }
        None
    }

    fn covers(&mut self, sequence: Sequence) -> bool {
        self.seek(sequence)
            .is_some_and(|range| range.first <= sequence)
    }
}

impl QueueIndex {
    /// Removes an entry in any state. Usually it is the oldest or newest unacknowledged entry.
    pub(crate) fn remove(&mut self, sequence: Sequence, visitor: &mut impl RemovedEntryVisitor) {
        if let Some(loaded) = self.unacked.remove(sequence) {
            self.evictable_bytes -= loaded.evictable_bytes();
            self.memory_only_bytes -= loaded.item.memory_only_bytes();
            visitor.on_entry_removed(&loaded.item);
            if self.is_idle() {
                self.release_buffers();
            }
            return;
        }
        if let Some(loaded) = self.take_ready_entry(sequence) {
            self.subtract_from_totals(&loaded);
            self.evictable_bytes -= loaded.evictable_bytes();
            self.memory_only_bytes -= loaded.item.memory_only_bytes();
            self.refill_head_buffer();
            visitor.on_loaded_entry_removed(&loaded);
            return;
        }
        self.remove_delayed_entries(&[single_range(sequence)], |loaded| {
            visitor.on_loaded_entry_removed(loaded);
        });
    }

    /// Removes an unacknowledged entry. Returns whether it was durable, or `None` if it was not
    /// found.
    #[inline]
    pub(crate) fn settle(
        &mut self,
        sequence: Sequence,
        releases: &mut JournalReferencesToRelease,
        pool: &mut MessagePool,
    ) -> Option<bool> {
        let durable = self.unacked.inspect_and_remove(sequence, |loaded| {
            self.evictable_bytes -= loaded.evictable_bytes();
            self.memory_only_bytes -= loaded.item.memory_only_bytes();
            releases.add_removed_entry(&loaded.item);
            pool.recycle(loaded.content.take());
            loaded.item.durable
        })?;
        if self.is_idle() {
            self.release_buffers();
        }
        Some(durable)
    }

    /// Removes and returns a ready entry, without updating the totals.
    pub(super) fn take_ready_entry(&mut self, sequence: Sequence) -> Option<LoadedItem> {
        if let Some(loaded) = self.requeued.remove(&sequence) {
            return Some(loaded);
        }
        if self.head.front()?.sequence() == sequence {
            return self.head.pop_front();
        }
        if self.head.back()?.sequence() >= sequence {
            return remove_from_sorted_list(&mut self.head, sequence);
        }
        let page_index = self.pages.partition_point(|page| page.last < sequence);
        let Some(page) = self.pages.get(page_index) else {
            self.decode_tail_entries();
            return remove_from_sorted_list(&mut self.tail, sequence);
        };
        if page.first > sequence {
            return None;
        }
        let mut taken = None;
        self.edit_index_page(page_index, |entries| {
            if let Ok(position) = entries.binary_search_by_key(&sequence, LoadedItem::sequence) {
                taken = Some(entries.remove(position));
            }
        });
        taken
    }

    /// Removes every entry in the ascending ranges. Index pages that are entirely within a range
    /// are removed without decoding.
    pub(crate) fn remove_sequence_ranges(
        &mut self,
        ranges: &[Range],
        visitor: &mut impl RemovedEntryVisitor,
    ) {
        if let [Range { first, last }] = ranges
            && first == last
        {
            self.remove(*first, visitor);
            return;
        }
        if !self.requeued.is_empty() {
            self.remove_requeued_entries(ranges, visitor);
        }
        self.remove_delayed_entries(ranges, |loaded| visitor.on_loaded_entry_removed(loaded));

        let mut removed = RemovedEntryTotals::default();
        if self.unacked.len() > 0 {
            self.unacked.remove_ranges(ranges, |loaded| {
                self.evictable_bytes -= loaded.evictable_bytes();
                self.memory_only_bytes -= loaded.item.memory_only_bytes();
                visitor.on_entry_removed(&loaded.item);
            });
        }
        remove_entries_in_ranges(&mut self.head, ranges, &mut removed, visitor);
        self.prepare_tail_for_range_removal(ranges);
        self.remove_from_index_pages(ranges, &mut removed, visitor);
        remove_entries_in_ranges(&mut self.tail, ranges, &mut removed, visitor);
        self.subtract_removed_totals(&removed);
        self.refill_head_buffer();
    }

    pub(crate) fn clear(&mut self, visitor: &mut impl RemovedEntryVisitor) {
        let full_range = Range {
            first: Sequence(0),
            last: Sequence(u64::MAX),
        };
        self.remove_sequence_ranges(&[full_range], visitor);
    }

    /// Prepares the queue's newest encoded entries for a removal: makes them an index page if the
    /// ranges cover all of them, or decodes them if the ranges may cover a part.
    fn prepare_tail_for_range_removal(&mut self, ranges: &[Range]) {
        let first = self.packed_tail.entries().next();
        let (Some(first), Some(last)) = (first, self.packed_tail.last()) else {
            return;
        };
        let Some(range) = (SequenceRangeCursor { remaining: ranges }).seek(first.sequence) else {
            return;
        };
        if contains_all(range, first.sequence, last) {
            self.move_tail_to_index_pages();
        } else if range.first <= last {
            self.decode_tail_entries();
        }
    }

    fn subtract_removed_totals(&mut self, removed: &RemovedEntryTotals) {
        self.ready_count -= removed.count;
        self.ready_bytes -= removed.body_bytes;
        self.ready_total_bytes -= removed.total_bytes;
        self.evictable_bytes -= removed.evictable_bytes;
        self.memory_only_bytes -= removed.memory_only_bytes;
    }

    fn remove_requeued_entries(
        &mut self,
        ranges: &[Range],
        visitor: &mut impl RemovedEntryVisitor,
    ) {
        let mut removed = RemovedEntryTotals::default();
        for range in ranges {
            let sequences_in_range: Vec<Sequence> = self
                .requeued
                .range(range.first..=range.last)
                .map(|(sequence, _)| *sequence)
                .collect();
            for sequence in sequences_in_range {
                if let Some(loaded) = self.requeued.remove(&sequence) {
                    removed.add(&loaded);
                    visitor.on_loaded_entry_removed(&loaded);
                }
            }
        }
        self.subtract_removed_totals(&removed);
    }

    fn remove_from_index_pages(
        &mut self,
        ranges: &[Range],
        removed: &mut RemovedEntryTotals,
        visitor: &mut impl RemovedEntryVisitor,
    ) {
        let mut cursor = SequenceRangeCursor { remaining: ranges };
        let mut page_index = 0;
        while let Some((first, last)) = self
            .pages
            .get(page_index)
            .map(|page| (page.first, page.last))
        {
            let Some(range) = cursor.seek(first) else {
                return;
            };
            // Skip the pages before the range, remove the pages inside it whole, and decode only a
            // page that it covers in part.
            if range.first > last {
                page_index = self.pages.partition_point(|page| page.last < range.first);
            } else if contains_all(range, first, last) {
                let end = self.pages.partition_point(|page| page.last <= range.last);
                for page in self.pages.drain(page_index..end) {
                    removed.add_index_page(&page);
                    visitor.on_index_page_removed(page);
                }
            } else {
                let page_count = self.pages.len();
                self.edit_index_page(page_index, |entries| {
                    entries.retain(|loaded| {
                        let is_removed = cursor.covers(loaded.sequence());
                        if is_removed {
                            removed.add(loaded);
                            visitor.on_loaded_entry_removed(loaded);
                        }
                        !is_removed
                    });
                });
                // If the page became empty and was removed, `page_index` is already the next page.
                if self.pages.len() == page_count {
                    page_index += 1;
                }
            }
        }
    }

    /// Evicts the message of every ready entry and pending dead letter that can be read again.
    pub(crate) fn evict_all_messages(&mut self) {
        if self.evictable_bytes == 0 {
            return;
        }
        let evicted_bytes: u64 = self
            .head
            .iter_mut()
            .chain(&mut self.tail)
            .chain(self.requeued.values_mut())
            .map(LoadedItem::evict_message)
            .sum();
        self.evictable_bytes -= evicted_bytes;
        self.read_ahead.record_eviction();

        for page in &mut self.pages {
            if page.evictable_bytes == 0 {
                continue;
            }
            let mut entries = page.clone().into_entries(self.durable);
            let evicted_bytes: u64 = entries.iter_mut().map(LoadedItem::evict_message).sum();
            if evicted_bytes == 0 {
                continue;
            }
            self.evictable_bytes -= evicted_bytes;
            if let Some(rebuilt) = IndexPage::from_entries(entries, &self.page_budget) {
                *page = rebuilt;
            }
        }

        for loaded in self.unacked.iter_newest_first() {
            if self.evictable_bytes == 0 {
                break;
            }
            self.evictable_bytes -= loaded.evict_message();
        }
    }
}

/// The totals of the removed ready entries.
#[derive(Default)]
struct RemovedEntryTotals {
    count: u64,
    body_bytes: u64,
    total_bytes: u64,
    /// The memory of the messages that are also on disk, and so can be evicted.
    evictable_bytes: u64,
    /// The memory of the messages that exist only in memory.
    memory_only_bytes: u64,
}

impl RemovedEntryTotals {
    fn add(&mut self, loaded: &LoadedItem) {
        self.count += 1;
        self.body_bytes += loaded.item.extent.body_bytes;
        self.total_bytes += loaded.item.extent.total_bytes;
        self.evictable_bytes += loaded.evictable_bytes();
        self.memory_only_bytes += loaded.item.memory_only_bytes();
    }

    fn add_index_page(&mut self, page: &IndexPage) {
        self.count += page.count;
        self.body_bytes += page.body_bytes;
        self.total_bytes += page.total_bytes;
        self.evictable_bytes += page.evictable_bytes;
        self.memory_only_bytes += page.transient_bytes;
    }
}

/// Whether the range contains every sequence from `first` to `last`.
fn contains_all(range: Range, first: Sequence, last: Sequence) -> bool {
    range.first <= first && last <= range.last
}

fn remove_from_sorted_list(
    list: &mut VecDeque<LoadedItem>,
    sequence: Sequence,
) -> Option<LoadedItem> {
    let position = list
        .binary_search_by_key(&sequence, LoadedItem::sequence)
        .ok()?;
    list.remove(position)
}

fn remove_entries_in_ranges(
    list: &mut VecDeque<LoadedItem>,
    ranges: &[Range],
    removed: &mut RemovedEntryTotals,
    visitor: &mut impl RemovedEntryVisitor,
) {
    let (Some(first), Some(last)) = (list.front(), list.back()) else {
        return;
    };
    let mut cursor = SequenceRangeCursor { remaining: ranges };
    if cursor
        .seek(first.sequence())
        .is_none_or(|range| range.first > last.sequence())
    {
        return;
    }
    list.retain(|loaded| {
        let is_removed = cursor.covers(loaded.sequence());
        if is_removed {
            removed.add(loaded);
            visitor.on_loaded_entry_removed(loaded);
        }
        !is_removed
    });
}
