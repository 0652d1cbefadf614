//! Publishes lines without an outbox, and records their outcomes in the order of the input.

use std::collections::VecDeque;

use menzil_client::Confirmation;

use super::input::{Input, Line};
use super::publish::Run;
use super::report::reason;

/// A failed message holds its body until its turn, so the publisher's window is not enough to
/// bound memory.
const LINES_MAX: usize = 8192;
const BYTES_MAX: u64 = 64 << 20;

pub(super) struct Window<'a> {
    run: &'a Run,
    open: VecDeque<OpenLine>,
    bytes: u64,
}

struct OpenLine {
    number: u64,
    bytes: u64,
    confirmation: Result<Confirmation, String>,
}

impl<'a> Window<'a> {
    pub(super) fn new(run: &'a Run) -> Self {
        Self {
            run,
            open: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Returns when every line has an outcome. If it is cancelled, every line before the report's
    /// `next_line` has one or is open.
    pub(super) async fn send_all(&mut self, mut input: Input) -> Result<(), String> {
        let end = loop {
            let batch = tokio::select! {
                biased;
                () = self.settle_first(), if !self.open.is_empty() => continue,
                batch = input.next() => batch,
            };
            match batch {
                Ok(Some(lines)) => {
                    for line in lines {
                        self.send(line).await;
                    }
                }
                Ok(None) => break Ok(()),
                Err(reason) => break Err(reason),
            }
        };
        self.run.has_input_ended.set(true);
        if end.is_ok() {
            self.run.report.borrow_mut().next_line = None;
        }
        self.drain().await;
        end?;
        self.run.check_destination().await
    }

    /// Waits for the outcomes of all open lines.
    pub(super) async fn drain(&mut self) {
        while !self.open.is_empty() {
            self.settle_first().await;
        }
    }

    async fn send(&mut self, line: Line) {
        while self.open.len() >= LINES_MAX || self.bytes >= BYTES_MAX {
            self.settle_first().await;
        }
        let confirmation = match line.message {
            Ok(message) => Ok(self.run.publisher.send(message).await),
            Err(reason) => Err(reason),
        };
        self.bytes += line.bytes;
        self.open.push_back(OpenLine {
            number: line.number,
            bytes: line.bytes,
            confirmation,
        });
        self.run.report.borrow_mut().next_line = Some(line.number + 1);
    }

    async fn settle_first(&mut self) {
        let Some(line) = self.open.front_mut() else {
            return;
        };
        let delivered = self.run.report.borrow().delivered;
        let failure = match &mut line.confirmation {
            Ok(confirmation) => confirmation
                .await
                .err()
                .map(|error| reason(&error, delivered)),
            Err(reason) => Some(std::mem::take(reason)),
        };
        let mut report = self.run.report.borrow_mut();
        match failure {
            Some(reason) => report.fail(line.number, &reason),
            None => report.delivered += 1,
        }
        report.bytes += line.bytes;
        self.bytes -= line.bytes;
        self.open.pop_front();
    }
}
