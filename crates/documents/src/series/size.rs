//! Measures the disk space that series use.

use std::time::Instant;

use super::Series;
use super::tables::Tables;
use crate::Error;
use crate::sink::pool::READ_TIMEOUT;
use crate::sink::{Dialect, names};

impl Series<'_> {
    /// Returns the size of the series' tables. With SQLite, this reads all of their pages.
    pub fn measure_bytes(self) -> Result<u64, Error> {
        let mut bytes = 0;
        for name in names::all_series_tables(self.name) {
            bytes += self.read(Instant::now() + READ_TIMEOUT, |tables| {
                let select = match tables.db.dialect() {
                    Dialect::Sqlite => {
                        format!("SELECT coalesce(sum(pgsize), 0) FROM dbstat WHERE name = '{name}'")
                    }
                    Dialect::Postgres => format!(
                        "SELECT coalesce(pg_total_relation_size(to_regclass('{}')), 0)",
                        tables.db.table(&name)
                    ),
                };
                select_integer(tables, &select)
            })?;
        }
        Ok(bytes.cast_unsigned())
    }

    /// Returns the size of the used pages of the whole SQLite file, without reading them.
    pub fn used_file_bytes(self) -> Result<i64, Error> {
        // Unlike a read, this transaction does not compete with queries for a connection.
        self.write_even_if_full(|tables, _| {
            let pages = select_integer(tables, "PRAGMA page_count")?;
            let unused_pages = select_integer(tables, "PRAGMA freelist_count")?;
            Ok((pages - unused_pages) * select_integer(tables, "PRAGMA page_size")?)
        })
    }
}

pub(super) fn select_integer(tables: &mut Tables<'_>, select: &str) -> Result<i64, Error> {
    let mut value = 0;
    tables.db.select(select, None, &mut |row| {
        value = row.integer(0)?;
        Ok(())
    })?;
    Ok(value)
}
