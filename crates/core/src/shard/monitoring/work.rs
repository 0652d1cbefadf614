//! Follows the work of the consumers that can end a block.
//!
//! At the quota, they consume the *work queues*: the larger ones among the queues that have consumers or
//! have been polled.

use menzil_model::{Map, QueueId};

use super::backlog::{Measurement, is_polled};
use crate::queue::Queue;
use crate::shard::clients::Clients;

/// A backlog has stalled after this many reviews, about three seconds, in which nothing has left it.
pub(super) const STALL_REVIEWS: u32 = 30;

/// What consumers have done between two reviews.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    /// An estimate of the size of the messages that have left.
    pub(super) freed_bytes: u64,
    /// For how many reviews the oldest unfinished delivery has been the same, or 0 without one.
    pub(super) unacknowledged_reviews: u32,
}

/// What the last review has found in one queue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WorkMeter {
    removed_count: Option<u64>,
    oldest_delivery: Option<u64>,
    unacknowledged_reviews: u32,
}

impl WorkMeter {
    pub(super) fn update(&mut self, measurement: &Measurement) -> Work {
        let count = measurement.removed_count;
        let previous_count = self.removed_count.replace(count).unwrap_or(count);
        let average_bytes = measurement
            .message_bytes
            .div_ceil(measurement.message_count.max(1));
        if self.oldest_delivery != measurement.oldest_delivery {
            self.oldest_delivery = measurement.oldest_delivery;
            self.unacknowledged_reviews = 0;
        }
        self.unacknowledged_reviews += u32::from(self.oldest_delivery.is_some());
        Work {
            freed_bytes: count.saturating_sub(previous_count) * average_bytes,
            unacknowledged_reviews: self.unacknowledged_reviews,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct WorkQueues {
    last_scan: Scan,
    scan: Scan,
}

#[derive(Debug, Default)]
struct Scan {
    meters: Map<QueueId, WorkMeter>,
    largest_bytes: u64,
    work: Work,
    has_stalled_link: bool,
}

impl WorkQueues {
    pub(super) fn largest_bytes(&self) -> u64 {
        self.last_scan.largest_bytes
    }

    /// Whether a shovel or a federation link has stopped acknowledging the messages of a work queue.
    pub(super) fn has_stalled_link(&self) -> bool {
        self.last_scan.has_stalled_link
    }

    pub(super) fn observe(&mut self, queue: &Queue, clients: &Clients) {
        let id = queue.definition.id;
        let measurement = &Measurement::of_queue(queue);
        let previous = self.last_scan.meters.get(&id).copied();
        let bytes = measurement.message_bytes;
        let is_worked = previous.is_some() || measurement.has_consumer || is_polled(queue);
        if !is_worked || bytes <= self.largest_bytes() / 4 {
            return;
        }
        let mut meter = previous.unwrap_or_default();
        let work = meter.update(measurement);
        self.scan.meters.insert(id, meter);
        self.scan.largest_bytes = self.scan.largest_bytes.max(bytes);
        self.scan.has_stalled_link |=
            work.unacknowledged_reviews >= STALL_REVIEWS && is_read_by_link(queue, clients);
        let total = &mut self.scan.work;
        total.freed_bytes += work.freed_bytes;
        total.unacknowledged_reviews = total
            .unacknowledged_reviews
            .max(work.unacknowledged_reviews);
    }

    pub(super) fn finish_scan(&mut self) -> Work {
        self.last_scan = std::mem::take(&mut self.scan);
        self.last_scan.work
    }
}

fn is_read_by_link(queue: &Queue, clients: &Clients) -> bool {
    queue
        .consumers
        .iter_all()
        .filter_map(|listed| clients.consumers.get(&listed.consumer))
        .any(|consumer| consumer.id_generator.is_some())
}
