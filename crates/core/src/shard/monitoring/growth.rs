//! Measures publishes to growing queues while memory or disk is near its watermark (ADR 0022).

use menzil_model::{Map, QueueId};

use super::Shard;
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::Queues;
use crate::shard::session::Sessions;

impl Shard {
    /// Sets whether memory or disk is near its watermark. Growth is measured from that moment.
    pub fn set_near_watermark(&mut self, is_near: bool) {
        self.monitoring
            .set_near_watermark(is_near, self.sessions.retained_bytes);
    }

    /// Returns the bytes published to growing queues since the last call.
    pub fn take_growth_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.monitoring.growth_bytes)
    }
}

impl Monitoring {
    fn set_near_watermark(&mut self, is_near: bool, retained_bytes: u64) {
        if self.is_near_watermark != is_near {
            self.is_near_watermark = is_near;
            self.queue_bytes_min = Map::default();
            self.retained_bytes_min = retained_bytes;
        }
    }

    /// Counts a message of `bytes` as growth if any of its target queues is growing.
    pub(super) fn count_queue_growth(
        &mut self,
        queues: &Queues,
        targets: impl Iterator<Item = QueueId>,
        bytes: u64,
    ) {
        let mut growing_count = 0;
        for id in targets {
            let Some(queue) = queues.by_id.get(&id) else {
                continue;
            };
            let backlog_bytes = queue.index.ready_bytes()
                + queue.index.unsettled_bytes()
                + queue.index.len() * ENTRY_BYTES;
            let bytes_min = self.queue_bytes_min.entry(id).or_insert(backlog_bytes);
            if is_growing(backlog_bytes, bytes_min) {
                growing_count += 1;
            }
        }
        if growing_count > 0 {
            self.growth_bytes += bytes + growing_count * ENTRY_BYTES;
        }
    }

    /// Counts growth of the retained messages, which are treated as one queue.
    pub(super) fn count_retained_message_growth(&mut self, sessions: &Sessions, bytes: u64) {
        if is_growing(sessions.retained_bytes, &mut self.retained_bytes_min) {
            self.growth_bytes += bytes;
        }
    }
}

/// Lowers `bytes_min`, a queue's smallest size so far, to its current size `bytes` if necessary.
/// Returns whether the queue has grown by more than `IGNORED_GROWTH_BYTES` since that minimum.
fn is_growing(bytes: u64, bytes_min: &mut u64) -> bool {
    *bytes_min = bytes.min(*bytes_min);
    bytes - *bytes_min > IGNORED_GROWTH_BYTES
}

/// The bytes counted for an entry in addition to its body.
const ENTRY_BYTES: u64 = 128;

/// Growth that is ignored: even if consumers keep up, a queue varies by a few socket reads.
const IGNORED_GROWTH_BYTES: u64 = 1 << 20;
