//! Keeps mirrors of a backup up to date, and turns them into a data directory on request.
//!
//! A *writer* is the backup of one node: full copies (*bases*) and a *log* of later changes. A
//! *mirror* is a local copy of a base with its log. In each *round*, the standby downloads the new
//! log objects. Some rounds include a *survey*, which also looks for new bases and writers. A
//! *promotion* makes the standby a normal server.
//!
//! Invariant: the stored list of mirrors names only complete and durable ones, so a promotion needs
//! no answer from the store.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::log;
use menzil_journal::backup::Until;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::assembly::{PrepareMemberFn, RestoreOutcome, StagedRestore};
use crate::error::Error;
use crate::format::format_time;
use crate::mirror::{Download, Mirror, Progress};
use crate::names::{BaseName, LogPosition};
use crate::replicas::{newest_catalog, plan};
use crate::survey::{Writer, list_log_from, read_writers};
use crate::target::{PROMOTION_FILE, STANDBY_MARKER, TargetDirectory, write_json};

const POLL_EVERY: Duration = Duration::from_millis(500);
/// How often the standby looks for new bases and writers.
const SURVEY_EVERY: Duration = Duration::from_secs(5);
/// How long a promotion waits for a store that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a promotion waits for objects that are known to exist.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting promotion checks these timeouts.
const CHECK_PROGRESS_EVERY: Duration = Duration::from_millis(50);
/// A backup that is newer than this probably has a server that still runs.
const RECENT_MS: u64 = 3000;

pub struct Standby {
    archive: Archive,
    target: TargetDirectory,
    /// The ID of the backup to follow, from the setting `standby_from`.
    from: Option<String>,
    /// Whether the standby has a cluster address. It needs one to be promoted from a cluster's
    /// backup, because it then becomes the first member of a new cluster.
    has_cluster_address: bool,
    progress: Progress,
    shared: Mutex<Shared>,
    changed: Condvar,
}

pub struct StandbyStatus {
    pub url: String,
    /// The ID of the writer or cluster; empty until there is one.
    pub backup: String,
    pub is_ready: bool,
    /// The time since the standby was last known to have everything in the store.
    pub lag: Duration,
    /// The time of the standby's data, in milliseconds since 1970.
    pub time_ms: Option<u64>,
    pub error: Option<String>,
}

/// The state that the thread in [`Standby::follow`] shares with promotions and status requests.
struct Shared {
    stored: StoredState,
    /// When the last successful round began.
    up_to_date_at: Instant,
    error: Option<String>,
    /// The number of the last round that a promotion has requested.
    requested_round: u64,
    /// The number of the last requested round that has ended.
    completed_round: u64,
    is_stopped: bool,
}

impl Shared {
    fn record_success(&mut self, round_began: Instant) {
        if self.error.take().is_some() {
            log::info("the standby is following the backup", &[]);
        }
        self.up_to_date_at = round_began;
    }

    fn report_failure(&mut self, reason: String) {
        if self.error.as_ref() != Some(&reason) {
            log::warn("the standby cannot follow the backup", &[("why", &reason)]);
        }
        self.error = Some(reason);
    }
}

#[derive(Clone, Copy)]
enum Round {
    LogOnly,
    WithSurvey,
    BeforePromotion,
}

impl Round {
    fn includes_survey(self) -> bool {
        matches!(self, Self::WithSurvey | Self::BeforePromotion)
    }
}

/// The state that survives a restart, in the file `mirrors`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct StoredState {
    url: String,
    /// The ID of the cluster or single server whose backup is followed.
    source: String,
    mirrors: BTreeMap<String, Mirror>,
    /// The writers of other servers that existed when the standby began.
    ignored: BTreeSet<String>,
    /// The ID of another server's writer that appeared after the standby began, and was ahead of
    /// the mirrors when last seen.
    newer: Option<String>,
}

impl Standby {
    /// Opens a standby in `data_dir`, which must be empty or belong to an earlier standby. No
    /// request is sent to the store.
    pub fn open(
        archive: Archive,
        data_dir: &Path,
        from: &str,
        has_cluster_address: bool,
    ) -> Result<Self, Error> {
        let target = TargetDirectory::acquire(data_dir, STANDBY_MARKER)?;
        let json = fs::read(stored_path(&target)).unwrap_or_default();
        let stored: StoredState = serde_json::from_slice(&json).unwrap_or_default();
        let is_named =
            from.is_empty() || from == stored.source || stored.mirrors.contains_key(from);
        let is_same_backup = stored.url == archive.to_string() && is_named;
        if !stored.mirrors.is_empty() && !is_same_backup {
            return Err(Error::with_path(data_dir)(format!(
                "it has a copy of backup {} in {}: to follow another one, use an empty directory",
                stored.source, stored.url
            )));
        }

        let shared = Shared {
            stored,
            up_to_date_at: Instant::now(),
            error: None,
            requested_round: 0,
            completed_round: 0,
            is_stopped: false,
        };
        Ok(Self {
            archive,
            target,
            from: (!from.is_empty()).then(|| from.to_owned()),
            has_cluster_address,
            progress: Progress::default(),
            shared: Mutex::new(shared),
            changed: Condvar::new(),
        })
    }

    pub fn status(&self) -> StandbyStatus {
        let shared = self.shared.lock();
        let mirrors = shared.stored.mirrors.values();
        StandbyStatus {
            url: self.archive.to_string(),
            backup: shared.stored.source.clone(),
            is_ready: self.check_ready(&shared.stored).is_ok(),
            lag: shared.up_to_date_at.elapsed(),
            time_ms: mirrors.map(|mirror| mirror.state.time_ms).max(),
            error: shared.error.clone(),
        }
    }

    /// Follows the backup until the standby is promoted or stopped.
    pub fn follow(&self) {
        let mut surveyed_at = None::<Instant>;
        let mut shared = self.shared.lock();
        while !shared.is_stopped {
            let request = shared.requested_round;
            let began = Instant::now();
            let mut stored = shared.stored.clone();
            let is_promoting = request > shared.completed_round;
            let is_survey_due = || surveyed_at.is_none_or(|at| at.elapsed() >= SURVEY_EVERY);
            let round = if is_promoting {
                Round::BeforePromotion
            } else if shared.error.is_some() || is_survey_due() {
                Round::WithSurvey
            } else {
                Round::LogOnly
            };
            drop(shared);

            if round.includes_survey() {
                surveyed_at = Some(began);
            }
            let result = self.run_round(&mut stored, round);
            // A failed round leaves downloads unfinished. They are removed from the total, so that
            // `catch_up` does not treat them as still running.
            self.progress.total_bytes.store(
                self.progress.transferred_bytes.load(Ordering::Relaxed),
                Ordering::Relaxed,
            );

            // A promotion freezes the files, which makes a round fail. That needs no warning.
            let is_frozen = *self.progress.is_frozen.read();
            shared = self.shared.lock();
            match result {
                Ok(()) => shared.record_success(began),
                Err(error) if is_frozen => shared.error = Some(error.to_string()),
                Err(error) => shared.report_failure(error.to_string()),
            }
            shared.completed_round = request;
            self.changed.notify_all();
            if shared.requested_round == request && !shared.is_stopped {
                self.changed.wait_for(&mut shared, POLL_EVERY);
            }
        }
    }

    pub fn stop(&self) {
        self.shared.lock().is_stopped = true;
        self.changed.notify_all();
    }

    /// Fetches the last objects if the store answers, and installs the mirrors as a server's data.
    /// After an error, the directory still belongs to a standby. Call it on one thread at a time.
    pub fn promote(&self, prepare: PrepareMemberFn<'_>) -> Result<RestoreOutcome, Error> {
        let failure = self.catch_up();
        // Downloads must not change the mirrors during the installation. They resume if it fails.
        *self.progress.is_frozen.write() = true;
        let stored = self.shared.lock().stored.clone();
        let installed = self
            .check_ready(&stored)
            .and_then(|()| self.install(&stored, prepare));
        let mut restored = installed.inspect_err(|_| *self.progress.is_frozen.write() = false)?;
        self.stop();
        let time = format_time(restored.time_ms);
        if let Some(reason) = failure {
            restored.warnings.push(format!(
                "the backup may have data after {time}, which is not restored: {reason}"
            ));
        }
        if system_ms() < restored.time_ms + RECENT_MS {
            let risk =
                "the original server wrote to the backup just now: make sure that it is stopped";
            restored.warnings.push(risk.to_owned());
        }
        Ok(restored)
    }

    /// Requests a final round and waits for it. Returns the reason if the mirrors may lack data.
    fn catch_up(&self) -> Option<String> {
        let mut shared = self.shared.lock();
        shared.requested_round += 1;
        self.changed.notify_all();
        let mut completed_reads = self.archive.completed_reads();
        let mut last_progress_at = Instant::now();
        while shared.completed_round < shared.requested_round {
            self.changed.wait_for(&mut shared, CHECK_PROGRESS_EVERY);
            let completed_reads_now = self.archive.completed_reads();
            let has_answered = completed_reads_now != completed_reads;
            completed_reads = completed_reads_now;
            // The timeout runs only while a request to the store is pending, so that a slow local
            // disk does not cause the newest objects to be skipped.
            if has_answered || !self.archive.is_reading() {
                last_progress_at = Instant::now();
            }
            let Progress {
                total_bytes: total,
                transferred_bytes: done,
                ..
            } = &self.progress;
            let is_downloading = done.load(Ordering::Relaxed) < total.load(Ordering::Relaxed);
            let timeout = if is_downloading {
                DOWNLOAD_TIMEOUT
            } else {
                ANSWER_TIMEOUT
            };
            if last_progress_at.elapsed() > timeout {
                return Some(format!("{} does not answer", self.archive));
            }
        }
        shared.error.clone()
    }

    /// Checks that the standby can be promoted.
    fn check_ready(&self, stored: &StoredState) -> Result<(), Error> {
        // A server that was restored, repaired or promoted continues in a new backup. The standby
        // cannot distinguish that from the backup of an unrelated server, so the operator must
        // decide.
        if let Some(newer) = &stored.newer
            && self.from.is_none()
        {
            return Err(Error::Other(format!(
                "{} has the newer backup {newer}. If that server has replaced the original one, \
                 restart the standby with an empty directory; to keep its copy, restart it with \
                 standby_from set to {}",
                self.archive, stored.source
            )));
        }

        let mut mirrors = stored.mirrors.values();
        let reason = if stored.mirrors.is_empty() {
            "the standby has no complete copy of a backup yet: see `menzil ctl standby_status`"
        } else if !self.has_cluster_address && mirrors.any(|mirror| mirror.state.is_member) {
            "the backup is of a cluster: restart the standby with --cluster HOST:PORT, the address \
             that it will have as the first member of a new cluster"
        } else {
            return Ok(());
        };
        Err(Error::Other(reason.to_owned()))
    }

    fn install(
        &self,
        stored: &StoredState,
        prepare: PrepareMemberFn<'_>,
    ) -> Result<RestoreOutcome, Error> {
        let mirrors: Vec<&Mirror> = stored.mirrors.values().collect();
        let states = mirrors
            .iter()
            .filter_map(|mirror| mirror.state.cluster.as_ref());
        let plan = plan(&states.collect::<Vec<_>>(), None);
        let mirror = |at: usize| mirrors.get(at).copied().ok_or(Error::PointNotCovered);
        let mut staged = StagedRestore::new(&self.target, mirror(plan.primary)?, Until::End)?;
        for (at, groups) in &plan.imports {
            staged.import_replicas(mirror(*at)?, Until::End, groups)?;
        }
        for name in &plan.missing_vhosts {
            staged.outcome.warnings.push(format!(
                "no member's backup has virtual host {name:?}, which starts empty"
            ));
        }
        File::create(staged.directory.join(PROMOTION_FILE))
            .map_err(Error::with_path(&staged.directory))?;
        staged.install(prepare)
    }

    /// Updates all mirrors, even if some fail, and returns the first error. In a survey,
    /// it also looks for new bases and writers.
    fn run_round(&self, stored: &mut StoredState, round: Round) -> Result<(), Error> {
        let mut outcomes = Vec::new();
        for mirror in stored.mirrors.clone().into_values() {
            outcomes.push(self.update_mirror(stored, mirror, round));
        }
        if round.includes_survey() {
            outcomes.push(self.add_writers(stored));
        }
        outcomes.push(self.check_ready(stored));
        outcomes.into_iter().collect()
    }

    /// Downloads a mirror's new log objects. In a survey, it also moves to a newer base.
    fn update_mirror(
        &self,
        stored: &mut StoredState,
        mut mirror: Mirror,
        round: Round,
    ) -> Result<(), Error> {
        let previous_next_log = mirror.next_log;
        let log_result = self.follow_log(&mut mirror);
        if mirror.next_log > previous_next_log {
            self.save_mirror(stored, mirror.clone())?;
        }
        // A newer base can replace a damaged log, but does not help if the store or disk has
        // failed.
        if !round.includes_survey() || matches!(log_result, Err(Error::Other(_))) {
            return log_result;
        }

        let Some(base) = self
            .archive
            .list_bases(&mirror.id, Some(&mirror.base))?
            .pop()
        else {
            return log_result.and_then(|()| self.check_generation(&mirror));
        };
        // A newer base leaves less log to replay when the server starts, but its download takes
        // longer than that saves. A promotion therefore skips the base if the mirror already has
        // the same data.
        let has_data_of_base =
            base.generation == mirror.base.generation && base.first_log <= mirror.next_log;
        let can_skip_base = has_data_of_base && log_result.is_ok();
        if matches!(round, Round::BeforePromotion) && can_skip_base {
            return self.check_generation(&mirror);
        }
        self.start_mirror(stored, &mirror.id, &base, Some(&mirror))
    }

    /// Fails if the log continues in a later generation, which begins after a gap. The mirror
    /// cannot pass that gap without a new base.
    fn check_generation(&self, mirror: &Mirror) -> Result<(), Error> {
        let next_generation = LogPosition::generation_start(mirror.base.generation + 1);
        let mut has_gap = false;
        self.archive
            .for_each_log(&mirror.id, next_generation, &mut |_, _| {
                has_gap = true;
                // One object is enough, so the listing stops here.
                false
            })?;
        if has_gap {
            return Err(Error::Other(format!(
                "backup {} needs a new base, whose upload is not finished",
                mirror.id
            )));
        }
        Ok(())
    }

    /// Downloads a base with its log. The new mirror replaces `previous` only if it has caught up.
    fn start_mirror(
        &self,
        stored: &mut StoredState,
        id: &str,
        base: &BaseName,
        previous: Option<&Mirror>,
    ) -> Result<(), Error> {
        let manifest = self.archive.get_manifest(id, base)?;
        let mut mirror = self.download().fetch_base(id, base, &manifest, previous)?;
        let log_result = self.follow_log(&mut mirror);
        let has_caught_up = previous
            .is_none_or(|previous| previous.state.mark.last_batch <= mirror.state.mark.last_batch);
        if has_caught_up {
            self.save_mirror(stored, mirror)?;
        }
        let directories_in_use: Vec<_> = stored
            .mirrors
            .values()
            .map(|mirror| mirror.directory(&self.target.download_dir))
            .collect();
        self.progress
            .modify_files(|| self.target.clear_downloads(&directories_in_use))?;
        log_result
    }

    fn follow_log(&self, mirror: &mut Mirror) -> Result<(), Error> {
        let from = LogPosition {
            generation: mirror.base.generation,
            number: mirror.next_log,
        };
        let logs = list_log_from(&self.archive, &mirror.id, from, Until::End)?;
        self.download()
            .add_to_total(logs.iter().map(|(_, bytes)| *bytes));
        self.download().fetch_log(mirror, &logs, Until::End)
    }

    /// Starts mirrors for the writers that have none yet. It chooses the backup to follow if there
    /// is no mirror, and otherwise adds the new members of that backup's cluster.
    fn add_writers(&self, stored: &mut StoredState) -> Result<(), Error> {
        let mut ids = self.archive.list_writer_ids()?;
        ids.retain(|id| !stored.mirrors.contains_key(id) && !stored.ignored.contains(id));
        let mut writers = read_writers(&self.archive, &ids)?;
        writers.retain(Writer::has_uploaded_base);
        if stored.mirrors.is_empty() {
            stored.source = self.choose_backup(&writers)?;
            stored.url = self.archive.to_string();
        }

        let (followed_writers, others): (Vec<_>, Vec<_>) = writers
            .iter()
            .partition(|writer| writer.source_id() == stored.source);
        let members = current_members(stored, &followed_writers);
        let newer = self.classify_others(stored, &others);

        let mut outcomes = Vec::new();
        if newer != stored.newer {
            // The newer backup blocks a promotion even if the file cannot be written.
            self.shared.lock().stored.newer.clone_from(&newer);
            stored.newer = newer;
            let write = || write_json(&stored_path(&self.target), stored);
            outcomes.push(self.progress.modify_files(write));
        }

        for writer in followed_writers {
            let is_removed = match (writer.cluster(), &members) {
                (Some(state), Some(members)) => !members.contains(&state.member),
                _ => false,
            };
            if let Some(base) = writer.bases.last()
                && !is_removed
            {
                outcomes.push(self.start_mirror(stored, &writer.id, base, None));
            }
        }

        self.shared
            .lock()
            .stored
            .ignored
            .clone_from(&stored.ignored);
        outcomes.into_iter().collect()
    }

    /// Examines the writers of other servers, and records in `stored.ignored` those that need not
    /// be read again. Returns the ID of the first remaining writer that is ahead of the mirrors.
    fn classify_others(&self, stored: &mut StoredState, others: &[&Writer]) -> Option<String> {
        let ignores_all = stored.mirrors.is_empty() || self.from.is_some();
        let mirrored_ms = stored
            .mirrors
            .values()
            .map(|mirror| mirror.state.time_ms)
            .max();
        let mut newer = None;
        for writer in others {
            let is_ahead = Some(writer.time_ms) > mirrored_ms;
            // A one-time backup (`is_single`) never continues, so it is always ignored. An
            // unreadable writer is read again later, because it may be a member of the cluster.
            if let Ok(state) = &writer.state
                && (ignores_all || state.is_single)
            {
                stored.ignored.insert(writer.id.clone());
            } else if !ignores_all && is_ahead {
                newer.get_or_insert_with(|| writer.id.clone());
            }
        }
        newer
    }

    /// Chooses the backup to follow, and returns the ID of its cluster or writer.
    fn choose_backup(&self, writers: &[Writer]) -> Result<String, Error> {
        let is_wanted = |writer: &&Writer| match &self.from {
            Some(id) => *id == writer.id || id == writer.source_id(),
            None => !writer.state.as_ref().is_ok_and(|state| state.is_single),
        };
        let Some(writer) = writers.iter().find(is_wanted) else {
            let id = self.from.as_ref().map(|id| format!(" {id:?}"));
            return Err(Error::Other(format!(
                "{} has no complete continuous backup{}: check backup_url on the server",
                self.archive,
                id.unwrap_or_default()
            )));
        };
        // The chosen backup must be readable.
        writer.state.as_ref().map_err(Error::clone)?;
        log::info(
            "the standby has chosen a backup",
            &[("source", &writer.description())],
        );
        Ok(writer.source_id().to_owned())
    }

    /// Adds or replaces a mirror, first in the file and then in memory.
    fn save_mirror(&self, stored: &mut StoredState, mirror: Mirror) -> Result<(), Error> {
        let mut next = stored.clone();
        next.mirrors.insert(mirror.id.clone(), mirror);
        self.progress.modify_files(|| {
            write_json(&stored_path(&self.target), &next)?;
            stored.clone_from(&next);
            self.shared.lock().stored = next;
            Ok(())
        })
    }

    fn download(&self) -> Download<'_> {
        Download {
            archive: &self.archive,
            root: Some(&self.target.download_dir),
            progress: &self.progress,
        }
    }
}

/// Returns the cluster's members according to the newest member list in the backups, or `None` for
/// a single server.
fn current_members(stored: &StoredState, writers: &[&Writer]) -> Option<BTreeSet<u64>> {
    let mirror_states = stored
        .mirrors
        .values()
        .filter_map(|mirror| mirror.state.cluster.as_ref());
    let writer_states = writers.iter().filter_map(|writer| writer.cluster());
    let states: Vec<_> = mirror_states.chain(writer_states).collect();
    newest_catalog(&states).map(|state| state.members.clone())
}

fn stored_path(target: &TargetDirectory) -> PathBuf {
    target.download_dir.join("mirrors")
}
