//! The format of a PostgreSQL outbox. The table's comment holds the format version.
//!
//! Each row is a message. A *relay* is a task that polls the table and publishes the rows, in ID
//! order for each `key`. It reserves a row by setting `lease` and moving `available_at` into the
//! future. `failure` holds the reason why the broker returned or refused the message.

use tokio_postgres::GenericClient;
use tokio_postgres::types::Type;

use super::{Parameters, PostgresOutbox};
use crate::outbox::FORMAT;
use crate::{Error, ErrorKind};

const COMMENT_PREFIX: &str = "Menzil outbox, format ";
/// The advisory lock under which tables are created.
const CREATE_LOCK: i64 = i64::from_be_bytes(*b"MzOutbox");

pub(super) async fn create(
    outbox: &PostgresOutbox,
    client: &mut impl GenericClient,
) -> Result<(), Error> {
    let database_error = |error| outbox.database_error(&error);
    let transaction = client.transaction().await.map_err(database_error)?;
    let lock = format!("SELECT pg_advisory_xact_lock({CREATE_LOCK})");
    transaction
        .batch_execute(&lock)
        .await
        .map_err(database_error)?;
    if !exists(outbox, &transaction).await? {
        let sql = create_table_sql(&outbox.table);
        transaction
            .batch_execute(&sql)
            .await
            .map_err(database_error)?;
    }
    transaction.commit().await.map_err(database_error)
}

/// Checks that the table is an outbox. A missing table is reported as `ErrorKind::Database`,
/// because a relay retries after that kind of error, and so waits until the table is created.
pub(super) async fn check(
    outbox: &PostgresOutbox,
    client: &impl GenericClient,
) -> Result<(), Error> {
    if exists(outbox, client).await? {
        return Ok(());
    }
    let text = "the table does not exist; call create_table";
    Err(outbox.error(ErrorKind::Database, text))
}

/// Whether the table exists. Fails if it exists but is not an outbox of this format.
async fn exists(outbox: &PostgresOutbox, client: &impl GenericClient) -> Result<bool, Error> {
    let sql = "SELECT coalesce(obj_description(oid, 'pg_class'), '')
               FROM to_regclass($1) AS oid WHERE oid IS NOT NULL";
    let parameters: &Parameters<'_> = &[(&outbox.table, Type::TEXT)];
    let mut comments: Vec<String> = outbox
        .query(client, sql, parameters, |row| row.try_get(0))
        .await?;
    let Some(comment) = comments.pop() else {
        return Ok(false);
    };
    let text = match comment.strip_prefix(COMMENT_PREFIX).map(str::parse::<i32>) {
        Some(Ok(FORMAT)) => return Ok(true),
        Some(Ok(format)) => format!(
            "the table has format version {format}, and this program reads version {FORMAT}; \
             use the program that created it"
        ),
        _ => "the table is not a Menzil outbox; choose another name".to_owned(),
    };
    Err(outbox.error(ErrorKind::Invalid, &text))
}

/// Returns the statements that create the table and its indexes.
///
/// `CACHE 1` keeps sessions from reserving row IDs in advance, so that rows with the same key get
/// ascending IDs. The vacuum threshold is fixed instead of growing with the table, because every
/// poll must skip the deleted rows until they are vacuumed.
fn create_table_sql(table: &str) -> String {
    format!(
        r#"CREATE TABLE {table} (
            id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
            available_at timestamptz NOT NULL DEFAULT now(),
            lease bigint,
            key text COLLATE "C",
            message_id text NOT NULL,
            failure text,
            exchange bytea NOT NULL,
            routing_key bytea NOT NULL,
            mandatory boolean NOT NULL,
            properties bytea NOT NULL,
            body bytea NOT NULL
        ) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
        CREATE INDEX ON {table} (key, id) WHERE key IS NOT NULL AND failure IS NULL;
        CREATE INDEX ON {table} (available_at) WHERE key IS NULL AND failure IS NULL;
        CREATE INDEX ON {table} (id) WHERE failure IS NOT NULL;
        COMMENT ON TABLE {table} IS '{COMMENT_PREFIX}{FORMAT}'"#
    )
}
