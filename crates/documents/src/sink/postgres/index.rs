//! Creates and deletes indexes in PostgreSQL without blocking appends.
//!
//! Each index covers one path, which names a field of the documents. The table `_indexes` lists the
//! indexed paths.
//!
//! `CREATE INDEX CONCURRENTLY` cannot run in a transaction, so an index and its row in `_indexes`
//! cannot change atomically. Invariant: a listed index is complete. An interruption can leave an
//! unlisted index, which is dropped when an index on that path is next created or deleted.

use std::time::Duration;

use menzil_model::CollectionName;
use sea_query::{PostgresQueryBuilder, SimpleExpr};
use tokio_postgres::types::Type;

use super::read;
use super::session::Session;
use crate::Error;
use crate::sink::{errors, names};

/// How long creating or deleting an index may take.
pub(super) const TIMEOUT: Duration = Duration::from_hours(1);

/// The document fields that have the same value as the column `topic`. While either field has an
/// index, the column gets an index too.
const TOPIC_PATHS: [&str; 2] = ["_topic", "_routing_key"];

/// Disables the lock timeout, raises the statement timeout to [`TIMEOUT`], and makes commits
/// durable. Behind a connection pooler it does nothing, because the settings would affect other
/// clients.
pub(super) async fn disable_timeouts(client: &Session) -> Result<(), Error> {
    if client.is_direct {
        let settings = format!(
            "SET statement_timeout = {}; SET lock_timeout = 0;
             SELECT set_config('synchronous_commit', 'on', false)
                 WHERE current_setting('synchronous_commit') <> 'remote_apply'",
            TIMEOUT.as_millis()
        );
        client.batch_execute(&settings).await?;
    }
    Ok(())
}

/// Creates the index of a path. Returns false if it exists.
pub(super) async fn create(
    client: &Session,
    name: &CollectionName,
    path: &str,
    key: &SimpleExpr,
) -> Result<bool, Error> {
    // This fails if the collection does not exist.
    read::collection_state(client, name).await?;
    let schema = &client.schema;
    if TOPIC_PATHS.contains(&path) {
        create_topic_index(client, name).await?;
    }
    if is_listed(client, name, path).await? {
        return Ok(false);
    }

    let table = client.table(name);
    let index = names::path_index(name, path);
    let key = names::index_expression_sql(key, PostgresQueryBuilder);
    // With `id`, the documents of one key are in arrival order, as they are in SQLite.
    rebuild_index(client, &index, &format!("{table} (({key}), id)")).await?;
    let insert = format!("INSERT INTO {schema}._indexes VALUES ($1, $2)");
    execute_for_path(client, &insert, name, path).await?;
    // Give the planner statistics of the new key.
    client.batch_execute(&format!("ANALYZE {table}")).await?;
    Ok(true)
}

pub(super) async fn remove(
    client: &Session,
    name: &CollectionName,
    path: &str,
) -> Result<(), Error> {
    // This fails if the collection does not exist.
    read::collection_state(client, name).await?;
    let schema = &client.schema;
    let delete = format!("DELETE FROM {schema}._indexes WHERE collection = $1 AND path = $2");
    // PostgreSQL refuses a NUL in a parameter, and no listed path has one.
    let was_listed = !path.contains('\0') && execute_for_path(client, &delete, name, path).await?;
    drop_index(client, &names::path_index(name, path)).await?;

    let [topic, routing_key] = TOPIC_PATHS;
    let is_topic_index_unused = TOPIC_PATHS.contains(&path)
        && !is_listed(client, name, topic).await?
        && !is_listed(client, name, routing_key).await?;
    if is_topic_index_unused {
        drop_index(client, &names::column_index(name, "topic")).await?;
    }
    if !was_listed {
        return Err(errors::index_not_found(name, path));
    }
    Ok(())
}

/// Creates the index of the column `topic` for users' SQL. The broker's queries do not need it. It
/// can be missing even if the path is listed, because release 0.2.0 did not create it.
async fn create_topic_index(client: &Session, name: &CollectionName) -> Result<(), Error> {
    let index = names::column_index(name, "topic");
    let select = "SELECT FROM pg_index WHERE indexrelid = to_regclass($1) AND indisvalid";
    let qualified = format!("{}.{index}", client.schema);
    let valid_indexes = client
        .execute_typed(select, &[(&qualified, Type::TEXT)])
        .await?;
    if valid_indexes > 0 {
        return Ok(());
    }
    // A B-tree would refuse a document whose topic has more than about 2,700 bytes.
    let definition = format!("{} USING spgist (topic)", client.table(name));
    rebuild_index(client, &index, &definition).await
}

/// Replaces an index, and leaves none if it fails.
async fn rebuild_index(client: &Session, index: &str, definition: &str) -> Result<(), Error> {
    drop_index(client, index).await?;
    let create = format!("CREATE INDEX CONCURRENTLY {index} ON {definition}");
    if let Err(error) = client.execute_typed(&create, &[]).await {
        // The first error is the one to report.
        let _ = drop_index(client, index).await;
        return Err(error.into());
    }
    Ok(())
}

async fn is_listed(client: &Session, name: &CollectionName, path: &str) -> Result<bool, Error> {
    let schema = &client.schema;
    let select = format!("SELECT FROM {schema}._indexes WHERE collection = $1 AND path = $2");
    execute_for_path(client, &select, name, path).await
}

async fn drop_index(client: &Session, index: &str) -> Result<(), Error> {
    let drop = format!(
        "DROP INDEX CONCURRENTLY IF EXISTS {}.{index}",
        client.schema
    );
    Ok(client.batch_execute(&drop).await?)
}

/// Runs a statement whose parameters are a collection and a path. Returns whether it selected or
/// changed a row.
async fn execute_for_path(
    client: &Session,
    sql: &str,
    name: &CollectionName,
    path: &str,
) -> Result<bool, Error> {
    let rows = client
        .execute_typed(sql, &[(&name.as_str(), Type::TEXT), (&path, Type::TEXT)])
        .await?;
    Ok(rows > 0)
}
