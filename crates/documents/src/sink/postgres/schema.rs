//! Creates, reads and deletes the broker's own tables in a schema.
//!
//! `_schema` stores the version of the layout and the current writer. `_collections` and `_indexes`
//! list the collections of documents and their indexes.

use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use super::session::Session;
use super::{read, write};
use crate::Error;
use crate::sink::names::{CORRECTIONS, SERIES_STATE};
use crate::sink::{SCHEMA_VERSION, errors};

/// The record of who writes to a schema. Release 0.2.0 did not store it.
pub(super) struct Claim {
    /// The ID of a single node or of a cluster.
    pub(super) owner: Option<String>,
    /// Grows whenever another process or leader begins to write.
    pub(super) epoch: Option<i64>,
}

/// The result of [`drop_step`].
pub(super) enum DropProgress {
    Unfinished,
    Finished,
}

/// Reads the schema's claim. Returns `None` if the broker's tables do not exist.
pub(super) async fn read_claim(db: &Session) -> Result<Option<Claim>, Error> {
    if !has_table(db, "_schema").await? {
        return Ok(None);
    }
    // The row is read as JSON, because a schema of release 0.2.0 lacks these columns.
    let select = format!(
        "SELECT version, to_jsonb(s) ->> 'owner', (to_jsonb(s) ->> 'epoch')::bigint \
         FROM {}._schema s",
        db.schema
    );
    let row = match db.query_typed_one(&select, &[]).await {
        // The schema was deleted after the check above. That can happen to a reader, which does not
        // hold the schema's lock.
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => return Ok(None),
        row => row?,
    };
    errors::check_version(row.try_get(0)?, &format!("PostgreSQL schema {}", db.schema))?;
    Ok(Some(Claim {
        owner: row.try_get(1)?,
        epoch: row.try_get(2)?,
    }))
}

/// Records a claim in place of `previous`, and adds its columns if they are missing.
pub(super) async fn write_claim(
    db: &Session,
    previous: &Claim,
    claim: &Claim,
) -> Result<(), Error> {
    let schema = &db.schema;
    if previous.epoch.is_none() {
        db.batch_execute(&format!(
            "ALTER TABLE {schema}._schema ADD IF NOT EXISTS owner text, \
             ADD IF NOT EXISTS epoch bigint"
        ))
        .await?;
    }
    let update = format!("UPDATE {schema}._schema SET owner = $1, epoch = $2");
    db.execute_typed(
        &update,
        &[(&claim.owner, Type::TEXT), (&claim.epoch, Type::INT8)],
    )
    .await?;
    Ok(())
}

/// Whether a table exists. Unlike `to_regclass`, this query sees what was committed while the
/// transaction waited for its lock.
pub(super) async fn has_table(db: &Session, table: &str) -> Result<bool, Error> {
    let select = "SELECT FROM pg_tables WHERE schemaname = $1::name AND tablename = $2::name";
    let found = db
        .execute_typed(
            select,
            &[(&db.schema_name, Type::TEXT), (&table, Type::TEXT)],
        )
        .await?;
    Ok(found > 0)
}

/// Creates the broker's tables, and the schema if it is missing.
pub(super) async fn create(db: &Session) -> Result<(), Error> {
    let schema = &db.schema;
    // `IF NOT EXISTS` would need the right to create schemas even if this one exists.
    let select = "SELECT FROM pg_namespace WHERE nspname = $1::name";
    let found = db
        .execute_typed(select, &[(&db.schema_name, Type::TEXT)])
        .await?;
    if found == 0 {
        db.batch_execute(&format!("CREATE SCHEMA {schema}")).await?;
    }
    let create = format!(
        "CREATE TABLE {schema}._schema (version integer NOT NULL, owner text, epoch bigint);
         CREATE TABLE {schema}._collections (
             name text PRIMARY KEY,
             sequence bigint NOT NULL DEFAULT 0,
             last_id bigint NOT NULL DEFAULT 0,
             count bigint NOT NULL DEFAULT 0,
             bytes bigint NOT NULL DEFAULT 0
         );
         CREATE TABLE {schema}._indexes (
             collection text NOT NULL REFERENCES {schema}._collections ON DELETE CASCADE,
             path text NOT NULL,
             PRIMARY KEY (collection, path)
         );
         INSERT INTO {schema}._schema (version) VALUES ({SCHEMA_VERSION})"
    );
    Ok(db.batch_execute(&create).await?)
}

/// Takes one step in deleting the schema.
///
/// Each step deletes one collection, because PostgreSQL limits the number of locks that can be held
/// at once. The last step deletes the broker's tables, and the schema unless it contains something
/// else.
pub(super) async fn drop_step(db: &Session) -> Result<DropProgress, Error> {
    let schema = &db.schema;
    if !has_table(db, "_schema").await? {
        return Ok(DropProgress::Finished);
    }
    if let Some(collection) = read::list(db).await?.first() {
        write::drop_collection(db, &collection.name).await?;
        return Ok(DropProgress::Unfinished);
    }
    db.batch_execute(&format!(
        "DROP TABLE {schema}._indexes, {schema}._collections, {schema}._schema CASCADE;
         DROP TABLE IF EXISTS {schema}.{SERIES_STATE}, {schema}.{CORRECTIONS} CASCADE;
         SAVEPOINT emptied"
    ))
    .await?;

    match db.batch_execute(&format!("DROP SCHEMA {schema}")).await {
        Err(error) if must_keep_schema(&error) => {
            // Keep the schema, and recover from the error so that the dropped tables can be
            // committed.
            db.batch_execute("ROLLBACK TO emptied").await?;
        }
        dropped => dropped?,
    }
    Ok(DropProgress::Finished)
}

fn must_keep_schema(error: &tokio_postgres::Error) -> bool {
    let reasons_to_keep = [
        SqlState::DEPENDENT_OBJECTS_STILL_EXIST,
        SqlState::INSUFFICIENT_PRIVILEGE,
    ];
    error
        .code()
        .is_some_and(|code| reasons_to_keep.contains(code))
}
