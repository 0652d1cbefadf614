//! The statements that change a PostgreSQL schema. Each function runs inside one transaction.
//!
//! Each collection of documents has its own table, and a row in `_collections` with its size and
//! its cursor. The cursor identifies the last message that was stored.

use std::pin::pin;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{SinkExt, TryStreamExt};
use menzil_model::CollectionName;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use super::session::{LOCK_TIMEOUT, Session};
use super::{read, schema};
use crate::Error;
use crate::document::Row;
use crate::sink::names::{CORRECTIONS, SERIES_STATE};
use crate::sink::trim::{DOCUMENTS_MAX, TrimBatch};
use crate::sink::{Cursor, Retention, errors, names};

/// The signature, flags and extension length of binary `COPY`.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const COPY_FIELDS_PER_ROW: i16 = 4;
const COPY_TRAILER: i16 = -1;

/// Rows are sent in messages of about this size, so that the server parses while the rest is sent.
const COPY_MESSAGE_BYTES: usize = 64 << 10;

/// Returns a collection's cursor, and creates its table if necessary.
pub(super) async fn open_collection(
    client: &Session,
    name: &CollectionName,
) -> Result<Cursor, Error> {
    let schema = &client.schema;
    let table = client.table(name);
    let last_id = match read::collection_state(client, name).await {
        Err(Error::NotFound(_)) => 0,
        // The table was dropped outside Menzil. The collection starts again, empty.
        Ok(state) if !schema::has_table(client, name.as_str()).await? => state.cursor.last_id,
        state => return Ok(state?.cursor),
    };

    let key = names::column_index(name, "id");
    let index = names::column_index(name, "received_at");
    // A valid name contains no quotes, so it needs no escaping.
    let create = format!(
        "CREATE TABLE {table} (id bigint CONSTRAINT {key} PRIMARY KEY, topic text NOT NULL, \
         received_at bigint NOT NULL, doc jsonb NOT NULL);
         CREATE INDEX {index} ON {table} (received_at);
         DELETE FROM {schema}._collections WHERE name = '{name}';
         INSERT INTO {schema}._collections (name, last_id) VALUES ('{name}', {last_id})"
    );
    match client.batch_execute(&create).await {
        Ok(()) => Ok(Cursor {
            sequence: 0,
            last_id,
        }),
        Err(error) if error.code() == Some(&SqlState::DUPLICATE_TABLE) => Err(
            errors::table_not_owned(name, &format!("PostgreSQL schema {schema}")),
        ),
        Err(error) => Err(error.into()),
    }
}

/// Inserts rows and moves the cursor to `to`. Fails unless the cursor is at `from`.
pub(super) async fn append(
    client: &Session,
    name: &CollectionName,
    rows: &[Row],
    from: Cursor,
    to: Cursor,
) -> Result<(), Error> {
    let bytes: usize = rows.iter().map(|row| row.doc.len()).sum();
    let update = format!(
        "UPDATE {}._collections SET sequence = {}, last_id = {}, count = count + {}, \
         bytes = bytes + {bytes} WHERE name = $1 AND sequence = {} AND last_id = {}",
        client.schema,
        to.sequence,
        to.last_id,
        rows.len(),
        from.sequence,
        from.last_id,
    );
    let updated = client
        .execute_typed(&update, &[(&name.as_str(), Type::TEXT)])
        .await
        .map_err(|error| read::collection_error(name, error))?;
    if updated == 0 {
        // This reports a missing collection. Otherwise the cursor did not match.
        read::collection_state(client, name).await?;
        return Err(errors::cursor_moved(name));
    }
    if !rows.is_empty() {
        copy_rows(client, name, rows).await?;
    }
    Ok(())
}

/// Deletes one batch of the documents that exceed `retention` and whose ids are at most `id_max`.
/// Returns their number.
pub(super) async fn trim(
    client: &Session,
    name: &CollectionName,
    retention: Retention,
    id_max: i64,
) -> Result<u64, Error> {
    let state = read::collection_state(client, name).await?;
    let Some(mut trim) = TrimBatch::new(retention, &state, DOCUMENTS_MAX, id_max) else {
        return Ok(0);
    };

    let table = client.table(name);
    let select = format!("SELECT id, doc::text FROM {table} {}", trim.candidates);
    {
        // The statement has no parameters, but the empty list still needs a type.
        let mut rows = pin!(
            client
                .query_typed_raw(&select, [] as [(i64, Type); 0])
                .await?
        );
        while let Some(row) = rows.try_next().await? {
            let id = row.try_get(0)?;
            let bytes = compact_json_bytes(row.try_get(1)?);
            if trim.add(id, bytes).is_break() {
                break;
            }
        }
    }
    if trim.ids.is_empty() {
        return Ok(0);
    }

    let delete = format!(
        "WITH deleted AS (DELETE FROM {table} WHERE id = ANY ($2)) UPDATE {}._collections \
         SET count = greatest(count - {}, 0), bytes = greatest(bytes - {}, 0) WHERE name = $1",
        client.schema,
        trim.count(),
        trim.bytes
    );
    client
        .execute_typed(
            &delete,
            &[(&name.as_str(), Type::TEXT), (&trim.ids, Type::INT8_ARRAY)],
        )
        .await?;
    Ok(trim.count())
}

pub(super) async fn drop_collection(client: &Session, name: &CollectionName) -> Result<(), Error> {
    if !schema::has_table(client, "_schema").await? {
        return Ok(());
    }
    let delete = format!("DELETE FROM {}._collections WHERE name = $1", client.schema);
    let deleted = client
        .execute_typed(&delete, &[(&name.as_str(), Type::TEXT)])
        .await?;
    if deleted == 0 {
        return Ok(());
    }

    // Dropping the table waits for the queries that are running.
    let drop = format!(
        "SET LOCAL lock_timeout = {}; DROP TABLE IF EXISTS {} CASCADE",
        LOCK_TIMEOUT.as_millis(),
        client.table(name)
    );
    client.batch_execute(&drop).await?;
    if schema::has_table(client, CORRECTIONS).await? {
        let schema = &client.schema;
        let delete = format!("DELETE FROM {schema}.{CORRECTIONS} WHERE collection = '{name}'");
        client.batch_execute(&delete).await?;
    }
    drop_series_tables(client, name).await
}

/// Deletes the time series that were computed from a collection, if it has any.
async fn drop_series_tables(client: &Session, name: &CollectionName) -> Result<(), Error> {
    if schema::has_table(client, SERIES_STATE).await? {
        let schema = &client.schema;
        let tables = names::all_series_tables(name).map(|table| format!("{schema}.\"{table}\""));
        let drop = format!(
            "DELETE FROM {schema}.{SERIES_STATE} WHERE collection = '{name}';
                 DROP TABLE IF EXISTS {} CASCADE",
            tables.collect::<Vec<_>>().join(", ")
        );
        client.batch_execute(&drop).await?;
    }
    Ok(())
}

async fn copy_rows(client: &Session, name: &CollectionName, rows: &[Row]) -> Result<(), Error> {
    let table = client.table(name);
    let copy = format!("COPY {table} (id, topic, received_at, doc) FROM STDIN (FORMAT binary)");
    let mut sink = pin!(client.copy_in::<_, Bytes>(&copy).await?);
    let mut buffer = BytesMut::from(COPY_HEADER);
    for row in rows {
        buffer.put_i16(COPY_FIELDS_PER_ROW);
        put_field(&mut buffer, &[], &row.id.to_be_bytes());
        put_field(&mut buffer, &[], row.topic.as_bytes());
        put_field(&mut buffer, &[], &row.received_at.to_be_bytes());
        // Binary `jsonb` is a version number and the text.
        put_field(&mut buffer, &[1], row.doc.as_bytes());
        if buffer.len() >= COPY_MESSAGE_BYTES {
            sink.send(buffer.split().freeze()).await?;
        }
    }
    buffer.put_i16(COPY_TRAILER);
    sink.send(buffer.freeze()).await?;
    sink.finish().await?;
    Ok(())
}

/// Appends one field of binary `COPY`: its length, then `prefix`, then `value`. Only `jsonb` has a
/// prefix.
fn put_field(buffer: &mut BytesMut, prefix: &[u8], value: &[u8]) {
    buffer.put_i32(i32::try_from(prefix.len() + value.len()).unwrap_or(i32::MAX));
    buffer.put_slice(prefix);
    buffer.put_slice(value);
}

/// The size that a document had when it was appended. PostgreSQL prints it with added spaces.
pub(crate) fn compact_json_bytes(json: &str) -> u64 {
    let mut bytes = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in json.bytes() {
        if byte == b'"' && !is_escaped {
            in_string = !in_string;
        }
        is_escaped = byte == b'\\' && !is_escaped;
        if in_string || byte != b' ' {
            bytes += 1;
        }
    }
    bytes
}
