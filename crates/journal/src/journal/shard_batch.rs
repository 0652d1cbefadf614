//! Appends one shard's records without blocking the appends of other shards.
//!
//! The records get their indexes at once, and are *staged*: encoded into a buffer of the calling
//! thread. The journal's shared buffer of *pending* records is locked only once, to move them all
//! there. Invariant: a shard has at most one [`ShardBatch`] at a time, and gets no records in any
//! other way meanwhile.
//!
//! ```text
//! lock order: the shard's `ShardIndexes` → pending
//! ```

use std::sync::{Condvar, Mutex, MutexGuard};

use menzil_model::{Class, Position, ShardId};

use crate::append::chunks::RecordProperties;
use crate::append::marks::{CommitProgress, ShardIndexes};
use crate::append::pending::PendingAppends;
use crate::append::space::SegmentSpace;
use crate::append::staged::StagedAppends;
use crate::disk::Disk;
use crate::index::releases::{ReferenceChange, ReferenceDirection};
use crate::journal::{Journal, lock_mutex};

/// Several appends to one shard, which are handed over to the writer when this is dropped. Its
/// methods act as those of [`Batch`](crate::Batch) do. The records cannot be read before
/// [`ShardIndexes::wait_for_hand_over`] has returned.
#[derive(Debug)]
pub struct ShardBatch<'a> {
    shard: ShardId,
    /// The shard's last appended and last committed index.
    indexes: &'a ShardIndexes,
    /// `Some` until the batch is dropped.
    staged: Option<Box<StagedAppends>>,
    /// The index of the first record.
    first_index: u64,
    /// The number of staged bytes that are already deducted from the journal's free space.
    reserved_bytes: u64,
    /// The number of records that trigger a commit.
    awaited_records: u64,
    /// The number of records that trigger a commit only after `wait_for`.
    deferred_records: u64,
    /// The highest index passed to `wait_for`, or 0 if it was not called.
    awaited_index: u64,
    is_of_slow_publisher: bool,
    payload_max: u64,
    pending: &'a Mutex<PendingAppends>,
    writer_wakeup: &'a Condvar,
    progress: &'a CommitProgress,
    segment_space: &'a SegmentSpace,
    /// The lock that excludes other batches of this shard.
    _staging: MutexGuard<'a, ()>,
}

impl<D: Disk> Journal<D> {
    /// Starts a batch of appends to one shard. `indexes` must be [`Journal::marks`] of that shard.
    #[doc(hidden)]
    pub fn shard_batch<'a>(&'a self, shard: ShardId, indexes: &'a ShardIndexes) -> ShardBatch<'a> {
        let staging = indexes.lock_staging();
        ShardBatch {
            shard,
            indexes,
            staged: Some(StagedAppends::take_spare()),
            first_index: indexes.appended() + 1,
            reserved_bytes: 0,
            awaited_records: 0,
            deferred_records: 0,
            awaited_index: 0,
            is_of_slow_publisher: false,
            payload_max: self.options.record_bytes_max,
            pending: &self.pending,
            writer_wakeup: &self.writer_wakeup,
            progress: &self.commit_progress,
            segment_space: &self.segment_space,
            _staging: staging,
        }
    }
}

impl ShardBatch<'_> {
    /// The bytes appended so far.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.staged.as_ref().map_or(0, |staged| staged.bytes)
    }

    /// The appended bytes that [`Journal::fits`] does not count yet.
    #[inline]
    pub fn uncounted_bytes(&self) -> u64 {
        self.bytes() - self.reserved_bytes
    }

    /// Appends a record that triggers a commit, and returns its index.
    pub fn append(
        &mut self,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        self.awaited_records += 1;
        self.push_record(class, references, encode)
    }

    /// Appends a record that has no references and triggers no commit, and returns its index.
    pub fn append_lazy(&mut self, class: Class, encode: impl FnOnce(&mut Vec<u8>)) -> u64 {
        self.push_record(class, 0, encode)
    }

    /// Appends a record that triggers a commit only if [`wait_for`](Self::wait_for) is called.
    pub fn append_deferred(
        &mut self,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        self.deferred_records += 1;
        self.push_record(class, references, encode)
    }

    /// Records that a caller waits for a record of this batch or an earlier one.
    pub fn wait_for(&mut self, index: u64) {
        self.awaited_index = self.awaited_index.max(index);
    }

    /// Lets the commit wait for the batches of other slow publishers, if there are many.
    pub fn mark_slow_publisher(&mut self) {
        self.is_of_slow_publisher = true;
    }

    /// Removes `count` references from a record.
    pub fn release(&mut self, index: u64, count: u32) {
        self.change_references(index, 1, count, ReferenceDirection::Decrement);
    }

    /// Removes one reference from each of `records` consecutive records.
    pub fn release_run(&mut self, first: u64, records: u64) {
        self.change_references(first, records, 1, ReferenceDirection::Decrement);
    }

    /// Adds one reference to each of `records` consecutive records, which must still have some.
    pub fn retain_run(&mut self, first: u64, records: u64) {
        self.change_references(first, records, 1, ReferenceDirection::Increment);
    }

    fn change_references(
        &mut self,
        first: u64,
        records: u64,
        count: u32,
        direction: ReferenceDirection,
    ) {
        if let Some(staged) = &mut self.staged {
            staged.reference_changes.push(ReferenceChange {
                shard: self.shard,
                first,
                records,
                count,
                direction,
            });
        }
    }

    #[inline]
    fn push_record(
        &mut self,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let Some(staged) = &mut self.staged else {
            return 0;
        };
        let properties = RecordProperties {
            shard: self.shard,
            class,
            references,
            payload_max: self.payload_max,
        };
        let index = self.first_index + staged.index.records();
        staged.push(index, properties, encode);
        self.indexes.set_appended_index(index);
        let uncounted = staged.bytes - self.reserved_bytes;
        if uncounted >= UNCOUNTED_BYTES_MAX {
            self.segment_space.add_reservation(uncounted);
            self.reserved_bytes = staged.bytes;
        }
        index
    }

    /// Moves the staged records to the pending buffer, and returns whether to wake the writer. This
    /// function is never inlined, so that a profile shows the time under the buffer's lock.
    #[inline(never)]
    fn hand_over(&self, staged: &mut StagedAppends) -> bool {
        let first = Position {
            shard: self.shard,
            index: self.first_index,
        };
        let awaited_position = Position {
            shard: self.shard,
            index: self.awaited_index,
        };

        let mut pending = lock_mutex(self.pending);
        pending.append_staged(self.progress, first, staged);
        let could_pace = pending.awaited_records == 0 || pending.may_pace;
        pending.awaited_records += self.awaited_records;
        let is_awaited = pending.mark_awaited(awaited_position, self.deferred_records);
        if is_awaited || self.awaited_records > 0 {
            pending.may_pace = could_pace && self.is_of_slow_publisher;
            pending.slow_batch_count += u64::from(self.is_of_slow_publisher);
        }
        self.segment_space.add_unwritten_bytes(staged.bytes);
        pending.end_batch(staged.bytes > 0 || is_awaited)
    }
}

impl Drop for ShardBatch<'_> {
    fn drop(&mut self) {
        let Some(mut staged) = self.staged.take() else {
            return;
        };
        if self.hand_over(&mut staged) {
            self.writer_wakeup.notify_all();
        }
        // The bytes now count as pending, so they need no longer be set aside.
        if self.reserved_bytes > 0 {
            self.segment_space.release_reservation(self.reserved_bytes);
        }
        staged.recycle();
    }
}

/// The number of staged bytes at which they are deducted from the journal's free space. Until then
/// other shards overestimate that space, and the segment reserved for a full disk absorbs the
/// error.
const UNCOUNTED_BYTES_MAX: u64 = 8 << 10;

#[cfg(test)]
mod tests;
