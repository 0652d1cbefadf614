//! Keeps the status of a continuous backup up to date, and warns of its failures.
//!
//! The backup consists of *bases*, which are full copies, and a *log* of later changes. Its *lag*
//! is the age of the oldest record that cannot be restored from the store.
//!
//! Invariant: the lag is measured from the time at which the backup fell behind, although the
//! uploader may notice the lag much later.

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::log;

use super::Uploader;
use super::tracker::HistoryTracker;
use crate::error::Error;
use crate::identity::Identity;
use crate::status::UploadPosition;

/// A lag that exceeds this duration is stored on disk, so that it survives a restart.
const STORED_LAG_MS: u64 = 10_000;
const REPEAT_WARNING_EVERY: Duration = Duration::from_mins(1);

pub(super) struct Reporter<'a> {
    uploader: &'a Uploader<'a>,
    /// The file in the data directory that keeps the ID and the lag of the backup across restarts.
    pub(super) identity: Identity,
    pub(super) history: HistoryTracker<'a>,
    /// The time of the oldest record that the log lacks.
    pub(super) log_behind_since_ms: Option<u64>,
    /// The time from which records cannot be restored because the log has no base yet.
    pub(super) base_behind_since_ms: Option<u64>,
    /// The last time at which the log had everything; 0 if the log has not caught up since the
    /// server started.
    pub(super) caught_up_at_ms: u64,
    log_error: Option<String>,
    base_error: Option<String>,
    warned_at: Option<Instant>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(uploader: &'a Uploader<'a>, identity: Identity) -> Self {
        let reported_lag_start_ms = uploader
            .monitor
            .status()
            .and_then(|status| status.behind_since_ms);
        let mut reporter = Self {
            uploader,
            history: HistoryTracker::new(uploader, &identity),
            log_behind_since_ms: identity.behind_since_ms.or(reported_lag_start_ms),
            base_behind_since_ms: None,
            caught_up_at_ms: 0,
            identity,
            log_error: None,
            base_error: None,
            warned_at: None,
        };
        reporter.update_status();
        reporter
    }

    /// Records that the store has the log through `batch`, which was the journal's last at
    /// `time_ms`.
    pub(super) fn record_caught_up(&mut self, batch: u64, time_ms: u64) {
        self.log_behind_since_ms = None;
        self.caught_up_at_ms = time_ms;
        self.uploader.monitor.inventory.lock().uploaded_until_ms = time_ms;
        let node = Arc::downgrade(self.uploader.node);
        *self.uploader.monitor.uploaded.lock() = Some(UploadPosition {
            node,
            batch,
            time_ms,
        });
        self.update_status();
    }

    /// Records that the log cannot be uploaded.
    pub(super) fn record_log_error(&mut self, error: &Error) {
        self.log_behind_since_ms.get_or_insert(self.caught_up_at_ms);
        self.log_error = Some(self.report_failure(error));
        self.update_status();
    }

    /// Clears the log's error after a successful request.
    pub(super) fn clear_log_error(&mut self) {
        self.log_error = None;
        self.update_status();
    }

    /// Records that the upload of a base has succeeded, or has failed with `error`.
    pub(super) fn record_base_result(&mut self, error: Option<&Error>) {
        if let Some(error) = error {
            self.base_error = Some(self.report_failure(error));
        } else {
            if !self.identity.has_base {
                self.identity.has_base = true;
                // If this fails, the identity is stored when the uploader next connects.
                let _ = self.identity.store();
            }
            self.base_behind_since_ms = None;
            self.base_error = None;
        }
        self.update_status();
    }

    /// Copies the lag and the error to the status. The start of the lag is also stored on disk
    /// while there is an error or the lag exceeds `STORED_LAG_MS`.
    pub(super) fn update_status(&mut self) {
        let lag_start_ms = self
            .log_behind_since_ms
            .into_iter()
            .chain(self.base_behind_since_ms)
            .min();
        let error = self.log_error.as_ref().or(self.base_error.as_ref());
        if error.is_none() && self.warned_at.is_some() {
            self.warned_at = None;
            log::info("the backup continues", &[]);
        }

        self.uploader.monitor.update(|status| {
            status.behind_since_ms = lag_start_ms;
            status.log_lag.set_start(self.log_behind_since_ms);
            status.base_lag.set_start(self.base_behind_since_ms);
            status.error = error.cloned();
        });
        let start_to_store_ms = lag_start_ms
            .filter(|lag_start_ms| error.is_some() || lag_start_ms + STORED_LAG_MS < system_ms());
        let stored_start_ms = &mut self.identity.behind_since_ms;
        if start_to_store_ms.is_some() != stored_start_ms.is_some() {
            *stored_start_ms = start_to_store_ms;
            // If this fails, the lag is measured from the next start.
            let _ = self.identity.store();
        }
    }

    /// Counts a failure, logs it unless one was logged recently, and returns its text.
    fn report_failure(&mut self, error: &Error) -> String {
        let reason = error.to_string();
        self.uploader.monitor.update(|status| status.failures += 1);
        if self
            .warned_at
            .is_none_or(|at| at.elapsed() >= REPEAT_WARNING_EVERY)
        {
            self.warned_at = Some(Instant::now());
            log::warn("the backup failed; it will be retried", &[("why", &reason)]);
        }
        reason
    }
}
