//! Uploads the journal's new batches of records to the object store. Each *round* uploads the new
//! batches of one segment file as numbered objects. There is one round per `backup_interval_ms`, or
//! more under load.
//!
//! These objects form the *log*, which continues a *base* (a full copy of the data). A *generation*
//! is a part of the log without a gap. The *tail* is the reader of the journal, and a *mark* is a
//! position in the journal.
//!
//! Invariant: an object is repeated with the same key and bytes until the store has it, and only
//! then is the next one begun.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::host;
use menzil_ingest::backup::Sender;
use menzil_ingest::backup::parts::FrameKind;
use menzil_journal::OsFile;
use menzil_journal::backup::Extent;

use super::attempts::Attempts;
use super::jobs::Jobs;
use super::observe::ReplicaObservation;
use super::reporter::Reporter;
use super::{Tail, Uploader};
use crate::archive::parts::{ConnectionSpeed, PartedUpload};
use crate::builder::TRAILER_RESERVE_BYTES;
use crate::error::Error;
use crate::format::{DATA_BYTES_MAX, LogEntry, Piece, State, VERSION};
use crate::names::{BaseName, LogName, LogPosition};
use crate::packing::Effort;

/// A round begins early at this size, so that it usually fits into one object.
const ROUND_BYTES: u64 = 5 << 20;
/// Before an upload that follows a pause of this length, the store is checked for lost objects and
/// for objects of other processes.
const CHECK_AFTER_PAUSE: Duration = Duration::from_secs(2);
/// The interval of the same check while the uploads continue without a pause.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// With a long `backup_interval_ms`, the two times above are at least this many intervals, so that
/// the checks add at most a tenth to the requests of a server that uploads in every interval.
const CHECK_AFTER_PAUSE_INTERVALS: u32 = 2;
const CHECK_EVERY_INTERVALS: u32 = 10;
const OBSERVATIONS_MAX: usize = 16;

/// The uploader of one generation's log.
pub(super) struct LogUploader<'a> {
    uploader: &'a Uploader<'a>,
    /// The ID of the backup in the store.
    pub(super) id: String,
    /// The random number that identifies this process in the keys of its objects.
    pub(super) run: u64,
    /// The generation and number of the next object.
    pub(super) position: LogPosition,
    /// The mark, the time and the cluster state that the last object records.
    pub(super) state: State,
    /// The name of the last uploaded object of this generation.
    last_object: Option<LogName>,
    /// Reports changes to the document collections, which are stored outside the journal.
    collections: Sender<'a>,
    buffer: Vec<u8>,
    speed: ConnectionSpeed,
    /// When the last round that uploaded something began.
    last_uploading_round_at: Option<Instant>,
    /// When the last round began.
    last_round_at: Option<Instant>,
    /// Whether the last round ended before the end of the journal.
    is_behind: bool,
    /// The position up to which the store was last checked.
    checked_position: LogPosition,
    checked_at: Instant,
    /// When the upload of the last object ended.
    written_at: Instant,
    /// The newest base.
    base: Option<BaseName>,
    /// The state of this node's Raft replicas as the last rounds observed it, oldest first. On a
    /// slow disk, the journal reaches an observed state only in a later round.
    observations: VecDeque<ReplicaObservation>,
}

impl<'a> LogUploader<'a> {
    pub(super) fn new(
        uploader: &'a Uploader<'a>,
        id: String,
        run: u64,
        position: LogPosition,
        last_object: Option<LogName>,
        state: State,
    ) -> Self {
        Self {
            uploader,
            id,
            run,
            position,
            state,
            last_object,
            collections: Sender::changes_only(uploader.ingest),
            buffer: Vec::new(),
            speed: ConnectionSpeed::default(),
            last_uploading_round_at: None,
            last_round_at: None,
            is_behind: false,
            checked_position: position,
            checked_at: Instant::now(),
            written_at: Instant::now(),
            base: None,
            observations: VecDeque::new(),
        }
    }

    /// Whether new batches should be uploaded now.
    pub(super) fn is_due(&self, tail: &Tail<'_>) -> bool {
        let bytes = tail.bytes_behind();
        bytes >= ROUND_BYTES
            || (bytes > 0
                && (self.is_behind || self.is_interval_over(self.last_uploading_round_at)))
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.uploader.node.settings.backup_interval_ms)
    }

    fn is_interval_over(&self, started_at: Option<Instant>) -> bool {
        started_at.is_none_or(|at| at.elapsed() >= self.interval())
    }

    /// Skips compression if it would delay a shutdown, or if the journal is outrunning the upload.
    fn effort(&self, tail: &Tail<'_>) -> Effort {
        let behind_bytes_max = if self.uploader.is_stopping() {
            ROUND_BYTES
        } else {
            self.uploader.log_pin_bytes_max() / 4
        };
        if tail.bytes_behind() > behind_bytes_max && !self.speed.is_slow() {
            return Effort::Store;
        }
        Effort::Compress
    }

    /// Runs one round if it is due or the server is stopping. Returns whether the store has
    /// everything.
    pub(super) fn advance(
        &mut self,
        tail: &mut Tail<'_>,
        reporter: &mut Reporter<'_>,
        jobs: &mut Jobs,
        is_stopping: bool,
    ) -> Result<bool, Error> {
        // How much the journal may retain for the backup depends on the current free disk space.
        tail.set_retained_bytes_max(self.uploader.log_pin_bytes_max());
        let is_periodic_round_due = self.is_interval_over(self.last_round_at)
            && self.is_interval_over(self.last_uploading_round_at);
        if is_stopping || is_periodic_round_due || self.is_due(tail) {
            self.last_round_at = Some(Instant::now());
            self.base = jobs.newest_base();
            if self.base.is_some() {
                self.state.continues = None;
            }
            let before = self.position;
            let bytes = self.run_round(tail, reporter)?;
            if self.position != before {
                self.last_uploading_round_at = self.last_round_at;
                jobs.record_upload(self.uploader, self.position.number, bytes);
            }
        }

        let time_ms = system_ms();
        if tail.bytes_behind() == 0 {
            reporter.record_caught_up(tail.position().last_batch, time_ms);
            return Ok(true);
        }
        if reporter.log_behind_since_ms.is_none() {
            self.record_lag_start(tail, reporter)?;
        }
        // Other nodes may keep a follower's journal growing while it stops, so it is enough to have
        // uploaded what existed when the round began.
        Ok(is_stopping && !self.is_behind)
    }

    /// Uploads the new batches of one segment, with any changes of the collections or the cluster
    /// state. Returns the size of the batches.
    fn run_round(
        &mut self,
        tail: &mut Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<u64, Error> {
        let changes = self.collection_changes()?;
        let observed = ReplicaObservation::capture(self.uploader.node);
        let time_ms = system_ms();
        let last_batch = self.uploader.node.journal.last_batch();
        let step = tail.next_step()?;
        let mark = match &step {
            Some(step) => step.end_position.clone(),
            None => tail.position().clone(),
        };
        self.is_behind = mark.last_batch < last_batch;
        self.observations.extend(observed);
        let cluster = ReplicaObservation::cluster_state_at(
            &self.observations,
            &mark,
            self.state.cluster.as_ref(),
        );
        if self.observations.len() > OBSERVATIONS_MAX {
            self.observations.pop_front();
        }
        if step.is_none() && changes.is_empty() && cluster == self.state.cluster {
            return Ok(0);
        }

        self.record_lag_start(tail, reporter)?;
        self.skip_contested_position(tail, reporter)?;
        let next_state = State {
            time_ms,
            mark,
            node: host::node_name().to_owned(),
            has_collections: self.collections.has_collections(),
            cluster,
            ..self.state.clone()
        };

        let extent = step.map(|step| step.extent);
        let bytes = self.upload_extent(extent.as_ref(), changes, next_state, tail, reporter)?;

        // The store is complete up to this time. `advance` clears the lag if no batch remains.
        reporter.log_behind_since_ms = Some(self.state.time_ms);
        reporter.update_status();
        Ok(bytes)
    }

    /// Uploads an object without data as the first one after a restart. A request of the previous
    /// process can still arrive at that position, and readers prefer the run that got further.
    fn skip_contested_position(
        &mut self,
        tail: &Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<(), Error> {
        let has_written = self.last_object.is_some_and(|last| last.run == self.run);
        if has_written || !reporter.identity.has_other_runs(self.run) {
            return Ok(());
        }
        self.state.has_collections |= self.collections.has_collections();
        let entry = LogEntry {
            version: VERSION,
            state: self.state.clone(),
            pieces: Vec::new(),
            changes: Vec::new(),
            has_base: self.base.is_some(),
        };
        self.buffer.clear();
        self.upload(&entry, tail, reporter)
    }

    /// Uploads `extent`, a range of a segment file, in as many objects as it needs, and returns its
    /// size. The first object also has the `changes` of the collections. Without an extent, one
    /// object without journal data is uploaded.
    fn upload_extent(
        &mut self,
        extent: Option<&Extent<OsFile>>,
        mut changes: Vec<String>,
        mut next_state: State,
        tail: &mut Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<u64, Error> {
        let range = extent.map_or(0..0, |extent| extent.range.clone());
        let mut start = range.start;
        loop {
            let end = range.end.min(start + DATA_BYTES_MAX as u64);
            let is_last_object = end == range.end;
            let pieces = self.fill_buffer(tail, extent, start..end)?;
            if let Some(extent) = extent {
                reporter.history.counter.scan(extent, start, &self.buffer);
            }
            // Only the last object of a round carries the new state.
            if is_last_object {
                tail.advance(next_state.mark.clone());
                next_state.history = Some(reporter.history.advance(&next_state.mark));
                // If batches remain, the backup is complete only up to the time of the next one.
                if self.is_behind {
                    let seconds = tail.next_batch_seconds().ok().flatten().unwrap_or_default();
                    next_state.time_ms = (u64::from(seconds) * 1000).max(self.state.time_ms);
                }
                self.state = next_state.clone();
            }
            let entry = LogEntry {
                version: VERSION,
                state: self.state.clone(),
                pieces,
                changes: std::mem::take(&mut changes),
                has_base: self.base.is_some(),
            };
            self.upload(&entry, tail, reporter)?;
            if is_last_object {
                break;
            }
            start = end;
        }
        Ok(range.end - range.start)
    }

    /// Returns the changes of the collections since the last round.
    fn collection_changes(&mut self) -> Result<Vec<String>, Error> {
        let changes = RefCell::new(Vec::new());
        self.collections.round(&|frame| {
            if let FrameKind::Change(change) = FrameKind::classify(&frame)? {
                changes.borrow_mut().push(change);
            }
            Ok(())
        })?;
        Ok(changes.into_inner())
    }

    /// Sets the start of the lag to the time of the first batch that the store lacks. A batch
    /// records only whole seconds, but it cannot be older than the last state.
    fn record_lag_start(
        &self,
        tail: &mut Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<(), Error> {
        let now_ms = system_ms();
        let earliest_ms = self.state.time_ms.max(reporter.caught_up_at_ms);
        let written_ms = |seconds| earliest_ms.max(u64::from(seconds) * 1000);
        reporter.log_behind_since_ms = Some(tail.next_batch_seconds()?.map_or(now_ms, written_ms));
        reporter.update_status();
        Ok(())
    }

    /// Replaces the buffer's contents with a range of the extent, if there is one.
    fn fill_buffer(
        &mut self,
        tail: &mut Tail<'_>,
        extent: Option<&Extent<OsFile>>,
        range: std::ops::Range<u64>,
    ) -> Result<Vec<Piece>, Error> {
        self.buffer.clear();
        let Some(extent) = extent else {
            return Ok(Vec::new());
        };
        let piece = super::base::piece_from_extent(extent, &range);
        debug_assert!(
            piece.bytes <= DATA_BYTES_MAX as u64,
            "a piece fits into one object"
        );
        self.buffer
            .reserve_exact(usize::try_from(piece.bytes).unwrap_or(0) + TRAILER_RESERVE_BYTES);
        tail.read(extent, range, &mut self.buffer)?;
        Ok(vec![piece])
    }

    /// Appends `entry` to the buffer, and uploads it as the next object.
    fn upload(
        &mut self,
        entry: &LogEntry,
        tail: &Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<(), Error> {
        debug_assert_eq!(
            self.id, reporter.identity.id,
            "the ID changes only while connecting"
        );
        debug_assert!(
            reporter.identity.contains_run(self.run),
            "a run is recorded before it writes an object"
        );
        debug_assert!(
            self.checked_position <= self.position,
            "the log only moves forward"
        );

        let name = LogName {
            generation: self.position.generation,
            number: self.position.number,
            time_ms: entry.state.time_ms,
            run: self.run,
        };
        let key = name.key(&self.id);
        let json = serde_json::to_vec(entry)?;
        let length = u32::try_from(json.len()).map_err(std::io::Error::other)?;
        self.buffer.extend_from_slice(&json);
        self.buffer.extend_from_slice(&length.to_be_bytes());
        let effort = self.effort(tail);
        self.uploader.archive.seal(&key, &mut self.buffer, effort)?;
        reporter
            .identity
            .record_begun(self.position.next(), None, entry.state.mark.last_batch);
        let bytes = self.put_with_retries(&key, tail, reporter)?;

        self.uploader
            .monitor
            .update(|status| status.uploaded_bytes += bytes);
        self.uploader.monitor.inventory.lock().add_log(name, bytes);
        self.last_object = Some(name);
        self.written_at = Instant::now();
        self.position.number += 1;
        reporter.clear_log_error();
        Ok(())
    }

    /// Writes the buffer to the store. A failed request is repeated until the server stops or the
    /// log cannot continue. Returns the stored size.
    fn put_with_retries(
        &mut self,
        key: &str,
        tail: &Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<u64, Error> {
        let archive = self.uploader.archive;
        let mut upload = PartedUpload::new(key, self.speed.parts_for(archive, self.buffer.len()));
        let mut attempts = Attempts::new(self.uploader);
        loop {
            let result = self
                .check_store(reporter)
                .and_then(|()| upload.attempt(archive, &self.buffer, &mut self.speed));
            let error = match result {
                Ok(_) | Err(Error::CannotResume) => return result,
                Err(error) => error,
            };
            reporter.record_log_error(&error);
            tail.set_retained_bytes_max(self.uploader.log_pin_bytes_max());
            attempts.wait_after(error)?;
        }
    }

    /// Fails with [`Error::CannotResume`] if the store has lost objects, or if a snapshot of this
    /// data directory runs elsewhere and has continued the log.
    fn check_store(&mut self, reporter: &Reporter<'_>) -> Result<(), Error> {
        let idle_time = self.written_at.max(self.checked_at).elapsed();
        let pause = CHECK_AFTER_PAUSE.max(self.interval() * CHECK_AFTER_PAUSE_INTERVALS);
        let period = CHECK_EVERY.max(self.interval() * CHECK_EVERY_INTERVALS);
        if idle_time < pause && self.checked_at.elapsed() < period {
            return Ok(());
        }
        let archive = self.uploader.archive;
        let mut has_other_writer = false;
        // A generation without objects has no last object that could be missing.
        let mut has_last_object = self.last_object.is_none() && self.position.number == 0;
        let from = match self.last_object {
            Some(last_object) => self.checked_position.min(last_object.position()),
            None => self.checked_position,
        };
        archive.for_each_log(&self.id, from, &mut |log, _| {
            has_last_object |= Some(log) == self.last_object;
            has_other_writer |= !reporter.identity.contains_run(log.run);
            true
        })?;
        if has_other_writer || !has_last_object {
            return Err(Error::CannotResume);
        }

        self.checked_position = self.position;
        self.checked_at = Instant::now();
        Ok(())
    }
}
