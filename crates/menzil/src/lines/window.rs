//! Publishes lines without an outbox, and records their outcomes in the order of the input.
//!
//! A line is *pending* from when it is sent until its outcome, a confirmation or a failure, is
//! recorded. The *window* is the bounded list of pending lines.
//!
//! Lines from `menzil messages export` can instead be imported in batches through the local
//! server's control socket. Publishing and importing never overlap, so that the messages keep their
//! order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use menzil_client::{Confirmation, Message};
use menzil_ctl::{ImportBatch, ImportOutcome, Importer};
use tokio::task::JoinHandle;

use super::input::{Input, Line};
use super::publish::PublishRun;
use super::report::failure_reason;
use super::restore::Content;

/// The maximum number of pending lines. The publisher's own limit does not bound memory, because a
/// failed message keeps its body until all earlier lines are recorded.
const LINES_MAX: usize = 8192;
const BYTES_MAX: u64 = 64 << 20;

pub(super) struct Window<'a> {
    run: &'a PublishRun,
    pending: VecDeque<PendingLine>,
    /// The total input size of the pending lines.
    bytes: u64,
    /// The importer, if the control socket is used. A running import takes it and gives it back.
    importer: Option<Importer>,
    /// Exported lines that wait for the importer.
    exports: ImportBatch,
    import: Option<RunningImport>,
}

struct RunningImport {
    task: JoinHandle<(ImportOutcome, Importer)>,
    is_interrupted: Arc<AtomicBool>,
}

struct PendingLine {
    number: u64,
    bytes: u64,
    /// The confirmation to wait for, or the reason to report the line as failed.
    confirmation: Result<Confirmation, String>,
}

impl<'a> Window<'a> {
    pub(super) fn new(run: &'a PublishRun, importer: Option<Importer>) -> Self {
        Self {
            run,
            pending: VecDeque::new(),
            bytes: 0,
            importer,
            exports: ImportBatch::default(),
            import: None,
        }
    }

    /// Sends the whole input, and returns when every line has an outcome. If the future is
    /// cancelled, each line before the report's `next_line` is either recorded or still pending.
    pub(super) async fn send_all(&mut self, mut input: Input) -> Result<(), String> {
        let input_result = loop {
            let batch = tokio::select! {
                biased;
                () = self.record_oldest_outcome(), if !self.pending.is_empty() => continue,
                batch = input.next() => batch,
            };
            match batch {
                Ok(Some(lines)) => {
                    for line in lines {
                        self.send(line).await?;
                    }
                    self.send_exports().await?;
                }
                Ok(None) => break Ok(()),
                Err(reason) => break Err(reason),
            }
        };
        self.run.has_input_ended.set(true);
        if input_result.is_ok() {
            self.run.report.borrow_mut().next_line = None;
        }
        self.drain().await;
        input_result?;
        self.run.check_destination().await
    }

    /// Waits for the outcomes of all pending lines.
    pub(super) async fn drain(&mut self) {
        while !self.pending.is_empty() {
            self.record_oldest_outcome().await;
        }
    }

    async fn send(&mut self, line: Line) -> Result<(), String> {
        let message = match line.content {
            Ok(Content::Export(text)) => {
                if !self.exports.can_add(line.number) {
                    self.send_exports().await?;
                }
                self.exports.push(line.number, &text);
                self.run.report.borrow_mut().bytes += line.bytes;
                return Ok(());
            }
            Ok(Content::Message(message)) => Ok(message),
            Err(reason) => Err(reason),
        };
        self.send_exports().await?;
        self.publish(line.number, line.bytes, message).await;
        Ok(())
    }

    async fn publish(&mut self, number: u64, bytes: u64, message: Result<Message, String>) {
        while self.pending.len() >= LINES_MAX || self.bytes >= BYTES_MAX {
            self.record_oldest_outcome().await;
        }
        let confirmation = match message {
            Ok(message) => Ok(self.run.publisher.send(message).await),
            Err(reason) => Err(reason),
        };
        self.push_pending(PendingLine {
            number,
            bytes,
            confirmation,
        });
    }

    /// Imports the batch of exported lines. It first waits for the pending lines, to keep the
    /// order.
    async fn send_exports(&mut self) -> Result<(), String> {
        if self.exports.line_numbers().is_empty() {
            return Ok(());
        }
        let Some(mut importer) = self.importer.take() else {
            return Ok(());
        };
        self.drain().await;
        let batch = std::mem::take(&mut self.exports);
        // Add placeholder failures, which are reported if the command ends before the response.
        for &number in batch.line_numbers() {
            self.push_pending(PendingLine {
                number,
                bytes: 0,
                confirmation: Err("not confirmed; may have been stored".to_owned()),
            });
        }
        self.import = Some(RunningImport {
            is_interrupted: importer.interrupt_flag(),
            task: tokio::task::spawn_blocking(move || (importer.send(batch), importer)),
        });
        self.finish_import().await
    }

    /// Stops an import that is still running after `send_all` was cancelled, and records the lines
    /// that the import has stored.
    pub(super) async fn interrupt_import(&mut self) -> Result<(), String> {
        if let Some(import) = &self.import {
            import.is_interrupted.store(true, Relaxed);
        }
        self.finish_import().await
    }

    /// Waits for the running import, if there is one, and records its results.
    async fn finish_import(&mut self) -> Result<(), String> {
        let Some(RunningImport { task, .. }) = &mut self.import else {
            return Ok(());
        };
        let joined = task.await;
        self.import = None;
        let (outcome, importer) = joined.map_err(|error| error.to_string())?;
        self.importer = Some(importer);
        // The only pending lines are the placeholders of this import.
        self.pending.clear();
        let mut report = self.run.report.borrow_mut();
        report.confirmed += outcome.stored;
        for (number, reason) in outcome.failures {
            report.record_failure(number, &reason);
        }
        if let Some(error) = outcome.error {
            // The error already names the lines that were not sent.
            report.next_line = None;
            return Err(error.to_string());
        }
        Ok(())
    }

    fn push_pending(&mut self, line: PendingLine) {
        self.run.report.borrow_mut().next_line = Some(line.number + 1);
        self.bytes += line.bytes;
        self.pending.push_back(line);
    }

    /// Waits for the outcome of the oldest pending line, and records it.
    async fn record_oldest_outcome(&mut self) {
        let Some(line) = self.pending.front_mut() else {
            return;
        };
        let confirmed = self.run.report.borrow().confirmed;
        let failure = match &mut line.confirmation {
            Ok(confirmation) => confirmation
                .await
                .err()
                .map(|error| failure_reason(&error, confirmed)),
            Err(reason) => Some(std::mem::take(reason)),
        };
        let mut report = self.run.report.borrow_mut();
        match failure {
            Some(reason) => report.record_failure(line.number, &reason),
            None => report.confirmed += 1,
        }
        report.bytes += line.bytes;
        self.bytes -= line.bytes;
        self.pending.pop_front();
    }
}
