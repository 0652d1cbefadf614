//! A client of PostgreSQL that works in one schema, and the settings of its transactions.
//!
//! Invariant: no result depends on the state of the server's session, because a connection pooler
//! may run each transaction in a different session. Statements name their schema, and settings last
//! for one transaction.

use std::ops::Deref;
use std::time::{Duration, Instant};

use menzil_model::CollectionName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_postgres::Client;

use super::tls::Unencrypted;
use crate::Error;
use crate::sink::names;

/// How long a query or a deletion waits for another session's lock on a table.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

const SETTINGS: &str = "
    SET LOCAL standard_conforming_strings = on;
    SET LOCAL extra_float_digits = 1;
    SET LOCAL jit = off;
    SET LOCAL idle_in_transaction_session_timeout = '60s'";

/// Makes commits durable whatever the server's default, but keeps the stricter `remote_apply`.
const WRITE_SETTINGS: &str = "
    SET LOCAL statement_timeout = '5min';
    SELECT set_config('synchronous_commit', 'on', true)
        WHERE current_setting('synchronous_commit') <> 'remote_apply'";

/// Makes the server end the session if the broker becomes unreachable, which releases its locks.
const KEEPALIVES: &str = "
    SET tcp_keepalives_idle = 10;
    SET tcp_keepalives_interval = 10;
    SET tcp_keepalives_count = 2;
    SET tcp_user_timeout = '30s'";

pub(super) struct Session {
    client: Client,
    pub(super) schema_name: String,
    /// The schema's name in quotes, for use in SQL.
    pub(super) schema: String,
    /// Whether no pooler is between the client and the server.
    pub(super) is_direct: bool,
}

impl Session {
    pub(super) fn new(client: Client, schema: &str) -> Self {
        Self {
            client,
            schema_name: schema.to_owned(),
            schema: format!("\"{schema}\""),
            is_direct: false,
        }
    }

    /// Checks the database's encoding and sets `is_direct`. A direct connection also gets
    /// keepalives.
    pub(super) async fn prepare(&mut self) -> Result<(), Error> {
        let select = "SELECT current_setting('server_encoding'), pg_backend_pid()";
        let row = self.query_typed_one(select, &[]).await?;
        let encoding: &str = row.try_get(0)?;
        if encoding != "UTF8" {
            return Err(Error::Unavailable(format!(
                "the PostgreSQL database has the encoding {encoding}: use a database that was \
                 created with ENCODING 'UTF8'"
            )));
        }
        // A pooler announces a process ID of its own, so that cancel requests come to it.
        self.is_direct = self.announced_process_id().await == Some(row.try_get(1)?);
        if self.is_direct {
            self.batch_execute(KEEPALIVES).await?;
        }
        Ok(())
    }

    /// A collection's table in SQL.
    pub(super) fn table(&self, name: &CollectionName) -> String {
        format!("{}.{}", self.schema, names::table(name))
    }

    /// Begins a read-only transaction whose statements end at the deadline.
    pub(super) async fn begin_read(&self, deadline: Instant) -> Result<(), tokio_postgres::Error> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        // 0 would mean no limit.
        let remaining_ms = i32::try_from(remaining.as_millis())
            .unwrap_or(i32::MAX)
            .max(1);
        // Disable sequential scans. With a small `LIMIT`, a wrong estimate could make the planner
        // read the whole table instead of an index.
        let settings = format!(
            "SET LOCAL enable_seqscan = off; SET LOCAL lock_timeout = {};
             SET LOCAL statement_timeout = {remaining_ms}",
            LOCK_TIMEOUT.as_millis()
        );
        self.begin("READ ONLY", &settings).await
    }

    /// Begins a transaction that holds the schema's advisory lock, which excludes other writers.
    /// Later statements wait only 50 ms for locks, so that one locked table does not delay the
    /// other collections, which share this connection.
    pub(super) async fn begin_write(&self) -> Result<(), tokio_postgres::Error> {
        let settings = format!(
            "{WRITE_SETTINGS}; SET LOCAL lock_timeout = '3s'; SELECT pg_advisory_xact_lock({});
             SET LOCAL lock_timeout = '50ms'",
            self.lock_key()
        );
        self.begin("READ WRITE", &settings).await
    }

    /// The key of the schema's advisory lock: 63 bits of a hash, which fit in a `bigint`.
    pub(super) fn lock_key(&self) -> u128 {
        names::hash(&self.schema_name) >> 65
    }

    async fn begin(&self, mode: &str, settings: &str) -> Result<(), tokio_postgres::Error> {
        let begin = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED {mode};
             SET LOCAL search_path = {}, pg_temp; {SETTINGS}; {settings}",
            self.schema
        );
        self.batch_execute(&begin).await
    }

    /// Returns the process ID that the server announced at login. tokio-postgres reveals it only in
    /// a cancel request, so this writes one to memory.
    async fn announced_process_id(&self) -> Option<i32> {
        let (stream, mut peer) = tokio::io::duplex(1024);
        // The client may ask for TLS first. `S` is the server's acceptance.
        peer.write_all(b"S").await.ok()?;
        let token = self.cancel_token();
        token.cancel_query_raw(stream, Unencrypted).await.ok()?;
        let mut request = Vec::new();
        peer.read_to_end(&mut request).await.ok()?;
        // The request ends with the process ID and the secret key, of 4 bytes each.
        let id = request.last_chunk::<8>()?.first_chunk()?;
        Some(i32::from_be_bytes(*id))
    }
}

impl Deref for Session {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
