//! The sending side of a backup. It works in rounds; each round sends what was committed when it
//! began.
//!
//! Invariant: no commit waits for a backup's reads.
//!
//! A *pin* prevents the reuse of the segments that a backup has not copied yet. Segments are
//! ordered by the number of their first batch, and a pin covers all segments from a given batch
//! number on. A *cold file* holds the records that compaction has copied out of other files.

use std::collections::VecDeque;
use std::sync::Arc;

use super::BackupError;
use super::chunk::{Chunk, DATA_BYTES_MAX, FINISHED};
use super::tail::Extent;
use crate::disk::{Disk, DiskFile};
use crate::format::checkpoint_file;
use crate::format::names::{FORMAT, FileName};
use crate::format::version::{FORMAT_WITHOUT_INVENTORY, format_file_content};
use crate::index::pins;
use crate::index::{FileEntry, FileKind};
use crate::journal::{Journal, lock_mutex, read_lock, write_lock};
use crate::layout::to_usize;

/// A backup in progress. Until it is dropped, the segments that it has not read are kept, unless
/// the disk is full or they exceed the limit of [`Sender::set_retained_bytes_max`].
pub struct Sender<'a, D: Disk> {
    journal: &'a Journal<D>,
    /// The ID of this backup's pin.
    pin_id: u64,
    /// The byte ranges of files that remain to be sent in this round.
    pub(super) extents: VecDeque<Extent<D::File>>,
    has_sent_format: bool,
    is_in_round: bool,
    /// The end of the log when the current or most recent round (incremental transfer) began.
    end: LogEnd,
}

/// Bytes for a [`Receiver`](super::Receiver).
#[derive(Debug)]
pub enum Next {
    /// A chunk of the current round (incremental transfer); more chunks follow.
    Part(Vec<u8>),
    /// The last bytes of a round, after which the backup can be restored. Reading again starts a
    /// new round with the data committed since.
    Last(Vec<u8>),
}

#[derive(Clone, Copy, Debug, Default)]
struct LogEnd {
    /// The number of the last segment's first batch.
    first_batch: u64,
    /// The offset in that segment at which the next batch begins.
    offset: u64,
    /// The number of the last batch.
    last_batch: u64,
}

impl<D: Disk> Journal<D> {
    /// Starts a backup that includes at least everything committed so far.
    pub fn backup(&self) -> Result<Sender<'_, D>, BackupError> {
        // The lock blocks new checkpoints, so no file that the current checkpoints need is removed.
        let checkpoints = lock_mutex(&self.checkpoints);
        let mut extents = VecDeque::new();
        for (shard, index) in checkpoints.iter() {
            let files = FileName::checkpoint_files(*shard, *index);
            let is_intact =
                |name: &FileName| matches!(checkpoint_file::read(&self.disk, *name), Ok(Some(_)));
            let name = FileName::Checkpoint(*shard, *index);
            // Read whichever copy of the checkpoint is intact, but send it under the first copy's
            // name.
            let source = files.into_iter().find(is_intact).unwrap_or(name);
            let file = Arc::new(self.disk.open(&source.to_string())?);
            let length = file.len()?;
            extents.push_back(Extent {
                name: name.to_string(),
                salt: 0,
                file,
                length,
                range: 0..length,
                first_pinned_batch: 0,
            });
        }

        let mut locations = write_lock(&self.locations);
        let cold = locations
            .file_entries()
            .filter(|entry| entry.kind == FileKind::Cold);
        // Cold files are sent from offset 0. Meanwhile the pin stays at batch 0, where it covers
        // every segment.
        extents.extend(cold.map(|entry| Extent::from_file(entry, 0, 0)));
        Ok(Sender {
            journal: self,
            pin_id: locations.pins.add_pin(),
            extents,
            has_sent_format: false,
            is_in_round: false,
            end: LogEnd::default(),
        })
    }
}

impl<D: Disk> Sender<'_, D> {
    /// Reads the next chunk, of about 1 MiB at most.
    pub fn read(&mut self) -> Result<Next, BackupError> {
        if !self.is_in_round {
            self.enqueue_unsent_segment_data();
        }
        if !self.has_sent_format {
            self.has_sent_format = true;
            // No segment precedes batch 0, so the call only checks that the pin is still valid.
            self.unpin_segments_before(0)?;
            // A backup has a manifest instead of an inventory (the list of required files), so it
            // declares the format version that needs no inventory.
            let data = format_file_content(FORMAT_WITHOUT_INVENTORY).into_bytes();
            let format = Chunk {
                name: FORMAT.to_owned(),
                length: data.len() as u64,
                offset: 0,
                data,
            };
            return Ok(Next::Part(format.encode()));
        }

        let Some(mut extent) = self.extents.pop_front() else {
            self.is_in_round = false;
            self.unpin_segments_before(self.end.first_batch)?;
            // A chunk without a name ends the round. Its offset field holds the last batch number.
            let last = Chunk {
                offset: self.end.last_batch,
                ..Chunk::default()
            };
            return Ok(Next::Last(last.encode()));
        };
        let chunk = extent.read_next_chunk()?;

        // Check after the read: if the pin is still valid, the segment was not reused meanwhile.
        self.unpin_segments_before(extent.first_pinned_batch)?;
        if !extent.range.is_empty() {
            self.extents.push_front(extent);
        }
        Ok(Next::Part(chunk.encode()))
    }

    /// Limits the size of the segments that are kept only for this backup. Above the limit they are
    /// freed, and reads fail with [`BackupError::Overtaken`].
    pub fn set_retained_bytes_max(&self, bytes_max: u64) {
        if let Some(pin) = write_lock(&self.journal.locations)
            .pins
            .get_mut(self.pin_id)
        {
            pin.bytes_max = bytes_max;
        }
    }

    /// Returns the chunk that tells the receiver that the backup has ended. Call it after a
    /// [`Next::Last`].
    pub fn finish(self) -> Vec<u8> {
        let last = Chunk {
            length: FINISHED,
            offset: self.end.last_batch,
            ..Chunk::default()
        };
        last.encode()
    }

    fn enqueue_unsent_segment_data(&mut self) {
        self.is_in_round = true;
        let locations = read_lock(&self.journal.locations);
        let may_have_unsent_data = |entry: &&FileEntry<D::File>| {
            pins::segment_starts_at_or_after(self.end.first_batch, entry)
        };
        let mut segments: Vec<_> = locations
            .file_entries()
            .filter(may_have_unsent_data)
            .collect();
        segments.sort_by_key(|entry| entry.contents.first_batch);
        for entry in segments {
            let first_batch = entry.contents.first_batch;
            let offset = entry.contents.end_offset;
            let start = if first_batch == self.end.first_batch {
                self.end.offset
            } else {
                0
            };
            if start < offset {
                self.extents
                    .push_back(Extent::from_file(entry, start, first_batch));
            }
            self.end = LogEnd {
                first_batch,
                offset,
                last_batch: entry.contents.last_batch,
            };
        }
    }

    /// Allows the segments before `first_batch` to be reused. Fails with [`BackupError::Overtaken`]
    /// if the journal has revoked the pin to free disk space.
    fn unpin_segments_before(&self, first_batch: u64) -> Result<(), BackupError> {
        let is_valid = write_lock(&self.journal.locations)
            .pins
            .advance_pin(self.pin_id, first_batch);
        if !is_valid {
            return Err(BackupError::Overtaken);
        }
        Ok(())
    }
}

impl<D: Disk> Drop for Sender<'_, D> {
    fn drop(&mut self) {
        write_lock(&self.journal.locations).pins.remove(self.pin_id);
    }
}

impl<F: DiskFile> Extent<F> {
    fn read_next_chunk(&mut self) -> std::io::Result<Chunk> {
        let offset = self.range.start;
        self.range.start = self.range.end.min(offset + DATA_BYTES_MAX);
        let mut data = vec![0; to_usize(self.range.start - offset)];
        self.file.read_at(&mut data, offset)?;
        Ok(Chunk {
            name: self.name.clone(),
            length: self.length,
            offset,
            data,
        })
    }
}
