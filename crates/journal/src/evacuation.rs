//! Space reclamation: copies the few live records of mostly dead files to a cold file.
//!
//! A later checkpoint frees the source files. Invariant: a file is reclaimed only if checkpoints
//! cover all of its records. An unreadable record is not moved, and its file is kept.
//!
//! The *debt* is the amount by which the dead bytes in such files exceed the allowance: the size of
//! all live records plus [`TOLERATED_SEGMENTS`] segments. Each step reduces it. While there is no
//! debt, files that are being drained are skipped, because their records will soon be dead anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Condvar, Mutex, PoisonError};

use menzil_model::{Map, ShardId};

use crate::cold::{self, ColdFile};
use crate::directory::{Directory, Entry, Kind};
use crate::disk::{Disk, is_full};
use crate::error::StorageError;
use crate::folder::Name;
use crate::journal::{Journal, locked, reading, writing};
use crate::options::Options;
use crate::preparer::folder;

/// The state that space reclamation keeps between steps.
#[derive(Debug, Default)]
pub(crate) struct Evacuation {
    /// Locked for the duration of a step.
    state: Mutex<State>,
    signal: Mutex<Signal>,
    wake: Condvar,
}

impl Evacuation {
    /// Waits for the current step. No other begins until the result is dropped.
    pub(crate) fn suspend(&self) -> impl Sized {
        locked(&self.state)
    }
}

#[derive(Debug, Default)]
struct State {
    /// Files that are skipped because they have an unreadable record.
    stuck: BTreeSet<u64>,
    /// The number of live records in each file at the previous step.
    needed: BTreeMap<u64, u64>,
}

impl State {
    /// Returns the files that have fewer live records than at the previous step.
    fn look<F>(&mut self, directory: &Directory<F>) -> BTreeSet<u64> {
        let live = |entry: &Entry<F>| (entry.segment.id, entry.contents.live());
        let now: BTreeMap<u64, u64> = directory.entries().map(live).collect();
        let before = std::mem::replace(&mut self.needed, now);
        let falls = |(file, live): (&u64, &u64)| {
            let fewer = before.get(file).is_some_and(|before| live < before);
            fewer.then_some(*file)
        };
        self.needed.iter().filter_map(falls).collect()
    }
}

#[derive(Debug, Default)]
struct Signal {
    due: bool,
    stop: bool,
}

/// The result of one step of space reclamation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evacuated {
    /// The number of records moved.
    pub records: u64,
    /// The number of bytes written.
    pub bytes: u64,
    /// The number of files left without live records. The next checkpoints free them.
    pub files: u64,
}

/// A file that is eligible for reclamation.
#[derive(Clone, Copy, Debug)]
struct Victim {
    file: u64,
    live_bytes: u64,
    length: u64,
}

/// The files and records selected for one step.
#[derive(Default)]
struct Work {
    loads: Vec<Load>,
    victims: Vec<u64>,
}

/// The records of one shard in one file.
struct Load {
    shard: ShardId,
    file: u64,
    indexes: Vec<u64>,
}

impl<D: Disk> Journal<D> {
    /// Runs one step of space reclamation, starting with the files that have the smallest live
    /// share. Returns `None` if no file qualifies or there is no space for the copy.
    pub fn evacuate_step(&self) -> Result<Option<Evacuated>, StorageError> {
        if !self.needs_known.load(Ordering::Acquire) {
            return Ok(None);
        }
        let mut state = locked(&self.evacuation.state);
        self.check()?;
        let falling = state.look(&reading(&self.directory));
        let work = self.choose(&state, &falling, self.options.evacuate_bytes, false);
        if work.loads.is_empty() {
            return Ok(None);
        }
        // The next checkpoint has priority for free space, because only a checkpoint frees files.
        if !self.lacks_checkpoint_reserve() {
            match self.evacuate(&mut state, &work, false) {
                Err(error) if is_full(&error) => {}
                done => return self.outcome(done),
            }
        }
        // Use the reserve only for files whose live records all fit in it.
        let room = self.options.evacuation_reserve_bytes / 8 * 7;
        let room = room.saturating_sub(ROOM_FOR_HEADERS);
        let work = self.choose(&state, &falling, room, true);
        let done = if work.loads.is_empty() {
            Ok(Evacuated::default())
        } else {
            self.evacuate(&mut state, &work, true)
        };
        self.reserve_later();
        match done {
            Err(error) if is_full(&error) || error.kind() == io::ErrorKind::NotFound => {
                // Clear a debt that cannot be reduced, so that publishers do not wait for it.
                self.debt.store(0, Ordering::Relaxed);
                self.tell_room();
                Ok(None)
            }
            done => self.outcome(done),
        }
    }

    /// Returns the backlog of space reclamation: the dead bytes above the allowance, as of the last
    /// step. Only reclaimable bytes count, so publishers that are throttled on this value always
    /// resume.
    pub fn evacuation_debt_bytes(&self) -> u64 {
        self.debt.load(Ordering::Relaxed)
    }

    /// Wakes the reclamation thread, because a checkpoint may have made files eligible.
    pub(crate) fn evacuate_soon(&self) {
        locked(&self.evacuation.signal).due = true;
        self.evacuation.wake.notify_one();
    }

    /// Runs the reclamation thread until it is stopped or the journal fails.
    pub(crate) fn evacuate_until_stopped(&self) {
        loop {
            match self.evacuate_step() {
                Ok(Some(_)) => {}
                Ok(None) => self.wait_to_evacuate(),
                Err(_) => return,
            }
            if locked(&self.evacuation.signal).stop {
                return;
            }
        }
    }

    pub(crate) fn start_evacuating(&self) {
        locked(&self.evacuation.signal).stop = false;
    }

    pub(crate) fn stop_evacuating(&self) {
        locked(&self.evacuation.signal).stop = true;
        self.evacuation.wake.notify_all();
    }

    fn wait_to_evacuate(&self) {
        let signal = locked(&self.evacuation.signal);
        let idle = |signal: &mut Signal| !signal.stop && !signal.due;
        let wait = self
            .evacuation
            .wake
            .wait_timeout_while(signal, self.options.evacuate_every, idle)
            .unwrap_or_else(PoisonError::into_inner);
        let (mut signal, _) = wait;
        signal.due = false;
    }

    fn outcome(&self, done: io::Result<Evacuated>) -> Result<Option<Evacuated>, StorageError> {
        match done {
            Ok(evacuated) if evacuated.records == 0 => Ok(None),
            Ok(evacuated) => Ok(Some(evacuated)),
            Err(error) => Err(self.fail(folder("reclaiming disk space", error))),
        }
    }

    /// Updates the debt and selects up to `room` bytes of live records, from the files with the
    /// smallest live share. If `whole`, only files that fit completely are selected.
    fn choose(&self, state: &State, falling: &BTreeSet<u64>, room: u64, whole: bool) -> Work {
        let checkpoints = locked(&self.checkpoints).clone();
        let directory = reading(&self.directory);
        let mut victims = victims(&directory, &checkpoints, &self.options, &state.stuck);
        let dead = victims
            .iter()
            .map(|victim| victim.length - victim.live_bytes);
        let tolerated = live_bytes(&directory) + TOLERATED_SEGMENTS * self.options.segment_bytes;
        let debt = dead.sum::<u64>().saturating_sub(tolerated);
        if self.debt.swap(debt, Ordering::Relaxed) > debt {
            self.tell_room();
        }
        if debt == 0 {
            victims.retain(|victim| !falling.contains(&victim.file));
        }
        victims.sort_by_key(|victim| victim.live_bytes * 1024 / victim.length.max(1));
        let mut room = room;
        let mut work = Work::default();
        for victim in victims.iter().take(VICTIMS_MAX) {
            if room == 0 {
                break;
            }
            if whole && victim.live_bytes > room {
                continue;
            }
            if let Some(entry) = directory.entry(victim.file) {
                work.victims.push(victim.file);
                load(entry, &mut room, &mut work.loads);
            }
        }
        work.loads
            .sort_by_key(|load| (load.shard, load.indexes.first().copied()));
        work
    }

    /// Writes the cold file and moves the records' references to it.
    fn evacuate(&self, state: &mut State, work: &Work, reserved: bool) -> io::Result<Evacuated> {
        let mut cold = cold::begin(&self.disk, self.next_file(), reserved)?;
        let finished = self
            .save(state, &work.loads, &mut cold)
            .and_then(|moved| Ok((moved, cold::finish(&self.disk, &mut cold)?)));
        let (moved, (segment, contents)) = match finished {
            Ok((moved, _)) if moved.is_empty() => {
                cold::abandon(&self.disk, &cold);
                return Ok(Evacuated::default());
            }
            Ok(finished) => finished,
            Err(error) => {
                cold::abandon(&self.disk, &cold);
                return Err(error);
            }
        };
        self.add_to_inventory(Name::Cold(segment.id))?;
        let (records, bytes) = (contents.records(), contents.end);
        let mut directory = writing(&self.directory);
        let file = segment.id;
        directory.add(segment, contents, Kind::Cold);
        directory.set_filling(file, true);
        drop(directory);
        // Work in chunks, because commits wait for the lock.
        for part in moved.chunks(FORWARDED_AT_ONCE) {
            let mut directory = writing(&self.directory);
            for (shard, index, source) in part {
                directory.forward(*shard, *index, *source, file);
            }
        }
        writing(&self.directory).set_filling(file, false);
        let directory = reading(&self.directory);
        let is_done = |victim: &&u64| {
            let entry = directory.entry(**victim);
            entry.is_some_and(|entry| entry.contents.live() == 0)
        };
        let files = work.victims.iter().filter(is_done).count() as u64;
        drop(directory);
        self.counts.evacuated(records, bytes);
        self.counts.segments_evacuated(files);
        Ok(Evacuated {
            records,
            bytes,
            files,
        })
    }

    /// Copies the records. Returns the shard, index and source file of each copied record.
    fn save(
        &self,
        state: &mut State,
        loads: &[Load],
        cold: &mut ColdFile<D::File>,
    ) -> io::Result<Vec<(ShardId, u64, u64)>> {
        let mut moved = Vec::new();
        for (shard, records) in in_order(loads) {
            for part in records.chunks(RECORDS_AT_ONCE) {
                let indexes: Vec<u64> = part.iter().map(|(index, _)| *index).collect();
                for ((index, file), record) in part.iter().zip(self.read_records(shard, &indexes)) {
                    let Ok(record) = record else {
                        state.stuck.insert(*file);
                        continue;
                    };
                    cold.push(&record)?;
                    moved.push((shard, *index, *file));
                }
            }
        }
        debug_assert_eq!(cold.records(), moved.len() as u64);
        Ok(moved)
    }
}

/// Groups the records by shard in ascending order, each with its source file.
fn in_order(loads: &[Load]) -> Vec<(ShardId, Vec<(u64, u64)>)> {
    let mut shards: Vec<(ShardId, Vec<(u64, u64)>)> = Vec::new();
    for load in loads {
        if shards.last().is_none_or(|(shard, _)| *shard != load.shard) {
            shards.push((load.shard, Vec::new()));
        }
        if let Some((_, records)) = shards.last_mut() {
            records.extend(load.indexes.iter().map(|index| (*index, load.file)));
        }
    }
    for (_, records) in &mut shards {
        records.sort_unstable();
        records.dedup_by_key(|(index, _)| *index);
    }
    shards
}

/// Selects the live records of a file, up to `room` bytes.
fn load<F>(entry: &Entry<F>, room: &mut u64, loads: &mut Vec<Load>) {
    for (shard, run) in &entry.contents.runs {
        let live = run.references.live();
        if live == 0 || *room == 0 {
            continue;
        }
        let bytes_each = (run.live_bytes() / live).max(1);
        let most = usize::try_from((*room).div_ceil(bytes_each)).unwrap_or(usize::MAX);
        let needed = run
            .ranks(0, u64::MAX)
            .filter(|(_, rank)| run.references.of(*rank) > 0);
        let indexes: Vec<u64> = needed.map(|(index, _)| index).take(most).collect();
        *room = room.saturating_sub(bytes_each * indexes.len() as u64);
        loads.push(Load {
            shard: *shard,
            file: entry.segment.id,
            indexes,
        });
    }
}

fn live_bytes<F>(directory: &Directory<F>) -> u64 {
    let files = directory.entries();
    files.map(|entry| entry.contents.live_bytes()).sum()
}

/// Returns the files to reclaim. They must be covered by checkpoints, and be either mostly dead and
/// old enough, or one of many small cold files.
fn victims<F>(
    directory: &Directory<F>,
    checkpoints: &Map<ShardId, u64>,
    options: &Options,
    stuck: &BTreeSet<u64>,
) -> Vec<Victim> {
    let covered = |entry: &&Entry<F>| {
        let mut runs = entry.contents.runs.iter();
        entry.kind != Kind::Open
            && !stuck.contains(&entry.segment.id)
            && entry.contents.live() > 0
            && runs.all(|(shard, run)| {
                let checkpoint = checkpoints.get(shard);
                checkpoint.is_some_and(|index| run.last <= *index) && !directory.keeps(*shard, run)
            })
    };
    let newest = directory.entries().map(|entry| entry.segment.id).max();
    let old = newest
        .unwrap_or(0)
        .saturating_sub(options.evacuate_age_segments);
    let is_small = |entry: &Entry<F>| {
        entry.kind == Kind::Cold && entry.segment.length < options.segment_bytes / 8
    };
    let small = directory
        .entries()
        .filter(|entry| is_small(entry) && entry.contents.live() > 0)
        .count();
    let victim = |entry: &Entry<F>| {
        // Count only a cold file's records, so that its headers do not count as dead space.
        let length = match entry.kind {
            Kind::Cold => entry.contents.record_bytes(),
            Kind::Open | Kind::Sealed => entry.segment.length,
        };
        let length = length.max(1);
        let live_bytes = entry.contents.live_bytes().min(length);
        let is_dead = live_bytes * 100 < length * options.evacuate_below_percent
            && (entry.kind == Kind::Cold || entry.segment.id <= old);
        let victim = Victim {
            file: entry.segment.id,
            live_bytes,
            length,
        };
        (is_dead || small > SMALL_FILES_MAX && is_small(entry)).then_some(victim)
    };
    directory
        .entries()
        .filter(covered)
        .filter_map(victim)
        .collect()
}

/// The number of segments of dead space that do not count as debt.
const TOLERATED_SEGMENTS: u64 = 2;
const VICTIMS_MAX: usize = 64;
const SMALL_FILES_MAX: usize = 8;
const RECORDS_AT_ONCE: usize = 256;
const FORWARDED_AT_ONCE: usize = 4096;
/// Space for the file header, and for one batch header with padding.
const ROOM_FOR_HEADERS: u64 = 2048;
