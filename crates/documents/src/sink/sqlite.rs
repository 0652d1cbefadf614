//! Stores the collections (tables of JSON documents) of one virtual host in a SQLite file, with one
//! connection that writes and a pool of connections that read.
//!
//! The inventory is a separate list of the files and their commit counts, which reveals a lost or
//! outdated file. The reserve is disk space that is set aside so that deletions work on a full
//! disk. It must be allocated before anything is added to a collection.

mod checksums;
pub(super) mod copies;
pub(super) mod damage;
mod export;
mod file;
mod index;
mod inventory;
mod read;
mod reserve;
mod salvage;
mod space;
mod sql;
mod transaction;
mod write;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use menzil_model::CollectionName;
use parking_lot::{Mutex, RwLock};
use rusqlite::{Connection, ErrorCode, Transaction};
use sea_query::{SelectStatement, SimpleExpr};

use self::file::Writer;
use self::inventory::Entry;
pub(super) use self::inventory::Inventory;
use super::pool::{Pool, READ_TIMEOUT};
use super::{
    CollectionInfo, Cursor, Dialect, EachRow, Removable, Retention, Sink, SqlResult, errors,
};
use crate::Error;
use crate::control::QueryControl;
use crate::document::Row;

/// SQLite asks whether to interrupt a read after this many instructions.
const INSTRUCTIONS_PER_CHECK: i32 = 1000;

/// Sets the size at which the page caches of all SQLite files in this process stop growing.
pub fn limit_page_caches(bytes: u64) -> Result<(), Error> {
    let pragma = format!("PRAGMA soft_heap_limit = {bytes}");
    Ok(Connection::open_in_memory()?.execute_batch(&pragma)?)
}

pub(super) struct Sqlite {
    path: PathBuf,
    /// The last part of `path`.
    name: String,
    inventory: Arc<Inventory>,
    /// Whether the file's unused pages are being returned to the file system.
    is_shrinking: AtomicBool,
    /// A counter that is incremented to interrupt a background check of the file.
    interruptions: Arc<AtomicU64>,
    /// Protects the database file and its write-ahead log. Readers take a shared lock, and deleting
    /// or replacing the files takes the exclusive lock.
    files: RwLock<()>,
    /// Held while a lost file is replaced, and by work whose transactions must all use one file.
    /// It is taken before the other locks.
    replacement: Mutex<()>,
    /// Declared before the writer, which must close last to remove the write-ahead log.
    readers: Pool<Connection>,
    writer: Mutex<Option<Writer>>,
}

impl Sqlite {
    pub(super) fn new(directory: &Path, name: &str, inventory: &Arc<Inventory>) -> Self {
        Self {
            path: directory.join(name),
            name: name.to_owned(),
            inventory: Arc::clone(inventory),
            is_shrinking: AtomicBool::new(false),
            interruptions: Arc::default(),
            files: RwLock::new(()),
            replacement: Mutex::new(()),
            readers: Pool::new(),
            writer: Mutex::new(None),
        }
    }

    /// Waits until the database and its log are unused, and deletes them if `should_proceed`
    /// returns true.
    pub(super) fn remove_if(&self, should_proceed: &dyn Fn() -> bool) -> Result<(), Error> {
        self.while_closed(should_proceed, || {
            self.inventory.reset(&self.name, Entry::default())?;
            file::remove(&self.path)?;
            file::remove_quarantined(&self.path)
        })
    }

    /// Waits until the files are unused. If `should_proceed` then returns true, closes them and
    /// calls `change`.
    fn while_closed(
        &self,
        should_proceed: &dyn Fn() -> bool,
        change: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.interrupt_integrity_check();
        let _files = self.files.write();
        let mut writer = self.writer.lock();
        if !should_proceed() {
            return Ok(());
        }
        self.readers.close_idle();
        *writer = None;
        change()
    }

    /// Whether the file exists. Fails if it is known to be damaged, or is in the inventory but
    /// missing.
    fn exists(&self) -> Result<bool, Error> {
        // The lock keeps the file from being removed during the check.
        let _writer = self.writer.lock();
        self.check_writable()?;
        file::exists(&self.path)
    }

    /// Runs one transaction, and creates the file if necessary.
    fn write<T>(
        &self,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut slot = self.writer.lock();
        self.check_writable()?;
        self.run_and_record_damage(|| {
            let writer = match &mut *slot {
                Some(writer) => writer,
                None => slot.insert(self.open_writer()?),
            };
            let result = writer.transaction(change)?;
            match self
                .inventory
                .update(&self.name, |entry| entry.commits = writer.commits)
            {
                // Adding a file to the inventory can fail on a full disk. Ignore that failure,
                // because this transaction may be the deletion that frees space.
                Err(error) if errors::is_disk_full(&error) => Ok(result),
                update_result => update_result.map(|()| result),
            }
        })
    }

    fn open_writer(&self) -> Result<Writer, Error> {
        let writer = match Writer::open(&self.path) {
            // Opening needs some space, so give up the reserve and try once more.
            Err(error) if errors::is_disk_full(&error) => {
                self.inventory.reserve.release();
                Writer::open(&self.path)?
            }
            writer => writer?,
        };
        self.check_commit_count(writer.commits)?;
        Ok(writer)
    }

    /// Runs one transaction on a collection that must exist.
    fn write_to_collection<T>(
        &self,
        name: &CollectionName,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if !self.exists()? {
            return Err(errors::collection_not_found(name));
        }
        self.write(change)
    }

    /// Runs `read` on a connection from the pool. Returns `None` if there is no database yet.
    fn read<T>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let _files = self.files.read();
        self.check_complete()?;
        let mut lease = self.readers.acquire(deadline)?;
        if lease.connection.is_none() {
            lease.connection = self.run_and_record_damage(|| file::open_reader(&self.path))?;
        }
        let Some(connection) = &mut lease.connection else {
            return Ok(None);
        };
        let control = QueryControl::current();
        let should_interrupt = move || control.is_stopped() || Instant::now() >= deadline;
        connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(should_interrupt))?;
        self.run_and_record_damage(|| read(connection)).map(Some)
    }
}

impl Sink for Sqlite {
    fn dialect(&self) -> Dialect {
        Dialect::Sqlite
    }

    fn open_collection(&self, name: &CollectionName) -> Result<Cursor, Error> {
        self.write(|transaction| write::open_collection(transaction, name))
    }

    fn append(
        &self,
        name: &CollectionName,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(), Error> {
        self.write_to_collection(name, |transaction| {
            if !rows.is_empty() {
                self.inventory.reserve.ensure_allocated()?;
            }
            write::append(transaction, name, rows, from, to)
        })
    }

    fn trim(&self, name: &CollectionName, retention: Retention) -> Result<u64, Error> {
        if !self.exists()? {
            return Err(errors::collection_not_found(name));
        }
        self.write_even_if_full(|transaction, rows_max| {
            // `i64::MAX` allows the deletion of any id.
            write::trim(transaction, name, retention, rows_max, i64::MAX)
        })
    }

    fn collections(&self) -> Result<Vec<CollectionInfo>, Error> {
        let deadline = Instant::now() + READ_TIMEOUT;
        let collections = self.read(deadline, |connection| read::collections(connection))?;
        Ok(collections.unwrap_or_default())
    }

    fn drop_collection(&self, name: &CollectionName) -> Result<(), Error> {
        if !self.exists()? {
            return Ok(());
        }
        // The deletion is unconditional.
        self.drop_if(name, |_| Ok(true))
    }

    fn create_index(
        &self,
        name: &CollectionName,
        path: &str,
        key: &SimpleExpr,
    ) -> Result<bool, Error> {
        self.write_to_collection(name, |transaction| {
            self.inventory.reserve.ensure_allocated()?;
            index::create(transaction, name, path, key)
        })
    }

    fn drop_index(&self, name: &CollectionName, path: &str) -> Result<(), Error> {
        if !self.exists()? {
            return Err(errors::collection_not_found(name));
        }
        self.write_even_if_full(|transaction, _| index::remove(transaction, name, path))
    }

    fn select(
        &self,
        query: &SelectStatement,
        deadline: Instant,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error> {
        self.check_undamaged()?;
        self.read(deadline, |connection| read::select(connection, query, each))?
            .ok_or_else(errors::table_not_found)
    }

    fn sql(
        &self,
        query: &str,
        may_read: &dyn Fn(&CollectionName) -> bool,
    ) -> Result<SqlResult, Error> {
        let deadline = Instant::now() + sql::TIMEOUT;
        let _files = self.files.read();
        self.check_undamaged()?;
        self.check_complete()?;
        // The statement takes a reader's slot, but has a new connection with limits of its own.
        let _lease = self.readers.acquire(deadline)?;
        sql::run(file::open_reader(&self.path)?, query, may_read, deadline)
    }

    fn database(&self) -> Result<&dyn super::transaction::Database, Error> {
        Ok(self)
    }
}

impl Removable for Sqlite {
    fn remove(&self) -> Result<(), Error> {
        self.remove_if(&|| true)
    }

    fn as_sqlite(&self) -> Option<&Self> {
        Some(self)
    }
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        // `SQLITE_IOERR_SHMSIZE` means that the index of the write-ahead log could not grow.
        let is_full = |failure: &rusqlite::ffi::Error| {
            failure.code == ErrorCode::DiskFull
                || failure.extended_code.get() == rusqlite::ffi::SQLITE_IOERR_SHMSIZE
        };
        if is_corrupt(&error) {
            errors::damage_detected(&format!("is damaged: {}", error_message(&error)))
        } else if error.sqlite_error().is_some_and(is_full) {
            errors::disk_full()
        } else {
            errors::sqlite_failure(&error_message(&error))
        }
    }
}

fn is_corrupt(error: &rusqlite::Error) -> bool {
    let code = error.sqlite_error_code();
    matches!(
        code,
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
    )
}

/// The text of an error without the statement.
fn error_message(error: &rusqlite::Error) -> String {
    if let rusqlite::Error::SqlInputError { msg, .. } = error {
        return msg.clone();
    }
    error.to_string()
}
