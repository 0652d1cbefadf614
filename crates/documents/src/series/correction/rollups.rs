//! The steps of a correction that change rollups, from the finest to the coarsest, and then the
//! latest readings.
//!
//! A row that is still to be corrected is *stale*. It is marked in place, so that a correction
//! needs no free space: a rollup by its negated `count`, and a series by a negative `latest_id`.

use std::collections::{BTreeMap, BTreeSet};

use super::selection::Selector;
use super::{Action, Bounds, Corrector, Key, Step, sql_list};
use crate::Error;
use crate::series::Resolution;
use crate::series::arrivals::Arrival;
use crate::series::summary::Summary;
use crate::series::tables::{self, Entry, RollupRow, SUMMARY_COLUMNS, SUMMARY_SELECT_LIST};
use crate::sink::transaction::Record;

/// The `latest_id` of a stale series. Every reading supersedes one with this id.
const STALE_ID: i64 = -1_000_000_000;

/// The limits on the keys and on the periods that one statement names.
const KEYS_MAX: usize = 2000;
const PERIODS_MAX: i64 = 500;

#[derive(Clone, Copy)]
pub(super) struct Rollup {
    pub(super) summary: Summary,
    pub(super) is_stale: bool,
}

/// From what a rollup can be computed again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Finer(Resolution),
    Documents,
    Nothing,
}

/// A rollup with its series.
struct Found {
    key: Key,
    rollup: Rollup,
    topic: String,
    field: String,
    latest_time: i64,
}

/// What a correction does with a rollup.
enum Change {
    /// The rollup is not affected.
    Skip,
    /// The rollup is affected, but cannot be corrected.
    Keep,
    Delete,
    /// The rollup has been counted again from its documents.
    Accept,
    MergeFrom(Resolution),
}

impl Corrector<'_, '_> {
    pub(super) fn first_step_of(&self, resolution: Resolution) -> Step {
        if self.run.numbers.is_empty() {
            return Step::Finished;
        }
        let from = Key {
            time: resolution.period_start(self.run.times.first),
            series: 0,
        };
        Step::CorrectRollups { resolution, from }
    }

    pub(super) fn source(&self, resolution: Resolution, key: Key, summary: &Summary) -> Source {
        let finer =
            resolution.select([None, Some(Resolution::QuarterHour), Some(Resolution::Hour)]);
        if let Some(finer) = finer
            && key.time >= finer.select(self.state.details.deleted_before)
        {
            Source::Finer(finer)
        } else if self.has_document(summary.min_id) {
            Source::Documents
        } else {
            Source::Nothing
        }
    }

    /// Whether retention has kept the documents from this id on.
    fn has_document(&self, id: i64) -> bool {
        id.cast_unsigned() > self.run.correction.position.deleted_id
    }

    pub(super) fn correct_rollups(
        &mut self,
        resolution: Resolution,
        from: Key,
    ) -> Result<Step, Error> {
        let (page, next) = self.scan(resolution, from, self.run.times.last)?;
        let changes: Vec<_> = match self.run.correction.action.clone() {
            Action::DeleteDocuments(_) => page
                .iter()
                .map(|found| self.change_if_stale(resolution, found))
                .collect(),
            Action::DeleteSeries(selection) => {
                let selector = selection.parse()?;
                page.iter()
                    .map(|found| self.change_if_selected(resolution, found, &selector))
                    .collect()
            }
            Action::Rebuild(_) => page
                .iter()
                .map(|found| self.change_for_rebuild(&found.rollup.summary))
                .collect(),
        };
        self.apply_changes(resolution, &page, changes)?;

        let coarser = resolution.select([Some(Resolution::Hour), Some(Resolution::Day), None]);
        Ok(match (next, coarser) {
            (Some(from), _) => Step::CorrectRollups { resolution, from },
            (None, Some(coarser)) => self.first_step_of(coarser),
            (None, None) if self.run.has_stale_series => Step::FindLatest {
                from: Key::default(),
            },
            (None, None) => Step::Finished,
        })
    }

    fn change_if_stale(&self, resolution: Resolution, found: &Found) -> Change {
        let Rollup { summary, is_stale } = found.rollup;
        if !is_stale {
            return Change::Skip;
        }
        match self.source(resolution, found.key, &summary) {
            Source::Finer(finer) => Change::MergeFrom(finer),
            Source::Documents if summary.count == 0 => Change::Delete,
            Source::Documents => Change::Accept,
            Source::Nothing => Change::Keep,
        }
    }

    fn change_if_selected(
        &self,
        resolution: Resolution,
        found: &Found,
        selector: &Selector<'_>,
    ) -> Change {
        let summary = &found.rollup.summary;
        let last_id = selector.selection.last_id;
        if summary.min_id.cast_unsigned() > last_id
            || !selector.has_series(&found.topic, &found.field)
        {
            return Change::Skip;
        }
        let Bounds { first, last } = self.run.times;
        if found.key.time >= first
            && summary.time() <= last
            && summary.max_id.cast_unsigned() <= last_id
        {
            return Change::Delete;
        }
        match self.source(resolution, found.key, summary) {
            Source::Finer(finer) => Change::MergeFrom(finer),
            Source::Documents | Source::Nothing => Change::Keep,
        }
    }

    fn change_for_rebuild(&mut self, summary: &Summary) -> Change {
        if self.has_document(summary.min_id) {
            Change::Delete
        } else if self.has_document(summary.max_id) {
            // The backfill must skip the documents that this rollup already has.
            self.state.replay_id = self.state.replay_id.max(summary.max_id.cast_unsigned());
            Change::Keep
        } else {
            Change::Skip
        }
    }

    fn apply_changes(
        &mut self,
        resolution: Resolution,
        page: &[Found],
        changes: Vec<Change>,
    ) -> Result<(), Error> {
        let mut deleted = BTreeSet::new();
        let mut stored = BTreeMap::new();
        let mut finer_keys = BTreeSet::new();
        let mut finer_resolution = resolution;
        let mut stale_series = BTreeSet::new();
        for (found, change) in page.iter().zip(changes) {
            let key = found.key;
            let unmarked = Rollup {
                is_stale: false,
                ..found.rollup
            };
            match change {
                Change::Skip => continue,
                Change::Keep => {
                    self.run.outcome.kept_rollups += 1;
                    stored.insert(key, unmarked);
                    continue;
                }
                Change::Accept => {
                    stored.insert(key, unmarked);
                }
                Change::Delete => {
                    deleted.insert(key);
                }
                Change::MergeFrom(finer) => {
                    deleted.insert(key);
                    finer_resolution = finer;
                    let parts = 0..resolution.milliseconds() / finer.milliseconds();
                    finer_keys.extend(parts.map(|part| Key {
                        time: key.time + part * finer.milliseconds(),
                        ..key
                    }));
                }
            }
            if resolution.period_start(found.latest_time) == key.time {
                stale_series.insert(key.series);
            }
        }
        for (key, part) in self.load_rollups(finer_resolution, finer_keys)? {
            let key = Key {
                time: resolution.period_start(key.time),
                ..key
            };
            deleted.remove(&key);
            stored
                .entry(key)
                .and_modify(|rollup| rollup.summary.merge(&part.summary))
                .or_insert(part);
        }

        let table = self.tables.rollups(resolution);
        for condition in key_conditions(deleted) {
            self.tables
                .db
                .execute(&format!("DELETE FROM {table} WHERE {condition}"))?;
        }
        if !stale_series.is_empty() {
            self.run.has_stale_series = true;
            self.tables.db.execute(&format!(
                "UPDATE {} SET latest_id = {STALE_ID} WHERE series IN ({})",
                self.tables.series,
                sql_list(stale_series)
            ))?;
        }
        self.store_rollups(resolution, &stored)
    }

    /// Takes the latest readings from the coarsest of the resolutions that reach back furthest.
    pub(super) fn find_latest(&mut self, from: Key) -> Result<Step, Error> {
        let resolution = Resolution::ALL
            .into_iter()
            .max_by_key(|resolution| -resolution.select(self.state.details.deleted_before))
            .unwrap_or(Resolution::Day);
        let (page, next) = self.scan(resolution, from, i64::MAX)?;
        let entries = page.iter().map(|found| Entry {
            topic: &found.topic,
            field: &found.field,
            latest: found.rollup.summary.last,
            arrival: Arrival::from_id(found.rollup.summary.max_id),
            gateway: None,
            first_id: found.rollup.summary.min_id,
        });
        self.tables
            .upsert_series(&mut self.state, &entries.collect::<Vec<_>>(), u64::MAX)?;
        Ok(next.map_or(Step::DeleteEmptySeries, |from| Step::FindLatest { from }))
    }

    /// Deletes the series that are still stale, which have no rollups left.
    pub(super) fn delete_empty_series(&mut self) -> Result<Step, Error> {
        let series = &self.tables.series;
        let deleted = self.tables.db.execute(&format!(
            "DELETE FROM {series} WHERE series IN \
             (SELECT series FROM {series} WHERE latest_id < 0 LIMIT {})",
            self.rows_max
        ))?;
        let count = &mut self.state.details.series_count;
        *count = count.saturating_sub(deleted);
        self.tables.delete_unused_arrivals()?;
        Ok(if deleted < self.rows_max {
            Step::Finished
        } else {
            Step::DeleteEmptySeries
        })
    }

    /// Reads a page of the affected series' rollups, and returns it with the start of the next.
    /// The statement names each period, so that the primary key can skip the other series.
    fn scan(
        &mut self,
        resolution: Resolution,
        from: Key,
        last_time: i64,
    ) -> Result<(Vec<Found>, Option<Key>), Error> {
        let table = self.tables.rollups(resolution);
        let mut first_time = None;
        let select = format!(
            "SELECT time FROM {table} WHERE time BETWEEN {} AND {last_time} ORDER BY time LIMIT 1",
            from.time
        );
        self.tables.db.select(&select, None, &mut |row| {
            first_time = Some(row.integer(0)?);
            Ok(())
        })?;
        let Some(first_time) = first_time else {
            return Ok((Vec::new(), None));
        };

        let continues_period = first_time == from.time && from.series > 0;
        let (periods, first_number) = if continues_period {
            (1, from.series)
        } else {
            (PERIODS_MAX, self.run.numbers.first)
        };
        let start_of = |period: i64| first_time + period * resolution.milliseconds();
        let times = sql_list(
            (0..periods)
                .map(start_of)
                .take_while(|time| *time <= last_time),
        );
        let select = format!(
            "SELECT {}, topic, field, latest_time FROM {table} \
             CROSS JOIN (SELECT series AS number, topic, field, latest_time FROM {}) AS names \
             WHERE number = series AND time IN ({times}) AND series BETWEEN {first_number} AND {} \
             ORDER BY time, series LIMIT {}",
            rollup_select_list(),
            self.tables.series,
            self.run.numbers.last,
            self.rows_max
        );
        let mut page = Vec::new();
        self.tables.db.select(&select, None, &mut |row| {
            let (key, rollup) = rollup_from_row(row)?;
            page.push(Found {
                key,
                rollup,
                topic: row.text(SUMMARY_COLUMNS + 3)?.to_owned(),
                field: row.text(SUMMARY_COLUMNS + 4)?.to_owned(),
                latest_time: row.integer(SUMMARY_COLUMNS + 5)?,
            });
            Ok(())
        })?;
        let next = match page.last() {
            Some(last) if page.len() as u64 == self.rows_max => Key {
                series: last.key.series + 1,
                ..last.key
            },
            Some(_) | None => Key {
                time: start_of(periods),
                series: 0,
            },
        };
        Ok((page, Some(next)))
    }

    pub(super) fn load_rollups(
        &mut self,
        resolution: Resolution,
        keys: BTreeSet<Key>,
    ) -> Result<BTreeMap<Key, Rollup>, Error> {
        let table = self.tables.rollups(resolution);
        let mut rollups = BTreeMap::new();
        for condition in key_conditions(keys) {
            let select = format!(
                "SELECT {} FROM {table} WHERE {condition}",
                rollup_select_list()
            );
            self.tables.db.select(&select, None, &mut |row| {
                rollups.extend([rollup_from_row(row)?]);
                Ok(())
            })?;
        }
        Ok(rollups)
    }

    pub(super) fn store_rollups(
        &mut self,
        resolution: Resolution,
        rollups: &BTreeMap<Key, Rollup>,
    ) -> Result<(), Error> {
        let rows = rollups.iter().map(|(key, rollup)| {
            let mut summary = rollup.summary;
            if rollup.is_stale {
                summary.count = -summary.count;
            }
            RollupRow::new(resolution, key.series, summary)
        });
        let conflict = tables::replace_on_conflict("time, series", SUMMARY_SELECT_LIST);
        self.tables
            .insert_rollups(resolution, &rows.collect::<Vec<_>>(), &conflict)
    }
}

/// The columns that [`rollup_from_row`] reads. The summary's count is a placeholder, because
/// [`tables::summary_from_row`] refuses a stale rollup.
fn rollup_select_list() -> String {
    SUMMARY_SELECT_LIST.replacen("count", "CAST(1 AS bigint)", 1) + ", count, time, series"
}

fn rollup_from_row(row: &dyn Record) -> Result<(Key, Rollup), Error> {
    let count = row.integer(SUMMARY_COLUMNS)?;
    let key = Key {
        time: row.integer(SUMMARY_COLUMNS + 1)?,
        series: row.integer(SUMMARY_COLUMNS + 2)?,
    };
    let summary = Summary {
        count: count.abs(),
        ..tables::summary_from_row(row)?
    };
    Ok((
        key,
        Rollup {
            summary,
            is_stale: count <= 0,
        },
    ))
}

/// Returns SQL conditions that together select the rollups with these keys.
fn key_conditions(keys: BTreeSet<Key>) -> Vec<String> {
    let condition = |keys: &[Key]| {
        let values = sql_list(
            keys.iter()
                .map(|key| format!("({}, {})", key.time, key.series)),
        );
        format!("(time, series) IN (SELECT column1, column2 FROM (VALUES {values}) AS wanted)")
    };
    Vec::from_iter(keys)
        .chunks(KEYS_MAX)
        .map(condition)
        .collect()
}
