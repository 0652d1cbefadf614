//! The index of one queue: its ready entries in order, and its unacknowledged entries.
//!
//! ```text
//! settled …  | requeued | head | pages | tail | next sequence →
//!              ▲ delivered next: the lower of the first requeued entry and the first of the head
//! ```
//!
//! A sequence is a position in this order; a new entry usually goes at the end. An entry never
//! changes its sequence, so a requeued entry returns to its original position. The `insertion`
//! module handles insertions in the middle. The head and the tail almost always hold at most one
//! page of entries each. The pages between them are compactly encoded (packed) where possible, and
//! are not decoded until they become the head. The head is a plain list. The tail has two forms.
//! While entries are only appended and their messages are only on disk, they are encoded into
//! `packed_tail` as they arrive. Otherwise they are in the plain list `tail`.
//!
//! Invariants:
//! - An entry is in exactly one of these parts.
//! - The head precedes all pages, which precede the tail.
//! - The head is empty only if the pages and the tail are.
//! - At least one of `tail` and `packed_tail` is empty.

mod checkpoint;
mod checkpoint_size;
mod dead_letters;
mod delayed;
mod dormant;
mod expiry;
mod fetch;
mod handoff;
mod insertion;
mod invariants;
mod iteration;
mod oldest;
mod paging;
mod random_access;
mod recovery;
mod removal;
mod requeued;
mod runs;
mod scan;
mod size;
mod snapshot;
mod storage;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::fact::Packing;
use menzil_model::{Message, QueueId, Sequence};

use self::recovery::DeliveredBeforeCrash;
use super::item::{ENTRY_OVERHEAD_BYTES, LoadedItem, QueueItem};
use super::page::IndexPage;
use super::unsettled::UnackedEntries;
use crate::memory::IndexMemoryBudget;

pub(crate) use dead_letters::DeadLetterLoadState;
pub(crate) use dormant::SavedPages;
pub(crate) use fetch::{DiskReadLimits, MessageLoadState};
pub(crate) use handoff::{HandoffEntry, Placement, RecoveredWatermarks};
pub(crate) use oldest::OldestReadySearch;
pub(crate) use removal::RemovedEntryVisitor;
pub(crate) use scan::ScannedEntry;
pub(crate) use snapshot::EntriesSnapshot;
pub use snapshot::EntryState;

/// How many index pages behind the front of the queue are prefetched from disk.
const PAGES_AHEAD: usize = 3;

/// The capacity, in entries, that the buffers for the front and the end of an empty queue may keep.
const IDLE_CAPACITY: usize = 16;

/// The capacity, in bytes, that the empty buffer for a queue's newest encoded entries may keep.
const IDLE_TAIL_BYTES: usize = 64;

/// The entries of one queue. The fields that an insertion reads come first, for cache locality.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct QueueIndex {
    ready_count: u64,
    /// The total body size of the ready entries.
    ready_bytes: u64,
    /// The total size of the ready entries' whole messages.
    ready_total_bytes: u64,
    /// Memory used by messages that can be read again from disk, in all parts of the index.
    evictable_bytes: u64,
    /// The number of entries at which the tail becomes a page.
    page_entries: u32,
    /// The queue is durable: an entry whose message is in the journal is itself recorded there.
    durable: bool,
    /// Delivered entries stay until they are settled, regardless of expiry and length limits.
    retains_delivered: bool,
    /// The entries that disk reads and insertions in the middle have added or decoded since [`Self::pack_decoded_entries`].
    unpacked_count: u16,
    /// The newest entries of the queue, compactly encoded. If there are any, `tail` is empty.
    packed_tail: Packing,
    expiry: expiry::EarliestExpiry,
    /// Memory used by messages that exist only in memory.
    memory_only_bytes: u64,
    /// A mask for memory-only byte counts: all ones if messages can be paged out to disk, else 0.
    pageable_mask: u64,
    head: VecDeque<LoadedItem>,
    pages: VecDeque<IndexPage>,
    tail: VecDeque<LoadedItem>,
    requeued: BTreeMap<Sequence, LoadedItem>,
    unacked: UnackedEntries,
    /// The entries that may have been delivered before a crash.
    delivered_before_crash: DeliveredBeforeCrash,
    read_ahead: fetch::ReadAhead,
    page_budget: Arc<IndexMemoryBudget>,
    /// The pages that stay decoded for insertions in the middle.
    decoded_pages: Option<Box<insertion::DecodedIndexPages>>,
    /// Requeued entries that wait for a delayed retry.
    delayed: Option<Box<delayed::DelayedRetries>>,
    /// The queue for which messages are paged out.
    queue: QueueId,
}

impl QueueIndex {
    pub(crate) fn new(
        page_entries: usize,
        durable: bool,
        page_budget: Arc<IndexMemoryBudget>,
    ) -> Self {
        Self {
            page_entries: u32::try_from(page_entries.max(1)).unwrap_or(u32::MAX),
            durable,
            retains_delivered: false,
            unpacked_count: 0,
            pageable_mask: page_budget.message_pager().map_or(0, |_| u64::MAX),
            page_budget,
            head: VecDeque::new(),
            pages: VecDeque::new(),
            tail: VecDeque::new(),
            packed_tail: Packing::default(),
            requeued: BTreeMap::new(),
            unacked: UnackedEntries::default(),
            ready_count: 0,
            ready_bytes: 0,
            ready_total_bytes: 0,
            evictable_bytes: 0,
            memory_only_bytes: 0,
            delivered_before_crash: DeliveredBeforeCrash::default(),
            expiry: expiry::EarliestExpiry::default(),
            read_ahead: fetch::ReadAhead::default(),
            decoded_pages: None,
            delayed: None,
            queue: QueueId(0),
        }
    }

    /// Whether the queue is durable, so that its entries are recorded in the journal with their
    /// messages.
    pub(crate) fn is_durable_queue(&self) -> bool {
        self.durable
    }

    /// Makes delivered entries stay until they are settled, regardless of expiry and limits.
    pub(crate) fn exempt_delivered_from_expiry(&mut self) {
        self.retains_delivered = true;
    }

    /// Whether the entry is exempt from expiry and limits because it was delivered.
    pub(crate) fn is_exempt_from_expiry(&self, item: &QueueItem) -> bool {
        self.retains_delivered
            && (item.redelivered || self.delivered_before_crash.was_delivered(item.sequence))
    }

    /// Returns when the entry expires.
    pub(crate) fn expiry_of(&self, item: &QueueItem) -> Option<u64> {
        let expires_at = item.expires_at?;
        if self.is_exempt_from_expiry(item) {
            return None;
        }
        Some(expires_at)
    }

    /// Loads the fields that an insertion needs into the CPU cache; see
    /// [`super::Queue::prefetch_cache_lines`]. The result has no meaning.
    #[inline]
    pub(crate) fn prefetch_cache_lines(&self) -> u64 {
        let last = self.packed_tail.last().map_or(0, |last| last.0);
        self.ready_count ^ last
    }

    pub(crate) fn ready_count(&self) -> u64 {
        self.ready_count
    }

    /// Returns the total body size of the ready entries.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.ready_bytes
    }

    /// Returns the total message size of the ready entries.
    pub(crate) fn ready_total_bytes(&self) -> u64 {
        self.ready_total_bytes
    }

    #[inline]
    fn entries_per_index_page(&self) -> usize {
        self.page_entries as usize
    }

    /// Returns the lowest sequence among the entries in any state that are not in index pages.
    pub(crate) fn oldest_sequence_in_memory(&self) -> Option<Sequence> {
        self.entries_held_in_memory()
            .map(LoadedItem::sequence)
            .min()
    }

    /// Whether the oldest entry may have been delivered before a crash.
    pub(crate) fn begins_with_recovered_delivery(&self) -> bool {
        let oldest = self.oldest_sequence_in_memory();
        oldest.is_some_and(|sequence| self.delivered_before_crash.was_delivered(sequence))
    }

    /// Returns the number of unacknowledged entries.
    pub(crate) fn unsettled_count(&self) -> u64 {
        self.unacked.len()
    }

    /// Returns the number of ready, unacknowledged and delayed entries.
    pub(crate) fn len(&self) -> u64 {
        self.ready_count + self.unsettled_count() + self.delayed_count()
    }

    /// Whether no entry is ready or unacknowledged.
    #[inline]
    fn is_idle(&self) -> bool {
        self.ready_count + self.unsettled_count() == 0
    }

    /// Returns the memory used by messages that can be read again from disk.
    pub(crate) fn evictable_bytes(&self) -> u64 {
        self.evictable_bytes
    }

    /// Inserts an entry in order, almost always at the end. Its message stays in memory if it is
    /// the next to be delivered, or if the whole queue then uses at most `memory_limit` bytes of
    /// memory. Otherwise the message is read from disk before its delivery. If it is not in the
    /// journal, it is therefore paged out now, which means written to temporary disk space.
    pub(crate) fn insert(
        &mut self,
        item: QueueItem,
        content: Option<Arc<Message>>,
        memory_limit: u64,
    ) {
        self.insert_with_lazy_message(item, memory_limit, || content);
    }

    /// Like [`QueueIndex::insert`], but calls `content` to build the message only if it stays in
    /// memory or is paged out.
    ///
    /// The common case is fully inlined, so that the entry is written once, at its final address.
    /// Copying an entry just after writing it field by field stalls the processor on each store.
    #[inline]
    pub(crate) fn insert_with_lazy_message(
        &mut self,
        item: QueueItem,
        memory_limit: u64,
        content: impl FnOnce() -> Option<Arc<Message>>,
    ) {
        let content =
            if self.ready_count == 0 || self.memory_bytes_with_entry(&item) <= memory_limit {
                content()
            } else if item.is_on_disk() {
                None
            } else {
                return self.insert_and_page_out(item, content());
            };
        self.insert_entry(item, content);
    }

    #[expect(clippy::inline_always, reason = "see `insert_with_lazy_message`")]
    #[inline(always)]
    fn insert_entry(&mut self, item: QueueItem, content: Option<Arc<Message>>) {
        self.ready_count += 1;
        self.ready_bytes += item.extent.body_bytes;
        self.ready_total_bytes += item.extent.total_bytes;
        self.expiry.record_insert(item.expires_at);
        if !item.is_on_disk() {
            self.memory_only_bytes += item.message_memory_bytes();
        } else if content.is_some() {
            self.evictable_bytes += item.message_memory_bytes();
        }

        match self.last_ready_sequence() {
            Some(last) if last >= item.sequence => {
                self.expiry.record_out_of_order_insert(item.expires_at);
                self.insert_out_of_order(LoadedItem::new(item, content));
            }
            _ => self.push_back(item, content),
        }
    }

    /// Returns the memory that the messages of all ready entries and of `item` would use.
    #[inline]
    fn memory_bytes_with_entry(&self, item: &QueueItem) -> u64 {
        self.ready_count * ENTRY_OVERHEAD_BYTES
            + self.ready_total_bytes
            + item.message_memory_bytes()
    }

    fn add_to_totals(&mut self, loaded: &LoadedItem) {
        self.ready_count += 1;
        self.ready_bytes += loaded.item.extent.body_bytes;
        self.ready_total_bytes += loaded.item.extent.total_bytes;
    }

    /// Returns the highest sequence among the ready entries, ignoring requeued ones.
    #[inline]
    fn last_ready_sequence(&self) -> Option<Sequence> {
        self.packed_tail
            .last()
            .or_else(|| self.tail.back().map(LoadedItem::sequence))
            .or_else(|| self.pages.back().map(|page| page.last))
            .or_else(|| self.head.back().map(LoadedItem::sequence))
    }

    /// Appends an entry whose sequence is the highest so far. It goes to the head if that has room
    /// and nothing follows it, and otherwise to the tail. A full tail becomes a page.
    #[inline]
    fn push_back(&mut self, item: QueueItem, content: Option<Arc<Message>>) {
        let is_packable = content.is_none() && item.can_be_stored_compactly();
        if is_packable && !self.packed_tail.is_empty() {
            self.packed_tail.add(&item.to_stored_entry());
            if self.packed_tail.len() >= self.entries_per_index_page() {
                self.move_tail_to_index_pages();
            }
            return;
        }

        // An entry that can be encoded goes to the head only if the head is empty.
        let head_entries_max = if is_packable {
            1
        } else {
            self.entries_per_index_page()
        };
        let is_head_last = self.pages.is_empty() && self.tail_entry_count() == 0;
        if is_head_last && self.head.len() < head_entries_max {
            self.head.push_back(LoadedItem::new(item, content));
        } else if is_packable && self.tail.is_empty() {
            self.packed_tail.add(&item.to_stored_entry());
        } else {
            if !self.packed_tail.is_empty() {
                self.decode_tail_entries();
            }
            self.tail.push_back(LoadedItem::new(item, content));
        }

        if self.tail_entry_count() >= self.entries_per_index_page() {
            self.move_tail_to_index_pages();
        }
        if self.head.is_empty() {
            self.refill_head_buffer();
        }
    }

    fn tail_entry_count(&self) -> usize {
        self.packed_tail.len() + self.tail.len()
    }

    #[cold]
    fn move_tail_to_index_pages(&mut self) {
        if let Some(packed) = self.packed_tail.pack() {
            let summary = packed.summary();
            self.pages.push_back(IndexPage::from_encoded_entries(
                packed,
                summary,
                &self.page_budget,
            ));
            self.packed_tail.clear();
        }
        let entries = std::mem::take(&mut self.tail);
        self.pages
            .extend(IndexPage::from_entries(entries.into(), &self.page_budget));
    }

    /// Decodes the queue's newest entries into a plain list, so that they can be modified.
    fn decode_tail_entries(&mut self) {
        let entries = self
            .packed_tail
            .entries()
            .map(|entry| LoadedItem::new(QueueItem::from_stored_entry(entry, self.durable), None));
        self.tail.extend(entries);
        self.packed_tail.clear();
    }

    /// Edits the queue entries in one index page, and removes the page if none are left.
    fn edit_index_page(&mut self, at: usize, edit: impl FnOnce(&mut Vec<LoadedItem>)) {
        let Some(page) = self.pages.get_mut(at) else {
            return;
        };
        let mut entries = page.take_entries(self.durable);
        edit(&mut entries);
        match IndexPage::from_entries(entries, &self.page_budget) {
            Some(rebuilt) => *page = rebuilt,
            None => {
                self.pages.remove(at);
            }
        }
    }

    /// Refills the empty list of next entries (the head) with the entries that follow it.
    fn refill_head_buffer(&mut self) {
        while self.head.is_empty() {
            if let Some(page) = self.pages.pop_front() {
                self.head = page.into_entries(self.durable).into();
                if let Some(later) = self.pages.get(PAGES_AHEAD) {
                    later.prefetch_from_disk();
                }
            } else if !self.packed_tail.is_empty() {
                self.decode_tail_into_head();
            } else if self.tail.is_empty() {
                break;
            } else {
                std::mem::swap(&mut self.head, &mut self.tail);
            }
        }
        if self.ready_count == 0 {
            self.expiry = expiry::EarliestExpiry::default();
            if self.unacked.len() == 0 {
                self.release_buffers();
            }
        }
    }

    /// Decodes the queue's newest entries and appends them to the list of next entries (the head).
    /// There must be no index pages between the two.
    fn decode_tail_into_head(&mut self) {
        let entries = self
            .packed_tail
            .entries()
            .map(|entry| LoadedItem::new(QueueItem::from_stored_entry(entry, self.durable), None));
        self.head.extend(entries);
        self.packed_tail.clear();
    }

    /// Frees the buffers of an empty queue. Not called while entries are unacknowledged, because
    /// such a queue is active and would need the buffers again at once.
    fn release_buffers(&mut self) {
        for list in [&mut self.head, &mut self.tail] {
            if list.capacity() > IDLE_CAPACITY {
                *list = VecDeque::new();
            }
        }
        if self.pages.capacity() > 0 {
            self.pages = VecDeque::new();
        }
        self.decoded_pages = None;
        self.unpacked_count = 0;
        if self.packed_tail.capacity() > IDLE_TAIL_BYTES {
            self.packed_tail = Packing::default();
        }
        self.unacked.release_buffer();
    }

    #[inline]
    fn next_entry(&self) -> Option<&LoadedItem> {
        let front = self.head.front();
        match (front, self.requeued.first_key_value()) {
            (Some(front), Some((requeued, loaded))) if *requeued < front.sequence() => Some(loaded),
            (Some(front), _) => Some(front),
            (None, requeued) => requeued.map(|(_, loaded)| loaded),
        }
    }

    /// Returns the next entry to deliver.
    pub(crate) fn head(&self) -> Option<&QueueItem> {
        self.next_entry().map(|loaded| &loaded.item)
    }

    /// Returns the message of the next entry to deliver, if it is in memory.
    pub(crate) fn head_message(&self) -> Option<&Arc<Message>> {
        self.next_entry()?.content.as_ref()
    }

    /// Whether the entry exists and is ready.
    pub(crate) fn has_ready_entry(&self, sequence: Sequence) -> bool {
        let before = Sequence(sequence.0.saturating_sub(1));
        let next = self.ready_items_after(before).next();
        next.is_some_and(|item| item.sequence == sequence)
    }

    /// Whether the entry is ready or unacknowledged.
    pub(crate) fn has_ready_or_unacked(&self, sequence: Sequence) -> bool {
        self.is_unacked(sequence) || self.has_ready_entry(sequence)
    }

    /// Marks the next entry as unacknowledged and returns it with its message. A message that
    /// cannot be read again from disk stays in the index for a possible requeue; see
    /// [`QueueIndex::unacked_message`].
    pub(crate) fn take_head(&mut self) -> Option<(QueueItem, Option<Arc<Message>>)> {
        let is_requeued = match (self.head.front(), self.requeued.first_key_value()) {
            (Some(front), Some((requeued, _))) => *requeued < front.sequence(),
            (front, _) => front.is_none(),
        };
        let loaded = if is_requeued {
            let (_, loaded) = self.requeued.pop_first()?;
            loaded
        } else {
            self.head.pop_front()?
        };
        Some(self.mark_unacked(loaded))
    }

    /// Records the delivery of an entry that the caller has taken from the ready entries. Returns
    /// the entry, and its message unless the index must keep the only copy.
    #[inline]
    fn mark_unacked(&mut self, mut loaded: LoadedItem) -> (QueueItem, Option<Arc<Message>>) {
        self.subtract_from_totals(&loaded);
        if self.head.is_empty() {
            self.refill_head_buffer();
        }
        let content = loaded.take_evictable_message();
        if content.is_some() {
            self.evictable_bytes -= loaded.item.message_memory_bytes();
        }
        loaded.item.redelivered |= self
            .delivered_before_crash
            .was_delivered(loaded.item.sequence);
        let item = loaded.item;
        self.unacked.insert(loaded);
        self.read_ahead.record_delivery();
        (item, content)
    }

    /// Returns the message of an unacknowledged entry, if it is in memory.
    #[inline]
    pub(crate) fn unacked_message(&self, sequence: Sequence) -> Option<&Arc<Message>> {
        self.unacked.get(sequence)?.content.as_ref()
    }

    /// Inserts an entry that is delivered immediately. `content` is needed if the message is not on
    /// disk.
    #[inline]
    pub(crate) fn insert_unacked(&mut self, item: QueueItem, content: Option<Arc<Message>>) {
        if !item.is_on_disk() {
            self.memory_only_bytes += item.message_memory_bytes();
        } else if content.is_some() {
            self.evictable_bytes += item.message_memory_bytes();
        }
        self.unacked.insert(LoadedItem::new(item, content));
    }

    fn subtract_from_totals(&mut self, loaded: &LoadedItem) {
        self.ready_count -= 1;
        self.ready_bytes -= loaded.item.extent.body_bytes;
        self.ready_total_bytes -= loaded.item.extent.total_bytes;
    }

    /// Requeues an unacknowledged entry at its original position. Returns false if there is no such
    /// entry.
    pub(crate) fn requeue(&mut self, sequence: Sequence) -> bool {
        let Some(loaded) = self.unacked.remove(sequence) else {
            return false;
        };
        self.make_entry_ready(loaded);
        true
    }

    /// Like [`QueueIndex::requeue`], for an entry that was never sent: it is not marked as
    /// redelivered.
    pub(crate) fn requeue_unsent(&mut self, sequence: Sequence) -> bool {
        let Some(mut loaded) = self.unacked.remove(sequence) else {
            return false;
        };
        loaded.is_loading = false;
        self.add_to_totals(&loaded);
        self.expiry.record_requeue(loaded.item.expires_at);
        self.requeued.insert(sequence, loaded);
        true
    }

    /// Returns whether an entry was delivered, or may have been before a crash; `None` if it does
    /// not exist.
    pub(crate) fn was_sent(&mut self, sequence: Sequence) -> Option<bool> {
        if self.is_unacked(sequence) {
            return Some(true);
        }
        let (item, ..) = self.ready_entry_with_message(sequence)?;
        Some(item.redelivered || self.delivered_before_crash.was_delivered(sequence))
    }

    /// Caches an already available message in its ready entry, to save a disk read, if the entry is
    /// near the front of the queue.
    pub(crate) fn cache_message_in_entry(
        &mut self,
        sequence: Sequence,
        content: Option<Arc<Message>>,
    ) {
        let found = fetch::find_entry_mut(&mut self.head, sequence);
        if let Some(loaded) = found.filter(|loaded| loaded.content.is_none()) {
            loaded.content = content;
            self.evictable_bytes += loaded.evictable_bytes();
        }
    }

    pub(crate) fn is_unacked(&self, sequence: Sequence) -> bool {
        self.unacked.get(sequence).is_some()
    }

    pub(crate) fn is_unacked_and_durable(&self, sequence: Sequence) -> bool {
        self.unacked
            .get(sequence)
            .is_some_and(|loaded| loaded.item.durable)
    }
}

/// The most bytes that are added when a queue's newest encoded entries become an index page.
const TAIL_OVERHEAD_BYTES: u64 = 80;

/// Calls `visit` with the journal records that one entry references.
pub(crate) fn for_each_journal_record_of(item: &QueueItem, visit: &mut dyn FnMut(u64, u64)) {
    if !item.is_journaled() {
        return;
    }
    visit(item.origin.index, 1);
    let chunks = item.extent.chunks;
    if chunks.count > 0 {
        visit(chunks.first, chunks.count.into());
    }
}
