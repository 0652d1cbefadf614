//! Delivery and settlement of entries with consecutive sequences, with the totals updated once for
//! each run. The result is the same as for one entry at a time.
//!
//! A *run* is such a series of entries with consecutive sequences.

use std::sync::Arc;

use menzil_model::{Message, Sequence};

use super::QueueIndex;
use crate::memory::MessagePool;
use crate::queue::JournalReferencesToRelease;
use crate::queue::item::{MessageSizes, QueueItem};

impl QueueIndex {
    /// Iterates over the next entries to deliver, as long as their sequences are consecutive, they
    /// were never delivered, their messages are in memory and no disk read is due.
    #[inline]
    pub(crate) fn next_run(&self) -> impl Iterator<Item = (&QueueItem, &Arc<Message>)> {
        // Only the first contiguous part of the ring buffer is used, so the run may end early.
        let (front, _) = self.head.as_slices();
        let first = front
            .first()
            .map_or(Sequence(0), |loaded| loaded.item.sequence);
        // There is no run if a requeued entry may come first, or if a later entry is
        // unacknowledged.
        let is_in_order = self.requeued.is_empty() && self.unacked.can_append(first);
        let count = if is_in_order {
            self.deliveries_until_read_ahead()
        } else {
            0
        };

        let front = front.get(..count).unwrap_or(front);
        front.iter().zip(first.0..).map_while(|(loaded, sequence)| {
            let item = &loaded.item;
            let continues_run = item.sequence.0 == sequence
                && !item.redelivered
                && item.acquired_count == 0
                && !self.delivered_before_crash.was_delivered(item.sequence);
            if !continues_run {
                return None;
            }
            Some((item, loaded.content.as_ref()?))
        })
    }

    /// Marks the first `count` entries of [`QueueIndex::next_run`] as unacknowledged. Messages that
    /// can be read again from disk go to `pool`.
    pub(crate) fn take_run(&mut self, count: usize, pool: &mut MessagePool) {
        let count = count.min(self.head.len());
        let mut sizes = MessageSizes::default();
        let mut evicted_bytes = 0;
        for loaded in self.head.range_mut(..count) {
            sizes += loaded.item.sizes();
            evicted_bytes += loaded.evictable_bytes();
            pool.recycle(loaded.take_evictable_message());
        }

        self.unacked.append(self.head.drain(..count), sizes);
        self.ready_count -= count as u64;
        self.ready_bytes -= sizes.body_bytes;
        self.ready_total_bytes -= sizes.total_bytes;
        self.evictable_bytes -= evicted_bytes;
        self.read_ahead.record_deliveries(count as u64);
        if self.head.is_empty() {
            self.refill_head_buffer();
        }
    }

    /// Removes up to `count` of the oldest unacknowledged entries, as long as their sequences count
    /// up from `first` and all or none are durable. Returns their number, and whether they were
    /// durable.
    pub(crate) fn settle_run(
        &mut self,
        first: Sequence,
        count: u64,
        releases: &mut JournalReferencesToRelease,
        pool: &mut MessagePool,
    ) -> (u64, bool) {
        let durable = self
            .unacked
            .first()
            .is_some_and(|loaded| loaded.item.durable);
        let mut next = first.0;
        let end = first.0 + count;
        self.unacked.remove_oldest_while(|loaded| {
            let continues_run =
                next != end && loaded.item.sequence.0 == next && loaded.item.durable == durable;
            if !continues_run {
                return false;
            }
            next += 1;
            releases.add_removed_entry(&loaded.item);
            self.memory_only_bytes -= loaded.item.memory_only_bytes();
            if loaded.content.is_some() {
                self.evictable_bytes -= loaded.evictable_bytes();
                pool.recycle(loaded.content.take());
            }
            true
        });

        if self.is_idle() {
            self.release_buffers();
        }
        (next - first.0, durable)
    }
}
