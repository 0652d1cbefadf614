//! `menzil messages import`: restores an export into a queue.
//!
//! Each line of the input holds one message. The command succeeds only if every line was stored,
//! and it prints the numbers of the lines that failed.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;

use super::{format_message_count, progress_bar, warn_of_discards};
use crate::client::Client;
use crate::error::{Error, Exit};
use crate::importer::{ImportBatch, Importer};
use crate::output::{escape_controls, print_line, print_warning};

const LINE_BYTES_MAX: u64 = 1 << 30;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Destination queue or stream, which must exist
    queue: String,
    /// Output of `menzil messages export`; - is standard input
    file: PathBuf,
    /// How long to retry at a full queue or unavailable server
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// Continue even if the destination may
    /// discard these messages or others
    #[arg(long, verbatim_doc_comment)]
    allow_discard: bool,
}

/// The state of a running import.
struct Import {
    importer: Importer,
    batch: ImportBatch,
    bar: ProgressBar,
    imported: u64,
    /// The number of messages whose import may have made the destination discard a message.
    imported_with_possible_loss: u64,
    failed: u64,
    /// The latest failures, which are not printed yet.
    unprinted_failures: Option<FailedLines>,
}

/// Consecutive lines that failed for one reason.
struct FailedLines {
    first: u64,
    last: u64,
    reason: String,
}

impl Arguments {
    pub(super) fn run(&self, client: &Client, vhost: &str) -> Result<(), Error> {
        let input = open(&self.file)?;
        let timeout = Duration::from_secs(self.timeout);
        let mut importer = Importer::new(client.clone(), vhost, &self.queue, timeout);
        if self.allow_discard {
            importer.allow_discard();
        }
        importer.check_target()?;

        let mut import = Import {
            importer,
            batch: ImportBatch::default(),
            bar: progress_bar(None),
            imported: 0,
            imported_with_possible_loss: 0,
            failed: 0,
            unprinted_failures: None,
        };
        let result = import.send_all(input);
        import.print_failures();
        import.bar.finish_and_clear();

        let queue = escape_controls(&self.queue);
        if import.imported_with_possible_loss > 0 {
            warn_of_discards(
                &format!("queue '{queue}'"),
                import.imported_with_possible_loss,
            );
        }
        let mut summary = format!(
            "{} imported into queue '{queue}'",
            format_message_count(import.imported)
        );
        if import.failed > 0 {
            summary = format!("{summary}, {} failed", import.failed);
        }
        result.map_err(|error| error.exit.with_message(format!("{summary}; {error}")))?;
        if import.failed > 0 {
            return Err(Exit::Data.with_message(summary));
        }
        print_line(&summary);
        Ok(())
    }
}

impl Import {
    fn send_all(&mut self, mut input: impl BufRead) -> Result<(), Error> {
        let is_interrupted = self.importer.watch_signals();
        let mut text = Vec::new();
        for line_number in 1.. {
            match read_line(&mut input, &mut text, &is_interrupted) {
                Ok(0) => break,
                Ok(_) if text.trim_ascii().is_empty() => continue,
                Ok(_) => {}
                Err(error) => {
                    self.send_batch()?;
                    let reason = format!("line {line_number} and later were not read: {error}");
                    return Err(Exit::Data.with_message(reason));
                }
            }
            // Send the current batch first if this line cannot join it.
            if !self.batch.can_add(line_number) {
                self.send_batch()?;
            }
            self.batch.push(line_number, &text);
        }
        self.send_batch()
    }

    fn send_batch(&mut self) -> Result<(), Error> {
        let outcome = self.importer.send(std::mem::take(&mut self.batch));
        self.imported += outcome.stored;
        self.imported_with_possible_loss += outcome.stored_with_possible_loss;
        self.bar.set_position(self.imported);
        for (line_number, reason) in outcome.failures {
            self.record_failure(line_number, reason);
        }
        outcome.error.map_or(Ok(()), Err)
    }

    /// Records a failed line. Consecutive lines with the same reason are reported as one range.
    fn record_failure(&mut self, line_number: u64, reason: String) {
        self.failed += 1;
        if let Some(range) = &mut self.unprinted_failures
            && range.last + 1 == line_number
            && range.reason == reason
        {
            range.last = line_number;
            return;
        }
        self.print_failures();
        self.unprinted_failures = Some(FailedLines {
            first: line_number,
            last: line_number,
            reason,
        });
    }

    fn print_failures(&mut self) {
        let Some(FailedLines {
            first,
            last,
            reason,
        }) = self.unprinted_failures.take()
        else {
            return;
        };
        let lines = if first == last {
            format!("line {first}")
        } else {
            format!("lines {first}-{last}")
        };
        self.bar
            .suspend(|| print_warning(&format!("menzil: {lines}: {reason}")));
    }
}

fn open(path: &Path) -> Result<Box<dyn BufRead>, Error> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin().lock()));
    }
    let file = File::open(path).map_err(|error| {
        Exit::Data.with_message(format!("cannot read {}: {error}", path.display()))
    })?;
    Ok(Box::new(BufReader::new(file)))
}

/// Reads the next line into `text`. Returns the number of bytes read, or 0 at the end of the input.
fn read_line(
    input: impl BufRead,
    text: &mut Vec<u8>,
    is_interrupted: &AtomicBool,
) -> io::Result<usize> {
    text.clear();
    let bytes = input.take(LINE_BYTES_MAX).read_until(b'\n', text)?;
    if is_interrupted.load(Relaxed) {
        return Err(io::Error::other("interrupted"));
    }
    if bytes as u64 == LINE_BYTES_MAX {
        return Err(io::Error::other("a line must be shorter than 1 GiB"));
    }
    // Concatenated files can have a byte order mark at the start of any line.
    if text.starts_with(BYTE_ORDER_MARK) {
        text.drain(..BYTE_ORDER_MARK.len());
    }
    Ok(bytes)
}
