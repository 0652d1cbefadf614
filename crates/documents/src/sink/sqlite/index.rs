//! Creates and deletes indexes in SQLite. Each function runs inside one transaction.

use menzil_model::CollectionName;
use rusqlite::Connection;
use sea_query::{SimpleExpr, SqliteQueryBuilder};

use super::write::existing;
use crate::Error;
use crate::sink::{errors, names};

pub(super) fn create(
    db: &Connection,
    name: &CollectionName,
    path: &str,
    key: &SimpleExpr,
) -> Result<bool, Error> {
    existing(db, name)?;
    if db.execute(
        "INSERT OR IGNORE INTO _indexes VALUES (?1, ?2)",
        [name.as_str(), path],
    )? == 0
    {
        return Ok(false);
    }
    let (table, index) = (names::table(name), names::path_index(name, path));
    let key = names::key(key, SqliteQueryBuilder);
    db.execute(&format!("CREATE INDEX {index} ON {table} ({key})"), [])?;
    Ok(true)
}

pub(super) fn remove(db: &Connection, name: &CollectionName, path: &str) -> Result<(), Error> {
    existing(db, name)?;
    let delete = "DELETE FROM _indexes WHERE collection = ?1 AND path = ?2";
    if db.execute(delete, [name.as_str(), path])? == 0 {
        return Err(errors::no_index(name, path));
    }
    Ok(db.execute_batch(&format!(
        "DROP INDEX IF EXISTS {}",
        names::path_index(name, path)
    ))?)
}
