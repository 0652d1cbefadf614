//! Deduplication keys and their timestamps.

use smallvec::SmallVec;

use super::Entries;
use crate::QueueId;

/// A 128-bit hash of the value that identifies a message for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageKey(pub u128);

/// The deduplication keys of one message, by queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// When the message was enqueued, in milliseconds since 1970.
    pub at: u64,
    /// The message's key in each queue that has one for it.
    pub of: SmallVec<[(QueueId, MessageKey); 1]>,
}

impl Keys {
    /// Returns the message's key in a queue.
    pub fn in_queue(&self, queue: QueueId) -> Option<MessageKey> {
        self.of
            .iter()
            .find(|(id, _)| *id == queue)
            .map(|(_, key)| *key)
    }

    /// Returns the keys for queues in which the message is durable.
    pub(super) fn durable<'a>(
        &'a self,
        entries: &'a Entries,
    ) -> impl Iterator<Item = (QueueId, MessageKey)> + 'a {
        let is_durable = |queue| {
            entries
                .iter()
                .any(|entry| entry.queue == queue && entry.durable)
        };
        self.of
            .iter()
            .copied()
            .filter(move |(queue, _)| is_durable(*queue))
    }
}

/// A key in a queue's deduplication window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenKey {
    /// The key.
    pub key: MessageKey,
    /// When the message was enqueued, in milliseconds since 1970.
    pub at: u64,
}
