//! Reads a journal for a continuous backup, which consists of a base backup and the log after it.
//!
//! A [`BaseBackup`], or *base*, has the files of one moment: checkpoints, segments and *cold
//! files*, which hold the records that compaction has copied out of other files. A [`LogTail`]
//! follows the log as it grows. Each tail has a *pin*, which prevents the reuse of the segments
//! that it has not copied yet. Segments are ordered by the number of their first batch.
//!
//! Invariant: the bytes of a segment before a [`TailPosition`] never change, so a base and the log
//! may overlap. A tail fails if batches or records are missing after its position. It also fails if
//! a shard was *imported*, which means that its state was installed as a checkpoint and cannot be
//! rebuilt from the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::BackupError;
use super::chunk::Chunk;
use crate::disk::direct::AlignedBuffer;
use crate::disk::{Disk, DiskFile, read_all};
use crate::format::batch::BatchHeader;
use crate::format::checkpoint_file;
use crate::format::names::FileName;
use crate::index::{FileEntry, LocationIndex, pins, sidecar};
use crate::journal::preparer::file_name;
use crate::journal::{Journal, lock_mutex, read_lock, write_lock};
use crate::layout::{PAGE, SECTOR, checksum, to_usize};

const READ_BYTES: u64 = 1 << 20;
/// The number of bytes that a position's checksum covers. It exceeds the padding of any batch.
const CHECKSUM_BYTES: u64 = 16 << 10;

/// A position in the log, after a committed batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TailPosition {
    /// The segment's number; 0 if the log is empty.
    pub segment: u64,
    /// The number of the segment's first batch.
    pub first_batch: u64,
    /// Where the next batch begins.
    pub offset: u64,
    /// The number of the last batch.
    pub last_batch: u64,
    /// The checksum of the bytes just before the position. It detects diverged copies of a
    /// directory.
    pub checksum: u32,
    /// The index of each shard's last record, by shard ID.
    pub last_indexes: BTreeMap<u32, u64>,
    /// The shards that have records in the segment.
    pub shards_in_segment: BTreeSet<u32>,
}

/// A byte range of a file.
#[derive(Debug)]
pub struct Extent<F> {
    /// The file's name.
    pub name: String,
    /// The random number in the file's header. The name and the salt identify the contents of a
    /// segment or cold file.
    pub salt: u64,
    /// The file's length.
    pub length: u64,
    /// The bytes to copy.
    pub range: Range<u64>,
    pub(super) file: Arc<F>,
    /// While this range is read, segments from this batch number on must not be reused.
    pub(super) first_pinned_batch: u64,
}

/// The new batches of one segment.
#[derive(Debug)]
pub struct TailStep<F> {
    /// The byte range of the batches.
    pub extent: Extent<F>,
    /// The position after the last batch.
    pub end_position: TailPosition,
}

/// Follows the log, and keeps the segments that it has not passed from being reused.
pub struct LogTail<'a, D: Disk> {
    journal: &'a Journal<D>,
    pin: u64,
    position: TailPosition,
    buffer: AlignedBuffer,
}

/// The files that a restore starts from.
pub struct BaseBackup<'a, D: Disk> {
    /// The tail through which the base's extents are read.
    pub tail: LogTail<'a, D>,
    checkpoints: VecDeque<Extent<D::File>>,
    cold: Vec<Extent<D::File>>,
}

impl<D: Disk> Journal<D> {
    /// Creates a tail at the end of the log. No segment is reused until the tail advances.
    #[doc(hidden)]
    pub fn tail(&self) -> LogTail<'_, D> {
        let checkpoints = lock_mutex(&self.checkpoints);
        let mut locations = write_lock(&self.locations);
        let mut last_indexes: BTreeMap<u32, u64> = BTreeMap::new();
        last_indexes.extend(checkpoints.iter().map(|(shard, index)| (shard.0, *index)));
        for (shard, records) in locations
            .file_entries()
            .flat_map(|entry| &entry.contents.shards)
        {
            let end = last_indexes.entry(shard.0).or_default();
            *end = records.last.max(*end);
        }

        let last = segments_from(&locations, 0).max_by_key(|entry| entry.contents.first_batch);
        let position = TailPosition {
            last_indexes,
            ..last.map_or_default(TailPosition::at_end_of)
        };
        LogTail {
            journal: self,
            pin: locations.pins.add_pin(),
            position,
            // A read is extended to a page boundary at both ends.
            buffer: AlignedBuffer::new(to_usize(READ_BYTES + 2 * PAGE)),
        }
    }

    /// Starts a base that includes at least everything committed so far.
    #[doc(hidden)]
    pub fn start_base_backup(&self) -> Result<BaseBackup<'_, D>, BackupError> {
        let tail = self.tail();
        // Start an ordinary backup only to obtain its open checkpoints and cold files.
        let files = std::mem::take(&mut self.backup()?.extents).into_iter();
        let is_cold =
            |extent: &Extent<_>| matches!(FileName::parse(&extent.name), FileName::Cold(_));
        let (cold, checkpoints): (Vec<_>, _) = files.partition(is_cold);
        Ok(BaseBackup {
            tail,
            checkpoints: checkpoints.into(),
            cold,
        })
    }

    /// The number of the last committed batch.
    #[doc(hidden)]
    pub fn last_batch(&self) -> u64 {
        let locations = read_lock(&self.locations);
        let numbers = segments_from(&locations, 0).map(|entry| entry.contents.last_batch);
        numbers.max().unwrap_or(0)
    }
}

impl<D: Disk> LogTail<'_, D> {
    /// Returns the tail's position in the log.
    pub fn position(&self) -> &TailPosition {
        &self.position
    }

    /// Moves the tail to a position of an earlier tail. Returns false if this journal's log is
    /// shorter, or has other contents there.
    pub fn resume(&mut self, position: TailPosition) -> io::Result<bool> {
        let locations = read_lock(&self.journal.locations);
        let entry = locations.file_entry(position.segment);
        let extent = entry.map(|entry| Extent::from_file(entry, 0, position.first_batch));
        drop(locations);
        let is_same_log = match extent {
            Some(extent) => {
                position.offset <= extent.range.end
                    && self.checksum(&extent, position.offset)? == position.checksum
            }
            // The segment is no longer present, so only the batch numbers can be compared.
            None => position.last_batch <= self.journal.last_batch(),
        };
        if is_same_log {
            self.position = position;
        }
        Ok(is_same_log)
    }

    /// Adds the checksum to the position of a new tail, so that another tail can resume there.
    pub fn compute_checksum(&mut self) -> io::Result<()> {
        let extent = read_lock(&self.journal.locations)
            .file_entry(self.position.segment)
            .map(|entry| Extent::from_file(entry, 0, self.position.first_batch));
        if let Some(extent) = extent {
            self.position.checksum = self.checksum(&extent, self.position.offset)?;
        }
        Ok(())
    }

    /// Limits the size of the segments that are kept only for this tail. Above the limit they are
    /// freed, and reads fail with [`BackupError::Overtaken`].
    pub fn set_retained_bytes_max(&self, bytes_max: u64) {
        if let Some(pin) = write_lock(&self.journal.locations).pins.get_mut(self.pin) {
            pin.bytes_max = bytes_max;
        }
    }

    /// Returns the size of the log after the tail's position.
    pub fn bytes_behind(&self) -> u64 {
        let locations = read_lock(&self.journal.locations);
        let unread = segments_from(&locations, self.position.first_batch);
        unread
            .map(|entry| {
                entry
                    .contents
                    .end_offset
                    .saturating_sub(self.position.unread_offset_in(entry))
            })
            .sum()
    }

    /// Returns the next committed batches of one segment, or `None` at the end of the log.
    /// [`BackupError::Overtaken`] means that the log cannot be continued from here.
    pub fn next_step(&mut self) -> Result<Option<TailStep<D::File>>, BackupError> {
        let locations = read_lock(&self.journal.locations);
        let Some(entry) = segments_from(&locations, self.position.first_batch)
            .filter(|entry| self.position.unread_offset_in(entry) < entry.contents.end_offset)
            .min_by_key(|entry| entry.contents.first_batch)
        else {
            return Ok(None);
        };
        let mut position = self
            .position
            .advanced_through(entry, &locations)
            .ok_or(BackupError::Overtaken)?;
        let extent = Extent::from_file(
            entry,
            self.position.unread_offset_in(entry),
            position.first_batch,
        );
        drop(locations);
        position.checksum = self.checksum(&extent, position.offset)?;
        Ok(Some(TailStep {
            extent,
            end_position: position,
        }))
    }

    /// Moves the tail to the end of a step that has been copied.
    pub fn advance(&mut self, position: TailPosition) {
        // If the pin was revoked, the next read fails.
        let _ = self.unpin_segments_before(position.first_batch);
        self.position = position;
    }

    /// Returns the time of the first batch after the position, in seconds since 1970, or `None` at
    /// the end of the log.
    pub fn next_batch_seconds(&mut self) -> Result<Option<u32>, BackupError> {
        let Some(TailStep {
            extent,
            end_position: position,
        }) = self.next_step()?
        else {
            return Ok(None);
        };
        // The first sector of a segment holds the segment's header, not a batch.
        let offset = extent.range.start.max(SECTOR);
        let header = read_pages(&mut self.buffer, &extent, offset..offset + SECTOR)?;
        let batch =
            BatchHeader::decode_from_slice(header, offset, position.segment, Some(extent.salt));
        Ok(Some(batch.map_or(0, |batch| batch.seconds)))
    }

    /// Appends a part of an extent to `out`. Read the segments in order, because this releases the
    /// earlier ones.
    pub fn read(
        &mut self,
        extent: &Extent<D::File>,
        range: Range<u64>,
        out: &mut Vec<u8>,
    ) -> Result<(), BackupError> {
        for start in range.clone().step_by(to_usize(READ_BYTES)) {
            let part = start..range.end.min(start + READ_BYTES);
            out.extend_from_slice(read_pages(&mut self.buffer, extent, part)?);
        }
        // Check after the read: if the segment is still pinned, it was not reused meanwhile.
        self.unpin_segments_before(extent.first_pinned_batch)
    }

    fn unpin_segments_before(&self, first_batch: u64) -> Result<(), BackupError> {
        let mut locations = write_lock(&self.journal.locations);
        let is_valid = locations.pins.advance_pin(self.pin, first_batch);
        if !is_valid {
            return Err(BackupError::Overtaken);
        }
        Ok(())
    }

    fn checksum(&mut self, extent: &Extent<D::File>, end: u64) -> io::Result<u32> {
        let range = end.saturating_sub(CHECKSUM_BYTES)..end;
        read_pages(&mut self.buffer, extent, range).map(checksum)
    }
}

impl<D: Disk> Drop for LogTail<'_, D> {
    fn drop(&mut self) {
        write_lock(&self.journal.locations).pins.remove(self.pin);
    }
}

impl<D: Disk> BaseBackup<'_, D> {
    /// Returns the name and contents of the next checkpoint, or `None` after the last one.
    pub fn next_checkpoint(&mut self) -> io::Result<Option<(String, Vec<u8>)>> {
        let Some(Extent { name, file, .. }) = self.checkpoints.pop_front() else {
            return Ok(None);
        };
        // Verify the contents, because the file may have been reused to reserve disk space after a
        // newer checkpoint replaced it.
        let bytes = read_all(&*file)?;
        let position = FileName::parse(&name).checkpoint_position();
        match position.and_then(|(shard, index)| checkpoint_file::decode(&bytes, shard, index)) {
            Some(_) => Ok(Some((name, bytes))),
            None => Err(io::Error::other(format!(
                "{name} is damaged or was replaced"
            ))),
        }
    }

    /// Ends the base at the last commit. Returns its cold files, and its segments in log order.
    pub fn close(&mut self) -> Result<Vec<Extent<D::File>>, BackupError> {
        let last = self.tail.journal.last_batch();
        let tail = &mut self.tail;
        while tail.position.last_batch < last {
            tail.position = tail
                .next_step()?
                .ok_or(BackupError::Overtaken)?
                .end_position;
        }

        let mut locations = write_lock(&tail.journal.locations);
        let pin = locations
            .pins
            .get_mut(tail.pin)
            .ok_or(BackupError::Overtaken)?;
        // The base does not include later segments, so they need not be pinned.
        pin.last_batch = tail.position.first_batch;
        let mut segments: Vec<_> = segments_from(&locations, 0)
            .map(|entry| Extent::from_file(entry, 0, entry.contents.first_batch))
            .filter(|extent| extent.first_pinned_batch <= tail.position.first_batch)
            .collect();
        drop(locations);
        segments.sort_by_key(|extent| extent.first_pinned_batch);
        if let Some(extent) = segments.last_mut() {
            extent.range.end = tail.position.offset;
            tail.position.checksum = tail.checksum(extent, tail.position.offset)?;
        }
        Ok(self.cold.drain(..).chain(segments).collect())
    }

    /// Returns the name and contents of a file's sidecar (index file), with which recovery need not
    /// scan the file. Returns `None` for the last segment, which must not have one.
    pub fn sidecar(&self, extent: &Extent<D::File>) -> Option<(String, Vec<u8>)> {
        let (FileName::Segment(id) | FileName::Cold(id)) = FileName::parse(&extent.name) else {
            return None;
        };
        let locations = read_lock(&self.tail.journal.locations);
        let entry = locations.file_entry(id)?;
        if id == self.tail.position.segment {
            return None;
        }
        let bytes = sidecar::encode(id, extent.salt, &entry.contents);
        Some((FileName::Sidecar(id).to_string(), bytes))
    }
}

impl TailPosition {
    /// Returns the position at the end of a segment, without the checksum and the shards' last
    /// indexes.
    fn at_end_of<F>(entry: &FileEntry<F>) -> Self {
        Self {
            segment: entry.segment.id,
            first_batch: entry.contents.first_batch,
            offset: entry.contents.end_offset,
            last_batch: entry.contents.last_batch,
            shards_in_segment: entry.contents.shards.keys().map(|shard| shard.0).collect(),
            ..Self::default()
        }
    }

    /// Returns the offset of the first unread byte, in the position's segment or a later one.
    fn unread_offset_in<F>(&self, entry: &FileEntry<F>) -> u64 {
        if entry.segment.id == self.segment {
            self.offset
        } else {
            0
        }
    }

    /// Returns the position at the end of the segment, or `None` if batches or records are missing
    /// between this position and that segment.
    fn advanced_through<F>(
        &self,
        entry: &FileEntry<F>,
        locations: &LocationIndex<F>,
    ) -> Option<Self> {
        let is_same_segment = entry.segment.id == self.segment;
        if !is_same_segment && entry.contents.first_batch != self.last_batch + 1 {
            return None;
        }
        let mut last_indexes = self.last_indexes.clone();

        // An import is complete only once its shard has a record. Forget the last index of an
        // imported shard, so that the shard's first record fails the check below and the backup
        // starts a new base.
        for (shard, index) in &locations.pins.imports {
            if last_indexes.get(&shard.0) == Some(index) {
                last_indexes.remove(&shard.0);
            }
        }

        for (shard, records) in &entry.contents.shards {
            let end = last_indexes.insert(shard.0, records.last).unwrap_or(0);
            let was_checked_earlier = is_same_segment && self.shards_in_segment.contains(&shard.0);
            if !was_checked_earlier && records.first != end + 1 {
                return None;
            }
        }
        Some(Self {
            last_indexes,
            ..Self::at_end_of(entry)
        })
    }

    /// Moves the position to the end of a chunk of a backup stream. Only the fields that a restore
    /// needs are updated, so a tail cannot resume from the result.
    pub fn advance(&mut self, chunk: &Chunk) {
        if chunk.name.is_empty() {
            self.last_batch = chunk.offset;
        } else if let FileName::Segment(id) = FileName::parse(&chunk.name) {
            self.segment = id;
            self.offset = chunk.offset + chunk.data.len() as u64;
        }
    }

    /// Returns the file name of the position's segment.
    pub(super) fn file_name(&self) -> String {
        FileName::Segment(self.segment).to_string()
    }
}

impl<F> Extent<F> {
    /// Returns the extent of a file from offset `start` to the end of its last batch.
    pub(super) fn from_file(entry: &FileEntry<F>, start: u64, first_batch: u64) -> Self {
        Self {
            name: file_name(entry.segment.id, entry.kind).to_string(),
            salt: entry.segment.salt,
            file: Arc::clone(&entry.segment.file),
            length: entry.segment.length,
            range: start..entry.contents.end_offset,
            first_pinned_batch: first_batch,
        }
    }
}

fn segments_from<F>(
    locations: &LocationIndex<F>,
    first_batch: u64,
) -> impl Iterator<Item = &FileEntry<F>> {
    let entries = locations.file_entries();
    entries.filter(move |entry| pins::segment_starts_at_or_after(first_batch, entry))
}

/// Reads at most [`READ_BYTES`]. The read bypasses the page cache, because the next commit would
/// have to invalidate the cached pages.
fn read_pages<'a, F: DiskFile>(
    buffer: &'a mut AlignedBuffer,
    extent: &Extent<F>,
    range: Range<u64>,
) -> io::Result<&'a [u8]> {
    let start = range.start - range.start % PAGE;
    let end = range.end.next_multiple_of(PAGE).min(extent.length);
    let pages = buffer
        .bytes_mut()
        .get_mut(..to_usize(end.saturating_sub(start)))
        .ok_or(io::ErrorKind::InvalidInput)?;
    extent.file.read_sectors_at(pages, start)?;
    pages
        .get(to_usize(range.start - start)..to_usize(range.end - start))
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
