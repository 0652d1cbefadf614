//! Publishes lines through a SQLite outbox.
//!
//! The `Writer` stores each line of the input as a row. The client library's *relay* publishes the
//! rows, and removes them once they are confirmed. A *run* is one invocation of the command, and
//! sends the rows that earlier runs have left before its own.
//!
//! Invariant: every line before `Report::next_line` is in the outbox, was confirmed, or is reported
//! as invalid. This also holds after a signal.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use menzil_client::outbox::{NewRow, Relay, RelayEvent, RelayOptions, SqliteOutbox};
use menzil_client::{Error, Event, Events};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::input::{Input, Line};
use super::publish::{PublishRun, StopReason, TICK_INTERVAL};
use super::restore::Content;
use super::rows::{PAGE_ROWS, RowReporter};
use super::{Signals, format_count, notices::print_notice};
use crate::Failure;

/// How long to wait for the first connection attempt before the input is stored.
const LOGIN_WAIT: Duration = Duration::from_secs(2);

/// Moves the input into the outbox.
struct Writer<'a> {
    run: &'a PublishRun,
    outbox: &'a SqliteOutbox,
    totals: &'a Totals,
    /// The insertion in progress. It runs as a task, so it completes even after an interrupt.
    pending_insert: Option<PendingInsert>,
}

/// A batch of lines that is being inserted into the outbox.
struct PendingInsert {
    /// The insertion, which returns the IDs of the new rows.
    task: JoinHandle<Result<std::ops::Range<i64>, Error>>,
    /// The number of the first line after the batch.
    next_line: u64,
    /// The size of the batch in the input.
    bytes: u64,
    /// The numbers of the lines that could not become rows, each with the reason.
    invalid: Vec<(u64, String)>,
}

/// Counts the rows that have been in the outbox during this run, for the progress bar.
#[derive(Default)]
pub(super) struct Totals {
    rows: Cell<u64>,
    input_bytes: Cell<u64>,
    /// The ID of the first row that this run added. Rows with lower IDs are from earlier runs.
    pub(super) first_row: Cell<Option<i64>>,
}

pub(super) async fn publish(
    run: &PublishRun,
    input: Input,
    path: &Path,
    discards_failed: bool,
    mut signals: Signals,
) -> Result<(), Failure> {
    let events = run.publisher.events();
    let is_new = !path.exists();
    let outbox = SqliteOutbox::open(path).await.map_err(Failure::new)?;
    let totals = Totals::default();
    let earlier_rows = resume(&outbox, discards_failed)
        .await
        .map_err(Failure::new)?;
    totals.rows.set(earlier_rows);

    let (relay, receiver) = start_relay(run, &outbox)?;
    let mut row_reporter = RowReporter::new(run, &totals, receiver);
    let mut writer = Writer {
        run,
        outbox: &outbox,
        totals: &totals,
        pending_insert: None,
    };

    let result = tokio::select! {
        biased;
        stop = run.wait_for_stop(&mut signals) => Err(stop),
        result = writer.send_all(input, events, &relay) => result.map_err(StopReason::Failed),
        never = row_reporter.report_events() => match never {},
        never = totals.update_progress(run, &relay) => match never {},
    };

    let insert_result = writer.finish_insert().await;
    run.close(&result).await;
    // The error is ignored: if the run has ended early, the error only says that the publisher has
    // stopped.
    let _ = relay.stop(Duration::MAX).await;
    run.report.borrow_mut().confirmed = relay.counts().confirmed;
    let listing_result = row_reporter.report_remaining(&outbox, path).await;
    if is_new && result.is_ok() && totals.rows.get() == 0 {
        let path = path.display();
        print_notice(&format!(
            "warning: {path} did not exist, so there was nothing to resume"
        ));
    }
    let cleanup_result = insert_result
        .and(listing_result)
        .map_err(StopReason::Failed);
    run.finish(result.and(cleanup_result))
}

fn start_relay(
    run: &PublishRun,
    outbox: &SqliteOutbox,
) -> Result<(Relay, mpsc::UnboundedReceiver<RelayEvent>), Failure> {
    let (sender, receiver) = mpsc::unbounded_channel();
    // The channel is unbounded, but the relay runs on this thread, so only the events of about one
    // batch can accumulate.
    let relay = outbox
        .relay(
            run.publisher.clone(),
            RelayOptions::default(),
            move |event| {
                let _ = sender.send(event);
            },
        )
        .map_err(Failure::new)?;
    Ok((relay, receiver))
}

/// Retries or discards the rows that failed in earlier runs. Returns the number of rows to send.
async fn resume(outbox: &SqliteOutbox, discards_failed: bool) -> Result<u64, Error> {
    let mut discarded = 0;
    loop {
        // Always read the first page (after row ID 0), because the handled rows leave the list of
        // failed rows.
        let failed = outbox.failed(0, PAGE_ROWS).await?;
        let row_ids: Vec<_> = failed.iter().map(|row| row.row_id).collect();
        if row_ids.is_empty() {
            break;
        }
        if discards_failed {
            discarded += outbox.discard(&row_ids).await?;
        } else {
            outbox.retry(&row_ids).await?;
        }
    }
    if discards_failed {
        print_notice(&format!(
            "discarded {}",
            format_count(discarded, "failed line")
        ));
    }
    if let Some(line) = outbox.last_number().await? {
        print_notice(&format!(
            "an earlier run stored its input only up to line {line}; the rest is tail -n +{} \
             (in indented JSON or an array, these numbers count messages)",
            line.saturating_add(1)
        ));
    }
    let waiting = outbox.counts().await?.waiting;
    if waiting > 0 {
        print_notice(&format!(
            "sending {} of an earlier run first",
            format_count(waiting, "line")
        ));
    }
    Ok(waiting)
}

impl Writer<'_> {
    /// Stores the input, and waits until the outbox is empty. If reading or storing fails, the rows
    /// that are already stored are still sent before the error is returned.
    async fn send_all(
        &mut self,
        input: Input,
        events: Events,
        relay: &Relay,
    ) -> Result<(), String> {
        self.await_login(events).await?;
        let input_result = self.insert_all(input).await;
        if let Err(reason) = &input_result {
            self.run
                .report
                .borrow()
                .bar
                .suspend(|| print_notice(reason));
        }
        self.run.has_input_ended.set(true);
        relay.run_until_empty().await.map_err(|error| error.text)?;
        input_result?;
        self.run.check_destination().await
    }

    /// Waits briefly for the first connection attempt. A refused login fails the command before any
    /// line is stored, so that repeating the command sends no duplicates. An unreachable broker is
    /// not an error.
    async fn await_login(&self, mut events: Events) -> Result<(), String> {
        tokio::select! {
            biased;
            result = self.run.publisher.connected() => result.map_err(|error| error.text),
            Some(Event::ConnectFailed { .. }) = events.recv() => Ok(()),
            () = tokio::time::sleep(LOGIN_WAIT) => Ok(()),
        }
    }

    async fn insert_all(&mut self, mut input: Input) -> Result<(), String> {
        while let Some(lines) = input.next().await? {
            self.start_insert(lines);
            self.finish_insert().await?;
        }
        // The whole input is stored, so remove the line number at which to resume. An empty input
        // leaves the number of an earlier run in place.
        let first_unread = self.run.report.borrow_mut().next_line.take();
        let has_read_lines = first_unread > Some(1);
        if has_read_lines {
            self.outbox
                .clear_last_number()
                .await
                .map_err(|error| error.text)?;
        }
        Ok(())
    }

    fn start_insert(&mut self, lines: Vec<Line>) {
        let mut rows = Vec::with_capacity(lines.len());
        let mut invalid = Vec::new();
        let mut next_line = 1;
        let mut bytes = 0;
        for line in lines {
            next_line = line.number + 1;
            bytes += line.bytes;
            match line.content.and_then(into_row) {
                Ok(row) => rows.push(row.with_number(line.number)),
                Err(reason) => invalid.push((line.number, reason + "; not in the outbox")),
            }
        }
        let outbox = self.outbox.clone();
        self.pending_insert = Some(PendingInsert {
            task: tokio::spawn(async move { outbox.add_batch(rows).await }),
            next_line,
            bytes,
            invalid,
        });
    }

    async fn finish_insert(&mut self) -> Result<(), String> {
        // The insertion stays in `self` during the wait, so that a cancelled wait can be repeated.
        let Some(pending_insert) = &mut self.pending_insert else {
            return Ok(());
        };
        let result = (&mut pending_insert.task).await;
        let Some(inserted) = self.pending_insert.take() else {
            return Ok(());
        };
        let row_ids = result
            .map_err(|error| error.to_string())?
            .map_err(|error| error.text)?;

        let totals = self.totals;
        if !row_ids.is_empty() {
            totals
                .first_row
                .update(|first| first.or(Some(row_ids.start)));
        }
        totals
            .rows
            .update(|rows| rows + row_ids.end.abs_diff(row_ids.start));
        totals.input_bytes.update(|bytes| bytes + inserted.bytes);

        let mut report = self.run.report.borrow_mut();
        for (line, reason) in inserted.invalid {
            report.record_failure(line, &reason);
        }
        report.next_line = Some(inserted.next_line);
        Ok(())
    }
}

fn into_row(content: Content) -> Result<NewRow, String> {
    match content {
        Content::Message(message) => NewRow::new(message).map_err(|error| error.text),
        Content::Export(_) => Err("an outbox cannot use the control socket".to_owned()),
    }
}

impl Totals {
    /// Updates the progress bar forever. It estimates the finished bytes from the finished rows.
    async fn update_progress(&self, run: &PublishRun, relay: &Relay) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            let counts = relay.counts();
            let finished_rows = u128::from(counts.confirmed + counts.failed);
            let finished_bytes = finished_rows * u128::from(self.input_bytes.get())
                / u128::from(self.rows.get().max(1));
            let mut report = run.report.borrow_mut();
            report.confirmed = counts.confirmed;
            report.bytes = u64::try_from(finished_bytes).unwrap_or(u64::MAX);
            report.in_outbox = self.rows.get().saturating_sub(counts.confirmed);
        }
    }
}
