//! The *work queues* of a virtual host that has reached its quota: the larger ones among the queues
//! with unacknowledged deliveries. Their consumers can end the block, so they must not stall.

use menzil_model::{Map, QueueId};

use super::backlog::Measurement;

#[derive(Debug, Default)]
pub(super) struct WorkQueues {
    /// The last `Measurement::removed_count` of each work queue.
    removed_counts: Map<QueueId, u64>,
    /// The size of the largest work queue in the last complete scan.
    pub(super) largest_bytes: u64,
    scan: WorkScan,
}

/// What one scan of all queues has found.
#[derive(Debug, Default)]
pub(super) struct WorkScan {
    removed_counts: Map<QueueId, u64>,
    largest_bytes: u64,
    pub(super) freed_bytes: u64,
    pub(super) awaits_acknowledgement: bool,
}

impl WorkQueues {
    pub(super) fn observe(&mut self, id: QueueId, measurement: &Measurement) {
        let previous = self.removed_counts.get(&id).copied();
        let bytes = measurement.message_bytes;
        // A worker that polls holds no delivery between two tasks.
        let is_worked = measurement.awaits_acknowledgement || previous.is_some();
        if !is_worked || bytes <= self.largest_bytes / 4 {
            return;
        }
        let scan = &mut self.scan;
        scan.removed_counts.insert(id, measurement.removed_count);
        scan.largest_bytes = scan.largest_bytes.max(bytes);
        scan.freed_bytes += measurement.freed_bytes_since(previous);
        scan.awaits_acknowledgement |= measurement.awaits_acknowledgement;
    }

    pub(super) fn finish_scan(&mut self) -> WorkScan {
        let mut scan = std::mem::take(&mut self.scan);
        self.removed_counts = std::mem::take(&mut scan.removed_counts);
        self.largest_bytes = scan.largest_bytes;
        scan
    }
}
