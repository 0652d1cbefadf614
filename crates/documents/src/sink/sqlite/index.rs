//! Creates and deletes indexes in SQLite. Each function runs inside one transaction.
//!
//! Each index covers one path, which names a field of the documents. The table `_indexes` lists the
//! indexed paths. The fields `_topic` and `_routing_key` have the same value as the column `topic`.

use menzil_model::CollectionName;
use rusqlite::Connection;
use sea_query::{SimpleExpr, SqliteQueryBuilder};

use super::write::require_collection;
use crate::Error;
use crate::sink::{errors, names};

/// Creates the index of a path. Returns false if it exists.
pub(super) fn create(
    db: &Connection,
    name: &CollectionName,
    path: &str,
    key: &SimpleExpr,
) -> Result<bool, Error> {
    // This fails if the collection does not exist.
    require_collection(db, name)?;
    let insert = "INSERT OR IGNORE INTO _indexes VALUES (?1, ?2)";
    let is_new = db.execute(insert, [name.as_str(), path])? > 0;
    if is_new {
        let table = names::table(name);
        let index = names::path_index(name, path);
        let key = names::index_expression_sql(key, SqliteQueryBuilder);
        db.execute(&format!("CREATE INDEX {index} ON {table} ({key})"), [])?;
    }
    if matches!(path, "_topic" | "_routing_key") {
        update_topic_index(db, name)?;
    }
    Ok(is_new)
}

pub(super) fn remove(db: &Connection, name: &CollectionName, path: &str) -> Result<(), Error> {
    require_collection(db, name)?;
    let delete = "DELETE FROM _indexes WHERE collection = ?1 AND path = ?2";
    if db.execute(delete, [name.as_str(), path])? == 0 {
        return Err(errors::index_not_found(name, path));
    }
    db.execute_batch(&format!(
        "DROP INDEX IF EXISTS {}",
        names::path_index(name, path)
    ))?;
    if !has_topic_path_index(db, name)? {
        update_topic_index(db, name)?;
    }
    Ok(())
}

/// Creates the index of the column `topic` if `_topic` or `_routing_key` has an index, and
/// otherwise drops it. Only users' SQL needs that index. It is missing in the files of release
/// 0.2.0.
pub(super) fn update_topic_index(db: &Connection, name: &CollectionName) -> Result<(), Error> {
    let table = names::table(name);
    let index = names::column_index(name, "topic");
    let statement = if has_topic_path_index(db, name)? {
        format!("CREATE INDEX IF NOT EXISTS {index} ON {table} (topic)")
    } else {
        format!("DROP INDEX IF EXISTS {index}")
    };
    Ok(db.execute_batch(&statement)?)
}

fn has_topic_path_index(db: &Connection, name: &CollectionName) -> Result<bool, Error> {
    let select = "SELECT count(*) > 0 FROM _indexes \
                  WHERE collection = ?1 AND path IN ('_topic', '_routing_key')";
    Ok(db.query_row(select, [name.as_str()], |row| row.get(0))?)
}
