//! Creates, opens and deletes a database file, and limits its memory and its write-ahead log.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags, Transaction, TransactionBehavior};

use crate::Error;
use crate::sink::{SCHEMA_VERSION, errors};

/// How long a connection waits for another one's lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// The size of the write-ahead log at which the writer waits for readers to leave it.
const WAL_BYTES_MAX: u64 = 64 << 20;

/// The heap limits are those of the whole process. At the soft one, page caches stop growing.
const SETTINGS: &str = "
    PRAGMA soft_heap_limit = 33554432;
    PRAGMA hard_heap_limit = 268435456;
    PRAGMA mmap_size = 0;
    PRAGMA temp_store = FILE;
    PRAGMA cache_size = -2048;";

const WRITER_SETTINGS: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA wal_autocheckpoint = 4096;
    PRAGMA journal_size_limit = 33554432;
    PRAGMA cache_size = -8192;";

const SCHEMA: &str = "
    CREATE TABLE _collections (
        name TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL DEFAULT 0,
        last_id INTEGER NOT NULL DEFAULT 0,
        count INTEGER NOT NULL DEFAULT 0,
        bytes INTEGER NOT NULL DEFAULT 0,
        largest_bytes INTEGER NOT NULL DEFAULT 0
    ) WITHOUT ROWID;
    CREATE TABLE _indexes (
        collection TEXT NOT NULL,
        path TEXT NOT NULL,
        PRIMARY KEY (collection, path)
    ) WITHOUT ROWID;";

/// The only connection that writes.
pub(super) struct Writer {
    connection: Connection,
    wal: PathBuf,
    /// The size of the log after the last attempt to empty it.
    wal_bytes_kept: u64,
}

impl Writer {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        if !exists(path)? {
            create(path).map_err(|error| failed("create", path, &error))?;
        }
        let (connection, version) = open(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.execute_batch(WRITER_SETTINGS)?;
        // A killed process can leave a commit that is visible but not synced. The cursor must be
        // durable before the broker relies on it.
        let wal = with_suffix(path, "-wal");
        if let Ok(file) = File::open(&wal) {
            file.sync_data()
                .map_err(|error| failed("sync", &wal, &error))?;
        }
        if version == 0 {
            connection.execute_batch(&format!(
                "BEGIN; {SCHEMA} PRAGMA user_version = {SCHEMA_VERSION}; COMMIT"
            ))?;
        }
        Ok(Self {
            connection,
            wal,
            wal_bytes_kept: 0,
        })
    }

    pub(super) fn transaction<T>(
        &mut self,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let behavior = TransactionBehavior::Immediate;
        let transaction = self.connection.transaction_with_behavior(behavior)?;
        let result = change(&transaction)?;
        transaction.commit()?;
        self.limit_wal();
        Ok(result)
    }

    /// Automatic checkpoints never restart the log while reads overlap. This one waits for them.
    fn limit_wal(&mut self) {
        let size = || fs::metadata(&self.wal).map_or(0, |metadata| metadata.len());
        let bytes = size();
        self.wal_bytes_kept = self.wal_bytes_kept.min(bytes);
        if bytes > self.wal_bytes_kept + WAL_BYTES_MAX {
            // The transaction has committed, so a failure here is not its failure.
            let _ = self
                .connection
                .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)");
            self.wal_bytes_kept = size();
        }
    }
}

/// Returns `None` if the file or its tables do not exist yet.
pub(super) fn open_reader(path: &Path) -> Result<Option<Connection>, Error> {
    if !exists(path)? {
        return Ok(None);
    }
    let (connection, version) = open(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    Ok((version > 0).then_some(connection))
}

/// A database without collections.
pub(super) fn open_empty() -> Result<Connection, Error> {
    let connection = Connection::open_in_memory()?;
    connection.execute_batch(SETTINGS)?;
    connection.execute_batch(SCHEMA)?;
    Ok(connection)
}

pub(super) fn exists(path: &Path) -> Result<bool, Error> {
    path.try_exists()
        .map_err(|error| failed("read", path, &error))
}

/// Deletes the database first. SQLite discards a log that it finds beside a new, empty file.
pub(super) fn remove(path: &Path) -> Result<(), Error> {
    for suffix in ["", "-wal", "-shm"] {
        let file = with_suffix(path, suffix);
        if let Err(error) = fs::remove_file(&file).and_then(|()| sync_parent(&file))
            && error.kind() != ErrorKind::NotFound
        {
            return Err(failed("delete", &file, &error));
        }
    }
    Ok(())
}

/// Returns the connection and the schema version, which is 0 in a new file.
fn open(path: &Path, flags: OpenFlags) -> Result<(Connection, i32), Error> {
    let connect = || {
        let flags = flags | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        connection.execute_batch(SETTINGS)?;
        let version = connection.query_one("PRAGMA user_version", [], |row| row.get(0))?;
        Ok::<_, rusqlite::Error>((connection, version))
    };
    let (connection, version) = connect().map_err(|error| failed("open", path, &error))?;
    errors::check_version(version, &path.display().to_string())?;
    Ok((connection, version))
}

/// SQLite gives the log and its index the mode of the database file.
fn create(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        sync_parent(directory)?;
    }
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn failed(action: &str, path: &Path, error: &dyn std::error::Error) -> Error {
    Error::Unavailable(format!("cannot {action} {}: {error}", path.display()))
}
