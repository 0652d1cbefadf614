//! Segments for single records that are longer than a regular segment, such as a large transaction.
//!
//! Invariant: such a segment is allocated before its record is appended, and is never taken for a
//! shorter record, so the writer never waits for its space.

use std::io;

use menzil_model::ShardId;

use crate::disk::{Disk, is_disk_full};
use crate::format::batch;
use crate::format::names::FileName;
use crate::format::record;
use crate::format::segment::{self, Segment};
use crate::journal::preparer::directory_error;
use crate::journal::{Journal, lock_mutex};
use crate::layout::{PAGE, REQUEST_BYTES_MAX};

/// A segment prepared for an oversized record that has not been written yet.
#[derive(Debug)]
pub(crate) struct OversizedSegment<F> {
    segment: Segment<F>,
    shard: ShardId,
    /// The shard's last record index when the segment was prepared. The oversized record comes
    /// after it.
    preceding_index: u64,
}

impl<D: Disk> Journal<D> {
    /// Ensures that the writer will not wait for space for the shard's next record, whose payload
    /// has at most `bytes` bytes. A record longer than a segment gets its own segment, which is
    /// prepared on the calling thread. Returns false if the disk has no room for it. The caller
    /// must not hold a [`Batch`](crate::Batch).
    pub fn make_room_for_record(&self, shard: ShardId, bytes: u64) -> bool {
        if !self.is_longer_than_segment(bytes) {
            return true;
        }
        // This lock keeps the preparer thread from creating files at the same time.
        let _allocation_guard = lock_mutex(&self.preparer.allocation_lock);
        let created = self.remove_unused_large_segments().and_then(|()| {
            let length = segment_length_for_payload(bytes);
            // Delete the freed segments that are kept for reuse until the new segment fits.
            while self.free_bytes().is_some_and(|free| free < length) {
                if !self.remove_spare_segment() {
                    return Err(io::ErrorKind::StorageFull.into());
                }
            }
            self.make_segment(length)
        });
        match created {
            Ok(segment) => {
                let preceding_index = self.appended(shard);
                lock_mutex(&self.preparer.oversized).push(OversizedSegment {
                    segment,
                    shard,
                    preceding_index,
                });
                true
            }
            Err(error) => {
                if !is_disk_full(&error) {
                    self.mark_failed(directory_error("preparing a segment", error));
                }
                false
            }
        }
    }

    /// Whether a record with a payload of that many bytes needs a segment of its own.
    pub fn is_longer_than_segment(&self, bytes: u64) -> bool {
        segment_length_for_payload(bytes) > self.options.segment_bytes
    }

    /// Takes the shortest oversized segment of at least `length`, leaving longer ones for longer
    /// records.
    pub(crate) fn take_oversized_segment(&self, length: u64) -> Option<Segment<D::File>> {
        if length <= self.options.segment_bytes {
            return None;
        }
        let mut prepared = lock_mutex(&self.preparer.oversized);
        let (slot, _) = prepared
            .iter()
            .enumerate()
            .filter(|(_, oversized)| oversized.segment.length >= length)
            .min_by_key(|(_, oversized)| oversized.segment.length)?;
        Some(prepared.swap_remove(slot).segment)
    }

    /// Removes the oversized segments whose records fitted into a regular segment after all: the
    /// shard has committed a later record, and no oversized record is pending.
    pub(crate) fn remove_unused_large_segments(&self) -> io::Result<()> {
        let mut prepared = lock_mutex(&self.preparer.oversized);
        let is_unused = |oversized: &mut OversizedSegment<D::File>| {
            oversized.preceding_index < self.committed(oversized.shard)
                && !self.is_longer_than_segment(self.segment_space.unwritten_bytes())
        };
        let unused: Vec<FileName> = prepared
            .extract_if(.., is_unused)
            .map(|oversized| FileName::Segment(oversized.segment.id))
            .collect();
        drop(prepared);
        for name in unused {
            self.update_file_inventory(|names| {
                names.remove(&name);
            })?;
            self.disk.remove(&name.to_string())?;
        }
        Ok(())
    }
}

/// The length of a segment for one record with a payload of that many bytes.
fn segment_length_for_payload(bytes: u64) -> u64 {
    let headers = segment::HEADER_BYTES + batch::HEADER_BYTES + record::HEADER_BYTES;
    (headers + bytes.min(REQUEST_BYTES_MAX)).next_multiple_of(PAGE)
}
