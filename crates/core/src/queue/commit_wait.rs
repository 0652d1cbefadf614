//! Tracks entries that were moved here from another queue, as by dead-lettering, while the journal
//! record of that move may not be committed yet.
//!
//! Before the commit, a crash leaves the message in its source queue. It would be moved again and
//! delivered again without the redelivered flag, so the delivery waits for that record. A publish
//! lost in a crash does not reappear, so its delivery need not wait, except in a replicated shard:
//! there every delivery waits for the records of its message and its entry.

use super::item::QueueItem;

/// The value of `durable_move_index` with which every delivery waits for the record of its message.
const ALL_RECORDS: u64 = u64::MAX;

/// The journal indexes that must be committed before messages moved here from other queues, as by
/// dead-lettering, are delivered. Only the index of the last move is kept. Every durable entry up
/// to that index therefore waits for its own record, even if the entry was not moved.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeliveryCommitWait {
    /// The journal index of the last record that moved a message here as a durable entry. That
    /// record is the entry's `origin`. In a replicated shard, the value is `ALL_RECORDS`.
    durable_move_index: u64,
    /// The journal index of the last record that moved a durable message from another queue to a
    /// transient entry here. In a replicated shard this also covers entries that refer to existing
    /// journal records, and every delivery waits for it.
    transient_move_index: u64,
}

impl DeliveryCommitWait {
    /// Passes each journal index to `visit`, so that [`super::DormantSession`] can save or restore
    /// it.
    pub(super) fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        let Self {
            durable_move_index,
            transient_move_index,
        } = self;
        visit(durable_move_index);
        visit(transient_move_index);
    }

    /// Makes every later delivery wait until the journal record of its message is committed.
    pub(crate) fn hold_deliveries_until_commit(&mut self) {
        self.durable_move_index = ALL_RECORDS;
    }

    /// Makes deliveries wait for the journal record at `index`, with which a replicated shard added
    /// entries that refer to already stored messages, or took entries back from a client.
    pub(crate) fn wait_for_enqueue_commit(&mut self, index: u64) {
        // The index is stored as for a transient entry, because every delivery of a replicated
        // shard waits for that field.
        self.transient_move_index = self.transient_move_index.max(index);
    }

    /// Notes the journal index of the record that moved a message here from another queue, so that
    /// its delivery waits for the commit.
    pub(crate) fn wait_for_queue_move_commit(&mut self, is_durable: bool, index: u64) {
        let last = if is_durable {
            &mut self.durable_move_index
        } else {
            &mut self.transient_move_index
        };
        *last = index.max(*last);
    }

    /// Returns the journal index that must be committed before a transient entry is delivered.
    pub(crate) fn commit_index_for_transient(&self) -> u64 {
        self.transient_move_index
    }

    /// Returns the journal index that must be committed before this entry is delivered. The result
    /// is 0 if the delivery need not wait.
    #[inline]
    pub(crate) fn commit_index_for_delivery(&self, item: &QueueItem) -> u64 {
        let is_replicated = self.durable_move_index == ALL_RECORDS;
        if is_replicated && item.is_journaled() {
            item.origin.index.max(self.transient_move_index)
        } else if !item.durable {
            self.transient_move_index
        } else if item.origin.index <= self.durable_move_index {
            item.origin.index
        } else {
            0
        }
    }
}
