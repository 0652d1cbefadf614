//! Takes and saves resume points, which let a start skip the part of the last segment that
//! checkpoints cover.

use std::sync::atomic::Ordering;

use crate::append::space::Space;
use crate::disk::{Disk, DiskFile};
use crate::error::StorageError;
use crate::format::names::RESUME;
use crate::index::sidecar;
use crate::journal::{Journal, read_lock};

/// Below this size, reading the log is faster than writing the resume file.
const SKIPPED_BYTES_MIN: u64 = 1 << 20;

/// The committed end of the log at one moment.
#[derive(Debug)]
pub struct ResumePoint {
    segment: u64,
    end: u64,
    sidecar: Vec<u8>,
    /// The journal's count of written bytes when the point was taken.
    bytes: u64,
}

impl<D: Disk> Journal<D> {
    /// Takes a resume point. Call it before a round of checkpoints. Returns `None` if it would save
    /// a start too little reading.
    pub fn resume_point(&self) -> Option<ResumePoint> {
        let bytes = self.counts.read().bytes;
        if bytes < self.resumed_at.load(Ordering::Relaxed) + SKIPPED_BYTES_MIN {
            return None;
        }
        let locations = read_lock(&self.locations);
        let entry = locations.open_entry()?;
        let (segment, end) = (entry.segment.id, entry.contents.end);
        (end >= SKIPPED_BYTES_MIN).then(|| ResumePoint {
            segment,
            end,
            sidecar: sidecar::encode(segment, entry.segment.salt, &entry.contents),
            bytes,
        })
    }

    /// Saves a resume point after the round of checkpoints. A later start reads the log from this
    /// point on, if the checkpoints of all shards cover it.
    pub fn save_resume_point(&self, point: &ResumePoint) -> Result<(), StorageError> {
        // A writer that waits for space holds its lock.
        if self.space() == Space::Full {
            return Ok(());
        }
        if let Ok(mut writer) = self.writer.try_lock() {
            self.check()?;
            let active = writer.active.as_ref();
            if active.is_some_and(|one| (one.segment.id, one.offset) == (point.segment, point.end))
            {
                self.write_end_marker(&mut writer)
                    .map_err(|error| self.fail(error))?;
            }
        }
        self.resumed_at.store(point.bytes, Ordering::Relaxed);
        let file = self.disk.create(RESUME);
        // Ignore a failure: without the file, a start only reads more.
        drop(file.and_then(|file| file.write_at(&point.sidecar, 0)));
        Ok(())
    }
}
