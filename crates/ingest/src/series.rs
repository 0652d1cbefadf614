//! Keeps the time series of one collection consistent with its documents and its ingest rules.
//!
//! The series consist of *rollups*, which summarize numeric fields at three *resolutions*: by
//! quarter hour, hour and day. *Counting* a document adds its numbers to the rollups. A *backfill*
//! counts the documents that are already stored. A [`Target`] is the collection with its database
//! and rules.
//!
//! Invariant: while series are on, retention deletes no document that they have yet to count. In a
//! cluster, the series of a majority must have counted it.

pub(crate) mod budget;

use std::borrow::Cow;
use std::time::{Duration, Instant};

use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::series::{Clocks, Repeats, Series, Settings, SkippedReadings, State};
use menzil_documents::sink::{Cursor, Retention};
use menzil_node::metadata::ingest_rules::supports_sensor_readings;

use self::budget::DiskBudget;
use crate::alerts::writer::AlertWriter;
use crate::writer::Target;

/// How long one call counts stored documents, so that other collections are not delayed.
const BACKFILL_TIME_MAX: Duration = Duration::from_millis(500);

/// A collection with alerts counts a burst in *slices* of this many updates, and stores and evaluates
/// new readings between them.
const SLICE_UPDATES_MAX: usize = 10_000;

/// Large transactions cost less. They are used if a burst has more messages, or if the slices have
/// not caught up in this time.
const SLICED_MESSAGES_MAX: u64 = 16_384;
const SLICED_TIME_MAX: Duration = Duration::from_mins(1);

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
    budget: DiskBudget,
    /// Whether the backfill waits for disk space.
    is_paused: bool,
    clocks: Clocks,
    /// The space for the late readings that were left unmarked since the series last caught up.
    uncounted_late_bytes: u64,
    /// Since when the backfill counts the rest of a batch that was too much for one transaction.
    finishing_since: Option<Instant>,
    /// The documents that have been stored since then, including that batch.
    burst_documents: u64,
    /// The recent readings, once a rule that drops repeats has needed them.
    repeats: Option<Repeats>,
    alerts: AlertWriter,
}

impl SeriesWriter {
    pub(crate) fn open(target: &Target<'_>, previous: &Self) -> Result<Self, Error> {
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
            alerts: previous.alerts.reopened(),
            ..Self::default()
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
        if let Some(settings) = &mut settings
            && !menzil_node::metadata::ingest_rules::supports_device_options(
                &target.ingest.node.catalog.read(),
            )
        {
            settings.rules = None;
        }
        if settings != self.settings
            && let Some(new) = &settings
        {
            self.state = Some(target.series()?.configure(new)?);
            self.repeats = None;
            // The new rules may leave out the readings that did not fit.
            self.budget = DiskBudget::default();
            target.start_replication();
        }
        self.settings = settings;
        if self.state.is_some() {
            target.with_flaws(|flaws| {
                flaws.series_size.get_or_insert_default();
            });
        }
        Ok(())
    }

    /// Applies the alerts of the rules. Call it after [`Self::configure`].
    pub(crate) fn configure_alerts(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
    ) -> Result<(), Error> {
        let Some(state) = &self.state else {
            return Ok(());
        };
        let scopes = target.rules.alert_scopes(target.shard);
        self.alerts
            .configure(target, state, &target.rules.alerts(&scopes), cursor)
    }

    /// Evaluates the limits of alerts for uncounted documents, for about [`BACKFILL_TIME_MAX`] at most.
    pub(crate) fn check_alerts(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
    ) -> Result<(), Error> {
        let began = Instant::now();
        while self.is_backfilling(cursor)
            && !self.delays_batches(target, cursor)
            && self.alerts.needs_check(cursor)
            && began.elapsed() < BACKFILL_TIME_MAX
        {
            let state = target.series()?.check_alerts(cursor.last_id)?;
            self.record_progress(target, state, &SkippedReadings::default());
        }
        Ok(())
    }

    /// Starts and ends the silences of devices.
    pub(crate) fn review_alerts(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
    ) -> Result<(), Error> {
        if self.is_backfilling(cursor) && !self.delays_batches(target, cursor) {
            self.alerts.read_arrivals(target, cursor)?;
        }
        let is_counted = self.counted_id() >= cursor.last_id;
        self.alerts.review(target, cursor, is_counted)
    }

    /// Starts the silences that a message with this arrival time would hide once it is stored.
    pub(crate) fn review_alerts_before(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
        arrival: u64,
    ) -> Result<(), Error> {
        if let Some(tolerance) = target.rules.silence_tolerance_ms()
            && self
                .alerts
                .schedule_if_due(arrival.saturating_sub(tolerance).cast_signed())
        {
            self.review_alerts(target, cursor)?;
        }
        Ok(())
    }

    /// Whether documents up to the cursor are still to be counted.
    pub(crate) fn is_backfilling(&self, cursor: Cursor) -> bool {
        self.settings.is_some() && self.counted_id() < cursor.last_id
    }

    /// Whether a backfill can continue at once.
    pub(crate) fn can_backfill(&self, cursor: Cursor) -> bool {
        self.is_backfilling(cursor) && !self.is_paused
    }

    /// Whether new messages must wait in the backlog, because the series would never catch up with
    /// them otherwise.
    pub(crate) fn delays_batches(&self, target: &Target<'_>, cursor: Cursor) -> bool {
        self.finishing_since.is_some() && self.can_backfill(cursor) && !self.uses_slices(target)
    }

    fn uses_slices(&self, target: &Target<'_>) -> bool {
        target.has_alerts()
            && self.burst_documents.max(target.backlog.messages) <= SLICED_MESSAGES_MAX
            && self
                .finishing_since
                .is_none_or(|since| since.elapsed() < SLICED_TIME_MAX)
    }

    /// Counts stored documents for about [`BACKFILL_TIME_MAX`] at most, as far as the disk has space.
    /// Returns whether it counted any. `freed_bytes` is the space that a running rebuild has freed.
    pub(crate) fn backfill(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
        freed_bytes: u64,
    ) -> Result<bool, Error> {
        // Lost rollups had their space before.
        let are_lost = self.state.as_ref().is_some_and(State::is_rebuilding);
        self.budget
            .set_freed_bytes(if are_lost { u64::MAX } else { freed_bytes });
        let began = Instant::now();
        let is_slice = self.finishing_since.is_some() && self.uses_slices(target);
        let mut has_counted = false;
        while self.is_backfilling(cursor)
            && (!has_counted || (!is_slice && began.elapsed() < BACKFILL_TIME_MAX))
            && let Some(mut updates_max) = self.budget.for_backfill(target)
        {
            if is_slice {
                updates_max = updates_max.min(SLICE_UPDATES_MAX);
            }
            let series = target.series()?.with_updates_max(updates_max);
            let (state, skipped) = self
                .budget
                .track(target, || series.backfill(cursor.last_id))?;
            self.record_progress(target, state, &skipped);
            target.start_replication();
            has_counted = true;
        }
        self.is_paused = self.is_backfilling(cursor) && !has_counted;
        if !self.can_backfill(cursor) {
            self.finishing_since = None;
            self.burst_documents = 0;
        }
        target.with_flaws(|flaws| {
            flaws.are_series_paused = self.is_paused;
            let devices = self.state.iter().flat_map(State::scattered_devices);
            flaws.scattered_devices = match self.settings {
                Some(_) => devices.cloned().collect(),
                None => Vec::new(),
            };
        });
        Ok(has_counted)
    }

    /// Marks the documents whose late readings would take the space of the other devices. Once
    /// stored without the mark, they would have to be counted before any later document. Returns
    /// their ids, and the number of late documents that were admitted although space is short.
    fn mark_scattered(
        &mut self,
        target: &Target<'_>,
        rows: &mut Cow<'_, [Row]>,
        from: Cursor,
    ) -> (Vec<u64>, usize) {
        let Some(state) = &self.state else {
            return (Vec::new(), 0);
        };
        if !target.ingest.store.is_sqlite() {
            return (Vec::new(), 0);
        }
        if state.counted_id >= from.last_id {
            self.uncounted_late_bytes = 0;
        }
        let mut space = DiskBudget::rollup_space(target);
        space.bytes = space.bytes.saturating_sub(self.uncounted_late_bytes);
        let bytes_before = space.bytes;
        let ids = self.clocks.mark(rows, state, &mut space);
        self.uncounted_late_bytes += bytes_before - space.bytes;
        (ids, space.backlog_documents)
    }

    /// Stores rows and moves the collection's cursor. If series are on, the rows are also counted.
    /// Returns the ids of the documents that were marked as scattered.
    pub(crate) fn append(
        &mut self,
        target: &Target<'_>,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<Vec<u64>, Error> {
        let Some(settings) = &self.settings else {
            let collection = &target.backlog.collection;
            target.sink.append(collection, rows, from, to)?;
            return Ok(Vec::new());
        };
        let series = target.series()?;
        if settings.drops_repeats && self.repeats.is_none() {
            self.repeats = Some(Repeats::load(series, settings, &[])?);
        }
        let mut rows = match &mut self.repeats {
            Some(repeats) => repeats.mark(rows),
            None => Cow::Borrowed(rows),
        };
        let (marked_ids, late_count) = self.mark_scattered(target, &mut rows, from);
        let current_count = rows.len().saturating_sub(late_count + marked_ids.len());
        let mut updates_max = self.budget.for_append(target, current_count);
        if self.uses_slices(target) && DiskBudget::has_room_for_backfill(target) {
            updates_max = updates_max.min(SLICE_UPDATES_MAX);
        }
        let series = series.with_updates_max(updates_max);
        let is_counting = updates_max > 0 && !self.is_backfilling(from);
        let (state, skipped) =
            self.budget
                .track_append(target, &rows, late_count, is_counting, || {
                    series.append(&rows, from, to)
                })?;
        if (from.last_id..to.last_id).contains(&state.counted_id) {
            self.finishing_since = Some(Instant::now());
        }
        if self.finishing_since.is_some() {
            self.burst_documents += rows.len() as u64;
        }
        self.record_progress(target, state, &skipped);
        Ok(marked_ids)
    }

    /// Deletes a bounded number of expired documents and rollups. Returns whether it deleted any.
    pub(crate) fn trim(
        &mut self,
        target: &Target<'_>,
        retention: Retention,
    ) -> Result<bool, Error> {
        let series = target.series()?;
        let mut deleted = 0;
        if self.is_paused
            && let Some(leader) = target.leader
        {
            // Retention waits for the series, which another member may have space for.
            leader.retry_hand_over(target.backlog, self.counted_id());
        }
        let id_max = self.deletable_id_max(target);
        if retention != Retention::default() {
            deleted += self
                .budget
                .track(target, || series.trim_documents(retention, id_max))?;
        }

        let cutoffs = target.rules.rollup_cutoffs(target.now_ms());
        let have_cutoffs_changed = self.state.is_some() && cutoffs != self.cutoffs;
        let can_expire = self.state.is_some() && cutoffs != KEEP_ALL;
        if have_cutoffs_changed || can_expire {
            deleted += self.budget.track(target, || series.trim_rollups(cutoffs))?;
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
        if let Some(alerts) = state.alerts() {
            self.alerts.record(target, alerts);
        }
        self.state = Some(state);
        target.with_flaws(|flaws| flaws.add_skipped(skipped));
    }
}

impl Target<'_> {
    pub(crate) fn series(&self) -> Result<Series<'_>, Error> {
        Ok(Series::new(self.sink.database()?, &self.backlog.collection))
    }
}
