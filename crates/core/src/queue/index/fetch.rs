//! Read-ahead for entries near the head whose messages are not in memory.
//!
//! A backlog is read from disk in batches. The next batch is requested when half of the last one
//! has been delivered, so that a steady consumer never waits for the disk.
//!
//! The ready entries of a queue are, in delivery order, in its *head*, its *index pages* and its
//! *tail*. Pages and the tail may be compactly encoded. Requeued entries are in a separate map.

use std::sync::Arc;

use menzil_model::{Message, Sequence};

use super::QueueIndex;
use crate::api::FetchRequest;
use crate::queue::item::{LoadedItem, QueueItem};

/// For a read, the head may grow to this multiple of the page size or of `HEAD_ENTRIES`, whichever
/// is larger. That is enough for one and a half of the largest read batches.
const HEAD_GROWTH_FACTOR: usize = 3;

/// The load state of an entry's message.
pub(crate) enum MessageLoadState {
    /// In memory.
    InMemory,
    /// Being read from disk.
    Loading,
    /// Only on disk.
    OnDisk,
}

/// The progress of reading a queue's next messages from disk before they are delivered.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadAhead {
    /// The number of reads in progress.
    in_progress: u32,
    /// The number of messages in the last read; 0 if nothing was read recently.
    batch_size: u64,
    /// The number of messages that were read but not yet delivered.
    undelivered: u64,
}

impl ReadAhead {
    /// Whether a batch has been read, and the next one is not requested yet.
    #[inline]
    fn is_between_batches(self) -> bool {
        self.batch_size > 0 && self.in_progress == 0
    }

    pub(super) fn record_delivery(&mut self) {
        self.record_deliveries(1);
    }

    pub(super) fn record_deliveries(&mut self, count: u64) {
        self.undelivered = self.undelivered.saturating_sub(count);
    }

    /// Records that the messages read ahead were evicted.
    pub(super) fn record_eviction(&mut self) {
        self.undelivered = 0;
    }
}

/// The limits of one read batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskReadLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: u64,
    /// Entries at or above this sequence are not read.
    pub(crate) end_sequence: Sequence,
}

/// A read request under construction.
pub(super) struct DiskReadBatch {
    pub(super) requests: Vec<FetchRequest>,
    bytes_left: u64,
}

impl DiskReadBatch {
    pub(super) fn with_limits(limits: DiskReadLimits) -> Self {
        Self {
            requests: Vec::new(),
            bytes_left: limits.bytes,
        }
    }

    /// Adds the entry's message to the request, unless it is in memory or already requested.
    /// Returns false if the request is full.
    #[inline]
    pub(super) fn add(&mut self, loaded: &mut LoadedItem) -> bool {
        if loaded.content.is_some() || loaded.is_loading {
            return true;
        }
        let bytes = loaded.item.extent.total_bytes;
        // The first message is always accepted, so that one above the byte limit can be read.
        if bytes > self.bytes_left && !self.requests.is_empty() {
            return false;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        loaded.is_loading = true;
        self.requests.push(loaded.item.disk_read_request());
        true
    }
}

impl QueueIndex {
    /// Returns the next entry to deliver and the load state of its message.
    #[inline]
    pub(crate) fn head_with_load_state(&self) -> Option<(&QueueItem, MessageLoadState)> {
        let loaded = self.next_entry()?;
        let state = match &loaded.content {
            Some(_) => MessageLoadState::InMemory,
            None if loaded.is_loading => MessageLoadState::Loading,
            None => MessageLoadState::OnDisk,
        };
        Some((&loaded.item, state))
    }

    /// Iterates over the next entries to deliver, as long as their messages are in memory.
    pub(crate) fn next_items_in_memory(&self) -> impl Iterator<Item = &QueueItem> {
        let mut head = self.head.iter().peekable();
        let mut requeued = self.requeued.values().peekable();
        let in_delivery_order = std::iter::from_fn(move || match (head.peek(), requeued.peek()) {
            (Some(in_head), Some(in_requeued)) if in_requeued.sequence() < in_head.sequence() => {
                requeued.next()
            }
            (Some(_), _) => head.next(),
            (None, _) => requeued.next(),
        });
        in_delivery_order
            .take_while(|loaded| loaded.content.is_some())
            .map(|loaded| &loaded.item)
    }

    /// Whether a read is in progress.
    pub(crate) fn is_reading_from_disk(&self) -> bool {
        self.read_ahead.in_progress > 0
    }

    /// Whether the next read batch should be requested.
    pub(crate) fn needs_read_ahead(&self) -> bool {
        self.read_ahead.is_between_batches() && self.is_read_batch_half_delivered()
    }

    /// Returns the number of deliveries after which [`QueueIndex::needs_read_ahead`] is true.
    #[inline]
    pub(super) fn deliveries_until_read_ahead(&self) -> usize {
        let read_ahead = self.read_ahead;
        if !read_ahead.is_between_batches() {
            return usize::MAX;
        }
        let count = read_ahead
            .undelivered
            .saturating_sub(read_ahead.batch_size / 2);
        usize::try_from(count).unwrap_or(usize::MAX)
    }

    /// Counts a disk read as in progress, unless it requests no message.
    pub(super) fn record_disk_read_started(&mut self, requests: &[FetchRequest]) {
        if !requests.is_empty() {
            self.read_ahead.in_progress += 1;
        }
    }

    fn is_read_batch_half_delivered(&self) -> bool {
        self.read_ahead.undelivered <= self.read_ahead.batch_size / 2
    }

    /// Returns the next messages that are not in memory, in order, and marks them as requested.
    pub(crate) fn plan_disk_reads(&mut self, limits: DiskReadLimits) -> Vec<FetchRequest> {
        let undelivered = usize::try_from(self.read_ahead.undelivered).unwrap_or(usize::MAX);
        self.decode_upcoming_entries(undelivered.saturating_add(limits.messages));
        self.count_decoded_head();
        let mut batch = DiskReadBatch::with_limits(limits);
        batch.requests.reserve(self.head.len().min(limits.messages));
        self.fill_read_batch(&mut batch, limits);

        let requests = batch.requests;
        self.record_disk_read_started(&requests);
        self.read_ahead.batch_size = requests.len() as u64;
        requests
    }

    /// Adds the entries of the head and the requeued entries to the batch, in order of sequence,
    /// until a limit is reached.
    fn fill_read_batch(&mut self, batch: &mut DiskReadBatch, limits: DiskReadLimits) {
        let mut try_add = |loaded: &mut LoadedItem| {
            batch.requests.len() < limits.messages
                && loaded.sequence() < limits.end_sequence
                && batch.add(loaded)
        };
        let mut head = self.head.iter_mut().peekable();
        for requeued in self.requeued.values_mut() {
            while let Some(earlier) = head.next_if(|loaded| loaded.sequence() < requeued.sequence())
            {
                if !try_add(earlier) {
                    return;
                }
            }
            if !try_add(requeued) {
                return;
            }
        }
        for loaded in head {
            if !try_add(loaded) {
                return;
            }
        }
    }

    /// Decodes index pages and the tail until the head has `count` entries or reaches its limit.
    /// Pages are decoded whole, so the head may exceed the limit by one page.
    fn decode_upcoming_entries(&mut self, count: usize) {
        let base_entries = self
            .entries_per_index_page()
            .max(super::insertion::HEAD_ENTRIES);
        let head_entries_max = HEAD_GROWTH_FACTOR * base_entries;
        while self.head.len() < count.min(head_entries_max) {
            let Some(page) = self.pages.pop_front() else {
                self.decode_tail_into_head();
                return;
            };
            page.append_entries_to(&mut self.head, self.durable);
            if let Some(later_page) = self.pages.get(super::PAGES_AHEAD) {
                later_page.prefetch_from_disk();
            }
        }
    }

    /// Records that a read completed.
    pub(crate) fn record_disk_read_completed(&mut self) {
        self.read_ahead.in_progress = self.read_ahead.in_progress.saturating_sub(1);
    }

    /// Attaches a fetched message to its entry. Returns false if no entry waits for it any more.
    pub(crate) fn store_fetched_message(
        &mut self,
        sequence: Sequence,
        content: Option<Arc<Message>>,
    ) -> bool {
        let loaded = match self.requeued.get_mut(&sequence) {
            Some(loaded) => Some(loaded),
            None => find_entry_mut(&mut self.head, sequence),
        };
        let Some(loaded) = loaded.filter(|loaded| loaded.is_loading) else {
            // No ready entry waits for the message, so it may have been read for a pending dead
            // letter.
            return self.store_fetched_dead_letter(sequence, content);
        };
        loaded.is_loading = false;
        if content.is_some() && loaded.content.is_none() {
            loaded.content = content;
            self.evictable_bytes += loaded.evictable_bytes();
            self.read_ahead.undelivered += 1;
        }
        true
    }
}

/// Finds an entry in a list that is sorted by sequence.
pub(super) fn find_entry_mut(
    list: &mut std::collections::VecDeque<LoadedItem>,
    sequence: Sequence,
) -> Option<&mut LoadedItem> {
    let first = list.front()?.sequence();
    // If the sequences are consecutive, the position is the distance from the first one.
    let expected_position = usize::try_from(sequence.0.checked_sub(first.0)?).ok()?;
    let position = match list.get(expected_position) {
        Some(loaded) if loaded.sequence() == sequence => expected_position,
        _ => list
            .binary_search_by_key(&sequence, LoadedItem::sequence)
            .ok()?,
    };
    list.get_mut(position)
}
