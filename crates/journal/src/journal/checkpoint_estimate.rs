//! Predicts the size of the next checkpoints.
//!
//! Only a checkpoint can free space on a full disk, so *reserve files* hold space for the next
//! checkpoints. The prediction determines the size of those files.

use std::sync::atomic::Ordering;

use crate::disk::Disk;
use crate::journal::Journal;

impl<D: Disk> Journal<D> {
    /// Sets the estimated total size of the next checkpoints of all shards, so that they fit even
    /// on a full disk. Between estimates the journal extrapolates from the number of appended
    /// records. It learns the growth per record from successive estimates, because a record that is
    /// routed to many queues adds more.
    pub fn expect_checkpoint_bytes(&self, bytes: u64) {
        let records = self.counters.snapshot().records;
        let records_at_estimate = self.records_at_estimate.swap(records, Ordering::Relaxed);
        let previous_estimate = self.checkpoint_estimate.swap(bytes, Ordering::Relaxed);
        self.checkpoint_added_bytes.store(0, Ordering::Relaxed);
        let new_records = records.saturating_sub(records_at_estimate);
        if new_records >= SAMPLE_RECORDS_MIN {
            let growth_per_record = bytes
                .saturating_sub(previous_estimate)
                .div_ceil(new_records);
            let previous_growth = self.checkpoint_record_bytes.load(Ordering::Relaxed);
            // Queues that are being drained shrink the checkpoint and so hide its growth per
            // record; lower that estimate only slowly.
            let decayed = previous_growth - previous_growth / GROWTH_DECAY_DIVISOR;
            self.checkpoint_record_bytes
                .store(growth_per_record.max(decayed), Ordering::Relaxed);
        }

        let previous_bytes = self.checkpoint_bytes.load(Ordering::Relaxed);
        // The reserve files are resized only if the estimate has grown, or has fallen to less than
        // a quarter of a size that is not negligible.
        let negligible_bytes = (self.options.segment_bytes / 16).min(1 << 20);
        let has_grown = bytes > previous_bytes;
        let has_shrunk_greatly = previous_bytes > bytes.saturating_mul(4).max(negligible_bytes);
        if !has_grown && !has_shrunk_greatly {
            return;
        }
        // Store at least 1, because 0 means that there is no estimate.
        self.checkpoint_bytes.store(bytes.max(1), Ordering::Relaxed);
        self.schedule_reserve_file_check();
    }

    /// Returns the expected size of the next checkpoints once all prepared segments are filled, or
    /// 0 if the caller has given no estimate.
    pub(crate) fn expected_checkpoint_bytes(&self) -> u64 {
        let estimate = self.checkpoint_bytes.load(Ordering::Relaxed);
        if estimate == 0 {
            return 0;
        }
        let counters = self.counters.snapshot();
        let records_at_estimate = self.records_at_estimate.load(Ordering::Relaxed);
        let record_bytes = (counters.bytes / counters.records.max(1)).max(AVERAGE_RECORD_BYTES_MIN);
        let records_since_estimate = counters.records.saturating_sub(records_at_estimate);
        let records_that_still_fit = self.segment_space.free_bytes() / record_bytes;
        let records = records_since_estimate + records_that_still_fit;
        let growth_per_record = self.checkpoint_record_bytes.load(Ordering::Relaxed);
        let known_bytes = estimate + self.checkpoint_added_bytes.load(Ordering::Relaxed);
        known_bytes.saturating_add(
            records.saturating_mul(growth_per_record.max(CHECKPOINT_RECORD_BYTES_MIN)),
        )
    }
}

/// The minimum checkpoint growth assumed per appended record, in bytes. Similar queue entries take
/// one or two bytes each in their compact encoding.
const CHECKPOINT_RECORD_BYTES_MIN: u64 = 4;
/// The minimum number of records over which to measure the checkpoint growth per record. With
/// fewer, their queue entries may not be in the compact encoding yet.
const SAMPLE_RECORDS_MIN: u64 = 16 << 10;
/// Each estimate lowers the assumed checkpoint growth per record by at most one part in this many.
const GROWTH_DECAY_DIVISOR: u64 = 64;
/// The minimum average record size assumed. Few records are shorter.
const AVERAGE_RECORD_BYTES_MIN: u64 = 128;
