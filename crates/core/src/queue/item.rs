//! An entry as a queue holds it, and the message it may hold with it.

use std::sync::Arc;

use menzil_model::fact::{Chunks, Entry, Extent, Origin, Returned, StoredEntry};
use menzil_model::{Message, Sequence};

use crate::api::Wanted;
use crate::memory::{Shelf, is_paged};

/// Memory that an entry and its message take beside the message's own bytes.
pub(super) const HELD_OVERHEAD_BYTES: u64 = 250;

/// An entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) sequence: Sequence,
    /// Where the journal or the pager has the message; index 0 if it is only in memory.
    pub(crate) origin: Origin,
    pub(crate) extent: Extent,
    pub(crate) expires_at: Option<u64>,
    /// The journal has the entry, not only the message.
    pub(crate) durable: bool,
    /// It is transient in a durable queue, and must not be packed, which would make it durable.
    pub(crate) stays_unpacked: bool,
    /// It went out before, or may have before a crash.
    pub(crate) redelivered: bool,
    /// Deliveries of it that failed, and how often it came back at all, where its queue counts.
    pub(crate) failed: u16,
    pub(crate) acquired: u16,
}

impl Item {
    /// A new entry of the message that lies there.
    #[inline]
    pub(crate) fn of(entry: &Entry, origin: Origin, extent: Extent) -> Self {
        Self {
            sequence: entry.sequence,
            origin,
            extent,
            expires_at: entry.expires_at,
            durable: entry.durable,
            stays_unpacked: false,
            redelivered: false,
            failed: 0,
            acquired: 0,
        }
    }

    /// An entry that was packed, in a queue that is `durable` or not.
    #[inline]
    pub(crate) fn unpacked(entry: StoredEntry, durable: bool) -> Self {
        Self {
            sequence: entry.sequence,
            origin: entry.origin,
            extent: entry.extent,
            expires_at: entry.expires_at,
            durable: durable && !is_paged(entry.origin.index),
            stays_unpacked: false,
            redelivered: false,
            failed: 0,
            acquired: 0,
        }
    }

    /// What of it is packed.
    pub(crate) fn to_stored(self) -> StoredEntry {
        StoredEntry {
            sequence: self.sequence,
            origin: self.origin,
            extent: self.extent,
            expires_at: self.expires_at,
        }
    }

    /// Whether it has delivery counts that a checkpoint must keep.
    pub(crate) fn is_counted(&self) -> bool {
        self.durable && self.acquired > 0
    }

    /// Its delivery counts as a checkpoint has them.
    pub(crate) fn to_returned(self, ready_at: Option<u64>) -> Returned {
        Returned {
            sequence: self.sequence,
            failed: self.failed,
            acquired: self.acquired,
            ready_at,
            group: None,
        }
    }

    /// What to ask the driver for, to have its message.
    pub(crate) fn wanted(&self) -> Wanted {
        Wanted {
            sequence: self.sequence,
            origin: self.origin,
            chunks: self.extent.chunks,
        }
    }

    /// Whether the message can be read from disk: from the journal or the pager.
    pub(crate) fn is_stored(&self) -> bool {
        self.origin.index != 0
    }

    /// Whether the entry may be packed once its message has left memory.
    #[inline]
    pub(crate) fn is_packable(&self) -> bool {
        self.is_stored() && !self.stays_unpacked
    }

    /// Whether the pager has the message.
    #[inline]
    pub(crate) fn is_paged(&self) -> bool {
        is_paged(self.origin.index)
    }

    /// Whether the journal has the message.
    #[inline]
    pub(crate) fn is_journaled(&self) -> bool {
        self.is_stored() && !self.is_paged()
    }

    /// Memory that its message takes where it is nowhere else.
    #[inline]
    pub(crate) fn transient_bytes(&self) -> u64 {
        if self.is_stored() {
            0
        } else {
            self.content_cost()
        }
    }

    /// Memory that its message takes.
    pub(crate) fn content_cost(&self) -> u64 {
        self.extent.total_bytes.saturating_add(HELD_OVERHEAD_BYTES)
    }
}

/// An entry with its message, where that is in memory.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) item: Item,
    /// Always there if it cannot be read from disk.
    pub(crate) content: Option<Arc<Message>>,
    /// The driver was asked for it.
    pub(crate) asked: bool,
}

impl Held {
    #[inline]
    pub(crate) fn new(item: Item, content: Option<Arc<Message>>) -> Self {
        Self {
            item,
            content,
            asked: false,
        }
    }

    pub(crate) fn sequence(&self) -> Sequence {
        self.item.sequence
    }

    /// Memory that letting its message go would give back: 0 where it is not here, or cannot be
    /// had elsewhere.
    #[inline]
    pub(crate) fn held_bytes(&self) -> u64 {
        match self.content {
            Some(_) if self.item.is_stored() => self.item.content_cost(),
            Some(_) | None => 0,
        }
    }

    /// Lets a message go that can be read again. Returns the memory that gives back.
    pub(crate) fn strip(&mut self) -> u64 {
        match self.take_content() {
            Some(_) => self.item.content_cost(),
            None => 0,
        }
    }

    /// Hands a message that is only in memory to the pager. Returns the memory that this frees.
    pub(crate) fn page_out(&mut self, shelf: &Shelf) -> u64 {
        let message = self.content.as_ref().filter(|_| !self.item.is_stored());
        let Some(origin) = message.and_then(|message| shelf.pager()?.store(message)) else {
            return 0;
        };
        self.item.origin = origin;
        self.item.extent.chunks = Chunks::default();
        self.strip()
    }

    /// Takes a message out that can be read again.
    #[inline]
    pub(crate) fn take_content(&mut self) -> Option<Arc<Message>> {
        self.content.take_if(|_| self.item.is_stored())
    }
}
