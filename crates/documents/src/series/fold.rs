//! Adds up the readings of many documents in memory, so that each rollup is written once.

use std::collections::{BTreeSet, HashMap};

use super::readings;
use super::state::State;
use super::summary::{Reading, Resolution, Summary};
use super::tables::{Entry, Rollup, Tables};
use crate::Error;
use crate::document::Row;
use crate::sink::Dialect;

/// The series and summaries that are in memory at once.
const HELD_MAX: usize = 60_000;

/// Readings beyond these limits belong to no series.
const FIELDS_MAX: usize = 1000;
const FIELD_BYTES_MAX: usize = 255;
const TOPIC_BYTES_MAX: usize = 1024;

const EXAMPLES_MAX: usize = 3;

/// Readings that belong to no series, because of a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Skipped {
    /// Their number.
    pub readings: u64,
    /// Some of their topics.
    pub topics: BTreeSet<String>,
}

pub(super) struct Fold {
    pub(super) state: State,
    /// For each topic, its positions in `series` in the order of its first document.
    topics: HashMap<String, Vec<usize>>,
    series: Vec<Pending>,
    held: usize,
    /// Whether readings stay apart, because a rollup may have some of them already.
    is_replay: bool,
    skipped: Skipped,
    /// The earliest time of the readings in `series`.
    first_time: Option<i64>,
    path: String,
    /// The positions and values of one document's readings.
    values: Vec<(usize, f64)>,
}

struct Pending {
    topic: String,
    field: String,
    /// For the quarter hours, in the order of their documents.
    summaries: Vec<Summary>,
    last_id: u64,
}

impl Skipped {
    fn add(&mut self, topic: &str, readings: u64) {
        self.readings += readings;
        if readings > 0 && self.topics.len() < EXAMPLES_MAX {
            self.topics.insert(topic.chars().take(200).collect());
        }
    }
}

impl Fold {
    pub(super) fn new(state: State) -> Self {
        Self {
            is_replay: state.replay_id > state.counted_id,
            state,
            topics: HashMap::new(),
            series: Vec::new(),
            held: 0,
            skipped: Skipped::default(),
            first_time: None,
            path: String::new(),
            values: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, row: &Row) {
        let series = &mut self.series;
        let values = &mut self.values;
        let topic = &row.topic;
        let own = match self.topics.get_mut(topic) {
            Some(own) => own,
            None => self.topics.entry(topic.clone()).or_default(),
        };
        let before = series.len();
        let mut skipped = 0;
        let time = readings::visit(row, &self.state, &mut self.path, &mut |field, value| {
            let is_field = |at: &usize| series.get(*at).is_some_and(|one| one.field == field);
            // A device usually sends its fields in the same order.
            let usual = own.get(values.len()).copied().filter(is_field);
            if values.len() == FIELDS_MAX
                || field.len() > FIELD_BYTES_MAX
                || topic.len() > TOPIC_BYTES_MAX
            {
                skipped += 1;
            } else if let Some(at) = usual.or_else(|| own.iter().copied().find(is_field)) {
                values.push((at, value));
            } else {
                own.push(series.len());
                values.push((series.len(), value));
                series.push(Pending {
                    topic: topic.clone(),
                    field: field.to_owned(),
                    summaries: Vec::new(),
                    last_id: 0,
                });
            }
        });
        // The search above is linear, so a topic with ever new fields ends the fold early.
        self.held += (series.len() - before) * (1 + own.len() / 32);
        self.skipped.add(topic, skipped);
        if !values.is_empty() && self.first_time.is_none_or(|first| time < first) {
            self.first_time = Some(time);
        }
        for (at, value) in values.drain(..) {
            // A key with a dot can repeat the path of a nested field.
            if let Some(one) = series.get_mut(at).filter(|one| one.last_id != row.id) {
                one.last_id = row.id;
                let summary = Summary::of(Reading(value, time, row.id.cast_signed()));
                let is_new = merge(
                    &mut one.summaries,
                    &summary,
                    Resolution::QuarterHour,
                    self.is_replay,
                );
                self.held += usize::from(is_new);
            }
        }
    }

    pub(super) fn flush_if_full(&mut self, tables: &mut Tables<'_>) -> Result<(), Error> {
        if self.held < HELD_MAX {
            return Ok(());
        }
        self.flush(tables)
    }

    pub(super) fn finish(mut self, tables: &mut Tables<'_>) -> Result<(State, Skipped), Error> {
        self.flush(tables).map(|()| (self.state, self.skipped))
    }

    fn flush(&mut self, tables: &mut Tables<'_>) -> Result<(), Error> {
        let series = std::mem::take(&mut self.series);
        self.topics = HashMap::new();
        self.held = 0;
        let entries: Vec<_> = series
            .iter()
            .filter_map(|one| {
                let all = one.summaries.iter().map(|summary| summary.last);
                Some(Entry {
                    topic: &one.topic,
                    field: &one.field,
                    latest: all.reduce(|a, b| if b.supersedes(a) { b } else { a })?,
                })
            })
            .collect();
        let series_max = self.state.details.series_max;
        let numbers = tables.register(&mut self.state, &entries, series_max)?;
        // Without an earlier row to look for, PostgreSQL inserts much faster.
        let newest = match (tables.db.dialect(), self.state.details.times) {
            (Dialect::Postgres, times) => times.map_or(i64::MIN, |(_, last)| last),
            (Dialect::Sqlite, _) => i64::MAX,
        };
        if let Some(time) = self.first_time.take() {
            self.state.include_time(time);
        }
        let mut numbered = Vec::new();
        for (one, number) in series.into_iter().zip(numbers) {
            if let Some(number) = number {
                one.summaries
                    .iter()
                    .for_each(|summary| self.state.include_time(summary.time()));
                numbered.push((number, one.summaries));
            } else {
                let count: i64 = one.summaries.iter().map(|summary| summary.count).sum();
                self.skipped.add(&one.topic, count.cast_unsigned());
            }
        }
        numbered.sort_unstable_by_key(|(number, _)| *number);
        for resolution in Resolution::ALL {
            let mut rollups = Vec::new();
            for (number, summaries) in &mut numbered {
                for summary in std::mem::take(summaries) {
                    merge(summaries, &summary, resolution, self.is_replay);
                }
                let period = |summary: &Summary| resolution.start(summary.time());
                rollups.extend(summaries.iter().map(|one| (period(one), *number, *one)));
            }
            rollups.sort_by_key(|(time, _, _)| *time);
            if self.is_replay {
                replay(tables, resolution, &rollups)?;
                continue;
            }
            let (old, new) =
                rollups.split_at(rollups.partition_point(|(time, _, _)| *time <= newest));
            tables.add_rollups(resolution, old)?;
            tables.insert_rollups(resolution, new, "")?;
        }
        Ok(())
    }
}

/// Adds sorted readings in rounds, because a statement of PostgreSQL can change a row only once.
fn replay(tables: &mut Tables<'_>, resolution: Resolution, rows: &[Rollup]) -> Result<(), Error> {
    let runs = rows.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1));
    let mut rounds: Vec<Vec<Rollup>> = Vec::new();
    for (round, row) in runs.flat_map(|run| run.iter().enumerate()) {
        match rounds.get_mut(round) {
            Some(rows) => rows.push(*row),
            None => rounds.push(vec![*row]),
        }
    }
    rounds
        .iter()
        .try_for_each(|rows| tables.add_rollups(resolution, rows))
}

/// Adds a summary to that of its period, and returns whether it is the first. A replay keeps all
/// apart. Otherwise they are in the order of time, so most belong to the last or after it.
fn merge(all: &mut Vec<Summary>, new: &Summary, resolution: Resolution, is_replay: bool) -> bool {
    let period = |summary: &Summary| resolution.start(summary.time());
    let found = match all.last().map(period) {
        Some(last) if !is_replay && last == period(new) => Ok(all.len() - 1),
        Some(last) if !is_replay && last > period(new) => {
            all.binary_search_by_key(&period(new), period)
        }
        Some(_) | None => Err(all.len()),
    };
    match found {
        Ok(at) => all
            .iter_mut()
            .skip(at)
            .take(1)
            .for_each(|one| one.merge(new)),
        Err(at) => all.insert(at, *new),
    }
    found.is_err()
}
