//! Records when each series last received a reading, whatever time the device gave for it.
//!
//! A document's id is its arrival time in microseconds. The reading that arrived last is normally
//! the series' latest one, whose id is already stored. Only other ids go into the optional table
//! `_arrivals_NAME`.
//!
//! Invariant: a row counts only while its id is above the series' `latest_id`. Release 0.3.0 can
//! therefore write the series without updating the table.

use std::collections::BTreeMap;

use super::tables::Tables;
use crate::Error;
use crate::sink::names;
use crate::sink::transaction::Column;

const KIND: &str = "arrivals";

impl Tables<'_> {
    /// Returns an expression for the highest document id of a series. The statement must call the
    /// table of series `own`.
    pub(super) fn arrival_id_sql(&mut self) -> Result<String, Error> {
        Ok(match self.arrivals_table()? {
            Some(table) => format!(
                "coalesce((SELECT arrival_id FROM {table} AS late WHERE late.series = own.series \
                 AND arrival_id > own.latest_id), own.latest_id)"
            ),
            None => "own.latest_id".to_owned(),
        })
    }

    /// Stores document ids by the numbers of their series, except where a higher one is stored.
    pub(super) fn save_arrivals(&mut self, ids: &BTreeMap<i64, i64>) -> Result<(), Error> {
        if ids.is_empty() {
            return Ok(());
        }
        let table = match self.arrivals_table()? {
            Some(table) => table,
            None => self.create_arrivals_table()?,
        };
        let columns = [
            Column::Integers(ids.keys().copied().collect()),
            Column::Integers(ids.values().copied().collect()),
        ];
        let conflict = "ON CONFLICT (series) DO UPDATE SET arrival_id = excluded.arrival_id \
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
             CONSTRAINT {key} PRIMARY KEY (series)) {options}"
        ))?;
        Ok(table)
    }
}
