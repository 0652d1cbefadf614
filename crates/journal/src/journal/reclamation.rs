//! Space reclamation: copies the few live (still referenced) records of otherwise unneeded files to
//! a cold (compacted) file.
//!
//! A later checkpoint frees the source files. Invariant: a file is reclaimed only if checkpoints
//! cover all of its records. An unreadable record is not moved, and its file is kept.
//!
//! The *backlog* is the amount by which the dead (unreferenced) bytes in reclaimable files exceed
//! the size of all live records plus [`TOLERATED_SEGMENTS`] segments. Each step reduces it. A file
//! is *draining* if it has lost live records since the previous step. While there is no backlog,
//! draining files are skipped, because their remaining records will probably be dead soon.
//!
//! While the disk is short of space, a *nearly empty* file is reclaimed even if it is recent or draining.
//! Below the caller's limit, that applies to every file that is mostly dead.
//! Fuller files than usual are reclaimed too, but only while checkpoints keep up with freeing them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};

use menzil_model::{Map, ShardId};

use crate::cold::{self, ColdFileWriter};
use crate::disk::{Disk, is_disk_full};
use crate::error::StorageError;
use crate::format::names::FileName;
use crate::index::{FileEntry, FileKind, LocationIndex};
use crate::journal::preparer::directory_error;
use crate::journal::{Journal, lock_mutex, read_lock, write_lock};
use crate::options::{Options, RECLAIM_PERCENT_MAX};

/// The state that space reclamation keeps between steps.
#[derive(Debug, Default)]
pub(crate) struct Reclamation {
    /// Locked while `reclaim_step` runs.
    state: Mutex<ReclamationState>,
    signal: Mutex<ReclamationSignal>,
    wakeup: Condvar,
    is_short_of_space: AtomicBool,
    is_below_limit: AtomicBool,
}

impl Reclamation {
    /// Waits for a running `reclaim_step`, and blocks further ones until the result is dropped.
    pub(crate) fn suspend(&self) -> impl Sized {
        lock_mutex(&self.state)
    }
}

#[derive(Debug, Default)]
struct ReclamationState {
    /// Files that are skipped because they have an unreadable record.
    unreadable: BTreeSet<u64>,
    /// The number of referenced records in each file at the previous `reclaim_step`.
    live_records: BTreeMap<u64, u64>,
}

impl ReclamationState {
    /// Returns the files that have fewer referenced records than at the previous `reclaim_step`.
    fn find_draining_files<F>(&mut self, locations: &LocationIndex<F>) -> BTreeSet<u64> {
        let current: BTreeMap<u64, u64> = locations
            .file_entries()
            .map(|entry| (entry.segment.id, entry.contents.live_record_count()))
            .collect();
        let mut draining = BTreeSet::new();
        for (file, live) in &current {
            if self
                .live_records
                .get(file)
                .is_some_and(|before| live < before)
            {
                draining.insert(*file);
            }
        }
        self.live_records = current;
        draining
    }
}

#[derive(Debug, Default)]
struct ReclamationSignal {
    is_due: bool,
    should_stop: bool,
}

/// The result of one step of space reclamation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reclaimed {
    /// The number of records moved.
    pub records: u64,
    /// The number of bytes written.
    pub bytes: u64,
    /// The number of files left without referenced records. The next checkpoints free them.
    pub files: u64,
}

/// The disk space to which a step writes its cold file.
#[derive(Clone, Copy)]
enum TargetSpace {
    /// Ordinary free space. The step may copy only some of a file's live records.
    Free,
    /// The file that reserves space for a full disk. The step takes only source files whose live
    /// records all fit, so that those files can be freed afterwards.
    Reserve,
}

/// A file that is eligible for reclamation.
#[derive(Clone, Copy, Debug)]
struct ReclaimableFile {
    file: u64,
    live_bytes: u64,
    length: u64,
    /// Whether it is reclaimed although it is recent or draining.
    is_urgent: bool,
}

/// The files and records selected for one step of space reclamation.
#[derive(Default)]
struct ReclamationPlan {
    record_sets: Vec<RecordsToCopy>,
    sources: Vec<u64>,
}

/// The records to copy from one file, for one shard.
struct RecordsToCopy {
    shard: ShardId,
    file: u64,
    indexes: Vec<u64>,
}

/// A record that moves from `source_file` to a cold (compacted) file.
#[derive(Clone, Copy)]
struct MovedRecord {
    shard: ShardId,
    index: u64,
    source_file: u64,
}

impl<D: Disk> Journal<D> {
    /// Runs one step of space reclamation, starting with the files that have the smallest share of
    /// referenced records. Returns `None` if no file qualifies or there is no space for the copy.
    pub fn reclaim_step(&self) -> Result<Option<Reclaimed>, StorageError> {
        // Until the caller has restored the reference counts, every record appears to be dead.
        if !self.are_references_restored.load(Ordering::Acquire) {
            return Ok(None);
        }
        let mut state = lock_mutex(&self.reclamation.state);
        self.check_not_failed()?;
        let draining = state.find_draining_files(&read_lock(&self.locations));
        let plan = self.plan_reclamation_step(
            &state,
            &draining,
            self.options.evacuate_bytes,
            TargetSpace::Free,
        );
        if plan.record_sets.is_empty() {
            return Ok(None);
        }

        // The next checkpoint has priority for free space, because only a checkpoint frees files.
        if !self.is_checkpoint_reserve_used_up() {
            match self.run_reclamation_plan(&mut state, &plan, TargetSpace::Free) {
                Err(error) if is_disk_full(&error) => {}
                result => return self.check_reclamation_result(result),
            }
        }

        self.reclaim_into_reserve(&mut state, &draining)
    }

    /// Runs a step on a full disk, in the space that is reserved for reclamation.
    fn reclaim_into_reserve(
        &self,
        state: &mut ReclamationState,
        draining: &BTreeSet<u64>,
    ) -> Result<Option<Reclaimed>, StorageError> {
        // The sizes of the live records are estimates, so leave an eighth as a margin.
        let usable_bytes = self.options.evacuation_reserve_bytes / 8 * 7;
        let budget_bytes = usable_bytes.saturating_sub(HEADER_ALLOWANCE_BYTES);
        let plan = self.plan_reclamation_step(state, draining, budget_bytes, TargetSpace::Reserve);
        let result = if plan.record_sets.is_empty() {
            Ok(Reclaimed::default())
        } else {
            self.run_reclamation_plan(state, &plan, TargetSpace::Reserve)
        };
        self.schedule_reserve_file_check();
        match result {
            Err(error) if is_disk_full(&error) || error.kind() == io::ErrorKind::NotFound => {
                // Reclamation cannot proceed, so report no reclaimable bytes. Otherwise publishers
                // would stay throttled.
                self.reclamation_backlog_bytes.store(0, Ordering::Relaxed);
                self.notify_space_available();
                Ok(None)
            }
            result => self.check_reclamation_result(result),
        }
    }

    /// Returns the backlog of space reclamation: the unreferenced bytes beyond the tolerated
    /// amount, as of the last step. Only reclaimable bytes count, so publishers that are throttled
    /// on this value always resume.
    pub fn reclamation_debt_bytes(&self) -> u64 {
        self.reclamation_backlog_bytes.load(Ordering::Relaxed)
    }

    /// Sets whether the disk is near its limit. The journal then copies more, to free files sooner.
    #[doc(hidden)]
    pub fn set_short_of_space(&self, is_short: bool) {
        self.reclamation
            .is_short_of_space
            .store(is_short, Ordering::Relaxed);
    }

    /// Sets whether the disk is full or below its limit, so that no publisher will make recent files old.
    /// While it is, call this regularly: it also seals an active segment that can be reclaimed.
    #[doc(hidden)]
    pub fn set_below_limit(&self, is_below: bool) -> Result<(), StorageError> {
        self.reclamation
            .is_below_limit
            .store(is_below, Ordering::Relaxed);
        if is_below {
            self.leave_dead_segment()?;
        }
        Ok(())
    }

    /// Returns the share of live records below which a file is reclaimed although it is recent or draining.
    fn urgent_percent(&self) -> u64 {
        if self.reclamation.is_below_limit.load(Ordering::Relaxed) {
            RECLAIM_PERCENT_MAX
        } else if self.is_short_of_space() {
            NEARLY_EMPTY_PERCENT
        } else {
            0
        }
    }

    /// Returns the value of [`Self::set_short_of_space`].
    #[doc(hidden)]
    pub fn is_short_of_space(&self) -> bool {
        self.reclamation.is_short_of_space.load(Ordering::Relaxed)
    }

    /// Wakes the reclamation thread, because a checkpoint may have made files eligible.
    pub(crate) fn wake_reclamation_thread(&self) {
        lock_mutex(&self.reclamation.signal).is_due = true;
        self.reclamation.wakeup.notify_one();
    }

    /// Runs the reclamation thread until it is stopped or the journal fails.
    pub(crate) fn reclaim_until_stopped(&self) {
        loop {
            match self.reclaim_step() {
                Ok(Some(_)) => {}
                Ok(None) => self.wait_for_reclamation_signal(),
                Err(_) => return,
            }
            if lock_mutex(&self.reclamation.signal).should_stop {
                return;
            }
        }
    }

    pub(crate) fn start_reclamation(&self) {
        lock_mutex(&self.reclamation.signal).should_stop = false;
    }

    pub(crate) fn stop_reclamation(&self) {
        lock_mutex(&self.reclamation.signal).should_stop = true;
        self.reclamation.wakeup.notify_all();
    }

    fn wait_for_reclamation_signal(&self) {
        let signal = lock_mutex(&self.reclamation.signal);
        let idle = |signal: &mut ReclamationSignal| !signal.should_stop && !signal.is_due;
        let (mut signal, _) = self
            .reclamation
            .wakeup
            .wait_timeout_while(signal, self.options.evacuate_every, idle)
            .unwrap_or_else(PoisonError::into_inner);
        signal.is_due = false;
    }

    fn check_reclamation_result(
        &self,
        result: io::Result<Reclaimed>,
    ) -> Result<Option<Reclaimed>, StorageError> {
        match result {
            Ok(reclaimed) if reclaimed.records == 0 => Ok(None),
            Ok(reclaimed) => Ok(Some(reclaimed)),
            Err(error) => Err(self.mark_failed(directory_error("reclaiming disk space", error))),
        }
    }

    /// Returns the share of live records below which a file is reclaimed. A retry loop leaves its files
    /// half live, so it would otherwise need twice the size of its messages.
    pub(crate) fn reclaimable_percent(&self) -> u64 {
        let percent = self.options.evacuate_below_percent;
        if self.is_short_of_space() && self.unneeded_bytes() < self.options.segment_bytes {
            (percent + percent / 3).min(RECLAIM_PERCENT_MAX)
        } else {
            percent
        }
    }

    /// Updates the reclamation backlog, and selects up to `budget_bytes` of referenced records to
    /// copy, from the files with the smallest share of referenced records.
    fn plan_reclamation_step(
        &self,
        state: &ReclamationState,
        draining: &BTreeSet<u64>,
        budget_bytes: u64,
        target: TargetSpace,
    ) -> ReclamationPlan {
        let live_percent_max = self.reclaimable_percent();
        let checkpoints = lock_mutex(&self.checkpoints).clone();
        let locations = read_lock(&self.locations);
        let mut sources = reclaimable_files(
            &locations,
            &checkpoints,
            &self.options,
            &state.unreadable,
            self.urgent_percent(),
            live_percent_max,
        );
        let dead = sources
            .iter()
            .map(|source| source.length - source.live_bytes);
        let tolerated = live_bytes(&locations) + TOLERATED_SEGMENTS * self.options.segment_bytes;
        let backlog_bytes = dead.sum::<u64>().saturating_sub(tolerated);
        let previous_backlog_bytes = self
            .reclamation_backlog_bytes
            .swap(backlog_bytes, Ordering::Relaxed);
        if backlog_bytes < previous_backlog_bytes {
            self.notify_space_available();
        }
        if backlog_bytes == 0 {
            sources.retain(|source| source.is_urgent || !draining.contains(&source.file));
        }
        // Sort by the share of live bytes, which is scaled to remain an integer.
        sources.sort_by_key(|source| source.live_bytes * 1024 / source.length.max(1));
        let mut budget_bytes = budget_bytes;
        let mut plan = ReclamationPlan::default();
        for source in sources.iter().take(FILES_PER_STEP_MAX) {
            if budget_bytes == 0 {
                break;
            }
            if matches!(target, TargetSpace::Reserve) && source.live_bytes > budget_bytes {
                continue;
            }
            if let Some(entry) = locations.file_entry(source.file) {
                plan.sources.push(source.file);
                select_records_to_copy(entry, &mut budget_bytes, &mut plan.record_sets);
            }
        }
        plan.record_sets
            .sort_by_key(|set| (set.shard, set.indexes.first().copied()));
        plan
    }

    /// Copies the planned records to a new cold (compacted) file, and transfers their reference
    /// counts to it.
    fn run_reclamation_plan(
        &self,
        state: &mut ReclamationState,
        plan: &ReclamationPlan,
        target: TargetSpace,
    ) -> io::Result<Reclaimed> {
        let uses_reserve = matches!(target, TargetSpace::Reserve);
        let mut cold = cold::create_cold_file(&self.disk, self.next_file_id(), uses_reserve)?;
        let moved = self
            .copy_records(state, &plan.record_sets, &mut cold)
            .inspect_err(|_| cold::discard_cold_file(&self.disk, &cold))?;
        if moved.is_empty() {
            cold::discard_cold_file(&self.disk, &cold);
            return Ok(Reclaimed::default());
        }
        let (segment, contents) = cold::finish_cold_file(&self.disk, &mut cold)
            .inspect_err(|_| cold::discard_cold_file(&self.disk, &cold))?;
        self.add_to_file_inventory(FileName::Cold(segment.id))?;
        let records = contents.record_count();
        let bytes = contents.end_offset;
        let mut locations = write_lock(&self.locations);
        let file = segment.id;
        locations.add_file(segment, contents, FileKind::Cold);
        // The new file has no references yet, so protect it from being freed until the references
        // have been transferred.
        locations.set_compaction_target(file, true);
        drop(locations);

        self.transfer_references(&moved, file);

        let locations = read_lock(&self.locations);
        let is_emptied = |source: &&u64| {
            let entry = locations.file_entry(**source);
            entry.is_some_and(|entry| entry.contents.live_record_count() == 0)
        };
        let files = plan.sources.iter().filter(is_emptied).count() as u64;
        drop(locations);

        self.counters.count_reclaimed_records(records, bytes);
        self.counters.count_reclaimed_files(files);
        Ok(Reclaimed {
            records,
            bytes,
            files,
        })
    }

    /// Moves the references of the copied records to the cold file, and then allows it to be freed.
    fn transfer_references(&self, moved: &[MovedRecord], file: u64) {
        // Release the lock between chunks, because commits wait for it.
        for part in moved.chunks(MOVES_PER_LOCK) {
            let mut locations = write_lock(&self.locations);
            for record in part {
                locations.move_references(record.shard, record.index, record.source_file, file);
            }
        }
        write_lock(&self.locations).set_compaction_target(file, false);
    }

    /// Copies the records. Returns the shard, index and source file of each copied record.
    fn copy_records(
        &self,
        state: &mut ReclamationState,
        record_sets: &[RecordsToCopy],
        cold: &mut ColdFileWriter<D::File>,
    ) -> io::Result<Vec<MovedRecord>> {
        let mut moved = Vec::new();
        for (shard, records) in group_records_by_shard(record_sets) {
            for part in records.chunks(RECORDS_PER_READ) {
                let indexes: Vec<u64> = part.iter().map(|record| record.index).collect();
                for (record, result) in part.iter().zip(self.read_records(shard, &indexes)) {
                    let Ok((header, payload)) = result else {
                        state.unreadable.insert(record.source_file);
                        continue;
                    };
                    cold.push_record(&header, &payload)?;
                    moved.push(*record);
                }
            }
        }
        debug_assert_eq!(cold.record_count(), moved.len() as u64);
        Ok(moved)
    }
}

/// Groups the records by shard in ascending order, each with its source file.
fn group_records_by_shard(record_sets: &[RecordsToCopy]) -> BTreeMap<ShardId, Vec<MovedRecord>> {
    let mut shards: BTreeMap<ShardId, Vec<MovedRecord>> = BTreeMap::new();
    for set in record_sets {
        let records = shards.entry(set.shard).or_default();
        records.extend(set.indexes.iter().map(|&index| MovedRecord {
            shard: set.shard,
            index,
            source_file: set.file,
        }));
    }
    for records in shards.values_mut() {
        records.sort_unstable_by_key(|record| (record.index, record.source_file));
        records.dedup_by_key(|record| record.index);
    }
    shards
}

/// Selects the referenced records of a file for copying, up to `budget_bytes`.
fn select_records_to_copy<F>(
    entry: &FileEntry<F>,
    budget_bytes: &mut u64,
    record_sets: &mut Vec<RecordsToCopy>,
) {
    for (shard, records) in &entry.contents.shards {
        let live = records.references.live_record_count();
        if live == 0 || *budget_bytes == 0 {
            continue;
        }
        let average_bytes = (records.live_bytes() / live).max(1);
        let records_max =
            usize::try_from((*budget_bytes).div_ceil(average_bytes)).unwrap_or(usize::MAX);
        let indexes: Vec<u64> = records
            .record_indexes_and_ordinals(0, u64::MAX)
            .filter(|(_, ordinal)| records.references.count_of(*ordinal) > 0)
            .map(|(index, _)| index)
            .take(records_max)
            .collect();
        *budget_bytes = budget_bytes.saturating_sub(average_bytes * indexes.len() as u64);
        record_sets.push(RecordsToCopy {
            shard: *shard,
            file: entry.segment.id,
            indexes,
        });
    }
}

fn live_bytes<F>(locations: &LocationIndex<F>) -> u64 {
    let files = locations.file_entries();
    files.map(|entry| entry.contents.live_bytes()).sum()
}

/// Returns the files to reclaim. They must be covered by checkpoints, and be either mostly
/// unreferenced and old enough, or one of many small cold (compacted) files.
fn reclaimable_files<F>(
    locations: &LocationIndex<F>,
    checkpoints: &Map<ShardId, u64>,
    options: &Options,
    unreadable: &BTreeSet<u64>,
    urgent_percent: u64,
    live_percent_max: u64,
) -> Vec<ReclaimableFile> {
    let newest = locations.file_entries().map(|entry| entry.segment.id).max();
    let last_old_id = newest
        .unwrap_or(0)
        .saturating_sub(options.evacuate_age_segments);
    let is_small = |entry: &FileEntry<F>| {
        entry.kind == FileKind::Cold
            && entry.segment.length < options.segment_bytes / SMALL_FILE_DIVISOR
    };
    let small_files = locations
        .file_entries()
        .filter(|entry| is_small(entry) && entry.contents.live_record_count() > 0)
        .count();

    let mut reclaimable = Vec::new();
    for entry in locations.file_entries() {
        let is_candidate = entry.kind != FileKind::Open
            && !unreadable.contains(&entry.segment.id)
            && entry.contents.live_record_count() > 0;
        if !is_candidate || !is_covered_by_checkpoints(entry, locations, checkpoints) {
            continue;
        }

        // For a cold (compacted) file, use the size of its records rather than the file length, so
        // that its headers do not count as reclaimable space.
        let length = match entry.kind {
            FileKind::Cold => entry.contents.record_bytes(),
            FileKind::Open | FileKind::Sealed => entry.segment.length,
        };
        let length = length.max(1);
        let live_bytes = entry.contents.live_bytes().min(length);
        let is_mostly_dead = live_bytes * 100 < length * live_percent_max;
        let is_old = entry.kind == FileKind::Cold || entry.segment.id <= last_old_id;
        let should_merge = small_files > SMALL_FILES_MAX && is_small(entry);
        let is_urgent = live_bytes * 100 < length * urgent_percent;
        if (is_mostly_dead && (is_old || is_urgent)) || should_merge {
            reclaimable.push(ReclaimableFile {
                file: entry.segment.id,
                live_bytes,
                length,
                is_urgent,
            });
        }
    }
    reclaimable
}

/// Whether checkpoints cover all records of the file, and replication needs none of them.
fn is_covered_by_checkpoints<F>(
    entry: &FileEntry<F>,
    locations: &LocationIndex<F>,
    checkpoints: &Map<ShardId, u64>,
) -> bool {
    entry.contents.shards.iter().all(|(shard, run)| {
        let is_covered = checkpoints
            .get(shard)
            .is_some_and(|index| run.last <= *index);
        is_covered && !locations.must_keep_records(*shard, run)
    })
}

/// A cold file is small if it is shorter than a segment divided by this number.
const SMALL_FILE_DIVISOR: u64 = 8;
/// A file is nearly empty if its live records take less than this share of its length.
const NEARLY_EMPTY_PERCENT: u64 = 33;
/// The dead space, in segments, that is tolerated before it counts as a backlog for reclamation.
const TOLERATED_SEGMENTS: u64 = 2;
const FILES_PER_STEP_MAX: usize = 64;
const SMALL_FILES_MAX: usize = 8;
const RECORDS_PER_READ: usize = 256;
const MOVES_PER_LOCK: usize = 4096;
/// Space for the file header, and for one batch header with padding.
const HEADER_ALLOWANCE_BYTES: u64 = 2048;

#[cfg(test)]
mod tests {
    use menzil_model::Class;

    use super::*;
    use crate::disk::memory::MemoryDisk;
    use crate::recovery::replay::NoReplay;

    const SHARD: ShardId = ShardId(1);
    const LIVE: &[u8] = b"the only live record";

    fn open(disk: &MemoryDisk) -> Journal<MemoryDisk> {
        let options = Options {
            segment_bytes: 64 << 10,
            checkpoint_reserve_bytes: 4096,
            evacuation_reserve_bytes: 16 << 10,
            ..Options::default()
        };
        Journal::open(disk.clone(), options, &mut NoReplay).unwrap()
    }

    fn damage_live_record(disk: &MemoryDisk) {
        for name in disk.list().unwrap() {
            let mut bytes = disk.bytes(&name).unwrap();
            if let Some(start) = bytes.windows(LIVE.len()).position(|part| part == LIVE) {
                bytes[start] ^= 1;
                disk.set_bytes(&name, &bytes);
            }
        }
    }

    #[test]
    fn a_recent_nearly_empty_segment_is_reclaimed_only_if_space_is_short() {
        let journal = open(&MemoryDisk::new(1));
        journal.finish_restoring_references();
        journal.append(SHARD, Class::Message, 1, |bytes| bytes.extend(LIVE));
        for _ in 0..10 {
            journal.append(SHARD, Class::Message, 0, |bytes| bytes.extend([0; 8000]));
            journal.step().unwrap();
        }
        let freeze = journal.freeze(SHARD);
        journal.install_checkpoint(freeze, &[b"state"]).unwrap();
        assert_eq!(journal.reclaim_step().unwrap(), None);
        journal.set_short_of_space(true);
        assert_eq!(journal.reclaim_step().unwrap().unwrap().files, 1);
    }

    #[test]
    fn a_segment_that_is_more_than_half_live_is_reclaimed_only_if_space_is_short() {
        let journal = open(&MemoryDisk::new(1));
        journal.finish_restoring_references();
        for _ in 0..50 {
            journal.append(SHARD, Class::Message, 1, |bytes| bytes.extend([0; 4800]));
            journal.append(SHARD, Class::Message, 0, |bytes| bytes.extend([0; 3000]));
            journal.step().unwrap();
        }
        let freeze = journal.freeze(SHARD);
        journal.install_checkpoint(freeze, &[b"state"]).unwrap();
        assert_eq!(journal.reclaim_step().unwrap(), None);
        journal.set_short_of_space(true);
        let mut freed_files = 0;
        while let Some(reclaimed) = journal.reclaim_step().unwrap() {
            freed_files += reclaimed.files;
        }
        assert_eq!(freed_files, 1, "further copies wait for a checkpoint");
    }

    #[test]
    fn a_step_that_can_read_no_record_on_a_full_disk_leaves_no_cold_file() {
        let disk = MemoryDisk::new(1);
        let journal = open(&disk);
        journal.finish_restoring_references();
        journal.append(SHARD, Class::Message, 1, |bytes| bytes.extend(LIVE));
        for _ in 0..100 {
            journal.append(SHARD, Class::Message, 0, |bytes| bytes.extend([0; 8000]));
            journal.step().unwrap();
        }
        let freeze = journal.freeze(SHARD);
        journal.install_checkpoint(freeze, &[b"state"]).unwrap();
        journal.prepare().unwrap();
        damage_live_record(&disk);
        disk.set_capacity(Some(disk.used()));

        assert_eq!(journal.reclaim_step().unwrap(), None);
        assert_eq!(lock_mutex(&journal.reclamation.state).unreadable.len(), 1);
        drop(journal);
        disk.set_capacity(None);
        assert_eq!(open(&disk).committed(SHARD), 101);
        let names = disk.list().unwrap();
        assert!(!names.iter().any(|name| name.starts_with("cold")));
    }
}
