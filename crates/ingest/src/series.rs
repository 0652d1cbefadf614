//! Keeps the series of one collection in step with its documents and its rules.
//!
//! Invariant: while series are on, retention deletes no document that they have yet to count. In a
//! cluster, the series of a majority must have counted it.

use std::time::{Duration, Instant};

use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::series::{Resolution, Series, Settings, Skipped, State};
use menzil_documents::sink::{Cursor, Retention};
use menzil_node::metadata::ingest_rules::supports_readings;

use crate::writer::Target;

/// How long a collection counts stored documents before the others have their turn.
const FILL_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct SeriesWriter {
    /// `None` if the collection has never had series.
    state: Option<State>,
    /// `None` while new documents are not counted.
    settings: Option<Settings>,
    /// The retention that was last applied.
    starts: [i64; 3],
}

impl SeriesWriter {
    pub(crate) fn open(target: &Target<'_>) -> Result<Self, Error> {
        let state = target.series()?.open()?;
        if state.as_ref().is_some_and(State::is_rebuilding) {
            target.warn(
                "rollups of the collection are lost; those whose documents remain are made again",
            );
        }
        Ok(Self {
            starts: state.as_ref().map_or([0; 3], State::starts),
            state,
            settings: None,
        })
    }

    pub(crate) fn counted_id(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.counted_id)
    }

    /// Turns the series on or off, as the rules say.
    pub(crate) fn configure(&mut self, target: &Target<'_>) -> Result<(), Error> {
        let is_supported = |_: &Settings| supports_readings(&target.ingest.node.catalog.read());
        let settings = target.rules.series_settings().filter(is_supported);
        if let Some(new) = settings.as_ref().filter(|_| settings != self.settings) {
            self.state = Some(target.series()?.configure(new)?);
            target.send();
        }
        self.settings = settings;
        Ok(())
    }

    /// Whether documents up to the cursor are still to be counted.
    pub(crate) fn is_filling(&self, cursor: Cursor) -> bool {
        self.settings.is_some() && self.counted_id() < cursor.last_id
    }

    /// Counts stored documents for a while.
    pub(crate) fn fill(&mut self, target: &Target<'_>, cursor: Cursor) -> Result<(), Error> {
        let began = Instant::now();
        while self.is_filling(cursor) && began.elapsed() < FILL_TIME {
            self.note(target, target.series()?.fill(cursor.last_id)?);
            target.send();
        }
        Ok(())
    }

    pub(crate) fn append(
        &mut self,
        target: &Target<'_>,
        rows: &[Row],
        (from, to): (Cursor, Cursor),
    ) -> Result<(), Error> {
        if self.settings.is_none() {
            return target
                .sink
                .append(&target.backlog.collection, rows, from, to);
        }
        self.note(target, target.series()?.append(rows, from, to)?);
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
        let id_max = self.deletable_id(target);
        if retention != Retention::default() {
            deleted += series.trim_documents(retention, id_max)?;
        }
        let starts = Self::starts(target);
        let is_change = self.state.is_some() && starts != self.starts;
        if is_change || self.state.is_some() && starts != [0; 3] {
            deleted += series.trim(starts)?;
            self.starts = starts;
        }
        if deleted > 0 || is_change {
            target.send();
        }
        Ok(deleted > 0)
    }

    /// The highest id that retention may delete.
    fn deletable_id(&self, target: &Target<'_>) -> u64 {
        let own = self.counted_id();
        match target.leader.map_or(own, |leader| {
            leader.counted_by_majority(target.backlog, own)
        }) {
            // While the last counted document remains, the other copies see that they miss none.
            majority if majority < own => majority.saturating_sub(1),
            _ if target.rules.has_series() => own,
            _ => u64::MAX,
        }
    }

    /// For each resolution, the start of the earliest period that is kept.
    fn starts(target: &Target<'_>) -> [i64; 3] {
        let rules = || target.rules.iter();
        let mut ages = [
            rules().find_map(|rule| rule.quarter_hour_max_age_seconds),
            rules().find_map(|rule| rule.hour_max_age_seconds),
            rules().find_map(|rule| rule.day_max_age_seconds),
        ]
        .into_iter();
        Resolution::ALL.map(|resolution| {
            ages.next().flatten().map_or(0, |seconds| {
                resolution.start(target.time_before(seconds).cast_signed())
            })
        })
    }

    fn note(&mut self, target: &Target<'_>, (state, skipped): (State, Skipped)) {
        self.state = Some(state);
        target.with_flaws(|flaws| flaws.add_skipped(&skipped));
    }
}

impl Target<'_> {
    fn series(&self) -> Result<Series<'_>, Error> {
        Ok(Series::new(self.sink.database()?, &self.backlog.collection))
    }
}
