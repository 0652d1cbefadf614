//! The thread that backs a server up continuously.
//!
//! A backup consists of *bases*, which are full copies, and a *log* of the journal's batches. A
//! *generation* is a log without a gap. This thread uploads the log, and runs one job at a time on
//! a second thread: the upload of a base, or *retention*, which deletes expired objects. A base is
//! stored as data *blocks* and a *manifest* that lists them.
//!
//! # States
//!
//! | State | The thread | Next state |
//! |---|---|---|
//! | Connecting | Finds where the store's log ends ([`resume`]) | Following, or Waiting after an error |
//! | Following | Uploads batches ([`log`]) and starts jobs ([`jobs`]) | Finishing, or Waiting if the log cannot continue |
//! | Waiting | Backs off ([`attempts`]) | Connecting |
//! | Finishing | Commits and uploads the rest, because the server is stopping | The thread ends |
//!
//! A failed upload of a log object is repeated without leaving Following. A new generation cannot
//! be restored until its first base is complete, and the status reports a lag until then.
//!
//! # Why it is safe
//!
//! - No commit waits for the backup. The journal keeps only a limited amount of data for it, and
//!   an uploader that falls further behind starts a new generation.
//! - A generation has no gap, because an object is begun only when the store has the previous one.
//!   After a restart, the position comes from the store and is checked against the journal.
//! - A base and its log leave out nothing. This thread fixes the contents of a base between two
//!   uploads of the log, so the base has everything before the next log object. The two may
//!   overlap, because committed bytes never change.
//! - An interrupted base is never restored, because its manifest is uploaded last.
//! - Retention cannot delete a block that a new base reuses, because the two jobs never run at the
//!   same time, and retention always keeps the newest base, and one that [`crate::verify`] has
//!   found intact.
//! - Two processes do not overwrite each other's log objects or manifests, whose keys contain a
//!   random number of the process. A process that finds an unknown number takes a new backup ID.

mod attempts;
mod base;
mod cluster_encryption;
mod counter;
mod jobs;
mod log;
mod mount;
mod observe;
mod pause;
mod reporter;
mod resume;
mod tracker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use menzil_ingest::Ingest;
use menzil_journal::OsDisk;
use menzil_node::cluster::operations::catch_up;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;

use crate::archive::Archive;
use crate::data_disk::{self, DataDisk};
use crate::error::Error;
use crate::identity::Identity;
use crate::names::new_run_id;
use crate::rivals::Rivals;
use crate::status::Monitor;
use crate::verify::Verifier;
use attempts::Attempts;
use jobs::{JobThread, Jobs};
use log::LogUploader;
use mount::Mount;
use pause::Pause;
use reporter::Reporter;
pub use tracker::{DirectoryContents, VANISHED_FILE, has_used_store, record_start};

const POLL_EVERY: Duration = Duration::from_millis(100);
const POLL_WHILE_FINISHING_EVERY: Duration = Duration::from_millis(10);
/// How long a request of this thread is retried before the thread gets its error. The thread then
/// stores the lag and adjusts what the journal retains, and tries again.
const LOG_PATIENCE: Duration = Duration::from_secs(2);
/// The maximum bytes that the journal retains for the upload of the log. Beyond that, a new base is
/// quicker to upload.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// A reader of the journal's new batches. It *pins* the segments that it has yet to read, which
/// keeps the journal from reclaiming them.
type Tail<'a> = menzil_journal::backup::LogTail<'a, OsDisk>;

pub struct Uploader<'a> {
    pub node: &'a Arc<Node>,
    pub ingest: &'a Ingest,
    pub archive: &'a Archive,
    pub monitor: &'a Monitor,
    /// Whether the server is stopping and no longer serves clients.
    pub is_stopping: &'a AtomicBool,
}

/// Blocks until everything that has been appended is on this node's disk.
pub fn commit_all(node: &Node) {
    for shard in node.shards.all() {
        let _ = node.log.sync_blocking(&shard.commit_progress);
    }
    if let Some(cluster) = &node.cluster {
        catch_up::sync_replicas(node, cluster);
    }
}

impl Uploader<'_> {
    /// Sets the first status, so that the backup never looks turned off.
    pub fn set_initial_status(archive: &Archive, monitor: &Monitor) {
        *monitor.retries.lock() = Arc::clone(archive.store.retries());
        monitor.update(|status| {
            status.url = archive.to_string();
            status.is_encrypted = archive.envelope.is_encrypted();
            status.behind_since_ms = Some(menzil_base::clock::system_ms());
        });
    }

    /// Runs the backup. Returns once the server is stopping and the store has everything or has
    /// refused it.
    pub fn run(&self) {
        if DataDisk::shared_with(self.archive.directory(), self.node).is_some() {
            menzil_base::log::warn(
                "backup_url is on the file system of the data directory: it would be lost with \
                 that disk, and pauses when space is short",
                &[],
            );
        }
        let archive = &self.archive.with_patience(LOG_PATIENCE);
        let log_uploader = Uploader { archive, ..*self };
        let mut tail = self.node.journal.tail();
        let member = self.node.cluster.as_ref().map(Cluster::local_id);
        self.monitor.inventory.lock().is_member = member.is_some();
        // The stored backup ID is valid only for the same encryption key and cluster member.
        let key_and_member = format!(
            "{}-{}",
            self.archive.envelope.fingerprint(),
            member.unwrap_or(0)
        );
        let identity = Identity::load(&self.node.settings.data_dir, &key_and_member);
        let mut reporter = Reporter::new(self, identity);
        let run = new_run_id();
        let survey_interval = Duration::from_secs(self.node.settings.backup_verify_seconds);
        Rivals::start(self.archive, &self.monitor.histories, survey_interval);
        Verifier::start(self.archive, &self.monitor.inventory, &self.node.settings);
        let mut attempts = Attempts::new(self);
        loop {
            let is_last_attempt = self.is_stopping();
            tail.set_retained_bytes_max(self.log_pin_bytes_max());
            let result = Mount::check(self).and_then(|mount| {
                let (log, jobs) =
                    resume::resume_upload(&log_uploader, &mut tail, &mut reporter, run)?;
                self.follow(log, jobs, &mount, &mut tail, &mut reporter)
            });
            match result {
                Ok(()) => break,
                // The log cannot continue from its position. The next call of `resume_upload`
                // decides whether a new generation or a new backup begins.
                Err(Error::CannotResume) if !is_last_attempt => thread::sleep(POLL_EVERY),
                Err(error) => {
                    reporter.record_log_error(&error);
                    if attempts.wait_after(error).is_err() {
                        break;
                    }
                }
            }
        }
        self.monitor.inventory.lock().is_closed = true;
        reporter.history.finish();
        // Dropping the tail would release its pin, and the last checkpoint could then free segments
        // that the next start has yet to upload.
        std::mem::forget(tail);
    }

    /// Uploads the log and runs the jobs, until the server stops or the log cannot continue.
    fn follow<'a>(
        &'a self,
        mut log: LogUploader<'a>,
        mut jobs: Jobs,
        mount: &Mount<'_>,
        tail: &mut Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<(), Error> {
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let archive = &self.job_archive(Arc::clone(&is_cancelled));
        let job_uploader = Uploader { archive, ..*self };
        thread::scope(|scope| {
            let mut job_thread = JobThread::new(scope, &is_cancelled);
            let mut is_finishing = false;
            let mut pause = Pause::default();
            let mut follow = || loop {
                if self.is_stopping() && !is_finishing {
                    is_finishing = true;
                    jobs.forget_failures();
                    commit_all(self.node);
                }
                if mount.is_lost() {
                    return Err(Error::CannotResume);
                }
                let is_paused = pause.update(&job_uploader, tail, reporter);
                let is_caught_up =
                    !is_paused && log.advance(tail, reporter, &mut jobs, is_finishing)?;
                if is_paused {
                    jobs.record_pause(&job_uploader);
                }
                jobs.advance(&job_uploader, &mut job_thread, &log, reporter)?;
                if is_finishing && is_caught_up && jobs.can_stop(self) {
                    return Ok(());
                }
                if is_paused || is_caught_up || !log.is_due(tail) {
                    thread::sleep(if is_finishing {
                        POLL_WHILE_FINISHING_EVERY
                    } else {
                        POLL_EVERY
                    });
                }
            };
            let result = follow();
            self.monitor.inventory.lock().is_connected = false;
            // The scope waits for the job's thread, so a running job is told to stop.
            is_cancelled.store(true, Ordering::Relaxed);
            result
        })
    }

    /// Returns the archive for jobs, whose retries end when the job is cancelled.
    fn job_archive(&self, is_cancelled: Arc<AtomicBool>) -> Archive {
        let mut archive = self.archive.clone();
        archive.data_disk = DataDisk::shared_with(self.archive.directory(), self.node);
        archive
            .with_logged_retries()
            .with_cancel(move || is_cancelled.load(Ordering::Relaxed))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Returns how many bytes one pin may keep in the journal: a quarter of the disk space that is
    /// left before the disk alarm.
    fn pin_bytes_max(&self) -> u64 {
        data_disk::spare_bytes(self.node) / 4
    }

    /// Returns how many bytes the journal may keep for the log.
    fn log_pin_bytes_max(&self) -> u64 {
        self.pin_bytes_max().min(LOG_BYTES_MAX)
    }
}
