//! Implements [`Database`] and [`Transaction`], through which time series run SQL, for PostgreSQL.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use menzil_model::CollectionName;
use tokio_postgres::types::{ToSql, Type};

use super::connection::Connection;
use super::owner::ClaimMode;
use super::{CANCEL_TIMEOUT, Postgres, Role, WRITE_TIMEOUT, read, schema, write};
use crate::Error;
use crate::document::Row;
use crate::sink::transaction::{
    Column, Database, DeletionBody, Record, RecordCallback, Transaction, TransactionBody,
};
use crate::sink::trim::DOCUMENTS_MAX;
use crate::sink::{Cursor, Dialect, Retention, SERIES_SCHEMA_VERSION};

struct OpenTransaction<'a> {
    connection: &'a mut Connection,
    /// The time limit of each statement.
    timeout: Duration,
}

impl Database for Postgres {
    fn run_read(&self, deadline: Instant, work: &mut TransactionBody<'_>) -> Result<(), Error> {
        let mut lease = self.readers.acquire(deadline)?;
        let timeout = deadline.saturating_duration_since(Instant::now()) + CANCEL_TIMEOUT;
        let connect = || self.connect(Role::Reader);
        Self::with_connection(&mut lease.connection, connect, |connection| {
            connection.run(timeout, async |db| Ok(db.begin_read(deadline).await?))?;
            work(&mut OpenTransaction {
                connection,
                timeout,
            })?;
            connection.run(timeout, async |db| Ok(db.batch_execute("ROLLBACK").await?))
        })
    }

    fn run_write(&self, work: &mut TransactionBody<'_>) -> Result<(), Error> {
        self.transaction(ClaimMode::Use, |connection| {
            work(&mut OpenTransaction {
                connection,
                timeout: 2 * WRITE_TIMEOUT,
            })
        })
    }

    fn run_deletion(&self, work: &mut DeletionBody<'_>) -> Result<(), Error> {
        // Unlike with SQLite, a deletion is not retried with fewer rows.
        self.run_write(&mut |db| work(db, DOCUMENTS_MAX))
    }
}

impl Transaction for OpenTransaction<'_> {
    fn dialect(&self) -> Dialect {
        Dialect::Postgres
    }

    fn table(&self, name: &str) -> String {
        format!("{}.\"{name}\"", self.connection.session().schema)
    }

    fn has_table(&mut self, name: &str) -> Result<bool, Error> {
        self.connection
            .run(self.timeout, async |db| schema::has_table(db, name).await)
    }

    fn execute(&mut self, sql: &str) -> Result<u64, Error> {
        self.connection.run(self.timeout, async |db| {
            Ok(db.execute_typed(sql, &[]).await?)
        })
    }

    fn select(
        &mut self,
        sql: &str,
        keys: Option<&[&str]>,
        each: &mut RecordCallback<'_>,
    ) -> Result<(), Error> {
        // With keys, the caller's statement ends with `WHERE column`.
        let comparison = if keys.is_some() { " = ANY ($1)" } else { "" };
        let sql = format!("{sql}{comparison}");
        let parameters = keys.map(|keys| (keys, Type::TEXT_ARRAY));
        self.connection.run(self.timeout, async |db| {
            let stream = db
                .query_typed_raw(&sql, parameters)
                .await
                .map_err(read::query_error)?;
            let mut rows = pin!(stream);
            while let Some(row) = rows.try_next().await.map_err(read::query_error)? {
                each(&row)?;
            }
            Ok(())
        })
    }

    fn insert(&mut self, table: &str, columns: &[Column<'_>], conflict: &str) -> Result<(), Error> {
        // Each column is sent as one array, and `unnest` turns the arrays into rows. The `conflict`
        // clause refers to the existing row as `own`.
        let arrays = (1..=columns.len())
            .map(|number| format!("unnest(${number})"))
            .collect::<Vec<_>>()
            .join(", ");
        let insert = format!("INSERT INTO {table} AS own SELECT {arrays} {conflict}");
        let parameters: Vec<_> = columns
            .iter()
            .map(|column| match column {
                Column::Integers(values) => (values as &(dyn ToSql + Sync), Type::INT8_ARRAY),
                Column::Floats(values) => (values as _, Type::FLOAT8_ARRAY),
                Column::Texts(values) => (values as _, Type::TEXT_ARRAY),
            })
            .collect();
        self.connection.run(self.timeout, async |db| {
            db.execute_typed(&insert, &parameters).await?;
            Ok(())
        })
    }

    fn upgrade_schema_for_series(&mut self) -> Result<(), Error> {
        let table = self.table("_schema");
        let set_version = format!("UPDATE {table} SET version = {SERIES_SCHEMA_VERSION}");
        self.execute(&set_version).map(drop)
    }

    fn cursor(&mut self, name: &CollectionName) -> Result<Cursor, Error> {
        self.connection.run(self.timeout, async |db| {
            Ok(read::collection_state(db, name).await?.cursor)
        })
    }

    fn append(
        &mut self,
        name: &CollectionName,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error> {
        self.connection.run(self.timeout, async |db| {
            write::append(db, name, rows, from, to).await
        })
    }

    fn trim(
        &mut self,
        name: &CollectionName,
        retention: Retention,
        _rows_max: u64,
        id_max: i64,
    ) -> Result<u64, Error> {
        // `write::trim` applies `DOCUMENTS_MAX`, which is the only limit that `run_deletion`
        // passes.
        self.connection.run(self.timeout, async |db| {
            write::trim(db, name, retention, id_max).await
        })
    }
}

impl Record for tokio_postgres::Row {
    fn integer(&self, column: usize) -> Result<i64, Error> {
        Ok(self.try_get(column)?)
    }

    fn float(&self, column: usize) -> Result<f64, Error> {
        Ok(self.try_get(column)?)
    }

    fn text(&self, column: usize) -> Result<&str, Error> {
        Ok(self.try_get(column)?)
    }
}
