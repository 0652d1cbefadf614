//! Prepares segments before they are needed, by allocating new files or recycling dead ones.
//!
//! This runs alongside the commit path. Invariant: a segment is used only after its bytes and name
//! are durable and the inventory (the list of required files) includes it, so a commit never
//! extends a file or syncs the directory.
//!
//! A *prepared* segment is allocated but empty. It is *active* while the log is written to it, and
//! *dead* once checkpoints no longer need it. A *spare* is a dead segment that is kept for reuse.
//!
//! *Reserve files* hold the space that the journal needs to make progress on a full disk. One of
//! them becomes the *emergency segment*, in which the log continues when no other segment is
//! available.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use crate::append::space::{Reservation, Space};
use crate::disk::{Disk, is_disk_full};
use crate::error::StorageError;
use crate::format::names::{FileName, LOG_RESERVE, write_atomic};
use crate::format::segment::{HEADER_BYTES, Segment, SegmentHeader};
use crate::index::sidecar;
use crate::index::{FileEntry, FileKind};
use crate::journal::oversized::OversizedSegment;
use crate::journal::reserve::{self, ExcessSpace};
use crate::journal::writer::ActiveSegment;
use crate::journal::{Journal, lock_mutex, read_lock};
use crate::layout::PAGE;

/// The segments allocated in advance, and the outstanding work of the thread that allocates them.
#[derive(Debug)]
pub(crate) struct SegmentPreparer<F> {
    state: Mutex<PreparerState<F>>,
    wakeup: Condvar,
    /// Locked while a segment, or a file that reserves space for a full disk, is being created.
    pub(crate) allocation_lock: Mutex<()>,
    /// Segments prepared for records longer than a regular segment.
    pub(crate) oversized: Mutex<Vec<OversizedSegment<F>>>,
    /// Whether the preparer thread is running.
    pub(crate) is_thread_running: AtomicBool,
    /// The number of times that the writer may still retry on a full disk.
    retries_left: AtomicI64,
}

#[derive(Debug)]
struct PreparerState<F> {
    prepared: VecDeque<Segment<F>>,
    /// The file numbers of the freed segments kept for reuse.
    spares: Vec<u64>,
    /// The number of segments that the writer has used since spare files were last trimmed.
    segments_used: usize,
    /// The numbers of the completed segments whose sidecar (index file) is not written yet.
    needs_sidecar: Vec<u64>,
    next_id: u64,
    /// Whether the files that reserve space for a full disk may need to be created or enlarged.
    should_check_reserve_files: bool,
    should_stop: bool,
}

impl<F> SegmentPreparer<F> {
    pub(crate) fn new(
        prepared: VecDeque<Segment<F>>,
        spares: Vec<u64>,
        needs_sidecar: Vec<u64>,
        next_id: u64,
    ) -> Self {
        let state = PreparerState {
            prepared,
            spares,
            segments_used: 0,
            needs_sidecar,
            next_id,
            should_check_reserve_files: true,
            should_stop: false,
        };
        Self {
            state: Mutex::new(state),
            wakeup: Condvar::new(),
            allocation_lock: Mutex::new(()),
            oversized: Mutex::new(Vec::new()),
            is_thread_running: AtomicBool::new(false),
            retries_left: AtomicI64::new(i64::MAX),
        }
    }
}

impl<D: Disk> Journal<D> {
    /// Prepares segments until the configured number is ready. Lack of space returns
    /// [`Space::Full`]; any other error fails the journal.
    pub fn prepare(&self) -> Result<Space, StorageError> {
        self.prepare_segments_up_to(self.options.prepared_segments)
    }

    pub(crate) fn prepare_segments_up_to(&self, count: usize) -> Result<Space, StorageError> {
        let _allocation_guard = lock_mutex(&self.preparer.allocation_lock);
        self.check_not_failed()?;
        self.write_sidecars();
        if lock_mutex(&self.preparer.state).should_check_reserve_files {
            // Allocate the `log-reserve` file before the segments, because that file is small. If
            // that fails, `allocate_reserve_files` tries again.
            drop(reserve::ensure_log_reserve_file(self));
        }

        let mut space = self.add_prepared_segments(count)?;
        if space == Space::Ample && lock_mutex(&self.preparer.state).should_check_reserve_files {
            space = self.allocate_reserve_files()?;
        }
        self.segment_space.set_disk_space_state(space);
        Ok(space)
    }

    /// Creates segments until `count` are ready or the disk is full. The caller holds
    /// `allocation_lock`.
    fn add_prepared_segments(&self, count: usize) -> Result<Space, StorageError> {
        while lock_mutex(&self.preparer.state).prepared.len() < count {
            // First reserve the checkpoint space that the new segment's records will need, because
            // a small disk may fill before the caller next estimates the checkpoint size. The
            // segment reserved for a full disk is exempt: it holds no messages.
            let is_reserve =
                self.segment_space.is_in_emergency_segment() && !self.has_prepared_segment();
            if !is_reserve && self.grow_checkpoint_reserve_files() == Space::Full {
                return Ok(Space::Full);
            }
            match self.make_segment(self.options.segment_bytes) {
                Ok(segment) => self.push_prepared_segment(segment),
                Err(error) if is_disk_full(&error) => return Ok(Space::Full),
                Err(error) => {
                    return Err(self.mark_failed(directory_error("preparing a segment", error)));
                }
            }
        }
        Ok(Space::Ample)
    }

    fn push_prepared_segment(&self, segment: Segment<D::File>) {
        let mut state = lock_mutex(&self.preparer.state);
        state.prepared.push_back(segment);
        self.update_prepared_space(&state);
        drop(state);

        self.notify_space_available();
        if self.segment_space.is_in_emergency_segment() {
            // Wake the writer, so that it moves from the emergency segment, used on a full disk, to
            // the new one.
            lock_mutex(&self.pending).commit_requested = true;
            self.writer_wakeup.notify_all();
        }
    }

    /// Creates or enlarges the files that reserve space for a full disk. The caller holds
    /// `allocation_lock`.
    fn allocate_reserve_files(&self) -> Result<Space, StorageError> {
        if self.grow_checkpoint_reserve_files() == Space::Full {
            return Ok(Space::Full);
        }
        let allocate = || {
            reserve::ensure_log_reserve_file(self)?;
            reserve::ensure_inventory_room(self)?;
            reserve::ensure_reclamation_reserve_file(self)
        };
        while let Err(error) = allocate() {
            if !is_disk_full(&error) {
                return Err(self.mark_failed(directory_error("reserving disk space", error)));
            }
            if self.remove_spare_segment() {
                continue;
            }
            // A missing reserve counts as a full disk only if the caller has estimated the size of
            // its checkpoints. The next call then tries again.
            if self.expected_checkpoint_bytes() > 0 {
                lock_mutex(&self.preparer.state).should_check_reserve_files = true;
                return Ok(Space::Full);
            }
            break;
        }
        lock_mutex(&self.preparer.state).should_check_reserve_files = false;
        Ok(Space::Ample)
    }

    /// Returns the number of segments to have prepared. The last one is deferred until half of
    /// the active segment is used: by then a freed segment may be available for reuse, whose blocks
    /// are cheaper to write.
    fn target_prepared_segment_count(&self) -> usize {
        let count = self.options.prepared_segments;
        if self.segment_space.active_segment_bytes_left() > self.options.segment_bytes / 2 {
            count.saturating_sub(1).max(1)
        } else {
            count
        }
    }

    /// Records the space left in the active segment, and wakes the preparer if that space has just
    /// fallen to half a segment. `previous_bytes` is the previous value.
    pub(crate) fn update_active_segment_space(
        &self,
        active: &ActiveSegment<D::File>,
        previous_bytes: u64,
    ) {
        let left = active.bytes_left();
        self.segment_space
            .set_active_segment_bytes_left(left, active.is_below_configured_size(&self.options));
        let half = self.options.segment_bytes / 2;
        if left <= half && half < previous_bytes {
            // Take the lock, or a thread that is about to wait could miss the notification.
            drop(lock_mutex(&self.preparer.state));
            self.preparer.wakeup.notify_one();
        }
    }

    /// Removes one spare file (a freed segment kept for reuse) to free disk space. Returns false if
    /// there is none.
    pub(crate) fn remove_spare_segment(&self) -> bool {
        let Some(id) = lock_mutex(&self.preparer.state).spares.pop() else {
            return false;
        };
        // If the removal fails, the next open finds the file again.
        drop(self.disk.remove(&FileName::Spare(id).to_string()));
        true
    }

    /// Removes spare files (freed segments kept for reuse) beyond the number of segments used since
    /// the last call, so that their number follows the traffic. Also shrinks the space reserved for
    /// checkpoints if it is too large.
    pub fn trim_spares(&self) -> Result<(), StorageError> {
        let spares_max = {
            let mut state = lock_mutex(&self.preparer.state);
            // If no segment is prepared, keep one spare file to replace the segment reserved for a
            // full disk.
            let segments_used = std::mem::take(&mut state.segments_used);
            if state.prepared.is_empty() {
                segments_used.max(1)
            } else {
                segments_used
            }
        };
        let allocation_guard = lock_mutex(&self.preparer.allocation_lock);

        // Ignore a failure: if there is no space to enlarge a file, it stays as it is.
        drop(reserve::ensure_checkpoint_reserve_files(
            self,
            ExcessSpace::Release,
        ));
        drop(allocation_guard);
        self.remove_unused_large_segments()
            .map_err(|error| self.mark_failed(directory_error("removing a segment", error)))?;
        let mut removed = false;
        while lock_mutex(&self.preparer.state).spares.len() > spares_max {
            removed |= self.remove_spare_segment();
        }
        if removed {
            self.disk.sync_folder().map_err(|error| {
                self.mark_failed(directory_error("removing spare segments", error))
            })?;
        }
        Ok(())
    }

    /// Allocates an unused file number.
    pub(crate) fn next_file_id(&self) -> u64 {
        let mut state = lock_mutex(&self.preparer.state);
        state.next_id += 1;
        state.next_id - 1
    }

    /// Takes the next segment of at least `length`. Waits for one that is being prepared and, while
    /// the journal's threads run, for disk space. Appends cannot be undone and are not acknowledged
    /// until written, so waiting on a full disk loses nothing.
    pub(crate) fn take_prepared_segment(
        &self,
        length: u64,
    ) -> Result<Segment<D::File>, StorageError> {
        loop {
            match self.try_take_prepared_segment(length) {
                Err(StorageError::Full) if self.may_wait_for_space() => {
                    self.check_not_failed()?;
                    std::thread::sleep(self.options.full_retry);
                }
                result => return result,
            }
        }
    }

    /// Limits the writer to `tries` more attempts to get space, after which it fails with
    /// [`StorageError::Full`]. Call it before a shutdown.
    pub fn limit_waiting(&self, tries: u32) {
        self.preparer
            .retries_left
            .store(tries.into(), Ordering::Relaxed);
    }

    /// Whether the writer may retry on a full disk. Each retry counts against `retries_left`.
    fn may_wait_for_space(&self) -> bool {
        self.preparer.is_thread_running.load(Ordering::Acquire)
            && !lock_mutex(&self.pending).closed
            && self.preparer.retries_left.fetch_sub(1, Ordering::Relaxed) > 0
    }

    fn try_take_prepared_segment(&self, length: u64) -> Result<Segment<D::File>, StorageError> {
        if let Some(segment) = self.pop_prepared_segment(length) {
            return Ok(segment);
        }
        let _allocation_guard = lock_mutex(&self.preparer.allocation_lock);
        // The preparer thread may have finished a segment while this thread waited for the lock.
        if let Some(segment) = self.pop_prepared_segment(length) {
            return Ok(segment);
        }

        let file_length = length
            .max(self.options.segment_bytes)
            .next_multiple_of(PAGE);
        let created = self.make_segment(file_length).or_else(|error| {
            if !is_disk_full(&error) {
                return Err(error);
            }
            self.segment_space.set_disk_space_state(Space::Full);
            self.make_segment_from_reserve_file(length)?.ok_or(error)
        });
        created.map_err(|error| {
            if is_disk_full(&error) {
                StorageError::Full
            } else {
                directory_error("preparing a segment", error)
            }
        })
    }

    /// Puts a segment that the writer took but did not use back at the front of the prepared
    /// segments.
    pub(crate) fn return_unused_segment(&self, segment: Segment<D::File>) {
        let mut state = lock_mutex(&self.preparer.state);
        state.prepared.push_front(segment);
        self.update_prepared_space(&state);
    }

    /// Prepares enough segments for payloads of this total size, on the calling thread. Returns
    /// false if the disk has no space for them. The caller must not hold a [`Batch`](crate::Batch).
    pub fn make_room(&self, bytes: u64) -> bool {
        loop {
            // Hold the lock, or a segment that the writer is just taking could count as neither
            // prepared nor active.
            let state = lock_mutex(&self.preparer.state);
            if self.segment_space.fits_in_prepared_segments(bytes) {
                return true;
            }
            let prepared = state.prepared.len();
            drop(state);
            if !matches!(self.prepare_segments_up_to(prepared + 1), Ok(Space::Ample)) {
                return false;
            }
        }
    }

    /// As [`make_room`](Self::make_room), and reserves the space for the caller. Returns `None` if
    /// the disk has no space.
    pub fn reserve_room(&self, bytes: u64) -> Option<Reservation<'_>> {
        // Allocate the disk space before setting it aside, so that a failed attempt does not block
        // other callers.
        if !self.make_room(bytes) {
            return None;
        }
        let reservation = self.segment_space.reserve_bytes(bytes);
        // Check again, because another caller may have reserved the same space meanwhile. The
        // reservation is already counted, so no additional bytes are requested.
        self.make_room(0).then_some(reservation)
    }

    /// Enlarges the files that reserve space for checkpoints, if necessary. Without space for a
    /// checkpoint, a full disk could never be freed.
    fn grow_checkpoint_reserve_files(&self) -> Space {
        while let Err(error) = reserve::ensure_checkpoint_reserve_files(self, ExcessSpace::Keep)
            && is_disk_full(&error)
            && self.expected_checkpoint_bytes() > 0
        {
            // Spare files may hold all the space that consumers have freed. If no segment is
            // prepared, one is kept to replace the segment reserved for a full disk.
            let state = lock_mutex(&self.preparer.state);
            let has_excess_spare = state.spares.len() > usize::from(state.prepared.is_empty());
            drop(state);
            if !has_excess_spare || !self.remove_spare_segment() {
                return Space::Full;
            }
        }
        Space::Ample
    }

    /// Makes the preparer thread check a full disk again if space has been freed. It does that by
    /// itself only while it lacks segments, and not after a request for more than its usual number.
    #[doc(hidden)]
    pub fn check_for_freed_space(&self) {
        if self.may_have_freed_space() {
            self.schedule_reserve_file_check();
        }
    }

    /// Whether the disk was found full, but may now have space for a segment.
    #[doc(hidden)]
    pub fn may_have_freed_space(&self) -> bool {
        let has_space = |free| free >= self.options.segment_bytes;
        self.space() == Space::Full && self.free_bytes().is_none_or(has_space)
    }

    /// Asks the preparer thread to check the files that reserve space for a full disk, because one
    /// was used or must grow.
    pub(crate) fn schedule_reserve_file_check(&self) {
        lock_mutex(&self.preparer.state).should_check_reserve_files = true;
        self.preparer.wakeup.notify_one();
    }

    /// Asks the preparer thread to write the sidecar (index file) of a segment.
    pub(crate) fn schedule_index_file_write(&self, segment: u64) {
        lock_mutex(&self.preparer.state).needs_sidecar.push(segment);
        self.preparer.wakeup.notify_one();
    }

    /// Removes or recycles files that have been taken out of the location index.
    pub(crate) fn recycle_files(&self, dead_files: Vec<FileEntry<D::File>>) -> io::Result<()> {
        if dead_files.is_empty() {
            return Ok(());
        }
        self.update_file_inventory(|names| {
            for entry in &dead_files {
                names.remove(&file_name(entry.segment.id, entry.kind));
            }
        })?;
        let mut spares = Vec::new();
        let existing_spares = lock_mutex(&self.preparer.state).spares.len();
        let mut spares_max = self.options.spare_segments_max;
        if self.is_short_of_space() {
            spares_max = spares_max.min(1);
        }
        for FileEntry { segment, kind, .. } in dead_files {
            let Segment { id, length, .. } = segment;
            let name = file_name(id, kind).to_string();
            let wants_spare = existing_spares + spares.len() < spares_max;
            let is_segment = kind != FileKind::Cold;
            let is_regular_segment = is_segment && length == self.options.segment_bytes;
            let is_emergency_segment = is_segment && length == self.options.log_reserve_bytes;
            if is_regular_segment && wants_spare {
                self.disk.rename(&name, &FileName::Spare(id).to_string())?;
                spares.push(id);
            } else if is_emergency_segment {
                // Rename the file: if it were removed, another process could take the space first.
                self.disk.rename(&name, LOG_RESERVE)?;
                self.schedule_reserve_file_check();
            } else {
                self.disk.remove(&name)?;
            }
            // Ignore a failure: the next `Journal::open` removes index files that have no segment.
            drop(self.disk.remove(&FileName::Sidecar(id).to_string()));
            lock_mutex(&self.preparer.state)
                .needs_sidecar
                .retain(|segment| *segment != id);
            self.counters.count_recycled_segment();
        }

        // Sync the renames before the files are reused. Otherwise a crash could restore a segment's
        // old name with new contents.
        self.disk.sync_folder()?;
        lock_mutex(&self.preparer.state).spares.extend(spares);
        self.preparer.wakeup.notify_one();
        Ok(())
    }

    /// Runs the preparer thread until it is stopped or the journal fails.
    pub(crate) fn run_segment_preparer(&self) {
        loop {
            let Ok(space) = self.prepare_segments_up_to(self.target_prepared_segment_count())
            else {
                return;
            };
            let state = lock_mutex(&self.preparer.state);
            let is_idle = |state: &mut PreparerState<D::File>| {
                !state.should_stop
                    && state.prepared.len() >= self.target_prepared_segment_count()
                    && state.needs_sidecar.is_empty()
                    && !state.should_check_reserve_files
            };
            let state = if space == Space::Full && !state.should_stop {
                let (guard, _) = self
                    .preparer
                    .wakeup
                    .wait_timeout(state, self.options.full_retry)
                    .unwrap_or_else(PoisonError::into_inner);
                guard
            } else {
                self.preparer
                    .wakeup
                    .wait_while(state, is_idle)
                    .unwrap_or_else(PoisonError::into_inner)
            };
            if state.should_stop {
                return;
            }
        }
    }

    pub(crate) fn start_segment_preparer(&self) {
        lock_mutex(&self.preparer.state).should_stop = false;
        self.preparer
            .is_thread_running
            .store(true, Ordering::Release);
    }

    pub(crate) fn stop_segment_preparer(&self) {
        lock_mutex(&self.preparer.state).should_stop = true;
        self.preparer
            .is_thread_running
            .store(false, Ordering::Release);
        self.preparer.wakeup.notify_all();
    }

    fn pop_prepared_segment(&self, length: u64) -> Option<Segment<D::File>> {
        let mut state = lock_mutex(&self.preparer.state);
        let segment = if let Some(oversized) = self.take_oversized_segment(length) {
            oversized
        } else {
            let fits = |segment: &Segment<D::File>| segment.length >= length;
            let at = state.prepared.iter().position(fits)?;
            state.prepared.remove(at)?
        };
        state.segments_used += 1;
        self.update_prepared_space(&state);
        let left = segment.length.saturating_sub(HEADER_BYTES);
        self.segment_space
            .set_active_segment_bytes_left(left, segment.length < self.options.segment_bytes);
        self.preparer.wakeup.notify_one();
        Some(segment)
    }

    pub(crate) fn has_prepared_segment(&self) -> bool {
        !lock_mutex(&self.preparer.state).prepared.is_empty()
    }

    /// Whether more is prepared than the segment that is reserved for a full disk.
    pub(crate) fn has_segment_beside_reserve(&self) -> bool {
        lock_mutex(&self.preparer.state).prepared.len() > 1
    }

    /// Adds the prepared segments that recovery found to the journal's free space.
    pub(crate) fn recount_preallocated_space(&self) {
        self.update_prepared_space(&lock_mutex(&self.preparer.state));
    }

    fn update_prepared_space(&self, state: &PreparerState<D::File>) {
        self.segment_space
            .set_prepared_segment_lengths(state.prepared.iter().map(|segment| segment.length));
    }

    /// Writes the outstanding sidecars (index files). If a write fails, the next `Journal::open`
    /// rebuilds that sidecar.
    fn write_sidecars(&self) {
        for id in std::mem::take(&mut lock_mutex(&self.preparer.state).needs_sidecar) {
            let encoded = read_lock(&self.locations)
                .file_entry(id)
                .map(|entry| sidecar::encode(id, entry.segment.salt, &entry.contents));
            if let Some(bytes) = encoded {
                drop(write_atomic(
                    &self.disk,
                    &FileName::Sidecar(id).to_string(),
                    &[&bytes],
                ));
            }
        }
    }

    /// Creates a segment of this length, by reusing a freed segment file or allocating a new one.
    pub(crate) fn make_segment(&self, length: u64) -> io::Result<Segment<D::File>> {
        let (id, spare) = {
            let mut state = lock_mutex(&self.preparer.state);
            state.next_id += 1;
            let spare = if length == self.options.segment_bytes {
                state.spares.pop()
            } else {
                None
            };
            (state.next_id - 1, spare)
        };
        let header = SegmentHeader {
            id,
            salt: self.disk.entropy(),
            length,
            is_newly_allocated: spare.is_none(),
            is_cold: false,
        };
        let created = match spare {
            Some(spare) => self.reuse_segment_file(&FileName::Spare(spare).to_string(), header),
            None => self.allocate_segment_file(header),
        };
        if created.is_err()
            && let Some(spare) = spare
        {
            lock_mutex(&self.preparer.state).spares.push(spare);
        }

        let file = Arc::new(created?);
        self.counters.count_prepared_segment();
        Ok(Segment {
            id,
            salt: header.salt,
            length,
            file,
        })
    }
}

/// Returns the name of a segment or cold (compacted) file.
pub(crate) fn file_name(id: u64, kind: FileKind) -> FileName {
    match kind {
        FileKind::Open | FileKind::Sealed => FileName::Segment(id),
        FileKind::Cold => FileName::Cold(id),
    }
}

pub(crate) fn directory_error(what: &'static str, error: io::Error) -> StorageError {
    StorageError::Folder {
        what,
        error: Arc::new(error),
    }
}
