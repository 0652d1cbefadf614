//! Uploads the journal's new batches as numbered objects: one a second, or more under load.
//!
//! Invariant: an object is repeated with the same key and bytes until the store has it, and only
//! then is the next one begun.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::host;
use menzil_ingest::backup::Sender;
use menzil_ingest::backup::parts::Part;
use menzil_journal::OsFile;
use menzil_journal::backup::Extent;

use super::jobs::Jobs;
use super::observe::Observed;
use super::reporter::Reporter;
use super::{LOG_BYTES_MAX, Tail, Uploader};
use crate::builder::SPARE_BYTES;
use crate::error::Error;
use crate::format::{DATA_BYTES_MAX, LogEntry, Piece, State, VERSION};
use crate::names::{BaseName, LogName};

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// A round begins early at this size, so that it usually fits into one object.
const ROUND_BYTES: u64 = 5 << 20;
/// The store is checked before an upload that follows a pause, and at least this often.
const CHECK_AFTER_PAUSE: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_secs(30);
const OBSERVATIONS_MAX: usize = 16;

pub(super) struct Log<'a> {
    uploader: &'a Uploader<'a>,
    pub(super) id: String,
    pub(super) run: u64,
    /// The generation and number of the next object.
    pub(super) place: (u64, u64),
    /// That of the last object.
    pub(super) state: State,
    last: Option<LogName>,
    collections: Sender<'a>,
    buffer: Vec<u8>,
    /// When the last round that uploaded something began, and when the last of any kind did.
    uploaded_at: Option<Instant>,
    polled_at: Option<Instant>,
    /// Whether the last round ended before the end of the journal.
    is_behind: bool,
    /// The store was last checked up to this place.
    checked: ((u64, u64), Instant),
    written_at: Instant,
    /// The newest base, and when it was last seen in the store.
    base: (Option<BaseName>, Instant),
    /// Of the last rounds, oldest first. A slow disk reaches them only later.
    observations: VecDeque<Observed>,
}

impl<'a> Log<'a> {
    pub(super) fn new(
        uploader: &'a Uploader<'a>,
        id: String,
        run: u64,
        place: (u64, u64),
        last: Option<LogName>,
        state: State,
    ) -> Self {
        Self {
            uploader,
            id,
            run,
            place,
            state,
            last,
            collections: Sender::follow(uploader.ingest),
            buffer: Vec::new(),
            uploaded_at: None,
            polled_at: None,
            is_behind: false,
            checked: (place, Instant::now()),
            written_at: Instant::now(),
            base: (None, Instant::now()),
            observations: VecDeque::new(),
        }
    }

    /// Whether new batches should be uploaded now.
    pub(super) fn is_due(&self, tail: &Tail<'_>) -> bool {
        let bytes = tail.bytes_behind();
        bytes >= ROUND_BYTES || bytes > 0 && (self.is_behind || is_past(self.uploaded_at))
    }

    /// Makes one round if it is due, or `is_urgent`. Returns whether the store has everything.
    pub(super) fn advance(
        &mut self,
        tail: &mut Tail<'_>,
        reporter: &mut Reporter<'_>,
        jobs: &mut Jobs,
        is_urgent: bool,
    ) -> Result<bool, Error> {
        tail.limit(self.uploader.room().min(LOG_BYTES_MAX));
        let is_poll_due = is_past(self.polled_at) && is_past(self.uploaded_at);
        if is_urgent || is_poll_due || self.is_due(tail) {
            self.polled_at = Some(Instant::now());
            self.base.0 = jobs.newest_base();
            let before = self.place;
            let bytes = self.round(tail, reporter)?;
            if self.place != before {
                self.uploaded_at = self.polled_at;
                jobs.count(self.uploader, self.place.1, bytes);
            }
        }
        let time_ms = system_ms();
        if tail.bytes_behind() == 0 {
            reporter.reach(tail.mark().batch, time_ms);
            return Ok(true);
        }
        if reporter.log_behind_ms.is_none() {
            self.note_lag(tail, reporter)?;
        }
        // Other nodes may keep a follower's journal growing while it stops.
        Ok(is_urgent && !self.is_behind)
    }

    /// Uploads the new batches of one segment, with whatever else has changed. Returns their size.
    fn round(&mut self, tail: &mut Tail<'_>, reporter: &mut Reporter<'_>) -> Result<u64, Error> {
        let changes = RefCell::new(Vec::new());
        self.collections.round(&|frame| {
            if let Part::Change(change) = Part::of(&frame)? {
                changes.borrow_mut().push(change);
            }
            Ok(())
        })?;
        let mut changes = changes.into_inner();
        let observed = Observed::take(self.uploader.node);
        let time_ms = system_ms();
        let last = self.uploader.node.journal.last_batch();
        let step = tail.next_step()?;
        let mark = step
            .as_ref()
            .map_or_else(|| tail.mark(), |step| &step.mark)
            .clone();
        self.is_behind = mark.batch < last;
        self.observations.extend(observed);
        let cluster = Observed::latest_at(&self.observations, &mark, self.state.cluster.as_ref());
        if self.observations.len() > OBSERVATIONS_MAX {
            self.observations.pop_front();
        }
        if step.is_none() && changes.is_empty() && cluster == self.state.cluster {
            return Ok(0);
        }
        self.note_lag(tail, reporter)?;
        let mut next = State {
            time_ms,
            mark,
            node: host::node_name().to_owned(),
            has_collections: self.collections.has_collections(),
            cluster,
            ..self.state.clone()
        };
        let extent = step.map(|step| step.extent);
        let range = extent.as_ref().map_or(0..0, |extent| extent.range.clone());
        let mut start = range.start;
        loop {
            let end = range.end.min(start + DATA_BYTES_MAX as u64);
            let pieces = self.read(tail, extent.as_ref(), start..end)?;
            if end == range.end {
                tail.pass(next.mark.clone());
                if self.is_behind {
                    let seconds = tail.next_seconds().ok().flatten().unwrap_or_default();
                    next.time_ms = (u64::from(seconds) * 1000).max(self.state.time_ms);
                }
                self.state = next.clone();
            }
            let entry = LogEntry {
                version: VERSION,
                state: self.state.clone(),
                pieces,
                changes: std::mem::take(&mut changes),
                has_base: self.base.0.is_some(),
            };
            self.upload(&entry, tail, reporter)?;
            if end == range.end {
                break;
            }
            start = end;
        }
        reporter.log_behind_ms = Some(self.state.time_ms);
        reporter.publish();
        Ok(range.end - range.start)
    }

    /// Sets the lag to the time of the first batch that the store lacks. A batch has only seconds,
    /// but is later than the last state.
    fn note_lag(&self, tail: &mut Tail<'_>, reporter: &mut Reporter<'_>) -> Result<(), Error> {
        let now_ms = system_ms();
        let earliest_ms = self.state.time_ms.max(reporter.reached_ms);
        let written_ms = |seconds| earliest_ms.max(u64::from(seconds) * 1000);
        reporter.log_behind_ms = Some(tail.next_seconds()?.map_or(now_ms, written_ms));
        reporter.publish();
        Ok(())
    }

    fn read(
        &mut self,
        tail: &mut Tail<'_>,
        extent: Option<&Extent<OsFile>>,
        range: std::ops::Range<u64>,
    ) -> Result<Vec<Piece>, Error> {
        self.buffer.clear();
        let Some(extent) = extent else {
            return Ok(Vec::new());
        };
        let piece = super::base::piece_of(extent, &range);
        self.buffer
            .reserve_exact(usize::try_from(piece.bytes).unwrap_or(0) + SPARE_BYTES);
        tail.read(extent, range, &mut self.buffer)?;
        Ok(vec![piece])
    }

    fn upload(
        &mut self,
        entry: &LogEntry,
        tail: &Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> Result<(), Error> {
        let name = LogName {
            generation: self.place.0,
            number: self.place.1,
            time_ms: entry.state.time_ms,
            run: self.run,
        };
        let key = name.key(&self.id);
        let json = serde_json::to_vec(entry)?;
        let length = u32::try_from(json.len()).map_err(std::io::Error::other)?;
        self.buffer.extend_from_slice(&json);
        self.buffer.extend_from_slice(&length.to_be_bytes());
        let archive = self.uploader.archive;
        archive.envelope.seal(&key, &mut self.buffer)?;
        for failures in 0.. {
            let is_last = self.uploader.is_finishing();
            match self
                .check(reporter)
                .and_then(|()| archive.put_sealed(&key, &self.buffer))
            {
                Ok(()) => break,
                Err(error) if is_last || matches!(error, Error::Overtaken) => return Err(error),
                Err(error) => reporter.fail(&error),
            }
            tail.limit(self.uploader.room().min(LOG_BYTES_MAX));
            self.uploader.pause(failures);
        }
        let bytes = self.buffer.len() as u64;
        self.uploader
            .monitor
            .update(|status| status.uploaded_bytes += bytes);
        self.last = Some(name);
        self.written_at = Instant::now();
        self.place.1 += 1;
        reporter.recover();
        Ok(())
    }

    /// Fails with [`Error::Overtaken`] if the store has lost objects, or if a snapshot of this data
    /// directory runs elsewhere and has continued the log.
    fn check(&mut self, reporter: &Reporter<'_>) -> Result<(), Error> {
        if let (Some(base), seen_at) = self.base
            && seen_at.elapsed() >= CHECK_EVERY
        {
            let before = BaseName { time_ms: 0, ..base };
            if !self
                .uploader
                .archive
                .bases(&self.id, Some(&before))?
                .contains(&base)
            {
                return Err(Error::Overtaken);
            }
            self.base.1 = Instant::now();
        }
        let (from, at) = self.checked;
        let paused = self.written_at.max(at).elapsed();
        if paused < CHECK_AFTER_PAUSE && at.elapsed() < CHECK_EVERY {
            return Ok(());
        }
        let archive = self.uploader.archive;
        let mut is_shared = false;
        let mut has_last = self.last.is_none() && self.place.1 == 0;
        let from = self.last.map_or(from, |last| from.min(last.place()));
        archive.logs(&self.id, from, &mut |log, _| {
            has_last |= Some(log) == self.last;
            is_shared |= !reporter.identity.has_run(log.run);
            true
        })?;
        if is_shared || !has_last {
            return Err(Error::Overtaken);
        }
        self.checked = (self.place, Instant::now());
        Ok(())
    }
}

fn is_past(round: Option<Instant>) -> bool {
    round.is_none_or(|at| at.elapsed() >= ROUND_EVERY)
}
