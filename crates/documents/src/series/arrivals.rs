//! Records when each series last received a reading, whatever time the device gave for it.
//!
//! A document's id is its arrival time in microseconds. The reading that arrived last is normally
//! the series' latest one, whose id is already stored. Only other ids go into the optional table
//! `_arrivals_NAME`, and those that are ahead of their arrival because the clock was set back.
//!
//! Invariant: a row counts only while its id is at least the series' `latest_id`. Release 0.3.0 can
//! therefore write the series without updating the table.

use std::collections::BTreeMap;

use super::tables::Tables;
use crate::Error;
use crate::document::Row;
use crate::sink::names;
use crate::sink::transaction::Column;

const KIND: &str = "arrivals";

/// How far an id may be ahead of its document's arrival, and still stand for that time.
pub(super) const ID_AHEAD_MS_MAX: i64 = 1000;

/// A document's id, and when it arrived.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Arrival {
    pub(super) id: i64,
    pub(super) time: i64,
}

impl Arrival {
    pub(super) fn from_id(id: i64) -> Self {
        Self {
            id,
            time: id / 1000,
        }
    }

    pub(super) fn from_row(row: &Row) -> Self {
        let mut arrival = Self::from_id(row.id.cast_signed());
        if arrival.time > row.received_at.cast_signed() + ID_AHEAD_MS_MAX {
            arrival.time = row.received_at.cast_signed();
        }
        arrival
    }

    /// Whether a series with this `latest_id` needs a row for the arrival.
    pub(super) fn needs_row(self, latest_id: i64) -> bool {
        self.id >= latest_id && self != Self::from_id(latest_id)
    }
}

impl Tables<'_> {
    /// Returns an expression for the highest document id of a series. The statement must call the
    /// table of series `own`.
    pub(super) fn arrival_id_sql(&mut self) -> Result<String, Error> {
        self.arrival_sql("arrival_id", "own.latest_id")
    }

    /// The same for the arrival time of that document.
    pub(super) fn arrival_time_sql(&mut self) -> Result<String, Error> {
        self.arrival_sql("received_at", "own.latest_id / 1000")
    }

    fn arrival_sql(&mut self, column: &str, default: &str) -> Result<String, Error> {
        Ok(match self.arrivals_table()? {
            Some(table) => format!(
                "coalesce((SELECT {column} FROM {table} AS late WHERE late.series = own.series \
                 AND arrival_id >= own.latest_id), {default})"
            ),
            None => default.to_owned(),
        })
    }

    /// Stores arrivals by the numbers of their series, except where a later one is stored.
    pub(super) fn save_arrivals(&mut self, arrivals: &BTreeMap<i64, Arrival>) -> Result<(), Error> {
        if arrivals.is_empty() {
            return Ok(());
        }
        let table = match self.arrivals_table()? {
            Some(table) => table,
            None => self.create_arrivals_table()?,
        };
        let columns = [
            Column::Integers(arrivals.keys().copied().collect()),
            Column::Integers(arrivals.values().map(|arrival| arrival.id).collect()),
            Column::Integers(arrivals.values().map(|arrival| arrival.time).collect()),
        ];
        let conflict = "ON CONFLICT (series) DO UPDATE SET arrival_id = excluded.arrival_id, \
                        received_at = excluded.received_at \
                        WHERE excluded.arrival_id > own.arrival_id";
        self.db.insert(&table, &columns, conflict)
    }

    /// Deletes the rows of series that no longer exist.
    pub(super) fn delete_unused_arrivals(&mut self) -> Result<(), Error> {
        if let Some(table) = self.arrivals_table()? {
            self.db.execute(&format!(
                "DELETE FROM {table} AS late WHERE NOT EXISTS \
                 (SELECT 1 FROM {} AS own WHERE own.series = late.series)",
                self.series
            ))?;
        }
        Ok(())
    }

    /// Returns the SQL name of the table, if it exists.
    fn arrivals_table(&mut self) -> Result<Option<String>, Error> {
        let name = names::series_table(self.name, KIND);
        Ok(self.db.has_table(&name)?.then(|| self.db.table(&name)))
    }

    fn create_arrivals_table(&mut self) -> Result<String, Error> {
        let table = self.db.table(&names::series_table(self.name, KIND));
        let key = names::column_index(self.name, "key_arrivals");
        let options = self.table_options();
        self.db.execute(&format!(
            "CREATE TABLE {table} (series bigint NOT NULL, arrival_id bigint NOT NULL, \
             received_at bigint NOT NULL, CONSTRAINT {key} PRIMARY KEY (series)) {options}"
        ))?;
        Ok(table)
    }
}
