//! Determines how much space the next checkpoints need.
//!
//! Only a checkpoint can free space on a full disk, so *reserve files* hold space for the next
//! checkpoints. Their size follows the current state, with a fixed margin. No rate of growth is
//! extrapolated, because a reserve that cannot be allocated blocks all publishers.

use std::sync::atomic::Ordering;

use crate::disk::Disk;
use crate::format::names::CHECKPOINT_RESERVES;
use crate::journal::Journal;

impl<D: Disk> Journal<D> {
    /// Sets the estimated total size of the next checkpoints of all shards, so that they fit even
    /// on a full disk. The journal adds a margin for their growth until the next call.
    pub fn expect_checkpoint_bytes(&self, bytes: u64) {
        let records = self.counters.snapshot().records;
        self.records_at_estimate.store(records, Ordering::Relaxed);
        let previous_bytes = self.checkpoint_estimate.load(Ordering::Relaxed);
        // An estimate does not fall back to 0, which means that there is none.
        let bytes = bytes.max(previous_bytes.min(1));
        self.checkpoint_estimate.store(bytes, Ordering::Relaxed);
        self.checkpoint_added_bytes.store(0, Ordering::Relaxed);
        self.broadcast_entry_count.store(0, Ordering::Relaxed);
        if bytes > previous_bytes {
            self.schedule_reserve_file_check();
        }
    }

    /// Counts a record that adds an entry to each of `queue_count` queues. Broadcasts can add millions of
    /// entries between two estimates.
    #[doc(hidden)]
    #[inline]
    pub fn count_broadcast(&self, queue_count: u32) {
        if queue_count >= BROADCAST_QUEUES_MIN {
            self.broadcast_entry_count
                .fetch_add(queue_count.into(), Ordering::Relaxed);
        }
    }

    /// Returns about how much disk space the next checkpoints and their reserves will still take.
    #[doc(hidden)]
    pub fn upcoming_checkpoint_bytes(&self) -> u64 {
        let estimate = self.checkpoint_estimate.load(Ordering::Relaxed)
            + self.broadcast_entry_count.load(Ordering::Relaxed) * BROADCAST_ENTRY_BYTES;
        let reserved_bytes = self.checkpoint_reserved_bytes.load(Ordering::Relaxed);
        let missing_bytes = (estimate + estimate / 2).saturating_sub(reserved_bytes);
        // Two checkpoints are written before the present one is removed.
        2 * estimate + CHECKPOINT_RESERVES.len() as u64 * missing_bytes
    }

    /// Returns the size of the next checkpoints including the margin, or 0 if the caller has given
    /// no estimate.
    pub(crate) fn expected_checkpoint_bytes(&self) -> u64 {
        let estimate = self.checkpoint_estimate.load(Ordering::Relaxed);
        if estimate == 0 {
            return 0;
        }
        let counters = self.counters.snapshot();
        let records_at_estimate = self.records_at_estimate.load(Ordering::Relaxed);
        let record_bytes = (counters.bytes / counters.records.max(1)).max(AVERAGE_RECORD_BYTES_MIN);
        let records_since_estimate = counters.records.saturating_sub(records_at_estimate);
        let records_that_still_fit = self.segment_space.free_bytes() / record_bytes;
        let records = records_since_estimate + records_that_still_fit;
        let margin_bytes = estimate / MARGIN_DIVISOR + records * CHECKPOINT_RECORD_BYTES;
        estimate
            .saturating_add(self.checkpoint_added_bytes.load(Ordering::Relaxed))
            .saturating_add(margin_bytes)
    }
}

/// The margin for each record that the allocated segments can take, in bytes. Similar queue entries
/// take one or two bytes each in their compact encoding.
const CHECKPOINT_RECORD_BYTES: u64 = 4;
/// The estimate divided by this number is the margin for records that are routed to many queues.
const MARGIN_DIVISOR: u64 = 4;
/// The minimum average record size assumed. Few records are shorter.
const AVERAGE_RECORD_BYTES_MIN: u64 = 128;
/// The number of queues from which a message counts as a broadcast.
const BROADCAST_QUEUES_MIN: u32 = 32;
/// The size of an entry in a checkpoint if its size and its expiry time are irregular.
const BROADCAST_ENTRY_BYTES: u64 = 8;
