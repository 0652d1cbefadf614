//! Stores the collections (tables of JSON documents) of one virtual host in a PostgreSQL schema,
//! with one connection that writes and a pool of connections that read.
//!
//! Only one broker may write to a schema. The schema therefore stores a *claim*, which identifies
//! its current writer, and every write transaction checks that claim (see the module `owner`).

mod cancel;
mod connection;
mod index;
mod owner;
mod read;
mod schema;
mod server;
mod session;
mod tls;
mod transaction;
pub(super) mod write;

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_model::CollectionName;
use parking_lot::Mutex;
use sea_query::{SelectStatement, SimpleExpr};
use tokio_postgres::error::SqlState;

use self::connection::Connection;
use self::owner::{ClaimMode, ClaimStatus, SchemaOwner};
use self::schema::DropProgress;
pub(super) use self::server::Server;
use self::session::Session;
use super::pool::{Pool, READ_TIMEOUT};
use super::{
    CollectionInfo, Cursor, Dialect, EachRow, Fence, Removable, Retention, Sink, SqlResult, errors,
};
use crate::Error;
use crate::document::Row;

/// How long the broker waits for a write. An append gets one more second for each MiB.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long after a query's deadline the broker waits for the server to cancel it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a reader waits for the rest of an abandoned result before it closes the connection.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) struct Postgres {
    server: Arc<Server>,
    schema: String,
    owner: SchemaOwner,
    readers: Pool<Connection>,
    writer: Mutex<Option<Connection>>,
    /// Held while an index is created or deleted.
    indexing: Mutex<()>,
}

/// What a connection is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Reader,
    Writer(ClaimMode),
    Indexer,
}

impl Postgres {
    /// Creates the sink without connecting. In a cluster, `fence` checks that this node still
    /// leads.
    pub(super) fn new(server: Arc<Server>, schema: String, fence: Option<Fence>) -> Self {
        Self {
            owner: SchemaOwner::new(server.identity.clone(), fence),
            server,
            schema,
            readers: Pool::new(),
            writer: Mutex::new(None),
            indexing: Mutex::new(()),
        }
    }

    /// Runs `write` in one transaction on the connection that writes.
    fn write<T>(
        &self,
        claim_mode: ClaimMode,
        timeout: Duration,
        write: impl AsyncFnOnce(&Session) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.transaction(claim_mode, |connection| {
            connection.run(timeout, async |db| write(db).await)
        })
    }

    /// Runs one transaction on the connection that writes, after checking the claim. Unlike with
    /// [`Postgres::write`], `work` can make several blocking calls.
    fn transaction<T>(
        &self,
        claim_mode: ClaimMode,
        work: impl FnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let owner = &self.owner;
        let slot = &mut *self.writer.lock();
        let role = Role::Writer(claim_mode);
        Self::with_connection(
            slot,
            || self.connect(role),
            |connection| {
                let status =
                    connection.run(WRITE_TIMEOUT, async |db| owner.begin(db, claim_mode).await)?;
                // Only the current leader may replace another writer's claim.
                if !matches!(status, ClaimStatus::Claimed) {
                    owner.check_leadership()?;
                }
                connection.run(WRITE_TIMEOUT, async |db| {
                    owner.claim(db, status, claim_mode).await
                })?;
                let result = work(connection)?;
                connection.run(WRITE_TIMEOUT, async |db| {
                    Ok(db.batch_execute("COMMIT").await?)
                })?;
                Ok(result)
            },
        )
    }

    /// Changes an index on a connection of its own, so that appends continue.
    fn change_index<T>(
        &self,
        change: impl AsyncFnOnce(&mut Session) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let _indexing = self.indexing.lock();
        // The empty slot opens a new connection, which is closed afterwards.
        self.run(&mut None, Role::Indexer, index::TIMEOUT, change)
    }

    fn run<T>(
        &self,
        slot: &mut Option<Connection>,
        role: Role,
        timeout: Duration,
        work: impl AsyncFnOnce(&mut Session) -> Result<T, Error>,
    ) -> Result<T, Error> {
        Self::with_connection(
            slot,
            || self.connect(role),
            |connection| connection.run(timeout, work),
        )
    }

    /// Runs `work` on the connection in `slot`, and opens one if necessary. The connection is
    /// closed if the database has failed. After any other error, it is rolled back and kept.
    fn with_connection<T>(
        slot: &mut Option<Connection>,
        connect: impl FnOnce() -> Result<Connection, Error>,
        work: impl FnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut connection = match slot.take().filter(Connection::is_open) {
            Some(connection) => connection,
            None => connect()?,
        };
        let result = work(&mut connection);
        let is_usable = match &result {
            Ok(_) => true,
            // A locked table is also reported as unavailable, but the connection still works.
            Err(error @ Error::Unavailable(_)) if !errors::is_locked(error) => false,
            Err(_) => connection.roll_back(CANCEL_TIMEOUT),
        };
        *slot = is_usable.then_some(connection);
        result
    }

    fn connect(&self, role: Role) -> Result<Connection, Error> {
        let owner = &self.owner;
        let mut connection = Connection::open(&self.server, &self.schema)?;
        connection.run(WRITE_TIMEOUT, async |db| {
            db.prepare().await?;
            // A take-over replaces another broker's claim, so it must not fail because of that
            // claim.
            if role == Role::Writer(ClaimMode::TakeOver) {
                return Ok(());
            }
            owner.check_ownership(db).await
        })?;
        match role {
            Role::Reader => return Ok(connection),
            Role::Indexer => {
                connection.run(WRITE_TIMEOUT, async |db| index::disable_timeouts(db).await)?;
            }
            Role::Writer(_) => {
                // A former leader must not terminate its successor's session.
                owner.check_leadership()?;
                connection.run(WRITE_TIMEOUT, async |db| {
                    owner.terminate_lock_holders(db).await?;
                    SchemaOwner::hold_session_lock(db).await
                })?;
            }
        }
        // The leadership may have ended while the connection was being set up.
        owner.check_leadership()?;
        Ok(connection)
    }
}

impl Sink for Postgres {
    fn dialect(&self) -> Dialect {
        Dialect::Postgres
    }

    fn open_collection(&self, name: &CollectionName) -> Result<Cursor, Error> {
        self.write(ClaimMode::Create, WRITE_TIMEOUT, async |client| {
            write::open_collection(client, name).await
        })
    }

    fn append(
        &self,
        name: &CollectionName,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error> {
        let bytes: u64 = rows.iter().map(|row| row.doc.len() as u64).sum();
        self.write(
            ClaimMode::Use,
            WRITE_TIMEOUT + Duration::from_secs(bytes >> 20),
            async |client| write::append(client, name, rows, from, to).await,
        )
    }

    fn trim(&self, name: &CollectionName, retention: Retention) -> Result<u64, Error> {
        self.write(ClaimMode::Use, WRITE_TIMEOUT, async |client| {
            // `i64::MAX` allows the deletion of any id.
            write::trim(client, name, retention, i64::MAX).await
        })
    }

    fn collections(&self) -> Result<Vec<CollectionInfo>, Error> {
        let mut lease = self.readers.acquire(Instant::now() + READ_TIMEOUT)?;
        self.run(
            &mut lease.connection,
            Role::Reader,
            READ_TIMEOUT,
            async |client| read::collections(client).await,
        )
    }

    fn drop_collection(&self, name: &CollectionName) -> Result<(), Error> {
        self.write(ClaimMode::Use, WRITE_TIMEOUT, async |client| {
            write::drop_collection(client, name).await
        })
    }

    fn create_index(
        &self,
        name: &CollectionName,
        path: &str,
        key: &SimpleExpr,
    ) -> Result<bool, Error> {
        self.change_index(async |client| index::create(client, name, path, key).await)
    }

    fn drop_index(&self, name: &CollectionName, path: &str) -> Result<(), Error> {
        self.change_index(async |client| index::remove(client, name, path).await)
    }

    fn select(
        &self,
        query: &SelectStatement,
        deadline: Instant,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error> {
        let mut lease = self.readers.acquire(deadline)?;
        let timeout = deadline.saturating_duration_since(Instant::now()) + CANCEL_TIMEOUT;
        let flow = self.run(
            &mut lease.connection,
            Role::Reader,
            timeout,
            async |client| {
                let select = read::select(client, query, deadline, each);
                cancel::run_cancellable(&self.server, client, select).await
            },
        )?;
        if flow.is_break() {
            // The server still sends the remaining rows. Only closing stops a long result.
            if let Some(connection) = &lease.connection
                && !connection.wait_until_idle(DRAIN_TIMEOUT)
            {
                lease.connection = None;
            }
        }
        Ok(())
    }

    fn sql(&self, _: &str, _: &dyn Fn(&CollectionName) -> bool) -> Result<SqlResult, Error> {
        Err(Error::Invalid(format!(
            "the collections are in PostgreSQL: use psql to query the tables in schema \"{}\"",
            self.schema
        )))
    }

    fn database(&self) -> Result<&dyn super::transaction::Database, Error> {
        Ok(self)
    }

    fn schema(&self) -> Option<&str> {
        Some(&self.schema)
    }

    fn take_over(&self) -> Result<(), Error> {
        // The transaction itself records the new owner, so there is nothing else to do.
        self.write(ClaimMode::TakeOver, WRITE_TIMEOUT, async |_| Ok(()))
    }
}

impl Removable for Postgres {
    /// Deletes the schema step by step. A schema of another broker is left alone, without an error.
    fn remove(&self) -> Result<(), Error> {
        loop {
            match self.write(ClaimMode::Use, WRITE_TIMEOUT, schema::drop_step) {
                Ok(DropProgress::Unfinished) => {}
                Ok(DropProgress::Finished) => break,
                Err(error) if errors::is_schema_not_owned(&error.to_string()) => break,
                Err(error) => return Err(error),
            }
        }
        *self.writer.lock() = None;
        self.readers.close_idle();
        Ok(())
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
            return errors::locked();
        }
        Self::Unavailable(format!("PostgreSQL failed: {}", error_message(&error)))
    }
}

/// The text of an error without its detail, which can quote documents.
fn error_message(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}
