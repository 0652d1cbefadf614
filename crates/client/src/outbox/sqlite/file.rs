//! The format and the statements of a SQLite outbox. Every function blocks.
//!
//! `application_id` marks the file as an outbox, and `user_version` is its format version.
//!
//! Each row is a message to publish. Its `failure` is null while it is waiting, and holds the
//! reason once it has failed. Its optional `number` is the application's own identifier, such as a
//! line number. The table `progress` keeps the last such number even after the row is deleted.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, Result, Row, params};

use super::{NewRow, WaitingRow};
use crate::outbox::row::{RowIdentity, StoredMessage, message_id_to_text};
use crate::outbox::{FORMAT, FailedRow, OutboxCounts, RelayOptions};
use crate::{Error, ErrorKind};

const APPLICATION_ID: i32 = i32::from_be_bytes(*b"MzOb");
const NOT_AN_OUTBOX: &str = "the file is not a Menzil outbox; choose another path";
/// A file with fewer free pages, of 4 KiB each, is not worth shrinking.
const FREE_PAGES_MIN: i64 = 1024;

const SCHEMA: &str = "
    CREATE TABLE outbox (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        number INTEGER,
        message_id TEXT NOT NULL,
        failure TEXT,
        exchange BLOB NOT NULL,
        routing_key BLOB NOT NULL,
        mandatory INTEGER NOT NULL,
        properties BLOB NOT NULL,
        body BLOB NOT NULL
    ) STRICT;
    CREATE TABLE progress (last_number INTEGER) STRICT;
    INSERT INTO progress VALUES (NULL);
    CREATE INDEX outbox_failed ON outbox (id) WHERE failure IS NOT NULL;";
pub(super) const RETRY_SQL: &str =
    "UPDATE outbox SET failure = NULL WHERE id = ? AND failure IS NOT NULL";
pub(super) const DISCARD_SQL: &str = "DELETE FROM outbox WHERE id = ? AND failure IS NOT NULL";

/// A batch of waiting rows, each with its identifiers and its encoded message.
pub(super) struct Page {
    pub(super) rows: Vec<(RowIdentity, StoredMessage)>,
    /// The row ID after which the next page starts.
    pub(super) position: i64,
    pub(super) is_last: bool,
}

pub(super) fn open(path: &Path) -> Result<Connection, Error> {
    // SQLite gives relative names such as `:memory:` and `file:x` a special meaning.
    let database_error = |error| Error::new(ErrorKind::Database, error);
    let path = std::path::absolute(path).map_err(database_error)?;
    create(&path).map_err(database_error)?;

    let connection = Connection::open(path).map_err(|error| from_sqlite_error(&error))?;
    let (application_id, format) = lock(&connection).map_err(|error| from_sqlite_error(&error))?;
    let is_new = match (application_id, format) {
        (APPLICATION_ID, FORMAT) => false,
        (APPLICATION_ID, format) => {
            return Err(Error::invalid(format!(
                "the file has format version {format}, and this program reads version {FORMAT}; \
                 use the program that wrote it"
            )));
        }
        // A new SQLite file has neither an application ID nor a version.
        (0, 0) if has_empty_schema(&connection).map_err(|error| from_sqlite_error(&error))? => true,
        _ => return Err(Error::invalid(NOT_AN_OUTBOX)),
    };
    configure_wal(&connection).map_err(|error| from_sqlite_error(&error))?;
    if is_new {
        create_schema(&connection).map_err(|error| from_sqlite_error(&error))?;
    }
    Ok(connection)
}

/// Creates the file unless it exists. This function must not open an existing file, because closing
/// any descriptor of a file releases all POSIX locks that the process holds on it.
fn create(path: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let _file = match options.write(true).create_new(true).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        Err(error) => return Err(error),
    };
    // Sync the directory, so that the new file survives a power failure.
    if cfg!(unix)
        && let Some(directory) = path.parent()
    {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Locks the file until it is closed, and returns its application ID and format version.
fn lock(connection: &Connection) -> Result<(i32, i32)> {
    connection.busy_timeout(Duration::ZERO)?;
    // On macOS, only `fullfsync` flushes the drive's cache, so set it before the first write.
    connection.pragma_update(None, "fullfsync", true)?;
    // In exclusive mode, SQLite keeps the lock that this empty transaction takes.
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")?;
    let read = |name| connection.pragma_query_value(None, name, |row| row.get(0));
    Ok((read("application_id")?, read("user_version")?))
}

fn has_empty_schema(connection: &Connection) -> Result<bool> {
    connection.query_row("SELECT count(*) = 0 FROM sqlite_schema", [], |row| {
        row.get(0)
    })
}

/// Makes commits durable, and limits the retained write-ahead log to 8 MiB.
fn configure_wal(connection: &Connection) -> Result<()> {
    connection.execute_batch(
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
         PRAGMA journal_size_limit = 8388608",
    )
}

fn create_schema(connection: &Connection) -> Result<()> {
    connection.execute_batch(&format!(
        "BEGIN; {SCHEMA}
             PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {FORMAT}; COMMIT"
    ))
}

pub(super) fn from_sqlite_error(error: &rusqlite::Error) -> Error {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy) => Error::new(
            ErrorKind::Database,
            "the file is in use; stop the process that has it open, or choose another path",
        ),
        Some(ErrorCode::DiskFull) => {
            Error::new(ErrorKind::Database, "the disk is full; free some space")
        }
        Some(ErrorCode::NotADatabase) => Error::invalid(NOT_AN_OUTBOX),
        _ => Error::new(ErrorKind::Database, error),
    }
}

pub(super) fn insert(connection: &mut Connection, rows: &[NewRow]) -> Result<Range<i64>> {
    let transaction = connection.transaction()?;
    let mut insert = transaction.prepare_cached(
        "INSERT INTO outbox (number, message_id, exchange, routing_key, mandatory, properties, body)
         VALUES (?, ?, ?, ?, ?, ?, ?)",
    )?;
    let mut row_ids = None;
    for row in rows {
        let row_id = insert.insert(params![
            row.number.map(u64::cast_signed),
            message_id_to_text(&row.message_id),
            row.stored.exchange,
            row.stored.routing_key,
            row.stored.mandatory,
            &*row.stored.properties,
            &*row.stored.body,
        ])?;
        let range = row_ids.get_or_insert(row_id..row_id);
        range.end = row_id + 1;
    }
    drop(insert);
    if let Some(number) = rows.iter().rev().find_map(|row| row.number) {
        set_last_number(&transaction, Some(number))?;
    }
    transaction.commit()?;
    Ok(row_ids.unwrap_or_default())
}

pub(super) fn last_number(connection: &Connection) -> Result<Option<u64>> {
    let number: Option<i64> =
        connection.query_one("SELECT last_number FROM progress", [], |row| row.get(0))?;
    Ok(number.map(i64::cast_unsigned))
}

pub(super) fn set_last_number(connection: &Connection, number: Option<u64>) -> Result<()> {
    let mut update = connection.prepare_cached("UPDATE progress SET last_number = ?")?;
    update.execute([number.map(u64::cast_signed)])?;
    Ok(())
}

/// Reads the next batch of waiting rows, whose row IDs are above `after`.
pub(super) fn read_page(
    connection: &Connection,
    after: i64,
    options: &RelayOptions,
) -> Result<Page> {
    let mut select = connection.prepare_cached(
        "SELECT id, number, message_id, exchange, routing_key, mandatory, properties, body
         FROM outbox WHERE id > ? AND failure IS NULL ORDER BY id",
    )?;
    let mut rows = Vec::new();
    let mut bytes = 0;
    let mut cursor = select.query([after])?;
    while let Some(row) = cursor.next()? {
        let stored = StoredMessage {
            exchange: row.get(3)?,
            routing_key: row.get(4)?,
            mandatory: row.get(5)?,
            properties: row.get::<_, Vec<u8>>(6)?.into(),
            body: row.get::<_, Vec<u8>>(7)?.into(),
        };
        bytes += (stored.properties.len() + stored.body.len()) as u64;
        rows.push((read_row_identity(row)?, stored));
        if rows.len() >= options.batch_rows.into() || bytes >= options.batch_bytes.into() {
            return Ok(Page {
                rows,
                position: row.get(0)?,
                is_last: false,
            });
        }
    }
    drop(cursor);
    if rows.is_empty() {
        // There is nothing to publish, so this is a good time to shrink the file. If that fails,
        // for example on a full disk, later rows reuse the free pages.
        let _ = shrink_if_mostly_free(connection);
    }
    // Continue after the highest row, so that trailing failed rows are not scanned again.
    let mut last = connection.prepare_cached("SELECT coalesce(max(id), 0) FROM outbox")?;
    Ok(Page {
        rows,
        position: last.query_row([], |row| row.get(0))?,
        is_last: true,
    })
}

/// Rewrites a file that is at least nine tenths free. The cost depends on the rows that are left.
fn shrink_if_mostly_free(connection: &Connection) -> Result<()> {
    let read = |name| connection.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    let free_pages = read("freelist_count")?;
    if free_pages >= FREE_PAGES_MIN && free_pages * 10 >= read("page_count")? * 9 {
        connection.execute_batch("VACUUM; PRAGMA wal_checkpoint(TRUNCATE)")?;
    }
    Ok(())
}

/// Deletes the confirmed rows and marks the failed ones, in one transaction.
pub(super) fn settle(
    connection: &mut Connection,
    confirmed: &[i64],
    failed: &[FailedRow],
) -> Result<()> {
    let transaction = connection.transaction()?;
    // Delete each range of consecutive row IDs with one statement.
    for consecutive_ids in confirmed.chunk_by(|row_id, next| row_id + 1 == *next) {
        transaction
            .prepare_cached("DELETE FROM outbox WHERE id BETWEEN ? AND ?")?
            .execute([consecutive_ids.first(), consecutive_ids.last()])?;
    }
    for row in failed {
        transaction
            .prepare_cached("UPDATE outbox SET failure = ? WHERE id = ?")?
            .execute(params![row.reason, row.row_id])?;
    }
    transaction.commit()
}

/// Runs a statement for each row ID in one transaction. Returns the number of rows changed.
pub(super) fn execute_for_each(
    connection: &mut Connection,
    sql: &str,
    row_ids: &[i64],
) -> Result<u64> {
    let transaction = connection.transaction()?;
    let mut count = 0;
    for row_id in row_ids {
        count += transaction.prepare_cached(sql)?.execute([row_id])? as u64;
    }
    transaction.commit()?;
    Ok(count)
}

pub(super) fn counts(connection: &Connection) -> Result<OutboxCounts> {
    let count = |sql| connection.query_row(sql, [], |row| row.get::<_, u64>(0));
    let failed = count("SELECT count(*) FROM outbox WHERE failure IS NOT NULL")?;
    let waiting = count("SELECT count(*) FROM outbox")? - failed;
    Ok(OutboxCounts { waiting, failed })
}

pub(super) fn list_failed(
    connection: &Connection,
    after: i64,
    limit: u32,
) -> Result<Vec<FailedRow>> {
    let mut select = connection.prepare_cached(
        "SELECT id, number, message_id, failure FROM outbox
         WHERE id > ? AND failure IS NOT NULL ORDER BY id LIMIT ?",
    )?;
    let rows = select.query_map(params![after, limit], |row| {
        Ok(read_row_identity(row)?.into_failed_row(row.get(3)?))
    })?;
    rows.collect()
}

pub(super) fn list_waiting(
    connection: &Connection,
    after: i64,
    limit: u32,
) -> Result<Vec<WaitingRow>> {
    let mut select = connection.prepare_cached(
        "SELECT id, number FROM outbox WHERE id > ? AND failure IS NULL ORDER BY id LIMIT ?",
    )?;
    let rows = select.query_map(params![after, limit], |row| {
        Ok(WaitingRow {
            row_id: row.get(0)?,
            number: row.get::<_, Option<i64>>(1)?.map(i64::cast_unsigned),
        })
    })?;
    rows.collect()
}

/// Reads the first three columns, which identify a row in reports.
fn read_row_identity(row: &Row<'_>) -> Result<RowIdentity> {
    Ok(RowIdentity {
        row_id: row.get(0)?,
        number: row.get::<_, Option<i64>>(1)?.map(i64::cast_unsigned),
        key: None,
        message_id: row.get(2)?,
    })
}
