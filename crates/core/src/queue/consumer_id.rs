//! The identifiers by which queues refer to their consumers.

use crate::memory::SlotIndex;

/// A consumer's number; never reused while the shard lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConsumerId(pub(crate) u64);

/// A queue's reference to a consumer: its ID and slot index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConsumerRef {
    pub(crate) consumer: ConsumerId,
    pub(crate) slot: SlotIndex,
}
