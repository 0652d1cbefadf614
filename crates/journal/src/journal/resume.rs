//! Resume points: saved positions in the last segment from which recovery can start reading,
//! because checkpoints cover the earlier records.

use std::sync::atomic::Ordering;

use crate::append::space::Space;
use crate::disk::{Disk, DiskFile};
use crate::error::StorageError;
use crate::format::names::RESUME;
use crate::index::sidecar;
use crate::journal::{Journal, read_lock};

/// The minimum number of log bytes that a resume point must let recovery skip. Below this, reading
/// them is faster than writing the resume file.
const SKIPPED_BYTES_MIN: u64 = 1 << 20;

/// A position in the log from which recovery can start reading, once checkpoints cover all earlier
/// records.
#[derive(Debug)]
pub struct ResumePoint {
    segment: u64,
    /// The offset in the segment at which recovery can start reading.
    offset: u64,
    /// The encoded index of the segment's records before `offset`.
    sidecar: Vec<u8>,
    /// The journal's total of written bytes at this position.
    bytes: u64,
}

impl<D: Disk> Journal<D> {
    /// Returns the committed end of the log as a position from which recovery could start reading.
    /// Call it before checkpointing all shards. Returns `None` if recovery would skip too little.
    pub fn resume_point(&self) -> Option<ResumePoint> {
        let bytes = self.counters.snapshot().bytes;
        if bytes < self.bytes_at_resume_point.load(Ordering::Relaxed) + SKIPPED_BYTES_MIN {
            return None;
        }
        let locations = read_lock(&self.locations);
        let entry = locations.active_segment_entry()?;
        let segment = entry.segment.id;
        let offset = entry.contents.end_offset;
        if offset < SKIPPED_BYTES_MIN {
            return None;
        }
        Some(ResumePoint {
            segment,
            offset,
            sidecar: sidecar::encode(segment, entry.segment.salt, &entry.contents),
            bytes,
        })
    }

    /// Saves the position after all shards have been checkpointed. Recovery then reads the log from
    /// there on, if the checkpoints of all shards cover it.
    pub fn save_resume_point(&self, point: &ResumePoint) -> Result<(), StorageError> {
        // Skip this on a full disk, where the writer may hold its lock while it waits for space.
        if self.space() == Space::Full {
            return Ok(());
        }
        if let Ok(mut writer) = self.writer.try_lock() {
            self.check_not_failed()?;
            // Recovery uses a resume point only if a batch follows it, so write an empty batch if
            // the log still ends there.
            if let Some(active) = &writer.active
                && active.segment.id == point.segment
                && active.offset == point.offset
            {
                self.write_end_marker(&mut writer)
                    .map_err(|error| self.mark_failed(error))?;
            }
        }
        self.bytes_at_resume_point
            .store(point.bytes, Ordering::Relaxed);
        let file = self.disk.create(RESUME);
        // Ignore a failure: without the file, recovery only reads more of the log.
        drop(file.and_then(|file| file.write_at(&point.sidecar, 0)));
        Ok(())
    }
}
