//! Reads the rows of a SQLite collection for a backup. Rows are read in batches, called pages. Each
//! page is one short read transaction, so a slow backup never prevents a checkpoint of the
//! write-ahead log.

use std::time::{Duration, Instant};

use menzil_model::CollectionName;
use rusqlite::{Connection, OptionalExtension};

use super::checksums::RowVerifier;
use super::{error_message, read};
use crate::Error;
use crate::document::Row;
use crate::sink::pool::READ_TIMEOUT;
use crate::sink::{CollectionInfo, Cursor, Database, Store, errors, names};

/// A page ends with the row that reaches this size.
const PAGE_BYTES: usize = 1 << 20;

impl Store {
    /// Whether the collections are in SQLite files.
    pub fn is_sqlite(&self) -> bool {
        matches!(self.database, Database::Sqlite(_))
    }

    /// The collections in a virtual host's SQLite file. It fails if queries keep all connections
    /// busy for `timeout`.
    pub fn export_list(
        &self,
        vhost: &str,
        timeout: Duration,
    ) -> Result<Vec<CollectionInfo>, Error> {
        let sink = self.get_or_create_sink(vhost);
        let Some(sqlite) = sink.as_sqlite() else {
            return Ok(Vec::new());
        };
        let list = sqlite.read(Instant::now() + timeout, |db| read::collections(db))?;
        Ok(list.unwrap_or_default())
    }

    /// Returns a collection's cursor (how far it has been written), and about 1 MiB of its rows
    /// that follow the id `after_id`. Returns `None` if the collection is not in a SQLite file.
    pub fn export(
        &self,
        vhost: &str,
        name: &CollectionName,
        after_id: u64,
    ) -> Result<Option<(Cursor, Vec<Row>)>, Error> {
        let sink = self.get_or_create_sink(vhost);
        let Some(sqlite) = sink.as_sqlite() else {
            return Ok(None);
        };
        let deadline = Instant::now() + READ_TIMEOUT;
        let page = sqlite.read(deadline, |connection| read_page(connection, name, after_id))?;
        Ok(page.flatten())
    }
}

/// Reads a collection's cursor and the next batch of rows after the id `after_id`, in one
/// transaction. Returns `None` if the collection does not exist.
pub(super) fn read_page(
    connection: &mut Connection,
    name: &CollectionName,
    after_id: u64,
) -> Result<Option<(Cursor, Vec<Row>)>, Error> {
    let db = connection.transaction()?;
    let select = "SELECT sequence, last_id FROM _collections WHERE name = ?1";
    let cursor = db.query_one(select, [name.as_str()], |row| row.try_into());
    let Some((sequence, last_id)) = cursor.optional()? else {
        return Ok(None);
    };
    let (rows, _) = read_row_range(&db, name, after_id, i64::MAX.cast_unsigned(), PAGE_BYTES)?;
    Ok(Some((Cursor { sequence, last_id }, rows)))
}

/// Reads the rows whose ids are above `after_id` and at most `last`, up to the one that reaches
/// `page_bytes`. Also returns whether the end of the range was reached. Fails at a damaged row.
pub(super) fn read_row_range(
    db: &Connection,
    name: &CollectionName,
    after_id: u64,
    last: u64,
    page_bytes: usize,
) -> Result<(Vec<Row>, bool), Error> {
    let reason = match read_rows(db, name, after_id, last, page_bytes) {
        Ok(ReadOutcome::Intact { rows, is_last }) => return Ok((rows, is_last)),
        Ok(ReadOutcome::Changed { id }) => format!("the document with _id {id} has changed"),
        Err(error) if is_unreadable(&error) => error_message(&error),
        Err(error) => return Err(error.into()),
    };
    Err(errors::damage_detected(&format!(
        "is damaged in collection {name}: {reason}"
    )))
}

enum ReadOutcome {
    Intact {
        rows: Vec<Row>,
        is_last: bool,
    },
    /// A row is out of order, or does not match its checksum.
    Changed {
        id: u64,
    },
}

fn read_rows(
    db: &Connection,
    name: &CollectionName,
    after_id: u64,
    last: u64,
    page_bytes: usize,
) -> rusqlite::Result<ReadOutcome> {
    let mut select = db.prepare_cached(&format!(
        "SELECT id, topic, received_at, doc, json(doc) FROM {} WHERE id > ?1 AND id <= ?2 \
         ORDER BY id",
        names::table(name)
    ))?;
    let mut results = select.query([after_id, last])?;
    let mut verifier = RowVerifier::new(db, name);
    let mut rows = Vec::new();
    let mut bytes = 0;
    let mut previous_id = after_id;
    while bytes < page_bytes
        && let Some(row) = results.next()?
    {
        let id: u64 = row.get(0)?;
        let topic: String = row.get(1)?;
        let doc: String = row.get(4)?;
        if id <= previous_id || !verifier.is_intact(row)? {
            return Ok(ReadOutcome::Changed { id });
        }
        previous_id = id;
        bytes += topic.len() + doc.len();
        rows.push(Row {
            id,
            topic,
            received_at: row.get(2)?,
            doc,
        });
    }
    Ok(ReadOutcome::Intact {
        rows,
        is_last: bytes < page_bytes,
    })
}

/// Whether the error shows damage: a corrupt file, a value of the wrong type, or invalid JSON.
fn is_unreadable(error: &rusqlite::Error) -> bool {
    use rusqlite::Error::{
        FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType, Utf8Error,
    };
    matches!(
        error,
        FromSqlConversionFailure(..)
            | IntegralValueOutOfRange(..)
            | InvalidColumnType(..)
            | Utf8Error(..)
    ) || super::is_corrupt(error)
        || error_message(error).starts_with("malformed JSON")
}
