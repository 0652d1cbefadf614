//! Index types for journal records and for *facts*, the state changes that the records contain.
//!
//! On a single node, a fact and its record have the same index. In a cluster, each node's journal
//! also holds Raft votes and superseded Raft entries, so the two indexes differ. Separate types
//! prevent one from being used in place of the other.

use super::fact::{Chunks, Origin};

/// The number of a fact, which is the same on all replicas. Queues refer to messages by it.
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
    /// Returns the facts that hold the chunks of a large message body, in order.
    #[doc(hidden)]
    pub fn facts(self) -> impl Iterator<Item = FactIndex> {
        self.indexes().map(FactIndex)
    }
}
