//! Prepares a session for a schema, and creates and deletes the schema.
//!
//! Invariant: only the session with the schema's advisory lock writes rows and cursors. The server
//! releases that lock after the session's last transaction has ended, so a new writer sees every
//! commit of the previous one.

use std::time::Duration;

use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::{read, write};
use crate::Error;
use crate::sink::{SCHEMA_VERSION, errors, names};

/// How long creating or deleting an index may take.
pub(super) const INDEX_TIMEOUT: Duration = Duration::from_hours(1);

/// What a connection is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Reader,
    Writer,
    Indexer,
}

/// The keepalives make the server end the session of a lost host, which releases its lock.
const SETTINGS: &str = "
    SET standard_conforming_strings = on;
    SET default_transaction_isolation = 'read committed';
    SET extra_float_digits = 1;
    SET jit = off;
    SET tcp_keepalives_idle = 10;
    SET tcp_keepalives_interval = 10;
    SET tcp_keepalives_count = 2;
    SET tcp_user_timeout = '30s';
    SET idle_in_transaction_session_timeout = '60s';
    SELECT set_config('synchronous_commit', 'on', false)
        WHERE current_setting('synchronous_commit') <> 'remote_apply';";

const TABLES: &str = "
    CREATE TABLE _schema (version integer NOT NULL);
    CREATE TABLE _collections (
        name text PRIMARY KEY,
        sequence bigint NOT NULL DEFAULT 0,
        last_id bigint NOT NULL DEFAULT 0,
        count bigint NOT NULL DEFAULT 0,
        bytes bigint NOT NULL DEFAULT 0
    );
    CREATE TABLE _indexes (
        collection text NOT NULL REFERENCES _collections ON DELETE CASCADE,
        path text NOT NULL,
        PRIMARY KEY (collection, path)
    );";

/// Configures a new session and checks the database. It creates nothing.
pub(super) async fn prepare(client: &Client, schema: &str, role: Role) -> Result<(), Error> {
    let settings = match role {
        // Under a small `LIMIT`, a wrong estimate would make a lookup read the whole table.
        Role::Reader => {
            "SET default_transaction_read_only = on; SET enable_seqscan = off".to_owned()
        }
        Role::Writer => "SET statement_timeout = '5min'; SET lock_timeout = '12s'".to_owned(),
        Role::Indexer => format!(
            "SET statement_timeout = {}; SET lock_timeout = 0",
            INDEX_TIMEOUT.as_millis()
        ),
    };
    let settings = format!("SET search_path = \"{schema}\"; {SETTINGS} {settings}");
    client.batch_execute(&settings).await?;
    check_encoding(client).await?;
    if role == Role::Writer {
        lock(client, schema).await?;
    }
    if exists(client).await? {
        let row = client
            .query_typed_one("SELECT version FROM _schema", &[])
            .await?;
        errors::check_version(row.try_get(0)?, &format!("PostgreSQL schema \"{schema}\""))?;
    }
    Ok(())
}

/// Whether the schema exists and has the broker's tables.
pub(super) async fn exists(client: &Client) -> Result<bool, Error> {
    let select = "SELECT to_regclass('_schema') IS NOT NULL";
    Ok(client.query_typed_one(select, &[]).await?.try_get(0)?)
}

pub(super) async fn create(client: &Client, schema: &str) -> Result<(), Error> {
    if exists(client).await? {
        return Ok(());
    }
    // `IF NOT EXISTS` would need the right to create schemas even if this one exists.
    let missing = client
        .query_typed_one("SELECT current_schema() IS NULL", &[])
        .await?;
    if missing.try_get(0)? {
        client
            .batch_execute(&format!("CREATE SCHEMA \"{schema}\""))
            .await?;
    }
    let create = format!("{TABLES} INSERT INTO _schema VALUES ({SCHEMA_VERSION})");
    Ok(client.batch_execute(&create).await?)
}

/// Deletes the broker's tables, and the schema unless it contains something else.
pub(super) async fn remove(client: &mut Client, schema: &str) -> Result<(), Error> {
    if !exists(client).await? {
        return Ok(());
    }
    for collection in read::collections(client).await? {
        write::drop_collection(client, &collection.name).await?;
    }
    client
        .batch_execute("DROP TABLE _indexes, _collections, _schema CASCADE")
        .await?;
    let kept = [
        SqlState::DEPENDENT_OBJECTS_STILL_EXIST,
        SqlState::INSUFFICIENT_PRIVILEGE,
    ];
    match client
        .batch_execute(&format!("DROP SCHEMA \"{schema}\""))
        .await
    {
        Err(error) if !error.code().is_some_and(|code| kept.contains(code)) => Err(error.into()),
        _ => Ok(()),
    }
}

async fn check_encoding(client: &Client) -> Result<(), Error> {
    let row = client.query_typed_one("SHOW server_encoding", &[]).await?;
    match row.try_get(0)? {
        "UTF8" => Ok(()),
        encoding => Err(Error::Unavailable(format!(
            "the PostgreSQL database has the encoding {encoding}: use a database that was created \
             with ENCODING 'UTF8'"
        ))),
    }
}

/// Names the session after its cluster, and ends the session of that cluster that has the schema's
/// lock. A former leader that is suspended would keep it.
pub(super) async fn evict(client: &Client, schema: &str, cluster: &str) -> Result<(), Error> {
    let (name, key) = (
        format!("menzil {:032x}", names::hash(cluster)),
        lock_key(schema),
    );
    let evict = format!(
        "SET application_name = '{name}';
         SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
         WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND classid::bigint = {}
         AND objid::bigint = {} AND datname = current_database() AND application_name = '{name}'",
        key >> 32,
        key & 0xffff_ffff
    );
    Ok(client.batch_execute(&evict).await?)
}

fn lock_key(schema: &str) -> u128 {
    names::hash(schema) >> 65
}

/// Waits briefly, because this broker's previous session may still be ending.
async fn lock(client: &Client, schema: &str) -> Result<(), Error> {
    let key = lock_key(schema);
    let lock = format!("SET LOCAL lock_timeout = '3s'; SELECT pg_advisory_lock({key})");
    client.batch_execute(&lock).await.map_err(|error| {
        if error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) {
            return error.into();
        }
        Error::Unavailable(format!(
            "another broker, or an earlier connection of this one, is writing to PostgreSQL \
             schema \"{schema}\": give each broker its own database"
        ))
    })
}
