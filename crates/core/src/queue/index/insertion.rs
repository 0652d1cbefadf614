//! Insertion in the middle of a queue.
//!
//! When the sequence encodes a priority or a due time, entries arrive in any order, but often at a
//! few positions: the end of each priority, or a few seconds from now. The first few insertions
//! into an encoded page are therefore buffered. The next one decodes the page into a plain list,
//! which stays decoded for later insertions. The least recently used decoded page is encoded again.
//! With random positions, a page is decoded once for each full buffer.
//!
//! An oversized page is normally split in half. If the page grows at one position, it is split just
//! after that position instead, so that continued growth there produces full pages.
//!
//! Thousands of queues can each have such decoded entries. Those therefore count toward the memory of
//! messages, and are encoded when a queue's messages are evicted.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::Sequence;

use super::QueueIndex;
use crate::queue::item::LoadedItem;
use crate::queue::page::{IndexPage, IndexPageContent};

/// The most queue entries in index pages that stay decoded for insertions, excluding the most
/// recently used page.
const DECODED_ENTRIES_MAX: u64 = 2048;

/// The most index pages that stay decoded, so that entries can be inserted cheaply.
const DECODED_PAGES_MAX: usize = 32;

/// An encoded index page buffers inserted entries up to the page size divided by this number. The
/// buffer stays in memory even if no more entries arrive.
const BUFFER_DIVISOR: usize = 8;

/// The minimum number of inserted entries that an encoded index page buffers.
const BUFFER_ENTRIES_MIN: usize = 2;

/// The number of entries at the front of a queue that may stay decoded, whatever the page size:
/// enough for two disk read batches.
pub(super) const HEAD_ENTRIES: usize = 512;

/// About the most entries that the head and the decoded pages hold together.
const UNPACKED_COUNT_MAX: u16 = 4096;
/// The head keeps this many entries when the rest are encoded, and no shorter page is made.
const PACKED_HEAD_ENTRIES: usize = 32;

/// An index page that was decoded to insert entries. It may since have been removed or re-encoded.
#[derive(Clone, Copy, Debug)]
struct DecodedIndexPage {
    /// The last entry of the index page.
    last: Sequence,
    /// The most recently inserted entry.
    last_inserted: Sequence,
}

/// The index pages that stay decoded for insertions, least recently used first.
#[derive(Debug, Default)]
pub(super) struct DecodedIndexPages {
    pages: Vec<DecodedIndexPage>,
}

impl DecodedIndexPages {
    fn take_page_ending_at(&mut self, last: Sequence) -> Option<DecodedIndexPage> {
        let position = self
            .pages
            .iter()
            .rposition(|decoded| decoded.last == last)?;
        Some(self.pages.remove(position))
    }
}

/// How an oversized index page is divided into a front part and a back part.
#[derive(Clone, Copy)]
struct PageSplit {
    front_entries: usize,
    /// Whether the front part is the one that is encoded. The other part stays decoded.
    encodes_front: bool,
}

impl PageSplit {
    /// Splits after the entry at `position`. The front part is encoded only if it fills a page.
    fn after_entry(position: usize, entries_per_page: usize) -> Self {
        let front_entries = position + 1;
        Self {
            front_entries,
            encodes_front: front_entries >= entries_per_page,
        }
    }
}

impl QueueIndex {
    #[cold]
    pub(super) fn insert_out_of_order(&mut self, loaded: LoadedItem) {
        self.count_unpacked(1);
        let sequence = loaded.sequence();
        let is_in_head = |last: &LoadedItem| last.sequence() >= sequence;
        if self.head.back().is_some_and(is_in_head) {
            insert_sorted(&mut self.head, loaded);
            self.split_oversized_head_buffer();
            return;
        }

        let page_index = self.pages.partition_point(|page| page.last < sequence);
        if page_index < self.pages.len() {
            self.insert_into_index_page(self.page_for_insertion(page_index, sequence), loaded);
            return;
        }

        self.count_unpacked(self.packed_tail.len() as u64);
        self.decode_tail_entries();
        insert_sorted(&mut self.tail, loaded);
        if self.tail.len() >= self.entries_per_index_page() {
            self.move_tail_to_index_pages();
        }
    }

    fn count_unpacked(&mut self, count: u64) {
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        self.unpacked_count = self
            .unpacked_count
            .saturating_add(count)
            .min(UNPACKED_COUNT_MAX);
    }

    /// Counts a long head as memory that can be freed. Thousands of queues can read a backlog at once.
    pub(super) fn count_decoded_head(&mut self) {
        if self.head.len() >= 2 * PACKED_HEAD_ENTRIES {
            let count = (self.head.capacity() / 2) as u64;
            self.count_unpacked(count.saturating_sub(self.unpacked_count.into()));
        }
    }

    /// Estimates the memory that [`Self::pack_decoded_entries`] would free. A list has up to twice the
    /// capacity that it needs.
    #[inline]
    pub(crate) fn unpacked_bytes(&self) -> u64 {
        u64::from(self.unpacked_count) * 2 * size_of::<LoadedItem>() as u64
    }

    /// Encodes what disk reads and insertions in the middle have left decoded.
    pub(crate) fn pack_decoded_entries(&mut self) {
        if std::mem::take(&mut self.unpacked_count) == 0 {
            return;
        }
        let decoded_pages = self.decoded_pages.take().unwrap_or_default();
        for decoded in &decoded_pages.pages {
            self.reencode_page(decoded);
        }
        if self.head.len() >= 2 * PACKED_HEAD_ENTRIES {
            self.encode_head_after(PACKED_HEAD_ENTRIES);
        }
        self.head.shrink_to_fit();
        if self.tail.len() >= PACKED_HEAD_ENTRIES {
            self.move_tail_to_index_pages();
        }
    }

    /// If too many entries at the front of the queue are decoded, encodes the later ones.
    fn split_oversized_head_buffer(&mut self) {
        let entries_to_keep = 2 * self.entries_per_index_page().max(HEAD_ENTRIES);
        // The head may double before it is split, so that splits are rare.
        let split_threshold = 2 * entries_to_keep;
        if self.head.len() < split_threshold {
            return;
        }
        self.encode_head_after(entries_to_keep);
        self.head.shrink_to(split_threshold);
    }

    fn encode_head_after(&mut self, entries_to_keep: usize) {
        while self.head.len() > entries_to_keep {
            let page_start = self
                .head
                .len()
                .saturating_sub(self.entries_per_index_page());
            let split_position = entries_to_keep.max(page_start);
            let mut entries: Vec<LoadedItem> = self.head.split_off(split_position).into();
            // Cancel pending disk reads: an entry in an encoded index page cannot hold its message.
            for loaded in &mut entries {
                loaded.is_loading = false;
            }
            if let Some(page) = IndexPage::from_entries(entries, &self.page_budget) {
                self.pages.push_front(page);
            }
        }
    }

    /// Returns the number of entries above which a page is split.
    fn page_entries_max(&self) -> u64 {
        2 * u64::from(self.page_entries)
    }

    fn buffered_insertions_max(&self) -> usize {
        (self.entries_per_index_page() / BUFFER_DIVISOR).max(BUFFER_ENTRIES_MIN)
    }

    /// Chooses the page for a new entry, given the first page `page_index` that does not end before
    /// it. An entry between two pages goes to the earlier one if that is decoded and has room.
    fn page_for_insertion(&self, page_index: usize, sequence: Sequence) -> usize {
        let is_between_pages = page_index > 0
            && self
                .pages
                .get(page_index)
                .is_some_and(|page| page.first > sequence);
        if is_between_pages
            && let Some(previous) = self.pages.get(page_index - 1)
            && previous.is_decoded()
            && previous.count < self.page_entries_max()
        {
            return page_index - 1;
        }
        page_index
    }

    /// Inserts a queue entry into index page `page_index`, and splits the page if it becomes too
    /// large.
    fn insert_into_index_page(&mut self, page_index: usize, loaded: LoadedItem) {
        let entries_max = self.page_entries_max();
        let sequence = loaded.sequence();
        let buffered_max = self.buffered_insertions_max();
        let mut decoded_pages = self.decoded_pages.take().unwrap_or_default();
        let Some(page) = self.pages.get_mut(page_index) else {
            return;
        };

        let tracked = decoded_pages.take_page_ending_at(page.last);
        if tracked.is_none() {
            if page.count < entries_max && page.can_buffer_insertion(&loaded, buffered_max) {
                page.buffer_insertion(&loaded);
                self.decoded_pages = Some(decoded_pages);
                return;
            }
            let decoded_count = page.count;
            self.count_unpacked(decoded_count);
            self.reencode_least_recent_pages(&mut decoded_pages.pages);
        }
        // The page is borrowed again because re-encoding other pages needed the whole index.
        let Some(page) = self.pages.get_mut(page_index) else {
            return;
        };

        let position = page.insert(loaded, self.durable);
        let mut last = page.last;
        if page.count > entries_max {
            // The page grows at one position if this entry directly follows the previous insertion.
            let grows_at_one_position = tracked
                .is_some_and(|decoded| page.count_entries_up_to(decoded.last_inserted) == position);
            let split = if grows_at_one_position {
                PageSplit::after_entry(position, self.entries_per_index_page())
            } else {
                PageSplit {
                    front_entries: self.entries_per_index_page(),
                    encodes_front: true,
                }
            };
            last = self.split_index_page(page_index, split).unwrap_or(last);
        }

        decoded_pages.pages.push(DecodedIndexPage {
            last,
            last_inserted: sequence,
        });
        self.decoded_pages = Some(decoded_pages);
    }

    /// Splits an index page, encodes one part and leaves the other decoded. Returns the last
    /// sequence of the decoded part.
    fn split_index_page(&mut self, page_index: usize, split: PageSplit) -> Option<Sequence> {
        let PageSplit {
            front_entries,
            encodes_front,
        } = split;
        let page = self.pages.get_mut(page_index)?;
        let mut front = page.take_entries(self.durable);
        let back = front.split_off(front_entries);
        let (front, back) = if encodes_front {
            (
                IndexPage::from_entries(front, &self.page_budget)?,
                IndexPage::new_decoded(back)?,
            )
        } else {
            (
                IndexPage::new_decoded(front)?,
                IndexPage::from_entries(back, &self.page_budget)?,
            )
        };
        let decoded_last = if encodes_front { back.last } else { front.last };
        *page = back;
        self.pages.insert(page_index, front);
        Some(decoded_last)
    }

    /// Re-encodes the least recently used decoded index pages, until the limits allow decoding
    /// another. Page positions do not change.
    fn reencode_least_recent_pages(&mut self, decoded_pages: &mut Vec<DecodedIndexPage>) {
        let entry_count_of = |decoded: &DecodedIndexPage| {
            let page = find_decoded_page(&self.pages, decoded.last)
                .and_then(|page_index| self.pages.get(page_index));
            page.map_or(0, |page| page.count)
        };
        let mut entries: u64 = decoded_pages.iter().map(entry_count_of).sum();
        let mut excess_pages = 0;
        for decoded in decoded_pages.iter() {
            let can_decode_another = entries <= DECODED_ENTRIES_MAX
                && decoded_pages.len() - excess_pages < DECODED_PAGES_MAX;
            if can_decode_another {
                break;
            }
            entries -= entry_count_of(decoded);
            excess_pages += 1;
        }

        for decoded in decoded_pages.drain(..excess_pages) {
            self.reencode_page(&decoded);
        }
    }

    fn reencode_page(&mut self, decoded: &DecodedIndexPage) {
        if let Some(page_index) = find_decoded_page(&self.pages, decoded.last) {
            // An empty edit rebuilds the page, which encodes it if possible.
            self.edit_index_page(page_index, |_| {});
        }
    }

    /// Checks the limits on decoded index pages, page sizes and insertion buffers; for tests.
    pub(super) fn check_index_page_invariants(&self) {
        let could_be_encoded = |page: &&IndexPage| match &page.content {
            IndexPageContent::Encoded(_) => false,
            IndexPageContent::Decoded(entries) => {
                entries.iter().all(IndexPage::can_be_stored_compactly)
            }
        };
        let tracked = self
            .decoded_pages
            .as_ref()
            .map_or(&[][..], |decoded_pages| &decoded_pages.pages);
        for page in self.pages.iter().filter(could_be_encoded) {
            assert!(tracked.iter().any(|decoded| decoded.last == page.last));
        }
        assert!(tracked.len() <= DECODED_PAGES_MAX);
        let entries_max = self.page_entries_max();
        assert!(self.pages.iter().all(|page| page.count <= entries_max));
        let buffered_max = self.buffered_insertions_max();
        for page in &self.pages {
            if let IndexPageContent::Encoded(page) = &page.content {
                assert!(page.buffered_insertion_count() <= buffered_max);
            }
        }
    }
}

/// Returns the position of the decoded index page whose last entry is `last`.
fn find_decoded_page(pages: &VecDeque<IndexPage>, last: Sequence) -> Option<usize> {
    let page_index = pages.partition_point(|page| page.last < last);
    let page = pages.get(page_index).filter(|page| page.last == last)?;
    page.is_decoded().then_some(page_index)
}

fn insert_sorted(list: &mut VecDeque<LoadedItem>, loaded: LoadedItem) {
    let sequence = loaded.sequence();
    let position = list.partition_point(|other| other.sequence() < sequence);
    list.insert(position, loaded);
}

impl IndexPage {
    fn is_decoded(&self) -> bool {
        matches!(self.content, IndexPageContent::Decoded(_))
    }

    /// Returns the number of entries in a decoded index page up to and including `sequence`.
    fn count_entries_up_to(&self, sequence: Sequence) -> usize {
        match &self.content {
            IndexPageContent::Encoded(_) => 0,
            IndexPageContent::Decoded(entries) => {
                entries.partition_point(|loaded| loaded.sequence() <= sequence)
            }
        }
    }

    /// Whether the index page is encoded and can buffer the entry without being decoded.
    fn can_buffer_insertion(&self, loaded: &LoadedItem, buffered_max: usize) -> bool {
        match &self.content {
            IndexPageContent::Encoded(page) => {
                page.buffered_insertion_count() < buffered_max
                    && !page.has_delivery_history()
                    && Self::can_be_stored_compactly(loaded)
            }
            IndexPageContent::Decoded(_) => false,
        }
    }

    /// Buffers an inserted entry, so that the index page need not be decoded.
    fn buffer_insertion(&mut self, loaded: &LoadedItem) {
        self.add_to_totals(loaded);
        if let IndexPageContent::Encoded(page) = &mut self.content {
            page.buffer_insertion(&loaded.item.to_stored_entry());
        }
    }

    fn add_to_totals(&mut self, loaded: &LoadedItem) {
        self.count += 1;
        self.body_bytes += loaded.item.extent.body_bytes;
        self.total_bytes += loaded.item.extent.total_bytes;
        self.evictable_bytes += loaded.evictable_bytes();
        self.transient_bytes += loaded.item.memory_only_bytes();
        let expiries = [self.earliest_expiry, loaded.item.expires_at];
        self.earliest_expiry = expiries.into_iter().flatten().min();
        self.first = self.first.min(loaded.sequence());
        self.last = self.last.max(loaded.sequence());
    }

    /// Decodes the index page into a list and inserts an entry. Returns the entry's position in it.
    fn insert(&mut self, loaded: LoadedItem, durable: bool) -> usize {
        self.add_to_totals(&loaded);
        self.decode_in_place(durable);
        let IndexPageContent::Decoded(entries) = &mut self.content else {
            return 0;
        };
        let entries = Arc::make_mut(entries);
        let sequence = loaded.sequence();
        let position = entries.partition_point(|other| other.sequence() < sequence);
        entries.insert(position, loaded);
        position
    }

    fn decode_in_place(&mut self, durable: bool) {
        if matches!(self.content, IndexPageContent::Encoded(_)) {
            let entries = self.take_entries(durable);
            self.content = IndexPageContent::Decoded(Arc::new(entries));
        }
    }
}
