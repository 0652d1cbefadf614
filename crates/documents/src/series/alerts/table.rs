//! The table of a collection's runs, and its retention. The table is part of the stored format.
//!
//! The column `details` has the whole run as JSON. The others serve selections and SQL queries.

use std::collections::{BTreeSet, HashMap};

use super::run::Run;
use super::state::AlertState;
use crate::Error;
use crate::series::state::State;
use crate::series::tables::{Tables, replace_on_conflict};
use crate::sink::transaction::{Column, Record};
use crate::sink::{Dialect, names};

/// The `end_time` of a run that has not ended.
pub(super) const NO_END: i64 = i64::MAX;

/// The number of ended runs that retention keeps.
const HISTORY_MAX: i64 = 100_000;
/// Retention is applied whenever this many runs have been added.
const TRIM_INTERVAL_RUNS: u64 = 10_000;

/// The runs that one statement inserts.
const INSERT_ROWS_MAX: usize = 4096;

/// The columns after `id`.
const COLUMNS: &str = "alert, topic, field, start_time, end_time, peak, is_excursion, raised, resolved, revision, details";

impl Tables<'_> {
    pub(super) fn alerts_table(&self) -> String {
        self.db.table(&names::series_table(self.name, "alerts"))
    }

    /// Creates the table if it is missing, and returns the state of the alerts.
    pub(super) fn alerts_or_create(&mut self, state: &State) -> Result<AlertState, Error> {
        if !self
            .db
            .has_table(&names::series_table(self.name, "alerts"))?
        {
            self.create_alerts_table()?;
        }
        if let Some(alerts) = state.alerts() {
            return Ok(alerts.clone());
        }
        // The ids of runs that have outlived their state would be assigned again.
        self.delete_runs("id > 0")?;
        Ok(AlertState::default())
    }

    fn create_alerts_table(&mut self) -> Result<(), Error> {
        let table = self.alerts_table();
        let integer = "bigint NOT NULL";
        let text = "text NOT NULL";
        let id_type = match self.db.dialect() {
            Dialect::Sqlite => "INTEGER",
            Dialect::Postgres => "bigint",
        };
        self.db.execute(&format!(
            "CREATE TABLE {table} (id {id_type} CONSTRAINT {} PRIMARY KEY, alert {text}, \
             topic {text}, field {text}, start_time {integer}, end_time {integer}, \
             peak double precision NOT NULL, is_excursion {integer}, raised {integer}, \
             resolved {integer}, revision {integer}, details {text})",
            names::column_index(self.name, "key_alerts")
        ))?;
        for (kind, columns) in [
            ("key_alert_topic", "topic, end_time"),
            ("key_alert_end", "end_time"),
            ("key_alert_revision", "revision"),
        ] {
            let index = names::column_index(self.name, kind);
            self.db
                .execute(&format!("CREATE INDEX {index} ON {table} ({columns})"))?;
        }
        Ok(())
    }

    /// Reads the runs that meet a condition. With `keys`, the condition ends with their column.
    pub(super) fn read_runs(
        &mut self,
        condition: &str,
        keys: Option<&[&str]>,
    ) -> Result<Vec<Run>, Error> {
        let select = format!(
            "SELECT details FROM {} WHERE {condition}",
            self.alerts_table()
        );
        let mut runs = Vec::new();
        self.db.select(&select, keys, &mut |row| {
            runs.extend(run_from_row(row)?);
            Ok(())
        })?;
        Ok(runs)
    }

    pub(super) fn open_runs(&mut self) -> Result<Vec<Run>, Error> {
        self.read_runs(&format!("end_time = {NO_END}"), None)
    }

    /// Saves the runs that have changed after `revision`. An end is followed by the start of each
    /// firing excursion with its alert name and topic, which a receiver would take for resolved.
    pub(super) fn save_changes(
        &mut self,
        mut runs: Vec<Run>,
        alerts: &mut AlertState,
        revision: u64,
    ) -> Result<(), Error> {
        runs.retain(|run| run.revision > revision);
        self.save_runs(&runs)?;

        let mut ends = HashMap::new();
        for run in runs.iter().filter(|run| run.resolved > revision) {
            let end = ends
                .entry((run.topic.as_str(), run.alert.as_str()))
                .or_default();
            *end = run.resolved.max(*end);
        }
        if ends.is_empty() {
            return Ok(());
        }
        let topics: BTreeSet<_> = ends.keys().map(|(topic, _)| *topic).collect();
        let condition = format!("end_time = {NO_END} AND is_excursion = 1 AND topic");
        let mut hidden = self.read_runs(&condition, Some(&Vec::from_iter(topics)))?;
        hidden.retain(|run| {
            ends.get(&(run.topic.as_str(), run.alert.as_str()))
                .is_some_and(|end| *end > run.raised)
        });
        for run in &mut hidden {
            run.raise(alerts);
        }
        self.save_runs(&hidden)
    }

    pub(super) fn save_runs(&mut self, runs: &[Run]) -> Result<(), Error> {
        runs.chunks(INSERT_ROWS_MAX).try_for_each(|runs| {
            let details: Vec<_> = runs
                .iter()
                .map(|run| serde_json::to_string(run).unwrap_or_default())
                .collect();
            let integers =
                |field: fn(&Run) -> i64| Column::Integers(runs.iter().map(field).collect());
            let texts = |field: fn(&Run) -> &str| Column::Texts(runs.iter().map(field).collect());
            let columns = [
                integers(|run| run.id.cast_signed()),
                texts(|run| &run.alert),
                texts(|run| &run.topic),
                texts(|run| run.field.as_deref().unwrap_or_default()),
                integers(|run| run.span.first.time),
                integers(|run| run.span.end.map_or(NO_END, |end| end.time)),
                Column::Floats(runs.iter().map(|run| run.span.peak.value).collect()),
                integers(|run| run.is_excursion.into()),
                integers(|run| run.raised.cast_signed()),
                integers(|run| run.resolved.cast_signed()),
                integers(|run| run.revision.cast_signed()),
                Column::Texts(details.iter().map(String::as_str).collect()),
            ];
            let table = self.alerts_table();
            self.db
                .insert(&table, &columns, &replace_on_conflict("id", COLUMNS))
        })
    }

    pub(super) fn delete_runs(&mut self, condition: &str) -> Result<(), Error> {
        let delete = format!("DELETE FROM {} WHERE {condition}", self.alerts_table());
        self.db.execute(&delete).map(drop)
    }

    /// Applies retention, if it has become due since `AlertState::added_runs` was `added_before`.
    /// The devices with the most runs lose their oldest, and undelivered excursions go last.
    pub(super) fn trim_runs(
        &mut self,
        alerts: &mut AlertState,
        added_before: u64,
    ) -> Result<(), Error> {
        if alerts.added_runs <= HISTORY_MAX.cast_unsigned()
            || alerts.added_runs / TRIM_INTERVAL_RUNS == added_before / TRIM_INTERVAL_RUNS
        {
            return Ok(());
        }
        let select = format!(
            "SELECT id, revision FROM {} WHERE end_time < {NO_END} ORDER BY resolved <= {}, \
             row_number() OVER (PARTITION BY topic, is_excursion ORDER BY id DESC), id DESC \
             LIMIT {} OFFSET {HISTORY_MAX}",
            self.alerts_table(),
            alerts.acknowledged,
            i32::MAX
        );
        let mut ids = Vec::new();
        self.db.select(&select, None, &mut |row| {
            ids.push(row.integer(0)?);
            alerts.trimmed_revision = alerts.trimmed_revision.max(row.integer(1)?.cast_unsigned());
            Ok(())
        })?;
        ids.chunks(INSERT_ROWS_MAX).try_for_each(|ids| {
            self.delete_runs(&format!("id IN ({})", sql_list(ids.iter().copied())))
        })
    }
}

/// Reads `details` from the first column. A damaged run is skipped, because it must not stop the
/// collection.
fn run_from_row(row: &dyn Record) -> Result<Option<Run>, Error> {
    Ok(serde_json::from_str(row.text(0)?).ok())
}

pub(super) fn sql_list(numbers: impl Iterator<Item = i64>) -> String {
    let texts: Vec<_> = numbers.map(|number| number.to_string()).collect();
    texts.join(", ")
}

pub(super) fn alerts_lost() -> Error {
    Error::Unavailable("the state of the collection's alerts has been replaced".to_owned())
}
