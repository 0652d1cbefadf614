//! `menzil publish` without an AMQP login: only the lines of an export can be sent, through the
//! control socket.

use menzil_ctl::{ImportBatch, Importer};

use super::input::{Input, Line};
use super::notices::note;
use super::report::Report;
use super::restore::Content;
use super::{Signals, counted};
use crate::Failure;

struct LocalImport {
    importer: Importer,
    batch: ImportBatch,
    report: Report,
    /// Why a line that no export has marked cannot be published.
    login_error: String,
}

pub(super) async fn run(
    mut input: Input,
    importer: Importer,
    login_error: String,
) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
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
    report.flush();
    let noun = report.tally.noun();
    note(&format!("{} confirmed", counted(report.delivered, noun)));
    result?;
    match (report.delivered, report.failed) {
        (0, 0) => Err(Failure::new(import.login_error)),
        (_, 0) => Ok(()),
        (_, failed) => Err(Failure::new(format!("{} failed", counted(failed, noun)))),
    }
}

impl LocalImport {
    async fn send_all(&mut self, input: &mut Input) -> Result<(), Failure> {
        while let Some(lines) = input.next().await.map_err(Failure::new)? {
            for line in lines {
                self.add(line)?;
            }
            self.send_batch()?;
            self.report.draw();
            // Requests block the thread, so signals are noticed only here.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn add(&mut self, line: Line) -> Result<(), Failure> {
        if !self.batch.accepts(line.number) || !matches!(line.content, Ok(Content::Export(_))) {
            self.send_batch()?;
        }
        self.report.bytes += line.bytes;
        match line.content {
            Ok(Content::Export(text)) => self.batch.push(line.number, &text),
            Ok(Content::Message(_)) => {
                let noun = self.report.tally.noun();
                return Err(Failure::new(format!(
                    "{noun} {} and later: not sent: {}; `menzil messages import` needs no AMQP login",
                    line.number, self.login_error
                )));
            }
            Err(reason) => self.report.fail(line.number, &reason),
        }
        Ok(())
    }

    fn send_batch(&mut self) -> Result<(), Failure> {
        let batch = std::mem::take(&mut self.batch);
        let (Some(first), Some(last)) = (batch.numbers().first(), batch.numbers().last()) else {
            return Ok(());
        };
        let failures = self.importer.send(&batch).map_err(|error| {
            Failure::new(format!(
                "lines {first}-{last} may have been stored, and later ones were not sent: {error}"
            ))
        })?;
        self.report.delivered += batch.numbers().len().saturating_sub(failures.len()) as u64;
        for (number, reason) in failures {
            self.report.fail(number, &reason);
        }
        Ok(())
    }
}
