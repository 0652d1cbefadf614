//! The state of a server's continuous backup, for metrics, health checks and diagnostics.

use std::sync::{Arc, Weak};

use menzil_base::clock::{Clock, system_ms};
use menzil_node::driver::Node;
use parking_lot::Mutex;

use crate::rivals::Histories;
use crate::verify::{Inventory, Verification};

/// The lag above which the backup counts as behind.
pub const LAG_SECONDS_MAX: f64 = 60.0;

#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The location of the store, without secrets.
    pub url: String,
    /// The backup's ID in `menzil restore --list`; empty until the store has answered.
    pub id: String,
    pub is_encrypted: bool,
    /// When the oldest record that cannot be restored from the store was written, in milliseconds
    /// since 1970. `None` if the store has everything.
    pub behind_since_ms: Option<u64>,
    pub(crate) log_lag: LagTimer,
    pub(crate) base_lag: LagTimer,
    damage_lag: LagTimer,
    /// The reason why the last request failed, without secrets. It is cleared when a retry
    /// succeeds.
    pub error: Option<String>,
    /// Why expired objects could not be deleted. The backup itself continues.
    pub retention_error: Option<String>,
    /// Whether the store is a directory on the data disk, and is giving up space to the data.
    pub is_data_disk_short: bool,
    pub verification: Verification,
    /// The bytes uploaded since the process started.
    pub uploaded_bytes: u64,
    /// Requests and reads that failed since the process started.
    pub failures: u64,
    /// Whether `restore_if_empty` found no backup, so that this process started without data.
    pub started_empty: bool,
}

impl Status {
    /// The age of the oldest record that is not in the store; 0 if there is none.
    pub fn lag_seconds(&self) -> f64 {
        let since = self.behind_since_ms;
        // The lag is at least 1 ms while the backup is behind, because 0 means that the backup is
        // up to date.
        let lag_ms = since.map_or(0, |since| system_ms().saturating_sub(since).max(1));
        let timers_ms = [&self.log_lag, &self.base_lag, &self.damage_lag].map(LagTimer::elapsed_ms);
        std::time::Duration::from_millis(timers_ms.into_iter().fold(lag_ms, u64::max)).as_secs_f64()
    }
}

/// The start of one cause of lag, with a clock that continues if the system clock is set back.
#[derive(Clone, Debug, Default)]
pub(crate) struct LagTimer(Option<(u64, Clock)>);

impl LagTimer {
    pub(crate) fn set_start(&mut self, start_ms: Option<u64>) {
        if self.0.map(|(known_ms, _)| known_ms) != start_ms {
            self.0 = start_ms.map(|start_ms| {
                let mut clock = Clock::start();
                clock.advance_to(start_ms);
                (start_ms, clock)
            });
        }
    }

    fn elapsed_ms(&self) -> u64 {
        self.0.map_or(0, |(start_ms, clock)| {
            clock.now_ms().saturating_sub(start_ms)
        })
    }
}

/// The status, shared between the backup's threads and its readers.
#[derive(Default)]
pub struct Monitor {
    /// The requests that are being retried, whose errors the uploader has not received.
    pub(crate) retries: Mutex<Arc<menzil_objects::Retries>>,
    status: Mutex<Option<Status>>,
    pub(crate) inventory: Arc<Mutex<Inventory>>,
    pub histories: Arc<Histories>,
    pub(crate) uploaded: Mutex<Option<UploadPosition>>,
}

/// The last point at which the store had the node's whole journal.
#[derive(Clone)]
pub(crate) struct UploadPosition {
    pub(crate) node: Weak<Node>,
    /// The last batch in the store.
    pub(crate) batch: u64,
    /// The last time at which the journal had no later batch.
    pub(crate) time_ms: u64,
}

impl UploadPosition {
    fn is_behind_journal(&self) -> bool {
        self.node
            .upgrade()
            .is_some_and(|node| node.journal.last_batch() > self.batch)
    }
}

impl Monitor {
    /// Returns the current status, or `None` if `backup_url` is not set.
    pub fn status(&self) -> Option<Status> {
        // A commit starts the lag at once, although the uploader notices it only later.
        let uploaded = self.uploaded.lock().clone();
        let mut status = self.status.lock().clone()?;
        let retries = self.retries.lock().clone();
        status.error = retries.error().or(status.error);
        status.failures += retries.count();
        if let Some(position) = uploaded
            && position.is_behind_journal()
        {
            status.behind_since_ms.get_or_insert(position.time_ms);
        }
        status.verification = self.inventory.lock().describe();
        status.error = status.error.or_else(|| status.verification.error.clone());
        // Damage counts as lag, so that the alerts on the lag and the warning at a stop cover it.
        let damaged_since_ms = status.verification.damaged_since_ms;
        self.update(|shared| {
            shared.damage_lag.set_start(damaged_since_ms);
            status.damage_lag = shared.damage_lag.clone();
        });
        status.behind_since_ms = damaged_since_ms
            .into_iter()
            .chain(status.behind_since_ms)
            .min();
        Some(status)
    }

    /// Requests a comparison with the store. The returned function tells whether one has begun and
    /// ended since.
    pub fn request_check(&self) -> impl Fn() -> bool {
        let mut inventory = self.inventory.lock();
        inventory.requested_check += 1;
        let check = inventory.requested_check;
        let is_surveyed = self.histories.request_survey();
        move || self.inventory.lock().answered_check >= check && is_surveyed()
    }

    /// Returns a number that grows while the store answers a comparison's requests.
    pub fn check_progress(&self) -> u64 {
        self.inventory.lock().listed_objects
    }

    /// Requests a base that reuses no block of an earlier one, unless one is already pending.
    pub fn request_full_base(&self) {
        self.inventory.lock().set_needs_full_base(true);
    }

    pub fn update(&self, change: impl FnOnce(&mut Status)) {
        change(self.status.lock().get_or_insert_default());
    }
}
