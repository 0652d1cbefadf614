//! Tracks how many bytes can still be appended to the prepared segments.
//!
//! The counters are read without locks and may be a few records out of date. The *reserve*, which
//! is the last prepared segment, absorbs that error. Invariant: while `has_space_for` returns true,
//! appends fit without using the reserve.
//!
//! Once the reserve is used up, the log continues in the *emergency segment*, a small file that is
//! also allocated in advance. A checkpoint then frees the reserve segment if it has no live
//! records, and the log returns to it.
//!
//! ```text
//! active: │ written │ left │   prepared: │ segment │ … │   last prepared: │ reserve │
//!                    └─────── publishes ───────────────┘ └ acknowledgements only ──┘
//! ```
//!
//! A *prepared* segment is a file that has been allocated, but has no batches yet.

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
    active: AtomicU64,
    /// The total length of the prepared segments, except the reserve.
    prepared: AtomicU64,
    /// The length of the reserve, or 0 if no segment is prepared.
    reserve: AtomicU64,
    /// The bytes that are appended but not yet committed.
    unwritten: AtomicU64,
    /// The free bytes that are set aside for a [`Reservation`], or for records that a shard has
    /// encoded but not yet handed to the writer. They are unrelated to the reserve segment.
    promised: AtomicU64,
    full: AtomicBool,
    is_emergency: AtomicBool,
    is_log_reserve_missing: AtomicBool,
}

impl SegmentSpace {
    pub(crate) fn disk_space_state(&self) -> Space {
        if self.full.load(Ordering::Acquire) {
            Space::Full
        } else {
            Space::Ample
        }
    }

    pub(crate) fn set_disk_space_state(&self, space: Space) {
        self.full.store(space == Space::Full, Ordering::Release);
    }

    /// Sets the bytes left in the active segment. The emergency segment, used on a full disk,
    /// counts as having none, so that it gets no messages: a live message would prevent its reuse.
    pub(crate) fn set_active_segment_bytes_left(&self, bytes: u64, is_emergency: bool) {
        self.is_emergency.store(is_emergency, Ordering::Release);
        let bytes = if is_emergency { 0 } else { bytes };
        self.active.store(bytes, Ordering::Release);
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
        self.active.load(Ordering::Acquire)
    }

    /// Sets the lengths of the prepared segments, in order. The last one is reserved for a full
    /// disk.
    pub(crate) fn set_prepared_segment_lengths(&self, lengths: impl Iterator<Item = u64>) {
        let mut sum = 0;
        let mut last = 0;
        for length in lengths {
            sum += last;
            last = length;
        }
        self.prepared.store(sum, Ordering::Release);
        self.reserve.store(last, Ordering::Release);
    }

    pub(crate) fn add_unwritten_bytes(&self, bytes: u64) {
        self.unwritten.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(crate) fn subtract_unwritten_bytes(&self, bytes: u64) {
        self.unwritten.fetch_sub(bytes, Ordering::AcqRel);
    }

    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.unwritten.load(Ordering::Acquire)
    }

    /// Whether payloads of this total size fit without the segment reserved for a full disk. If no
    /// segment is prepared, the rest of the active segment is reserved instead.
    pub(crate) fn has_space_for(&self, bytes: u64, segment_bytes: u64) -> bool {
        if self.reserve.load(Ordering::Acquire) == 0 {
            return false;
        }
        let space_needed = disk_space_for_payload(bytes);
        // The first sector of a segment holds its header.
        if space_needed > segment_bytes - SECTOR {
            // An oversized record gets its own segment, which is allocated only when it is needed.
            return self.disk_space_state() == Space::Ample;
        }
        let left = self.active.load(Ordering::Acquire) + self.prepared.load(Ordering::Acquire);
        // Space reserved by other callers counts only on a full disk; otherwise they can allocate
        // more.
        let promised = if self.disk_space_state() == Space::Full {
            self.promised_bytes()
        } else {
            0
        };
        self.unwritten_bytes() + promised + space_needed <= left
    }

    /// Whether records of this total size, none longer than a segment, fit without the segment
    /// reserved for a full disk.
    pub(crate) fn fits_in_prepared_segments(&self, bytes: u64) -> bool {
        // Add a quarter for the space wasted at the end of each segment when a record does not fit.
        let space_needed = disk_space_for_payload(bytes.saturating_add(bytes / 4));
        let left = self.active.load(Ordering::Acquire) + self.prepared.load(Ordering::Acquire);
        self.reserve.load(Ordering::Acquire) > 0
            && self.unwritten_bytes() + self.promised_bytes() + space_needed <= left
    }

    /// Reserves space for `bytes` in the preallocated segments, as
    /// [`fits_in_prepared_segments`](Self::fits_in_prepared_segments) counts it, so that later
    /// callers cannot use it.
    pub(crate) fn reserve_bytes(&self, bytes: u64) -> Reservation<'_> {
        // Add the same allowance for wasted space as `fits_in_prepared_segments` does.
        let bytes = bytes.saturating_add(bytes / 4);
        self.add_reservation(bytes);
        Reservation {
            space_counters: self,
            bytes,
        }
    }

    /// Sets `bytes` of the free space aside until `release_reservation` returns them.
    pub(crate) fn add_reservation(&self, bytes: u64) {
        self.promised.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(crate) fn release_reservation(&self, bytes: u64) {
        self.promised.fetch_sub(bytes, Ordering::AcqRel);
    }

    fn promised_bytes(&self) -> u64 {
        self.promised.load(Ordering::Acquire)
    }

    /// Returns the free bytes in the active and prepared segments, including the reserve.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.active.load(Ordering::Acquire)
            + self.prepared.load(Ordering::Acquire)
            + self.reserve.load(Ordering::Acquire)
    }

    /// As [`has_space_for`](Self::has_room), but also counts the segment reserved for a full disk.
    pub(crate) fn has_room_including_reserve(&self, bytes: u64) -> bool {
        self.unwritten_bytes() + disk_space_for_payload(bytes) <= self.free_bytes()
    }
}

/// Room in the prepared segments that the holder may fill without further checks, until it is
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

/// Returns the maximum disk space of a payload that is alone in its batch.
fn disk_space_for_payload(bytes: u64) -> u64 {
    align_to_8(
        bytes
            .saturating_add(record::HEADER_BYTES + batch::HEADER_BYTES + SECTOR)
            .min(REQUEST_BYTES_MAX),
    )
}
