//! The statements that change a SQLite database. Each function runs inside one transaction.
//!
//! Each collection of documents has its own table, and a row in `_collections` with its size and
//! its cursor. The cursor identifies the last message that was stored.

use menzil_model::CollectionName;
use rusqlite::{Connection, OptionalExtension, params};

use super::checksums;
use crate::Error;
use crate::document::Row;
use crate::sink::names::{CORRECTIONS, SERIES_STATE};
use crate::sink::trim::TrimBatch;
use crate::sink::{Cursor, Retention, State, errors, names};

/// Returns a collection's cursor, and creates its table if necessary.
pub(super) fn open_collection(db: &Connection, name: &CollectionName) -> Result<Cursor, Error> {
    if let Some(state) = collection_state(db, name)? {
        return Ok(state.cursor);
    }
    check_name_unused(db, name)?;
    let table = names::table(name);
    let index = names::column_index(name, "received_at");
    db.execute_batch(&format!(
        "CREATE TABLE {table} (id INTEGER PRIMARY KEY, topic TEXT NOT NULL, \
         received_at INTEGER NOT NULL, doc BLOB NOT NULL);
         CREATE INDEX {index} ON {table} (received_at)"
    ))?;
    db.execute(
        "INSERT INTO _collections (name) VALUES (?1)",
        [name.as_str()],
    )?;
    Ok(Cursor::default())
}

/// Inserts rows and moves the cursor to `to`. Fails unless the cursor is at `from`.
pub(super) fn append(
    db: &Connection,
    name: &CollectionName,
    rows: &[Row],
    from: Cursor,
    to: Cursor,
) -> Result<(), Error> {
    if require_collection(db, name)?.cursor != from {
        return Err(errors::cursor_moved(name));
    }

    let table = names::table(name);
    // `OR FAIL` saves the cost of a statement journal. An error rolls back the whole transaction
    // anyway.
    let mut insert = db.prepare_cached(&format!(
        "INSERT OR FAIL INTO {table} VALUES (?1, ?2, ?3, jsonb(?4))"
    ))?;
    for row in rows {
        insert.execute(params![row.id, row.topic, row.received_at, row.doc])?;
    }
    if let Some(first_id) = rows.iter().map(|row| row.id).min() {
        checksums::record(db, name, first_id)?;
    }

    let sizes = rows.iter().map(|row| row.doc.len());
    let bytes = sizes.clone().sum::<usize>();
    let largest = sizes.max().unwrap_or(0);
    let mut update = db.prepare_cached(
        "UPDATE _collections SET sequence = ?2, last_id = ?3, count = count + ?4, \
         bytes = bytes + ?5, largest_bytes = max(largest_bytes, ?6) WHERE name = ?1",
    )?;
    update.execute(params![
        name.as_str(),
        to.sequence,
        to.last_id,
        rows.len(),
        bytes,
        largest
    ])?;
    Ok(())
}

/// Deletes up to `documents_max` documents that exceed `retention` and whose ids are at most
/// `id_max`. Returns their number.
pub(super) fn trim(
    db: &Connection,
    name: &CollectionName,
    retention: Retention,
    documents_max: u64,
    id_max: i64,
) -> Result<u64, Error> {
    let state = require_collection(db, name)?;
    let Some(mut trim) = TrimBatch::new(retention, &state, documents_max, id_max) else {
        return Ok(0);
    };

    let table = names::table(name);
    let select = format!(
        "SELECT id, octet_length(json(doc)) FROM {table} {}",
        trim.candidates
    );
    let mut candidates = db.prepare(&select)?;
    for row in candidates.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))? {
        let (id, bytes) = row?;
        if trim.add(id, bytes).is_break() {
            break;
        }
    }
    drop(candidates);
    if trim.ids.is_empty() {
        return Ok(0);
    }

    let mut delete = db.prepare(&format!("DELETE FROM {table} WHERE id = ?1"))?;
    for id in &trim.ids {
        delete.execute([id])?;
    }
    subtract_deleted_rows(db, name, trim.count(), trim.bytes)?;
    Ok(trim.count())
}

/// Subtracts deleted rows from the collection's totals, and removes obsolete checksums.
pub(super) fn subtract_deleted_rows(
    db: &Connection,
    name: &CollectionName,
    count: u64,
    bytes: u64,
) -> Result<(), Error> {
    db.execute(
        "UPDATE _collections SET count = max(count - ?2, 0), bytes = max(bytes - ?3, 0) \
         WHERE name = ?1",
        params![name.as_str(), count, bytes],
    )?;
    checksums::prune(db, name)
}

pub(super) fn drop_collection(db: &Connection, name: &CollectionName) -> Result<(), Error> {
    if db.execute("DELETE FROM _collections WHERE name = ?1", [name.as_str()])? > 0 {
        db.execute(
            "DELETE FROM _indexes WHERE collection = ?1",
            [name.as_str()],
        )?;
        db.execute_batch(&format!("DROP TABLE IF EXISTS {}", names::table(name)))?;
        if has_table(db, CORRECTIONS)? {
            let delete = format!("DELETE FROM {CORRECTIONS} WHERE collection = ?1");
            db.execute(&delete, [name.as_str()])?;
        }
        if has_table(db, SERIES_STATE)? {
            let delete = format!("DELETE FROM {SERIES_STATE} WHERE collection = ?1");
            db.execute(&delete, [name.as_str()])?;
            for table in names::all_series_tables(name) {
                db.execute_batch(&format!("DROP TABLE IF EXISTS \"{table}\""))?;
            }
        }
    }
    Ok(())
}

pub(super) fn has_table(db: &Connection, table: &str) -> Result<bool, Error> {
    let mut select = db.prepare_cached("SELECT 1 FROM sqlite_schema WHERE name = ?1")?;
    Ok(select.exists([table])?)
}

pub(super) fn collection_state(
    db: &Connection,
    name: &CollectionName,
) -> Result<Option<State>, Error> {
    let select = "SELECT sequence, last_id, count, bytes FROM _collections WHERE name = ?1";
    let state = db
        .prepare_cached(select)?
        .query_one([name.as_str()], |row| {
            let (sequence, last_id, count, bytes) = row.try_into()?;
            let cursor = Cursor { sequence, last_id };
            Ok(State {
                cursor,
                count,
                bytes,
            })
        });
    Ok(state.optional()?)
}

/// Returns the state of a collection, and fails if it does not exist.
pub(super) fn require_collection(db: &Connection, name: &CollectionName) -> Result<State, Error> {
    collection_state(db, name)?.ok_or_else(|| errors::collection_not_found(name))
}

/// Fails if a table or index already has this name, ignoring case.
fn check_name_unused(db: &Connection, name: &CollectionName) -> Result<(), Error> {
    let select = "SELECT name FROM sqlite_schema WHERE name = ?1 COLLATE NOCASE";
    let other = db.query_row(select, [name.as_str()], |row| row.get::<_, String>(0));
    match other.optional()? {
        None => Ok(()),
        Some(other) if other == name.as_str() => {
            Err(errors::table_not_owned(name, db.path().unwrap_or_default()))
        }
        Some(other) => Err(Error::Invalid(format!(
            "SQLite cannot store both {other} and {name}, because it ignores case in table \
             names: use another collection name"
        ))),
    }
}
