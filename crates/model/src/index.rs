//! The two numberings of a shard's log.
//!
//! They agree on a single node. In a cluster each node's journal also holds votes and superseded
//! entries, so reading the record with a fact's number returns another fact.

use super::fact::{Chunks, Origin};

/// The number of a fact, which is the same on all replicas. Queues name their messages by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FactIndex(pub u64);

/// The number of a record in this node's journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordIndex(pub u64);

impl Origin {
    /// The fact that holds the message.
    #[doc(hidden)]
    #[inline]
    pub fn fact(self) -> FactIndex {
        FactIndex(self.index)
    }
}

impl Chunks {
    /// The facts that hold the body, in its order.
    #[doc(hidden)]
    pub fn facts(self) -> impl Iterator<Item = FactIndex> {
        self.indexes().map(FactIndex)
    }
}
