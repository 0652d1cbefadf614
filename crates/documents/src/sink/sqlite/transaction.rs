//! Implements [`Database`] and [`Transaction`], through which time series run SQL, for SQLite.

use std::cell::RefCell;
use std::time::Instant;

use menzil_model::CollectionName;
use rusqlite::{Connection, ErrorCode, Statement};

use super::{Sqlite, write};
use crate::Error;
use crate::document::Row;
use crate::sink::transaction::{
    Column, Database, DeletionBody, Record, RecordCallback, Transaction, TransactionBody,
};
use crate::sink::{Cursor, Dialect, Retention, SERIES_SCHEMA_VERSION, errors};

pub(super) struct OpenTransaction<'a>(pub(super) &'a Connection);

impl Database for Sqlite {
    fn run_read(&self, deadline: Instant, work: &mut TransactionBody<'_>) -> Result<(), Error> {
        self.check_undamaged()?;
        let outcome = self.read(deadline, |db| {
            work(&mut OpenTransaction(&*db.transaction()?))
        })?;
        outcome.ok_or_else(errors::table_not_found)
    }

    fn run_write(&self, work: &mut TransactionBody<'_>) -> Result<(), Error> {
        if !self.exists()? {
            return Err(errors::table_not_found());
        }
        self.write(|db| {
            // Nothing may be added unless space is set aside for deletions on a full disk.
            self.inventory.reserve.ensure_allocated()?;
            work(&mut OpenTransaction(db))
        })
    }

    fn run_deletion(&self, work: &mut DeletionBody<'_>) -> Result<(), Error> {
        if !self.exists()? {
            return Err(errors::table_not_found());
        }
        // The retry loop takes an `Fn`, but `work` is an `FnMut`.
        let work = RefCell::new(work);
        self.write_even_if_full(|db, rows_max| {
            work.borrow_mut()(&mut OpenTransaction(db), rows_max)
        })
    }
}

impl Transaction for OpenTransaction<'_> {
    fn dialect(&self) -> Dialect {
        Dialect::Sqlite
    }

    fn table(&self, name: &str) -> String {
        format!("\"{name}\"")
    }

    fn has_table(&mut self, name: &str) -> Result<bool, Error> {
        write::has_table(self.0, name)
    }

    fn execute(&mut self, sql: &str) -> Result<u64, Error> {
        Ok(self.0.execute(sql, [])? as u64)
    }

    fn select(
        &mut self,
        sql: &str,
        keys: Option<&[&str]>,
        each: &mut RecordCallback<'_>,
    ) -> Result<(), Error> {
        // With keys, the caller's statement ends with `WHERE column`.
        let comparison = if keys.is_some() { " = ?1" } else { "" };
        let mut select = self
            .0
            .prepare(&format!("{sql}{comparison}"))
            .map_err(query_error)?;
        let Some(keys) = keys else {
            return for_each_row(&mut select, each);
        };
        for key in keys {
            select.raw_bind_parameter(1, key)?;
            for_each_row(&mut select, each)?;
        }
        Ok(())
    }

    fn insert(&mut self, table: &str, columns: &[Column<'_>], conflict: &str) -> Result<(), Error> {
        let values = vec!["?"; columns.len()].join(", ");
        // `OR FAIL` saves the cost of a statement journal; an error rolls back the whole
        // transaction anyway. The `conflict` clause refers to the existing row as `own`.
        let insert = format!("INSERT OR FAIL INTO {table} AS own VALUES ({values}) {conflict}");
        let mut insert = self.0.prepare(&insert)?;
        let row_count = match columns.first() {
            Some(Column::Integers(values)) => values.len(),
            Some(Column::Floats(values)) => values.len(),
            Some(Column::Texts(values)) => values.len(),
            None => 0,
        };
        for row in 0..row_count {
            for (number, column) in (1..).zip(columns) {
                match column {
                    Column::Integers(values) => insert.raw_bind_parameter(number, values.get(row)),
                    Column::Floats(values) => insert.raw_bind_parameter(number, values.get(row)),
                    Column::Texts(values) => insert.raw_bind_parameter(number, values.get(row)),
                }?;
            }
            insert.raw_execute()?;
        }
        Ok(())
    }

    fn upgrade_schema_for_series(&mut self) -> Result<(), Error> {
        let set_version = format!("PRAGMA user_version = {SERIES_SCHEMA_VERSION}");
        Ok(self.0.execute_batch(&set_version)?)
    }

    fn cursor(&mut self, name: &CollectionName) -> Result<Cursor, Error> {
        Ok(write::require_collection(self.0, name)?.cursor)
    }

    fn append(
        &mut self,
        name: &CollectionName,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error> {
        write::append(self.0, name, rows, from, to)
    }

    fn trim(
        &mut self,
        name: &CollectionName,
        retention: Retention,
        rows_max: u64,
        id_max: i64,
    ) -> Result<u64, Error> {
        write::trim(self.0, name, retention, rows_max, id_max)
    }
}

impl Record for rusqlite::Row<'_> {
    fn integer(&self, column: usize) -> Result<i64, Error> {
        Ok(self.get(column)?)
    }

    fn float(&self, column: usize) -> Result<f64, Error> {
        Ok(self.get(column)?)
    }

    fn text(&self, column: usize) -> Result<&str, Error> {
        self.get_ref(column)?
            .as_str()
            .map_err(|error| errors::damage_detected(&format!("is damaged: {error}")))
    }
}

fn for_each_row(select: &mut Statement<'_>, each: &mut RecordCallback<'_>) -> Result<(), Error> {
    let mut rows = select.raw_query();
    while let Some(row) = rows.next().map_err(query_error)? {
        each(row)?;
    }
    Ok(())
}

fn query_error(error: rusqlite::Error) -> Error {
    if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) {
        return errors::timeout();
    }
    error.into()
}
