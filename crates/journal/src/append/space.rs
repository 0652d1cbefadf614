//! Tracks how many bytes can still be appended, so that publishers are blocked before the log runs
//! out of space.
//!
//! The log is written to the *active* segment file, and continues in *prepared* segments, which are
//! allocated but still empty. The last prepared segment is the *reserve*. Publishes may not use it,
//! so that consumers can still acknowledge messages on a full disk. The counters are read without
//! locks and may be a few records out of date, and the reserve also absorbs that error. Invariant:
//! while `has_space_for` returns true, appends fit without using the reserve.
//!
//! Once the reserve is used up, the log continues in the *emergency segment*, a small file that is
//! also allocated in advance. A checkpoint then frees the reserve if none of its records is still
//! referenced, and the log returns to the reserve.
//!
//! ```text
//! active: │ written │ left │   prepared: │ segment │ … │   last prepared: │ reserve │
//!                    └─────── publishes ───────────────┘ └ acknowledgements only ──┘
//! ```

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::format::batch;
use crate::format::record;
use crate::layout::{REQUEST_BYTES_MAX, SECTOR, align_to_8};

/// Whether the disk has space for new segment files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// The last attempt to prepare a segment succeeded.
    Ample,
    /// There was no space for the next segment. The journal keeps retrying.
    Full,
}

/// The free bytes in the active and prepared segments.
#[derive(Debug, Default)]
pub(crate) struct SegmentSpace {
    /// The bytes left in the active segment.
    active_bytes_left: AtomicU64,
    /// The total length of the prepared segments, except the reserve.
    prepared_bytes: AtomicU64,
    /// The length of the reserve, or 0 if no segment is prepared.
    reserve_segment_bytes: AtomicU64,
    /// The bytes that are appended but not yet committed.
    unwritten_bytes: AtomicU64,
    /// The free bytes that are set aside for a [`Reservation`], or for records that a shard has
    /// encoded but not yet handed to the writer. They are unrelated to the reserve segment.
    reservation_bytes: AtomicU64,
    is_disk_full: AtomicBool,
    is_emergency: AtomicBool,
    is_log_reserve_missing: AtomicBool,
}

impl SegmentSpace {
    #[inline]
    pub(crate) fn disk_space_state(&self) -> Space {
        if self.is_disk_full.load(Ordering::Acquire) {
            Space::Full
        } else {
            Space::Ample
        }
    }

    pub(crate) fn set_disk_space_state(&self, space: Space) {
        self.is_disk_full
            .store(space == Space::Full, Ordering::Release);
    }

    /// Sets the bytes left in the active segment. The emergency segment, used on a full disk,
    /// counts as having no bytes left, so that no messages are published to it. A message that is
    /// still queued would prevent the reuse of that segment.
    pub(crate) fn set_active_segment_bytes_left(&self, bytes: u64, is_emergency: bool) {
        self.is_emergency.store(is_emergency, Ordering::Release);
        let bytes = if is_emergency { 0 } else { bytes };
        self.active_bytes_left.store(bytes, Ordering::Release);
    }

    /// Whether the log is being written to the small emergency segment, because the disk is full.
    pub(crate) fn is_in_emergency_segment(&self) -> bool {
        self.is_emergency.load(Ordering::Acquire)
    }

    /// Records whether the `log-reserve` file, which becomes the emergency segment on a full disk,
    /// is missing because it is in use or could not be allocated.
    pub(crate) fn set_log_reserve_file_missing(&self, is_missing: bool) {
        self.is_log_reserve_missing
            .store(is_missing, Ordering::Release);
    }

    /// Whether the disk is full and the space reserved for that case is used up too.
    pub(crate) fn is_reserve_exhausted(&self) -> bool {
        self.disk_space_state() == Space::Full
            && (self.is_log_reserve_missing.load(Ordering::Acquire)
                || self.unwritten_bytes() > self.free_bytes())
    }

    pub(crate) fn active_segment_bytes_left(&self) -> u64 {
        self.active_bytes_left.load(Ordering::Acquire)
    }

    /// Sets the lengths of the prepared segments, in order. The last one is reserved for a full
    /// disk.
    pub(crate) fn set_prepared_segment_lengths(&self, lengths: impl Iterator<Item = u64>) {
        let mut bytes_before_last = 0;
        let mut last_length = 0;
        for length in lengths {
            bytes_before_last += last_length;
            last_length = length;
        }
        self.prepared_bytes
            .store(bytes_before_last, Ordering::Release);
        self.reserve_segment_bytes
            .store(last_length, Ordering::Release);
    }

    pub(crate) fn add_unwritten_bytes(&self, bytes: u64) {
        self.unwritten_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(crate) fn subtract_unwritten_bytes(&self, bytes: u64) {
        self.unwritten_bytes.fetch_sub(bytes, Ordering::AcqRel);
    }

    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes.load(Ordering::Acquire)
    }

    /// Whether payloads of this total size fit without the segment reserved for a full disk. If no
    /// segment is prepared, the rest of the active segment serves as the reserve, so nothing fits.
    pub(crate) fn has_space_for(&self, bytes: u64, segment_bytes: u64) -> bool {
        if self.reserve_segment_bytes.load(Ordering::Acquire) == 0 {
            return false;
        }
        let space_needed = disk_space_for_payload(bytes);
        // The first sector of a segment holds its header.
        if space_needed > segment_bytes - SECTOR {
            // An oversized record gets its own segment, which is allocated only when it is needed.
            return self.disk_space_state() == Space::Ample;
        }
        let bytes_left = self.active_bytes_left.load(Ordering::Acquire)
            + self.prepared_bytes.load(Ordering::Acquire);
        // Reservations count only on a full disk, because otherwise more segments can be allocated.
        let reservation_bytes = if self.disk_space_state() == Space::Full {
            self.reservation_bytes()
        } else {
            0
        };
        self.unwritten_bytes() + reservation_bytes + space_needed <= bytes_left
    }

    /// Whether records of this total size, none longer than a segment, fit without the segment
    /// reserved for a full disk.
    #[inline]
    pub(crate) fn fits_in_prepared_segments(&self, bytes: u64) -> bool {
        let space_needed = disk_space_for_payload(with_waste_allowance(bytes));
        let bytes_left = self.active_bytes_left.load(Ordering::Acquire)
            + self.prepared_bytes.load(Ordering::Acquire);
        self.reserve_segment_bytes.load(Ordering::Acquire) > 0
            && self.unwritten_bytes() + self.reservation_bytes() + space_needed <= bytes_left
    }

    /// Reserves space for `bytes` in the prepared segments, as
    /// [`fits_in_prepared_segments`](Self::fits_in_prepared_segments) counts it, so that later
    /// callers cannot use it.
    pub(crate) fn reserve_bytes(&self, bytes: u64) -> Reservation<'_> {
        let bytes = with_waste_allowance(bytes);
        self.add_reservation(bytes);
        Reservation {
            space_counters: self,
            bytes,
        }
    }

    /// Sets `bytes` of the free space aside until `release_reservation` returns them.
    pub(crate) fn add_reservation(&self, bytes: u64) {
        self.reservation_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(crate) fn release_reservation(&self, bytes: u64) {
        self.reservation_bytes.fetch_sub(bytes, Ordering::AcqRel);
    }

    fn reservation_bytes(&self) -> u64 {
        self.reservation_bytes.load(Ordering::Acquire)
    }

    /// Returns the free bytes in the active and prepared segments, including the reserve.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.active_bytes_left.load(Ordering::Acquire)
            + self.prepared_bytes.load(Ordering::Acquire)
            + self.reserve_segment_bytes.load(Ordering::Acquire)
    }

    /// As [`has_space_for`](Self::has_space_for), but also counts the segment reserved for a full
    /// disk.
    pub(crate) fn has_space_including_reserve(&self, bytes: u64) -> bool {
        self.unwritten_bytes() + disk_space_for_payload(bytes) <= self.free_bytes()
    }
}

/// Space in the prepared segments that the holder may fill without further checks, until it is
/// dropped.
#[derive(Debug)]
pub struct Reservation<'a> {
    space_counters: &'a SegmentSpace,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.space_counters.release_reservation(self.bytes);
    }
}

/// Adds a quarter for the space wasted at the end of each segment when a record does not fit.
fn with_waste_allowance(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

/// Returns the maximum disk space of a payload that is alone in its batch.
fn disk_space_for_payload(bytes: u64) -> u64 {
    align_to_8(
        bytes
            .saturating_add(record::HEADER_BYTES + batch::HEADER_BYTES + SECTOR)
            .min(REQUEST_BYTES_MAX),
    )
}
