//! An inbox in a PostgreSQL table. An inbox records the IDs of handled messages in the handler's
//! own transaction, so that the handler can skip duplicates.

use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{GenericClient, Transaction};

use crate::error::format_with_causes;
use crate::{Error, ErrorKind, Message, sql};

/// An [inbox](super) in a PostgreSQL table.
///
/// ```no_run
/// use menzil_client::inbox::PostgresInbox;
/// use menzil_client::tokio_postgres::Client;
/// use menzil_client::{HandlerError, Message};
///
/// async fn handle(database: &mut Client, message: &Message) -> Result<(), HandlerError> {
///     let inbox = PostgresInbox::new("billing");
///     let transaction = database.transaction().await.map_err(HandlerError::unavailable)?;
///     if inbox.record(&transaction, message).await? {
///         let order = str::from_utf8(&message.body).map_err(HandlerError::permanent)?;
///         transaction.execute("INSERT INTO invoices VALUES ($1)", &[&order]).await?;
///     }
///     Ok(transaction.commit().await?)
/// }
/// ```
#[derive(Clone, Debug)]
pub struct PostgresInbox {
    consumer: String,
    /// The quoted name of the table.
    table: String,
}

impl PostgresInbox {
    /// Creates the inbox of a consumer, which uses the table `menzil_inbox`.
    ///
    /// Processes that share a queue use the same `consumer` name. Consumers with different names
    /// can share the table, and each handles a message once.
    pub fn new(consumer: impl Into<String>) -> Self {
        Self {
            consumer: consumer.into(),
            table: super::DEFAULT_TABLE.to_owned(),
        }
    }

    /// Uses another table on the `search_path`. The name is case-sensitive.
    pub fn with_table(mut self, name: &str) -> Result<Self, Error> {
        self.table = sql::quote(name)?;
        Ok(self)
    }

    /// Uses a table in a schema, which must exist.
    pub fn in_schema(mut self, schema: &str, table: &str) -> Result<Self, Error> {
        self.table = format!("{}.{}", sql::quote(schema)?, sql::quote(table)?);
        Ok(self)
    }

    /// Creates the table unless it exists. Several processes may call it at once.
    pub async fn create_table(&self, client: &impl GenericClient) -> Result<(), Error> {
        // The statements share a transaction. Without the lock, IF NOT EXISTS can fail in a race.
        let statements = format!(
            "SELECT pg_advisory_xact_lock(hashtext('menzil_inbox'));
             CREATE TABLE IF NOT EXISTS {} (
                 consumer text NOT NULL,
                 message_id bytea NOT NULL,
                 deliveries bigint NOT NULL DEFAULT 1,
                 recorded_at timestamptz NOT NULL DEFAULT now(),
                 PRIMARY KEY (consumer, message_id))",
            self.table
        );
        client
            .batch_execute(&statements)
            .await
            .map_err(|error| self.database_error(&error))
    }

    /// Records the message's ID, and returns whether it is new. Commit the transaction either way.
    ///
    /// If another transaction is recording the same ID, this waits for it to end. Above the
    /// isolation level `READ COMMITTED` it may then fail, and a retry finds the duplicate. If
    /// `synchronous_commit` is off, it is turned on for this transaction.
    ///
    /// Return every later SQL error from the handler: PostgreSQL rolls back a failed transaction
    /// at `COMMIT` without reporting an error.
    pub async fn record(
        &self,
        transaction: &Transaction<'_>,
        message: &Message,
    ) -> Result<bool, Error> {
        let id = super::message_id(message)?;
        // The first returned column says whether the ID is new. The second is evaluated only to
        // make the commit synchronous.
        let statement = format!(
            "INSERT INTO {} AS inbox (consumer, message_id) VALUES ($1, $2)
             ON CONFLICT (consumer, message_id)
             DO UPDATE SET deliveries = inbox.deliveries + 1, recorded_at = now()
             RETURNING deliveries = 1, CASE current_setting('synchronous_commit')
                 WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END",
            self.table
        );
        transaction
            .query_typed_one(
                &statement,
                &[(&self.consumer, Type::TEXT), (&id, Type::BYTEA)],
            )
            .await
            .and_then(|row| row.try_get(0))
            .map_err(|error| self.database_error(&error))
    }

    /// Deletes this consumer's IDs that were last recorded more than `age` ago, and returns their
    /// number. It scans all of the consumer's rows.
    ///
    /// A duplicate that arrives after its ID was deleted is handled again, so `age` must exceed the
    /// longest time that a message can spend in an outbox and a queue.
    pub async fn prune(&self, client: &impl GenericClient, age: Duration) -> Result<u64, Error> {
        let statement = format!(
            "DELETE FROM {} WHERE consumer = $1
             AND extract(epoch FROM now() - recorded_at)::float8 > $2",
            self.table
        );
        let seconds = age.as_secs_f64();
        client
            .execute(&statement, &[&self.consumer, &seconds])
            .await
            .map_err(|error| self.database_error(&error))
    }

    fn database_error(&self, error: &tokio_postgres::Error) -> Error {
        let mut text = format_with_causes(error);
        if error.code() == Some(&SqlState::UNDEFINED_TABLE) {
            text += "; call create_table";
        }
        Error::new(ErrorKind::Database, text).context(format!("inbox {}", self.table))
    }
}
