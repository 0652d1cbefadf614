//! Reads a SQLite outbox for its relay, the task that publishes the rows.
//!
//! The *position* is the last row ID that was read. The file has one writer and never reuses an ID,
//! so no new row appears before the position. If a publish times out, reading restarts at once from
//! position 0. Confirmed rows have been deleted, so this resends the remaining rows in order. A row
//! that got a nack is *postponed* until the reader has reached the end, so that a full queue does
//! not block messages for other queues.

use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::sync::OwnedSemaphorePermit;

use super::{SqliteOutbox, file};
use crate::Error;
use crate::outbox::RelayOptions;
use crate::outbox::worker::{Batch, Outcomes, Store};
use crate::publisher::saturating_deadline;

pub(super) struct Reader {
    outbox: SqliteOutbox,
    options: RelayOptions,
    /// The last row ID that was read.
    position: i64,
    /// Whether the last read reached the end of the table.
    is_at_end: bool,
    /// When the postponed rows are due to be read again.
    retry_at: Option<Instant>,
    /// Keeps a second relay from starting on this outbox.
    _permit: OwnedSemaphorePermit,
}

impl Reader {
    pub(super) fn new(
        outbox: SqliteOutbox,
        options: RelayOptions,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            outbox,
            options,
            position: 0,
            is_at_end: false,
            retry_at: None,
            _permit: permit,
        }
    }
}

impl Store for Reader {
    // A row is postponed only after the publisher has used up its own retries.
    const RETRIES_NACKS: bool = true;

    async fn claim(&mut self) -> Result<Batch, Error> {
        let is_retry_due = self.is_at_end && self.retry_at.is_some_and(|at| at <= Instant::now());
        // The application may have retried failed rows that the reader has already passed.
        let has_retried = self.outbox.0.has_retried.swap(false, Ordering::SeqCst);
        if has_retried || is_retry_due {
            self.position = 0;
            self.retry_at = None;
        }
        let position = self.position;
        let options = self.options.clone();
        let page = self
            .outbox
            .with_connection(move |connection| file::read_page(connection, position, &options))
            .await?;
        self.position = page.position;
        self.is_at_end = page.is_last;
        Ok(Batch {
            is_outbox_empty: page.rows.is_empty() && self.retry_at.is_none(),
            rows: page.rows,
            deadline: None,
        })
    }

    async fn settle(&mut self, outcomes: &Outcomes) -> Result<(), Error> {
        if outcomes.has_unanswered_rows {
            self.position = 0;
            self.retry_at = None;
        } else if !outcomes.postponed.is_empty() {
            let due = saturating_deadline(Instant::now(), self.options.retry_delay);
            self.retry_at.get_or_insert(due);
        }
        let confirmed = outcomes.confirmed.clone();
        let failed = outcomes.failed.clone();
        self.outbox
            .with_connection(move |connection| file::settle(connection, &confirmed, &failed))
            .await
    }

    async fn wait_for_rows(&mut self) {
        self.outbox.0.added.notified().await;
    }
}
