//! Schedules the two background jobs of a continuous backup: the upload of a *base*, which is a
//! full copy of the data, and *retention*, which deletes expired objects. One job runs at a time,
//! while another thread uploads the *log* of changes. A *generation* is a part of that log without
//! a gap.
//!
//! Invariant: only an upload, damage, a failure, a lack of space or an operator makes a job due.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::thread::{Builder, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::log;

use super::Uploader;
use super::base::BaseUpload;
use super::log::LogUploader;
use super::reporter::Reporter;
use crate::data_disk::DataDisk;
use crate::error::Error;
use crate::format::Manifest;
use crate::names::BaseName;
use crate::retention::{self, BASES_PER_RETENTION_PERIOD};
use crate::verify::Inventory;

/// A new base is due when the log since the last base reaches this size or this number of objects.
/// That limits how much a restore has to replay.
const LOG_BYTES_PER_BASE: u64 = 512 << 20;
const LOG_OBJECTS_PER_BASE: u64 = 10_000;
/// A new base is also due when the newest one reaches this age, or earlier if that is necessary to
/// take `BASES_PER_RETENTION_PERIOD` bases.
const BASE_AGE_MS_MAX: u64 = 24 * 3600 * 1000;
/// The wait before a repair doubles this often, to about an hour, while each repair is damaged too.
const REPAIR_DOUBLINGS_MAX: u32 = 13;
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_DOUBLINGS_MAX: u32 = 8;
const RETRY_MAX: Duration = Duration::from_mins(1);
const RETRY_WITHOUT_BASE_MAX: Duration = Duration::from_secs(5);
/// The wait after a failed retention job begins at `backup_verify_seconds`, and doubles this often.
const RETENTION_DOUBLINGS_MAX: u32 = 6;

pub(super) struct Jobs {
    /// The bases of this backup, oldest first.
    bases: Vec<BaseName>,
    /// When this process listed or completed each of `bases`, by its number.
    known_since: BTreeMap<u64, Instant>,
    generation: u64,
    /// The size of the log since the newest base began.
    log_bytes: u64,
    /// The bytes that the newest base had to read even if they were unchanged.
    reread_bytes: u64,
    /// The size of the journal when the newest base began, if this process began it.
    journal_bytes: Option<u64>,
    /// When the newest base was completed.
    base_completed_ms: u64,
    is_base_due: bool,
    /// The number of consecutive bases that have failed.
    failures: u32,
    retry_at: Instant,
    /// The earliest time for a base that repairs damage.
    repair_at: Instant,
    /// Whether the running base reuses nothing of its predecessor.
    is_base_full: bool,
    is_retention_due: bool,
    /// The oldest base that the last retention job was told to keep.
    last_retention_base: Option<BaseName>,
    /// The number of consecutive retention jobs that have failed.
    retention_failures: u32,
    retention_retry_at: Option<Instant>,
}

pub(super) enum Outcome {
    Base(Result<(BaseName, Box<Manifest>), Error>),
    /// The oldest base that is kept, and the result of the deletion.
    Retention(BaseName, Result<(), Error>),
}

/// The thread on which the current job runs.
pub(super) struct JobThread<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    running: Option<ScopedJoinHandle<'scope, Outcome>>,
    is_cancelled: &'env AtomicBool,
}

impl<'scope, 'env> JobThread<'scope, 'env> {
    pub(super) fn new(scope: &'scope Scope<'scope, 'env>, is_cancelled: &'env AtomicBool) -> Self {
        Self {
            scope,
            running: None,
            is_cancelled,
        }
    }
}

impl Jobs {
    pub(super) fn new(bases: Vec<BaseName>, generation: u64, log_bytes: u64) -> Self {
        Self {
            base_completed_ms: bases.last().map_or(0, |base| base.time_ms),
            known_since: bases
                .iter()
                .map(|base| (base.number, Instant::now()))
                .collect(),
            bases,
            generation,
            log_bytes,
            reread_bytes: 0,
            journal_bytes: None,
            is_base_due: false,
            failures: 0,
            retry_at: Instant::now(),
            repair_at: Instant::now(),
            is_base_full: false,
            is_retention_due: false,
            last_retention_base: None,
            retention_failures: 0,
            retention_retry_at: None,
        }
    }

    /// Whether the current generation has a base, so that its log can be restored.
    pub(super) fn has_base(&self) -> bool {
        self.bases
            .last()
            .is_some_and(|base| base.generation == self.generation)
    }

    pub(super) fn newest_base(&self) -> Option<BaseName> {
        self.bases.last().copied()
    }

    /// Returns whether the uploader can stop without waiting for a base: either the generation has
    /// an undamaged base, or an attempt to upload one has failed.
    pub(super) fn can_stop(&self, uploader: &Uploader<'_>) -> bool {
        (self.has_base() && !uploader.monitor.inventory.lock().is_damaged()) || self.failures > 0
    }

    /// Allows another base at once. A shutdown makes one more attempt, whatever has failed before.
    pub(super) fn forget_failures(&mut self) {
        self.failures = 0;
        self.retry_at = Instant::now();
    }

    /// Records that the log has grown by `bytes` to `object_count` objects, which can make jobs
    /// due.
    pub(super) fn record_upload(&mut self, uploader: &Uploader<'_>, object_count: u64, bytes: u64) {
        self.log_bytes += bytes;
        let first_log = self.bases.last().map_or(0, |base| base.first_log);
        // The threshold grows with the cost of a base, so that expensive bases are taken less
        // often.
        let log_bytes_max = LOG_BYTES_PER_BASE.max(2 * self.reread_bytes);
        let is_log_long =
            self.log_bytes >= log_bytes_max || object_count >= first_log + LOG_OBJECTS_PER_BASE;
        self.is_base_due |= is_log_long || self.is_base_old(uploader);
        self.is_retention_due = true;
    }

    /// Records that the log is paused for lack of space. If the data has shrunk, only a new base
    /// can free the space of the old one.
    pub(super) fn record_pause(&mut self, uploader: &Uploader<'_>) {
        let Some(disk) = &uploader.archive.data_disk else {
            return;
        };
        let journal_bytes = journal_bytes(uploader);
        let may_have_shrunk = self
            .journal_bytes
            .is_none_or(|before| disk.needs_base(before.saturating_sub(journal_bytes)));
        self.is_base_due |= may_have_shrunk || self.is_base_old(uploader);
    }

    fn is_base_old(&self, uploader: &Uploader<'_>) -> bool {
        let age_ms_max = (retention_ms(uploader) / BASES_PER_RETENTION_PERIOD).min(BASE_AGE_MS_MAX);
        system_ms().abs_diff(self.base_completed_ms) >= age_ms_max
    }

    /// Takes the outcome of a job that has ended, and starts the next one that is due.
    pub(super) fn advance<'env>(
        &mut self,
        uploader: &'env Uploader<'env>,
        job_thread: &mut JobThread<'_, 'env>,
        log: &LogUploader<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<(), Error> {
        if let Some(job) = job_thread.running.take_if(|job| job.is_finished()) {
            let panicked =
                |_| Error::Other("a thread failed: this is a bug, please report it".into());
            self.record_outcome(uploader, job.join().map_err(panicked)?, reporter);
        }
        {
            let mut inventory = uploader.monitor.inventory.lock();
            if inventory.is_log_end_lost && self.may_repair(&inventory) {
                return Err(Error::CannotResume);
            }
            inventory.uploaded_until_ms = reporter
                .log_behind_since_ms
                .unwrap_or(reporter.caught_up_at_ms);
        }
        if job_thread.running.is_some() {
            return Ok(());
        }

        let thread = Builder::new().name("backup-base".to_owned());
        let id = log.id.clone();
        let is_cancelled = job_thread.is_cancelled;
        if let Some(disk) = &uploader.archive.data_disk {
            self.is_base_due |= disk.needs_base(self.log_bytes);
        }
        let needs_base = self.needs_base(uploader);

        if let Some(oldest_kept) = self.take_due_retention(uploader) {
            job_thread.running = Some(thread.spawn_scoped(job_thread.scope, move || {
                let deleted =
                    retention::delete_before(uploader.archive, &id, &oldest_kept, is_cancelled);
                Outcome::Retention(oldest_kept, deleted)
            })?);
        } else if needs_base && Instant::now() >= self.retry_at {
            // The base's segments are reserved in the journal on this thread, between two uploads
            // of the log, so that no data falls between the base and the next log object.
            let base = uploader.node.journal.start_base_backup()?;
            let upload = self.begin_base(uploader, log, is_cancelled);
            reporter.identity.record_begun(
                log.position,
                Some(upload.name),
                log.state.mark.last_batch,
            );
            job_thread.running = Some(thread.spawn_scoped(job_thread.scope, move || {
                Outcome::Base(
                    upload
                        .run(base)
                        .map(|(name, manifest)| (name, manifest.into())),
                )
            })?);
        }
        Ok(())
    }

    fn may_repair(&self, inventory: &Inventory) -> bool {
        inventory.consecutive_repairs == 0 || Instant::now() >= self.repair_at
    }

    fn needs_base(&self, uploader: &Uploader<'_>) -> bool {
        let inventory = uploader.monitor.inventory.lock();
        if !self.has_base() {
            return true;
        }
        if uploader.is_stopping() {
            return inventory.is_damaged();
        }
        let is_repair_due = inventory.is_damaged() && self.may_repair(&inventory);
        self.is_base_due || is_repair_due || inventory.needs_full_base()
    }

    /// Counts the bases that have expired by their dates. Because the clock may be wrong, either
    /// the monotonic clock or the intervals between the later bases must confirm their age.
    fn count_expired_bases(&self, retention_ms: u64) -> usize {
        let now_ms = system_ms();
        let by_date =
            retention::count_expired_bases(&self.bases, now_ms.saturating_sub(retention_ms));
        let by_intervals = retention::count_expired_despite_jump(&self.bases, now_ms, retention_ms);
        let is_old = |base: &BaseName| {
            self.known_since
                .get(&base.number)
                .is_some_and(|since| since.elapsed() >= Duration::from_millis(retention_ms))
        };
        let by_uptime = self.bases.partition_point(is_old).saturating_sub(1);
        by_date.min(by_intervals.max(by_uptime))
    }

    /// Clears the request for retention. If a retention job has to run, returns the oldest base
    /// that it must keep.
    fn take_due_retention(&mut self, uploader: &Uploader<'_>) -> Option<BaseName> {
        let is_disk_short = uploader
            .archive
            .data_disk
            .as_ref()
            .is_some_and(DataDisk::is_short);
        let expired_count = if is_disk_short {
            self.bases.len().saturating_sub(1)
        } else {
            self.count_expired_bases(retention_ms(uploader))
        };
        self.is_retention_due |= is_disk_short;
        if self
            .retention_retry_at
            .take_if(|at| *at <= Instant::now())
            .is_some()
        {
            self.last_retention_base = None;
            self.is_retention_due = true;
        }
        let mut inventory = uploader.monitor.inventory.lock();
        // Damaged restore points expire on an idle server too, which ends their report.
        let is_retention_due =
            std::mem::take(&mut self.is_retention_due) || inventory.has_older_damage();
        if !is_retention_due || !self.has_base() {
            return None;
        }

        let wanted = *self.bases.get(expired_count)?;
        let oldest_kept = inventory.oldest_base_to_keep(&wanted);
        if is_disk_short {
            // A paused log earns no credit, and local reads are not billed.
            inventory.add_read_credit(u64::MAX);
        }
        // The request remains until the verification has caught up.
        self.is_retention_due = oldest_kept != Some(wanted);
        let oldest_kept = oldest_kept?;
        let has_already_run = self.last_retention_base == Some(oldest_kept);
        if has_already_run {
            return None;
        }
        inventory.expire_before(&oldest_kept);
        Some(oldest_kept)
    }

    fn begin_base<'a>(
        &mut self,
        uploader: &'a Uploader<'a>,
        log: &LogUploader<'_>,
        is_cancelled: &'a AtomicBool,
    ) -> BaseUpload<'a> {
        debug_assert_eq!(
            self.generation, log.position.generation,
            "a base belongs to the generation of its log"
        );

        self.journal_bytes = Some(journal_bytes(uploader));
        let inventory = uploader.monitor.inventory.lock();
        self.is_base_full = !inventory.may_reuse_blocks();
        let previous = if self.is_base_full {
            None
        } else {
            self.newest_base()
        };
        self.log_bytes = 0;
        BaseUpload {
            uploader,
            id: log.id.clone(),
            name: BaseName {
                number: inventory.next_base_number(),
                generation: self.generation,
                first_log: log.position.number,
                // The upload sets the time when it fixes the end of the base.
                time_ms: 0,
                run: log.run,
            },
            state: log.state.clone(),
            previous,
            is_optional: self.has_base() && !inventory.is_damaged(),
            is_cancelled,
        }
    }

    /// Returns the wait after a failed base, which doubles with each failure.
    fn retry_delay(&self) -> Duration {
        let delay_max = if self.has_base() {
            RETRY_MAX
        } else {
            RETRY_WITHOUT_BASE_MAX
        };
        (RETRY_MIN * (1 << self.failures.min(RETRY_DOUBLINGS_MAX))).min(delay_max)
    }

    fn record_new_base(&mut self, uploader: &Uploader<'_>, name: BaseName, manifest: &Manifest) {
        log::debug("backup base uploaded", &[("number", &name.number)]);
        // A salt identifies a file's contents. Data with the salt 0 has no such identity, so every
        // base has to read it again.
        let reread = manifest.pieces().filter(|piece| piece.salt == 0);
        self.reread_bytes = reread.map(|piece| piece.bytes).sum();

        debug_assert!(
            self.bases
                .last()
                .is_none_or(|previous| previous.number < name.number),
            "no other job changes the bases during an upload"
        );
        self.bases.push(name);
        self.known_since.insert(name.number, Instant::now());
        debug_assert!(self.has_base(), "a new base makes the log restorable");
        self.base_completed_ms = system_ms();
        self.failures = 0;
        self.is_base_due = false;
        self.is_retention_due = true;

        let mut inventory = uploader.monitor.inventory.lock();
        inventory.add_base(uploader.archive, name, manifest);
        if self.is_base_full {
            inventory.set_needs_full_base(false);
        }
        let doublings = inventory.consecutive_repairs.min(REPAIR_DOUBLINGS_MAX);
        self.repair_at = Instant::now() + RETRY_MIN * (1 << doublings);
    }

    fn record_outcome(
        &mut self,
        uploader: &Uploader<'_>,
        outcome: Outcome,
        reporter: &mut Reporter<'_>,
    ) {
        match outcome {
            Outcome::Base(Ok((name, manifest))) => {
                let last_batch = manifest.state.mark.last_batch;
                reporter
                    .identity
                    .record_begun(name.log_start(), Some(name), last_batch);
                self.record_new_base(uploader, name, &manifest);
                reporter.record_base_result(None);
            }
            Outcome::Base(Err(error)) => {
                self.retry_at = Instant::now() + self.retry_delay();
                self.failures += 1;
                reporter.record_base_result(Some(&error));
            }
            Outcome::Retention(oldest_kept, deleted) => {
                let error = deleted.err().map(|error| error.to_string());
                if let Some(reason) = &error {
                    log::warn(
                        "cannot delete expired objects of the backup",
                        &[("why", reason)],
                    );
                    let wait = Duration::from_secs(uploader.node.settings.backup_verify_seconds)
                        * (1 << self.retention_failures.min(RETENTION_DOUBLINGS_MAX));
                    self.retention_retry_at = Some(Instant::now() + wait);
                    self.retention_failures += 1;
                } else {
                    self.retention_retry_at = None;
                    self.retention_failures = 0;
                    self.bases.retain(|base| base.number >= oldest_kept.number);
                    self.known_since = self.known_since.split_off(&oldest_kept.number);
                }
                self.last_retention_base = Some(oldest_kept);
                uploader
                    .monitor
                    .update(|status| status.retention_error = error);
            }
        }
    }
}

fn retention_ms(uploader: &Uploader<'_>) -> u64 {
    uploader
        .node
        .settings
        .backup_retention_seconds
        .saturating_mul(1000)
}

fn journal_bytes(uploader: &Uploader<'_>) -> u64 {
    let segments = uploader.node.journal.segments();
    segments.iter().map(|segment| segment.used_bytes).sum()
}
