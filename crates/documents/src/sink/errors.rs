//! The errors that both sinks report.

use menzil_model::CollectionName;

use super::SCHEMA_VERSION;
use crate::Error;

pub(super) fn no_collection(name: &CollectionName) -> Error {
    Error::NotFound(format!("collection {name} does not exist"))
}

pub(super) fn no_table() -> Error {
    Error::NotFound("the collection does not exist".to_owned())
}

pub(super) fn no_index(name: &CollectionName, path: &str) -> Error {
    Error::NotFound(format!("collection {name} has no index on {path:?}"))
}

pub(super) fn foreign_table(name: &CollectionName, place: &str) -> Error {
    Error::Invalid(format!(
        "{place} already has a table or index named {name} that Menzil did not create: rename it \
         or use another collection name"
    ))
}

pub(super) fn cursor_moved(name: &CollectionName) -> Error {
    Error::Unavailable(format!(
        "collection {name} was written or deleted since it was opened"
    ))
}

pub(super) fn timeout() -> Error {
    Error::Invalid(
        "the query exceeded its time limit: narrow the filter or create an index".to_owned(),
    )
}

pub(super) fn unsupported_value(value: &sea_query::Value) -> Error {
    Error::Invalid(format!("a query cannot have the parameter {value:?}"))
}

pub(super) fn check_version(version: i32, place: &str) -> Result<(), Error> {
    if version <= SCHEMA_VERSION {
        return Ok(());
    }
    Err(Error::Unavailable(format!(
        "{place} has schema version {version}, but this version of Menzil supports only \
         {SCHEMA_VERSION}: upgrade Menzil"
    )))
}
