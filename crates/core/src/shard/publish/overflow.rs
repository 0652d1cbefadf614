//! Queue length limits on publish: whether a queue is full, and which entries it drops.
//!
//! An *entry* is a message's place in a queue. *Pending* entries belong to the current publish or
//! transaction: they have been accepted but are not enqueued yet.

use menzil_model::fact::{Ranges, RemovalReason};
use menzil_model::{Fact, Message, QueueId};

use super::admission::{PendingEntries, PendingEntry};
use crate::delivery::{ConsumerRef, sequences_to_ranges};
use crate::publish_rules as rules;
use crate::queue::{Overflow, Queue, StoredQueue};
use crate::shard::declare::policy::DROPS_PER_CALL_MAX;
use crate::shard::{Clients, Queues};

impl Queues {
    /// Whether the message would exceed the queue's limit and no consumer can take it immediately.
    pub(crate) fn is_queue_full(
        &self,
        clients: &Clients,
        id: QueueId,
        pending: &PendingEntries,
        message: &Message,
    ) -> bool {
        let Some(queue) = self.by_id.get(&id) else {
            return false;
        };
        let added = pending.totals_of(id);
        // The pending entries use up the consumers' capacity first.
        rules::exceeds_limit(queue, added, queue.message_size_for_limit(message))
            && self.immediate_consumer_capacity(clients, id) <= added.count
    }

    /// Builds the journal facts that drop the oldest entries to make room for the `pending` ones,
    /// each with whether it is durable.
    pub(crate) fn build_overflow_drop_records(
        &self,
        clients: &Clients,
        pending: &PendingEntries,
    ) -> Vec<(Fact, bool)> {
        pending
            .queue_order
            .iter()
            .filter_map(|&queue| {
                let (ranges, durable) =
                    self.find_overflow_entries(clients, queue, pending, DROPS_PER_CALL_MAX)?;
                let fact = Fact::Settled {
                    queue,
                    ranges,
                    why: RemovalReason::Overflow,
                };
                Some((fact, durable))
            })
            .collect()
    }

    /// Returns the entries that a `drop-head` queue drops because of `pending`, and whether any is
    /// durable. The entries are dropped in delivery order, so a priority queue drops its highest
    /// priorities first, as in RabbitMQ. A policy may lower a limit by a lot, so the work of one
    /// call is bounded: at most `drops_max` plus the number of pending entries are dropped.
    ///
    /// Returns `None` if nothing is dropped.
    pub(crate) fn find_overflow_entries(
        &self,
        clients: &Clients,
        id: QueueId,
        pending: &PendingEntries,
        drops_max: usize,
    ) -> Option<(Ranges, bool)> {
        // A broadcast copies every full session, so the copy is not allocated on the heap.
        let copy;
        let queue = match self.by_id.get_stored(self.by_id.slot_of(&id)?, id)? {
            StoredQueue::Queue(queue) => queue,
            StoredQueue::Offline(session) => {
                copy = self.by_id.copy_dormant_queue(session);
                &copy
            }
        };
        let added = pending.entries_of(id);
        let drops_max = drops_max.saturating_add(added.len());
        let added_bytes = pending.totals_of(id).bytes;
        // A queue that dead-letters removes its excess after the new entries are enqueued.
        if queue.settings.overflow != Overflow::DropHead
            || queue.has_dead_letter_exchange()
            || !queue.would_exceed_length_limit(added.len() as u64, added_bytes)
        {
            return None;
        }

        let mut sorted = added.to_vec();
        sorted.sort_unstable_by_key(|entry| entry.sequence);
        // Entries that consumers take immediately do not count against the limit.
        let deliverable_count = usize::try_from(self.immediate_consumer_capacity(clients, id))
            .unwrap_or(usize::MAX)
            .min(added.len());
        let queued = sorted.get(deliverable_count..).unwrap_or_default();
        let mut count = queue.index.ready_count() + queued.len() as u64;
        let mut bytes =
            queue.ready_size_for_limit() + queued.iter().map(|entry| entry.size).sum::<u64>();

        let mut dropped = Vec::new();
        let mut durable = false;
        for entry in merge_in_delivery_order(queue, queued) {
            if !queue.settings.exceeds_length_limit(count, bytes) || dropped.len() >= drops_max {
                break;
            }
            dropped.push(entry.sequence);
            durable |= entry.durable;
            count -= 1;
            bytes -= entry.size;
        }
        (!dropped.is_empty()).then(|| (sequences_to_ranges(dropped), durable))
    }

    /// Returns how many entries the queue's consumers could take now, or 0 if it has ready entries.
    pub(crate) fn immediate_consumer_capacity(&self, clients: &Clients, id: QueueId) -> u64 {
        let Some(queue) = self
            .by_id
            .slot_of(&id)
            .and_then(|slot| self.by_id.get_non_dormant(slot, id))
            .filter(|queue| queue.index.ready_count() == 0)
        else {
            return 0;
        };

        let capacity_of = |recipient: &ConsumerRef| {
            let consumer = clients
                .consumers
                .get_by_slot(recipient.slot, recipient.consumer)?;
            if !clients.can_accept_delivery(consumer) {
                return Some(0);
            }

            let channel = clients.channels.get(&consumer.channel)?;
            Some(
                consumer
                    .remaining_prefetch()
                    .min(channel.remaining_prefetch()),
            )
        };
        queue
            .consumers
            .eligible_consumers()
            .iter()
            .filter_map(capacity_of)
            .fold(0, u64::saturating_add)
            .min(queue.allowed_deliveries())
    }
}

/// Merges the queue's ready entries that can be dropped with `added`, which is sorted by sequence.
fn merge_in_delivery_order(
    queue: &Queue,
    added: &[PendingEntry],
) -> impl Iterator<Item = PendingEntry> {
    // An entry that is exempt from expiry has already been delivered, and is exempt from length
    // limits too.
    let mut old_entries = queue
        .index
        .ready_items()
        .filter(|item| !queue.index.is_exempt_from_expiry(item))
        .map(|item| PendingEntry {
            sequence: item.sequence,
            size: queue.entry_size_for_limit(&item),
            durable: item.durable,
        })
        .peekable();
    let mut new_entries = added.iter().copied().peekable();
    std::iter::from_fn(move || match (old_entries.peek(), new_entries.peek()) {
        (Some(old), Some(new)) if new.sequence < old.sequence => new_entries.next(),
        (Some(_), _) => old_entries.next(),
        (None, _) => new_entries.next(),
    })
}
