//! `menzil messages export`: writes messages as JSON lines to a file or to standard output.
//!
//! The queue stays in use, so messages can leave it during the export. The command detects that in
//! two ways: the header `menzil-expected` announces the number of messages, and a final line of the
//! response reports the messages that left before the filter examined them. If the leader changes,
//! the final line has a position instead, from which another request continues.

use std::io::{self, BufRead as _, BufReader, BufWriter, IsTerminal as _, Read, Write};
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use indicatif::ProgressBar;
use serde_json::Value;

use super::conditions::Conditions;
use super::transfer::{RETRY_DELAY, RETRY_TIMEOUT};
use super::{format_message_count, progress_bar, u64_field, unacknowledged_note};
use crate::client::{Client, encode_path};
use crate::commands::documents::show::terminal_safe_json;
use crate::error::{Error, Exit};
use crate::output::print_warning;
use crate::output_file::{DEFAULT_MODE, is_descriptor, write_file};
use crate::prompt::confirm;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Queue or stream that holds the messages
    queue: String,
    #[command(flatten)]
    conditions: Conditions,
    /// At most this many messages [default: all]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Write to this file instead of standard output
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Overwrite an existing file without asking
    #[arg(long, short)]
    yes: bool,
}

impl Arguments {
    pub(super) fn run(&self, client: &Client, vhost: &str) -> Result<(), Error> {
        self.confirm_overwrite()?;

        let count_max = self.count.unwrap_or(u64::MAX);
        let conditions = self.conditions.to_query_string();
        let url = self.request_path(vhost, &conditions, 0);
        let (headers, body) = client.get_with_headers(&url)?;
        let header = |name: &str| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        // With a filter, the number of ready messages does not predict the size of the export.
        let total = if conditions.is_empty() {
            header("menzil-ready")
        } else {
            None
        };

        let is_terminal = self.output.is_none() && io::stdout().is_terminal();
        let bar = if is_terminal {
            ProgressBar::hidden()
        } else {
            progress_bar(total.map(|total| total.min(count_max)))
        };
        let write_all = |output: &mut dyn Write| {
            let mut report = write_lines(body, &mut *output, is_terminal, &bar)?;
            while let Some(next) = report.get("next").and_then(Value::as_str) {
                let path = self.request_path(vhost, &conditions, bar.position());
                let body = request_rest(client, &format!("{path}&after={next}"))?;
                report = write_lines(body, &mut *output, is_terminal, &bar)?;
            }
            Ok(report)
        };
        let written = match &self.output {
            Some(name) => write_file(name, DEFAULT_MODE, |mut file| write_all(&mut file))
                .map_err(|error| io::Error::other(format!("{}: {error}", name.display()))),
            None => write_all(&mut io::stdout().lock()),
        };
        // The progress bar counts the written messages even when it is hidden.
        let missing = header("menzil-expected")
            .unwrap_or(0)
            .saturating_sub(bar.position());
        let count = format_message_count(bar.position());
        bar.finish_and_clear();

        let report = match written {
            Ok(report) => report,
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe && self.output.is_none() => {
                return Ok(());
            }
            Err(error) => {
                let text = format!(
                    "the export is incomplete after {count}: {error}; check the output file and the server's log"
                );
                return Err(Exit::Unavailable.with_message(text));
            }
        };

        print_warning(&format!("{count} exported"));
        if let Some(note) = header("menzil-unacknowledged").and_then(unacknowledged_note) {
            print_warning(&note);
        }
        check_none_missing(missing)?;
        report_unexamined(&report)
    }

    fn confirm_overwrite(&self) -> Result<(), Error> {
        // A path such as `/dev/stdout` names an open file descriptor, and needs no confirmation.
        if let Some(file) = self
            .output
            .as_deref()
            .filter(|file| file.is_file() && !is_descriptor(file))
        {
            confirm(&format!("Overwrite {}?", file.display()), self.yes)?;
        }

        Ok(())
    }

    fn request_path(&self, vhost: &str, conditions: &str, exported_count: u64) -> String {
        let route = encode_path(&["queues", vhost, &self.queue, "export"]);
        let limit = self
            .count
            .map(|count| format!("&count={}", count.saturating_sub(exported_count)));
        format!(
            "{route}?report_missing=true&resumable=true{}{conditions}",
            limit.unwrap_or_default()
        )
    }
}

/// Requests the rest of an export, and retries while the virtual host has no leader.
fn request_rest(client: &Client, path: &str) -> io::Result<impl Read + use<>> {
    let started_at = Instant::now();
    loop {
        match client.get_with_headers(path) {
            Ok((_, body)) => return Ok(body),
            Err(error) if error.is_temporary() && started_at.elapsed() < RETRY_TIMEOUT => {
                std::thread::sleep(RETRY_DELAY);
            }
            Err(error) => return Err(io::Error::other(error.to_string())),
        }
    }
}

/// Fails if any of the messages that the server announced are missing from the export.
fn check_none_missing(missing: u64) -> Result<(), Error> {
    if missing > 0 {
        return Err(Exit::Data.with_message(format!(
            "Not included: {} that expired or left the queue during the export",
            format_message_count(missing)
        )));
    }
    Ok(())
}

/// Reports the messages that left the queue before they were examined. Messages that consumers took
/// do not fail the export, because they might not have matched the filter. Messages that the broker
/// destroyed do fail it.
fn report_unexamined(report: &Value) -> Result<(), Error> {
    let missing = u64_field(report, "missing");
    let note = format!(
        "Not examined: {} that expired or left the queue during the export",
        format_message_count(missing)
    );
    let destroyed = u64_field(report, "destroyed");
    if destroyed > 0 {
        return Err(Exit::Data.with_message(format!(
            "{note}; a purge, a deletion, a TTL or a limit removed up to {destroyed} of them"
        )));
    }
    if missing > 0 {
        print_warning(&note);
    }
    Ok(())
}

/// Copies the messages to `output`. Returns the server's final report or position, or null. If
/// `is_terminal` is true, characters that could control a terminal are escaped.
fn write_lines(
    body: impl Read,
    output: impl Write,
    is_terminal: bool,
    bar: &ProgressBar,
) -> io::Result<Value> {
    let mut output = BufWriter::new(output);
    let mut report = Value::Null;
    for line in BufReader::with_capacity(1 << 16, body).lines() {
        let line = line?;
        if line.starts_with(r#"{"missing":"#) || line.starts_with(r#"{"next":"#) {
            report = serde_json::from_str(&line)?;
            continue;
        }
        let line = if is_terminal {
            terminal_safe_json(&line)
        } else {
            line
        };
        writeln!(output, "{line}")?;
        bar.inc(1);
    }
    output.flush()?;
    Ok(report)
}
