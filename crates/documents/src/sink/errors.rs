//! The errors of the SQLite and PostgreSQL databases that store collections.
//!
//! Several failures that need their own handling share the public variant [`Error::Unavailable`].
//! They are distinguished by their text, so the function that creates such an error and the
//! function that recognizes it share a constant.

use menzil_model::CollectionName;

use super::SERIES_SCHEMA_VERSION;
use crate::Error;

/// The phrase by which [`is_schema_not_owned`] recognizes its error.
const NOT_OWNED_PHRASE: &str = "belongs to another broker";
/// The prefix by which [`as_damage`] recognizes its error.
const DAMAGE_PREFIX: &str = "the SQLite file ";
/// The prefix by which [`as_sqlite_failure`] recognizes its error.
const SQLITE_FAILURE_PREFIX: &str = "SQLite failed: ";
const LOCKED_MESSAGE: &str = "another PostgreSQL session has locked the collection's table: find it in \
                      pg_locks, and end its transaction";
const DISK_FULL_MESSAGE: &str =
    "the disk is full: free some space, lower a rule's retention or delete a collection";

pub(super) fn collection_not_found(name: &CollectionName) -> Error {
    Error::NotFound(format!("collection {name} does not exist"))
}

pub(super) fn table_not_found() -> Error {
    Error::NotFound("the collection does not exist".to_owned())
}

pub(super) fn index_not_found(name: &CollectionName, path: &str) -> Error {
    Error::NotFound(format!("collection {name} has no index on {path:?}"))
}

pub(super) fn table_not_owned(name: &CollectionName, location: &str) -> Error {
    Error::Invalid(format!(
        "{location} already has a table or index named {name} that Menzil did not create: rename it \
         or use another collection name"
    ))
}

pub(super) fn schema_not_owned(schema: &str) -> Error {
    Error::Unavailable(format!(
        "PostgreSQL schema {schema} {NOT_OWNED_PHRASE}: give this one its own database in ingest_url or, if \
         it replaces that broker, run `menzil documents take-over`"
    ))
}

/// Whether the error says that another broker owns the PostgreSQL schema.
pub fn is_schema_not_owned(error: &str) -> bool {
    error.contains(NOT_OWNED_PHRASE)
}

pub(super) fn locked() -> Error {
    Error::Unavailable(LOCKED_MESSAGE.to_owned())
}

pub(super) fn is_locked(error: &Error) -> bool {
    matches!(error, Error::Unavailable(text) if text == LOCKED_MESSAGE)
}

pub(super) fn disk_full() -> Error {
    Error::Unavailable(DISK_FULL_MESSAGE.to_owned())
}

pub(super) fn is_disk_full(error: &Error) -> bool {
    matches!(error, Error::Unavailable(text) if is_disk_full_message(text))
}

/// Whether the text of an error says that the disk is full.
pub fn is_disk_full_message(text: &str) -> bool {
    text == DISK_FULL_MESSAGE
}

/// The error for a failure that SQLite reports neither as corruption nor as a full disk.
pub(super) fn sqlite_failure(message: &str) -> Error {
    Error::Unavailable(format!("{SQLITE_FAILURE_PREFIX}{message}"))
}

/// Returns SQLite's own message from an error that [`sqlite_failure`] made.
pub(super) fn as_sqlite_failure(error: &Error) -> Option<&str> {
    match error {
        Error::Unavailable(text) => text.strip_prefix(SQLITE_FAILURE_PREFIX),
        Error::Invalid(_) | Error::NotFound(_) | Error::Denied(_) => None,
    }
}

/// The error for damage that was just found. `reason` follows the file's name in a sentence.
pub(super) fn damage_detected(reason: &str) -> Error {
    Error::Unavailable(format!("{DAMAGE_PREFIX}{reason}"))
}

/// Returns the reason of an error that [`damage_detected`] made.
pub(super) fn as_damage(error: &Error) -> Option<&str> {
    match error {
        Error::Unavailable(text) => text.strip_prefix(DAMAGE_PREFIX),
        Error::Invalid(_) | Error::NotFound(_) | Error::Denied(_) => None,
    }
}

/// The error for a file whose damage has been recorded.
pub(super) fn damaged_file(description: &str) -> Error {
    Error::Unavailable(format!(
        "{description}; `menzil doctor` says how to recover"
    ))
}

pub(super) fn fetch_in_progress() -> Error {
    Error::Unavailable(
        "this node is fetching documents or series from other nodes, which needs disk space for \
         both: run `menzil doctor`, and try again later or use another node"
            .to_owned(),
    )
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

pub(super) fn check_version(version: i32, location: &str) -> Result<(), Error> {
    if version <= SERIES_SCHEMA_VERSION {
        return Ok(());
    }
    Err(Error::Unavailable(format!(
        "{location} has schema version {version}, but this version of Menzil supports only \
         {SERIES_SCHEMA_VERSION}: upgrade Menzil"
    )))
}
