//! `menzil publish`: publishes each line of the input as a message.
//!
//! A *run* is one invocation of the command. The *outcome* of a line is its confirmation or
//! failure. With `--outbox`, lines are stored in a SQLite file until they are confirmed. Lines from
//! `menzil messages export` are *imported*, which restores their metadata.
//!
//! The command succeeds only if every line was confirmed and routed. It prints the numbers of all
//! other lines.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use menzil_client::{Publisher, PublisherOptions};
use menzil_ctl::{AmqpTarget, Importer};
use menzil_parse::duration;

use super::decoder::Decoder;
use super::input::Input;
use super::notices::{self, print_notice};
use super::report::Report;
use super::restore::Restore;
use super::window::Window;
use super::{
    AFTER_HELP, Format, Signals, block_on, broker, format_count, local_import, outbox, queue_name,
    short_string,
};
use crate::Failure;

/// How often the progress bar is drawn and the timeout is checked.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Failed lines are collected so that they can be printed as ranges. They are printed once no line
/// has had an outcome for this long.
const FAILURE_PRINT_DELAY: Duration = Duration::from_secs(1);
/// How long a run waits for the broker's answers after an interrupt, or while the publisher is
/// retrying an import into a full queue.
const CLOSE_GRACE: Duration = Duration::from_secs(2);
/// How long an ending run waits for the response to an import. The server may delay that response
/// while it waits for consumers to make room.
const IMPORT_GRACE: Duration = Duration::from_secs(10);
/// The AMQP reply code with which the broker refuses an import into a full queue (ADR 0044).
const QUEUE_FULL_CODE: u16 = 405;

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Arguments {
    /// Send to this queue, which must exist
    #[arg(long, value_name = "NAME", value_parser = queue_name, conflicts_with_all = ["exchange", "key"])]
    queue: Option<String>,
    /// Exchange [default: amq.default, which routes to
    /// the queue that the key names]
    #[arg(long, value_name = "NAME", value_parser = short_string, verbatim_doc_comment)]
    exchange: Option<String>,
    /// Routing key; text input needs it or --queue
    #[arg(long, value_parser = short_string)]
    key: Option<String>,
    #[arg(long, default_value = "text")]
    #[arg(help = "text (default): a line is a body. json: lines,\n\
                  indented objects or an array of {exchange,\n\
                  routing_key, properties, payload,\n\
                  payload_encoding}; flags override the destination")]
    #[arg(hide_default_value = true, hide_possible_values = true)]
    format: Format,
    /// Leave out messages with an empty body
    #[arg(long)]
    skip_empty: bool,
    /// Keep lines in this SQLite file until they are
    /// confirmed; first send what an earlier run left
    #[arg(long, value_name = "FILE", verbatim_doc_comment)]
    outbox: Option<PathBuf>,
    /// Delete the outbox's returned and refused lines
    /// instead of sending them again
    #[arg(long, requires = "outbox", verbatim_doc_comment)]
    discard_failed: bool,
    /// Give up when lines have waited this long without
    /// any answer, as in 90, 30s or 5m [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout, verbatim_doc_comment)]
    #[arg(default_value = "60s", hide_default_value = true)]
    timeout: Duration,
    /// Lines of more bytes fail [default: 33554432, and
    /// 1 GiB in an export]
    #[arg(long, value_name = "N", verbatim_doc_comment)]
    line_bytes_max: Option<u64>,
    /// Input file; standard input if omitted or -
    file: Option<PathBuf>,
    #[command(flatten)]
    server: AmqpTarget,
}

/// The last database error of the outbox.
pub(super) struct OutboxError {
    /// The number of messages that had been confirmed when the error occurred.
    pub(super) confirmed_before: u64,
    pub(super) text: String,
}

/// The state of one run, with or without an outbox.
pub(super) struct PublishRun {
    pub(super) publisher: Publisher,
    pub(super) report: RefCell<Report>,
    pub(super) has_input_ended: Cell<bool>,
    pub(super) outbox_error: RefCell<Option<OutboxError>>,
    urls: Vec<String>,
    queue: Option<String>,
    has_outbox: bool,
    timeout: Duration,
}

/// Why a run ends before its work is done.
pub(super) enum StopReason {
    Interrupted,
    Failed(String),
}

fn check_arguments(arguments: &Arguments) -> Result<(), Failure> {
    let key = arguments.queue.as_ref().or(arguments.key.as_ref());
    if arguments.format == Format::Text && key.is_none() {
        return Err(Failure::usage(
            "text needs a destination: pass --queue, or --key with an optional --exchange",
        ));
    }
    if arguments
        .file
        .as_ref()
        .is_some_and(|path| path.to_string_lossy().contains("://"))
    {
        return Err(Failure::usage(
            "the input must be a file: pass a URL with --url",
        ));
    }
    Ok(())
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    check_arguments(arguments)?;

    let importer = match &arguments.queue {
        Some(queue) if arguments.format == Format::Json && arguments.outbox.is_none() => {
            arguments.server.local_importer(queue, arguments.timeout)
        }
        _ => None,
    };
    let urls = match arguments.server.urls(broker::Probe::open) {
        Ok(urls) => urls,
        Err(error) if error.is_unanswered => return Err(broker::selection_failure(error)),
        Err(error) => {
            // AMQP cannot be used, for example because the login was refused. Exported lines can
            // still be imported through the control socket, which needs no AMQP URL.
            let Some(importer) = importer else {
                return Err(broker::selection_failure(error));
            };
            let input = open_input(arguments, &[], Some(&importer))?;
            return block_on(local_import::run(input, importer, error.to_string()));
        }
    };

    let broker = broker::options_from_urls(&urls, "menzil publish")?;
    let input = open_input(arguments, &urls, importer.as_ref())?;
    block_on(async {
        let signals = Signals::new()?;
        let mut options = PublisherOptions::default();
        // Messages do not expire one by one: `PublishRun::wait_for_stop` ends the run as a whole.
        options.timeout = Duration::MAX;
        let run = PublishRun {
            publisher: Publisher::start(broker, options),
            report: RefCell::new(Report::new(&input)),
            has_input_ended: Cell::new(false),
            outbox_error: RefCell::default(),
            urls,
            queue: arguments.queue.clone(),
            has_outbox: arguments.outbox.is_some(),
            timeout: arguments.timeout,
        };
        let bar = run.report.borrow().bar.clone();
        tokio::spawn(notices::report(run.publisher.events(), bar));
        match &arguments.outbox {
            Some(path) => {
                outbox::publish(&run, input, path, arguments.discard_failed, signals).await
            }
            None => publish_without_outbox(&run, input, importer, signals).await,
        }
    })
}

/// Starts reading the input. With an `importer`, exported lines are prepared for the local server's
/// control socket instead of AMQP.
fn open_input(
    arguments: &Arguments,
    urls: &[String],
    importer: Option<&Importer>,
) -> Result<Input, Failure> {
    let uses_control_socket = importer.is_some();
    let key = arguments.queue.as_ref().or(arguments.key.as_ref());
    let uses_default_exchange =
        arguments.queue.is_some() || arguments.exchange.as_deref() == Some("amq.default");
    let exchange = if uses_default_exchange {
        Some("")
    } else {
        arguments.exchange.as_deref()
    };
    let decoder = Decoder {
        format: arguments.format,
        exchange: exchange.map(Into::into),
        key: key.map(Into::into),
        skips_empty: arguments.skip_empty,
        line_bytes_max: arguments.line_bytes_max,
        restore: arguments
            .queue
            .as_ref()
            .map(|queue| Restore::new(queue, urls, uses_control_socket)),
    };
    Input::open(arguments.file.as_deref(), decoder)
}

async fn publish_without_outbox(
    run: &PublishRun,
    input: Input,
    importer: Option<Importer>,
    mut signals: Signals,
) -> Result<(), Failure> {
    let mut window = Window::new(run, importer);
    let result = tokio::select! {
        biased;
        stop = run.wait_for_stop(&mut signals) => Err(stop),
        result = window.send_all(input) => result.map_err(StopReason::Failed),
    };
    // If an import is still running, stop it and print which of its lines remain.
    if let Ok(Err(remaining)) = tokio::time::timeout(IMPORT_GRACE, window.interrupt_import()).await
    {
        print_notice(&remaining);
    }
    run.close(&result).await;
    window.drain().await;
    run.finish(result)
}

impl PublishRun {
    /// Draws the progress, and returns when the run must stop.
    pub(super) async fn wait_for_stop(&self, signals: &mut Signals) -> StopReason {
        tokio::select! {
            () = signals.next() => StopReason::Interrupted,
            error = self.publisher.stopped() => StopReason::Failed(error.text),
            text = self.wait_for_timeout() => StopReason::Failed(text),
        }
    }

    /// Redraws the progress until lines have waited for `--timeout` without any outcome, and then
    /// returns the error message.
    async fn wait_for_timeout(&self) -> String {
        let mut previous_outcome_count = 0;
        let mut was_waiting = false;
        let mut last_outcome_at = Instant::now();
        let mut waiting_since = Instant::now();
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            let now = Instant::now();
            let counts = self.publisher.counts();
            let mut report = self.report.borrow_mut();
            report.draw_progress();

            // An outbox resends a rejected message, so a rejection does not count as progress.
            let resent_count = if self.has_outbox { counts.rejected } else { 0 };
            let outcome_count = counts.confirmed + counts.failed() - resent_count;
            if previous_outcome_count != outcome_count {
                previous_outcome_count = outcome_count;
                last_outcome_at = now;
                waiting_since = now;
            } else if now - last_outcome_at >= FAILURE_PRINT_DELAY {
                report.print_failures();
            }

            // After the input has ended, the run may still wait for its first connection.
            let unanswered_count = counts.waiting + counts.pending + counts.unknown;
            let is_waiting = unanswered_count > 0 || self.has_input_ended.get();
            // Time without unanswered lines does not count towards the timeout.
            if !was_waiting || !is_waiting {
                waiting_since = now;
            }
            was_waiting = is_waiting;

            // The timeout does not apply while input is still being stored in an outbox.
            let is_storing = self.has_outbox && !self.has_input_ended.get();
            if now - waiting_since >= self.timeout && !is_storing {
                return self.timeout_reason();
            }
        }
    }

    fn timeout_reason(&self) -> String {
        let snapshot = self.publisher.snapshot();
        // An error of the outbox is outdated if any message has been confirmed since.
        let outbox_error = self
            .outbox_error
            .take()
            .filter(|error| error.confirmed_before == snapshot.counts.confirmed);
        let error = snapshot.error.map(|error| error.text);
        let cause = match (
            snapshot.blocked,
            outbox_error.map(|error| error.text).or(error),
        ) {
            (Some(reason), _) => format!("the broker blocks publishers: {reason}"),
            (None, Some(error)) => error,
            (None, None) if snapshot.counts.nacks > 0 => {
                "the broker rejects messages; a queue may be full".to_owned()
            }
            (None, None) => "the broker does not answer".to_owned(),
        };
        let timeout = humantime::format_duration(self.timeout);
        format!("no progress for {timeout} (--timeout): {cause}")
    }

    /// Checks the login and the queue if the broker has answered no message. Without this check, an
    /// empty input would succeed despite a wrong password or queue name.
    pub(super) async fn check_destination(&self) -> Result<(), String> {
        let counts = self.publisher.counts();
        if counts.confirmed + counts.returned + counts.rejected > 0 {
            return Ok(());
        }
        self.publisher
            .connected()
            .await
            .map_err(|error| error.text)?;
        match &self.queue {
            Some(queue) => broker::require_queue(&self.urls, queue).await,
            None => Ok(()),
        }
    }

    /// Closes the publisher, which fails all messages that have no outcome yet. After an interrupt
    /// or during a retry, it first waits briefly for the broker's answers.
    pub(super) async fn close(&self, result: &Result<(), StopReason>) {
        let snapshot = self.publisher.snapshot();
        let is_retrying =
            snapshot.error.and_then(|error| error.reply_code) == Some(QUEUE_FULL_CODE);
        let is_interrupted = matches!(result, Err(StopReason::Interrupted));
        let expects_answers = snapshot.is_connected && (is_interrupted || is_retrying);
        let grace = if expects_answers {
            CLOSE_GRACE
        } else {
            Duration::ZERO
        };
        let _ = self.publisher.close(grace).await;
    }

    /// Prints the remaining failures and the summary.
    pub(super) fn finish(&self, result: Result<(), StopReason>) -> Result<(), Failure> {
        let mut report = self.report.borrow_mut();
        report.bar.finish_and_clear();
        report.print_failures();
        let noun = report.input_stats.item_noun();
        if let Some(number) = report.next_line {
            print_notice(&format!("{noun} {number} and later: not read"));
        }
        if let Some(text) = report.input_stats.describe_empty() {
            print_notice(&text);
        }
        report.advice.iter().for_each(|text| print_notice(text));

        let mut summary = format!("{} confirmed", format_count(report.confirmed, noun));
        if report.failed > 0 {
            summary = format!("{summary}, {} failed", report.failed);
        }
        match result {
            Ok(()) if report.failed == 0 => {
                print_notice(&summary);
                Ok(())
            }
            Ok(()) => Err(Failure::new(summary)),
            Err(StopReason::Interrupted) => {
                Err(Failure::interrupted(format!("{summary}; interrupted")))
            }
            Err(StopReason::Failed(reason)) => Err(Failure::new(format!("{summary}; {reason}"))),
        }
    }
}

fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    match duration::parse(text, duration::Options::SECONDS) {
        Ok(Duration::ZERO) | Err(_) => Err("expected a time above zero, such as 90, 30s or 5m"),
        Ok(timeout) => Ok(timeout),
    }
}
