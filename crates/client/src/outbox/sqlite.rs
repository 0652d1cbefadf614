//! An outbox in a SQLite file. The `file` module has the SQL statements, and the `reader` module
//! selects the next rows to publish.
//!
//! The application adds each message as a row. The *relay* is the task that publishes the rows and
//! deletes them once they are confirmed. A *failed* row was returned or refused by the broker, and
//! stays until it is retried or discarded.

mod file;
mod reader;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::Connection;
use tokio::sync::{Mutex, Notify, Semaphore};

use self::reader::Reader;
use super::row::StoredMessage;
use super::{FailedRow, OutboxCounts, PAGE_ROWS_MAX, Relay, RelayEvent, RelayOptions};
use crate::{Error, ErrorKind, Message, Publisher, ShortString};

/// An outbox in a file of its own, for an application without a database.
///
/// Rows are sent in the order in which they were added, also after an outage or a crash. Only a
/// message that got a nack, or a failed one that is retried, is overtaken by later ones.
///
/// The file is locked until the last clone and the relay are gone. It must be on a local disk. It
/// reuses the space of deleted rows, and shrinks once most of its rows have been deleted.
///
/// ```no_run
/// use menzil_client::outbox::{RelayOptions, SqliteOutbox};
/// use menzil_client::{ConnectOptions, Message, Publisher, PublisherOptions};
///
/// # async fn example() -> Result<(), menzil_client::Error> {
/// let broker = ConnectOptions::new("amqp://localhost")?;
/// let publisher = Publisher::start(broker, PublisherOptions::default());
/// let outbox = SqliteOutbox::open("outbox.db").await?;
/// let relay = outbox.relay(publisher, RelayOptions::default(), |event| eprintln!("{event:?}"))?;
///
/// outbox.add(Message::new("", "orders", "order 17")).await?;
/// relay.run_until_empty().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct SqliteOutbox(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    path: Arc<Path>,
    connection: Arc<Mutex<Connection>>,
    /// A single permit, which the running relay holds so that no second relay can start.
    relay: Arc<Semaphore>,
    /// Wakes the relay when there are new or retried rows.
    added: Notify,
    /// Whether failed rows were retried. The relay may have passed them, so it must read from the
    /// start again.
    has_retried: AtomicBool,
}

/// A valid message with its ID, for [`SqliteOutbox::add_batch`].
#[derive(Clone, Debug)]
pub struct NewRow {
    message_id: ShortString,
    number: Option<u64>,
    stored: StoredMessage,
}

/// A row that has yet to be confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitingRow {
    /// The row's ID.
    pub row_id: i64,
    /// The number that was set with [`NewRow::with_number`].
    pub number: Option<u64>,
}

impl NewRow {
    /// Validates a message, and gives it an ID unless it has one.
    pub fn new(message: Message) -> Result<Self, Error> {
        let (message_id, stored) = StoredMessage::encode(message)?;
        Ok(Self {
            message_id,
            number: None,
            stored,
        })
    }

    /// Sets a number that identifies the row in failure reports, such as a line number of the
    /// input.
    #[must_use]
    pub fn with_number(mut self, number: u64) -> Self {
        self.number = Some(number);
        self
    }

    /// The message's ID.
    pub fn message_id(&self) -> &ShortString {
        &self.message_id
    }
}

impl SqliteOutbox {
    /// Opens an outbox, or creates one that only its owner can read.
    ///
    /// It fails if the file is in use, is not an outbox, or has an unknown format version.
    pub async fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path: Arc<Path> = path.as_ref().into();
        let file_path = Arc::clone(&path);
        let connection = run_blocking(&path, move || file::open(&file_path)).await?;
        Ok(Self(Arc::new(Shared {
            path,
            connection: Arc::new(Mutex::new(connection)),
            relay: Arc::new(Semaphore::new(1)),
            added: Notify::new(),
            has_retried: AtomicBool::new(false),
        })))
    }

    /// Adds a message, and returns its ID when it is on the disk.
    pub async fn add(&self, message: Message) -> Result<ShortString, Error> {
        let row = NewRow::new(message)?;
        let message_id = row.message_id.clone();
        self.add_batch(vec![row]).await?;
        Ok(message_id)
    }

    /// Adds all rows or none, with one sync, and returns their row IDs when they are on the disk.
    /// Row IDs ascend, and are never used twice in a file.
    ///
    /// ```
    /// use menzil_client::Message;
    /// use menzil_client::outbox::{NewRow, SqliteOutbox};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("outbox.db");
    /// let outbox = SqliteOutbox::open(path).await?;
    /// let mut rows = Vec::new();
    /// for (number, line) in (1..).zip(["first", "second"]) {
    ///     rows.push(NewRow::new(Message::new("", "lines", line))?.with_number(number));
    /// }
    /// outbox.add_batch(rows).await?;
    /// assert_eq!(outbox.counts().await?.waiting, 2);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn add_batch(&self, rows: Vec<NewRow>) -> Result<Range<i64>, Error> {
        let row_ids = self
            .with_connection(move |connection| file::insert(connection, &rows))
            .await?;
        self.0.added.notify_one();
        Ok(row_ids)
    }

    /// The last [number](NewRow::with_number) that was added, even if its row is gone. After a
    /// crash, it says how much of an input was stored.
    pub async fn last_number(&self) -> Result<Option<u64>, Error> {
        self.with_connection(|connection| file::last_number(connection))
            .await
    }

    /// Clears [`last_number`](Self::last_number), for example at the end of an input.
    pub async fn clear_last_number(&self) -> Result<(), Error> {
        self.with_connection(|connection| file::set_last_number(connection, None))
            .await
    }

    /// Counts the rows, which reads the whole file. For progress, use [`Relay::counts`].
    pub async fn counts(&self) -> Result<OutboxCounts, Error> {
        self.with_connection(|connection| file::counts(connection))
            .await
    }

    /// Lists up to `limit` failed rows, and at most 10,000, whose row IDs are above `after`.
    /// Pass 0 for the first page.
    pub async fn failed(&self, after: i64, limit: u32) -> Result<Vec<FailedRow>, Error> {
        let limit = limit.min(PAGE_ROWS_MAX);
        self.with_connection(move |connection| file::list_failed(connection, after, limit))
            .await
    }

    /// Lists the rows that have not failed, in pages like those of [`failed`](Self::failed).
    pub async fn waiting(&self, after: i64, limit: u32) -> Result<Vec<WaitingRow>, Error> {
        let limit = limit.min(PAGE_ROWS_MAX);
        self.with_connection(move |connection| file::list_waiting(connection, after, limit))
            .await
    }

    /// Lets the relay send failed rows again. Returns how many of the IDs named a failed row.
    pub async fn retry(&self, row_ids: &[i64]) -> Result<u64, Error> {
        let outbox = self.clone();
        let row_ids = row_ids.to_vec();
        self.with_connection(move |connection| {
            let count = file::execute_for_each(connection, file::RETRY_SQL, &row_ids)?;
            // Tell the relay from this closure, which completes even if the caller's future is
            // dropped.
            outbox.0.has_retried.store(true, Ordering::SeqCst);
            outbox.0.added.notify_one();
            Ok(count)
        })
        .await
    }

    /// Deletes failed rows. Returns how many of the IDs named a failed row.
    pub async fn discard(&self, row_ids: &[i64]) -> Result<u64, Error> {
        let row_ids = row_ids.to_vec();
        self.with_connection(move |connection| {
            file::execute_for_each(connection, file::DISCARD_SQL, &row_ids)
        })
        .await
    }

    /// Starts the relay, unless one is running. It calls `report` for each problem, and waits for
    /// the call to return.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn relay(
        &self,
        publisher: Publisher,
        options: RelayOptions,
        report: impl FnMut(RelayEvent) + Send + 'static,
    ) -> Result<Relay, Error> {
        let permit = Arc::clone(&self.0.relay)
            .try_acquire_owned()
            .map_err(|_| Error::invalid("the outbox already has a relay; await its stop first"))?;
        let reader = Reader::new(self.clone(), options.clone(), permit);
        Ok(Relay::spawn(reader, publisher, options, report))
    }

    /// Runs `work` with the connection on a blocking thread.
    async fn with_connection<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let mut connection = Arc::clone(&self.0.connection).lock_owned().await;
        let work = move || work(&mut connection).map_err(|error| file::from_sqlite_error(&error));
        run_blocking(&self.0.path, work).await
    }
}

async fn run_blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(Error::new(ErrorKind::Database, error)))
        .map_err(|error| error.context(format!("outbox {}", path.display())))
}
