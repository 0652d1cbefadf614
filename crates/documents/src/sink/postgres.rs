//! The PostgreSQL sink: one schema, one writer and a pool of readers.

mod cancel;
mod connection;
mod index;
mod read;
mod schema;
mod server;
mod tls;
mod write;

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_model::CollectionName;
use parking_lot::Mutex;
use sea_query::{SelectStatement, SimpleExpr};
use tokio_postgres::Client;

use self::connection::Connection;
use self::schema::Role;
pub(super) use self::server::Server;
use super::pool::{Pool, READ_TIMEOUT};
use super::{
    CollectionInfo, Cursor, Dialect, EachRow, Fence, Removable, Retention, Sink, SqlResult,
};
use crate::Error;
use crate::document::Row;

/// How long the broker waits for a write. An append gets one more second for each MiB.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long after a query's deadline the broker waits for the server to cancel it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Postgres {
    server: Arc<Server>,
    schema: String,
    /// `None` on a single node.
    fence: Option<Fence>,
    readers: Pool<Connection>,
    writer: Mutex<Option<Connection>>,
    /// Held while an index is created or deleted.
    indexing: Mutex<()>,
}

impl Postgres {
    pub(super) fn new(server: Arc<Server>, schema: String, fence: Option<Fence>) -> Self {
        Self {
            server,
            schema,
            fence,
            readers: Pool::new(),
            writer: Mutex::new(None),
            indexing: Mutex::new(()),
        }
    }

    fn write<T>(
        &self,
        timeout: Duration,
        write: impl AsyncFnOnce(&mut Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.run(&mut self.writer.lock(), Role::Writer, timeout, write)
    }

    /// Changes an index on a connection of its own, so that appends continue.
    fn index<T>(
        &self,
        change: impl AsyncFnOnce(&mut Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let _indexing = self.indexing.lock();
        self.run(&mut None, Role::Indexer, schema::INDEX_TIMEOUT, change)
    }

    /// Uses the connection in `slot` or opens one. It closes the connection after a failure.
    fn run<T>(
        &self,
        slot: &mut Option<Connection>,
        role: Role,
        timeout: Duration,
        work: impl AsyncFnOnce(&mut Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut connection = match slot.take().filter(Connection::is_open) {
            Some(connection) => connection,
            None => self.connect(role)?,
        };
        let result = connection.run(timeout, work);
        let is_usable = match &result {
            Ok(_) => true,
            Err(Error::Unavailable(_)) => false,
            // This also sends the rollback of a transaction that was dropped.
            Err(_) => connection.becomes_idle(CANCEL_TIMEOUT),
        };
        *slot = is_usable.then_some(connection);
        result
    }

    fn connect(&self, role: Role) -> Result<Connection, Error> {
        let mut connection = Connection::open(&self.server)?;
        let fence = self.fence.as_ref().filter(|_| role != Role::Reader);
        if let (Some(fence), Role::Writer) = (fence, role) {
            (fence.check)()?;
            connection.run(WRITE_TIMEOUT, async |client: &mut Client| {
                schema::evict(client, &self.schema, &fence.cluster).await
            })?;
        }
        let prepare = async |client: &mut Client| schema::prepare(client, &self.schema, role).await;
        connection.run(WRITE_TIMEOUT, prepare)?;
        fence.map_or(Ok(()), |fence| (fence.check)())?;
        Ok(connection)
    }
}

impl Sink for Postgres {
    fn dialect(&self) -> Dialect {
        Dialect::Postgres
    }

    fn open_collection(&self, name: &CollectionName) -> Result<Cursor, Error> {
        self.write(WRITE_TIMEOUT, async |client| {
            schema::create(client, &self.schema).await?;
            write::open_collection(client, &self.schema, name).await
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
            WRITE_TIMEOUT + Duration::from_secs(bytes >> 20),
            async |client| write::append(client, name, rows, from, to).await,
        )
    }

    fn trim(&self, name: &CollectionName, retention: Retention) -> Result<u64, Error> {
        self.write(WRITE_TIMEOUT, async |client| {
            write::trim(client, name, retention).await
        })
    }

    fn collections(&self) -> Result<Vec<CollectionInfo>, Error> {
        let mut lease = self.readers.lease(Instant::now() + READ_TIMEOUT)?;
        self.run(
            &mut lease.connection,
            Role::Reader,
            READ_TIMEOUT,
            async |client| read::collections(client).await,
        )
    }

    fn drop_collection(&self, name: &CollectionName) -> Result<(), Error> {
        self.write(WRITE_TIMEOUT, async |client| {
            write::drop_collection(client, name).await
        })
    }

    fn create_index(
        &self,
        name: &CollectionName,
        path: &str,
        key: &SimpleExpr,
    ) -> Result<bool, Error> {
        self.index(async |client| index::create(client, name, path, key).await)
    }

    fn drop_index(&self, name: &CollectionName, path: &str) -> Result<(), Error> {
        self.index(async |client| index::remove(client, name, path).await)
    }

    fn select(
        &self,
        query: &SelectStatement,
        deadline: Instant,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error> {
        let mut lease = self.readers.lease(deadline)?;
        let timeout = deadline.saturating_duration_since(Instant::now()) + CANCEL_TIMEOUT;
        let flow = self.run(
            &mut lease.connection,
            Role::Reader,
            timeout,
            async |client| {
                let select = read::select(client, query, deadline, each);
                cancel::unless_stopped(&self.server, client, select).await
            },
        )?;
        if flow.is_break() {
            // The server still sends the remaining rows. Only closing stops a long result.
            (lease.connection).take_if(|one| !one.becomes_idle(Duration::from_millis(50)));
        }
        Ok(())
    }

    fn sql(&self, _: &str, _: &dyn Fn(&CollectionName) -> bool) -> Result<SqlResult, Error> {
        Err(Error::Invalid(format!(
            "the collections are in PostgreSQL: use psql to query the tables in schema \"{}\"",
            self.schema
        )))
    }
}

impl Removable for Postgres {
    fn remove(&self) -> Result<(), Error> {
        let mut writer = self.writer.lock();
        self.run(&mut writer, Role::Writer, WRITE_TIMEOUT, async |client| {
            schema::remove(client, &self.schema).await
        })?;
        *writer = None;
        self.readers.close_idle();
        Ok(())
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Unavailable(format!("PostgreSQL failed: {}", message(&error)))
    }
}

/// The text of an error without its detail, which can quote documents.
fn message(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}
