//! Copies the intact documents of a damaged file to a new one.
//!
//! A scan of a table stops at the first damaged page. The ids of the remaining documents are then
//! collected from a backward scan, from an index and from the table of checksums.
//!
//! A collection's time series, which consist of summaries (rollups) of its documents, are copied
//! too. So is its cursor, which identifies the last message that it has stored.
//!
//! Invariant: the contents of the damaged file are never changed.

use std::path::Path;

use menzil_model::CollectionName;
use rusqlite::types::Value;
use rusqlite::{Connection, params, params_from_iter};

use super::file::{self, Writer};
use super::{checksums, copies, export, write};
use crate::Error;
use crate::sink::names::{CORRECTIONS, SERIES_STATE};
use crate::sink::{Cursor, SERIES_SCHEMA_VERSION, errors, names};

/// A transaction copies at most this many documents.
const BATCH_ROWS: usize = 4096;

/// The size of the documents that are in memory at once.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// Copies the intact data of `source` to a new file at `target`, and returns a report. The previous
/// `target`, which may be `source`, is kept under a name that ends with `.damaged-N`.
pub(super) fn run(source: &Path, target: &Path) -> Result<Vec<String>, Error> {
    let temporary = target.with_extension("tmp");
    let mut report = Vec::new();
    file::remove(&temporary)?;
    let mut writer = Writer::open(&temporary)?;
    if let Some(damaged) = file::open_damaged(source)? {
        for name in collection_names(&damaged) {
            report.push(copy_collection(&damaged, &mut writer, &name)?);
            report.extend(writer.transaction(|new| copy_series(&damaged, new, &name))?);
        }
        writer.transaction(|new| copy_corrections(&damaged, new))?;
    }
    writer.truncate_wal()?;
    drop(writer);
    if report.is_empty() {
        report.push("no collection could be read".to_owned());
    }

    let mut number = file::REFETCH_QUARANTINE_NUMBER + 1;
    while file::exists(&file::quarantine_path(target, number))? {
        number += 1;
    }
    let quarantined = file::quarantine_path(target, number);
    file::rename(target, &quarantined)?;
    file::rename(&temporary, target)?;
    let damaged = if source == target {
        &quarantined
    } else {
        source
    };
    report.push(format!("the damaged file is kept as {}", damaged.display()));
    Ok(report)
}

/// Copies the last correction of each collection, as far as they can be read.
fn copy_corrections(damaged: &Connection, new: &Connection) -> Result<(), Error> {
    let definition = "SELECT sql FROM sqlite_schema WHERE name = ?1";
    for sql in read_texts(damaged, definition, [CORRECTIONS]) {
        new.execute_batch(&sql)?;
        copy_rows(damaged, new, CORRECTIONS, "")?;
    }
    Ok(())
}

fn collection_names(damaged: &Connection) -> Vec<CollectionName> {
    let tables = read_texts(
        damaged,
        "SELECT name FROM sqlite_schema WHERE type = 'table'",
        [],
    );
    tables.iter().filter_map(|name| name.parse().ok()).collect()
}

/// Copies the intact documents and the indexes of a collection. Returns a line for the report.
fn copy_collection(
    damaged: &Connection,
    writer: &mut Writer,
    name: &CollectionName,
) -> Result<String, Error> {
    let state = write::collection_state(damaged, name).ok().flatten();
    let initial_cursor = writer.transaction(|new| write::open_collection(new, name))?;
    let ids = find_candidate_ids(damaged, name);
    let mut copied_count = 0;
    // The cursor stays at `initial_cursor` until all rows are copied.
    for batch in ids.chunks(BATCH_ROWS) {
        copied_count +=
            writer.transaction(|new| copy_documents(damaged, new, name, batch, initial_cursor))?;
    }

    let last_id = ids.last().copied().unwrap_or(0);
    // If the stored cursor is unreadable, derive it from the last id. A document's id is normally
    // the sequence number of its message.
    let estimate = Cursor {
        sequence: last_id,
        last_id,
    };
    let cursor = state.as_ref().map_or(estimate, |state| state.cursor);
    writer.transaction(|new| {
        // An append of no rows only sets the cursor.
        write::append(new, name, &[], initial_cursor, cursor)?;
        copy_indexes(damaged, new, name)?;
        super::index::update_topic_index(new, name)?;
        copies::copy_generation(damaged, new, name)
    })?;
    Ok(match state {
        Some(state) => format!(
            "collection {name}: {copied_count} of {} documents were kept",
            state.count
        ),
        None => {
            format!("collection {name}: {copied_count} documents were kept, of an unknown number")
        }
    })
}

/// Copies the intact documents among the ids in `batch`, and returns their number. The collection's
/// cursor stays at `cursor`.
fn copy_documents(
    damaged: &Connection,
    new: &Connection,
    name: &CollectionName,
    batch: &[u64],
    cursor: Cursor,
) -> Result<usize, Error> {
    let mut copied_count = 0;
    let mut rows = Vec::new();
    let mut bytes = 0;
    for id in batch {
        // Read each row separately, so that damage loses only that row.
        let (found, _) = match export::read_row_range(damaged, name, id - 1, *id, usize::MAX) {
            Err(error) if errors::as_damage(&error).is_some() => continue,
            result => result?,
        };
        copied_count += found.len();
        bytes += found.iter().map(|row| row.doc.len()).sum::<usize>();
        rows.extend(found);
        if bytes >= BUFFER_BYTES_MAX {
            write::append(new, name, &std::mem::take(&mut rows), cursor, cursor)?;
            bytes = 0;
        }
    }
    write::append(new, name, &rows, cursor, cursor)?;
    Ok(copied_count)
}

/// Copies the series of a collection as far as they can be read. Returns a report if it has any.
fn copy_series(
    damaged: &Connection,
    new: &Connection,
    name: &CollectionName,
) -> Result<Option<String>, Error> {
    let tables = names::series_tables(name);
    let select_definition = "SELECT sql FROM sqlite_schema WHERE tbl_name = ?1 AND sql IS NOT NULL";
    let definitions = tables
        .each_ref()
        .map(|table| read_texts(damaged, select_definition, [table]));
    if definitions.iter().all(Vec::is_empty) {
        return Ok(None);
    }
    if !write::has_table(new, SERIES_STATE)? {
        for sql in read_texts(damaged, select_definition, [SERIES_STATE]) {
            new.execute_batch(&sql)?;
        }
    }
    // A valid name contains no quotes.
    let condition = format!("WHERE collection = '{name}'");
    if definitions.iter().any(Vec::is_empty) || !copy_rows(damaged, new, SERIES_STATE, &condition)?
    {
        return Ok(Some(format!(
            "collection {name}: its series are lost, and are made again from its documents"
        )));
    }

    for sql in definitions.iter().flatten() {
        new.execute_batch(sql)?;
    }
    new.execute_batch(&format!("PRAGMA user_version = {SERIES_SCHEMA_VERSION}"))?;

    let mut is_complete = copy_series_rows(damaged, new, &tables)?;
    let mut lost = "rollups";
    for table in names::optional_series_tables(name) {
        let definitions = read_texts(damaged, select_definition, [&table]);
        for sql in &definitions {
            new.execute_batch(sql)?;
        }
        if definitions.is_empty() || copy_rows(damaged, new, &table, "")? {
            continue;
        }
        is_complete = false;
        if table == names::series_table(name, "alerts") {
            copy_rows(damaged, new, &table, "ORDER BY id DESC")?;
            new.execute_batch(&format!(
                "UPDATE {SERIES_STATE} SET details = json_replace(details, '$.alerts.checked_id', \
                 coalesce(json_extract(details, '$.alerts.defined_id'), 0)) \
                 {condition} AND json_valid(details)"
            ))?;
            lost = "excursions or rollups";
        }
    }
    if is_complete {
        return Ok(Some(format!("collection {name}: its series were kept")));
    }

    // Make the series process all documents again. A rollup that was copied skips the documents
    // that it already includes.
    new.execute_batch(&format!(
        "UPDATE {SERIES_STATE} SET replay_id = max(replay_id, counted_id), counted_id = 0 {condition}"
    ))?;
    Ok(Some(format!(
        "collection {name}: some {lost} are lost; those whose documents remain are made again"
    )))
}

/// Copies the list of series and the three rollup tables. Returns whether all rows could be read.
fn copy_series_rows(
    damaged: &Connection,
    new: &Connection,
    tables: &[String; 4],
) -> Result<bool, Error> {
    let mut is_complete = true;
    for (table, key) in tables.iter().zip(["series", "time", "time", "time"]) {
        if !copy_rows(damaged, new, table, "")? {
            // Read the rows behind the damage from the other end.
            copy_rows(damaged, new, table, &format!("ORDER BY {key} DESC"))?;
            is_complete = false;
        }
    }
    Ok(is_complete)
}

/// Copies the rows of a table up to the first damage. Returns whether all could be read.
fn copy_rows(
    damaged: &Connection,
    new: &Connection,
    table: &str,
    clauses: &str,
) -> Result<bool, Error> {
    let Ok(mut select) = damaged.prepare(&format!("SELECT * FROM \"{table}\" {clauses}")) else {
        return Ok(false);
    };
    let columns = select.column_count();
    let values = vec!["?"; columns].join(", ");
    let mut insert = new.prepare(&format!(
        "INSERT OR IGNORE INTO \"{table}\" VALUES ({values})"
    ))?;
    let read_row = |row: &rusqlite::Row<'_>| -> rusqlite::Result<Vec<Value>> {
        (0..columns).map(|column| row.get(column)).collect()
    };
    for row in select.query_map([], read_row)? {
        let Ok(row) = row else {
            return Ok(false);
        };
        insert.execute(params_from_iter(row))?;
    }
    Ok(true)
}

/// The ids that a collection may have, ascending.
fn find_candidate_ids(damaged: &Connection, name: &CollectionName) -> Vec<u64> {
    let table = names::table(name);
    let index = names::column_index(name, "received_at");
    let mut ids = Vec::new();
    let mut scan = |clauses: &str| {
        let mut select = damaged.prepare(&format!("SELECT id FROM {table} {clauses}"))?;
        for id in select.query_map([], |row| row.get(0))? {
            ids.push(id?);
        }
        Ok::<_, rusqlite::Error>(())
    };
    // Errors are ignored, because each scan contributes the ids that it read before it failed.
    if scan("NOT INDEXED ORDER BY id").is_err() {
        let _ = scan("NOT INDEXED ORDER BY id DESC");
        let _ = scan(&format!("INDEXED BY {index} ORDER BY received_at"))
            .or_else(|_| scan(&format!("INDEXED BY {index} ORDER BY received_at DESC")));
        let _ = checksums::for_each_id(damaged, name, &mut |id| ids.push(id));
    }
    ids.retain(|id| (1..=i64::MAX.cast_unsigned()).contains(id));
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn copy_indexes(
    damaged: &Connection,
    new: &Connection,
    name: &CollectionName,
) -> Result<(), Error> {
    let paths = "SELECT path FROM _indexes WHERE collection = ?1";
    for path in read_texts(damaged, paths, [name.as_str()]) {
        let definition = "SELECT sql FROM sqlite_schema WHERE type = 'index' AND name = ?1";
        for create in read_texts(damaged, definition, [names::path_index(name, &path)]) {
            new.execute(&create, [])?;
            new.execute(
                "INSERT INTO _indexes VALUES (?1, ?2)",
                params![name.as_str(), path],
            )?;
        }
    }
    Ok(())
}

/// The rows of a query with one column, as far as they can be read.
fn read_texts(
    damaged: &Connection,
    select: &str,
    parameters: impl rusqlite::Params,
) -> Vec<String> {
    let Ok(mut select) = damaged.prepare(select) else {
        return Vec::new();
    };
    let rows = select.query_map(parameters, |row| row.get(0));
    rows.into_iter().flatten().map_while(Result::ok).collect()
}
