//! The message counters of a queue.

use super::Queue;
use super::item::QueueItem;
use crate::statistics::{Consumed, Counters};

/// Event counts of a queue since the process started. Entries replayed during recovery are not
/// counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueCounters {
    /// Entries enqueued.
    pub entered: u64,
    /// Deliveries, including `basic.get`.
    pub delivered: u64,
    /// Entries that were acknowledged, explicitly or automatically.
    pub acknowledged: u64,
    /// Entries rejected without requeue.
    pub rejected: u64,
    /// Entries requeued.
    pub requeued: u64,
    /// Entries whose time to live ended.
    pub expired: u64,
    /// Entries that a length limit dropped.
    pub overflowed: u64,
    /// Entries that exceeded the delivery limit.
    pub limited: u64,
    /// Entries that were rejected, expired, dropped or over the delivery limit, and reached a queue
    /// through the dead-letter exchange.
    pub dead_lettered: u64,
    /// Entries purged.
    pub purged: u64,
    /// Entries removed because their journal record can no longer be read.
    pub damaged: u64,
    /// Publishes that the queue refused.
    pub refused: u64,
    /// The part of `refused` that was due to a full disk.
    pub refused_for_disk: u64,
    /// The number of refused publishes, apart from `refused_for_disk`, that had an identifier from
    /// a shovel or federation link. They entered no queue.
    pub refused_of_links: u64,
    /// Publishes dropped as duplicates.
    pub deduplicated: u64,
}

impl QueueCounters {
    /// Passes each counter to `visit`, so that [`super::DormantSession`] can save or restore it.
    pub(super) fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        let Self {
            entered,
            delivered,
            acknowledged,
            rejected,
            requeued,
            expired,
            overflowed,
            limited,
            dead_lettered,
            purged,
            damaged,
            refused,
            refused_for_disk,
            refused_of_links,
            deduplicated,
        } = self;
        for number in [
            entered,
            delivered,
            acknowledged,
            rejected,
            requeued,
            expired,
            overflowed,
            limited,
            dead_lettered,
            purged,
            damaged,
            refused,
            refused_for_disk,
            refused_of_links,
            deduplicated,
        ] {
            visit(number);
        }
    }

    /// Returns the number of entries that were permanently removed.
    pub fn left(&self) -> u64 {
        self.acknowledged
            + self.rejected
            + self.expired
            + self.overflowed
            + self.limited
            + self.purged
            + self.damaged
    }
}

impl Queue {
    /// Returns the queue's counts of deliveries and acknowledgements.
    pub(crate) fn delivery_and_ack_counts(&self) -> Consumed {
        self.delivery_counters
            .counts_by_kind(self.counters.delivered, self.counters.acknowledged)
    }

    /// Resets the counters after recovery, because an earlier process counted the replayed entries.
    pub(crate) fn reset_counters(&mut self) {
        self.counters = QueueCounters::default();
        self.entries_at_start = self.index.len();
    }

    /// Subtracts from the enqueue count the entries that an MQTT session returns to a shared
    /// subscription, as if they had never been enqueued here.
    pub(crate) fn subtract_from_enqueue_count(&mut self, count: u64) {
        let entered = count.min(self.counters.entered);
        self.counters.entered -= entered;
        self.entries_at_start = self.entries_at_start.saturating_sub(count - entered);
    }

    #[inline]
    pub(crate) fn count_delivery(&mut self, item: &QueueItem, shard: &mut Counters) {
        self.memory.mark_recently_used();
        self.counters.delivered += 1;
        shard.delivered += 1;
        if item.redelivered {
            shard.redelivered += 1;
            self.delivery_counters.redelivered += 1;
        }
    }
}
