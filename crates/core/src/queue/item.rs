//! A queue entry in memory, optionally with its message.
//!
//! An *entry* is a message's place in a queue, and is called an *item* in the names of these types.
//! The entries of a long queue are compactly encoded in blocks called *index pages*.

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;

use menzil_model::fact::{Chunks, Entry, Extent, Origin, Returned, StoredEntry};
use menzil_model::{Message, QueueId, Sequence};

use crate::api::{FetchRequest, is_paged};
use crate::memory::IndexMemoryBudget;

/// The memory overhead of an entry and its message, apart from the message's own bytes.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 250;

/// A queue entry, without its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueueItem {
    pub(crate) sequence: Sequence,
    /// The message's location in the journal or in temporary disk space; index 0 if only in memory.
    pub(crate) origin: Origin,
    /// The sizes of the message, and the journal records that hold the chunks of a large body.
    pub(crate) extent: Extent,
    pub(crate) expires_at: Option<u64>,
    /// The journal records that the message is in this queue, so the entry survives a restart.
    pub(crate) durable: bool,
    /// The entry is transient in a durable queue. The entry must not be encoded in an index page,
    /// which has no per-entry flag and would restore it as durable.
    pub(crate) must_stay_decoded: bool,
    /// The entry was delivered before, or may have been before a crash.
    pub(crate) redelivered: bool,
    /// The number of failed deliveries, if the queue counts them.
    pub(crate) failed_count: u16,
    /// The number of deliveries that ended in a requeue, whether or not they failed.
    pub(crate) acquired_count: u16,
}

impl QueueItem {
    /// Creates an entry for the message stored at `origin`.
    #[inline]
    pub(crate) fn from_entry(entry: &Entry, origin: Origin, extent: Extent) -> Self {
        Self {
            sequence: entry.sequence,
            origin,
            extent,
            expires_at: entry.expires_at,
            durable: entry.durable,
            must_stay_decoded: false,
            redelivered: false,
            failed_count: 0,
            acquired_count: 0,
        }
    }

    /// Restores an entry from its compact encoding. `durable` says whether the queue is durable.
    #[inline]
    pub(crate) fn from_stored_entry(entry: StoredEntry, durable: bool) -> Self {
        Self {
            sequence: entry.sequence,
            origin: entry.origin,
            extent: entry.extent,
            expires_at: entry.expires_at,
            // A paged-out message is only in temporary disk space, so it does not survive a
            // restart.
            durable: durable && !is_paged(entry.origin.index),
            must_stay_decoded: false,
            redelivered: false,
            failed_count: 0,
            acquired_count: 0,
        }
    }

    /// Returns the fields of the entry that its compact encoding stores.
    pub(crate) fn to_stored_entry(self) -> StoredEntry {
        StoredEntry {
            sequence: self.sequence,
            origin: self.origin,
            extent: self.extent,
            expires_at: self.expires_at,
        }
    }

    /// Whether the entry has delivery counts that a checkpoint must keep.
    pub(crate) fn has_delivery_counts(&self) -> bool {
        self.durable && self.acquired_count > 0
    }

    /// Returns the entry's delivery counts as a checkpoint stores them.
    pub(crate) fn to_requeue_record(self, ready_at: Option<u64>) -> Returned {
        Returned {
            sequence: self.sequence,
            failed: self.failed_count,
            acquired: self.acquired_count,
            ready_at,
            group: None,
        }
    }

    /// Returns the request to read the entry's message from disk.
    pub(crate) fn disk_read_request(&self) -> FetchRequest {
        FetchRequest {
            sequence: self.sequence,
            origin: self.origin,
            chunks: self.extent.chunks,
        }
    }

    /// Whether the message can be read from disk: from the journal or from temporary space.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.origin.index != 0
    }

    /// Whether the entry may be compactly encoded once its message has left memory.
    #[inline]
    pub(crate) fn can_be_stored_compactly(&self) -> bool {
        self.is_on_disk() && !self.must_stay_decoded
    }

    /// Whether the message was paged out to temporary disk space, as opposed to written to the
    /// journal.
    #[inline]
    pub(crate) fn is_paged_out(&self) -> bool {
        is_paged(self.origin.index)
    }

    /// Whether the journal has the message.
    #[inline]
    pub(crate) fn is_journaled(&self) -> bool {
        self.is_on_disk() && !self.is_paged_out()
    }

    /// Returns the message's memory use if it exists only in memory, and otherwise 0.
    #[inline]
    pub(crate) fn memory_only_bytes(&self) -> u64 {
        if self.is_on_disk() {
            0
        } else {
            self.message_memory_bytes()
        }
    }

    #[inline]
    pub(crate) fn sizes(&self) -> MessageSizes {
        MessageSizes {
            body_bytes: self.extent.body_bytes,
            total_bytes: self.extent.total_bytes,
        }
    }

    /// Returns the memory that the message uses when loaded.
    pub(crate) fn message_memory_bytes(&self) -> u64 {
        self.extent.total_bytes.saturating_add(ENTRY_OVERHEAD_BYTES)
    }
}

/// The size of some messages, without and with their properties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MessageSizes {
    pub(crate) body_bytes: u64,
    pub(crate) total_bytes: u64,
}

impl AddAssign for MessageSizes {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.body_bytes += other.body_bytes;
        self.total_bytes += other.total_bytes;
    }
}

impl SubAssign for MessageSizes {
    #[inline]
    fn sub_assign(&mut self, other: Self) {
        self.body_bytes -= other.body_bytes;
        self.total_bytes -= other.total_bytes;
    }
}

/// An entry with its message, if that is in memory.
#[derive(Clone, Debug)]
pub(crate) struct LoadedItem {
    pub(crate) item: QueueItem,
    /// Always present if the message cannot be read from disk.
    pub(crate) content: Option<Arc<Message>>,
    /// A read of the message is in progress.
    pub(crate) is_loading: bool,
}

impl LoadedItem {
    #[inline]
    pub(crate) fn new(item: QueueItem, content: Option<Arc<Message>>) -> Self {
        Self {
            item,
            content,
            is_loading: false,
        }
    }

    pub(crate) fn sequence(&self) -> Sequence {
        self.item.sequence
    }

    /// Returns the memory that evicting the message would free: 0 if it is not loaded or not on
    /// disk.
    #[inline]
    pub(crate) fn evictable_bytes(&self) -> u64 {
        match self.content {
            Some(_) if self.item.is_on_disk() => self.item.message_memory_bytes(),
            Some(_) | None => 0,
        }
    }

    /// Evicts the message if it can be read again. Returns the memory freed.
    pub(crate) fn evict_message(&mut self) -> u64 {
        match self.take_evictable_message() {
            Some(_) => self.item.message_memory_bytes(),
            None => 0,
        }
    }

    /// Writes a memory-only message to temporary disk space. Returns the memory that this frees.
    pub(crate) fn page_out_message(
        &mut self,
        queue: QueueId,
        page_budget: &IndexMemoryBudget,
    ) -> u64 {
        let Some(message) = &self.content else {
            return 0;
        };
        if self.item.is_on_disk() {
            return 0;
        }
        let Some(origin) = page_budget.page_out(queue, message) else {
            return 0;
        };
        self.item.origin = origin;
        // The pager stores the whole message, so the entry refers to no separate body chunks.
        self.item.extent.chunks = Chunks::default();
        self.evict_message()
    }

    /// Removes and returns the in-memory message, if it can be read again from disk.
    #[inline]
    pub(crate) fn take_evictable_message(&mut self) -> Option<Arc<Message>> {
        if self.item.is_on_disk() {
            self.content.take()
        } else {
            None
        }
    }
}
