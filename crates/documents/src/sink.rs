//! The databases that store collections.
//!
//! A collection is a named set of JSON documents that are made from messages. It is stored in a
//! table of the same name, with the columns `id`, `topic`, `received_at` and `doc`. Its cursor
//! records the last message that it has stored. Invariant: rows and their collection's cursor
//! change in one durable transaction.
//!
//! A sink is the storage of one virtual host: a SQLite file or a PostgreSQL schema. A schema
//! records its owner, which is the only broker that may write to it.

mod errors;
pub(crate) mod names;
pub(crate) mod pool;
mod postgres;
mod shared;
mod sqlite;
mod trim;

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use menzil_model::CollectionName;
use parking_lot::Mutex;
use sea_query::{SelectStatement, SimpleExpr};

use crate::Error;
use crate::document::Row;

pub(crate) use postgres::write::compact_json_bytes;
pub use shared::Fence;
pub use sqlite::copies::{Copies, CopyState, Generation, Page};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod transaction;
#[doc(hidden)]
pub use self::{
    errors::{is_disk_full_message, is_schema_not_owned},
    sqlite::damage::CollectionFile,
    sqlite::limit_page_caches,
};

/// The collections of all virtual hosts.
pub struct Store {
    database: Database,
    /// The list of the SQLite files that must exist, with which a lost file is detected.
    inventory: Arc<sqlite::Inventory>,
    /// The sinks by virtual host. They are cached so that each virtual host has only one writer.
    sinks: Mutex<HashMap<String, Arc<dyn Removable>>>,
}

enum Database {
    Sqlite(PathBuf),
    Postgres(Arc<postgres::Server>),
}

/// Distinguishes a broker from the others that may reach its PostgreSQL database.
#[doc(hidden)]
#[derive(Clone)]
pub struct Identity {
    /// The unique ID of the broker's data directory.
    pub id: String,
    /// Whether the broker was restored from a backup. It then needs `menzil documents take-over`
    /// even for a schema that records no owner.
    pub is_restored: bool,
}

/// The version of the tables' layout in a new database.
const SCHEMA_VERSION: i32 = 1;

/// The version once a collection has had time series. A database with a higher version is refused.
const SERIES_SCHEMA_VERSION: i32 = 2;

/// Which database a sink is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// `doc` is a JSONB blob.
    Sqlite,
    /// `doc` is `jsonb`.
    Postgres,
}

/// How far a collection has been written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The sequence number of the last message that was stored. It comes from the collection's
    /// backlog, the queue in which messages wait to be stored.
    pub sequence: u64,
    /// The highest `_id` that was ever stored.
    pub last_id: u64,
}

/// The cursor and the size of a collection, as stored in the table `_collections`.
struct State {
    cursor: Cursor,
    count: u64,
    bytes: u64,
}

/// How much a collection keeps. The oldest documents are deleted first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Documents with an earlier `_received_at` are deleted.
    pub received_at_min: Option<u64>,
    /// The most documents to keep.
    pub documents_max: Option<u64>,
    /// The limit on the total size of the documents as JSON.
    pub bytes_max: Option<u64>,
}

/// The size and the indexes of a collection. The size is stored with its cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionInfo {
    /// Its name.
    pub name: CollectionName,
    /// The number of documents.
    pub count: u64,
    /// Their size as JSON.
    pub bytes: u64,
    /// The paths that have an index.
    pub indexes: Vec<String>,
}

/// The result of a user's SQL query.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SqlResult {
    /// The column names.
    pub columns: Vec<String>,
    /// The rows.
    pub rows: Vec<Vec<serde_json::Value>>,
}

/// Receives the rows of a query: an integer, usually `id`, and a text, usually the document.
pub type EachRow<'a> = dyn FnMut(u64, &str) -> ControlFlow<()> + 'a;

/// The collections of one virtual host. Reads run concurrently with each other and with writes.
pub trait Sink: Send + Sync {
    /// Which database it is.
    fn dialect(&self) -> Dialect;

    /// Creates a collection if it is missing, and returns its cursor. No earlier write, of this
    /// process or another, can commit after it returns.
    fn open_collection(&self, name: &CollectionName) -> Result<Cursor, Error>;

    /// Durably stores rows, which may be none, and moves the cursor. It fails and changes nothing
    /// unless the cursor is at `from`. After any error the outcome is unknown until
    /// [`Sink::open_collection`] has read the cursor again.
    fn append(
        &self,
        name: &CollectionName,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error>;

    /// Deletes a bounded number of the documents that exceed `retention`, and returns that number.
    fn trim(&self, name: &CollectionName, retention: Retention) -> Result<u64, Error>;

    /// Lists all collections in the order of their names, without creating a file or schema.
    fn collections(&self) -> Result<Vec<CollectionInfo>, Error>;

    /// Deletes a collection with its cursor and indexes, if it exists.
    fn drop_collection(&self, name: &CollectionName) -> Result<(), Error>;

    /// Creates an index on the document field at `path`. `key` is the SQL expression that extracts
    /// the field. Returns false if the index already exists.
    fn create_index(
        &self,
        name: &CollectionName,
        path: &str,
        key: &SimpleExpr,
    ) -> Result<bool, Error>;

    /// Deletes the index of a path.
    fn drop_index(&self, name: &CollectionName, path: &str) -> Result<(), Error>;

    /// Streams the rows of a query with two columns, an integer and a text. Tables are named
    /// without a schema.
    fn select(
        &self,
        query: &SelectStatement,
        deadline: Instant,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error>;

    /// Runs one read-only statement of a user, who may read the collections that `may_read`
    /// accepts.
    fn sql(
        &self,
        query: &str,
        may_read: &dyn Fn(&CollectionName) -> bool,
    ) -> Result<SqlResult, Error>;

    /// Returns the interface through which time series run their transactions.
    #[doc(hidden)]
    fn database(&self) -> Result<&dyn transaction::Database, Error> {
        Err(Error::Invalid("this sink has no series".to_owned()))
    }

    /// The PostgreSQL schema of the tables.
    #[doc(hidden)]
    fn schema(&self) -> Option<&str> {
        None
    }

    /// Makes this broker the owner of the PostgreSQL schema.
    #[doc(hidden)]
    fn take_over(&self) -> Result<(), Error> {
        Err(Error::Invalid(
            "the collections are in SQLite files, which belong to their data directory".to_owned(),
        ))
    }
}

/// A sink with the additional operations that only the store uses.
trait Removable: Sink {
    /// Deletes all collections. The sink is then empty and can be used again.
    fn remove(&self) -> Result<(), Error>;

    fn as_sqlite(&self) -> Option<&sqlite::Sqlite> {
        None
    }
}

impl Store {
    /// Returns a store with one SQLite file per virtual host in `directory`. Nothing is created
    /// before the first collection.
    pub fn sqlite(directory: &Path) -> Self {
        Self::new(Database::Sqlite(directory.to_owned()))
    }

    /// Returns a store with one PostgreSQL schema per virtual host. It checks the URL and does not
    /// connect.
    pub fn postgres(url: &str) -> Result<Self, Error> {
        let server = Arc::new(postgres::Server::from_url(url)?);
        Ok(Self::new(Database::Postgres(server)))
    }

    /// Like [`Store::postgres`], for a broker, which uses only the schemas that it owns.
    #[doc(hidden)]
    pub fn postgres_with_identity(url: &str, identity: Identity) -> Result<Self, Error> {
        let mut server = postgres::Server::from_url(url)?;
        server.identity = Some(identity);
        Ok(Self::new(Database::Postgres(Arc::new(server))))
    }

    /// Like [`Store::postgres`], but it never connects, and is unavailable for `reason`.
    #[doc(hidden)]
    pub fn postgres_unavailable(url: &str, reason: &'static str) -> Result<Self, Error> {
        let mut server = postgres::Server::from_url(url)?;
        server.refusal = Some(reason);
        Ok(Self::new(Database::Postgres(Arc::new(server))))
    }

    /// The sink of a virtual host. It does no I/O.
    pub fn sink(&self, vhost: &str) -> Arc<dyn Sink> {
        self.get_or_create_sink(vhost)
    }

    /// Deletes all collections of a virtual host, with their file or schema.
    pub fn drop_vhost(&self, vhost: &str) -> Result<(), Error> {
        self.get_or_create_sink(vhost).remove()?;
        let mut sinks = self.sinks.lock();
        // Keep a sink that is still in use, so that the virtual host never has two writers.
        if sinks.get(vhost).map(Arc::strong_count) == Some(1) {
            sinks.remove(vhost);
        }
        Ok(())
    }

    /// The name of a virtual host's SQLite file in the directory.
    pub fn sqlite_file_name(vhost: &str) -> String {
        format!("{}.sqlite", names::vhost_storage_name(vhost))
    }

    fn new(database: Database) -> Self {
        Self {
            database,
            inventory: Arc::default(),
            sinks: Mutex::default(),
        }
    }

    /// Returns the sink of a virtual host, and creates it at the first use.
    fn get_or_create_sink(&self, vhost: &str) -> Arc<dyn Removable> {
        let mut sinks = self.sinks.lock();
        let sink = sinks
            .entry(vhost.to_owned())
            .or_insert_with(|| match &self.database {
                Database::Postgres(server) => Arc::new(postgres::Postgres::new(
                    Arc::clone(server),
                    names::vhost_storage_name(vhost),
                    // There is no leadership to check. A cluster uses `Store::fenced_sink` instead.
                    None,
                )),
                Database::Sqlite(directory) => Arc::new(sqlite::Sqlite::new(
                    directory,
                    &Self::sqlite_file_name(vhost),
                    &self.inventory,
                )),
            });
        Arc::clone(sink)
    }
}
