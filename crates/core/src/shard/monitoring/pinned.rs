//! The disk space that a backlog keeps in use beyond its own messages.
//!
//! A transaction is one journal record, which stays whole while any of its messages does. A backlog
//! therefore *pins* the messages of its transactions that other queues have long delivered.

use std::collections::BTreeMap;

use menzil_model::QueueId;
use menzil_model::fact::Entry;

use super::backlog::{BacklogId, Measurement};
use super::blocks::Blocks;
use super::sharing::Recipients;
use crate::queue::QueueTable;

#[derive(Debug)]
pub(super) struct Pinned {
    bytes: u64,
    removed_count: u64,
}

impl Pinned {
    pub(super) fn new(bytes: u64, measurement: &Measurement) -> Self {
        Self {
            bytes,
            removed_count: measurement.removed_count,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Deducts the part of the messages that have left, and returns the rest.
    pub(super) fn update(&mut self, measurement: &Measurement) -> u64 {
        let left_count = measurement.removed_count.saturating_sub(self.removed_count);
        self.removed_count = measurement.removed_count;
        let count = measurement.message_count;
        self.bytes = self.bytes.saturating_mul(count) / (count + left_count).max(1);
        self.bytes
    }
}

impl Blocks {
    /// Messages also leave a queue without a consumer, by `basic.get` or when they expire.
    fn keeps_messages(&self, queues: &QueueTable, id: QueueId) -> bool {
        let measurement = Measurement::of(queues, id);
        let was_emptied = measurement.message_count == 0 && measurement.removed_count > 0;
        let tracked = self.tracked.get(&BacklogId::Queue(id));
        let is_drained = was_emptied || tracked.is_some_and(|tracked| tracked.growth.is_drained);
        measurement.accumulates() && !is_drained
    }

    /// Observes the size and the entries of each message in a transaction that is about to be stored.
    pub(super) fn observe_transaction<'a>(
        &mut self,
        queues: &QueueTable,
        messages: impl Iterator<Item = (u64, &'a [Entry])>,
    ) {
        // These are the messages that no backlog accumulates, in all and for each queue.
        let mut passing_bytes = 0;
        let mut own_bytes: BTreeMap<QueueId, u64> = BTreeMap::new();
        for (bytes, entries) in messages {
            let keeps = |entry: &Entry| self.keeps_messages(queues, entry.queue);
            let bytes = if entries.iter().any(keeps) { 0 } else { bytes };
            passing_bytes += bytes;
            for entry in entries {
                *own_bytes.entry(entry.queue).or_default() += bytes;
            }
        }

        let measurements = own_bytes.keys().map(|id| Measurement::of(queues, *id));
        let recipients = Recipients::new(0, measurements);
        for (id, bytes) in own_bytes {
            if bytes < passing_bytes
                && let Some(tracked) = self.tracked.get_mut(&BacklogId::Queue(id))
            {
                let measurement = Measurement::of(queues, id);
                let pinned = tracked
                    .pinned
                    .get_or_insert_with(|| Box::new(Pinned::new(0, &measurement)));
                pinned.bytes += (passing_bytes - bytes) / recipients.count_for(&measurement);
            }
        }
    }
}
