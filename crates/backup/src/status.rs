//! The state of a server's continuous backup, for metrics, health checks and diagnostics.

use std::sync::Weak;

use menzil_base::clock::system_ms;
use menzil_node::driver::Node;
use parking_lot::Mutex;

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
    /// The reason why the last request failed, without secrets. It is cleared when a retry
    /// succeeds.
    pub error: Option<String>,
    /// Why expired objects could not be deleted. The backup itself continues.
    pub retention_error: Option<String>,
    /// The bytes uploaded since the process started.
    pub uploaded_bytes: u64,
    /// Requests and reads that failed since the process started.
    pub failures: u64,
    /// Whether `restore_if_empty` found no backup, so that this process started without data.
    pub started_empty: bool,
    /// Whether this process has created the data directory of a single server.
    pub is_new_data_dir: bool,
    /// Whether this process has created the data directory although the store had other backups.
    /// Its backup is then the newest, so a restore would choose it by default.
    pub supersedes_other_backups: bool,
}

impl Status {
    /// The age of the oldest record that is not in the store; 0 if there is none.
    pub fn lag_seconds(&self) -> f64 {
        let since = self.behind_since_ms;
        // The lag is at least 1 ms while the backup is behind, because 0 means that the backup is
        // up to date.
        let lag_ms = since.map_or(0, |since| system_ms().saturating_sub(since).max(1));
        std::time::Duration::from_millis(lag_ms).as_secs_f64()
    }
}

/// The status, shared between the backup's threads and its readers.
#[derive(Default)]
pub struct Monitor {
    status: Mutex<Option<Status>>,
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
        if let Some(position) = uploaded
            && position.is_behind_journal()
        {
            status.behind_since_ms.get_or_insert(position.time_ms);
        }
        Some(status)
    }

    pub fn update(&self, change: impl FnOnce(&mut Status)) {
        change(self.status.lock().get_or_insert_default());
    }
}
