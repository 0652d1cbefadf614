//! Acknowledging and requeuing a queue's delivered entries.
//!
//! An *entry* is a message's place in a queue, and *settling* an entry removes it after delivery. A
//! *run* is a series of entries with consecutive sequences.

use menzil_model::Sequence;
use menzil_model::fact::{Range, RemovalReason, Returned};

use super::Queue;
use super::releases::JournalReferencesToRelease;
use super::settle_batch::SettleBatch;
use crate::memory::MessagePool;
use crate::mqtt::SESSION_FLAG_BITS;

/// The parts of the shard that must be updated when an entry is settled.
pub(crate) struct SettleContext<'a> {
    pub(crate) releases: &'a mut JournalReferencesToRelease,
    pub(crate) pool: &'a mut MessagePool,
    pub(crate) settle_batch: &'a mut SettleBatch,
}

impl Queue {
    /// Acknowledges a delivered entry. Returns false if it does not exist.
    #[inline]
    pub(crate) fn acknowledge(
        &mut self,
        sequence: Sequence,
        context: &mut SettleContext<'_>,
    ) -> bool {
        let Some(is_durable) = self.settle(sequence, context) else {
            return false;
        };
        if is_durable {
            let id = self.definition.id;
            context
                .settle_batch
                .add(id, sequence, RemovalReason::Acknowledged);
        }
        true
    }

    /// Like [`Queue::acknowledge`], for an MQTT session. Consecutive entries are journaled as one
    /// range, although the QoS flags in their sequence numbers leave gaps between them.
    pub(crate) fn acknowledge_in_mqtt_session(
        &mut self,
        sequence: Sequence,
        context: &mut SettleContext<'_>,
    ) -> bool {
        let Some(is_durable) = self.settle(sequence, context) else {
            return false;
        };
        if is_durable {
            let id = self.definition.id;
            context.settle_batch.add_settled_range(
                id,
                sequence_range_ignoring_flags(sequence),
                RemovalReason::Acknowledged,
            );
        }
        true
    }

    /// Like [`Queue::acknowledge`], for a `no-ack` consumer.
    #[inline]
    pub(crate) fn auto_acknowledge(
        &mut self,
        sequence: Sequence,
        context: &mut SettleContext<'_>,
    ) -> bool {
        let Some(is_durable) = self.settle(sequence, context) else {
            return false;
        };
        if is_durable {
            context
                .settle_batch
                .add_auto_ack(self.definition.id, sequence);
        }
        true
    }

    /// Like [`Queue::acknowledge`] or [`Queue::auto_acknowledge`] for the `count` sequences from
    /// `first` on. Returns the number of entries that existed.
    pub(crate) fn acknowledge_run(
        &mut self,
        first: Sequence,
        count: u64,
        is_automatic: bool,
        context: &mut SettleContext<'_>,
    ) -> u64 {
        let (mut acknowledged, durable) = match self.message_groups {
            None => self
                .index
                .settle_run(first, count, context.releases, context.pool),
            // Message groups must be updated for each entry, so nothing is settled in bulk.
            Some(_) => (0, false),
        };
        self.counters.acknowledged += acknowledged;
        if acknowledged > 0 && durable {
            let last = Sequence(first.0 + acknowledged - 1);
            let id = self.definition.id;
            let run = Range { first, last };
            context
                .settle_batch
                .add_acknowledged_run(id, run, is_automatic);
        }

        // Entries that could not be settled as a run are settled one at a time.
        let remaining = first.0 + acknowledged..first.0 + count;
        for sequence in remaining.map(Sequence) {
            let existed = if is_automatic {
                self.auto_acknowledge(sequence, context)
            } else {
                self.acknowledge(sequence, context)
            };
            if existed {
                acknowledged += 1;
            }
        }
        acknowledged
    }

    /// Removes an acknowledged entry. Returns whether it was durable, or `None` if it does not
    /// exist.
    #[inline]
    fn settle(&mut self, sequence: Sequence, context: &mut SettleContext<'_>) -> Option<bool> {
        let durable = self
            .index
            .settle(sequence, context.releases, context.pool)?;
        self.settle_in_message_group(sequence);
        self.counters.acknowledged += 1;
        Some(durable)
    }

    /// Updates the message groups after an unacknowledged entry was settled.
    #[inline]
    pub(crate) fn settle_in_message_group(&mut self, sequence: Sequence) {
        if let Some(groups) = &mut self.message_groups {
            groups.record_settlement(sequence);
        }
    }

    /// Requeues an unacknowledged entry at its original position. Returns false if it does not
    /// exist.
    pub(crate) fn requeue(&mut self, sequence: Sequence) -> bool {
        let is_requeued = self.index.requeue(sequence);
        if is_requeued && let Some(groups) = &mut self.message_groups {
            groups.record_requeue(sequence);
        }
        is_requeued
    }

    /// Requeues an entry with new delivery counts, and possibly a retry delay. Returns false if it
    /// does not exist.
    pub(crate) fn apply_requeue(&mut self, requeue: &Returned) -> bool {
        let is_requeued = self.index.apply_requeue(requeue);
        if is_requeued && let Some(groups) = &mut self.message_groups {
            match requeue.ready_at {
                Some(_) => groups.record_retry_delay(requeue.sequence, requeue.group),
                None => groups.record_requeue(requeue.sequence),
            }
        }
        is_requeued
    }

    /// Makes up to `count_max` entries ready whose retry delay has ended.
    pub(crate) fn end_due_retry_delays(&mut self, now: u64, count_max: usize) {
        let groups = &mut self.message_groups;
        self.index.end_due_retry_delays(now, count_max, |sequence| {
            if let Some(groups) = groups {
                groups.record_requeue(sequence);
            }
        });
    }

    /// Returns the delivery counts and retry delays of requeued entries, for a checkpoint.
    pub(crate) fn snapshot_delivery_counts(&self) -> Vec<Returned> {
        let mut records = self.index.snapshot_delivery_counts();
        if let Some(groups) = &self.message_groups {
            for record in &mut records {
                if record.ready_at.is_some() {
                    record.group = groups.group_of_delayed(record.sequence);
                }
            }
        }
        records
    }
}

/// Returns the range of sequence numbers that differ from this MQTT session entry's only in the low
/// bits for QoS and flags. Only one of them is in use.
pub(crate) fn sequence_range_ignoring_flags(sequence: Sequence) -> Range {
    let flag_mask = (1 << SESSION_FLAG_BITS) - 1;
    Range {
        first: Sequence(sequence.0 & !flag_mask),
        last: Sequence(sequence.0 | flag_mask),
    }
}
