//! A common interface to the transactions of SQLite and PostgreSQL, so that time series need only
//! one implementation.

use std::time::Instant;

use menzil_model::CollectionName;

use super::{Cursor, Dialect, Retention};
use crate::Error;
use crate::document::Row;

/// Runs transactions.
pub trait Database {
    /// Runs a transaction that changes nothing.
    fn run_read(&self, deadline: Instant, work: &mut TransactionBody<'_>) -> Result<(), Error>;

    /// Runs a transaction that stores documents or time series.
    fn run_write(&self, work: &mut TransactionBody<'_>) -> Result<(), Error>;

    /// Runs a transaction that must also work on a full disk. It is repeated with fewer rows until
    /// it fits.
    fn run_deletion(&self, work: &mut DeletionBody<'_>) -> Result<(), Error>;
}

/// The statements of a transaction.
pub type TransactionBody<'a> = dyn FnMut(&mut dyn Transaction) -> Result<(), Error> + 'a;

/// The body of [`Database::run_deletion`]. Its second argument is the most rows that it may change.
pub type DeletionBody<'a> = dyn FnMut(&mut dyn Transaction, u64) -> Result<(), Error> + 'a;

/// Receives the rows of a statement.
pub type RecordCallback<'a> = dyn FnMut(&dyn Record) -> Result<(), Error> + 'a;

/// An open transaction.
pub trait Transaction {
    /// Returns the kind of database in which the transaction runs.
    fn dialect(&self) -> Dialect;

    /// Returns a table's name quoted for use in SQL. `name` must contain no quotes.
    fn table(&self, name: &str) -> String;

    /// Whether a table exists.
    fn has_table(&mut self, name: &str) -> Result<bool, Error>;

    /// Runs one statement, and returns the number of rows that it changed.
    fn execute(&mut self, sql: &str) -> Result<u64, Error>;

    /// Runs a query. If `keys` is given, `sql` must end with `WHERE column`, and selects the rows
    /// in which that column equals one of the keys.
    fn select(
        &mut self,
        sql: &str,
        keys: Option<&[&str]>,
        each: &mut RecordCallback<'_>,
    ) -> Result<(), Error>;

    /// Inserts rows in order. `conflict` is empty or an `ON CONFLICT` clause, which refers to the
    /// existing row as `own`.
    fn insert(&mut self, table: &str, columns: &[Column<'_>], conflict: &str) -> Result<(), Error>;

    /// Raises the schema version, so that a release without series refuses the database.
    fn upgrade_schema_for_series(&mut self) -> Result<(), Error>;

    /// Returns a collection's cursor, which identifies the last message that it has stored.
    fn cursor(&mut self, name: &CollectionName) -> Result<Cursor, Error>;

    /// See [`super::Sink::append`].
    fn append(
        &mut self,
        name: &CollectionName,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error>;

    /// Applies retention like [`super::Sink::trim`], but deletes at most `rows_max` documents, and
    /// none with an id above `id_max`.
    fn trim(
        &mut self,
        name: &CollectionName,
        retention: Retention,
        rows_max: u64,
        id_max: i64,
    ) -> Result<u64, Error>;
}

/// The values of one column for [`Transaction::insert`].
pub enum Column<'a> {
    /// `bigint`.
    Integers(Vec<i64>),
    /// `double precision`.
    Floats(Vec<f64>),
    /// `text`.
    Texts(Vec<&'a str>),
}

/// A row of a result.
pub trait Record {
    /// A `bigint`.
    fn integer(&self, column: usize) -> Result<i64, Error>;
    /// A `double precision`.
    fn float(&self, column: usize) -> Result<f64, Error>;
    /// A `text`.
    fn text(&self, column: usize) -> Result<&str, Error>;
}
