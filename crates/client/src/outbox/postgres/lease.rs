//! Leases, through which several relays share a PostgreSQL outbox. A *relay* is a task that
//! publishes the outbox's rows. Rows with the same *key* must be published in order.
//!
//! The *head* of a key is its row with the lowest ID that has not failed. A relay *leases* heads,
//! and rows without a key, by moving their `available_at` into the future. The relay stops sending
//! these rows halfway through the lease, which leaves time to record their outcomes.
//!
//! Invariant: a row is sent only while it is the head of its key and leased to the sender.
//!
//! A lease is used instead of a row lock because it outlives a restart of PostgreSQL, ends even if
//! its relay is frozen, and keeps no transaction open.
//!
//! A lease is committed synchronously, which also flushes all earlier commits. A row is therefore
//! durable before it is published, even if the application committed it asynchronously.
//!
//! Each poll examines a *page* of consecutive keys, and reads one index entry per key, however many
//! rows the key has. A *round* is the sequence of pages that covers all keys. A new key that sorts
//! before the current page is found in the next round.

use std::borrow::Borrow;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row};

use super::{Parameters, PostgresOutbox, read_row_identity};
use crate::outbox::RelayOptions;
use crate::outbox::row::{RowIdentity, StoredMessage};
use crate::outbox::worker::{Batch, Outcomes, Store};
use crate::{Error, ErrorKind};

const LEASE_MIN: Duration = Duration::from_secs(1);
/// The upper limit of the lease and of the retry delay.
const DURATION_MAX: Duration = Duration::from_hours(24);

pub(super) type Connection = Box<dyn Borrow<Client> + Send + Sync>;
pub(super) type ConnectFuture = BoxFuture<'static, Result<Connection, Error>>;

pub(super) struct Leases {
    outbox: PostgresOutbox,
    connect: Box<dyn FnMut() -> ConnectFuture + Send>,
    connection: Option<Connection>,
    options: RelayOptions,
    /// The random ID of the current batch's lease. It is stored in the rows, so that a relay whose
    /// lease has expired cannot end another relay's lease.
    lease_id: i64,
    /// The lowest key of the next page.
    next_key: String,
    /// The highest key when the round began. The round ends there, because a steady supply of
    /// higher keys would otherwise keep it from returning to the lower ones.
    round_end: Option<String>,
}

/// The result of leasing a batch.
#[derive(Default)]
struct LeaseResult {
    row_ids: Vec<i64>,
    /// The last key of the page.
    page_end: Option<String>,
    /// The highest key of all rows that have not failed.
    highest_key: Option<String>,
    has_keyless_rows: bool,
}

impl Leases {
    pub(super) fn new(
        outbox: PostgresOutbox,
        connect: Box<dyn FnMut() -> ConnectFuture + Send>,
        mut options: RelayOptions,
    ) -> Self {
        options.lease = options.lease.clamp(LEASE_MIN, DURATION_MAX);
        options.retry_delay = options.retry_delay.min(DURATION_MAX);
        Self {
            outbox,
            connect,
            connection: None,
            options,
            lease_id: 0,
            next_key: String::new(),
            round_end: None,
        }
    }

    /// Runs a statement, after connecting if necessary. The connection is kept only after a
    /// success.
    async fn query<T: Send>(
        &mut self,
        sql: &str,
        parameters: &Parameters<'_>,
        read: fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Error> {
        let timeout = self.options.lease;
        let attempt = async {
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => (self.connect)().await?,
            };
            let client: &Client = (*connection).borrow();
            let rows = self.outbox.query(client, sql, parameters, read).await?;
            self.connection = Some(connection);
            Ok(rows)
        };
        tokio::time::timeout(timeout, attempt)
            .await
            .unwrap_or_else(|_| {
                let text = format!("PostgreSQL did not answer within {timeout:?}");
                Err(self.outbox.error(ErrorKind::Database, &text))
            })
    }

    async fn lease_rows(&mut self) -> Result<LeaseResult, Error> {
        self.lease_id = fastrand::i64(..);
        let sql = lease_sql(&self.outbox.table, &self.options);
        let lease_id = self.lease_id;
        let key = self.next_key.clone();
        let parameters: &Parameters<'_> = &[(&key, Type::TEXT), (&lease_id, Type::INT8)];
        let mut results = self
            .query(&sql, parameters, |row| {
                Ok(LeaseResult {
                    row_ids: row.try_get(0)?,
                    page_end: row.try_get(1)?,
                    highest_key: row.try_get(2)?,
                    has_keyless_rows: row.try_get(3)?,
                })
            })
            .await?;
        Ok(results.pop().unwrap_or_default())
    }

    /// Reads the leased rows. This is a separate statement, so that a relay that freezes while it
    /// receives the bodies holds no row locks.
    async fn read_rows(
        &mut self,
        row_ids: &[i64],
    ) -> Result<Vec<(RowIdentity, StoredMessage)>, Error> {
        if row_ids.is_empty() {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT id, key, message_id, exchange, routing_key, mandatory, properties, body
             FROM {} WHERE id = ANY($1) ORDER BY id",
            self.outbox.table
        );
        let parameters: &Parameters<'_> = &[(&row_ids, Type::INT8_ARRAY)];
        self.query(&sql, parameters, |row| {
            let stored = StoredMessage {
                exchange: row.try_get(3)?,
                routing_key: row.try_get(4)?,
                mandatory: row.try_get(5)?,
                properties: row.try_get::<_, Vec<u8>>(6)?.into(),
                body: row.try_get::<_, Vec<u8>>(7)?.into(),
            };
            Ok((read_row_identity(row)?, stored))
        })
        .await
    }

    /// Advances to the next page of keys, or starts a new round after the last page.
    fn advance_page(&mut self, page_end: Option<String>, highest_key: Option<String>) {
        let round_end = self.round_end.take().or(highest_key);
        if let Some(page_end) = page_end
            && let Some(round_end) = round_end
            && page_end < round_end
        {
            // Keys contain no NUL, so this is the next possible key.
            self.next_key = page_end + "\u{1}";
            self.round_end = Some(round_end);
        } else {
            self.next_key = String::new();
        }
    }
}

impl Store for Leases {
    // A row that gets a nack is postponed in the table, so that it does not delay other keys.
    const RETRIES_NACKS: bool = false;

    /// Leases the next batch of rows, and reads their messages.
    async fn claim(&mut self) -> Result<Batch, Error> {
        let deadline = Instant::now() + self.options.lease / 2;
        let leased = self.lease_rows().await?;
        let is_outbox_empty = leased.highest_key.is_none() && !leased.has_keyless_rows;
        self.advance_page(leased.page_end, leased.highest_key);
        Ok(Batch {
            rows: self.read_rows(&leased.row_ids).await?,
            is_outbox_empty,
            deadline: Some(deadline),
        })
    }

    /// Deletes the confirmed rows, and ends the leases of the failed and postponed ones. A row
    /// without an outcome keeps its lease, because the publisher may still send it.
    async fn settle(&mut self, outcomes: &Outcomes) -> Result<(), Error> {
        let sql = format!(
            "WITH deleted AS (DELETE FROM {table} WHERE id = ANY($1))
             UPDATE {table} AS outbox SET lease = NULL, failure = outcome.failure,
                 available_at = now() + make_interval(secs => {delay})
             FROM unnest($2, $3) AS outcome (id, failure)
             WHERE outbox.id = ANY($2) AND outbox.id = outcome.id AND lease = $4",
            table = self.outbox.table,
            delay = self.options.retry_delay.as_secs_f64(),
        );
        let failed = outcomes
            .failed
            .iter()
            .map(|row| (row.row_id, Some(row.reason.as_str())));
        let postponed = outcomes.postponed.iter().map(|(row, _)| (row.row_id, None));
        let (row_ids, failures): (Vec<_>, Vec<_>) = failed.chain(postponed).unzip();
        let lease_id = self.lease_id;
        let parameters: &Parameters<'_> = &[
            (&outcomes.confirmed, Type::INT8_ARRAY),
            (&row_ids, Type::INT8_ARRAY),
            (&failures, Type::TEXT_ARRAY),
            (&lease_id, Type::INT8),
        ];
        self.query(&sql, parameters, |_| Ok(())).await?;
        Ok(())
    }
}

/// Builds the statement that leases a batch with the lease ID `$2`, from the keys that start at
/// `$1`. The batch alternates between heads and rows without a key, each with the oldest first.
///
/// `heads` finds the heads of one page. `keyed` and `keyless` lock the available rows, `turns`
/// interleaves the two kinds, and `batch` and `leased` apply the limits on rows and bytes. The
/// result has the fields of [`LeaseResult`], and a last column that only makes the commit
/// synchronous.
fn lease_sql(table: &str, options: &RelayOptions) -> String {
    let rows = options.batch_rows.max(1);
    let bytes = options.batch_bytes.max(1);
    let seconds = options.lease.as_secs_f64();
    format!(
        "WITH RECURSIVE heads AS (
            (SELECT key, id, available_at, 1 AS place FROM {table}
             WHERE key >= $1 AND failure IS NULL ORDER BY key, id LIMIT 1)
            UNION ALL
            SELECT next.*, place + 1 FROM heads, LATERAL (
                SELECT key, id, available_at FROM {table}
                WHERE key > heads.key AND failure IS NULL ORDER BY key, id LIMIT 1
            ) AS next WHERE place < {rows}
        ), keyed AS (
            SELECT id, available_at, length(properties) + length(body) AS bytes FROM {table}
            WHERE id = ANY(ARRAY(SELECT id FROM heads WHERE available_at <= now()))
                AND available_at <= now() AND failure IS NULL
            FOR UPDATE SKIP LOCKED
        ), keyless AS (
            SELECT id, available_at, length(properties) + length(body) AS bytes FROM {table}
            WHERE key IS NULL AND failure IS NULL AND available_at <= now()
            ORDER BY available_at LIMIT {rows} FOR UPDATE SKIP LOCKED
        ), turns AS (
            SELECT *, row_number() OVER (ORDER BY available_at, id) AS turn FROM keyed
            UNION ALL
            SELECT *, row_number() OVER (ORDER BY available_at, id) FROM keyless
        ), batch AS (
            SELECT id, sum(bytes) OVER (ORDER BY turn, id) - bytes AS bytes_before FROM turns
            ORDER BY turn, id LIMIT {rows}
        ), leased AS (
            UPDATE {table} SET lease = $2, available_at = now() + make_interval(secs => {seconds})
            WHERE id = ANY(ARRAY(SELECT id FROM batch WHERE bytes_before < {bytes})) RETURNING id
        )
        SELECT ARRAY(SELECT id FROM leased),
            (SELECT max(key) FROM heads),
            (SELECT key FROM {table} WHERE key IS NOT NULL AND failure IS NULL
             ORDER BY key DESC LIMIT 1),
            (SELECT id FROM {table} WHERE key IS NULL AND failure IS NULL
             ORDER BY available_at LIMIT 1) IS NOT NULL,
            CASE WHEN current_setting('synchronous_commit') = 'off'
                THEN set_config('synchronous_commit', 'on', true) END"
    )
}
