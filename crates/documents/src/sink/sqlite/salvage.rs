//! Copies the intact documents of a damaged file to a new one.
//!
//! A damaged page ends a scan, so the ids are then taken from the other end, from the index and
//! from the checksums. Invariant: the damaged file keeps its bytes.

use std::path::Path;

use menzil_model::CollectionName;
use rusqlite::types::Value;
use rusqlite::{Connection, params, params_from_iter};

use super::file::{self, Writer};
use super::{checksums, copies, export, write};
use crate::Error;
use crate::sink::names::SERIES_STATE;
use crate::sink::{Cursor, SERIES_SCHEMA_VERSION, errors, names};

/// A transaction copies at most this many documents.
const BATCH_ROWS: usize = 4096;

/// The size of the documents that are in memory at once.
const MEMORY_BYTES: usize = 4 << 20;

/// Replaces `target`, which may be `source`, and quarantines it. Returns a report.
pub(super) fn run(source: &Path, target: &Path) -> Result<Vec<String>, Error> {
    let temporary = target.with_extension("tmp");
    let mut report = Vec::new();
    file::remove(&temporary)?;
    let mut writer = Writer::open(&temporary)?;
    if let Some(db) = file::open_damaged(source)? {
        for name in collection_names(&db) {
            report.push(collection(&db, &mut writer, &name)?);
            report.extend(writer.transaction(|new| series(&db, new, &name))?);
        }
    }
    writer.empty_wal()?;
    drop(writer);
    if report.is_empty() {
        report.push("no collection could be read".to_owned());
    }
    let mut number = 1;
    while file::exists(&file::quarantined(target, number))? {
        number += 1;
    }
    let aside = file::quarantined(target, number);
    file::rename(target, &aside)?;
    file::rename(&temporary, target)?;
    let damaged = if source == target { &aside } else { source };
    report.push(format!("the damaged file is kept as {}", damaged.display()));
    Ok(report)
}

fn collection_names(db: &Connection) -> Vec<CollectionName> {
    let tables = texts(
        db,
        "SELECT name FROM sqlite_schema WHERE type = 'table'",
        [],
    );
    tables.iter().filter_map(|name| name.parse().ok()).collect()
}

fn collection(
    db: &Connection,
    writer: &mut Writer,
    name: &CollectionName,
) -> Result<String, Error> {
    let state = write::state(db, name).ok().flatten();
    let start = writer.transaction(|new| write::open_collection(new, name))?;
    let ids = ids(db, name);
    let mut kept = 0;
    for batch in ids.chunks(BATCH_ROWS) {
        writer.transaction(|new| {
            let mut rows = Vec::new();
            let mut bytes = 0;
            for id in batch {
                let found = match export::rows(db, name, id - 1, *id, usize::MAX) {
                    Err(error) if errors::as_damage(&error).is_some() => continue,
                    found => found?.0,
                };
                kept += found.len();
                bytes += found.iter().map(|row| row.doc.len()).sum::<usize>();
                rows.extend(found);
                if bytes >= MEMORY_BYTES {
                    write::append(new, name, &std::mem::take(&mut rows), start, start)?;
                    bytes = 0;
                }
            }
            write::append(new, name, &rows, start, start)
        })?;
    }
    let last_id = ids.last().copied().unwrap_or(0);
    let estimate = Cursor {
        sequence: last_id,
        last_id,
    };
    let cursor = state.as_ref().map_or(estimate, |state| state.cursor);
    writer.transaction(|new| {
        write::append(new, name, &[], start, cursor)?;
        copy_indexes(db, new, name)?;
        super::index::update_topic_index(new, name)?;
        copies::copy_generation(db, new, name)
    })?;
    Ok(match state {
        Some(state) => format!(
            "collection {name}: {kept} of {} documents were kept",
            state.count
        ),
        None => format!("collection {name}: {kept} documents were kept, of an unknown number"),
    })
}

/// Copies the series of a collection as far as they can be read. Returns a report if it has any.
fn series(
    db: &Connection,
    new: &Connection,
    name: &CollectionName,
) -> Result<Option<String>, Error> {
    let tables = names::series_tables(name);
    let definition = "SELECT sql FROM sqlite_schema WHERE tbl_name = ?1 AND sql IS NOT NULL";
    let creates = tables.each_ref().map(|one| texts(db, definition, [one]));
    if creates.iter().all(Vec::is_empty) {
        return Ok(None);
    }
    if !write::has_table(new, SERIES_STATE)? {
        let create = texts(db, definition, [SERIES_STATE]);
        create.iter().try_for_each(|sql| new.execute_batch(sql))?;
    }
    // A valid name contains no quotes.
    let own = format!("WHERE collection = '{name}'");
    if creates.iter().any(Vec::is_empty) || !copy_rows(db, new, SERIES_STATE, &own)? {
        return Ok(Some(format!(
            "collection {name}: its series are lost, and are made again from its documents"
        )));
    }
    creates
        .iter()
        .flatten()
        .try_for_each(|sql| new.execute_batch(sql))?;
    new.execute_batch(&format!("PRAGMA user_version = {SERIES_SCHEMA_VERSION}"))?;
    let mut is_whole = true;
    for (table, key) in tables.iter().zip(["series", "time", "time", "time"]) {
        if !copy_rows(db, new, table, "")? {
            copy_rows(db, new, table, &format!("ORDER BY {key} DESC"))?;
            is_whole = false;
        }
    }
    if is_whole {
        return Ok(Some(format!("collection {name}: its series were kept")));
    }
    new.execute_batch(&format!(
        "UPDATE {SERIES_STATE} SET replay_id = max(replay_id, counted_id), counted_id = 0 {own}"
    ))?;
    Ok(Some(format!(
        "collection {name}: some rollups are lost; those whose documents remain are made again"
    )))
}

/// Returns whether all rows could be read.
fn copy_rows(db: &Connection, new: &Connection, table: &str, clauses: &str) -> Result<bool, Error> {
    let Ok(mut select) = db.prepare(&format!("SELECT * FROM \"{table}\" {clauses}")) else {
        return Ok(false);
    };
    let columns = select.column_count();
    let values = vec!["?"; columns].join(", ");
    let mut insert = new.prepare(&format!(
        "INSERT OR IGNORE INTO \"{table}\" VALUES ({values})"
    ))?;
    let all = |row: &rusqlite::Row<'_>| (0..columns).map(|column| row.get(column)).collect();
    for row in select.query_map([], all)? {
        let Ok::<Vec<Value>, _>(row) = row else {
            return Ok(false);
        };
        insert.execute(params_from_iter(row))?;
    }
    Ok(true)
}

/// The ids that a collection may have, ascending.
fn ids(db: &Connection, name: &CollectionName) -> Vec<u64> {
    let table = names::table(name);
    let index = names::column_index(name, "received_at");
    let mut ids = Vec::new();
    let mut scan = |clauses: &str| {
        let mut select = db.prepare(&format!("SELECT id FROM {table} {clauses}"))?;
        for id in select.query_map([], |row| row.get(0))? {
            ids.push(id?);
        }
        Ok::<_, rusqlite::Error>(())
    };
    // Each source gives what it can.
    if scan("NOT INDEXED ORDER BY id").is_err() {
        let _ = scan("NOT INDEXED ORDER BY id DESC");
        let _ = scan(&format!("INDEXED BY {index} ORDER BY received_at"))
            .or_else(|_| scan(&format!("INDEXED BY {index} ORDER BY received_at DESC")));
        let _ = checksums::each_id(db, name, &mut |id| ids.push(id));
    }
    ids.retain(|id| (1..=i64::MAX.cast_unsigned()).contains(id));
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn copy_indexes(db: &Connection, new: &Connection, name: &CollectionName) -> Result<(), Error> {
    let paths = "SELECT path FROM _indexes WHERE collection = ?1";
    for path in texts(db, paths, [name.as_str()]) {
        let definition = "SELECT sql FROM sqlite_schema WHERE type = 'index' AND name = ?1";
        for create in texts(db, definition, [names::path_index(name, &path)]) {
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
fn texts(db: &Connection, select: &str, parameters: impl rusqlite::Params) -> Vec<String> {
    let Ok(mut select) = db.prepare(select) else {
        return Vec::new();
    };
    let rows = select.query_map(parameters, |row| row.get(0));
    rows.into_iter().flatten().map_while(Result::ok).collect()
}
