//! Reads collections of documents from PostgreSQL. The table `_collections` has one row with the
//! size and the write position (cursor) of each collection.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Instant;

use futures_util::{FutureExt as _, TryStreamExt};
use menzil_model::CollectionName;
use sea_query::{PostgresQueryBuilder, SelectStatement, Value};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};

use super::error_message;
use super::session::Session;
use crate::Error;
use crate::sink::pool::READ_TIMEOUT;
use crate::sink::{CollectionInfo, Cursor, EachRow, State, errors};

pub(super) async fn collection_state(
    client: &Session,
    name: &CollectionName,
) -> Result<State, Error> {
    let select = format!(
        "SELECT sequence, last_id, count, bytes FROM {}._collections WHERE name = $1",
        client.schema
    );
    let row = client
        .query_typed_opt(&select, &[(&name.as_str(), Type::TEXT)])
        .await
        .map_err(|error| collection_error(name, error))?
        .ok_or_else(|| errors::collection_not_found(name))?;
    let sequence = read_unsigned(&row, 0)?;
    let last_id = read_unsigned(&row, 1)?;
    Ok(State {
        cursor: Cursor { sequence, last_id },
        count: read_unsigned(&row, 2)?,
        bytes: read_unsigned(&row, 3)?,
    })
}

pub(super) async fn collections(client: &Session) -> Result<Vec<CollectionInfo>, Error> {
    client.begin_read(Instant::now() + READ_TIMEOUT).await?;
    let collections = list(client).await?;
    // The transaction is read-only, and exists only to apply the time limits.
    client.batch_execute("ROLLBACK").await?;
    Ok(collections)
}

/// Lists the collections inside an open transaction.
pub(super) async fn list(client: &Session) -> Result<Vec<CollectionInfo>, Error> {
    let select = format!(
        r#"SELECT name, count, bytes, ARRAY(SELECT path FROM {schema}._indexes
            WHERE collection = name ORDER BY path COLLATE "C")
        FROM {schema}._collections ORDER BY name COLLATE "C""#,
        schema = client.schema
    );
    let rows = match client.query_typed(&select, &[]).await {
        Err(error) if is_missing_table(&error) => Vec::new(),
        rows => rows?,
    };
    let to_info = |row: &Row| {
        Ok(CollectionInfo {
            name: row
                .try_get::<_, &str>(0)?
                .parse()
                .map_err(Error::Unavailable)?,
            count: read_unsigned(row, 1)?,
            bytes: read_unsigned(row, 2)?,
            indexes: row.try_get(3)?,
        })
    };
    rows.iter().map(to_info).collect()
}

/// Streams the rows of a query to `each`, and returns `Break` if `each` did. The socket is read
/// only as fast as `each` takes the rows.
pub(super) async fn select(
    client: &Session,
    query: &SelectStatement,
    deadline: Instant,
    each: &mut EachRow<'_>,
) -> Result<ControlFlow<()>, Error> {
    let (sql, values) = query.build(PostgresQueryBuilder);
    let parameters = values
        .into_iter()
        .map(to_parameter)
        .collect::<Result<Vec<_>, _>>()?;
    client.begin_read(deadline).await.map_err(query_error)?;
    let stream = client
        .query_typed_raw(&sql, parameters)
        .await
        .map_err(query_error)?;
    let mut rows = pin!(stream);

    // Polling the rollback once queues it behind the query. The server can then end the transaction
    // as soon as it has sent the rows, even if `each` is slow.
    let mut rollback = pin!(client.batch_execute("ROLLBACK"));
    let early_result = (&mut rollback).now_or_never();
    while let Some(row) = rows.try_next().await.map_err(query_error)? {
        if each(read_unsigned(&row, 0)?, row.try_get(1)?).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    match early_result {
        Some(result) => result?,
        None => rollback.await?,
    }
    Ok(ControlFlow::Continue(()))
}

/// Converts the error of a statement on `_collections`. That table does not exist until the first
/// collection is created.
pub(super) fn collection_error(name: &CollectionName, error: tokio_postgres::Error) -> Error {
    if is_missing_table(&error) {
        return errors::collection_not_found(name);
    }
    error.into()
}

fn is_missing_table(error: &tokio_postgres::Error) -> bool {
    let missing = [SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME];
    error.code().is_some_and(|code| missing.contains(code))
}

/// Reads a `bigint` or `integer` column.
fn read_unsigned(row: &Row, column: usize) -> Result<u64, Error> {
    let value = row
        .try_get::<_, i64>(column)
        .or_else(|_| row.try_get::<_, i32>(column).map(i64::from))?;
    Ok(value.cast_unsigned())
}

fn to_parameter(value: Value) -> Result<(Box<dyn ToSql + Sync>, Type), Error> {
    let to_signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "sea-query's features add variants"
    )]
    Ok(match value {
        Value::Bool(value) => (Box::new(value), Type::BOOL),
        Value::Int(value) => (Box::new(value), Type::INT4),
        Value::BigInt(value) => (Box::new(value), Type::INT8),
        Value::Unsigned(value) => (Box::new(value.map(i64::from)), Type::INT8),
        Value::BigUnsigned(value) => (Box::new(value.map(to_signed)), Type::INT8),
        Value::Double(value) => (Box::new(value), Type::FLOAT8),
        Value::String(value) => (Box::new(value), Type::TEXT),
        other => return Err(errors::unsupported_value(&other)),
    })
}

pub(super) fn query_error(error: tokio_postgres::Error) -> Error {
    // 22 and 54 are the SQLSTATE classes "data exception" and "program limit exceeded".
    let is_query_fault = |code: &SqlState| matches!(code.code().get(..2), Some("22" | "54"));
    match error.code() {
        Some(_) if is_missing_table(&error) => errors::table_not_found(),
        Some(code) if *code == SqlState::QUERY_CANCELED => errors::timeout(),
        Some(code) if is_query_fault(code) => Error::Invalid(format!(
            "PostgreSQL cannot run the query: {}",
            error_message(&error)
        )),
        _ => error.into(),
    }
}
