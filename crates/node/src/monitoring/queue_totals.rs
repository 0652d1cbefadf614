//! The sums over several queues, and their oldest messages.

use std::ops::AddAssign;

use menzil_core::{Arrival, QueueView};
use menzil_model::QueueId;

#[derive(Clone, Copy, Default)]
pub struct QueueTotals {
    pub queues: u64,
    pub ready: u64,
    pub unsettled: u64,
    pub ready_bytes: u64,
    pub unsettled_bytes: u64,
    pub memory_bytes: u64,
    pub consumers: u64,
    /// The part of `ready` that streams retain.
    pub in_streams: u64,
    /// The largest lag of a stream's reader.
    pub stream_lag_max: u64,
    pub oldest_ready: Option<OldestEntry>,
    pub oldest_unacknowledged: Option<OldestEntry>,
}

/// The oldest ready or unacknowledged message of a queue. Values are ordered by arrival time, so
/// the minimum over several queues is the oldest message of all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OldestEntry {
    pub arrival: Arrival,
    pub is_ready: bool,
    pub queue: QueueId,
}

impl QueueTotals {
    pub fn from_queue(queue: &QueueView) -> Self {
        let oldest = queue.oldest_entries().resolve_arrival_times();
        let entry = |arrival, is_ready| OldestEntry {
            arrival,
            is_ready,
            queue: queue.definition.id,
        };
        Self {
            queues: 1,
            ready: queue.ready,
            unsettled: queue.unsettled,
            ready_bytes: queue.ready_bytes,
            unsettled_bytes: queue.unsettled_bytes,
            memory_bytes: queue.memory_bytes,
            consumers: queue.consumers,
            in_streams: queue.stream.map_or(0, |_| queue.ready),
            stream_lag_max: queue.stream.map_or(0, |stream| stream.lag_max),
            oldest_ready: oldest.ready.map(|arrival| entry(arrival, true)),
            oldest_unacknowledged: oldest.unacknowledged.map(|arrival| entry(arrival, false)),
        }
    }

    pub fn from_queues(queues: &[QueueView]) -> Self {
        let mut totals = Self::default();
        for queue in queues {
            totals += Self::from_queue(queue);
        }
        totals
    }

    pub fn oldest(&self) -> Option<OldestEntry> {
        older(self.oldest_ready, self.oldest_unacknowledged)
    }
}

impl AddAssign for QueueTotals {
    fn add_assign(&mut self, other: Self) {
        self.queues += other.queues;
        self.ready += other.ready;
        self.unsettled += other.unsettled;
        self.ready_bytes += other.ready_bytes;
        self.unsettled_bytes += other.unsettled_bytes;
        self.memory_bytes += other.memory_bytes;
        self.consumers += other.consumers;
        self.in_streams += other.in_streams;
        self.stream_lag_max = self.stream_lag_max.max(other.stream_lag_max);
        self.oldest_ready = older(self.oldest_ready, other.oldest_ready);
        self.oldest_unacknowledged = older(self.oldest_unacknowledged, other.oldest_unacknowledged);
    }
}

impl OldestEntry {
    pub fn from_queue(queue: &QueueView) -> Option<Self> {
        QueueTotals::from_queue(queue).oldest()
    }
}

fn older(one: Option<OldestEntry>, other: Option<OldestEntry>) -> Option<OldestEntry> {
    one.into_iter().chain(other).min()
}
