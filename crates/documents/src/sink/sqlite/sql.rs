//! Runs a user's SQL statement on a read-only connection, within limits of time and memory.

mod access;
mod math;

use std::time::{Duration, Instant};

use base64ct::{Base64, Encoding};
use menzil_model::CollectionName;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};
use serde_json::Value;

use self::access::Access;
use super::{file, message, read};
use crate::Error;
use crate::sink::SqlResult;

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const ROWS_MAX: usize = 10_000;

/// The memory that a result may take.
const RESULT_BYTES_MAX: usize = 32 << 20;

/// By how much a string or blob may exceed the largest document.
const VALUE_BYTES_MAX: i32 = 1 << 20;

const LIMITS: [(Limit, i32); 5] = [
    (Limit::SQLITE_LIMIT_SQL_LENGTH, 100_000),
    (Limit::SQLITE_LIMIT_COLUMN, 200),
    (Limit::SQLITE_LIMIT_VDBE_OP, 100_000),
    (Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1000),
    (Limit::SQLITE_LIMIT_ATTACHED, 0),
];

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
    let largest = "SELECT coalesce(max(largest_bytes), 0) FROM _collections";
    let largest: i32 = db.query_one(largest, [], |row| row.get(0))?;
    db.set_limit(
        Limit::SQLITE_LIMIT_LENGTH,
        VALUE_BYTES_MAX.saturating_add(largest),
    )?;
    for (limit, value) in LIMITS {
        db.set_limit(limit, value)?;
    }
    // Otherwise a misspelled column in double quotes is a string.
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    math::register(&db)?;
    db.progress_handler(100, Some(move || Instant::now() >= deadline))?;
    access.enforce(&mut db)?;
    execute(&db, query, &access).map_err(|error| {
        let refusal = access.refusal();
        (refusal.or_else(|| hide_absence(&error, may_read))).unwrap_or(error)
    })
}

/// A caller without permission gets the same answer whether or not the collection exists.
fn hide_absence(error: &Error, may_read: &dyn Fn(&CollectionName) -> bool) -> Option<Error> {
    let text = error.to_string();
    let table = text.strip_prefix("SQL error: no such table: ")?;
    let table = table.rsplit('.').next()?;
    (!may_read(&table.parse().ok()?)).then(|| access::denied(&table.to_ascii_lowercase()))
}

fn execute(db: &Connection, query: &str, access: &Access) -> Result<SqlResult, Error> {
    // SQLite would ignore the text after a NUL.
    if query.contains('\0') {
        return Err(access::not_a_select());
    }
    let mut statement = db.prepare(query).map_err(statement_error)?;
    if !statement.readonly() || statement.is_explain() != 0 || statement.column_count() == 0 {
        return Err(access::not_a_select());
    }
    access.check_program(db, query)?;
    let columns: Vec<_> = statement.column_names().map(str::to_owned).collect();
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let mut cursor = statement.query([]).map_err(statement_error)?;
    while let Some(row) = cursor.next().map_err(statement_error)? {
        if rows.len() == ROWS_MAX {
            return Err(Error::Invalid(format!(
                "the result has more than {ROWS_MAX} rows: add a LIMIT clause"
            )));
        }
        let cells = (0..columns.len()).map(|column| cell(db, row.get_ref(column)?, &mut bytes));
        rows.push(cells.collect::<Result<_, _>>()?);
    }
    Ok(SqlResult { columns, rows })
}

/// Converts a value and adds its size to `bytes`.
fn cell(db: &Connection, value: ValueRef<'_>, bytes: &mut usize) -> Result<Value, Error> {
    reserve(
        bytes,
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
            // In the parsed form, an element takes one value and an object at least one tree node.
            let values = json.matches([',', '[']).count() + 20 * json.matches('{').count();
            reserve(bytes, values * size_of::<Value>())?;
            serde_json::from_str(&json).unwrap_or_else(|_| Base64::encode_string(blob).into())
        }
    })
}

fn from_jsonb(db: &Connection, blob: &[u8]) -> rusqlite::Result<Option<String>> {
    db.prepare_cached("SELECT CASE WHEN json_valid(?1, 8) THEN json(?1) END")?
        .query_one([blob], |row| row.get(0))
}

fn reserve(bytes: &mut usize, more: usize) -> Result<(), Error> {
    *bytes += more;
    if *bytes > RESULT_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the result needs more than {} MiB: select fewer columns or add a LIMIT clause",
            RESULT_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

fn statement_error(error: rusqlite::Error) -> Error {
    if matches!(
        error,
        rusqlite::Error::Empty | rusqlite::Error::MultipleStatement
    ) {
        access::not_a_select()
    } else if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) {
        Error::Invalid(format!(
            "the statement ran for more than {} s: narrow it, for example by received_at",
            TIMEOUT.as_secs()
        ))
    } else if read::is_query_fault(&error) {
        Error::Invalid(format!("SQL error: {}", message(&error)))
    } else {
        error.into()
    }
}
