//! Keeps a copy of a backup up to date, and turns it into a data directory on request.
//!
//! A *writer* is the backup of one node, and a *history* is that of a single server or a whole
//! cluster. The standby's *copy* has one *mirror* for each writer of a history. A *promotion* makes
//! the standby a normal server.
//!
//! One thread runs *rounds* ([`follower`]). Each round looks for changes in the store ([`view`]),
//! downloads new objects ([`mirrors`]) and chooses the history to follow ([`decision`]). This file
//! schedules the rounds and reports their results.
//!
//! Invariants:
//! - The stored state names only complete and durable mirrors, so a promotion can do without the
//!   store.
//! - A copy is replaced only by a complete one, and only if its writes exist elsewhere.

mod decision;
mod follower;
mod integrity;
mod mirrors;
mod promotion;
mod stored;
mod view;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use menzil_base::log;
use parking_lot::{Condvar, Mutex};

use crate::archive::Archive;
use crate::error::Error;
use crate::history::Summary;
use crate::mirror::Progress;
use crate::target::{STANDBY_MARKER, TargetDirectory};
use follower::{Follower, Round};
pub use promotion::PromotionOptions;
use stored::StoredState;

/// The wait between two rounds while the backup is being written.
const POLL_MIN: Duration = Duration::from_millis(500);

pub struct Standby {
    archive: Archive,
    target: TargetDirectory,
    options: StandbyOptions,
    progress: Progress,
    is_stopped: Arc<AtomicBool>,
    shared: Mutex<Shared>,
    changed: Condvar,
}

pub struct StandbyOptions {
    /// The ID of the backup to follow, from the setting `standby_from`.
    pub from: Option<String>,
    /// Whether the standby has a cluster address. It needs one to be promoted from a cluster's
    /// backup, because it then becomes the first member of a new cluster.
    pub has_cluster_address: bool,
    /// The wait between two rounds while the backup is idle.
    pub poll_max: Duration,
}

pub struct StandbyStatus {
    pub url: String,
    /// The ID of the writer or cluster; empty until there is one.
    pub backup: String,
    /// Whether a promotion without options is expected to succeed.
    pub is_ready: bool,
    /// The time since the standby was last known to have everything in the store.
    pub lag: Duration,
    /// The time of the standby's data, in milliseconds since 1970.
    pub time_ms: Option<u64>,
    pub error: Option<String>,
    /// Problems that do not prevent a promotion.
    pub warnings: Vec<String>,
}

/// The state that the thread in [`Standby::follow`] shares with promotions and status requests.
struct Shared {
    stored: StoredState,
    /// When the last round that found the copy up to date began, or else when the process did.
    up_to_date_at: Instant,
    /// The lag with which the process began, until a round finds the copy up to date.
    initial_lag: Option<Duration>,
    /// Why the last round failed.
    failure: Option<String>,
    warnings: Vec<String>,
    /// All known histories, including those that have no base yet.
    histories: Vec<Summary>,
    /// The number of the last round that a promotion has requested.
    requested_round: u64,
    requested_kind: Round,
    /// The number of the last requested round that has ended.
    completed_round: u64,
}

impl Standby {
    /// Opens a standby in `data_dir`, which must be empty or belong to an earlier standby. No
    /// request is sent to the store.
    pub fn open(
        archive: &Archive,
        data_dir: &Path,
        options: StandbyOptions,
    ) -> Result<Self, Error> {
        let target = TargetDirectory::acquire(data_dir, STANDBY_MARKER)?;
        let mut stored = StoredState::load(&target, options.from.as_deref());
        if !stored.mirrors.is_empty() && stored.url != archive.to_string() {
            return Err(Error::with_path(data_dir)(format!(
                "it has a copy of backup {} in {}: to follow another one, use an empty directory",
                stored.source, stored.url
            )));
        }
        stored.url = archive.to_string();
        stored.is_encrypted |= archive.envelope.is_encrypted();

        let shared = Shared {
            initial_lag: Some(stored.lag()),
            stored,
            up_to_date_at: Instant::now(),
            failure: None,
            warnings: Vec::new(),
            histories: Vec::new(),
            requested_round: 0,
            requested_kind: Round::BeforePromotion,
            completed_round: 0,
        };
        let is_stopped = Arc::new(AtomicBool::new(false));
        let is_cancelled = Arc::clone(&is_stopped);
        Ok(Self {
            archive: archive
                .with_logged_retries()
                .with_cancel(move || is_cancelled.load(Ordering::Relaxed)),
            target,
            options,
            progress: Progress::default(),
            is_stopped,
            shared: Mutex::new(shared),
            changed: Condvar::new(),
        })
    }

    pub fn status(&self) -> StandbyStatus {
        let retried = self.archive.retried_error();
        let shared = self.shared.lock();
        let error =
            self.describe_problems(&shared.stored, retried.or_else(|| shared.failure.clone()));
        StandbyStatus {
            url: self.archive.to_string(),
            backup: shared.stored.source.clone(),
            is_ready: error.is_none() && shared.initial_lag.is_none(),
            lag: shared.up_to_date_at.elapsed() + shared.initial_lag.unwrap_or_default(),
            time_ms: shared.stored.time_ms(),
            error,
            warnings: shared.warnings.clone(),
        }
    }

    /// Follows the backup until the standby is promoted or stopped.
    pub fn follow(&self) {
        let mut shared = self.shared.lock();
        let mut follower = Follower::new(self, shared.stored.clone());
        let mut logged = None;
        while !self.is_stopped.load(Ordering::Relaxed) {
            let request = shared.requested_round;
            let round = if request > shared.completed_round {
                shared.requested_kind
            } else {
                Round::Routine
            };
            drop(shared);

            let began = Instant::now();
            let result = follower.run_round(round);
            // A failed round leaves downloads unfinished. They are removed from the total, so that
            // a promotion does not treat them as still running.
            self.progress.total_bytes.store(
                self.progress.transferred_bytes.load(Ordering::Relaxed),
                Ordering::Relaxed,
            );

            // A promotion freezes the files, which makes a round fail. That needs no warning.
            let is_frozen = *self.progress.is_frozen.read();
            shared = self.shared.lock();
            shared.record_round(began, result, &follower);
            let problems = self.describe_problems(&shared.stored, shared.failure.clone());
            if !is_frozen && problems != logged {
                log_problems(problems.as_deref());
                logged = problems;
            }
            shared.completed_round = request;
            self.changed.notify_all();
            if shared.requested_round == request && !self.is_stopped.load(Ordering::Relaxed) {
                // Waiting for as long as the backup has been idle doubles the wait in each round.
                let wait = follower.idle_time().max(POLL_MIN);
                self.changed
                    .wait_for(&mut shared, wait.min(self.options.poll_max));
            }
        }
    }

    pub fn stop(&self) {
        // The lock keeps the notification from passing a thread that is about to wait.
        let _shared = self.shared.lock();
        self.is_stopped.store(true, Ordering::Relaxed);
        self.changed.notify_all();
    }

    /// Joins a failure with the other reasons that prevent a promotion without options.
    fn describe_problems(&self, stored: &StoredState, failure: Option<String>) -> Option<String> {
        if stored.mirrors.is_empty() {
            return failure;
        }
        let refusal = self.check_copy(stored, &PromotionOptions::default()).err();
        failure
            .into_iter()
            .chain(refusal.map(|refusal| refusal.to_string()))
            .reduce(|failure, refusal| format!("{failure}; {refusal}"))
    }
}

impl Shared {
    fn record_round(&mut self, began: Instant, result: Result<(), Error>, follower: &Follower<'_>) {
        if result.is_ok() && self.stored.obstacle.is_none() {
            self.up_to_date_at = began;
            self.initial_lag = None;
        }
        self.failure = result.err().map(|error| error.to_string());
        for warning in &follower.warnings {
            if !self.warnings.contains(warning) {
                log::warn("standby", &[("warning", warning)]);
            }
        }
        self.warnings.clone_from(&follower.warnings);
        self.histories.clone_from(&follower.histories);
    }
}

fn log_problems(problems: Option<&str>) {
    match problems {
        Some(why) => log::warn("the standby cannot follow the backup", &[("why", &why)]),
        None => log::info("the standby is following the backup", &[]),
    }
}
