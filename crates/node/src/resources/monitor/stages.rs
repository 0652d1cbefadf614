//! The levels of memory use and free disk space at which throttling and blocking begin.

use menzil_core::Stage;

/// The most that `disk_free_limit` adds to the margin above itself.
const LIMIT_SHARE_BYTES_MAX: u64 = 512 << 20;
const HEADROOM_BYTES_MIN: u64 = 4 << 20;

/// The distances from an alarm, in bytes, at which the stages begin and end.
pub(super) struct Margins {
    pub(super) blocking: u64,
    pub(super) throttling: u64,
    /// Throttling and all blocks end only here, so that they do not flap.
    pub(super) normal: u64,
}

impl Margins {
    /// Throttling begins at 80 % of the watermark, and blocking at 90 %.
    pub(super) fn for_memory(limit: u64) -> Self {
        Self {
            blocking: limit / 10,
            throttling: limit / 5,
            normal: limit / 5 + limit / 60,
        }
    }

    /// The journal allocates whole segments. When blocking begins, at least three are left for the
    /// other traffic and for compaction, unless the volume is too small for that.
    pub(super) fn for_disk(limit: u64, segment_bytes: u64, volume_bytes: u64) -> Self {
        let with_segments = |count| limit.min(LIMIT_SHARE_BYTES_MAX) + count * segment_bytes;
        let throttling = (volume_bytes / 7 * 3).clamp(with_segments(2), with_segments(6));
        Self::from_disk_margin(throttling)
    }

    pub(super) fn from_disk_margin(throttling: u64) -> Self {
        Self {
            blocking: throttling / 3 * 2,
            throttling,
            normal: throttling + throttling / 4,
        }
    }

    pub(super) fn stage(&self, headroom_bytes: u64, previous: Stage) -> Stage {
        let near_bytes = if previous == Stage::Normal {
            self.throttling
        } else {
            self.normal
        };
        if headroom_bytes <= self.blocking {
            // The lower bound keeps small backlogs from being blamed for what others have used.
            let headroom_bytes = headroom_bytes
                .max(self.blocking / 4)
                .max(HEADROOM_BYTES_MIN);
            Stage::Blocking { headroom_bytes }
        } else if headroom_bytes < near_bytes {
            Stage::Throttling
        } else {
            Stage::Normal
        }
    }
}
