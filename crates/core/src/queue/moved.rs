//! Tracks entries that were moved into a queue by a record that may not be committed yet.
//!
//! Before the commit, a crash leaves the message in its source queue. It would be moved again and
//! delivered again without the redelivered flag, so the delivery waits for that record. A publish
//! lost in a crash does not reappear, so its delivery need not wait, except in a replicated shard:
//! there every delivery waits for the records of its message and its entry.

use super::item::Item;

/// The indexes of the latest moves into a queue. Entries from earlier records may also wait, each
/// for its own record.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moved {
    /// The last move that added durable entries, which have it as their origin. `u64::MAX` in a
    /// replicated shard.
    durable: u64,
    /// The last move of durable messages to transient entries. In a replicated shard this also
    /// covers entries added by reference, and every entry waits for it.
    transient: u64,
}

impl Moved {
    /// From now on every entry waits for the record of its message.
    pub(crate) fn wait_for_all(&mut self) {
        self.durable = u64::MAX;
    }

    /// Records the index at which a replicated shard added entries by reference.
    pub(crate) fn record_copy(&mut self, index: u64) {
        self.record(false, index);
    }

    /// Records the index of a move. `durable` says whether the new entry is in the journal.
    pub(crate) fn record(&mut self, durable: bool, index: u64) {
        let last = if durable {
            &mut self.durable
        } else {
            &mut self.transient
        };
        *last = index.max(*last);
    }

    /// Returns the journal index that deliveries of transient entries wait for.
    pub(crate) fn transient(&self) -> u64 {
        self.transient
    }

    /// Returns the journal index that must be committed before this entry is delivered.
    #[inline]
    pub(crate) fn waits_for(&self, item: &Item) -> u64 {
        if self.durable == u64::MAX && item.is_journaled() {
            item.origin.index.max(self.transient)
        } else if !item.durable {
            self.transient
        } else if item.origin.index <= self.durable {
            item.origin.index
        } else {
            0
        }
    }
}
