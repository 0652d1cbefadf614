//! Reserve files: space allocated in advance, so that the journal can still free space when the
//! disk is full (ADR 0003).
//!
//! The segment reserved for a full disk is handled in `append::space`. Invariant: reserved space
//! stays allocated to a file whenever possible, because another process may take any space that is
//! freed.
//!
//! On a full disk, a checkpoint is therefore written into a reserve file, and the file of the
//! checkpoint that it replaces becomes the new reserve file.

use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use crate::append::space::Space;
use crate::disk::{Disk, DiskFile, is_disk_full};
use crate::format::checkpoint_file;
use crate::format::names::{
    CHECKPOINT_RESERVES, FileName, LOG_RESERVE, RECLAMATION_RESERVE, temporary_name,
    write_and_sync, write_atomic,
};
use crate::journal::{Journal, lock_mutex};
use crate::layout::PAGE;

/// The free space above which checkpoints may grow before space is reserved for them, because a
/// disk is unlikely to lose that much in the meantime.
const AMPLE_FREE_BYTES: u64 = 1 << 30;
/// The free space must also be this many times the size of the checkpoints to count as ample.
const AMPLE_FACTOR: u64 = 8;

/// What to do with the excess space of a reserve file that is larger than necessary.
#[derive(Clone, Copy)]
pub(crate) enum ExcessSpace {
    Keep,
    Release,
}

impl<D: Disk> Journal<D> {
    /// Adds `bytes` to the expected size of the next checkpoints, if there will be disk space for
    /// them. If this returns false, [`grow_checkpoint_reserve`](Self::grow_checkpoint_reserve) may
    /// create the space.
    pub fn admit_checkpoint_bytes(&self, bytes: u64) -> bool {
        let total_bytes = self.checkpoint_estimate.load(Ordering::Relaxed)
            + self.checkpoint_added_bytes.load(Ordering::Relaxed)
            + bytes;
        let is_reserved = total_bytes <= self.checkpoint_reserved_bytes.load(Ordering::Relaxed);
        let is_ample = |free| AMPLE_FREE_BYTES <= free && total_bytes <= free / AMPLE_FACTOR;
        if !is_reserved && !self.free_bytes().is_some_and(is_ample) {
            return false;
        }
        self.checkpoint_added_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        if !is_reserved {
            self.schedule_reserve_file_check();
        }
        true
    }

    /// Reserves `bytes` more disk space for the next checkpoints, on the calling thread. Returns
    /// false if there is no space. The caller must not hold a [`Batch`](crate::Batch).
    pub fn grow_checkpoint_reserve(&self, bytes: u64) -> bool {
        if self.space() == Space::Full {
            return false;
        }
        let _allocation_guard = lock_mutex(&self.preparer.allocation_lock);
        self.checkpoint_added_bytes
            .fetch_add(bytes, Ordering::Relaxed);

        let is_reserved = ensure_checkpoint_reserve_files(self, ExcessSpace::Keep).is_ok();
        if !is_reserved {
            self.segment_space.set_disk_space_state(Space::Full);
            self.schedule_reserve_file_check();
        }
        is_reserved
    }

    /// Whether there is space for a checkpoint of this size, and for the one after it.
    pub fn holds_checkpoint(&self, bytes: u64) -> bool {
        let (longest, _) = self.checkpoint_reserve_files().pop().unwrap_or_default();
        bytes <= longest.max(self.checkpoint_reserved_bytes.load(Ordering::Relaxed))
            || self.free_bytes().is_none_or(|free| bytes <= free / 2)
    }

    /// Writes a checkpoint into a file that was preallocated for it, when the disk is full.
    pub(crate) fn write_checkpoint_to_reserve_file(
        &self,
        name: &str,
        parts: &[&[u8]],
    ) -> io::Result<()> {
        // Block the preparer thread, whose attempt to allocate a segment briefly takes all free
        // space.
        let _allocation_guard = lock_mutex(&self.preparer.allocation_lock);
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let lacks_space = |written: &io::Result<()>| written.as_ref().is_err_and(is_disk_full);
        let reserves = self.checkpoint_reserve_files();
        for (length, reserve) in &reserves {
            if length.next_multiple_of(PAGE) < bytes {
                continue;
            }
            let written = write_and_sync(&self.disk.open(reserve)?, parts);
            if !lacks_space(&written) {
                written?;
                self.disk.rename(reserve, name)?;
                return self.disk.sync_folder();
            }
        }

        // No reserve file could take the checkpoint, so free reserved space for a new file.
        self.truncate_checkpoint_padding(bytes)?;
        let mut written = write_atomic(&self.disk, name, parts);
        // Remove the reserve files one by one, longest first, until the checkpoint fits.
        for (_, reserve) in reserves.iter().rev().filter(|(length, _)| *length > 0) {
            if lacks_space(&written) {
                self.disk.remove(reserve)?;
                self.disk.sync_folder()?;
                written = write_atomic(&self.disk, name, parts);
            }
        }
        written
    }

    /// Frees up to `bytes` by truncating checkpoint files that are longer than their contents
    /// because they were preallocated.
    fn truncate_checkpoint_padding(&self, bytes: u64) -> io::Result<()> {
        let mut bytes_to_free = bytes.next_multiple_of(PAGE);
        for name in self.disk.list()? {
            if bytes_to_free == 0 || !matches!(FileName::parse(&name), FileName::Checkpoint(..)) {
                continue;
            }
            let file = self.disk.open(&name)?;
            let length = file.len()?;
            let used = checkpoint_file::used_bytes(&file).unwrap_or(length);
            let freed = (length.saturating_sub(used) / PAGE * PAGE).min(bytes_to_free);
            if freed > 0 {
                file.truncate(length - freed)?;
                file.sync_data()?;
                bytes_to_free -= freed;
            }
        }
        Ok(())
    }

    /// Keeps an obsolete checkpoint file as reserved space for a later checkpoint, if a reserve
    /// file is missing or smaller. Otherwise removes it.
    pub(crate) fn recycle_checkpoint_file(&self, name: &str) -> io::Result<()> {
        let find_smaller_reserve = || {
            let (length, reserve) = *self.checkpoint_reserve_files().first()?;
            (length < self.file_length(name)).then_some(reserve)
        };
        // Check again under the lock, because the preparer thread may be enlarging the reserve
        // file. The first check avoids waiting for that thread in the common case.
        if find_smaller_reserve().is_some() {
            let _allocation_guard = lock_mutex(&self.preparer.allocation_lock);
            if let Some(reserve) = find_smaller_reserve() {
                return self.disk.rename(name, reserve);
            }
        }
        self.disk.remove(name)
    }

    /// Whether all files that reserve space for checkpoints have been used up.
    pub(crate) fn is_checkpoint_reserve_used_up(&self) -> bool {
        let longest = self.checkpoint_reserve_files().pop();
        longest.is_some_and(|(length, _)| length < self.options.checkpoint_reserve_bytes)
    }

    /// Returns the lengths and names of the files that should reserve space for checkpoints,
    /// shortest first.
    fn checkpoint_reserve_files(&self) -> Vec<(u64, &'static str)> {
        if self.options.checkpoint_reserve_bytes == 0 {
            return Vec::new();
        }
        // Keep one more reserve file than there are shards: a checkpoint may free nothing, and the
        // next one still needs space.
        let count = self
            .commit_progress
            .count_shards_up_to(CHECKPOINT_RESERVES.len())
            .max(1)
            + 1;
        let mut reserves: Vec<_> = CHECKPOINT_RESERVES
            .into_iter()
            .take(count)
            .map(|name| (self.file_length(name), name))
            .collect();
        reserves.sort_unstable();
        reserves
    }

    /// Returns the length of a file, or 0 if it does not exist.
    fn file_length(&self, name: &str) -> u64 {
        self.disk
            .open(name)
            .and_then(|file| file.len())
            .unwrap_or(0)
    }
}

/// Ensures that the `log-reserve` file exists, in which the log continues as a last resort on a
/// full disk.
pub(crate) fn ensure_log_reserve_file<D: Disk>(journal: &Journal<D>) -> io::Result<()> {
    let required_bytes = journal.options.log_reserve_bytes;
    let result = ensure_reserve_file(
        journal,
        LOG_RESERVE,
        required_bytes..=required_bytes,
        required_bytes,
    );
    journal
        .segment_space
        .set_log_reserve_file_missing(result.is_err());
    result
}

/// Ensures that the file exists that reserves space for one step of space reclamation on a full
/// disk.
pub(crate) fn ensure_reclamation_reserve_file<D: Disk>(journal: &Journal<D>) -> io::Result<()> {
    let required_bytes = journal.options.evacuation_reserve_bytes;
    let new_length = required_bytes.next_multiple_of(PAGE);
    ensure_reserve_file(
        journal,
        RECLAMATION_RESERVE,
        required_bytes..=u64::MAX,
        new_length,
    )
}

/// Ensures that the inventory (the list of required files) has room for the checkpoints of all
/// shards, so that they can be listed on a full disk.
pub(crate) fn ensure_inventory_room<D: Disk>(journal: &Journal<D>) -> io::Result<()> {
    let shards = journal.commit_progress.count_shards_up_to(usize::MAX);
    lock_mutex(&journal.inventory).make_room_for_checkpoints(&journal.disk, shards)
}

/// Ensures that each checkpoint reserve file is large enough: it has at least the configured size
/// and the expected checkpoint size. If there is no estimate, twice the size of the largest
/// checkpoint is expected. Sizes are whole pages, so that zeros can be written with direct I/O.
pub(crate) fn ensure_checkpoint_reserve_files<D: Disk>(
    journal: &Journal<D>,
    excess: ExcessSpace,
) -> io::Result<()> {
    if journal.options.checkpoint_reserve_bytes == 0 {
        return Ok(());
    }
    let mut required_bytes = journal.options.checkpoint_reserve_bytes;
    let expected = journal.expected_checkpoint_bytes();
    required_bytes = required_bytes.max(expected);
    if expected == 0 {
        for name in journal.disk.list()? {
            if matches!(FileName::parse(&name), FileName::Checkpoint(..)) {
                let length = journal.disk.open(&name)?.len()?;
                required_bytes = required_bytes.max(length.saturating_mul(2));
            }
        }
    }

    let length_with = |headroom_bytes| {
        let bytes = required_bytes.saturating_add(headroom_bytes);
        bytes.checked_next_multiple_of(PAGE).unwrap_or(bytes)
    };
    // Add headroom, so that the reserve files are not enlarged for each new segment while the
    // queues grow. It is optional, so it takes only a small share of the remaining space.
    let free_bytes = journal.free_bytes().unwrap_or(u64::MAX);
    let headroom_bytes_max = free_bytes.saturating_sub(required_bytes) / 16;
    let new_length = length_with((expected / 4).min(headroom_bytes_max));
    let length_max = match excess {
        ExcessSpace::Release => length_with(expected / 2),
        ExcessSpace::Keep => u64::MAX,
    };
    for (_, reserve) in journal.checkpoint_reserve_files() {
        ensure_reserve_file(journal, reserve, required_bytes..=length_max, new_length)?;
    }
    if let Some((length, _)) = journal.checkpoint_reserve_files().first() {
        journal
            .checkpoint_reserved_bytes
            .store(*length, Ordering::Relaxed);
    }
    Ok(())
}

/// Ensures that the named file has a length in `accepted`, by giving it `bytes` if necessary.
fn ensure_reserve_file<D: Disk>(
    journal: &Journal<D>,
    name: &str,
    accepted: RangeInclusive<u64>,
    bytes: u64,
) -> io::Result<()> {
    let length = journal.file_length(name);
    if accepted.contains(&length) || bytes == 0 {
        return Ok(());
    }
    if length > 0 {
        return resize_reserve_file(journal, name, length, bytes);
    }
    let temporary = temporary_name(name);
    let created = journal.disk.create(&temporary).and_then(|file| {
        journal.counters.count_zeroed_bytes(file.allocate(bytes)?);
        file.sync_data()?;
        journal.disk.rename(&temporary, name)
    });
    if created.is_err() {
        drop(journal.disk.remove(&temporary));
    }
    created
}

/// Changes the length in place. A new file beside the old one would need the space of both, and
/// could raise the disk alarm.
fn resize_reserve_file<D: Disk>(
    journal: &Journal<D>,
    name: &str,
    length: u64,
    new_length: u64,
) -> io::Result<()> {
    let file = journal.disk.open(name)?;
    if new_length < length {
        file.truncate(new_length)?;
    } else {
        // A failed allocation may have taken all free space.
        let zeroed_bytes = file
            .allocate(new_length)
            .inspect_err(|_| drop(file.truncate(length)))?;
        journal.counters.count_zeroed_bytes(zeroed_bytes);
    }
    file.sync_data()
}
