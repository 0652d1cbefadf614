//! The interface to disk space for messages that are not in the journal (ADR 0005).
//!
//! A queue entry whose message is paged out has an [`Origin`] (a storage location) that the pager
//! chose. From then on the entry is encoded, and its message read, as if the message were in the
//! journal. Invariant: such an origin never reaches the journal or a checkpoint.

use std::fmt;
use std::sync::Arc;

use menzil_model::fact::{Origin, Packed};
use menzil_model::{Message, QueueId};

use crate::api::is_paged;

/// Removes from encoded queue entries those whose messages are paged out; `None` if none remain.
pub(crate) fn drop_paged_out_entries(page: Packed) -> Option<Packed> {
    let mut has_paged = false;
    // Each reference is a range of record indexes.
    page.for_each_reference(&mut |first, _| has_paged |= is_paged(first));
    if !has_paged {
        return Some(page);
    }
    Packed::pack(page.entries().filter(|entry| !is_paged(entry.origin.index)))
}

/// Stores the messages of one shard for as long as the process runs. It is called while the shard
/// is locked, so it must not wait for the disk. Dropping it frees everything that it stores.
///
/// The shard asks for a message with [`crate::Effect::Fetch`]; see
/// [`crate::FetchRequest::is_paged`].
pub trait Pager: fmt::Debug + Send + Sync {
    /// Whether [`Pager::store`] is likely to succeed.
    fn has_room(&self) -> bool;

    /// Stores a message for one queue entry. Returns its location, whose index has the
    /// [`crate::PAGED`] bit set, or `None` if there is no room.
    fn store(&self, message: &Arc<Message>) -> Option<Origin>;

    /// Like [`Pager::store`], for an entry of this queue. The messages of one queue are usually
    /// released in order, so storing them together lets their space be freed together.
    fn store_for_queue(&self, _queue: QueueId, message: &Arc<Message>) -> Option<Origin> {
        self.store(message)
    }

    /// Returns the disk space that the queue's messages keep in use beyond their own size.
    fn unused_bytes(&self, _queue: QueueId) -> u64 {
        0
    }

    /// Increments the reference count of a paged-out message.
    fn retain(&self, origin: Origin);

    /// Decrements the reference count of each of these paged-out messages.
    fn release(&self, origins: &[Origin]);
}
