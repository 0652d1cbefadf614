//! Adds up the readings of many documents in memory, so that each rollup is written once.
//!
//! A reading is one number in a document, and a series has the readings of one topic and field. A
//! rollup is the stored summary of a series in one period. Counting a document adds its readings to
//! the rollups. A replay counts documents that some rollups already include, for example because
//! the rollups were copied from another node.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::alerts::{Evaluator, Source};
use super::arrivals::Arrival;
use super::state::State;
use super::summary::{Reading, Resolution, Summary};
use super::tables::{Entry, RollupRow, Tables};
use super::{readings, repeats, scattered};
use crate::Error;
use crate::document::Row;
use crate::sink::Dialect;

/// The number of series and summaries in memory at which they are written to the database. If the
/// series of a fleet do not fit, each of their readings is written separately.
const BUFFERED_MAX: usize = 120_000;

/// The number of a topic's fields that are found by a linear search, which saves a map.
const LISTED_FIELDS_MAX: usize = 16;

/// Readings beyond these limits belong to no series.
const FIELDS_MAX: usize = 1000;
const FIELD_BYTES_MAX: usize = 255;
pub(super) const TOPIC_BYTES_MAX: usize = 1024;

/// The limits on the number and the length of the topics in [`SkippedReadings`].
const EXAMPLES_MAX: usize = 3;
const EXAMPLE_CHARS_MAX: usize = 200;

/// Readings that belong to no series, because of a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkippedReadings {
    /// The number of skipped readings.
    pub readings: u64,
    /// Some of their topics.
    pub topics: BTreeSet<String>,
}

/// The readings that have been counted but not yet written.
pub(super) struct Aggregator {
    pub(super) state: State,
    topics: HashMap<String, TopicFields>,
    series: Vec<PendingSeries>,
    /// The number of series and summaries in memory, for [`BUFFERED_MAX`].
    buffered: usize,
    /// The number of those that have been written.
    flushed: usize,
    /// Whether this is a replay. Readings are then not merged in memory, so that each rollup can
    /// skip those that it already has.
    is_replay: bool,
    skipped: SkippedReadings,
    /// The earliest time of the readings in `series`.
    first_time: Option<i64>,
    /// A buffer for the path of a reading.
    path: String,
    /// The readings of one document, each as the position of its series in `series` and its value.
    values: Vec<(usize, f64)>,
    alerts: Evaluator,
}

/// The positions of one topic's fields in `Aggregator::series`.
#[derive(Default)]
struct TopicFields {
    /// The positions in the order in which the fields appeared.
    positions: Vec<usize>,
    /// The positions after the first [`LISTED_FIELDS_MAX`].
    by_name: HashMap<String, usize>,
}

/// The unwritten readings of one series.
struct PendingSeries {
    topic: String,
    field: String,
    /// The summaries of the series' quarter hours. There are none if all its readings are left out.
    summaries: Vec<Summary>,
    /// The first reading, if its time is scattered. It is counted if the series does not exist, because
    /// alerts need one.
    excluded_first: Option<Summary>,
    /// The last document that contributed a reading.
    arrival: Arrival,
    /// The length of the first document's topic, if `topic` adds a device to it.
    gateway_bytes: Option<usize>,
}

impl TopicFields {
    /// Finds the field that follows `preceding` others in its document.
    fn find(&self, field: &str, preceding: usize, series: &[PendingSeries]) -> Option<usize> {
        // A device usually sends its fields in the same order.
        let expected = self.positions.get(preceding).into_iter();
        expected
            .chain(self.positions.iter().take(LISTED_FIELDS_MAX))
            .find(|position| {
                series
                    .get(**position)
                    .is_some_and(|pending| pending.field == field)
            })
            .or_else(|| self.by_name.get(field))
            .copied()
    }

    fn push(&mut self, field: &str, position: usize) {
        if self.positions.len() >= LISTED_FIELDS_MAX {
            self.by_name.insert(field.to_owned(), position);
        }
        self.positions.push(position);
    }
}

impl PendingSeries {
    /// Returns the series with its latest reading, or `None` if it has no readings.
    fn entry(&self) -> Option<Entry<'_>> {
        let latest = self
            .summaries
            .iter()
            .map(|summary| summary.last)
            .max_by_key(|last| (!last.is_ahead_of(self.arrival.time), last.order()))?;
        Some(Entry {
            topic: &self.topic,
            field: &self.field,
            latest,
            first_id: self.summaries.iter().map(|summary| summary.min_id).min()?,
            arrival: self.arrival,
            gateway: self.gateway_bytes.and_then(|bytes| self.topic.get(..bytes)),
        })
    }
}

impl SkippedReadings {
    fn add(&mut self, topic: &str, readings: u64) {
        self.readings += readings;
        if readings > 0 && self.topics.len() < EXAMPLES_MAX {
            self.topics
                .insert(topic.chars().take(EXAMPLE_CHARS_MAX).collect());
        }
    }
}

impl Aggregator {
    pub(super) fn new(state: State) -> Self {
        Self {
            is_replay: state.replay_id > state.counted_id,
            alerts: Evaluator::new(&state),
            state,
            topics: HashMap::new(),
            series: Vec::new(),
            buffered: 0,
            flushed: 0,
            skipped: SkippedReadings::default(),
            first_time: None,
            path: String::new(),
            values: Vec::new(),
        }
    }

    /// Counts `rows`, which are the documents up to `last_id`. It stops early once the transaction
    /// has `updates_max` updates.
    pub(super) fn count(
        &mut self,
        tables: &mut Tables<'_>,
        rows: &[Row],
        last_id: u64,
        updates_max: usize,
    ) -> Result<(), Error> {
        let counted_id = self.state.counted_id;
        for row in rows.iter().filter(|row| row.id > counted_id) {
            if self.updates() >= updates_max {
                return Ok(());
            }
            self.add(row);
            self.state.counted_id = row.id;
            self.flush_if_full(tables)?;
        }
        self.state.counted_id = counted_id.max(last_id);
        Ok(())
    }

    /// Returns the number of latest readings and quarter hours that the transaction updates.
    pub(super) fn updates(&self) -> usize {
        self.flushed + self.buffered
    }

    /// Adds the readings of one document. They are first collected in `values`, because their time
    /// is known only after the whole document has been visited.
    pub(super) fn add(&mut self, row: &Row) {
        let is_repeat = repeats::is_marked(row, &self.state);
        if is_repeat && self.state.alerts().is_none() {
            return;
        }
        let is_excluded = !is_repeat && scattered::is_marked(row, &self.state);
        let is_left_out = is_repeat || is_excluded;
        let time = self.collect_values(row);
        if !is_left_out
            && !self.values.is_empty()
            && self.first_time.is_none_or(|first| time < first)
        {
            self.first_time = Some(time);
        }
        if is_excluded {
            self.state.add_marked(row, time);
            self.keep_first_values(row, time);
        }
        self.summarize_values(row, time, is_left_out);
    }

    /// Remembers the readings in `values` that are the first of their series.
    fn keep_first_values(&mut self, row: &Row, time: i64) {
        for &(position, value) in &self.values {
            if let Some(pending) = self.series.get_mut(position)
                && pending.summaries.is_empty()
            {
                let id = Arrival::from_row(row).id;
                pending
                    .excluded_first
                    .get_or_insert_with(|| Summary::from_reading(Reading { value, time, id }));
            }
        }
    }

    /// Fills `values` from a document and adds the missing series. Returns the readings' time.
    fn collect_values(&mut self, row: &Row) -> i64 {
        let series = &mut self.series;
        let values = &mut self.values;
        let topic = &*readings::topic(row, &self.state);
        let fields = match self.topics.get_mut(topic) {
            Some(fields) => fields,
            None => self.topics.entry(topic.to_owned()).or_default(),
        };
        let previous_series_count = series.len();
        let mut skipped = 0;
        let time = readings::visit_all(row, &self.state, &mut self.path, &mut |field, value| {
            let exceeds_limit = values.len() == FIELDS_MAX
                || field.len() > FIELD_BYTES_MAX
                || topic.len() > TOPIC_BYTES_MAX;
            if exceeds_limit {
                skipped += 1;
            } else if let Some(position) = fields.find(field, values.len(), series) {
                values.push((position, value));
            } else {
                fields.push(field, series.len());
                values.push((series.len(), value));
                series.push(PendingSeries {
                    topic: topic.to_owned(),
                    field: field.to_owned(),
                    summaries: Vec::with_capacity(1),
                    excluded_first: None,
                    arrival: Arrival::default(),
                    gateway_bytes: (topic.len() > row.topic.len()).then_some(row.topic.len()),
                });
            }
        });

        self.buffered += series.len() - previous_series_count;
        self.skipped.add(topic, skipped);
        time
    }

    /// Moves the readings in `values` into the summaries of their series.
    fn summarize_values(&mut self, row: &Row, time: i64, is_left_out: bool) {
        let arrival = Arrival::from_row(row);
        for (position, value) in self.values.drain(..) {
            // `{"a.b": 1}` and `{"a": {"b": 2}}` have the same path. Count it once per document.
            if let Some(pending) = self
                .series
                .get_mut(position)
                .filter(|pending| pending.arrival != arrival)
            {
                pending.arrival = arrival;
                let summary = Summary::from_reading(Reading {
                    value,
                    time,
                    id: arrival.id,
                });
                self.alerts.add(position, row, &pending.field, summary.last);
                let is_new = !is_left_out
                    && merge_or_insert(
                        &mut pending.summaries,
                        &summary,
                        Resolution::QuarterHour,
                        self.is_replay,
                    );
                if is_new {
                    self.buffered += 1;
                }
            }
        }
    }

    pub(super) fn flush_if_full(&mut self, tables: &mut Tables<'_>) -> Result<(), Error> {
        if self.buffered < BUFFERED_MAX {
            return Ok(());
        }
        self.flush(tables)
    }

    pub(super) fn finish(
        mut self,
        tables: &mut Tables<'_>,
    ) -> Result<(State, SkippedReadings), Error> {
        self.flush(tables)?;
        Ok((self.state, self.skipped))
    }

    fn flush(&mut self, tables: &mut Tables<'_>) -> Result<(), Error> {
        let mut series = std::mem::take(&mut self.series);
        begin_excluded_series(tables, &mut series, self.is_replay)?;
        self.topics = HashMap::new();
        self.flushed += std::mem::take(&mut self.buffered);
        let entries: Vec<_> = series.iter().filter_map(PendingSeries::entry).collect();
        let series_max = self.state.details.series_max;
        // Get the number that identifies each series in the database, which is `None` if
        // `series_max` prevents its creation.
        let numbers = tables.upsert_series(&mut self.state, &entries, series_max)?;
        let numbers = add_repeated_series(tables, &series, numbers)?;
        let sources = series.iter().zip(&numbers).map(|(pending, number)| Source {
            topic: &pending.topic,
            field: &pending.field,
            arrival: pending.arrival.time,
            has_series: number.is_some(),
        });
        self.alerts.flush(tables, &mut self.state, sources)?;

        // Rollups after this time cannot exist yet. PostgreSQL inserts them much faster if it need
        // not look for a conflict. With SQLite, every rollup is treated as if it might exist.
        let stored_time_max = match (tables.db.dialect(), self.state.details.times) {
            (Dialect::Postgres, times) => times.map_or(i64::MIN, |(_, last)| last),
            (Dialect::Sqlite, _) => i64::MAX,
        };
        if let Some(time) = self.first_time.take() {
            self.state.include_time(time);
        }

        let mut numbered = Vec::new();
        for (pending, number) in series.into_iter().zip(numbers) {
            if let Some(number) = number {
                for summary in &pending.summaries {
                    self.state.include_time(summary.time());
                }
                numbered.push((number, pending.summaries));
            } else {
                let count: i64 = pending.summaries.iter().map(|summary| summary.count).sum();
                self.skipped.add(&pending.topic, count.cast_unsigned());
            }
        }
        numbered.sort_unstable_by_key(|(number, _)| *number);
        self.write_rollups(tables, numbered, stored_time_max)
    }

    /// Writes the summaries of each numbered series at every resolution. Periods that start after
    /// `stored_time_max` are known to be new.
    fn write_rollups(
        &self,
        tables: &mut Tables<'_>,
        mut numbered: Vec<(i64, Vec<Summary>)>,
        stored_time_max: i64,
    ) -> Result<(), Error> {
        for resolution in Resolution::ALL {
            let mut rollups = Vec::new();
            for (number, summaries) in &mut numbered {
                // Each resolution is merged from the previous, finer one.
                for summary in std::mem::take(summaries) {
                    merge_or_insert(summaries, &summary, resolution, self.is_replay);
                }
                rollups.extend(
                    summaries
                        .iter()
                        .map(|summary| RollupRow::new(resolution, *number, *summary)),
                );
            }
            rollups.sort_by_key(|rollup| rollup.time);

            if self.is_replay {
                replay_readings(tables, resolution, &rollups)?;
                continue;
            }
            let old_count = rollups.partition_point(|rollup| rollup.time <= stored_time_max);
            let (old, new) = rollups.split_at(old_count);
            tables.add_rollups(resolution, old)?;
            // New rollups need no ON CONFLICT clause.
            tables.insert_rollups(resolution, new, "")?;
        }
        Ok(())
    }
}

/// Counts the first reading of each missing series, although it is excluded.
fn begin_excluded_series(
    tables: &mut Tables<'_>,
    series: &mut [PendingSeries],
    is_replay: bool,
) -> Result<(), Error> {
    let names: Vec<_> = series
        .iter()
        .filter(|pending| pending.excluded_first.is_some())
        .map(|pending| (pending.topic.as_str(), pending.field.as_str()))
        .collect();
    let mut numbers = tables.find_series(&names)?.into_iter();
    for pending in series {
        if let Some(first) = pending.excluded_first.take()
            && numbers.next().flatten().is_none()
        {
            let later = std::mem::replace(&mut pending.summaries, vec![first]);
            for summary in &later {
                merge_or_insert(
                    &mut pending.summaries,
                    summary,
                    Resolution::QuarterHour,
                    is_replay,
                );
            }
        }
    }
    Ok(())
}

/// Stores the arrivals of the series whose readings are all left out. Takes the numbers of the other series,
/// and returns those of all.
fn add_repeated_series(
    tables: &mut Tables<'_>,
    series: &[PendingSeries],
    numbers: Vec<Option<i64>>,
) -> Result<Vec<Option<i64>>, Error> {
    let names: Vec<_> = series
        .iter()
        .filter(|pending| pending.summaries.is_empty())
        .map(|pending| (pending.topic.as_str(), pending.field.as_str()))
        .collect();
    let mut repeated = tables.find_series(&names)?.into_iter();
    let mut counted = numbers.into_iter();
    let mut arrivals = BTreeMap::new();
    let mut all = Vec::with_capacity(series.len());
    for pending in series {
        if pending.summaries.is_empty() {
            let number = repeated.next().flatten();
            arrivals.extend(number.map(|number| (number, pending.arrival)));
            all.push(number);
        } else {
            all.push(counted.next().flatten());
        }
    }
    tables.save_arrivals(&arrivals)?;
    Ok(all)
}

/// Adds sorted single readings to their rollups, except those that a rollup already has.
fn replay_readings(
    tables: &mut Tables<'_>,
    resolution: Resolution,
    rows: &[RollupRow],
) -> Result<(), Error> {
    let by_rollup = || rows.chunk_by(|a, b| a.time == b.time && a.series == b.series);
    // The statement that adds a summary skips it only as a whole, which suffices for one reading.
    let keys: Vec<_> = by_rollup()
        .filter_map(|readings| readings.get(1))
        .map(|row| (row.time, row.series))
        .collect();
    let max_ids = tables.read_max_ids(resolution, &keys)?;
    let mut merged = Vec::new();
    for readings in by_rollup() {
        let mut missing = readings.iter().filter(|row| {
            let max_id = max_ids.get(&(row.time, row.series));
            max_id.is_none_or(|id| row.summary.min_id > *id)
        });
        if let Some(mut rollup) = missing.next().copied() {
            for row in missing {
                rollup.summary.merge(&row.summary);
            }
            merged.push(rollup);
        }
    }
    tables.add_rollups(resolution, &merged)
}

/// Merges `new` into the summary of the same period, or inserts it. Returns whether it was
/// inserted.
///
/// A replay always appends. Otherwise `summaries` is ordered by time, and most new ones belong to
/// the last period or follow it.
fn merge_or_insert(
    summaries: &mut Vec<Summary>,
    new: &Summary,
    resolution: Resolution,
    is_replay: bool,
) -> bool {
    let period = |summary: &Summary| resolution.period_start(summary.time());
    let found = match summaries.last().map(period) {
        Some(last) if !is_replay && last == period(new) => Ok(summaries.len() - 1),
        Some(last) if !is_replay && last > period(new) => {
            summaries.binary_search_by_key(&period(new), period)
        }
        Some(_) | None => Err(summaries.len()),
    };
    match found {
        Ok(position) => {
            if let Some(summary) = summaries.get_mut(position) {
                summary.merge(new);
            }
        }
        Err(position) => summaries.insert(position, *new),
    }
    found.is_err()
}
