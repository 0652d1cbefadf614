//! The task of a relay, which publishes the rows of an outbox table.
//!
//! The task *claims* a batch, which means that it takes the next rows from the database. It
//! publishes them, and then *settles* the batch by recording each row's outcome.
//!
//! Invariant: the next batch is claimed only after the previous one is settled.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::maybe_done;
use tokio::sync::watch;
use tokio::time::sleep;

use super::row::{RowIdentity, StoredMessage};
use super::{FailedRow, RelayCounts, RelayEvent, RelayOptions};
use crate::{Error, ErrorKind, Failure, PublishError, Publisher};

/// A relay's access to its database. An error of any kind but `Database` ends the relay.
pub(super) trait Store: Send + 'static {
    /// Whether the publisher retries after a nack before it reports the outcome. Such retries delay
    /// the next batch.
    const RETRIES_NACKS: bool;

    /// Returns the next rows to send. It is cancelled only when the relay ends.
    fn claim(&mut self) -> impl Future<Output = Result<Batch, Error>> + Send;

    /// Records the outcomes of the last batch. It is repeated after an error.
    fn settle(&mut self, outcomes: &Outcomes) -> impl Future<Output = Result<(), Error>> + Send;

    /// Waits until rows are added. The default never completes, so the relay only polls.
    fn wait_for_rows(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) rows: Vec<(RowIdentity, StoredMessage)>,
    /// Whether no row is left to publish. Rows that are marked as failed do not count.
    pub(super) is_outbox_empty: bool,
    /// The time after which the rows must not be sent.
    pub(super) deadline: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) confirmed: Vec<i64>,
    /// The rows that are invalid, or were returned or refused. They are not retried automatically.
    pub(super) failed: Vec<FailedRow>,
    /// The rows whose attempt failed temporarily, and that will be sent again.
    pub(super) postponed: Vec<(RowIdentity, PublishError)>,
    /// Whether a row got no answer from the broker.
    pub(super) has_unanswered_rows: bool,
}

/// What the application has requested through its `Relay` handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Run,
    UntilEmpty,
    /// The relay must stop, and may wait for confirms until this time.
    Stop(Instant),
}

#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) counts: RelayCounts,
    /// The result of the task, once it has ended.
    pub(super) end: Option<Result<(), Error>>,
}

pub(super) struct Worker<S> {
    pub(super) store: S,
    pub(super) publisher: Publisher,
    pub(super) options: RelayOptions,
    pub(super) report: Box<dyn FnMut(RelayEvent) + Send>,
    pub(super) mode: watch::Receiver<Mode>,
    /// Dropping this sender tells the `Relay` handle that the task has ended. It must be the last
    /// field, so that the store has been dropped by then.
    pub(super) status: watch::Sender<Status>,
}

impl<S: Store> Worker<S> {
    pub(super) async fn run(mut self) {
        let result = self.publish_batches().await;
        self.status.send_modify(|status| status.end = Some(result));
    }

    async fn publish_batches(&mut self) -> Result<(), Error> {
        let mut delay = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                _ = stop_requested(&self.mode) => return Ok(()),
                error = self.publisher.stopped() => return Err(error),
                // Even a sleep of zero would wait for the timer's next tick.
                () = std::future::ready(()), if delay.is_zero() => {}
                () = sleep(delay) => {}
            }
            // Read the mode before claiming. If it is `UntilEmpty`, the claim then sees every row
            // that was added before that mode was requested.
            let mode = *self.mode.borrow();
            // A stop interrupts the claim only at its deadline, because an interrupted claim can
            // leave rows reserved in the database.
            let batch = tokio::select! {
                batch = self.store.claim() => batch,
                () = stop_deadline_reached(&self.mode) => return Ok(()),
            };
            delay = match batch {
                Ok(batch) if batch.is_outbox_empty && mode == Mode::UntilEmpty => return Ok(()),
                Ok(batch) => self.process_batch(batch).await?,
                Err(error) => self.report_error(error)?,
            };
        }
    }

    /// Publishes a batch and records the outcomes, or waits for rows if the batch is empty. Returns
    /// the delay before the next batch.
    async fn process_batch(&mut self, batch: Batch) -> Result<Duration, Error> {
        if batch.rows.is_empty() {
            tokio::select! {
                () = sleep(self.options.poll_interval) => {}
                () = self.store.wait_for_rows() => {}
                _ = self.mode.changed() => {}
                _ = self.publisher.stopped() => {}
            }
            return Ok(Duration::ZERO);
        }
        let outcomes = publish(&self.publisher, batch, S::RETRIES_NACKS, &self.mode).await;
        self.settle(&outcomes).await?;
        let delay = if outcomes.has_unanswered_rows {
            self.options.retry_delay
        } else if outcomes.confirmed.is_empty() && outcomes.failed.is_empty() {
            // Every row got a nack, so pause before trying again.
            self.options.poll_interval
        } else {
            Duration::ZERO
        };
        self.report_outcomes(outcomes);
        Ok(delay)
    }

    /// Records the outcomes, and retries after each database error until the relay must stop.
    async fn settle(&mut self, outcomes: &Outcomes) -> Result<(), Error> {
        while let Err(error) = self.store.settle(outcomes).await {
            let delay = self.report_error(error.clone())?;
            tokio::select! {
                biased;
                () = stop_deadline_reached(&self.mode) => return Err(error),
                error = self.publisher.stopped() => return Err(error),
                () = sleep(delay) => {}
            }
        }
        Ok(())
    }

    /// Reports a database error to the application, and returns the delay before the next attempt.
    /// Any other error is returned, and ends the relay.
    fn report_error(&mut self, error: Error) -> Result<Duration, Error> {
        if error.kind != ErrorKind::Database {
            return Err(error);
        }
        (self.report)(RelayEvent::Database(error));
        Ok(self.options.retry_delay)
    }

    fn report_outcomes(&mut self, outcomes: Outcomes) {
        let mut counts = self.status.borrow().counts;
        counts.confirmed += outcomes.confirmed.len() as u64;
        counts.failed += outcomes.failed.len() as u64;
        counts.postponed += outcomes.postponed.len() as u64;
        for row in outcomes.failed {
            (self.report)(RelayEvent::Failed(row));
        }
        for (RowIdentity { row_id, number, .. }, error) in outcomes.postponed {
            (self.report)(RelayEvent::Postponed {
                row_id,
                number,
                error,
            });
        }
        self.status.send_modify(|status| status.counts = counts);
    }
}

/// Publishes the rows, and waits for their outcomes or for the deadline of a stop.
async fn publish(
    publisher: &Publisher,
    batch: Batch,
    retries_nacks: bool,
    mode: &watch::Receiver<Mode>,
) -> Outcomes {
    // All messages share one deadline. Otherwise an earlier message could expire while a later one
    // is still sent, which would change their order.
    let mut deadline = publisher.deadline();
    if let Some(batch_deadline) = batch.deadline {
        deadline = deadline.min(batch_deadline);
    }

    let mut outcomes = Outcomes::default();
    let mut sent = Vec::with_capacity(batch.rows.len());
    let send_and_wait = async {
        for (row, stored) in batch.rows {
            if Instant::now() >= deadline {
                outcomes.has_unanswered_rows = true;
                break;
            }
            match stored.decode() {
                Ok(message) => {
                    let confirmation = publisher.send_until(message, deadline, retries_nacks).await;
                    sent.push((row, maybe_done(confirmation)));
                }
                Err(error) => outcomes.failed.push(row.into_failed_row(error.text)),
            }
        }
        for (_, confirmation) in &mut sent {
            confirmation.await;
        }
    };
    tokio::select! {
        () = send_and_wait => {}
        () = stop_deadline_reached(mode) => {}
    }

    for (row, mut confirmation) in sent {
        // After a stop, poll once more to collect an outcome that has already arrived. Tokio's
        // cooperative budget could make a finished future return `Pending`, so the budget is
        // disabled.
        tokio::task::coop::unconstrained(&mut confirmation).now_or_never();
        match std::pin::Pin::new(&mut confirmation).take_output() {
            Some(Ok(_)) => outcomes.confirmed.push(row.row_id),
            Some(Err(error)) => outcomes.add_failure(row, error),
            None => outcomes.has_unanswered_rows = true,
        }
    }
    outcomes
}

impl Outcomes {
    fn add_failure(&mut self, row: RowIdentity, error: PublishError) {
        match error.failure {
            Failure::Returned | Failure::Refused => {
                self.failed.push(row.into_failed_row(error.to_string()));
            }
            Failure::Rejected | Failure::Expired | Failure::Closed => {
                // `Rejected` is a nack. In the other two cases, the broker has not answered.
                if error.failure != Failure::Rejected {
                    self.has_unanswered_rows = true;
                }
                self.postponed.push((row, error));
            }
        }
    }
}

/// Waits for a request to stop, or for the handle to be dropped, and returns the deadline.
async fn stop_requested(mode: &watch::Receiver<Mode>) -> Instant {
    let mut mode = mode.clone();
    let stop = mode.wait_for(|mode| matches!(mode, Mode::Stop(_))).await;
    match stop.as_deref() {
        Ok(Mode::Stop(deadline)) => *deadline,
        _ => Instant::now(),
    }
}

/// Waits for the deadline of a stop, which a later request can shorten.
async fn stop_deadline_reached(mode: &watch::Receiver<Mode>) {
    let mut changes = mode.clone();
    loop {
        let deadline = stop_requested(mode).await;
        tokio::select! {
            () = tokio::time::sleep_until(deadline.into()) => return,
            changed = changes.changed() => if changed.is_err() {
                return;
            },
        }
    }
}
