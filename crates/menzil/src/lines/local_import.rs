//! The fallback of `menzil publish` when its AMQP login fails.
//!
//! Lines from `menzil messages export` can still be imported through the local server's control
//! socket, which needs no AMQP login. Any other message ends the command with the login error.

use std::sync::atomic::Ordering::Relaxed;

use menzil_ctl::{ImportBatch, Importer};

use super::input::{Input, Line};
use super::notices::print_notice;
use super::report::Report;
use super::restore::Content;
use super::{Signals, format_count};
use crate::Failure;

struct LocalImport {
    importer: Importer,
    batch: ImportBatch,
    report: Report,
    /// The error of the AMQP login, which is reported for a line that is not from an export.
    login_error: String,
}

/// Imports the whole input, and prints the number of confirmed lines. An empty input fails with
/// `login_error`.
pub(super) async fn run(
    mut input: Input,
    importer: Importer,
    login_error: String,
) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let is_interrupted = importer.watch_signals();
    let mut import = LocalImport {
        importer,
        batch: ImportBatch::default(),
        report: Report::new(&input),
        login_error,
    };
    let result = tokio::select! {
        biased;
        () = signals.next() => Err(Failure::interrupted("interrupted".to_owned())),
        result = import.send_all(&mut input) => result,
    };
    let mut report = import.report;
    report.bar.finish_and_clear();
    report.print_failures();
    let noun = report.input_stats.item_noun();
    print_notice(&format!(
        "{} confirmed",
        format_count(report.confirmed, noun)
    ));
    result.map_err(|failure| {
        if is_interrupted.load(Relaxed) {
            Failure::interrupted(failure.text)
        } else {
            failure
        }
    })?;
    match (report.confirmed, report.failed) {
        (0, 0) => Err(Failure::new(import.login_error)),
        (_, 0) => Ok(()),
        (_, failed) => Err(Failure::new(format!(
            "{} failed",
            format_count(failed, noun)
        ))),
    }
}

impl LocalImport {
    async fn send_all(&mut self, input: &mut Input) -> Result<(), Failure> {
        while let Some(lines) = input.next().await.map_err(Failure::new)? {
            for line in lines {
                self.add(line)?;
            }
            self.send_batch()?;
            self.report.draw_progress();
            // The requests block this thread, so yield to let `run` check for signals.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn add(&mut self, line: Line) -> Result<(), Failure> {
        // Send the batch before a line that cannot join it, so that results are reported in order.
        if !self.batch.can_add(line.number) || !matches!(line.content, Ok(Content::Export(_))) {
            self.send_batch()?;
        }
        self.report.bytes += line.bytes;
        match line.content {
            Ok(Content::Export(text)) => self.batch.push(line.number, &text),
            Ok(Content::Message(_)) => {
                let noun = self.report.input_stats.item_noun();
                return Err(Failure::new(format!(
                    "{noun} {} and later: not sent: {}; `menzil messages import` needs no AMQP login",
                    line.number, self.login_error
                )));
            }
            Err(reason) => self.report.record_failure(line.number, &reason),
        }
        Ok(())
    }

    fn send_batch(&mut self) -> Result<(), Failure> {
        let outcome = self.importer.send(std::mem::take(&mut self.batch));
        self.report.confirmed += outcome.stored;
        for (number, reason) in outcome.failures {
            self.report.record_failure(number, &reason);
        }
        outcome.error.map(Failure::new).map_or(Ok(()), Err)
    }
}
