//! Runs a user's SQL statement on a read-only connection, within limits of time and memory.

mod access;
mod costly;
mod math;
mod temporary;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base64ct::{Base64, Encoding};
use menzil_model::CollectionName;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use serde_json::Value;

use self::access::Access;
use self::temporary::TemporaryFiles;
use super::{error_message, file, read};
use crate::Error;
use crate::control::{MemoryReservation, QueryControl};
use crate::sink::SqlResult;

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const ROWS_MAX: usize = 10_000;

/// The memory that a result may take.
const RESULT_BYTES_MAX: u64 = 32 << 20;

/// By how much a string or blob may exceed the largest document that the user can read.
const VALUE_EXTRA_BYTES_MAX: i32 = 1 << 20;

/// The limit on the product of a statement's number of function calls and the size of the largest
/// value. SQLite checks the time limit only at the end of each iteration of a loop, so the work
/// between two checks must be bounded.
const CALL_BYTES_MAX: i64 = 1 << 31;

const INSTRUCTIONS_PER_CHECK: i32 = 20;
const FILES_CHECK_INTERVAL: Duration = Duration::from_millis(10);

const LIMITS: [(Limit, i32); 5] = [
    (Limit::SQLITE_LIMIT_SQL_LENGTH, 100_000),
    (Limit::SQLITE_LIMIT_COLUMN, 200),
    (Limit::SQLITE_LIMIT_VDBE_OP, 100_000),
    (Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1000),
    (Limit::SQLITE_LIMIT_ATTACHED, 0),
];

/// The prefixes of SQLite's errors about limits, each with the advice that is appended to it.
const ADVICE: [(&str, &str); 5] = [
    ("statement too long", ": shorten it to 100,000 bytes"),
    ("too many columns", ": use at most 200"),
    (
        "LIKE or GLOB pattern too complex",
        ": shorten it to 1,000 bytes",
    ),
    ("too many terms in compound SELECT", ": combine at most 500"),
    (
        "string or blob too big",
        ": a value may be 1 MiB longer than the largest readable document; shorten it with substr",
    ),
];

/// Runs one `SELECT`. If `db` is `None`, the virtual host has no file, and an empty database is
/// used.
pub(super) fn run(
    db: Option<Connection>,
    query: &str,
    may_read: &dyn Fn(&CollectionName) -> bool,
    deadline: Instant,
) -> Result<SqlResult, Error> {
    let mut db = db.map_or_else(file::open_empty, Ok)?;
    // The permissions and the statement must see the same tables.
    db.execute_batch("BEGIN")?;
    let access = Access::new(&db, may_read)?;
    let (readable_bytes, largest_bytes) = readable_sizes(&db, &access)?;
    let value_bytes_max = VALUE_EXTRA_BYTES_MAX.saturating_add(largest_bytes);

    // `costly` wraps SQLite's slow functions in size checks, and runs the originals on this
    // connection.
    let originals = Connection::open_in_memory()?;
    for connection in [&db, &originals] {
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, value_bytes_max)?;
        for (limit, value) in LIMITS {
            connection.set_limit(limit, value)?;
        }
    }
    // Otherwise a misspelled column in double quotes is a string.
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    math::register(&db)?;
    costly::register(&db, originals)?;

    let interruption = install_progress_handler(&mut db, deadline, readable_bytes)?;
    access.install_authorizer(&mut db)?;
    let calls_max = CALL_BYTES_MAX / i64::from(value_bytes_max);
    execute(&db, query, &access, may_read, calls_max).map_err(|error| {
        // SQLite's errors for a denial or an interruption are generic, so prefer the recorded
        // reason.
        let refusal = access.refusal().or_else(|| interruption.get().cloned());
        refusal.unwrap_or(error)
    })
}

/// The size of the collections that the user can read, and of their largest document.
fn readable_sizes(db: &Connection, access: &Access) -> Result<(u64, i32), Error> {
    let mut total_bytes = 0;
    let mut largest_bytes = 0;
    let mut select = db.prepare("SELECT lower(name), bytes, largest_bytes FROM _collections")?;
    for row in select.query_map([], |row| <(String, u64, i32)>::try_from(row))? {
        let (table, bytes, largest) = row?;
        if access.can_read(&table) {
            total_bytes += bytes;
            largest_bytes = largest.max(largest_bytes);
        }
    }
    Ok((total_bytes, largest_bytes))
}

/// Installs a handler that interrupts the statement at a limit, or when the query is stopped. The
/// returned cell then holds the reason.
fn install_progress_handler(
    db: &mut Connection,
    deadline: Instant,
    readable_bytes: u64,
) -> Result<Arc<OnceLock<Error>>, Error> {
    let mut files = TemporaryFiles::new(readable_bytes);
    if files.is_none() {
        // The temporary files cannot be measured, so keep their contents under SQLite's heap limit.
        db.execute_batch("PRAGMA temp_store = MEMORY")?;
    }

    let control = QueryControl::current();
    let mut next_files_check = Instant::now();
    let mut check = move || {
        let now = Instant::now();
        if now >= deadline {
            return Err(Error::Invalid(format!(
                "the statement ran for more than {} s: narrow it, for example by received_at",
                TIMEOUT.as_secs()
            )));
        }
        if now >= next_files_check
            && let Some(files) = &mut files
        {
            next_files_check = now + FILES_CHECK_INTERVAL;
            if files.are_too_large() {
                return Err(Error::Invalid(format!(
                    "the statement needs more than {} MiB of temporary files: sort, group or \
                     materialize fewer rows or columns",
                    files.bytes_max >> 20
                )));
            }
        }
        control.check_not_stopped()
    };

    let reason = Arc::new(OnceLock::new());
    let shared_reason = Arc::clone(&reason);
    let should_interrupt = move || match check() {
        Ok(()) => false,
        Err(error) => {
            let _ = shared_reason.set(error);
            true
        }
    };
    db.progress_handler(INSTRUCTIONS_PER_CHECK, Some(should_interrupt))?;
    Ok(reason)
}

/// Turns "no such table" into a denial, so that a user without permission gets the same answer
/// whether or not the collection exists. SQLite has no specific error code for a missing table.
fn deny_missing_table(
    error: &rusqlite::Error,
    may_read: &dyn Fn(&CollectionName) -> bool,
) -> Option<Error> {
    let text = error_message(error);
    let qualified = text.strip_prefix("no such table: ")?;
    let table = qualified.rsplit('.').next()?;
    if may_read(&table.parse().ok()?) {
        return None;
    }
    Some(access::access_denied(&table.to_ascii_lowercase()))
}

fn execute(
    db: &Connection,
    query: &str,
    access: &Access,
    may_read: &dyn Fn(&CollectionName) -> bool,
    calls_max: i64,
) -> Result<SqlResult, Error> {
    // SQLite would ignore the text after a NUL.
    if query.contains('\0') {
        return Err(access::not_a_select());
    }
    let user_error =
        |error| deny_missing_table(&error, may_read).unwrap_or_else(|| statement_error(error));
    let mut statement = db.prepare(query).map_err(user_error)?;
    let is_select =
        statement.readonly() && statement.is_explain() == 0 && statement.column_count() > 0;
    if !is_select {
        return Err(access::not_a_select());
    }
    let function_calls = access.check_program(db, query)?;
    if function_calls > calls_max {
        return Err(Error::Invalid(format!(
            "the statement has more than {calls_max} function calls: split it into several"
        )));
    }

    let columns: Vec<_> = statement.column_names().map(str::to_owned).collect();
    let mut rows = Vec::new();
    let mut memory = MemoryReservation::new();
    let mut cursor = statement.query([]).map_err(user_error)?;
    while let Some(row) = cursor.next().map_err(user_error)? {
        if rows.len() == ROWS_MAX {
            return Err(Error::Invalid(format!(
                "the result has more than {ROWS_MAX} rows: add a LIMIT clause"
            )));
        }
        let cells =
            (0..columns.len()).map(|column| value_to_json(db, row.get_ref(column)?, &mut memory));
        rows.push(cells.collect::<Result<_, _>>()?);
    }
    Ok(SqlResult { columns, rows })
}

/// Converts a value and adds its size to `memory`.
fn value_to_json(
    db: &Connection,
    value: ValueRef<'_>,
    memory: &mut MemoryReservation,
) -> Result<Value, Error> {
    reserve_memory(
        memory,
        size_of::<Value>() + value.as_bytes().map_or(0, <[u8]>::len),
    )?;
    Ok(match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => integer.into(),
        ValueRef::Real(real) => real.into(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into(),
        ValueRef::Blob(blob) => {
            let json = from_jsonb(db, blob)
                .map_err(statement_error)?
                .unwrap_or_default();
            // Estimate the parsed size: one value for each element, and 20 for each object's tree
            // node.
            let values = json.matches([',', '[']).count() + 20 * json.matches('{').count();
            reserve_memory(memory, values * size_of::<Value>())?;
            // For a blob that is not JSONB, `json` is empty and does not parse.
            serde_json::from_str(&json).unwrap_or_else(|_| Base64::encode_string(blob).into())
        }
    })
}

/// Converts a JSONB blob to text, or returns `None` for any other blob. The flag 8 makes
/// `json_valid` check strictly for JSONB.
fn from_jsonb(db: &Connection, blob: &[u8]) -> rusqlite::Result<Option<String>> {
    db.prepare_cached("SELECT CASE WHEN json_valid(?1, 8) THEN json(?1) END")?
        .query_one([blob], |row| row.get(0))
}

fn reserve_memory(memory: &mut MemoryReservation, bytes: usize) -> Result<(), Error> {
    if memory.bytes() + bytes as u64 > RESULT_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the result needs more than {} MiB: select fewer columns or add a LIMIT clause",
            RESULT_BYTES_MAX >> 20
        )));
    }
    memory.grow(bytes)
}

fn statement_error(error: rusqlite::Error) -> Error {
    if matches!(
        error,
        rusqlite::Error::Empty | rusqlite::Error::MultipleStatement
    ) {
        access::not_a_select()
    } else if read::is_statement_error(&error) {
        let text = error_message(&error);
        let advice = ADVICE
            .iter()
            .find(|(start, _)| text.starts_with(start))
            .map_or("", |(_, advice)| advice);
        Error::Invalid(format!("SQL error: {text}{advice}"))
    } else {
        error.into()
    }
}
