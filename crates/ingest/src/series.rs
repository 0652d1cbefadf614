//! Keeps the time series of one collection consistent with its documents and its ingest rules.
//!
//! The series consist of *rollups*, which summarize numeric fields at three *resolutions*: by
//! quarter hour, hour and day. *Counting* a document adds its numbers to the rollups. A *backfill*
//! counts the documents that are already stored. A [`Target`] is the collection with its database
//! and rules.
//!
//! Invariant: while series are on, retention deletes no document that they have yet to count. In a
//! cluster, the series of a majority must have counted it.

use std::time::{Duration, Instant};

use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::series::{Series, Settings, SkippedReadings, State};
use menzil_documents::sink::{Cursor, Retention};
use menzil_node::metadata::ingest_rules::supports_sensor_readings;

use crate::writer::Target;

/// How long one call counts stored documents, so that other collections are not delayed.
const BACKFILL_TIME_MAX: Duration = Duration::from_millis(500);

/// The value of [`SeriesWriter::cutoffs`] while no rollup expires.
const KEEP_ALL: [i64; 3] = [0; 3];

#[derive(Default)]
pub(crate) struct SeriesWriter {
    /// The stored state of the series, or `None` if the collection has never had any.
    state: Option<State>,
    /// The settings in effect, or `None` while series are off.
    settings: Option<Settings>,
    /// For each resolution, the start of the earliest period that the last trim kept.
    cutoffs: [i64; 3],
}

impl SeriesWriter {
    pub(crate) fn open(target: &Target<'_>) -> Result<Self, Error> {
        let state = target.series()?.open()?;
        if state.as_ref().is_some_and(State::is_rebuilding) {
            target.warn(
                "rollups of the collection are lost; those whose documents remain are made again",
            );
        }
        let cutoffs = state.as_ref().map_or(KEEP_ALL, State::retention_cutoffs);
        if cutoffs != KEEP_ALL {
            // The previous writer may have stopped between counting late readings and deleting
            // their expired rollups. Those must not survive a change of the rules.
            target.series()?.trim_rollups(cutoffs)?;
        }
        Ok(Self {
            cutoffs,
            state,
            settings: None,
        })
    }

    /// Returns the id of the last document that has been counted, or 0.
    pub(crate) fn counted_id(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.counted_id)
    }

    /// Turns the series on or off, as the rules say.
    pub(crate) fn configure(&mut self, target: &Target<'_>) -> Result<(), Error> {
        let mut settings = target.rules.series_settings();
        // Series stay off until the feature level supports them.
        if settings.is_some() && !supports_sensor_readings(&target.ingest.node.catalog.read()) {
            settings = None;
        }
        if settings != self.settings
            && let Some(new) = &settings
        {
            self.state = Some(target.series()?.configure(new)?);
            target.start_replication();
        }
        self.settings = settings;
        Ok(())
    }

    /// Whether documents up to the cursor are still to be counted.
    pub(crate) fn is_backfilling(&self, cursor: Cursor) -> bool {
        self.settings.is_some() && self.counted_id() < cursor.last_id
    }

    /// Counts stored documents for about [`BACKFILL_TIME_MAX`] at most.
    pub(crate) fn backfill(&mut self, target: &Target<'_>, cursor: Cursor) -> Result<(), Error> {
        let began = Instant::now();
        while self.is_backfilling(cursor) && began.elapsed() < BACKFILL_TIME_MAX {
            let (state, skipped) = target.series()?.backfill(cursor.last_id)?;
            self.record_progress(target, state, &skipped);
            target.start_replication();
        }
        Ok(())
    }

    /// Stores rows and moves the collection's cursor. If series are on, the rows are also counted.
    pub(crate) fn append(
        &mut self,
        target: &Target<'_>,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error> {
        if self.settings.is_none() {
            return target
                .sink
                .append(&target.backlog.collection, rows, from, to);
        }
        let (state, skipped) = target.series()?.append(rows, from, to)?;
        self.record_progress(target, state, &skipped);
        Ok(())
    }

    /// Deletes a bounded number of expired documents and rollups. Returns whether it deleted any.
    pub(crate) fn trim(
        &mut self,
        target: &Target<'_>,
        retention: Retention,
    ) -> Result<bool, Error> {
        let series = target.series()?;
        let mut deleted = 0;
        let id_max = self.deletable_id_max(target);
        if retention != Retention::default() {
            deleted += series.trim_documents(retention, id_max)?;
        }

        let cutoffs = target.rules.rollup_cutoffs(target.now_ms());
        let have_cutoffs_changed = self.state.is_some() && cutoffs != self.cutoffs;
        let can_expire = self.state.is_some() && cutoffs != KEEP_ALL;
        if have_cutoffs_changed || can_expire {
            deleted += series.trim_rollups(cutoffs)?;
            self.cutoffs = cutoffs;
        }
        if deleted > 0 || have_cutoffs_changed {
            target.start_replication();
        }
        Ok(deleted > 0)
    }

    /// The highest id that retention may delete.
    fn deletable_id_max(&self, target: &Target<'_>) -> u64 {
        let local_id = self.counted_id();
        let majority_id = match target.leader {
            Some(leader) => leader.majority_counted_id(target.backlog, local_id),
            None => local_id,
        };
        if majority_id < local_id {
            // Keep the last document that the majority has counted. Its presence shows the other
            // members that no later document has been deleted.
            majority_id.saturating_sub(1)
        } else if target.rules.has_series() {
            local_id
        } else {
            u64::MAX
        }
    }

    fn record_progress(&mut self, target: &Target<'_>, state: State, skipped: &SkippedReadings) {
        self.state = Some(state);
        target.with_flaws(|flaws| flaws.add_skipped(skipped));
    }
}

impl Target<'_> {
    pub(crate) fn series(&self) -> Result<Series<'_>, Error> {
        Ok(Series::new(self.sink.database()?, &self.backlog.collection))
    }
}
