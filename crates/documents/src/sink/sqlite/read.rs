//! The broker's own queries on a SQLite database.

use rusqlite::types::Value as Parameter;
use rusqlite::{Connection, ErrorCode, params_from_iter};
use sea_query::{SelectStatement, SqliteQueryBuilder, Value};

use super::error_message;
use crate::Error;
use crate::sink::{CollectionInfo, EachRow, errors};

pub(super) fn collections(db: &Connection) -> Result<Vec<CollectionInfo>, Error> {
    let mut select = db.prepare_cached(
        "SELECT name, count, bytes, \
         (SELECT json_group_array(path ORDER BY path) FROM _indexes WHERE collection = name) \
         FROM _collections ORDER BY name",
    )?;
    let collections = select.query_and_then([], |row| {
        let (name, count, bytes, indexes): (String, u64, u64, String) = row.try_into()?;
        Ok(CollectionInfo {
            name: name.parse().map_err(Error::Unavailable)?,
            count,
            bytes,
            indexes: serde_json::from_str(&indexes).unwrap_or_default(),
        })
    });
    collections?.collect()
}

pub(super) fn select(
    db: &Connection,
    query: &SelectStatement,
    each: &mut EachRow<'_>,
) -> Result<(), Error> {
    let (sql, values) = query.build(SqliteQueryBuilder);
    let parameters = values
        .into_iter()
        .map(to_parameter)
        .collect::<Result<Vec<_>, _>>()?;
    let run = || {
        let mut statement = db.prepare(&sql)?;
        let mut rows = statement.query(params_from_iter(parameters))?;
        while let Some(row) = rows.next()? {
            if each(row.get(0)?, row.get_ref(1)?.as_str()?).is_break() {
                break;
            }
        }
        Ok(())
    };
    run().map_err(query_error)
}

fn to_parameter(value: Value) -> Result<Parameter, Error> {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "sea-query's features add variants"
    )]
    Ok(match value {
        Value::Bool(value) => value.into(),
        Value::Int(value) => value.into(),
        Value::BigInt(value) => value.into(),
        Value::Unsigned(value) => value.into(),
        Value::BigUnsigned(value) => value
            .map(|value| i64::try_from(value).unwrap_or(i64::MAX))
            .into(),
        Value::Double(value) => value.into(),
        Value::String(value) => value.into(),
        other => return Err(errors::unsupported_value(&other)),
    })
}

fn query_error(error: rusqlite::Error) -> Error {
    let text = error_message(&error);
    if text.starts_with("no such table") {
        errors::table_not_found()
    } else if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) {
        errors::timeout()
    } else if is_statement_error(&error) {
        Error::Invalid(format!("SQLite cannot run the query: {text}"))
    } else {
        error.into()
    }
}

/// Whether the statement is at fault, and not the file or the disk.
pub(super) fn is_statement_error(error: &rusqlite::Error) -> bool {
    use ErrorCode::{OutOfMemory, TooBig, TypeMismatch, Unknown};
    let code = error.sqlite_error_code();
    matches!(
        code,
        None | Some(Unknown | TooBig | TypeMismatch | OutOfMemory)
    )
}
