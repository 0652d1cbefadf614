//! Group commit: takes the pending records, writes and syncs them, and advances the committed
//! indexes.
//!
//! Nothing is retried: the first failed write or sync fails the journal, because the state on disk
//! is then unknown. Invariant: at most one batch is unsynced. The next batch is not written, in any
//! segment, until the previous sync has returned.
//!
//! Appended records are *pending* until a commit takes them, and *in flight* while it writes them.
//! A commit writes one or more *batches*, each with its own sync. Committed records are found
//! through `locations`, the index of the files. A record is always in one of these three places,
//! and moves through them in that order.
//!
//! ```text
//! lock order: writer → in_flight_changes → in_flight → pending; in_flight_changes → locations
//! ```

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use menzil_model::ShardId;

use crate::append::batch_builder::{BatchBuilder, BufferCursor, WriteTarget};
use crate::append::pending::RecordBuffer;
use crate::append::space::Space;
use crate::disk::{Disk, DiskFile};
use crate::error::StorageError;
use crate::format::batch;
use crate::format::segment::{self, Segment};
use crate::index::releases::ReferenceChange;
use crate::journal::{Journal, lock_mutex, read_lock, write_lock};
use crate::layout::{PAGE, SECTOR, round_up_to_sector, to_usize};
use crate::options::Options;

/// The result of one group commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The new committed index of each shard that had records in this commit.
    pub shards: BTreeMap<ShardId, u64>,
    /// The number of records committed.
    pub records: u64,
    /// The number of these records that a caller waits for.
    pub awaited: u64,
    /// Bytes written, headers and padding included.
    pub bytes: u64,
}

/// The writer's position in the log.
#[derive(Debug)]
pub(crate) struct Writer<F> {
    pub(crate) active: Option<ActiveSegment<F>>,
    /// Number of the next batch.
    pub(crate) next_batch: u64,
    /// The segment of the previous batch, or 0 if none.
    pub(crate) previous_segment: u64,
    pub(crate) builder: BatchBuilder,
    /// A moving average of the length of batches.
    pub(crate) average_batch_bytes: u64,
    /// `Some` while the current commit has records left that need further batches.
    pub(crate) unfinished_commit: Option<UnfinishedCommit>,
}

/// The segment to which the next batch is written.
#[derive(Debug)]
pub(crate) struct ActiveSegment<F> {
    pub(crate) segment: Segment<F>,
    pub(crate) offset: u64,
    /// The offset from which the file is only allocated, and has never been written.
    written_end: u64,
}

impl<F: DiskFile> ActiveSegment<F> {
    pub(crate) fn new(segment: Segment<F>, offset: u64) -> Self {
        let written_end = segment.file.written_end();
        Self {
            segment,
            offset,
            written_end,
        }
    }

    /// Returns the offset up to which zeros are written after a batch that ends at `end`.
    ///
    /// The first write to a block changes the file's metadata, which slows its sync. That matters
    /// only for small batches, so only a small batch writes zeros ahead, which initializes the
    /// blocks for the following batches.
    fn write_end_with_padding(&self, end: u64, average_batch_bytes: u64) -> u64 {
        if end <= self.written_end {
            return end.next_multiple_of(self.segment.file.padding().clamp(SECTOR, PAGE));
        }
        let ahead = if average_batch_bytes < batch::PAGE_PADDED_BYTES_MIN {
            (average_batch_bytes * BATCHES_AHEAD).min(ZEROS_AHEAD_BYTES_MAX)
        } else {
            0
        };
        (end + ahead)
            .next_multiple_of(PAGE)
            .min(self.segment.length)
    }

    /// Writes a batch, followed by zeros up to `write_end`.
    fn write_batch_and_zeros(
        &self,
        builder: &BatchBuilder,
        header: &batch::BatchHeader,
        records: &RecordBuffer,
        write_end: u64,
    ) -> Result<(), StorageError> {
        let write_error = |error| StorageError::Write {
            segment: self.segment.id,
            offset: header.offset,
            error: Arc::new(error),
        };
        let header_bytes = header.encode();
        let padded_end = self
            .write_zeros_ahead(header.next_batch_offset(), write_end)
            .map_err(write_error)?;
        let padding_bytes = padded_end.saturating_sub(header.end_offset());
        let slices = builder.io_slices(&header_bytes, records, padding_bytes);
        self.segment
            .file
            .write_sectors_at(&slices, header.offset)
            .map_err(write_error)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.segment
            .file
            .sync_data()
            .map_err(|error| StorageError::Sync {
                segment: self.segment.id,
                error: Arc::new(error),
            })
    }

    /// Writes pages of zeros up to `write_end`, before the batch that ends at `end` is written.
    /// Returns the offset at which the write of the batch must end.
    ///
    /// A single write of the batch and the zeros would start inside a page, which takes about twice
    /// as long in new blocks.
    fn write_zeros_ahead(&self, end: u64, write_end: u64) -> io::Result<u64> {
        let page_end = end.next_multiple_of(PAGE);
        if write_end < page_end + PAGE {
            return Ok(write_end);
        }
        // Zero the pages of a small batch too, so that its write touches no new block.
        let start = if end - self.offset < batch::PAGE_PADDED_BYTES_MIN {
            self.offset.next_multiple_of(PAGE)
        } else {
            page_end
        };
        let pages = vec![IoSlice::new(&ZERO_PAGE); to_usize((write_end - start) / PAGE)];
        self.segment.file.write_sectors_at(&pages, start)?;
        Ok(page_end)
    }
}

static ZERO_PAGE: [u8; 4096] = [0; 4096];
/// The number of batches of average length for which zeros are written in advance.
const BATCHES_AHEAD: u64 = 512;
const ZEROS_AHEAD_BYTES_MAX: u64 = 256 << 10;

impl<F> ActiveSegment<F> {
    fn next_write_location(&self) -> WriteTarget {
        WriteTarget {
            segment: self.segment.id,
            salt: self.segment.salt,
            offset: self.offset,
            bytes_left: self.bytes_left(),
        }
    }

    pub(crate) fn bytes_left(&self) -> u64 {
        self.segment.length.saturating_sub(self.offset)
    }

    /// Whether the segment is smaller than configured: it is the emergency segment, in which the
    /// log continues on a full disk, or was created with a smaller segment size.
    pub(crate) fn is_below_configured_size(&self, options: &Options) -> bool {
        self.segment.length < options.segment_bytes
    }
}

/// The progress of a commit, whose records may need several batches.
#[derive(Debug)]
pub(crate) struct UnfinishedCommit {
    /// The number of records that a caller waits for.
    awaited: u64,
    cursor: BufferCursor,
}

impl<D: Disk> Journal<D> {
    /// Commits everything appended so far on the calling thread, including records that no caller
    /// waits for. Returns `None` if nothing was pending. Also prepares segments if the preparer
    /// thread is not running.
    pub fn step(&self) -> Result<Option<Commit>, StorageError> {
        let mut writer = lock_mutex(&self.writer);
        self.check_not_failed()?;
        let commit = self
            .commit_pending_records(&mut writer)
            .map_err(|error| self.mark_failed(error))?;
        drop(writer);
        if !self.preparer.is_thread_running.load(Ordering::Acquire) {
            self.prepare()?;
        }
        Ok(commit)
    }

    /// As [`step`](Self::step), but writes only one batch. Also returns whether records remain for
    /// a further batch.
    pub(crate) fn commit_one_batch(&self) -> Result<(Commit, bool), StorageError> {
        let mut writer = lock_mutex(&self.writer);
        self.check_not_failed()?;
        let mut commit = Commit::default();
        self.commit_batch(&mut writer, &mut commit)
            .map_err(|error| self.mark_failed(error))?;
        Ok((commit, writer.unfinished_commit.is_some()))
    }

    /// Commits the pending records, writes an end marker and closes the journal. Later appends are
    /// never committed. The marker distinguishes damage in the last batch from a write torn by a
    /// crash.
    pub fn finish(&self) -> Result<(), StorageError> {
        let mut writer = lock_mutex(&self.writer);
        self.check_not_failed()?;
        lock_mutex(&self.pending).closed = true;
        self.commit_pending_records(&mut writer)
            .map_err(|error| self.mark_failed(error))?;
        self.write_end_marker(&mut writer)
            .map_err(|error| self.mark_failed(error))?;
        // Closing is recorded as a failure, so that later commits return `Closed`.
        self.mark_failed(StorageError::Closed);
        Ok(())
    }

    /// Writes an empty batch as an end marker, if the log has a batch and the segment has space.
    pub(crate) fn write_end_marker(
        &self,
        writer: &mut Writer<D::File>,
    ) -> Result<(), StorageError> {
        let Some(active) = &writer.active else {
            return Ok(());
        };
        let target = active.next_write_location();
        let is_log_empty = writer.previous_segment == 0;
        if is_log_empty || target.bytes_left < SECTOR {
            return Ok(());
        }
        writer.builder = BatchBuilder::empty();
        self.write_batch(writer, target).map(drop)
    }

    /// Reserves emergency disk space again, from what checkpoints have freed, without waiting for
    /// the journal's threads. See [`is_reserve_exhausted`](Self::is_reserve_exhausted).
    pub fn renew_reserve(&self) -> Result<(), StorageError> {
        self.prepare()?;
        let result = self.leave_emergency_segment(&mut lock_mutex(&self.writer));
        result.map_err(|error| self.mark_failed(error))
    }

    /// Switches to the next segment early if that lets checkpoints free the active one, because few of
    /// its records are live. This allocates nothing.
    pub(crate) fn leave_dead_segment(&self) -> Result<(), StorageError> {
        let mut writer = lock_mutex(&self.writer);
        self.check_not_failed()?;
        let live_bytes = read_lock(&self.locations)
            .active_segment_entry()
            .map(|entry| entry.contents.live_bytes());
        let live_bytes_max = self.options.segment_bytes * self.reclaimable_percent() / 100;
        let is_dead = self.are_references_restored.load(Ordering::Acquire)
            && live_bytes.is_some_and(|bytes| bytes < live_bytes_max);
        // If the disk lacks space for the next segment, the active one replaces the reserve once it is freed.
        let awaits_next_segment = self.space() == Space::Full
            && self.has_prepared_segment()
            && self.segment_space.active_segment_bytes_left() <= self.options.segment_bytes / 2;
        if is_dead && (awaits_next_segment || self.has_segment_beside_reserve()) {
            self.roll_segment(&mut writer, 0)
                .map_err(|error| self.mark_failed(error))?;
        }
        Ok(())
    }

    /// Switches from the emergency segment, used on a full disk, to a regular one as soon as that
    /// is prepared, so that the emergency segment can be reused.
    fn leave_emergency_segment(&self, writer: &mut Writer<D::File>) -> Result<(), StorageError> {
        if self.segment_space.is_in_emergency_segment() && self.has_prepared_segment() {
            self.roll_segment(writer, 0)?;
        }
        Ok(())
    }

    fn commit_pending_records(
        &self,
        writer: &mut Writer<D::File>,
    ) -> Result<Option<Commit>, StorageError> {
        let mut commit = Commit::default();
        // Finish a commit that is already in progress.
        while writer.unfinished_commit.is_some() {
            self.commit_batch(writer, &mut commit)?;
        }

        // Commit the records that were appended since.
        self.commit_batch(writer, &mut commit)?;
        while writer.unfinished_commit.is_some() {
            self.commit_batch(writer, &mut commit)?;
        }
        Ok((commit.records > 0).then_some(commit))
    }

    /// Writes the next batch of the current commit, or else starts one with the pending records.
    fn commit_batch(
        &self,
        writer: &mut Writer<D::File>,
        commit: &mut Commit,
    ) -> Result<(), StorageError> {
        let progress = if writer.unfinished_commit.is_some() {
            writer.unfinished_commit.take()
        } else {
            self.leave_emergency_segment(writer)?;
            self.take_pending_records()?
        };
        let Some(mut progress) = progress else {
            return Ok(());
        };
        let target = self.fill_batch(writer, &mut progress.cursor)?;
        // Copy the computed checksums into the records.
        writer
            .builder
            .write_checksums(&mut write_lock(&self.in_flight));
        commit.bytes += self.write_batch(writer, target)?;
        self.advance_committed_indexes(&writer.builder, commit);
        // If a record did not fit, the commit continues with another batch.
        if writer.builder.overflow_bytes > 0 {
            writer.unfinished_commit = Some(progress);
            return Ok(());
        }
        commit.awaited += progress.awaited;
        self.finish_commit();
        Ok(())
    }

    /// Discards the buffered records of a completed commit, and applies its reference changes.
    fn finish_commit(&self) {
        let mut in_flight = write_lock(&self.in_flight);
        self.segment_space
            .subtract_unwritten_bytes(in_flight.bytes());
        in_flight.clear();
        drop(in_flight);
        let mut changes = lock_mutex(&self.in_flight_changes);
        self.apply_reference_changes(&std::mem::take(&mut *changes));
    }

    /// Fills the writer's batch with records from `cursor` on, and returns where to write it.
    fn fill_batch(
        &self,
        writer: &mut Writer<D::File>,
        cursor: &mut BufferCursor,
    ) -> Result<WriteTarget, StorageError> {
        let mut target = match &writer.active {
            Some(active) => active.next_write_location(),
            None => self.roll_segment(writer, 0)?,
        };
        loop {
            writer
                .builder
                .fill_from_buffer(&read_lock(&self.in_flight), cursor, target);
            if writer.builder.records > 0 {
                return Ok(target);
            }
            // Not even the first record fits, so try again in a segment that has space for it.
            target = self.roll_segment(writer, writer.builder.overflow_bytes)?;
        }
    }

    /// Applies reference count changes. Their records must already be committed.
    pub(crate) fn apply_reference_changes(&self, changes: &[ReferenceChange]) {
        if !changes.is_empty() {
            let unapplied_count = write_lock(&self.locations).apply_reference_changes(changes);
            self.counters
                .count_invalid_reference_changes(unapplied_count);
        }
    }

    /// Moves the pending records to the buffer from which they are written. If there are none,
    /// applies the queued reference count changes at once.
    fn take_pending_records(&self) -> Result<Option<UnfinishedCommit>, StorageError> {
        let mut changes = lock_mutex(&self.in_flight_changes);
        let mut in_flight = write_lock(&self.in_flight);
        let mut pending = lock_mutex(&self.pending);
        if pending.buffer.is_corrupted() {
            return Err(StorageError::Encoder);
        }
        pending.commit_requested = false;
        *changes = pending.reference_changes.take_all();
        let progress = UnfinishedCommit {
            awaited: std::mem::take(&mut pending.awaited_records),
            cursor: BufferCursor::default(),
        };
        if pending.buffer.is_empty() {
            drop(pending);
            drop(in_flight);
            self.apply_reference_changes(&std::mem::take(&mut *changes));
            return Ok(None);
        }
        std::mem::swap(&mut pending.buffer, &mut *in_flight);
        Ok(Some(progress))
    }

    /// Writes and syncs one batch. Returns its length, including padding.
    fn write_batch(
        &self,
        writer: &mut Writer<D::File>,
        target: WriteTarget,
    ) -> Result<u64, StorageError> {
        let Writer {
            active: Some(active),
            next_batch,
            previous_segment,
            builder,
            average_batch_bytes,
            ..
        } = writer
        else {
            return Err(StorageError::Full);
        };
        let segment = active.segment.id;
        let seconds = (self.options.clock)();
        let header = builder.build_header(target, *next_batch, *previous_segment, seconds);
        let next_offset = header.next_batch_offset();

        let in_flight = read_lock(&self.in_flight);
        // The newest batch has a weight of one eighth in the moving average.
        *average_batch_bytes = (*average_batch_bytes * 7 + round_up_to_sector(builder.length)) / 8;
        let write_end = active.write_end_with_padding(next_offset, *average_batch_bytes);
        let start = Instant::now();
        active.write_batch_and_zeros(builder, &header, &in_flight, write_end)?;
        drop(in_flight);
        active.sync()?;

        if write_end > active.written_end {
            active.written_end = write_end;
            self.counters
                .count_zeroed_bytes(write_end.saturating_sub(next_offset));
        }

        let previous_bytes_left = active.bytes_left();
        active.offset = next_offset;
        write_lock(&self.locations).add_committed_batch(
            &active.segment,
            builder.records_by_shard(),
            *next_batch,
            *previous_segment,
            active.offset,
        );
        *next_batch += 1;
        *previous_segment = segment;
        self.update_active_segment_space(active, previous_bytes_left);
        self.counters.count_batch(
            u64::from(builder.records),
            next_offset - target.offset,
            start.elapsed(),
        );
        Ok(next_offset - target.offset)
    }

    /// Advances each shard's committed index past the records of a synced batch.
    fn advance_committed_indexes(&self, builder: &BatchBuilder, commit: &mut Commit) {
        commit.records += u64::from(builder.records);
        for (shard, records) in builder.records_by_shard() {
            self.commit_progress
                .get_or_create(shard)
                .set_committed_index(records.last);
            commit.shards.insert(shard, records.last);
        }
    }

    /// Switches to the next segment, which has space for a record of `size` bytes. With a `size` of
    /// 0, any segment is acceptable.
    pub(crate) fn roll_segment(
        &self,
        writer: &mut Writer<D::File>,
        size: u64,
    ) -> Result<WriteTarget, StorageError> {
        let length = segment::HEADER_BYTES + round_up_to_sector(batch::HEADER_BYTES + size);
        let next_segment = self.take_prepared_segment(length)?;
        let active = ActiveSegment::new(next_segment, segment::HEADER_BYTES);
        let target = active.next_write_location();
        self.segment_space.set_active_segment_bytes_left(
            active.bytes_left(),
            active.is_below_configured_size(&self.options),
        );
        match writer.active.replace(active) {
            Some(old) if old.offset > segment::HEADER_BYTES => {
                write_lock(&self.locations).seal_segment(old.segment.id);
                self.schedule_index_file_write(old.segment.id);
            }
            Some(unused) => self.return_unused_segment(unused.segment),
            None => {}
        }
        Ok(target)
    }
}
