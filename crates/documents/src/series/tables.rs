//! The tables of a collection's series, within one transaction. They are part of the stored format.
//!
//! A reading is one number in a document. A series has the readings of one topic and field, and is
//! identified by a number. A rollup summarizes one series for one period. Counting a document adds
//! its readings to the rollups. The primary key of a rollup begins with its time, so a batch of
//! documents changes neighbouring rows.
//!
//! A query that ends with `WHERE column` is completed by `Transaction::select`, which compares the
//! column with the given keys. In an `ON CONFLICT` clause, `own` is the existing row.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use menzil_model::CollectionName;

use super::arrivals::Arrival;
use super::limits::GatewayCounts;
use super::state::State;
use super::summary::{Reading, Resolution, Summary};
use crate::Error;
use crate::document::Row;
use crate::sink::Dialect;
use crate::sink::names::{self, SERIES_STATE};
use crate::sink::transaction::{Column, Record, Transaction};

/// A page of documents ends with the one that reaches this size.
pub(super) const PAGE_BYTES: usize = 2 << 20;

/// The rollups that one statement inserts.
const INSERT_ROWS_MAX: usize = 16_384;

/// The columns that [`summary_from_row`] reads.
pub(super) const SUMMARY_SELECT_LIST: &str =
    "count, min, max, sum, last, last_time, last_id, min_id, max_id";
pub(super) const SUMMARY_COLUMNS: usize = 9;

/// The columns that [`reading_from_row`] reads.
pub(super) const LATEST_SELECT_LIST: &str = "latest_value, latest_time, latest_id";
pub(super) const LATEST_COLUMNS: usize = 3;

/// The readings of one series in one period.
#[derive(Clone, Copy)]
pub(super) struct RollupRow {
    /// The start of the period.
    pub(super) time: i64,
    /// The number of the series.
    pub(super) series: i64,
    pub(super) summary: Summary,
}

pub(super) struct Tables<'a> {
    pub(super) db: &'a mut dyn Transaction,
    pub(super) name: &'a CollectionName,
    /// The SQL name of the table that lists the series with their latest readings.
    pub(super) series: String,
    /// The SQL names of the rollup tables, from the finest resolution to the coarsest.
    rollups: [String; 3],
}

/// A series, with a reading that may be its latest.
pub(super) struct Entry<'a> {
    pub(super) topic: &'a str,
    pub(super) field: &'a str,
    pub(super) latest: Reading,
    /// The first and the last of the documents that are being added to the series.
    pub(super) first_id: i64,
    pub(super) arrival: Arrival,
    /// The topic of the message, if the series' topic adds a device to it.
    pub(super) gateway: Option<&'a str>,
}

impl Entry<'_> {
    fn replaces(&self, stored: Reading) -> bool {
        self.latest.supersedes(stored) || self.latest.follows_clock_step(stored, self.arrival.time)
    }
}

impl RollupRow {
    pub(super) fn new(resolution: Resolution, series: i64, summary: Summary) -> Self {
        Self {
            time: resolution.period_start(summary.time()),
            series,
            summary,
        }
    }
}

impl<'a> Tables<'a> {
    pub(super) fn new(db: &'a mut dyn Transaction, name: &'a CollectionName) -> Self {
        let [series, rollups @ ..] = names::series_tables(name).map(|table| db.table(&table));
        Self {
            db,
            name,
            series,
            rollups,
        }
    }

    pub(super) fn rollups(&self, resolution: Resolution) -> String {
        resolution.select(self.rollups.each_ref()).clone()
    }

    pub(super) fn state(&mut self) -> Result<Option<State>, Error> {
        if !self.db.has_table(SERIES_STATE)? {
            return Ok(None);
        }
        let table = self.db.table(SERIES_STATE);
        let mut state = None;
        let select =
            format!("SELECT counted_id, replay_id, has_gap, details FROM {table} WHERE collection");
        self.db
            .select(&select, Some(&[self.name.as_str()]), &mut |row| {
                let details = serde_json::from_str(row.text(3)?);
                state = Some(State {
                    counted_id: row.integer(0)?.cast_unsigned(),
                    replay_id: row.integer(1)?.cast_unsigned(),
                    has_gap: row.integer(2)? != 0,
                    details: details.map_err(|error| {
                        Error::Unavailable(format!("{table} is damaged: {error}"))
                    })?,
                });
                Ok(())
            })?;
        Ok(state)
    }

    pub(super) fn existing_state(&mut self) -> Result<State, Error> {
        self.state()?.ok_or_else(|| series_not_found(self.name))
    }

    /// Reads the state, or creates the series. New series are marked with `has_gap`, which means
    /// that they may lack documents, until they are configured or copied from another node.
    pub(super) fn state_or_create(&mut self) -> Result<State, Error> {
        if let Some(state) = self.state()? {
            return Ok(state);
        }
        let state = State {
            has_gap: true,
            ..State::default()
        };
        self.create(state)
    }

    /// Whether all tables exist. Someone may have dropped one in PostgreSQL.
    pub(super) fn all_exist(&mut self) -> Result<bool, Error> {
        for table in names::series_tables(self.name) {
            if !self.db.has_table(&table)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Creates the missing tables. The documents are then counted from the start, and each rollup
    /// that still exists skips the documents that it already includes.
    pub(super) fn create(&mut self, mut state: State) -> Result<State, Error> {
        let last_id = self.db.cursor(self.name)?.last_id;
        self.create_tables()?;
        self.include_remaining_rows(&mut state, last_id)?;
        state.counted_id = 0;
        state.forget_unreached_limits();
        self.save(&state)?;
        Ok(state)
    }

    /// Returns the end of a `CREATE TABLE` statement.
    pub(super) fn table_options(&self) -> &'static str {
        // The free space that `fillfactor` leaves in each page lets PostgreSQL update a row without
        // changing its index.
        match self.db.dialect() {
            Dialect::Sqlite => "WITHOUT ROWID",
            Dialect::Postgres => "WITH (fillfactor = 80)",
        }
    }

    fn create_tables(&mut self) -> Result<(), Error> {
        let integer = "bigint NOT NULL";
        let float = "double precision NOT NULL";
        let options = self.table_options();
        let primary_key = |kind: &str| {
            format!(
                "CONSTRAINT {} PRIMARY KEY",
                names::column_index(self.name, kind)
            )
        };
        let states = self.db.table(SERIES_STATE);
        let series = &self.series;
        let mut statements = vec![
            format!(
                "CREATE TABLE IF NOT EXISTS {states} (collection text PRIMARY KEY, counted_id {integer}, \
                 replay_id {integer}, has_gap {integer}, details text NOT NULL) {options}"
            ),
            format!(
                "CREATE TABLE IF NOT EXISTS {series} (series {integer}, topic text NOT NULL, field text NOT NULL, \
                 latest_value {float}, latest_time {integer}, latest_id {integer}, {} (series)) {options}",
                primary_key("key_series")
            ),
            format!(
                "CREATE INDEX IF NOT EXISTS {} ON {series} (topic)",
                names::column_index(self.name, "key_topic")
            ),
        ];
        for (table, kind) in self.rollups.iter().zip(["key_15m", "key_1h", "key_1d"]) {
            statements.push(format!(
                "CREATE TABLE IF NOT EXISTS {table} (time {integer}, series {integer}, count {integer}, min {float}, \
                 max {float}, sum {float}, last {float}, last_time {integer}, last_id {integer}, \
                 min_id {integer}, max_id {integer}, {} (time, series)) {options}",
                primary_key(kind)
            ));
        }
        for statement in &statements {
            self.db.execute(statement)?;
        }
        self.db.upgrade_schema_for_series()
    }

    /// Updates the state with the series and rollups that the tables already have.
    fn include_remaining_rows(&mut self, state: &mut State, last_id: u64) -> Result<(), Error> {
        let series = &self.series;
        let select = format!("SELECT count(*), coalesce(max(series), 0) FROM {series}");
        self.db.select(&select, None, &mut |row| {
            state.details.series_count = row.integer(0)?.cast_unsigned();
            state.details.last_series = state.details.last_series.max(row.integer(1)?);
            Ok(())
        })?;
        for table in &self.rollups {
            let select = format!(
                "SELECT min(time), max(last_time), max(series) FROM {table} HAVING count(*) > 0"
            );
            self.db.select(&select, None, &mut |row| {
                state.include_time(row.integer(0)?);
                state.include_time(row.integer(1)?);
                state.details.last_series = state.details.last_series.max(row.integer(2)?);
                // The existing rollups may already include any of the stored documents.
                state.replay_id = state.replay_id.max(last_id);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Stores `state` if it differs from `before`, and returns it.
    pub(super) fn save_if_changed(&mut self, before: &State, state: State) -> Result<State, Error> {
        if state != *before {
            self.save(&state)?;
        }
        Ok(state)
    }

    fn save(&mut self, state: &State) -> Result<(), Error> {
        let details = serde_json::to_string(&state.details).unwrap_or_default();
        let columns = [
            Column::Texts(vec![self.name.as_str()]),
            Column::Integers(vec![state.counted_id.cast_signed()]),
            Column::Integers(vec![state.replay_id.cast_signed()]),
            Column::Integers(vec![state.has_gap.into()]),
            Column::Texts(vec![&details]),
        ];
        let conflict = replace_on_conflict("collection", "counted_id, replay_id, has_gap, details");
        self.db
            .insert(&self.db.table(SERIES_STATE), &columns, &conflict)
    }

    /// Creates missing series within `series_max` and each topic's share of it, and updates their
    /// latest readings and arrivals. Returns the number that identifies each entry's series. The
    /// number is `None` if a limit prevented the series' creation.
    pub(super) fn upsert_series(
        &mut self,
        state: &mut State,
        entries: &[Entry<'_>],
        series_max: u64,
    ) -> Result<Vec<Option<i64>>, Error> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let topics: BTreeSet<_> = entries.iter().map(|entry| entry.topic).collect();
        let select = format!(
            "SELECT {LATEST_SELECT_LIST}, series, topic, field FROM {} WHERE topic",
            self.series
        );
        let mut found = Vec::new();
        self.db
            .select(&select, Some(&Vec::from_iter(topics)), &mut |row| {
                let key = (row.text(4)?.to_owned(), row.text(5)?.to_owned());
                found.push((key, (row.integer(3)?, reading_from_row(row, 0)?)));
                Ok(())
            })?;
        let mut stored = HashMap::with_capacity(entries.len());
        let mut topic_counts = HashMap::<&str, u64>::new();
        for ((topic, field), (number, latest)) in &found {
            *topic_counts.entry(topic).or_default() += 1;
            stored.insert((topic.as_str(), field.as_str()), Some((*number, *latest)));
        }

        let mut gateways = GatewayCounts::default();
        let mut numbers = Vec::new();
        let mut changed = HashMap::new();
        let mut arrivals = BTreeMap::new();
        for entry in entries {
            let stored_series = stored.entry((entry.topic, entry.field)).or_default();
            let number_to_update = match *stored_series {
                Some((number, latest)) => entry.replaces(latest).then_some(number),
                None if gateways.refuses(self, state, entry)? => None,
                None => {
                    let topic_count = topic_counts.entry(entry.topic).or_default();
                    state
                        .admit_series(series_max, topic_count, entry.first_id.cast_unsigned())
                        .inspect(|_| gateways.add(entry.topic))
                }
            };
            if let Some(number) = number_to_update {
                *stored_series = Some((number, entry.latest));
                changed.insert(number, entry);
            }
            if let Some((number, latest)) = *stored_series
                && entry.arrival.needs_row(latest.id)
            {
                let last = arrivals.entry(number).or_default();
                *last = entry.arrival.max(*last);
            }
            numbers.push(stored_series.map(|(number, _)| number));
        }
        self.save_latest(changed)?;
        self.save_arrivals(&arrivals)?;
        Ok(numbers)
    }

    /// Returns the number of each topic's and field's series, if it exists.
    pub(super) fn find_series(
        &mut self,
        names: &[(&str, &str)],
    ) -> Result<Vec<Option<i64>>, Error> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let topics: BTreeSet<_> = names.iter().map(|(topic, _)| *topic).collect();
        let fields: BTreeSet<_> = names.iter().map(|(_, field)| *field).collect();
        let keys: Vec<_> = topics.iter().copied().collect();
        let select = format!(
            "SELECT topic, field, series FROM {} WHERE topic",
            self.series
        );
        let mut numbers = HashMap::new();
        self.db.select(&select, Some(&keys), &mut |row| {
            if let Some(field) = fields.get(row.text(1)?)
                && let Some(topic) = topics.get(row.text(0)?)
            {
                numbers.insert((*topic, *field), row.integer(2)?);
            }
            Ok(())
        })?;
        Ok(names
            .iter()
            .map(|name| numbers.get(name).copied())
            .collect())
    }

    /// Stores the latest readings of some series, by their numbers.
    fn save_latest(&mut self, changed: HashMap<i64, &Entry<'_>>) -> Result<(), Error> {
        let mut rows = Vec::from_iter(changed);
        rows.sort_unstable_by_key(|(number, _)| *number);
        let columns = [
            Column::Integers(rows.iter().map(|(number, _)| *number).collect()),
            Column::Texts(rows.iter().map(|(_, entry)| entry.topic).collect()),
            Column::Texts(rows.iter().map(|(_, entry)| entry.field).collect()),
            Column::Floats(rows.iter().map(|(_, entry)| entry.latest.value).collect()),
            Column::Integers(rows.iter().map(|(_, entry)| entry.latest.time).collect()),
            Column::Integers(rows.iter().map(|(_, entry)| entry.latest.id).collect()),
        ];
        self.db.insert(
            &self.series,
            &columns,
            &replace_on_conflict("series", LATEST_SELECT_LIST),
        )
    }

    /// Returns the highest document id of each existing rollup, by its time and series.
    pub(super) fn read_max_ids(
        &mut self,
        resolution: Resolution,
        keys: &[(i64, i64)],
    ) -> Result<HashMap<(i64, i64), i64>, Error> {
        const KEYS_PER_SELECT: usize = 500;

        let mut max_ids = HashMap::new();
        for keys in keys.chunks(KEYS_PER_SELECT) {
            let values: Vec<_> = keys
                .iter()
                .map(|(time, series)| format!("({time}, {series})"))
                .collect();
            // CROSS JOIN keeps SQLite from scanning the rollups.
            let select = format!(
                "SELECT time, series, max_id FROM (VALUES {}) AS wanted CROSS JOIN {} \
                 WHERE time = wanted.column1 AND series = wanted.column2",
                values.join(", "),
                self.rollups(resolution)
            );
            self.db.select(&select, None, &mut |row| {
                max_ids.insert((row.integer(0)?, row.integer(1)?), row.integer(2)?);
                Ok(())
            })?;
        }
        Ok(max_ids)
    }

    /// Adds readings to rollups that do not have them yet.
    pub(super) fn add_rollups(
        &mut self,
        resolution: Resolution,
        rows: &[RollupRow],
    ) -> Result<(), Error> {
        let assign_if = |column: &str, condition: &str| {
            format!("{column} = CASE WHEN {condition} THEN excluded.{column} ELSE own.{column} END")
        };
        let is_later = "excluded.last_time >= own.last_time";
        let assignments = [
            assign_if("min", "excluded.min < own.min"),
            assign_if("max", "excluded.max > own.max"),
            assign_if("last", is_later),
            assign_if("last_time", is_later),
            assign_if("last_id", is_later),
        ];
        let conflict = format!(
            "ON CONFLICT (time, series) DO UPDATE SET count = own.count + excluded.count, \
             sum = own.sum + excluded.sum, max_id = excluded.max_id, {} \
             WHERE excluded.min_id > own.max_id",
            assignments.join(", ")
        );
        self.insert_rollups(resolution, rows, &conflict)
    }

    /// Stores the rollups from another node or a backup, except where the stored rollup has later
    /// documents.
    pub(super) fn replace_rollups(
        &mut self,
        resolution: Resolution,
        rows: &[RollupRow],
    ) -> Result<(), Error> {
        let conflict = replace_on_conflict("time, series", SUMMARY_SELECT_LIST)
            + " WHERE excluded.max_id >= own.max_id";
        self.insert_rollups(resolution, rows, &conflict)
    }

    pub(super) fn insert_rollups(
        &mut self,
        resolution: Resolution,
        rows: &[RollupRow],
        conflict: &str,
    ) -> Result<(), Error> {
        rows.chunks(INSERT_ROWS_MAX).try_for_each(|rows| {
            let integers =
                |field: fn(&RollupRow) -> i64| Column::Integers(rows.iter().map(field).collect());
            let floats =
                |field: fn(&RollupRow) -> f64| Column::Floats(rows.iter().map(field).collect());
            let columns = [
                integers(|row| row.time),
                integers(|row| row.series),
                integers(|row| row.summary.count),
                floats(|row| row.summary.min),
                floats(|row| row.summary.max),
                floats(|row| row.summary.sum),
                floats(|row| row.summary.last.value),
                integers(|row| row.summary.last.time),
                integers(|row| row.summary.last.id),
                integers(|row| row.summary.min_id),
                integers(|row| row.summary.max_id),
            ];
            self.db
                .insert(&self.rollups(resolution), &columns, conflict)
        })
    }

    /// Deletes at most `rows_max` expired rollups, and then the series that have none left.
    pub(super) fn delete_expired(
        &mut self,
        state: &mut State,
        rows_max: u64,
    ) -> Result<u64, Error> {
        self.delete_before(state, state.details.starts, None, rows_max)
    }

    /// Like [`Self::delete_expired`], with the cutoffs `starts`. Rollups and latest readings with a
    /// document after `id_max` are kept.
    pub(super) fn delete_before(
        &mut self,
        state: &mut State,
        starts: [i64; 3],
        id_max: Option<u64>,
        rows_max: u64,
    ) -> Result<u64, Error> {
        let id_condition =
            |column: &str| id_max.map_or_else(String::new, |id| format!(" AND {column} <= {id}"));
        let mut deleted = 0;
        for resolution in Resolution::ALL {
            let start = resolution.select(starts);
            // No reading is older than 1970, so such a cutoff deletes nothing.
            if start <= 0 {
                continue;
            }
            let table = resolution.select(self.rollups.each_ref());
            let expired = format!(
                "FROM {table} WHERE time < {start}{}",
                id_condition("max_id")
            );
            let count = self.db.execute(&format!(
                "DELETE {expired} AND (time, series) IN \
                 (SELECT time, series {expired} ORDER BY time LIMIT {})",
                rows_max - deleted
            ))?;
            if count > 0 {
                deleted += count;
                let deleted_before = resolution.select(state.details.deleted_before.each_mut());
                *deleted_before = start.max(*deleted_before);
            }
        }

        let start = starts.into_iter().min().unwrap_or(0);
        // Fewer deletions than the limit mean that no expired rollup remains.
        let has_finished_expiry = (1..rows_max).contains(&deleted);
        if start > 0 && has_finished_expiry {
            // Alerts need the series of a device that still reports, whatever its clock says.
            let arrival_condition = if state.alerts().is_some() {
                format!(" AND {} / 1000 < {start}", self.arrival_id_sql()?)
            } else {
                String::new()
            };
            let delete = format!(
                "DELETE FROM {} AS own WHERE latest_time < {start}{arrival_condition}{}",
                self.series,
                id_condition("latest_id")
            );
            let ended = self.db.execute(&delete)?;
            if ended > 0 {
                state.details.series_count = state.details.series_count.saturating_sub(ended);
                self.delete_unused_arrivals()?;
            }
        }
        Ok(deleted)
    }

    /// Reads a page of the documents whose ids are above `after` and at most `last`, and returns it
    /// with the id after which the next page starts. With `topics`, documents of other topics may
    /// be left out.
    pub(super) fn read_documents(
        &mut self,
        after: u64,
        last: u64,
        rows_max: u64,
        topics: Option<&[&str]>,
    ) -> Result<(Vec<Row>, u64), Error> {
        let table = self.db.table(self.name.as_str());
        let (text, size) = self.document_sql();
        let topic_condition = topics.map_or_else(String::new, topic_condition_sql);
        let range = |last| {
            format!(
                "FROM {table} WHERE id > {after} AND id <= {last} {topic_condition} ORDER BY id"
            )
        };

        // Read the sizes first, so that the second statement fetches only one page of documents.
        let select_sizes = format!("SELECT id, {size} {} LIMIT {rows_max}", range(last));
        let page_end = self.find_page_end(&select_sizes, last, rows_max)?;

        let mut rows = Vec::new();
        if let Some(end) = page_end {
            let select = format!("SELECT id, topic, received_at, {text} {}", range(end));
            self.db.select(&select, None, &mut |row| {
                rows.push(Row {
                    id: row.integer(0)?.cast_unsigned(),
                    topic: row.text(1)?.to_owned(),
                    received_at: row.integer(2)?.cast_unsigned(),
                    doc: row.text(3)?.to_owned(),
                });
                Ok(())
            })?;
        }
        Ok((rows, page_end.unwrap_or(last)))
    }

    /// Returns the expressions for a document's text and for its approximate size.
    pub(super) fn document_sql(&self) -> (&'static str, &'static str) {
        match self.db.dialect() {
            Dialect::Sqlite => ("json(doc)", "octet_length(doc)"),
            // A large value may be stored compressed, so estimate 20 times its stored size.
            Dialect::Postgres => (
                "doc::text",
                "pg_column_size(doc)::bigint * CASE WHEN pg_column_size(doc) > 1000 THEN 20 ELSE 1 END",
            ),
        }
    }

    /// Runs `select_sizes`, which lists the ids and sizes of documents. Returns the id at which the
    /// page is full, `last` if it never fills, or `None` if there are no documents.
    fn find_page_end(
        &mut self,
        select_sizes: &str,
        last: u64,
        rows_max: u64,
    ) -> Result<Option<u64>, Error> {
        let mut end = last;
        let mut count = 0;
        let mut bytes = 0;
        self.db.select(select_sizes, None, &mut |row| {
            let was_full = bytes >= PAGE_BYTES as u64;
            count += 1;
            bytes += row.integer(1)?.cast_unsigned();
            if !was_full && (count == rows_max || bytes >= PAGE_BYTES as u64) {
                end = row.integer(0)?.cast_unsigned();
            }
            Ok(())
        })?;

        Ok((count > 0).then_some(end))
    }
}

pub(super) fn topic_literal(topic: &str) -> String {
    // Doubling the quotes is sufficient escaping, because a topic contains no NUL.
    format!("'{}'", topic.replace('\'', "''"))
}

fn topic_condition_sql(topics: &[&str]) -> String {
    let literals: Vec<_> = topics.iter().map(|topic| topic_literal(topic)).collect();
    format!("AND topic IN ({})", literals.join(", "))
}

/// Returns the lowest id of a document, or `i64::MAX` if the collection is empty.
pub(super) fn first_id(tables: &mut Tables<'_>) -> Result<i64, Error> {
    let table = tables.db.table(tables.name.as_str());
    let mut first = i64::MAX;
    let select = format!("SELECT id FROM {table} ORDER BY id LIMIT 1");
    tables.db.select(&select, None, &mut |row| {
        first = row.integer(0)?;
        Ok(())
    })?;
    Ok(first)
}

/// Reads the columns [`SUMMARY_SELECT_LIST`], which come first.
pub(super) fn summary_from_row(row: &dyn Record) -> Result<Summary, Error> {
    // A correction that began during a query has marked this rollup as stale.
    let count = row.integer(0)?;
    if count <= 0 {
        return Err(being_corrected());
    }
    Ok(Summary {
        count,
        min: row.float(1)?,
        max: row.float(2)?,
        sum: row.float(3)?,
        last: reading_from_row(row, 4)?,
        min_id: row.integer(7)?,
        max_id: row.integer(8)?,
    })
}

pub(super) fn reading_from_row(row: &dyn Record, first: usize) -> Result<Reading, Error> {
    Ok(Reading {
        value: row.float(first)?,
        time: row.integer(first + 1)?,
        id: row.integer(first + 2)?,
    })
}

pub(super) fn series_not_found(name: &CollectionName) -> Error {
    Error::Invalid(format!(
        "collection {name} has no series: set series = true in its ingest rule"
    ))
}

pub(super) fn being_corrected() -> Error {
    Error::Unavailable("the series are being corrected: try again later".to_owned())
}

pub(super) fn replace_on_conflict(key: &str, columns: &str) -> String {
    let assignments = columns
        .split(", ")
        .map(|column| format!("{column} = excluded.{column}"));
    format!(
        "ON CONFLICT ({key}) DO UPDATE SET {}",
        assignments.collect::<Vec<_>>().join(", ")
    )
}
