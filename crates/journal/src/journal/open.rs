//! Opens a data directory: replays the checkpoints and the records after them.
//!
//! Corruption prevents the start and is reported; `repair` fixes it. Invariant: nothing in the
//! directory changes until everything has been read and found consistent. Recovered data is synced
//! before it counts as committed, because a killed process may not have synced it.
//!
//! Recovery first checks the files against the *inventory* (the list of required files), replays
//! the checkpoints, and scans the log. It then zeroes the *torn tail*, which is a last batch that a
//! crash left incomplete. Finally it updates the inventory, removes obsolete files, and prepares
//! the log for writing.
//!
//! A *cold file* holds the records that compaction has copied out of other files.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Condvar, Mutex, OnceLock, RwLock};

use menzil_model::{Map, ShardId};

use crate::append::batch_builder::BatchBuilder;
use crate::append::marks::CommitProgress;
use crate::append::pending::{PendingAppends, RecordBuffer};
use crate::append::space::{SegmentSpace, Space};
use crate::counters::AtomicCounters;
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::format::inventory::FileInventory;
use crate::format::names::{FileName, LOG_RESERVE, quarantine_name};
use crate::format::segment::{self, Segment};
use crate::index::{FileKind, LocationIndex};
use crate::journal::preparer::SegmentPreparer;
use crate::journal::reclamation::Reclamation;
use crate::journal::writer::{ActiveSegment, Writer};
use crate::journal::{Journal, lock_mutex};
use crate::layout::to_usize;
use crate::options::Options;
use crate::recovery::cold_scan::{self, RecoveredColdFile};
use crate::recovery::listing::{
    DirectoryListing, FoundCheckpoints, SegmentFile, ensure_locked, list_files,
    lock_or_create_journal,
};
use crate::recovery::missing;
use crate::recovery::replay::Replay;
use crate::recovery::segment_checks::damaged_unused_segments;
use crate::recovery::walk::FullLogScan;
use crate::report::{OpenReport, TornTail};

/// The parts of a [`Journal`] that recovery builds from the data directory.
struct RecoveredState<D: Disk> {
    writer: Writer<D::File>,
    locations: LocationIndex<D::File>,
    preparer: SegmentPreparer<D::File>,
    checkpoints: Map<ShardId, u64>,
    inventory: FileInventory,
    commit_progress: CommitProgress,
    report: OpenReport,
    warnings: Vec<String>,
}

impl<D: Disk> Journal<D> {
    /// Opens the data directory, creates any missing files, and replays its contents.
    pub fn open(disk: D, options: Options, replay: &mut dyn Replay) -> Result<Self, OpenError> {
        let options = options.clamp_to_valid_ranges();
        let lock = lock_or_create_journal(&disk)?;
        // A killed process may have left unsynced names. Sync them before any change that depends
        // on them, such as removing the files that they replace.
        disk.sync_folder()
            .map_err(OpenError::io("syncing the data directory"))?;
        let mut listing = list_files(&disk)?;
        let (log_scan, cold_files) = check_and_replay(&listing, replay)?;

        // A directory without a lock file was read unlocked. Lock it before the first change.
        let lock = ensure_locked(&disk, lock)?;
        if let Some(segment_file) = listing.used_segments.last() {
            let name = FileName::Segment(segment_file.segment.id).to_string();
            truncate_torn_tail(segment_file, log_scan.report.torn).map_err(OpenError::io(name))?;
        }

        let mut report = build_open_report(&listing, &log_scan);
        let warnings = missing::recovery_warnings(&listing, &log_scan);
        for name in &listing.temporaries {
            disk.remove(name).map_err(OpenError::io(name))?;
        }

        let inventory = write_inventory(&disk, &mut listing, &options)?;
        let (ready, spares) = remove_obsolete_files(&disk, &listing, &options, &mut report)
            .map_err(OpenError::io("cleaning up the data directory"))?;

        let commit_progress = CommitProgress::default();
        for (shard, index) in log_scan.last_record_indexes() {
            commit_progress.set_recovered_index(shard, index);
        }
        let writer = writer_at_end_of_log(&listing, &log_scan);
        let next_id = listing.next_id;
        let checkpoints = std::mem::take(&mut listing.checkpoints);
        let (locations, needs_sidecar) = build_location_index(listing, log_scan, cold_files);

        let recovered = RecoveredState {
            writer,
            locations,
            preparer: SegmentPreparer::new(ready, spares, needs_sidecar, next_id),
            checkpoints: checkpoints.newest_index_by_shard(),
            inventory,
            commit_progress,
            report,
            warnings,
        };
        let journal = Self::from_recovered_state(disk, options, lock, recovered);
        journal.prepare_for_writing(&checkpoints.older)?;
        journal.restore_checkpoint_copies(&checkpoints)?;
        Ok(journal)
    }

    fn from_recovered_state(
        disk: D,
        options: Options,
        lock: D::Lock,
        recovered: RecoveredState<D>,
    ) -> Self {
        Self {
            disk,
            options,
            pending: Mutex::new(PendingAppends::default()),
            writer_wakeup: Condvar::new(),
            in_flight: RwLock::new(RecordBuffer::default()),
            in_flight_changes: Mutex::default(),
            writer: Mutex::new(recovered.writer),
            locations: RwLock::new(recovered.locations),
            preparer: recovered.preparer,
            checkpoints: Mutex::new(recovered.checkpoints),
            inventory: Mutex::new(recovered.inventory),
            are_references_restored: AtomicBool::new(false),
            commit_progress: recovered.commit_progress,
            segment_space: SegmentSpace::default(),
            counters: AtomicCounters::default(),
            offset_cache: crate::journal::sparse::RecordOffsetCache::default(),
            reclamation: Reclamation::default(),
            space_available_hook: OnceLock::new(),
            reclamation_backlog_bytes: AtomicU64::new(0),
            records_at_estimate: AtomicU64::new(0),
            checkpoint_estimate: AtomicU64::new(0),
            checkpoint_added_bytes: AtomicU64::new(0),
            broadcast_entry_count: AtomicU64::new(0),
            checkpoint_reserved_bytes: AtomicU64::new(0),
            bytes_at_resume_point: AtomicU64::new(0),
            failure: OnceLock::new(),
            report: recovered.report,
            warnings: recovered.warnings,
            _lock: lock,
        }
    }

    /// Writes the checkpoint files that are absent or damaged from their intact copies.
    fn restore_checkpoint_copies(&self, checkpoints: &FoundCheckpoints) -> Result<(), OpenError> {
        let mut written = Vec::new();
        for checkpoint in &checkpoints.newest {
            for name in checkpoint.file_names() {
                if !checkpoints.bad_copies.contains(&name) {
                    continue;
                }
                let is_written = self
                    .write_second_checkpoint_copies(&[(name, &[checkpoint.payload.as_slice()])])
                    .map_err(OpenError::io(name.to_string()))?;
                if is_written {
                    written.push(name);
                }
            }
        }
        self.update_file_inventory(|names| names.extend(written))
            .map_err(OpenError::io("restoring checkpoints"))
    }

    /// Allocates an active segment and the space reserved for a full disk. Also writes an empty
    /// batch after the recovered data, so that later damage to that data is not mistaken for an
    /// interrupted write.
    fn prepare_for_writing(&self, older_checkpoints: &[FileName]) -> Result<(), OpenError> {
        for name in older_checkpoints {
            self.recycle_checkpoint_file(&name.to_string())
                .and_then(|()| self.disk.sync_folder())
                .map_err(OpenError::io("cleaning up the data directory"))?;
        }

        let mut writer = lock_mutex(&self.writer);
        self.recount_preallocated_space();
        match &writer.active {
            Some(active) => self.segment_space.set_active_segment_bytes_left(
                active.bytes_left(),
                active.is_below_configured_size(&self.options),
            ),
            None => {
                // Start the first segment. No record is waiting, so the size that must fit is 0.
                self.roll_segment(&mut writer, 0)?;
            }
        }

        // Prepare only one segment now, as the reserve for a full disk.
        let space = self.prepare_segments_up_to(1)?;
        self.write_end_marker(&mut writer)?;
        self.segment_space.set_disk_space_state(space);
        debug_assert!(matches!(space, Space::Ample | Space::Full));
        Ok(())
    }
}

/// Checks the files of the directory and replays them, without changing any. Returns the completed
/// scan of the log, and the cold (compacted) files.
fn check_and_replay<F: DiskFile>(
    listing: &DirectoryListing<F>,
    replay: &mut dyn Replay,
) -> Result<(FullLogScan, Vec<RecoveredColdFile<F>>), OpenError> {
    let mut log_scan = FullLogScan::strict(listing);
    log_scan.fail_on_file_problems(missing::required_file_problems(listing)?)?;
    log_scan.replay_checkpoints(listing, replay)?;

    let mut visitor = replay;
    log_scan
        .run(listing, &mut visitor)
        .map_err(|error| missing::identify_missing_file(listing, error))?;
    log_scan.check_last_segment(listing)?;

    let cold_files = cold_scan::load_cold_files(listing, &mut visitor, &mut log_scan.report)?;
    let contents: Vec<_> = cold_files.iter().map(|file| &file.contents).collect();
    log_scan.fail_on_file_problems(missing::infer_missing_files(
        listing, &log_scan, &contents, visitor,
    ))?;
    Ok((log_scan, cold_files))
}

/// Writes the list of the files that remain after recovery.
fn write_inventory<D: Disk>(
    disk: &D,
    listing: &mut DirectoryListing<D::File>,
    options: &Options,
) -> Result<FileInventory, OpenError> {
    let required = listing.required_files(|unused| is_reusable_segment(unused, options));
    let mut inventory = std::mem::take(&mut listing.inventory);
    inventory
        .write_initial_list(disk, required)
        .map_err(OpenError::io("writing the inventory"))?;
    Ok(inventory)
}

fn writer_at_end_of_log<F: DiskFile>(
    listing: &DirectoryListing<F>,
    log_scan: &FullLogScan,
) -> Writer<F> {
    let active = match (listing.used_segments.last(), log_scan.contents.last()) {
        (Some(file), Some(contents)) => Some(ActiveSegment::new(
            file.segment.clone(),
            contents.end_offset,
        )),
        _ => None,
    };
    Writer {
        previous_segment: last_nonempty_segment(listing, log_scan),
        active,
        next_batch: log_scan.last_batch + 1,
        builder: BatchBuilder::default(),
        average_batch_bytes: crate::layout::SECTOR,
        unfinished_commit: None,
    }
}

/// Zeroes an incompletely written batch at the end of the log, and syncs the last segment.
fn truncate_torn_tail<F: DiskFile>(
    last: &SegmentFile<F>,
    torn: Option<TornTail>,
) -> io::Result<()> {
    let file = &last.segment.file;
    if let Some(torn) = torn {
        let length = torn
            .bytes
            .min(last.segment.length.saturating_sub(torn.offset));
        file.write_at(&vec![0; to_usize(length)], torn.offset)?;
    }
    file.sync_data()
}

fn build_open_report<F: DiskFile>(
    listing: &DirectoryListing<F>,
    log_scan: &FullLogScan,
) -> OpenReport {
    let report = log_scan.report.clone();
    let mut harmless = report.harmless;
    harmless.extend(damaged_unused_segments(listing));
    OpenReport {
        segments: report.segments,
        segments_read: log_scan.segments_read,
        checkpoints: report.checkpoints,
        checkpoints_damaged: report.checkpoints_damaged,
        records: log_scan.replayed,
        bytes: log_scan.replayed_bytes,
        last_seconds: log_scan.last_seconds,
        torn: report.torn,
        quarantined: report.quarantined,
        harmless,
    }
}

type ReusableSegments<F> = (VecDeque<Segment<F>>, Vec<u64>);

/// Whether an empty segment is intact and of the configured size, so that it can be kept for
/// writing.
fn is_reusable_segment<F>(unused: &SegmentFile<F>, options: &Options) -> bool {
    !unused.has_damaged_header && unused.segment.length == options.segment_bytes
}

/// Removes obsolete files. Returns the empty segments that are ready for writing, and the numbers
/// of the spare files kept for reuse.
fn remove_obsolete_files<D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
    options: &Options,
    report: &mut OpenReport,
) -> io::Result<ReusableSegments<D::File>> {
    for name in listing.damaged_checkpoint_files() {
        let name = name.to_string();
        disk.rename(&name, &quarantine_name(disk, &name)?)?;
    }
    remove_obsolete_sidecars(disk, listing)?;

    // The removal of the last segment's sidecar (index file) must be durable before unused segments
    // are removed. Otherwise `segment_with_missing_successor` would report a missing segment after
    // a crash.
    disk.sync_folder()?;
    let mut ready = VecDeque::new();
    for segment_file in &listing.unused_segments {
        let Segment { id, length, .. } = segment_file.segment;
        let name = FileName::Segment(id).to_string();
        if segment_file.has_damaged_header {
            disk.rename(&name, &quarantine_name(disk, &name)?)?;
        } else if is_reusable_segment(segment_file, options) {
            ready.push_back(segment_file.segment.clone());
        } else if length == options.log_reserve_bytes {
            // This is an emergency segment for a full disk that was never written, so reserve its
            // space again.
            disk.rename(&name, LOG_RESERVE)?;
        } else {
            disk.remove(&name)?;
        }
    }

    let mut spares = Vec::new();
    for id in &listing.spares {
        let name = FileName::Spare(*id).to_string();
        let length = disk.open(&name)?.len()?;
        if length == options.segment_bytes && spares.len() < options.spare_segments_max {
            spares.push(*id);
        } else {
            disk.remove(&name)?;
        }
    }
    disk.sync_folder()?;
    report
        .quarantined
        .sort_by_key(|quarantined| quarantined.position);
    Ok((ready, spares))
}

fn remove_obsolete_sidecars<D: Disk>(
    disk: &D,
    listing: &DirectoryListing<D::File>,
) -> io::Result<()> {
    // The last segment will be written again, so its sidecar (index file) would become stale.
    let sealed = listing
        .used_segments
        .split_last()
        .map_or(&[][..], |(_, sealed)| sealed);
    for id in &listing.sidecars {
        let has_id = |segment_file: &SegmentFile<D::File>| segment_file.segment.id == *id;
        if !sealed.iter().any(has_id) && !listing.cold_files.iter().any(has_id) {
            disk.remove(&FileName::Sidecar(*id).to_string())?;
        }
    }

    Ok(())
}

/// Returns the number of the last segment that has a batch, or 0 if none. A segment is empty if a
/// crash interrupted its first batch.
fn last_nonempty_segment<F>(listing: &DirectoryListing<F>, log_scan: &FullLogScan) -> u64 {
    listing
        .used_segments
        .iter()
        .zip(&log_scan.contents)
        .rfind(|(_, contents)| contents.end_offset > segment::HEADER_BYTES)
        .map_or(0, |(segment_file, _)| segment_file.segment.id)
}

/// Builds the index of record locations from the segments and cold files, and lists the files that
/// still need a sidecar (index file).
fn build_location_index<F>(
    listing: DirectoryListing<F>,
    log_scan: FullLogScan,
    cold_files: Vec<RecoveredColdFile<F>>,
) -> (LocationIndex<F>, Vec<u64>) {
    let mut locations = LocationIndex::default();
    let mut needs_sidecar = Vec::new();
    let mut used = listing
        .used_segments
        .into_iter()
        .zip(log_scan.contents)
        .peekable();
    while let Some((segment_file, contents)) = used.next() {
        let is_last = used.peek().is_none();
        if contents.end_offset <= segment::HEADER_BYTES {
            continue;
        }
        if !is_last && segment_file.sidecar_index.is_none() {
            needs_sidecar.push(segment_file.segment.id);
        }
        let kind = if is_last {
            FileKind::Open
        } else {
            FileKind::Sealed
        };
        locations.add_file(segment_file.segment, contents, kind);
    }

    for file in cold_files {
        if file.is_rebuilt {
            needs_sidecar.push(file.segment.id);
        }
        locations.add_file(file.segment, file.contents, FileKind::Cold);
    }

    (locations, needs_sidecar)
}
