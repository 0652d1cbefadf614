//! The handle with which an application observes and stops a relay.
//!
//! An *outbox* is a database table in which each row is a message to publish. A *relay* is the task
//! that publishes the rows; the `worker` module implements it. A row is marked as *failed* if the
//! broker returns or refuses its message.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::FailedRow;
use super::worker::{Mode, Status, Store, Worker};
use crate::publisher::saturating_deadline;
use crate::{Error, ErrorKind, PublishError, Publisher};

/// A task that publishes the rows of an outbox, one batch at a time.
///
/// It keeps trying while the database or the broker is down, and ends if its publisher stops.
/// Dropping the handle stops it without waiting for confirms.
#[derive(Debug)]
#[must_use = "dropping a relay stops it"]
pub struct Relay {
    mode: watch::Sender<Mode>,
    status: watch::Receiver<Status>,
    /// Whether a call of [`Relay::stopped`] has seen the worker end.
    has_ended: AtomicBool,
}

/// The limits of a [`Relay`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RelayOptions {
    /// How many rows a batch may have. The default is 4,096.
    pub batch_rows: u16,
    /// A batch ends with the row that brings it to this size. The default is 16 MiB.
    pub batch_bytes: u32,
    /// The delay after a database error, and before a row is sent again. The default is 1 s.
    pub retry_delay: Duration,
    /// How often an idle relay looks for rows. The default is 100 ms.
    pub poll_interval: Duration,
    /// How long a PostgreSQL relay reserves a batch, from 1 s to one day. The default is 30 s. If
    /// the relay dies or freezes, other relays take over its rows after this time. An attempt to
    /// publish times out after half of the lease, or after the publisher's timeout if that is
    /// shorter.
    pub lease: Duration,
}

/// What a [`Relay`] has recorded in its outbox since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayCounts {
    /// Rows that were confirmed and deleted.
    pub confirmed: u64,
    /// Rows that were marked as failed.
    pub failed: u64,
    /// Attempts after which the row stayed in the outbox, to be sent again.
    pub postponed: u64,
}

/// A problem that a [`Relay`] reports to its callback.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum RelayEvent {
    /// A row was marked as failed.
    Failed(FailedRow),
    /// A message got a nack or timed out, or the publisher was closed. Its row stays in the outbox,
    /// and will be sent again.
    #[non_exhaustive]
    Postponed {
        /// The row's ID.
        row_id: i64,
        /// The number that the application gave the row in a SQLite outbox, such as a line number.
        number: Option<u64>,
        /// The outcome of the attempt.
        error: PublishError,
    },
    /// The database failed. The relay will try again.
    Database(Error),
}

impl Default for RelayOptions {
    fn default() -> Self {
        Self {
            batch_rows: 4096,
            batch_bytes: 16 << 20,
            retry_delay: Duration::from_secs(1),
            poll_interval: Duration::from_millis(100),
            lease: Duration::from_secs(30),
        }
    }
}

impl Relay {
    pub(super) fn spawn(
        store: impl Store,
        publisher: Publisher,
        options: RelayOptions,
        report: impl FnMut(RelayEvent) + Send + 'static,
    ) -> Self {
        let (mode, mode_receiver) = watch::channel(Mode::Run);
        let (status_sender, status) = watch::channel(Status::default());
        let worker = Worker {
            store,
            publisher,
            options,
            report: Box::new(report),
            mode: mode_receiver,
            status: status_sender,
        };
        tokio::spawn(worker.run());
        Self {
            mode,
            status,
            has_ended: AtomicBool::new(false),
        }
    }

    /// The progress so far. It is updated after each batch.
    pub fn counts(&self) -> RelayCounts {
        self.status.borrow().counts
    }

    /// Lets the relay run until only failed rows are left in the outbox, and then **stops** it.
    /// Check [`RelayCounts::failed`]. Rows that are added later need a new relay.
    ///
    /// There is no time limit. To set one, drop this future and call [`stop`](Self::stop).
    pub async fn run_until_empty(&self) -> Result<RelayCounts, Error> {
        // The application has already seen this relay end. Returning its earlier result would
        // wrongly suggest that the rows added since then were published.
        if self.has_ended.load(Ordering::Relaxed) {
            // If the relay ended with an error, report that error instead.
            self.stopped().await?;
            return Err(Error::new(
                ErrorKind::Closed,
                "the relay has already stopped; start a new one",
            ));
        }
        self.request_mode(Mode::UntilEmpty);
        self.stopped().await
    }

    /// Starts no further batch, waits up to `timeout` for the confirms of the current one, and
    /// records them. Unconfirmed rows stay in the outbox. The publisher stays open.
    ///
    /// In PostgreSQL, unconfirmed rows stay reserved until their [`lease`](RelayOptions::lease)
    /// ends. If PostgreSQL does not answer, this call takes up to one lease longer.
    pub async fn stop(&self, timeout: Duration) -> Result<RelayCounts, Error> {
        self.request_mode(Mode::Stop(saturating_deadline(Instant::now(), timeout)));
        self.stopped().await
    }

    /// Waits until the relay has ended. It fails if the publisher stopped, if the table is not an
    /// outbox, or if the last outcomes could not be recorded.
    pub async fn stopped(&self) -> Result<RelayCounts, Error> {
        let mut status = self.status.clone();
        // The worker drops its sender when it has ended.
        while status.changed().await.is_ok() {}
        self.has_ended.store(true, Ordering::Relaxed);
        let status = status.borrow();
        match &status.end {
            Some(Ok(())) => Ok(status.counts),
            Some(Err(error)) => Err(error.clone()),
            None => Err(Error::new(ErrorKind::Closed, "the relay's task panicked")),
        }
    }

    /// Changes the worker's mode. A stop cannot be withdrawn, and its earliest deadline applies.
    fn request_mode(&self, requested: Mode) {
        self.mode.send_modify(|mode| {
            *mode = match (*mode, requested) {
                (Mode::Stop(old), Mode::Stop(new)) => Mode::Stop(old.min(new)),
                (Mode::Stop(old), _) => Mode::Stop(old),
                _ => requested,
            };
        });
    }
}
