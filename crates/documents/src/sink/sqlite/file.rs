//! Creates, opens and deletes a database file, and limits its memory and its write-ahead log.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, Transaction, TransactionBehavior};

use super::checksums;
use super::reserve::allocate;
use crate::Error;
use crate::sink::{SCHEMA_VERSION, errors};

/// How long a connection waits for another one's lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// The growth of the write-ahead log after which the writer waits for readers and empties it.
const WAL_BYTES_MAX: u64 = 64 << 20;

/// On a nearly full disk, the limit is this fraction of the free space, but at least `WAL_BYTES_MIN`.
const WAL_FREE_SPACE_DIVISOR: u64 = 16;
const WAL_BYTES_MIN: u64 = 4 << 20;

/// The schema version of a file that has no tables yet.
const EMPTY_FILE_VERSION: i32 = 0;

/// The number in the [`quarantine_path`] of a file whose documents are being fetched again from
/// other nodes. Repairs use higher numbers.
pub(super) const REFETCH_QUARANTINE_NUMBER: u32 = 0;

/// The settings of every connection. The heap limit applies to the whole process.
///
/// On macOS, only `fullfsync` flushes the drive's cache. It also applies to checkpoints.
const SETTINGS: &str = "
    PRAGMA fullfsync = ON;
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

/// The table that counts commits, so that an outdated file can be detected. The table is also added
/// to files that release 0.2.0 created. That release ignores the table.
const COMMITS_SCHEMA: &str = "
    CREATE TABLE _commits (count INTEGER NOT NULL);
    INSERT INTO _commits VALUES (1);";

/// The only connection that writes.
pub(super) struct Writer {
    connection: Connection,
    /// A second handle on the database, for allocating space. It must be dropped after the
    /// connection, because closing any handle releases this process's locks on the file.
    file: File,
    path: PathBuf,
    wal: PathBuf,
    /// The size of the log after the last attempt to empty it.
    wal_bytes_after_truncation: u64,
    /// Counts the transactions that have changed rows.
    pub(super) commits: u64,
}

/// How much of a file is in use.
pub(super) struct Usage {
    pub(super) pages: u64,
    pub(super) unused_pages: u64,
    /// Whether the file can shrink in steps. The files of release 0.2.0 can only be rebuilt as a
    /// whole.
    pub(super) is_incremental: bool,
}

impl Writer {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        if !exists(path)? {
            create(path).map_err(|error| io_error("create", path, &error))?;
        }
        let (connection, version) = open(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        if version == EMPTY_FILE_VERSION {
            connection.execute_batch("PRAGMA auto_vacuum = INCREMENTAL")?;
        }
        connection.execute_batch(WRITER_SETTINGS)?;

        // A killed process can leave a commit that is visible but not synced. Sync it now, because
        // the broker discards the messages that the database reports as stored.
        let wal = with_suffix(path, "-wal");
        if let Ok(file) = File::open(&wal) {
            file.sync_data()
                .map_err(|error| io_error("sync", &wal, &error))?;
        }

        if !has_commits_table(&connection)? {
            let base_schema = if version == EMPTY_FILE_VERSION {
                SCHEMA
            } else {
                ""
            };
            connection.execute_batch(&format!(
                "BEGIN; {base_schema} {COMMITS_SCHEMA} {} PRAGMA user_version = {SCHEMA_VERSION}; COMMIT",
                checksums::SCHEMA
            ))?;
        }
        let commits = read_commit_count(&connection)?;
        let file = File::options()
            .write(true)
            .open(path)
            .map_err(|error| io_error("open", path, &error))?;
        Ok(Self {
            connection,
            file,
            path: path.to_owned(),
            wal,
            wal_bytes_after_truncation: 0,
            commits,
        })
    }

    pub(super) fn transaction<T>(
        &mut self,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let behavior = TransactionBehavior::Immediate;
        let db = self.connection.transaction_with_behavior(behavior)?;
        let changes_before = db.total_changes();
        let pages = read_pragma(&db, "page_count")?;
        let result = change(&db)?;

        let has_changed_rows = db.total_changes() != changes_before;
        if has_changed_rows {
            db.prepare_cached("UPDATE _commits SET count = ?1")?
                .execute([self.commits + 1])?;
            // Extend the file before the commit, so that a checkpoint needs no free space.
            let pages_after = read_pragma(&db, "page_count")?;
            if pages_after > pages {
                allocate(&self.file, pages_after * read_pragma(&db, "page_size")?)
                    .map_err(|error| io_error("extend", &self.path, &error))?;
            }
        }

        db.commit()?;
        if has_changed_rows {
            self.commits += 1;
        }
        self.check_not_deleted()?;
        self.limit_wal();
        Ok(result)
    }

    pub(super) fn usage(&self) -> Result<Usage, Error> {
        self.check_not_deleted()?;
        Ok(Usage {
            pages: read_pragma(&self.connection, "page_count")?,
            unused_pages: read_pragma(&self.connection, "freelist_count")?,
            is_incremental: read_pragma(&self.connection, "auto_vacuum")? != 0,
        })
    }

    /// Moves the log's pages to the database and truncates both, unless a read lasts too long.
    pub(super) fn truncate_wal(&self) -> Result<(), Error> {
        Ok(self
            .connection
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?)
    }

    /// Frees the page cache.
    pub(super) fn release_memory(&self) {
        // If this fails, the cache stays as it is.
        let _ = self.connection.execute_batch("PRAGMA shrink_memory");
    }

    /// Tries to extend the log to `bytes` and to restart it, so that the next transaction can use
    /// all of that space.
    pub(super) fn restart_wal(&self, bytes: u64) {
        // Errors are ignored here, because the next transaction reports them.
        let _ = File::options()
            .write(true)
            .open(&self.wal)
            .and_then(|wal| allocate(&wal, bytes));
        let _ = self
            .connection
            .execute_batch("PRAGMA wal_checkpoint(RESTART)");
    }

    /// Rewrites the file without unused pages, if the disk has enough free space for that.
    pub(super) fn rebuild(&self, usage: &Usage) -> Result<(), Error> {
        let page_bytes = read_pragma(&self.connection, "page_size")?;
        let used_bytes = usage.pages.saturating_sub(usage.unused_pages) * page_bytes;
        // `VACUUM` needs twice the used size: once in a temporary file, and once in the log.
        if self.free_bytes().is_some_and(|free| free / 2 > used_bytes) {
            self.connection
                .execute_batch("PRAGMA auto_vacuum = INCREMENTAL; VACUUM")?;
            self.truncate_wal()?;
        }
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::fstatvfs(&self.file).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Fails if the file or its log was deleted. SQLite itself would continue to write to them.
    fn check_not_deleted(&self) -> Result<(), Error> {
        let inode = |metadata: io::Result<fs::Metadata>| match metadata {
            Ok(metadata) => Ok(Some(metadata.ino())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", &self.path, &error)),
        };
        if inode(fs::metadata(&self.path))? != inode(self.file.metadata())? {
            Err(errors::damage_detected(
                "was deleted or replaced while it was in use",
            ))
        } else if !exists(&self.wal)? {
            Err(errors::damage_detected(
                "has lost its -wal file while it was in use",
            ))
        } else {
            Ok(())
        }
    }

    /// Empties a log that has grown too large, after waiting for its readers to finish. Automatic
    /// checkpoints never restart the log while reads overlap.
    fn limit_wal(&mut self) {
        let size = || fs::metadata(&self.wal).map_or(0, |metadata| metadata.len());
        let bytes = size();
        // Measure the growth from the smallest size since the last attempt. If a long read defeated
        // that attempt, the following commits then do not each wait for the read again.
        self.wal_bytes_after_truncation = self.wal_bytes_after_truncation.min(bytes);
        let bytes_max = self.free_bytes().map_or(WAL_BYTES_MAX, |free| {
            (free / WAL_FREE_SPACE_DIVISOR).clamp(WAL_BYTES_MIN, WAL_BYTES_MAX)
        });
        if bytes > self.wal_bytes_after_truncation + bytes_max {
            // Ignore an error, because the caller's transaction has already committed.
            let _ = self.truncate_wal();
            self.wal_bytes_after_truncation = size();
        }
    }
}

/// Opens a read-only connection. Returns `None` if the file or its tables do not exist yet.
pub(super) fn open_reader(path: &Path) -> Result<Option<Connection>, Error> {
    if !exists(path)? {
        return Ok(None);
    }
    let (connection, version) = open(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    Ok((version > EMPTY_FILE_VERSION).then_some(connection))
}

/// Opens a file that nothing else has open, and changes neither it nor its log. Returns `None` if
/// the file or its tables do not exist.
pub(super) fn open_offline(path: &Path) -> Result<Option<Connection>, Error> {
    let Some(db) = open_unlocked(path)? else {
        return Ok(None);
    };
    db.execute_batch(SETTINGS)?;
    let version = db.query_one("PRAGMA user_version", [], |row| row.get(0))?;
    errors::check_version(version, &path.display().to_string())?;
    Ok((version > EMPTY_FILE_VERSION).then_some(db))
}

/// Like [`open_offline`], for a file that may be truncated.
pub(super) fn open_damaged(path: &Path) -> Result<Option<Connection>, Error> {
    let db = open_unlocked(path)?;
    if let Some(db) = &db {
        // With this option, SQLite reads a file that is shorter than its header says.
        db.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    }
    Ok(db)
}

/// Opens a file read-only and without file locks. Returns `None` if it is missing or empty.
fn open_unlocked(path: &Path) -> Result<Option<Connection>, Error> {
    let read_error = |error| io_error("read", path, &error);
    // SQLite would delete the log of an empty file.
    if !exists(path)? || fs::metadata(path).map_err(read_error)?.len() == 0 {
        return Ok(None);
    }

    // Avoid creating files. With `immutable`, SQLite creates no log. An existing log must be read,
    // so use no locks and exclusive mode, which keeps the log's index in memory.
    let has_wal = exists(&with_suffix(path, "-wal"))?;
    let mode = if has_wal {
        "vfs=unix-none"
    } else {
        "immutable=1"
    };
    let absolute = std::path::absolute(path).map_err(read_error)?;
    let encoded = percent_encoding::percent_encode(
        absolute.as_os_str().as_encoded_bytes(),
        percent_encoding::NON_ALPHANUMERIC,
    );
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let db = Connection::open_with_flags(format!("file:{encoded}?{mode}"), flags)
        .map_err(|error| open_error(path, error))?;
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    db.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    Ok(Some(db))
}

/// The number that [`Writer::commits`] has reached in a file.
pub(super) fn read_commit_count(db: &Connection) -> Result<u64, Error> {
    if !has_commits_table(db)? {
        // This is the count with which the table will be created.
        return Ok(1);
    }
    Ok(db.query_one("SELECT count FROM _commits", [], |row| row.get(0))?)
}

/// The path to which a damaged file is renamed when it is quarantined.
pub(super) fn quarantine_path(path: &Path, number: u32) -> PathBuf {
    with_suffix(path, &format!(".damaged-{number}"))
}

/// Renames a closed database with its log, if they exist.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    for suffix in ["", "-wal"] {
        let from = with_suffix(from, suffix);
        let to = with_suffix(to, suffix);
        if let Err(error) = fs::rename(&from, &to).and_then(|()| sync_parent(&to))
            && error.kind() != ErrorKind::NotFound
        {
            return Err(io_error("rename", &from, &error));
        }
    }
    // Delete the `-shm` file that remains under the old name.
    remove(from)
}

/// Deletes all quarantined files of the database at `path`.
pub(super) fn remove_quarantined(path: &Path) -> Result<(), Error> {
    let prefix = with_suffix(path, ".damaged-");
    let Some(Ok(entries)) = path.parent().map(fs::read_dir) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        let file = entry.path();
        if file
            .as_os_str()
            .as_encoded_bytes()
            .starts_with(prefix.as_os_str().as_encoded_bytes())
        {
            remove(&file)?;
        }
    }
    Ok(())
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
        .map_err(|error| io_error("read", path, &error))
}

/// Deletes a database with its log. The database is deleted first. A log that a crash then leaves
/// behind is harmless, because SQLite discards a log that it finds beside a new, empty file.
pub(super) fn remove(path: &Path) -> Result<(), Error> {
    for suffix in ["", "-wal", "-shm"] {
        let file = with_suffix(path, suffix);
        if let Err(error) = fs::remove_file(&file).and_then(|()| sync_parent(&file))
            && error.kind() != ErrorKind::NotFound
        {
            return Err(io_error("delete", &file, &error));
        }
    }
    Ok(())
}

/// Returns the connection and the schema version.
fn open(path: &Path, flags: OpenFlags) -> Result<(Connection, i32), Error> {
    let connect = || {
        let flags = flags | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        connection.execute_batch(SETTINGS)?;
        let version = connection.query_one("PRAGMA user_version", [], |row| row.get(0))?;
        Ok::<_, rusqlite::Error>((connection, version))
    };
    let (connection, version) = connect().map_err(|error| open_error(path, error))?;
    errors::check_version(version, &path.display().to_string())?;
    Ok((connection, version))
}

fn open_error(path: &Path, error: rusqlite::Error) -> Error {
    if error.sqlite_error_code() == Some(rusqlite::ErrorCode::CannotOpen) {
        return io_error("open", path, &io::Error::other(error));
    }
    error.into()
}

fn has_commits_table(db: &Connection) -> Result<bool, Error> {
    let select = "SELECT count(*) FROM sqlite_schema WHERE name = '_commits'";
    Ok(db.query_one(select, [], |row| row.get(0))?)
}

fn read_pragma(db: &Connection, pragma: &str) -> Result<u64, Error> {
    let mut select = db.prepare_cached(&format!("PRAGMA {pragma}"))?;
    Ok(select.query_one([], |row| row.get(0))?)
}

/// Creates an empty, private file. SQLite gives the log and its index the same mode.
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

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

pub(super) fn io_error(action: &str, path: &Path, error: &io::Error) -> Error {
    if matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    ) {
        return errors::disk_full();
    }
    Error::Unavailable(format!("cannot {action} {}: {error}", path.display()))
}
