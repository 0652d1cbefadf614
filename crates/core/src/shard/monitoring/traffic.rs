//! Totals of the counters of queues, exchanges and channels, including deleted ones.
//!
//! Totals are read one slice of [`VIEW_PAGE_SLOTS`] slots at a time, and objects may be deleted
//! between two reads. A deleted object's counters therefore stay in the slice where it was, so
//! that they are never missed or counted twice.

use super::{Monitoring, Shard};
use crate::delivery::Channel;
use crate::queue::Queue;
use crate::statistics::Traffic;
use crate::topology::VIEW_PAGE_SLOTS;

impl Shard {
    /// Returns the traffic totals of one slice of the queues, exchanges and channels; `None` past
    /// the last slice. The totals never decrease.
    pub fn traffic(&self, slice: usize) -> Option<Traffic> {
        self.traffic_with(slice, self.queue_traffic(slice * VIEW_PAGE_SLOTS))
    }

    /// Returns the totals of the existing queues in the slice that begins at the slot `from`.
    #[doc(hidden)]
    pub fn queue_traffic(&self, from: usize) -> Option<Traffic> {
        let mut sum = Traffic::default();
        for queue in self.queues.by_id.values_in_slots(from, VIEW_PAGE_SLOTS)? {
            sum.add_queue_counters(queue);
        }
        Some(sum)
    }

    /// Like [`Shard::traffic`], for a caller that has the current result of [`Shard::queue_traffic`].
    #[doc(hidden)]
    pub fn traffic_with(&self, slice: usize, queues: Option<Traffic>) -> Option<Traffic> {
        let from = slice * VIEW_PAGE_SLOTS;
        let channels = self.clients.channels.values_in_slots(from, VIEW_PAGE_SLOTS);
        let exchanges = self.topology.publish_counters_paginated(from);
        if queues.is_none() && channels.is_none() && exchanges.is_none() {
            return None;
        }

        let mut sum = self
            .monitoring
            .deleted_totals
            .get(&slice)
            .copied()
            .unwrap_or_default();
        sum += queues.unwrap_or_default();
        for channel in channels.into_iter().flatten() {
            sum.add_channel_counters(channel);
        }
        for publishes in exchanges.into_iter().flatten() {
            sum.exchange_publishes += publishes;
        }
        Some(sum)
    }
}

impl Monitoring {
    pub(crate) fn clear_deleted_totals(&mut self) {
        self.deleted_totals.clear();
    }

    /// Returns the totals to which the counters of a queue, exchange or channel are added when it
    /// is deleted from this slot of its table.
    pub(crate) fn deleted_totals_for_slot(&mut self, slot: usize) -> &mut Traffic {
        self.deleted_totals
            .entry(slot / VIEW_PAGE_SLOTS)
            .or_default()
    }
}

impl Traffic {
    pub(crate) fn add_queue_counters(&mut self, queue: &Queue) {
        if queue.role.is_visible_to_clients() {
            self.enqueued += queue.counters.entered;
            self.queue_deliveries += queue.delivery_and_ack_counts();
        }
    }

    pub(crate) fn add_channel_counters(&mut self, channel: &Channel) {
        self.channel_publishes += channel.publishes;
        self.channel_deliveries += channel.delivery_counts();
    }
}
