//! An inbox in a SQLite table. An inbox records the IDs of handled messages in the handler's own
//! transaction, so that the handler can skip duplicates.

use std::fmt::Display;
use std::time::Duration;

use rusqlite::{Connection, Transaction};

use crate::{Error, ErrorKind, Message, sql};

/// The lowest value of `PRAGMA synchronous` at which every commit is synced.
const SYNCHRONOUS_FULL: i64 = 2;

/// An [inbox](super) in a table of the application's SQLite database.
///
/// Its methods block. In a handler, run the transaction with `tokio::task::spawn_blocking`.
///
/// ```
/// use menzil_client::inbox::SqliteInbox;
/// use menzil_client::{Message, rusqlite};
///
/// let mut database = rusqlite::Connection::open_in_memory()?;
/// database.execute_batch("CREATE TABLE invoices (body BLOB)")?;
/// let inbox = SqliteInbox::new("billing");
/// inbox.create_table(&database)?;
///
/// let message = Message::new("", "orders", "17").with_id("order-17");
/// for delivery in [&message, &message] {
///     let transaction = database.transaction()?;
///     if inbox.record(&transaction, delivery)? {
///         transaction.execute("INSERT INTO invoices VALUES (?)", [&*delivery.body])?;
///     }
///     transaction.commit()?;
/// }
/// let count: u32 = database.query_one("SELECT count(*) FROM invoices", [], |row| row.get(0))?;
/// assert_eq!(count, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct SqliteInbox {
    consumer: String,
    /// The quoted name of the table.
    table: String,
}

impl SqliteInbox {
    /// Creates the inbox of a consumer, which uses the table `menzil_inbox`.
    ///
    /// Processes that share a queue use the same `consumer` name. Consumers with different names
    /// can share the table, and each handles a message once.
    pub fn new(consumer: impl Into<String>) -> Self {
        Self {
            consumer: consumer.into(),
            table: super::DEFAULT_TABLE.to_owned(),
        }
    }

    /// Uses another table of the main database.
    pub fn with_table(mut self, name: &str) -> Result<Self, Error> {
        self.table = sql::quote(name)?;
        Ok(self)
    }

    /// Creates the table unless it exists, and turns on `PRAGMA fullfsync`, without which a commit
    /// on macOS can be lost in a power failure. Turn it on yourself for any other connection.
    pub fn create_table(&self, connection: &Connection) -> Result<(), Error> {
        let statement = format!(
            "PRAGMA fullfsync = ON;
             CREATE TABLE IF NOT EXISTS {} (
                 consumer TEXT NOT NULL,
                 message_id BLOB NOT NULL,
                 deliveries INTEGER NOT NULL DEFAULT 1,
                 recorded_at INTEGER NOT NULL DEFAULT (unixepoch()),
                 PRIMARY KEY (consumer, message_id)) WITHOUT ROWID",
            self.table
        );
        connection
            .execute_batch(&statement)
            .map_err(|error| self.database_error(error))
    }

    /// Records the message's ID, and returns whether it is new. Commit the transaction either way.
    ///
    /// Call it first in the transaction, so that it waits for other writers up to the connection's
    /// busy timeout. It fails unless `PRAGMA synchronous` is `FULL`, the default, or `EXTRA`.
    pub fn record(&self, transaction: &Transaction<'_>, message: &Message) -> Result<bool, Error> {
        let id = super::message_id(message)?;
        let level: i64 = transaction
            .pragma_query_value(None, "synchronous", |row| row.get(0))
            .map_err(|error| self.database_error(error))?;
        if level < SYNCHRONOUS_FULL {
            return Err(
                self.database_error("commits are not durable; set PRAGMA synchronous = FULL")
            );
        }
        let statement = format!(
            "INSERT INTO {} (consumer, message_id) VALUES (?, ?)
             ON CONFLICT (consumer, message_id)
             DO UPDATE SET deliveries = deliveries + 1, recorded_at = unixepoch()
             RETURNING deliveries = 1",
            self.table
        );
        transaction
            .prepare_cached(&statement)
            .and_then(|mut insert| insert.query_one((&self.consumer, id), |row| row.get(0)))
            .map_err(|error| self.database_error(error))
    }

    /// Deletes this consumer's IDs that were last recorded more than `age` ago, and returns their
    /// number. It scans all of the consumer's rows.
    ///
    /// A duplicate that arrives after its ID was deleted is handled again, so `age` must exceed the
    /// longest time that a message can spend in an outbox and a queue.
    pub fn prune(&self, connection: &Connection, age: Duration) -> Result<u64, Error> {
        let statement = format!(
            "DELETE FROM {} WHERE consumer = ? AND unixepoch() - recorded_at > ?",
            self.table
        );
        let count = connection
            .execute(&statement, (&self.consumer, age.as_secs_f64()))
            .map_err(|error| self.database_error(error))?;
        Ok(count as u64)
    }

    fn database_error(&self, cause: impl Display) -> Error {
        Error::new(ErrorKind::Database, cause).context(format!("inbox {}", self.table))
    }
}
