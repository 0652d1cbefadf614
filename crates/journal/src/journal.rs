//! The open journal: appending records, counting references and querying commit progress.
//!
//! Appended records wait in the *pending buffer* until the writer thread *commits* them, which
//! means that it writes and syncs them.
//!
//! Invariant: a failure of the journal is permanent.
//!
//! A record's *references* count its uses by the caller, such as the queues that hold a message.
//! The counts are not stored, so the caller restores them after each recovery. A [`Batch`] in this
//! module is a group of appends under one lock, not a batch on disk.

pub(crate) mod checkpoint;
mod checkpoint_estimate;
pub(crate) mod commit_loop;
pub(crate) mod open;
pub(crate) mod oversized;
mod pacing;
pub(crate) mod preparer;
pub(crate) mod reader;
pub(crate) mod reclamation;
pub(crate) mod replica;
pub(crate) mod reserve;
pub(crate) mod resume;
mod segment_files;
pub(crate) mod shard_batch;
pub(crate) mod sparse;
pub(crate) mod writer;

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::sync::{RwLockReadGuard, RwLockWriteGuard};

use menzil_model::{Class, Map, Position, ShardId};

use crate::append::chunks::RecordProperties;
use crate::append::marks::{CommitProgress, ShardIndexes};
use crate::append::pending::{PendingAppends, RecordBuffer};
use crate::append::space::{SegmentSpace, Space};
use crate::counters::{AtomicCounters, Counters};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::format::inventory::FileInventory;
use crate::format::names::FileName;
use crate::index::releases::{ReferenceChange, ReferenceDirection};
use crate::index::{LocationIndex, SegmentUse};
use crate::journal::preparer::SegmentPreparer;
use crate::journal::reclamation::Reclamation;
use crate::journal::writer::Writer;
use crate::options::Options;
use crate::report::OpenReport;

/// The durable log of a node. Shared by reference between all threads.
#[derive(Debug)]
pub struct Journal<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: Options,
    pub(crate) pending: Mutex<PendingAppends>,
    /// Wakes the writer thread, which waits with the lock of `pending`.
    pub(crate) writer_wakeup: Condvar,
    /// The records of the commit that is being written.
    pub(crate) in_flight: RwLock<RecordBuffer>,
    /// The reference changes of that commit, which precede those in `pending`. A thread holds this
    /// lock while it takes or applies queued changes, so that they are applied in order.
    pub(crate) in_flight_changes: Mutex<Vec<ReferenceChange>>,
    pub(crate) writer: Mutex<Writer<D::File>>,
    pub(crate) locations: RwLock<LocationIndex<D::File>>,
    pub(crate) preparer: SegmentPreparer<D::File>,
    pub(crate) reclamation: Reclamation,
    /// Called when the journal may be able to accept publishes again, so that blocked publishers
    /// can be checked.
    pub(crate) space_available_hook: OnceLock<SpaceAvailableHook>,
    /// The unreferenced bytes that space reclamation (compaction) must still free, beyond the
    /// tolerated amount.
    pub(crate) reclamation_backlog_bytes: AtomicU64,
    /// The record index of each shard's newest checkpoint.
    pub(crate) checkpoints: Mutex<Map<ShardId, u64>>,
    /// The list of required files. No other lock is taken while this one is held.
    pub(crate) inventory: Mutex<FileInventory>,
    /// Whether the caller has restored the reference counts after opening.
    pub(crate) are_references_restored: AtomicBool,
    /// The last appended and the last committed index of each shard.
    pub(crate) commit_progress: CommitProgress,
    /// The free space in the segments that are already allocated.
    pub(crate) segment_space: SegmentSpace,
    pub(crate) counters: AtomicCounters,
    pub(crate) offset_cache: sparse::RecordOffsetCache,
    /// The number of records committed when the caller last estimated the checkpoint size.
    pub(crate) records_at_estimate: AtomicU64,
    /// The caller's latest estimate of the size of the next checkpoints, or 0 if it has given none.
    pub(crate) checkpoint_estimate: AtomicU64,
    /// The bytes by which callers have raised the expected checkpoint size since the last estimate,
    /// through `admit_checkpoint_bytes` and `grow_checkpoint_reserve`.
    pub(crate) checkpoint_added_bytes: AtomicU64,
    /// The queue entries that broadcasts have added since the last estimate.
    pub(crate) broadcast_entry_count: AtomicU64,
    /// The size of the smallest file that reserves space for a checkpoint, as of the last time all
    /// such files were allocated.
    pub(crate) checkpoint_reserved_bytes: AtomicU64,
    /// The journal's total of written bytes at the last saved `ResumePoint`, from which recovery
    /// can start reading the log.
    pub(crate) bytes_at_resume_point: AtomicU64,
    pub(crate) failure: OnceLock<StorageError>,
    pub(crate) report: OpenReport,
    pub(crate) warnings: Vec<String>,
    pub(crate) _lock: D::Lock,
}

impl<D: Disk> Journal<D> {
    /// Encodes a record directly into the pending buffer, and returns its position. The record is
    /// durable once `committed` of its shard reaches its index. It is kept until a checkpoint
    /// covers it and all of its `references` have been [released](Batch::release).
    ///
    /// # Panics
    /// If the payload is longer than [`Options::record_bytes_max`], or if `encode` does anything
    /// but append to the buffer, which also holds other records. The latter fails the journal.
    pub fn append(
        &self,
        shard: ShardId,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Position {
        self.batch().append(shard, class, references, encode)
    }

    /// As [`append`](Self::append), for a record that no caller waits for. It is written with the
    /// next commit, or after [`Options::lazy_delay`].
    pub fn append_lazy(
        &self,
        shard: ShardId,
        class: Class,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Position {
        self.batch().append_lazy(shard, class, encode)
    }

    /// Locks the pending buffer for several appends. Drop the result soon: it blocks all other
    /// appends.
    pub fn batch(&self) -> Batch<'_> {
        Batch {
            pending: Some(lock_mutex(&self.pending)),
            writer_wakeup: &self.writer_wakeup,
            commit_progress: &self.commit_progress,
            segment_space: &self.segment_space,
            payload_max: self.options.record_bytes_max,
            bytes: 0,
            deferred_records: 0,
            is_awaited: false,
        }
    }

    /// Asks the writer to commit all pending records without delay, including those that no caller
    /// waits for.
    pub fn request_commit(&self) {
        let mut pending = lock_mutex(&self.pending);
        if !pending.buffer.is_empty() {
            pending.commit_requested = true;
        }
        if pending.commit_requested && pending.should_wake_writer() {
            drop(pending);
            self.writer_wakeup.notify_all();
        }
    }

    /// Adds `references` to each of `count` consecutive records, and returns the number of records
    /// found. Call it after opening and before any release. Several calls for one record add up.
    pub fn restore_references(
        &self,
        shard: ShardId,
        first: u64,
        count: u64,
        references: u32,
    ) -> u64 {
        if count == 0 || references == 0 {
            return 0;
        }
        let last = first.saturating_add(count - 1);
        write_lock(&self.locations).add_references(shard, first, last, references)
    }

    /// Declares that all references have been restored with
    /// [`restore_references`](Self::restore_references). Until then, no file is freed or reclaimed.
    pub fn finish_restoring_references(&self) {
        write_lock(&self.locations).resolve_duplicate_records();
        self.are_references_restored.store(true, Ordering::Release);
    }

    /// The last index of the shard that is durable, 0 before the first.
    pub fn committed(&self, shard: ShardId) -> u64 {
        self.commit_progress
            .find(shard)
            .map_or(0, |indexes| indexes.committed())
    }

    /// The last index assigned in the shard, 0 before the first.
    pub fn appended(&self, shard: ShardId) -> u64 {
        self.commit_progress
            .find(shard)
            .map_or(0, |indexes| indexes.appended())
    }

    /// Returns a handle to the shard's appended and committed indexes, for callers that read them
    /// often.
    pub fn marks(&self, shard: ShardId) -> Arc<ShardIndexes> {
        self.commit_progress.get_or_create(shard)
    }

    /// Returns the disk space available to an unprivileged user, if known.
    pub fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes()
    }

    /// Whether the disk has space for new segment files.
    pub fn space(&self) -> Space {
        self.segment_space.disk_space_state()
    }

    /// Whether payloads of this total size can be appended without using the space reserved for a
    /// full disk or exceeding the limit on pending bytes. Publishes must check this;
    /// acknowledgements need not.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.failure.get().is_none()
            && self.segment_space.unwritten_bytes().saturating_add(bytes)
                <= self.options.pending_bytes_max
            && self
                .segment_space
                .has_space_for(bytes, self.options.segment_bytes)
    }

    /// Whether this many bytes fit in the prepared segments, without
    /// [`make_room`](Self::make_room).
    pub fn fits(&self, bytes: u64) -> bool {
        self.segment_space.fits_in_prepared_segments(bytes)
    }

    /// As [`has_room`](Self::has_room), but also counts the space reserved for a full disk. Use it
    /// for records that lead to freeing space, such as acknowledgements.
    pub fn has_reserve(&self, bytes: u64) -> bool {
        self.failure.get().is_none() && self.segment_space.has_space_including_reserve(bytes)
    }

    /// Whether the disk is full and the space reserved for that case is used up too. Little more
    /// can then be committed, and a checkpoint must wait for all earlier appends. The caller should
    /// pause appends and checkpoint all shards twice, calling
    /// [`renew_reserve`](Self::renew_reserve) after each pass. The first pass frees the reserved
    /// segment, and the second frees the emergency segment in which the log continued.
    pub fn is_reserve_exhausted(&self) -> bool {
        self.segment_space.is_reserve_exhausted()
    }

    /// Bytes appended and not yet committed.
    pub fn pending_bytes(&self) -> u64 {
        self.segment_space.unwritten_bytes()
    }

    /// Sets a hook that is called whenever a segment is prepared or the backlog of space
    /// reclamation shrinks, so that blocked publishers can be checked again. It runs on the thread
    /// that made the change and must return quickly.
    pub fn on_room(&self, hook: impl Fn() + Send + Sync + 'static) {
        // Only the first hook is kept.
        drop(
            self.space_available_hook
                .set(SpaceAvailableHook(Box::new(hook))),
        );
    }

    pub(crate) fn notify_space_available(&self) {
        if let Some(SpaceAvailableHook(hook)) = self.space_available_hook.get() {
            hook();
        }
    }

    /// Ends [`run`](Self::run) once everything pending is committed.
    pub fn close(&self) {
        lock_mutex(&self.pending).closed = true;
        self.writer_wakeup.notify_all();
    }

    /// Returns the report of the recovery that ran when the journal was opened.
    pub fn report(&self) -> &OpenReport {
        &self.report
    }

    /// Returns the recovery's warnings for the operator, one line each.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the space usage of each segment and cold (compacted) file.
    pub fn segments(&self) -> Vec<SegmentUse> {
        read_lock(&self.locations).file_usage()
    }

    /// Returns the memory that the index of record locations and reference counts uses, in bytes.
    pub fn directory_bytes(&self) -> u64 {
        read_lock(&self.locations).memory_bytes()
    }

    /// Returns a snapshot of the journal's counters.
    pub fn counters(&self) -> Counters {
        self.counters.snapshot()
    }

    /// Returns the error that stopped the journal, if any.
    pub fn failure(&self) -> Option<StorageError> {
        self.failure.get().cloned()
    }

    /// Durably updates the inventory (the list of required files). Any error must stop the journal,
    /// so the error's kind is replaced. Otherwise a caller could treat it as a recoverable full
    /// disk.
    pub(crate) fn update_file_inventory(
        &self,
        change: impl FnOnce(&mut BTreeSet<FileName>),
    ) -> io::Result<()> {
        let result = lock_mutex(&self.inventory).update(&self.disk, change);
        result.map_err(|error| io::Error::other(format!("writing the inventory: {error}")))
    }

    /// Adds a new file to the inventory (the list of required files).
    pub(crate) fn add_to_file_inventory(&self, name: FileName) -> io::Result<()> {
        self.update_file_inventory(|names| {
            names.insert(name);
        })
    }

    pub(crate) fn check_not_failed(&self) -> Result<(), StorageError> {
        self.failure
            .get()
            .map_or(Ok(()), |failure| Err(failure.clone()))
    }

    /// Marks the journal as failed, and returns the first error recorded.
    pub(crate) fn mark_failed(&self, error: StorageError) -> StorageError {
        let failure = self.failure.get_or_init(|| error).clone();
        // Take the lock, or a writer that is about to wait could miss the notification.
        drop(lock_mutex(&self.pending));
        self.writer_wakeup.notify_all();
        failure
    }
}

/// The callback set by [`Journal::on_room`].
pub(crate) struct SpaceAvailableHook(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for SpaceAvailableHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RoomHook")
    }
}

/// The pending buffer, locked for several appends.
#[derive(Debug)]
pub struct Batch<'a> {
    /// The lock guard. It is `None` only in `drop`, which unlocks before it wakes the writer.
    pending: Option<MutexGuard<'a, PendingAppends>>,
    writer_wakeup: &'a Condvar,
    commit_progress: &'a CommitProgress,
    segment_space: &'a SegmentSpace,
    payload_max: u64,
    bytes: u64,
    /// The number of records appended without triggering a commit, which no caller awaits yet.
    deferred_records: u64,
    is_awaited: bool,
}

impl Batch<'_> {
    /// Returns the bytes appended so far. They are deducted from the journal's free space when the
    /// batch is dropped.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a record, as [`Journal::append`] does.
    pub fn append(
        &mut self,
        shard: ShardId,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Position {
        let position = self.push_record(shard, class, references, encode);
        if let Some(pending) = self.pending.as_mut() {
            pending.awaited_records += 1;
            pending.may_pace = false;
        }
        position
    }

    /// Appends a record that no caller waits for, as [`Journal::append_lazy`] does.
    pub fn append_lazy(
        &mut self,
        shard: ShardId,
        class: Class,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Position {
        self.push_record(shard, class, 0, encode)
    }

    /// As [`append`](Self::append), but the record does not trigger a commit unless
    /// [`wait_for`](Self::wait_for) is called.
    pub fn append_deferred(
        &mut self,
        shard: ShardId,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Position {
        self.deferred_records += 1;
        self.push_record(shard, class, references, encode)
    }

    /// Records that a caller is waiting for a pending record, so that it is committed without
    /// delay.
    pub fn wait_for(&mut self, position: Position) {
        if let Some(pending) = self.pending.as_mut()
            && pending.mark_awaited(position, self.deferred_records)
        {
            self.deferred_records = 0;
            self.is_awaited = true;
        }
    }

    /// Removes `count` references from a record. Append the record that causes the release earlier
    /// or in this batch, so that the released record is freed only after the cause is durable.
    pub fn release(&mut self, shard: ShardId, index: u64, count: u32) {
        self.push_reference_change(ReferenceChange {
            shard,
            first: index,
            records: 1,
            count,
            direction: ReferenceDirection::Decrement,
        });
    }

    /// As [`release`](Self::release), for one reference to each of `records` consecutive records.
    pub fn release_run(&mut self, shard: ShardId, first: u64, records: u64) {
        self.push_reference_change(ReferenceChange {
            shard,
            first,
            records,
            count: 1,
            direction: ReferenceDirection::Decrement,
        });
    }

    /// Adds one reference to each of `records` consecutive records, which must still have
    /// references. This is the inverse of [`release_run`](Self::release_run). It is not stored:
    /// after a restart, only the counts passed to [`Journal::restore_references`] apply.
    pub fn retain_run(&mut self, shard: ShardId, first: u64, records: u64) {
        self.push_reference_change(ReferenceChange {
            shard,
            first,
            records,
            count: 1,
            direction: ReferenceDirection::Increment,
        });
    }

    fn push_reference_change(&mut self, change: ReferenceChange) {
        if let Some(pending) = self.pending.as_mut() {
            pending.reference_changes.push(change);
        }
    }

    fn push_record(
        &mut self,
        shard: ShardId,
        class: Class,
        references: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Position {
        let Some(pending) = self.pending.as_mut() else {
            return Position { shard, index: 0 };
        };
        let properties = RecordProperties {
            shard,
            class,
            references,
            payload_max: self.payload_max,
        };
        let (position, bytes) = pending.append(self.commit_progress, properties, encode);
        self.bytes += bytes;
        position
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        let Some(mut pending) = self.pending.take() else {
            return;
        };
        self.segment_space.add_unwritten_bytes(self.bytes);
        let has_work = self.bytes > 0 || self.is_awaited;
        let should_wake_writer = pending.end_batch(has_work);
        drop(pending);
        if should_wake_writer {
            self.writer_wakeup.notify_all();
        }
    }
}

// These functions ignore poisoning, because a panic under one of these locks leaves consistent
// data. In particular, the pending buffer discards a partly encoded record.

pub(crate) fn lock_mutex<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn write_lock<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
