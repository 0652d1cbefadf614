//! The SQLite sink: one file, one writer and a pool of readers.

pub(super) mod copies;
mod export;
mod file;
mod read;
mod sql;
mod write;

use std::path::PathBuf;
use std::time::Instant;

use menzil_model::CollectionName;
use parking_lot::{Mutex, RwLock};
use rusqlite::{Connection, Transaction};
use sea_query::{SelectStatement, SimpleExpr};

use self::file::Writer;
use super::pool::{Pool, READ_TIMEOUT};
use super::{
    CollectionInfo, Cursor, Dialect, EachRow, Removable, Retention, Sink, SqlResult, errors,
};
use crate::Error;
use crate::control::Control;
use crate::document::Row;

pub(super) struct Sqlite {
    path: PathBuf,
    /// Shared while a reader is in use, and exclusive while the files are deleted.
    files: RwLock<()>,
    /// Declared before the writer, which must close last to remove the write-ahead log.
    readers: Pool<Connection>,
    writer: Mutex<Option<Writer>>,
}

impl Sqlite {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            files: RwLock::new(()),
            readers: Pool::new(),
            writer: Mutex::new(None),
        }
    }

    /// Deletes the files if the condition holds once nothing uses them.
    pub(super) fn remove_if(&self, condition: &dyn Fn() -> bool) -> Result<(), Error> {
        let _files = self.files.write();
        let mut writer = self.writer.lock();
        if !condition() {
            return Ok(());
        }
        self.readers.close_idle();
        *writer = None;
        file::remove(&self.path)
    }

    /// Runs one transaction, and creates the file if necessary.
    fn write<T>(
        &self,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut slot = self.writer.lock();
        let writer = match &mut *slot {
            Some(writer) => writer,
            None => slot.insert(Writer::open(&self.path)?),
        };
        writer.transaction(change)
    }

    /// Runs one transaction on a collection that must exist.
    fn change<T>(
        &self,
        name: &CollectionName,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if !file::exists(&self.path)? {
            return Err(errors::no_collection(name));
        }
        self.write(change)
    }

    /// Lends a reader. Returns `None` if there is no database yet.
    fn read<T>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let _files = self.files.read();
        let mut lease = self.readers.lease(deadline)?;
        if lease.connection.is_none() {
            lease.connection = file::open_reader(&self.path)?;
        }
        let Some(connection) = &mut lease.connection else {
            return Ok(None);
        };
        let control = Control::current();
        let interrupts = move || control.is_stopped() || Instant::now() >= deadline;
        connection.progress_handler(1000, Some(interrupts))?;
        read(connection).map(Some)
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
        self.change(name, |transaction| {
            write::append(transaction, name, rows, from, to)
        })
    }

    fn trim(&self, name: &CollectionName, retention: Retention) -> Result<u64, Error> {
        self.change(name, |transaction| {
            write::trim(transaction, name, retention)
        })
    }

    fn collections(&self) -> Result<Vec<CollectionInfo>, Error> {
        let deadline = Instant::now() + READ_TIMEOUT;
        let collections = self.read(deadline, |connection| read::collections(connection))?;
        Ok(collections.unwrap_or_default())
    }

    fn drop_collection(&self, name: &CollectionName) -> Result<(), Error> {
        if !file::exists(&self.path)? {
            return Ok(());
        }
        self.write(|transaction| write::drop_collection(transaction, name))
    }

    fn create_index(
        &self,
        name: &CollectionName,
        path: &str,
        key: &SimpleExpr,
    ) -> Result<bool, Error> {
        self.change(name, |transaction| {
            write::create_index(transaction, name, path, key)
        })
    }

    fn drop_index(&self, name: &CollectionName, path: &str) -> Result<(), Error> {
        self.change(name, |transaction| {
            write::drop_index(transaction, name, path)
        })
    }

    fn select(
        &self,
        query: &SelectStatement,
        deadline: Instant,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error> {
        self.read(deadline, |connection| read::select(connection, query, each))?
            .ok_or_else(errors::no_table)
    }

    fn sql(
        &self,
        query: &str,
        may_read: &dyn Fn(&CollectionName) -> bool,
    ) -> Result<SqlResult, Error> {
        let deadline = Instant::now() + sql::TIMEOUT;
        let _files = self.files.read();
        // The statement takes a reader's slot, but has a new connection with limits of its own.
        let _lease = self.readers.lease(deadline)?;
        sql::run(file::open_reader(&self.path)?, query, may_read, deadline)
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
        Self::Unavailable(format!("SQLite failed: {}", message(&error)))
    }
}

/// The text of an error without the statement.
fn message(error: &rusqlite::Error) -> String {
    if let rusqlite::Error::SqlInputError { msg, .. } = error {
        return msg.clone();
    }
    error.to_string()
}
