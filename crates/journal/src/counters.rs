//! Counters of the journal's activity. They only increase; the caller computes rates.
//!
//! *Space reclamation* copies the records that are still needed out of mostly unused files, into
//! *cold files*. The names of its counters call this *evacuation*.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A snapshot of the journal's counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Completed segment syncs.
    pub syncs: u64,
    /// Batches committed.
    pub batches: u64,
    /// Records committed.
    pub records: u64,
    /// Bytes written into segments, with headers and padding.
    pub bytes: u64,
    /// The most records in one batch.
    pub batch_records_max: u64,
    /// The longest batch in bytes.
    pub batch_bytes_max: u64,
    /// A histogram of records per batch, with the buckets of [`BATCH_RECORDS_BOUNDS`].
    pub batch_records: [u64; 8],
    /// A histogram of the time to write and sync a batch, with the buckets of [`COMMIT_BOUNDS_US`].
    pub commit_time: [u64; 8],
    /// The total time spent writing and syncing batches, in microseconds.
    pub commit_us: u64,
    /// The number of segment files made ready for writing, new or recycled.
    pub segments_prepared: u64,
    /// Segments and cold (compacted) files that were freed because none of their records was
    /// needed.
    pub segments_recycled: u64,
    /// Bytes of zeros written to initialize disk blocks: ahead of batches, and in place of
    /// `fallocate` where that is not supported.
    pub zero_bytes: u64,
    /// Checkpoints installed.
    pub checkpoints: u64,
    /// The total size of the checkpoint payloads.
    pub checkpoint_bytes: u64,
    /// Files that space reclamation has emptied of referenced records.
    pub segments_evacuated: u64,
    /// Cold (compacted) files written.
    pub cold_files: u64,
    /// Records moved by space reclamation.
    pub records_evacuated: u64,
    /// Bytes written by space reclamation.
    pub evacuation_bytes: u64,
    /// Records read back.
    pub reads: u64,
    /// Bytes read to fetch records.
    pub read_bytes: u64,
    /// Reference count changes that were ignored because the record was absent or had no
    /// references. This indicates a bug in the caller.
    pub released_unknown: u64,
}

/// The inclusive upper bounds of the buckets of [`Counters::batch_records`]. The last bucket is
/// unbounded.
pub const BATCH_RECORDS_BOUNDS: [u64; 7] = [1, 4, 16, 64, 256, 1024, 4096];

/// As [`BATCH_RECORDS_BOUNDS`], in microseconds, for [`Counters::commit_time`].
pub const COMMIT_BOUNDS_US: [u64; 7] = [100, 300, 1000, 3000, 10_000, 100_000, 1_000_000];

#[derive(Debug, Default)]
pub(crate) struct AtomicCounters {
    syncs: AtomicU64,
    batches: AtomicU64,
    records: AtomicU64,
    bytes: AtomicU64,
    batch_records_max: AtomicU64,
    batch_bytes_max: AtomicU64,
    batch_records: [AtomicU64; 8],
    commit_time: [AtomicU64; 8],
    commit_us: AtomicU64,
    segments_prepared: AtomicU64,
    segments_recycled: AtomicU64,
    zero_bytes: AtomicU64,
    checkpoints: AtomicU64,
    checkpoint_bytes: AtomicU64,
    segments_evacuated: AtomicU64,
    cold_files: AtomicU64,
    records_evacuated: AtomicU64,
    evacuation_bytes: AtomicU64,
    reads: AtomicU64,
    read_bytes: AtomicU64,
    released_unknown: AtomicU64,
}

impl AtomicCounters {
    pub(crate) fn count_batch(&self, records: u64, bytes: u64, duration: Duration) {
        let duration_us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        add_to_counter(&self.syncs, 1);
        add_to_counter(&self.batches, 1);
        add_to_counter(&self.records, records);
        add_to_counter(&self.bytes, bytes);
        add_to_counter(&self.commit_us, duration_us);
        add_to_histogram(&self.batch_records, &BATCH_RECORDS_BOUNDS, records);
        add_to_histogram(&self.commit_time, &COMMIT_BOUNDS_US, duration_us);
        self.batch_records_max.fetch_max(records, Ordering::Relaxed);
        self.batch_bytes_max.fetch_max(bytes, Ordering::Relaxed);
    }

    pub(crate) fn count_prepared_segment(&self) {
        add_to_counter(&self.segments_prepared, 1);
    }

    pub(crate) fn count_recycled_segment(&self) {
        add_to_counter(&self.segments_recycled, 1);
    }

    pub(crate) fn count_zeroed_bytes(&self, bytes: u64) {
        add_to_counter(&self.zero_bytes, bytes);
    }

    pub(crate) fn count_checkpoint(&self, bytes: u64) {
        add_to_counter(&self.checkpoints, 1);
        add_to_counter(&self.checkpoint_bytes, bytes);
    }

    /// Counts a cold (compacted) file written by space reclamation.
    pub(crate) fn count_reclaimed_records(&self, records: u64, bytes: u64) {
        add_to_counter(&self.cold_files, 1);
        add_to_counter(&self.records_evacuated, records);
        add_to_counter(&self.evacuation_bytes, bytes);
    }

    pub(crate) fn count_reclaimed_files(&self, files: u64) {
        add_to_counter(&self.segments_evacuated, files);
    }

    pub(crate) fn count_read(&self, records: u64, bytes: u64) {
        add_to_counter(&self.reads, records);
        add_to_counter(&self.read_bytes, bytes);
    }

    pub(crate) fn count_invalid_reference_changes(&self, references: u64) {
        add_to_counter(&self.released_unknown, references);
    }

    pub(crate) fn snapshot(&self) -> Counters {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Counters {
            syncs: load(&self.syncs),
            batches: load(&self.batches),
            records: load(&self.records),
            bytes: load(&self.bytes),
            batch_records_max: load(&self.batch_records_max),
            batch_bytes_max: load(&self.batch_bytes_max),
            batch_records: self.batch_records.each_ref().map(load),
            commit_time: self.commit_time.each_ref().map(load),
            commit_us: load(&self.commit_us),
            segments_prepared: load(&self.segments_prepared),
            segments_recycled: load(&self.segments_recycled),
            zero_bytes: load(&self.zero_bytes),
            checkpoints: load(&self.checkpoints),
            checkpoint_bytes: load(&self.checkpoint_bytes),
            segments_evacuated: load(&self.segments_evacuated),
            cold_files: load(&self.cold_files),
            records_evacuated: load(&self.records_evacuated),
            evacuation_bytes: load(&self.evacuation_bytes),
            reads: load(&self.reads),
            read_bytes: load(&self.read_bytes),
            released_unknown: load(&self.released_unknown),
        }
    }
}

fn add_to_counter(count: &AtomicU64, amount: u64) {
    count.fetch_add(amount, Ordering::Relaxed);
}

fn add_to_histogram(counts: &[AtomicU64; 8], bounds: &[u64; 7], value: u64) {
    let bucket = bounds.partition_point(|bound| *bound < value);
    if let Some(count) = counts.get(bucket) {
        add_to_counter(count, 1);
    }
}
