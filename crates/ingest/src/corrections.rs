//! Runs the corrections of a collection, which delete documents or series, or rebuild series (ADR
//! 0053).
//!
//! ```text
//! stored in the sink → applied in steps → applied by a majority → recorded in the journal → done
//! ```
//!
//! Invariant: until a majority has applied a correction, the collection's writer stores and deletes
//! nothing else. New messages wait in the backlog.

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_core::{BacklogView, Shard};
use menzil_documents::Error;
use menzil_documents::series::Series;
use menzil_documents::series::correction::{Action, Correction, CorrectionId, Run};
use menzil_documents::sink::Cursor;
use menzil_model::CollectionName;
use menzil_node::driver::shard_driver::ShardDriver;

use crate::Ingest;
use crate::feeder::Feeder;
use crate::series::budget::has_room_for_rebuild;
use crate::writer::{Target, Writer};

/// How long a correction runs before other collections get a turn.
const TURN_TIME_MAX: Duration = Duration::from_millis(100);

/// A collection's last correction.
pub struct CorrectionStatus {
    /// The correction, with what it has done so far.
    pub run: Run,
    /// Whether it is durable, and queries show its result.
    pub is_done: bool,
}

/// The part of a collection's writer that applies corrections.
#[derive(Default)]
pub(crate) struct Corrector {
    last: Option<Run>,
    /// Whether `last` is known to be the stored correction.
    is_open: bool,
    /// The last correction that a majority has applied.
    confirmed: CorrectionId,
    /// The growth of a SQLite file by the last correction, if this writer has applied all of it.
    growth_bytes: Option<i64>,
}

impl Corrector {
    /// Reads the stored correction.
    pub(crate) fn open(&mut self, target: &Target<'_>) -> Result<(), Error> {
        self.last = target.series()?.open_correction()?;
        self.is_open = true;
        self.publish(target);
        Ok(())
    }

    pub(crate) fn last(&self) -> Option<&Correction> {
        self.last.as_ref().map(|run| &run.correction)
    }

    pub(crate) fn id(&self) -> CorrectionId {
        self.last().map_or_default(|correction| correction.id)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.last.as_ref().is_some_and(Run::is_running)
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed == self.id()
    }

    /// Continues the correction on this node for one turn.
    pub(crate) fn advance(&mut self, target: &Target<'_>) -> Result<(), Error> {
        let series = target.series()?;
        self.last = target.measure_growth(self.growth_bytes.as_mut(), || take_turn(series))?;
        self.publish(target);
        Ok(())
    }

    /// Returns whether a majority has applied the last correction, after a short wait.
    pub(crate) fn confirm(&mut self, target: &Target<'_>, cursor: Cursor, counted_id: u64) -> bool {
        // A later document proves that an earlier leader has confirmed the correction.
        if !self.is_confirmed()
            && let (Some(leader), Some(correction)) = (target.leader, self.last())
            && cursor.last_id <= correction.position.last_id()
            && !leader.wait_until_corrected(target.backlog, correction, counted_id)
        {
            return false;
        }
        self.confirmed = self.id();
        true
    }

    fn publish(&self, target: &Target<'_>) {
        if let Some(leader) = target.leader {
            leader.set_correction(target.backlog, self.last.as_ref());
        }
    }
}

impl Writer {
    /// Whether the last correction is a rebuild that still has documents to count.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.corrector.last().is_some_and(|last| {
            matches!(last.action, Action::Rebuild(_)) && self.counted_id() < last.position.last_id()
        })
    }

    /// Returns the space that a running rebuild has freed by deleting complete series. It has no
    /// limit if the rebuild began before a restart or on another node.
    pub(crate) fn freed_bytes(&self) -> u64 {
        let was_counted =
            |last: &Correction| last.position.counted_id() >= Some(last.position.last_id());
        if !self.is_rebuilding() || !self.corrector.last().is_some_and(was_counted) {
            return 0;
        }
        match self.corrector.growth_bytes {
            Some(bytes) => bytes.min(0).unsigned_abs(),
            None => u64::MAX,
        }
    }
}

impl Ingest {
    /// Begins a correction, which then continues by itself. Blocks the thread.
    #[doc(hidden)]
    pub fn begin_correction(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        action: Action,
    ) -> Result<CorrectionId, Error> {
        let sink = self.sink(shard)?;
        let series = Series::new(sink.database()?, name);
        let (feeder, backlog) = self.feeder_and_backlog(shard, name)?;
        // Holding this lock keeps the collection at its position.
        let mut writers = feeder.writers.lock();
        let writer = writers.get_mut(&backlog.id).ok_or_else(not_open)?;
        self.check_writer(writer, name, &action)?;

        let previous = writer.corrector.id();
        let leadership = shard.commit_progress.leadership();
        let correction = Correction {
            id: CorrectionId {
                number: previous.number + 1,
                term: leadership.map_or(0, |leadership| leadership.term),
            },
            previous,
            position: series.progress()?,
            action,
        };
        correction.check()?;
        // Series that are already behind lose nothing, and new rules may make them smaller.
        let is_counted = correction.position.counted_id() >= Some(correction.position.last_id());
        if matches!(correction.action, Action::Rebuild(_))
            && is_counted
            && !has_room_for_rebuild(self, feeder.leader.as_deref(), &shard.name)
        {
            return Err(Error::Unavailable(
                "the disk is nearly full, so a rebuild would pause the series: \
                 add disk space, or delete readings or series first"
                    .to_owned(),
            ));
        }
        if let Some(leader) = &feeder.leader {
            leader.wait_for_position(&backlog, &correction.position)?;
        }

        // The writer reads the correction from the sink, also if storing it reports an error.
        writer.corrector.is_open = false;
        writer.corrector.growth_bytes = self.store.is_sqlite().then_some(0);
        writer.invalidate_cursor();
        let id = correction.id;
        series.store_correction(&Run::new(correction))?;
        feeder.wake();
        Ok(id)
    }

    /// Fails if another correction prevents this action now. Blocks the thread.
    #[doc(hidden)]
    pub fn check_correction(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
        action: &Action,
    ) -> Result<(), Error> {
        let (feeder, backlog) = self.feeder_and_backlog(shard, name)?;
        let writers = feeder.writers.lock();
        self.check_writer(writers.get(&backlog.id).ok_or_else(not_open)?, name, action)
    }

    fn check_writer(
        &self,
        writer: &Writer,
        name: &CollectionName,
        action: &Action,
    ) -> Result<(), Error> {
        if !writer.corrector.is_open {
            return Err(not_open());
        }
        // The rest of a rebuild would bring deleted series back.
        let awaits_rebuild = matches!(action, Action::DeleteSeries(_))
            && writer
                .corrector
                .last()
                .is_some_and(|last| writer.is_counting(last.position.last_id()));
        if awaits_rebuild || !writer.is_correction_durable(self) {
            return Err(Error::Unavailable(format!(
                "another correction of collection {name} is running: try again later"
            )));
        }
        Ok(())
    }

    /// Returns a collection's last correction, if it has had one. Blocks the thread.
    #[doc(hidden)]
    pub fn correction(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
    ) -> Result<Option<CorrectionStatus>, Error> {
        let (feeder, backlog) = self.feeder_and_backlog(shard, name)?;
        let writers = feeder.writers.lock();
        let writer = writers
            .get(&backlog.id)
            .filter(|writer| writer.corrector.is_open)
            .ok_or_else(not_open)?;
        let Some(run) = writer.corrector.last.clone() else {
            return Ok(None);
        };
        let is_done = writer.is_correction_durable(self) && !writer.is_rebuilding();
        if !is_done && let Some(Err(reason)) = feeder.status(backlog.id) {
            return Err(Error::Unavailable(format!(
                "the correction is waiting: {reason}"
            )));
        }
        Ok(Some(CorrectionStatus { run, is_done }))
    }

    /// Returns the ID of a collection's last correction, whether or not it can continue.
    pub fn last_correction_id(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
    ) -> Result<Option<CorrectionId>, Error> {
        let (feeder, backlog) = self.feeder_and_backlog(shard, name)?;
        let writers = feeder.writers.lock();
        let writer = writers.get(&backlog.id).ok_or_else(not_open)?;
        Ok(writer.corrector.last.as_ref().map(|run| run.correction.id))
    }

    fn feeder_and_backlog(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
    ) -> Result<(Arc<Feeder>, BacklogView), Error> {
        let mut backlogs = shard.inspect(Shard::backlogs).into_iter();
        let backlog = backlogs
            .find(|backlog| backlog.collection == *name)
            .ok_or_else(|| {
                Error::Invalid(format!(
                    "collection {name} has never had an ingest rule on this server: add one first"
                ))
            })?;
        Ok((self.feeder(shard).ok_or_else(not_open)?, backlog))
    }
}

/// Takes steps of the stored correction for about [`TURN_TIME_MAX`] at most.
pub(crate) fn take_turn(series: Series<'_>) -> Result<Option<Run>, Error> {
    let began = Instant::now();
    loop {
        let run = series.continue_correction()?;
        if !run.as_ref().is_some_and(Run::is_running) || began.elapsed() >= TURN_TIME_MAX {
            return Ok(run);
        }
    }
}

fn not_open() -> Error {
    Error::Unavailable("the collection is being opened: try again".to_owned())
}
