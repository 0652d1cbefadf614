//! An outbox in a PostgreSQL table. The `table` module defines the table, and the `lease` module
//! reserves rows for publishing.
//!
//! The application adds each message as a row. A *relay* is a task that publishes the rows and
//! deletes them once they are confirmed. An optional *key* groups the rows that must stay in order.
//! A *failed* row was returned or refused by the broker, and stays until it is retried or
//! discarded.

mod lease;
mod table;

use std::borrow::Borrow;

use tokio_postgres::types::Type;
use tokio_postgres::{Client, GenericClient, Row};

use self::lease::Leases;
use super::row::{RowIdentity, StoredMessage, message_id_to_text};
use super::{FailedRow, OutboxCounts, PAGE_ROWS_MAX, Relay, RelayEvent, RelayOptions};
use crate::error::format_with_causes;
use crate::{Error, ErrorKind, Message, Publisher, ShortString, sql};

/// The maximum size of a key, which is well within the size of an index entry.
const KEY_BYTES_MAX: usize = 1024;

/// An outbox table that the application writes in its own transactions, so that a message is
/// published if and only if its transaction commits.
///
/// Any number of relays, in any processes, can serve one table. Messages with the same key are
/// published in commit order: a message is sent only after the previous message of its key was
/// confirmed or marked as failed. A copy of an earlier message can still arrive later, with the
/// same `message_id`. Each message of a key must be reserved, confirmed and deleted before the next
/// is sent, so high throughput needs many keys. Messages without a key have no order.
///
/// ```no_run
/// use menzil_client::outbox::{PostgresOutbox, RelayOptions};
/// use menzil_client::tokio_postgres::{self, Client, NoTls};
/// use menzil_client::{ConnectOptions, Message, Publisher, PublisherOptions};
///
/// async fn connect() -> Result<Client, tokio_postgres::Error> {
///     let (client, connection) = tokio_postgres::connect("host=localhost", NoTls).await?;
///     tokio::spawn(connection);
///     Ok(client)
/// }
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let mut client = connect().await?;
/// let outbox = PostgresOutbox::new("outbox")?;
/// outbox.create_table(&mut client).await?;
///
/// let broker = ConnectOptions::new("amqp://localhost")?;
/// let publisher = Publisher::start(broker, PublisherOptions::default());
/// let report = |event| eprintln!("{event:?}");
/// let relay = outbox.relay(connect, publisher, RelayOptions::default(), report);
///
/// let transaction = client.transaction().await?;
/// transaction.execute("INSERT INTO orders (id) VALUES (17)", &[]).await?;
/// let message = Message::new("orders", "order.created", r#"{"order": 17}"#);
/// outbox.add(&transaction, Some("order-17"), message).await?;
/// transaction.commit().await?;
///
/// relay.run_until_empty().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct PostgresOutbox {
    /// The table's name, quoted for use in SQL.
    table: String,
}

impl PostgresOutbox {
    /// Describes an outbox table on the search path. The name is used as it is, with its case and
    /// any dots.
    ///
    /// ```
    /// use menzil_client::outbox::PostgresOutbox;
    ///
    /// assert!(PostgresOutbox::new("Order events").is_ok());
    /// assert!(PostgresOutbox::new("").is_err());
    /// ```
    pub fn new(table: &str) -> Result<Self, Error> {
        sql::quote(table).map(|table| Self { table })
    }

    /// Describes an outbox table in a schema, which must exist.
    pub fn in_schema(schema: &str, table: &str) -> Result<Self, Error> {
        let table = format!("{}.{}", sql::quote(schema)?, sql::quote(table)?);
        Ok(Self { table })
    }

    /// Creates the table unless it exists. Several processes can call this at the same time.
    ///
    /// It fails if the name belongs to another table, or to an outbox with an unknown format
    /// version. The table's comment holds that version, so do not change the comment.
    pub async fn create_table(&self, client: &mut impl GenericClient) -> Result<(), Error> {
        table::create(self, client).await
    }

    /// Adds a message in the caller's transaction, and returns its ID.
    ///
    /// A key has at most 1,024 bytes. It is locked with an advisory lock until the transaction
    /// ends, so another transaction that adds the same key waits. As with row locks, transactions
    /// that add several keys should add them in the same order, or PostgreSQL may abort one as a
    /// deadlock. A transaction with thousands of keys needs a higher `max_locks_per_transaction`.
    ///
    /// An error of the kind [`ErrorKind::Invalid`] leaves the transaction usable. After an error of
    /// the kind [`ErrorKind::Database`], roll the transaction back.
    pub async fn add(
        &self,
        transaction: &impl GenericClient,
        key: Option<&str>,
        message: Message,
    ) -> Result<ShortString, Error> {
        if key.is_some_and(|key| key.len() > KEY_BYTES_MAX || key.contains('\0')) {
            return Err(Error::invalid(
                "an outbox key must have at most 1,024 bytes, and no NUL",
            ));
        }
        let (message_id, stored) = StoredMessage::encode(message)?;
        // The row ID is assigned while the key is locked, so the IDs of one key ascend in commit
        // order. `MATERIALIZED` makes PostgreSQL take the lock before it inserts the row.
        let sql = format!(
            "WITH locked AS MATERIALIZED (SELECT {lock})
             INSERT INTO {table} (key, message_id, exchange, routing_key, mandatory, properties, body)
             SELECT $2, $3, $4, $5, $6, $7, $8 FROM locked",
            lock = lock_key_sql("$2"),
            table = self.table,
        );
        // The `message_id` column is for display. The exact ID is part of the encoded properties.
        let readable_id = message_id_to_text(&message_id);
        let properties = &*stored.properties;
        let body = &*stored.body;
        let parameters: &Parameters<'_> = &[
            (&self.table, Type::TEXT),
            (&key, Type::TEXT),
            (&readable_id, Type::TEXT),
            (&stored.exchange, Type::BYTEA),
            (&stored.routing_key, Type::BYTEA),
            (&stored.mandatory, Type::BOOL),
            (&properties, Type::BYTEA),
            (&body, Type::BYTEA),
        ];
        // The statement returns no rows, so there is nothing to convert.
        self.query(transaction, &sql, parameters, |_| Ok(()))
            .await?;
        Ok(message_id)
    }

    /// Counts the rows, which reads the whole table.
    pub async fn counts(&self, client: &impl GenericClient) -> Result<OutboxCounts, Error> {
        let sql = format!(
            "SELECT count(*) - count(failure), count(failure) FROM {}",
            self.table
        );
        let read_row = |row: &Row| {
            Ok(OutboxCounts {
                waiting: row.try_get::<_, i64>(0)?.cast_unsigned(),
                failed: row.try_get::<_, i64>(1)?.cast_unsigned(),
            })
        };
        let mut rows = self.query(client, &sql, &[], read_row).await?;
        Ok(rows.pop().unwrap_or_default())
    }

    /// Lists up to `limit` failed rows, and at most 10,000, whose row IDs are above `after`.
    /// Pass 0 for the first page.
    pub async fn failed(
        &self,
        client: &impl GenericClient,
        after: i64,
        limit: u32,
    ) -> Result<Vec<FailedRow>, Error> {
        let sql = format!(
            "SELECT id, key, message_id, failure FROM {}
             WHERE id > $1 AND failure IS NOT NULL ORDER BY id LIMIT {}",
            self.table,
            limit.min(PAGE_ROWS_MAX),
        );
        let read_row = |row: &Row| Ok(read_row_identity(row)?.into_failed_row(row.try_get(3)?));
        self.query(client, &sql, &[(&after, Type::INT8)], read_row)
            .await
    }

    /// Lets relays send failed rows again. Returns how many of the IDs named a failed row.
    ///
    /// In the order given, each row gets a new row ID, behind the waiting rows of its key, and
    /// keeps its `message_id`. Its key is locked as by [`add`](Self::add).
    pub async fn retry(&self, client: &impl GenericClient, row_ids: &[i64]) -> Result<u64, Error> {
        let sql = format!(
            "WITH locked AS MATERIALIZED (SELECT {lock} FROM {table} WHERE id = $2)
             UPDATE {table} SET id = DEFAULT, failure = NULL, available_at = now() FROM locked
             WHERE id = $2 AND failure IS NOT NULL RETURNING id",
            lock = lock_key_sql("key"),
            table = self.table,
        );
        let mut count = 0;
        for row_id in row_ids {
            let parameters: &Parameters<'_> = &[(&self.table, Type::TEXT), (row_id, Type::INT8)];
            let updated = self.query(client, &sql, parameters, |_| Ok(())).await?;
            count += updated.len() as u64;
        }
        Ok(count)
    }

    /// Deletes failed rows. Returns how many of the IDs named a failed row.
    pub async fn discard(
        &self,
        client: &impl GenericClient,
        row_ids: &[i64],
    ) -> Result<u64, Error> {
        let table = &self.table;
        let sql = format!("DELETE FROM {table} WHERE id = ANY($1) AND failure IS NOT NULL");
        let parameters: &Parameters<'_> = &[(&row_ids, Type::INT8_ARRAY)];
        client
            .execute_typed(&sql, parameters)
            .await
            .map_err(|error| self.database_error(&error))
    }

    /// Starts a relay. It calls `report` for each problem, and waits for the call to return.
    ///
    /// `connect` is called at the start and after each database error. It returns a [`Client`], or
    /// a value that borrows as one, such as a wrapper of a pooled connection. The relay keeps that
    /// connection to itself, and leaves no transaction, setting or prepared statement on it.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn relay<F, C, E>(
        &self,
        mut connect: impl FnMut() -> F + Send + 'static,
        publisher: Publisher,
        options: RelayOptions,
        report: impl FnMut(RelayEvent) + Send + 'static,
    ) -> Relay
    where
        F: Future<Output = Result<C, E>> + Send + 'static,
        C: Borrow<Client> + Send + Sync + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let outbox = self.clone();
        let connect_and_check = move || -> lease::ConnectFuture {
            let outbox = outbox.clone();
            let connecting = connect();
            Box::pin(async move {
                let client = connecting
                    .await
                    .map_err(|error| outbox.database_error(&*error.into()))?;
                table::check(&outbox, client.borrow()).await?;
                Ok(Box::new(client) as lease::Connection)
            })
        };
        let leases = Leases::new(self.clone(), Box::new(connect_and_check), options.clone());
        Relay::spawn(leases, publisher, options, report)
    }

    /// Runs a statement, and converts each row of the result with `read_row`.
    ///
    /// The statement is not prepared in advance. It therefore takes one round trip, and is planned
    /// for the table's current size, which changes by orders of magnitude.
    async fn query<T>(
        &self,
        client: &impl GenericClient,
        sql: &str,
        parameters: &Parameters<'_>,
        read_row: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Error> {
        let rows = client
            .query_typed(sql, parameters)
            .await
            .map_err(|error| self.database_error(&error))?;
        rows.into_iter()
            .map(|row| read_row(&row).map_err(|error| self.database_error(&error)))
            .collect()
    }

    fn database_error(&self, error: &(dyn std::error::Error + 'static)) -> Error {
        self.error(ErrorKind::Database, &format_with_causes(error))
    }

    fn error(&self, kind: ErrorKind, text: &str) -> Error {
        Error::new(kind, format!("outbox {}: {text}", self.table))
    }
}

type Parameters<'a> = [(&'a (dyn tokio_postgres::types::ToSql + Sync), Type)];

/// Returns an SQL expression that locks `key` until the transaction ends. The lock's ID is a hash
/// of the key, seeded with the OID of the table that `$1` names. A null key takes no lock.
fn lock_key_sql(key: &str) -> String {
    format!("pg_advisory_xact_lock(hashtextextended({key}, $1::regclass::oid::int8))")
}

/// Reads the first three columns, which identify a row in reports.
fn read_row_identity(row: &Row) -> Result<RowIdentity, tokio_postgres::Error> {
    Ok(RowIdentity {
        row_id: row.try_get(0)?,
        number: None,
        key: row.try_get(1)?,
        message_id: row.try_get(2)?,
    })
}
