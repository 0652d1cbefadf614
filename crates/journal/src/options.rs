//! The journal's size limits, reserves and delays.
//!
//! *Space reclamation*, called evacuation in the field names, copies the records that are still
//! referenced out of mostly unused files, so that those files can be freed.

use std::time::Duration;

use crate::layout::PAGE;

/// Sizes and delays of a journal.
#[derive(Clone, Debug)]
pub struct Options {
    /// Length of a segment file. A multiple of 4096, at most 2 GiB.
    pub segment_bytes: u64,
    /// The maximum payload length. Appending a longer payload is a bug in the caller.
    pub record_bytes_max: u64,
    /// The maximum number of uncommitted bytes, above which [`has_room`](crate::Journal::has_room)
    /// returns false.
    pub pending_bytes_max: u64,
    /// The number of segments allocated in advance, the last of which is reserved for a full disk.
    /// At least 1.
    pub prepared_segments: usize,
    /// The maximum number of freed segments kept for reuse, in addition to the prepared ones.
    pub spare_segments_max: usize,
    /// How long a record that no caller waits for may stay uncommitted.
    pub lazy_delay: Duration,
    /// The total size of pending records that triggers a commit even if no caller waits for them.
    pub lazy_bytes_max: u64,
    /// The interval between attempts to allocate space on a full disk.
    pub full_retry: Duration,
    /// The minimum space reserved for writing a checkpoint on a full disk. The reserve grows with
    /// the checkpoints. 0 disables it.
    pub checkpoint_reserve_bytes: u64,
    /// The space reserved for a small emergency segment. On a full disk the log continues there
    /// while the last prepared segment is freed for reuse, so records that free no space can be
    /// written indefinitely. Rounded to whole pages, and at most half a segment. 0 disables it.
    pub log_reserve_bytes: u64,
    /// The space reserved for space reclamation on a full disk. 0 disables it.
    pub evacuation_reserve_bytes: u64,
    /// A file is reclaimed if referenced records make up less than this percentage of it. 0 to 90.
    pub evacuate_below_percent: u64,
    /// The number of newer segments that must exist before a segment is reclaimed. The records of a
    /// recent segment may still be released, which avoids copying them.
    pub evacuate_age_segments: u64,
    /// The approximate number of bytes that one step of space reclamation moves.
    pub evacuate_bytes: u64,
    /// The interval between checks for reclaimable files. A check also follows each checkpoint.
    pub evacuate_every: Duration,
    /// Returns the time in seconds since 1970, or 0 if unknown. It is stored with each batch for
    /// point-in-time restores.
    pub clock: fn() -> u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            record_bytes_max: 16 << 20,
            pending_bytes_max: 64 << 20,
            prepared_segments: 2,
            spare_segments_max: 2,
            lazy_delay: Duration::from_millis(50),
            lazy_bytes_max: 64 << 10,
            full_retry: Duration::from_millis(250),
            checkpoint_reserve_bytes: 1 << 20,
            log_reserve_bytes: 0,
            evacuation_reserve_bytes: 0,
            evacuate_below_percent: 50,
            evacuate_age_segments: 2,
            evacuate_bytes: 16 << 20,
            evacuate_every: Duration::from_secs(1),
            clock: || 0,
        }
    }
}

impl Options {
    /// Clamps every value to the range that the on-disk format supports.
    pub(crate) fn clamp_to_valid_ranges(mut self) -> Self {
        self.segment_bytes = self
            .segment_bytes
            .clamp(PAGE, SEGMENT_BYTES_MAX)
            .next_multiple_of(PAGE);
        self.log_reserve_bytes = self
            .log_reserve_bytes
            .next_multiple_of(PAGE)
            .min(self.segment_bytes / 2 / PAGE * PAGE);
        self.record_bytes_max = self.record_bytes_max.min(RECORD_BYTES_MAX);
        self.prepared_segments = self.prepared_segments.max(1);
        self.evacuate_below_percent = self.evacuate_below_percent.min(RECLAIM_PERCENT_MAX);
        self.evacuate_bytes = self
            .evacuate_bytes
            .clamp(PAGE, (self.segment_bytes / 2).max(PAGE));
        self
    }
}

pub(crate) const RECLAIM_PERCENT_MAX: u64 = 90;
const SEGMENT_BYTES_MAX: u64 = 2 << 30;
const RECORD_BYTES_MAX: u64 = 1 << 30;
