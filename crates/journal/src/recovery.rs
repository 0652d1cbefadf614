//! Opens a data directory: replays the checkpoints and the records after them, and truncates a torn
//! tail.
//!
//! Corruption prevents the start and is reported; `repair` fixes it. Invariant: nothing in the
//! directory changes until everything has been read and found consistent. Recovered data is synced
//! before it counts as committed, because a killed process may not have synced it.
//!
//! ```text
//! read:  format, lock → listing → required files → checkpoints → walk
//! write: truncate the torn tail → inventory → clean up → prepare → end marker → second copies
//! ```

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Condvar, Mutex, OnceLock, RwLock};

use menzil_model::{Class, Position, ShardId};

use crate::counters::Counts;
use crate::damage::Damage;
use crate::directory::{Directory, Kind};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::evacuation::Evacuation;
use crate::flight::Cut;
use crate::folder::{LOG_RESERVE, Name, quarantine};
use crate::journal::{Journal, locked};
use crate::layout::to_usize;
use crate::marks::AllMarks;
use crate::options::Options;
use crate::pending::{Backlog, Pending};
use crate::preparer::Preparer;
use crate::report::{OpenReport, TornTail};
use crate::segment::{self, Segment};
use crate::space::{Room, Space};
use crate::survey::{Checkpoints, Survey, Surveyed, enter, hold, survey};
use crate::verify::unused_with_damaged_header;
use crate::walk::{Visitor, Walk};
use crate::writer::{Active, Writer};
use crate::{cold, missing};

/// Receives the stored state during recovery: first all checkpoints, then the records after them.
pub trait Replay {
    /// Receives the state of a shard after its record `index`.
    fn checkpoint(&mut self, shard: ShardId, index: u64, payload: &[u8]) -> Result<(), String>;
    /// Receives the next record of a shard.
    fn record(&mut self, position: Position, class: Class, payload: &[u8]) -> Result<(), String>;
    /// Reports a damaged or lost record. It may precede the checkpoint, which may still refer to
    /// it.
    fn quarantined(&mut self, position: Position, class: Class, what: &Damage);
    /// After the replay of a directory without an inventory: calls `each` with the shard, the first
    /// index and the length of each run of records that the state refers to.
    fn needed_records(&self, _each: &mut dyn FnMut(ShardId, u64, u64)) {}
    /// After the replay of a directory without an inventory: the shards that must have existed,
    /// judging by the others.
    fn missing_shards(&self) -> Vec<ShardId> {
        Vec::new()
    }
}

impl Visitor for &mut dyn Replay {
    fn record(&mut self, position: Position, class: Class, payload: &[u8]) -> Result<(), String> {
        (**self).record(position, class, payload)
    }

    fn quarantined(&mut self, position: Position, class: Class, what: &Damage) {
        (**self).quarantined(position, class, what);
    }
}

impl<D: Disk> Journal<D> {
    /// Opens the data directory, creates any missing files, and replays its contents.
    pub fn open(disk: D, options: Options, replay: &mut dyn Replay) -> Result<Self, OpenError> {
        let options = options.checked();
        let lock = enter(&disk)?;
        // A killed process may have left unsynced names. Sync them before any change that depends
        // on them, such as removing the files that they replace.
        disk.sync_folder()
            .map_err(OpenError::io("syncing the data directory"))?;
        let mut survey = survey(&disk)?;
        let mut walk = Walk::new(&survey, false);
        walk.refuse_files(missing::required(&survey)?)?;
        walk.replay_checkpoints(&survey, replay)?;
        let mut visitor = replay;
        let walked = walk.run(&survey, &mut visitor);
        walked.map_err(|error| missing::name_file(&survey, error))?;
        walk.check_last(&survey)?;
        let cold = cold::read_all(&survey, &mut visitor, &mut walk.report)?;
        let contents: Vec<_> = cold.iter().map(|file| &file.contents).collect();
        walk.refuse_files(missing::inferred(&survey, &walk, &contents, visitor))?;

        let lock = hold(&disk, lock)?;
        let last = survey.used.last();
        if let Some(surveyed) = last {
            let name = Name::Segment(surveyed.segment.id).to_string();
            settle_tail(surveyed, walk.report.torn).map_err(OpenError::io(name))?;
        }
        let mut report = open_report(&survey, &walk);
        let warnings = missing::warnings(&survey, &walk);
        for name in &survey.temporaries {
            disk.remove(name).map_err(OpenError::io(name))?;
        }
        let required = survey.required(|unused| is_ready(unused, &options));
        let mut inventory = std::mem::take(&mut survey.inventory);
        inventory
            .start(&disk, required)
            .map_err(OpenError::io("writing the inventory"))?;
        let (ready, spares) = clean_up(&disk, &survey, &options, &mut report)
            .map_err(OpenError::io("cleaning up the data directory"))?;

        let marks = AllMarks::default();
        for (shard, index) in walk.last_indexes() {
            marks.recovered(shard, index);
        }
        let active = last
            .zip(walk.contents.last())
            .map(|(surveyed, contents)| Active::new(surveyed.segment.clone(), contents.end));
        let writer = Writer {
            previous: last_with_batches(&survey, &walk),
            active,
            number: walk.last_number + 1,
            cut: Cut::default(),
            typical_bytes: crate::layout::SECTOR,
            taken: None,
        };
        let next_id = survey.next_id;
        let found = std::mem::take(&mut survey.checkpoints);
        let (mut directory, mut sealed) = directory(survey, walk);
        for file in cold {
            if file.is_rebuilt {
                sealed.push(file.segment.id);
            }
            directory.add(file.segment, file.contents, Kind::Cold);
        }
        let journal = Self {
            disk,
            options,
            pending: Mutex::new(Pending::default()),
            wake: Condvar::new(),
            flight: RwLock::new(Backlog::default()),
            writer: Mutex::new(writer),
            directory: RwLock::new(directory),
            preparer: Preparer::new(ready, spares, sealed, next_id),
            checkpoints: Mutex::new(found.indexes()),
            inventory: Mutex::new(inventory),
            needs_known: AtomicBool::new(false),
            marks,
            room: Room::default(),
            counts: Counts::default(),
            offsets: crate::sparse::Offsets::default(),
            checkpoint_bytes: AtomicU64::new(0),
            evacuation: Evacuation::default(),
            room_hook: OnceLock::new(),
            debt: AtomicU64::new(0),
            checkpoint_told_at: AtomicU64::new(0),
            checkpoint_told: AtomicU64::new(0),
            checkpoint_added: AtomicU64::new(0),
            checkpoint_kept: AtomicU64::new(0),
            checkpoint_record_bytes: AtomicU64::new(0),
            resumed_at: AtomicU64::new(0),
            failure: OnceLock::new(),
            report,
            warnings,
            _lock: lock,
        };
        journal.get_ready(&found.older)?;
        journal.complete_checkpoints(&found)?;
        Ok(journal)
    }

    /// Writes the checkpoint files that are absent or damaged from their intact copies.
    fn complete_checkpoints(&self, found: &Checkpoints) -> Result<(), OpenError> {
        let mut written = Vec::new();
        for (shard, index, payload) in &found.newest {
            for name in Name::checkpoint_files(*shard, *index) {
                let write = || self.write_second_copy(name, &[payload]);
                if found.lacking.contains(&name)
                    && write().map_err(OpenError::io(name.to_string()))?
                {
                    written.push(name);
                }
            }
        }
        self.update_inventory(|names| names.extend(written))
            .map_err(OpenError::io("restoring checkpoints"))
    }

    /// Ensures an active segment and the reserves, and writes an end marker after the recovered
    /// data, so that later damage to that data is not mistaken for a torn tail.
    fn get_ready(&self, older_checkpoints: &[Name]) -> Result<(), OpenError> {
        for name in older_checkpoints {
            self.retire_checkpoint(&name.to_string())
                .and_then(|()| self.disk.sync_folder())
                .map_err(OpenError::io("cleaning up the data directory"))?;
        }
        let mut writer = locked(&self.writer);
        self.refresh_prepared();
        match &writer.active {
            Some(active) => self
                .room
                .set_active(active.left(), active.is_short(&self.options)),
            None => {
                self.roll(&mut writer, 0)?;
            }
        }
        let space = self.prepare_up_to(1)?;
        self.mark(&mut writer)?;
        self.room.set_space(space);
        debug_assert!(matches!(space, Space::Ample | Space::Full));
        Ok(())
    }
}

/// Zeroes a torn tail, and syncs the last segment.
fn settle_tail<F: DiskFile>(last: &Surveyed<F>, torn: Option<TornTail>) -> io::Result<()> {
    let file = &last.segment.file;
    if let Some(torn) = torn {
        let length = torn
            .bytes
            .min(last.segment.length.saturating_sub(torn.offset));
        file.write_at(&vec![0; to_usize(length)], torn.offset)?;
    }
    file.sync_data()
}

fn open_report<F: DiskFile>(survey: &Survey<F>, walk: &Walk) -> OpenReport {
    let found = walk.report.clone();
    let mut harmless = found.harmless;
    harmless.extend(unused_with_damaged_header(survey));
    OpenReport {
        segments: found.segments,
        segments_read: walk.segments_read,
        checkpoints: found.checkpoints,
        checkpoints_damaged: found.checkpoints_damaged,
        records: walk.replayed,
        bytes: walk.replayed_bytes,
        last_seconds: walk.last_seconds,
        torn: found.torn,
        quarantined: found.quarantined,
        harmless,
    }
}

type Ready<F> = (VecDeque<Segment<F>>, Vec<u64>);

/// Whether an unused segment can be kept as a prepared segment.
fn is_ready<F>(unused: &Surveyed<F>, options: &Options) -> bool {
    !unused.headless && unused.segment.length == options.segment_bytes
}

/// Removes obsolete files. Returns the usable prepared segments and spares.
fn clean_up<D: Disk>(
    disk: &D,
    survey: &Survey<D::File>,
    options: &Options,
    report: &mut OpenReport,
) -> io::Result<Ready<D::File>> {
    for name in survey.damaged_checkpoint_files() {
        let name = name.to_string();
        disk.rename(&name, &quarantine(disk, &name)?)?;
    }
    // The last segment will be written again, so its sidecar would become stale.
    let sealed = survey
        .used
        .split_last()
        .map_or(&[][..], |(_, sealed)| sealed);
    for id in &survey.sidecars {
        let described = |surveyed: &Surveyed<D::File>| surveyed.segment.id == *id;
        if !sealed.iter().any(described) && !survey.cold.iter().any(described) {
            disk.remove(&Name::Directory(*id).to_string())?;
        }
    }
    // A sidecar of the last segment must not outlive the unused ones: see `Survey::false_end`.
    disk.sync_folder()?;
    let mut ready = VecDeque::new();
    for surveyed in &survey.unused {
        let Segment { id, length, .. } = surveyed.segment;
        let name = Name::Segment(id).to_string();
        if surveyed.headless {
            disk.rename(&name, &quarantine(disk, &name)?)?;
        } else if is_ready(surveyed, options) {
            ready.push_back(surveyed.segment.clone());
        } else if length == options.log_reserve_bytes {
            disk.rename(&name, LOG_RESERVE)?;
        } else {
            disk.remove(&name)?;
        }
    }
    let mut spares = Vec::new();
    for id in &survey.spares {
        let name = Name::Spare(*id).to_string();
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

/// Returns the segment of the last batch, or 0 if none. A torn first batch leaves a segment empty.
fn last_with_batches<F>(survey: &Survey<F>, walk: &Walk) -> u64 {
    let used = survey.used.iter().zip(&walk.contents).rev();
    let mut with_batches = used.filter(|(_, contents)| contents.end > segment::HEADER_BYTES);
    with_batches
        .next()
        .map_or(0, |(surveyed, _)| surveyed.segment.id)
}

/// Builds the location index of the used segments, and lists those that still need a sidecar.
fn directory<F>(survey: Survey<F>, walk: Walk) -> (Directory<F>, Vec<u64>) {
    let mut directory = Directory::default();
    let mut sealed = Vec::new();
    let mut used = survey.used.into_iter().zip(walk.contents).peekable();
    while let Some((surveyed, contents)) = used.next() {
        let last = used.peek().is_none();
        if contents.end <= segment::HEADER_BYTES {
            continue;
        }
        if !last && surveyed.contents.is_none() {
            sealed.push(surveyed.segment.id);
        }
        let kind = if last { Kind::Open } else { Kind::Sealed };
        directory.add(surveyed.segment, contents, kind);
    }
    (directory, sealed)
}
