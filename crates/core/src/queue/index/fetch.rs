//! Read-ahead for entries near the head whose messages are not in memory.
//!
//! A backlog is read from disk in batches. The next batch is requested when half of the last one
//! has been delivered, so that a steady consumer never waits for the disk.

use std::sync::Arc;

use menzil_model::{Message, Sequence};

use super::QueueIndex;
use crate::api::FetchRequest;
use crate::queue::item::{LoadedItem, QueueItem};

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
    pub(crate) below: Sequence,
}

/// A read request under construction.
pub(super) struct DiskReadBatch {
    pub(super) wanted: Vec<FetchRequest>,
    room: u64,
}

impl DiskReadBatch {
    pub(super) fn with_limits(max: DiskReadLimits) -> Self {
        Self {
            wanted: Vec::new(),
            room: max.bytes,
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
        if bytes > self.room && !self.wanted.is_empty() {
            return false;
        }
        self.room = self.room.saturating_sub(bytes);
        loaded.is_loading = true;
        self.wanted.push(loaded.item.disk_read_request());
        true
    }
}

impl QueueIndex {
    /// Returns the next entry to deliver and the load state of its message.
    #[inline]
    pub(crate) fn head_with_load_state(&self) -> Option<(&QueueItem, MessageLoadState)> {
        let loaded = self.next_entry()?;
        let body = match &loaded.content {
            Some(_) => MessageLoadState::InMemory,
            None if loaded.is_loading => MessageLoadState::Loading,
            None => MessageLoadState::OnDisk,
        };
        Some((&loaded.item, body))
    }

    /// Iterates over the next entries to deliver, as long as their messages are in memory.
    pub(crate) fn next_items_in_memory(&self) -> impl Iterator<Item = &QueueItem> {
        let mut front = self.head.iter().peekable();
        let mut returned = self.requeued.values().peekable();
        let next = std::iter::from_fn(move || match (front.peek(), returned.peek()) {
            (Some(f), Some(r)) if r.sequence() < f.sequence() => returned.next(),
            (Some(_), _) => front.next(),
            (None, _) => returned.next(),
        });
        next.take_while(|loaded| loaded.content.is_some())
            .map(|loaded| &loaded.item)
    }

    /// Whether a read is in progress.
    pub(crate) fn is_reading_from_disk(&self) -> bool {
        self.fetching.in_progress > 0
    }

    /// Whether the next read batch should be requested.
    pub(crate) fn needs_read_ahead(&self) -> bool {
        self.fetching.batch_size > 0
            && self.fetching.in_progress == 0
            && self.is_read_batch_half_delivered()
    }

    /// Returns the number of deliveries after which [`QueueIndex::needs_read_ahead`] is true.
    #[inline]
    pub(super) fn deliveries_until_read_ahead(&self) -> usize {
        let reads = self.fetching;
        if reads.batch_size == 0 || reads.in_progress > 0 {
            return usize::MAX;
        }
        let count = reads.undelivered.saturating_sub(reads.batch_size / 2);
        usize::try_from(count).unwrap_or(usize::MAX)
    }

    /// Counts a disk read as in progress, for messages that are requested outside the normal
    /// read-ahead.
    pub(super) fn record_disk_read_started(&mut self, wanted: &[FetchRequest]) {
        self.fetching.in_progress += u32::from(!wanted.is_empty());
    }

    fn is_read_batch_half_delivered(&self) -> bool {
        self.fetching.undelivered <= self.fetching.batch_size / 2
    }

    /// Returns the next messages that are not in memory, in order, and marks them as requested.
    pub(crate) fn plan_disk_reads(&mut self, max: DiskReadLimits) -> Vec<FetchRequest> {
        let ahead = usize::try_from(self.fetching.undelivered).unwrap_or(usize::MAX);
        self.decode_upcoming_entries(ahead.saturating_add(max.messages));
        let mut request = DiskReadBatch::with_limits(max);
        request.wanted.reserve(self.head.len().min(max.messages));
        let mut add = |loaded: &mut LoadedItem| {
            request.wanted.len() < max.messages
                && loaded.sequence() < max.below
                && request.add(loaded)
        };
        let mut front = self.head.iter_mut().peekable();
        let has_room = self.requeued.values_mut().all(|returned| {
            let sequence = returned.sequence();
            std::iter::from_fn(|| front.next_if(|loaded| loaded.sequence() < sequence))
                .all(&mut add)
                && add(returned)
        });
        if has_room {
            front.all(add);
        }
        let wanted = request.wanted;
        self.fetching.in_progress += u32::from(!wanted.is_empty());
        self.fetching.batch_size = wanted.len() as u64;
        wanted
    }

    /// Decodes index pages and the newest entries until `count` entries are in the list of next
    /// entries (the head). That list stays within one and a half of the largest read batches, plus
    /// one page.
    fn decode_upcoming_entries(&mut self, count: usize) {
        let most = 3 * self
            .entries_per_index_page()
            .max(super::insertion::HEAD_ENTRIES);
        while self.head.len() < count.min(most) {
            let Some(page) = self.pages.pop_front() else {
                self.decode_tail_into_head();
                return;
            };
            page.append_entries_to(&mut self.head, self.durable);
            if let Some(later) = self.pages.get(super::PAGES_AHEAD) {
                later.prefetch_from_disk();
            }
        }
    }

    /// Records that a read completed.
    pub(crate) fn record_disk_read_completed(&mut self) {
        self.fetching.in_progress = self.fetching.in_progress.saturating_sub(1);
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
            return self.store_fetched_dead_letter(sequence, content);
        };
        loaded.is_loading = false;
        if content.is_some() && loaded.content.is_none() {
            loaded.content = content;
            self.content_bytes += loaded.evictable_bytes();
            self.fetching.undelivered += 1;
        }
        true
    }
}

pub(super) fn find_entry_mut(
    list: &mut std::collections::VecDeque<LoadedItem>,
    sequence: Sequence,
) -> Option<&mut LoadedItem> {
    let first = list.front()?.sequence();
    // If the sequences are consecutive, the position is the distance from the first one.
    let likely = usize::try_from(sequence.0.checked_sub(first.0)?).ok()?;
    let at = match list.get(likely) {
        Some(loaded) if loaded.sequence() == sequence => likely,
        _ => list
            .binary_search_by_key(&sequence, LoadedItem::sequence)
            .ok()?,
    };
    list.get_mut(at)
}
