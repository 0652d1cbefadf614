//! Reports the lines that remain in the outbox of `menzil publish`, and says how to resume.
//!
//! The outbox is a SQLite file with one row for each unconfirmed line. The *relay* is the task that
//! publishes those rows and records their results.

use std::collections::HashSet;
use std::convert::Infallible;
use std::path::Path;

use menzil_client::Failure;
use menzil_client::outbox::{RelayEvent, SqliteOutbox};
use tokio::sync::mpsc::UnboundedReceiver;

use super::format_count;
use super::notices::print_notice;
use super::outbox::Totals;
use super::publish::{OutboxError, PublishRun};

pub(super) const PAGE_ROWS: u32 = 10_000;

/// Collects the relay's events about rows that failed or were not answered.
pub(super) struct RowReporter<'a> {
    run: &'a PublishRun,
    totals: &'a Totals,
    events: UnboundedReceiver<RelayEvent>,
    failed: u64,
    /// The rows of the last batch that were sent and not answered.
    unanswered: HashSet<i64>,
    /// The last warning that was printed. It is not printed again while the same error repeats.
    warning: String,
}

impl<'a> RowReporter<'a> {
    pub(super) fn new(
        run: &'a PublishRun,
        totals: &'a Totals,
        events: UnboundedReceiver<RelayEvent>,
    ) -> Self {
        Self {
            run,
            totals,
            events,
            failed: 0,
            unanswered: HashSet::new(),
            warning: String::new(),
        }
    }

    /// Reports the relay's events as they arrive. It never returns, so the caller must cancel it.
    pub(super) async fn report_events(&mut self) -> Infallible {
        while let Some(event) = self.events.recv().await {
            self.handle_event(event);
        }
        std::future::pending().await
    }

    /// Reports the rows that are left after the relay has ended.
    pub(super) async fn report_remaining(
        &mut self,
        outbox: &SqliteOutbox,
        path: &Path,
    ) -> Result<(), String> {
        while let Ok(event) = self.events.try_recv() {
            self.handle_event(event);
        }
        // If the relay could not write to the file, the publisher has counted more confirms than
        // the relay has recorded, and the rows of those confirms are still listed as waiting. They
        // are assumed to be the oldest rows, which are therefore reported as possibly stored.
        let confirmed = self.run.publisher.counts().confirmed;
        let mut unrecorded = confirmed.saturating_sub(self.run.report.borrow().confirmed);
        let mut last_row_id = 0;
        let mut waiting = 0;
        loop {
            let page = outbox
                .waiting(last_row_id, PAGE_ROWS)
                .await
                .map_err(|error| error.text)?;
            let Some(last) = page.last() else { break };
            last_row_id = last.row_id;
            waiting += page.len() as u64;
            for row in page {
                let reason = if unrecorded > 0 || self.unanswered.contains(&row.row_id) {
                    unrecorded = unrecorded.saturating_sub(1);
                    "not confirmed; may have been stored; kept in the outbox"
                } else {
                    "not confirmed; kept in the outbox"
                };
                self.record_row_failure(row.row_id, row.number, reason);
            }
        }
        self.add_resume_advice(path, waiting + self.failed);
        Ok(())
    }

    fn handle_event(&mut self, event: RelayEvent) {
        let warning = match event {
            RelayEvent::Failed(row) => {
                self.failed += 1;
                let reason = row.reason + "; kept in the outbox";
                return self.record_row_failure(row.row_id, row.number, &reason);
            }
            // The publisher is closing, so `report_remaining` will report this row.
            RelayEvent::Postponed { row_id, error, .. } if error.failure == Failure::Closed => {
                if error.may_be_stored {
                    self.unanswered.insert(row_id);
                }
                return;
            }
            RelayEvent::Postponed { error, .. } => format!("{error}; retrying"),
            RelayEvent::Database(error) => {
                let warning = format!("{error}; retrying");
                let confirmed = self.run.publisher.counts().confirmed;
                self.run.outbox_error.replace(Some(OutboxError {
                    confirmed_before: confirmed,
                    text: error.text,
                }));
                warning
            }
            _ => return,
        };
        if self.warning != warning {
            self.run
                .report
                .borrow()
                .bar
                .suspend(|| print_notice(&warning));
            self.warning = warning;
        }
    }

    /// Reports a row by its line number. A row that another application added has no line number,
    /// and is reported by its ID.
    fn record_row_failure(&self, row_id: i64, line: Option<u64>, reason: &str) {
        let is_from_this_run = self
            .totals
            .first_row
            .get()
            .is_some_and(|first| row_id >= first);
        let mut report = self.run.report.borrow_mut();
        match line {
            Some(line) if is_from_this_run => report.record_failure(line, reason),
            Some(line) => {
                report.record_labeled_failure(("line", " of an earlier run"), line, reason);
            }
            None => report.record_labeled_failure(
                ("row", " of the outbox"),
                row_id.unsigned_abs(),
                reason,
            ),
        }
    }

    /// Adds advice on which input resumes the command without sending a line twice.
    fn add_resume_advice(&self, path: &Path, remaining_rows: u64) {
        let mut report = self.run.report.borrow_mut();
        // `next_line` is 1 if no input has been read, and `None` if all of it has.
        let input = match report.next_line {
            Some(1) | None if remaining_rows == 0 => return,
            Some(1) => "the same input".to_owned(),
            Some(number) if report.input_stats.item_noun() != "line" => {
                format!("only message {number} and later as its input")
            }
            Some(line) => format!("only the unread lines (tail -n +{line}) as its input"),
            None => "/dev/null as its input; the same input would be sent twice".to_owned(),
        };
        let path = path.display();
        let remaining_rows = format_count(remaining_rows, "line");
        report.advice.push(format!(
            "{path} keeps {remaining_rows}. To resume, run the command with {input}"
        ));
        if self.failed > 0 {
            let advice = "add --discard-failed to delete the returned and refused lines instead";
            report.advice.push(advice.to_owned());
        }
    }
}
