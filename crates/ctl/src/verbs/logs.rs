//! Commands that print the server's log, and events such as the creation of a queue.

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use regex_lite::Regex;
use serde_json::{Value, json};

use super::lists::{add_field, fetch};
use super::{Context, parse_pattern};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, print_warning, value_text};

const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const EVENTS_PER_POLL: u64 = 10_000;
const QUEUED_EVENTS_MAX: u64 = EVENTS_PER_POLL * 10;
/// The expiry of the temporary event queue, so that it is removed even if the command is killed.
const QUEUE_EXPIRY_MS: u64 = 60_000;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show where the log is written
    LogLocation {
        /// Ignored, since there is one log
        #[arg(long, short, hide = true)]
        all: bool,
    },
    /// Show the last lines of the log
    LogTail {
        /// Number of lines; the server keeps 1,000
        #[arg(long, short = 'N', default_value_t = 50)]
        number: usize,
    },
    /// Print log lines as they are written
    LogTailStream(Period),
    /// Print events as lines of JSON
    ///
    /// Needs the setting `event_virtual_host`.
    ConsumeEventStream {
        #[command(flatten)]
        period: Period,
        /// Regular expression for the type, such as `^queue_`
        #[arg(long, default_value = ".*", value_parser = parse_pattern)]
        pattern: Regex,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Period {
    /// Exit after this time; otherwise run until Ctrl-C
    #[arg(long, short, value_name = "SECONDS")]
    duration: Option<u64>,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let output = &context.output;
        match self {
            Self::LogLocation { .. } => {
                output.print_banner("Log file location");
                let log = fetch_log_metadata(context)?;
                let path = field(&log, "file").as_str().unwrap_or("<stderr>");
                output.print_result(
                    &json!({"result": "ok", "paths": [path]}),
                    &[path.to_owned()],
                );
                Ok(())
            }
            Self::LogTail { number } => {
                output.print_banner(&format!("Last {number} log lines"));
                let mut lines = lines_of(&fetch_log_after(context, 0)?);
                lines.drain(..lines.len().saturating_sub(number));
                output.print_result(&json!(lines), &lines);
                Ok(())
            }
            Self::LogTailStream(period) => follow_log(context, &period),
            Self::ConsumeEventStream { period, pattern } => {
                follow_events(context, &period, &pattern)
            }
        }
    }
}

impl Period {
    /// Prints what `poll_lines` returns until the period ends or standard output is closed.
    fn follow(
        &self,
        context: &Context,
        mut poll_lines: impl FnMut() -> Result<Vec<String>, Error>,
    ) -> Result<(), Error> {
        let began = Instant::now();
        let duration = self.duration.map(Duration::from_secs);
        loop {
            // Check the time first, so that one last poll follows the end of the period.
            let is_over = duration.is_some_and(|duration| began.elapsed() >= duration);
            let print = |line: &String| context.output.print_text_line(line);
            if poll_lines()?.iter().try_for_each(print).is_err() || is_over {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Fetches the log's file name and the number of its last line, without any lines.
fn fetch_log_metadata(context: &Context) -> Result<Value, Error> {
    fetch_log_after(context, u64::MAX)
}

/// Fetches the log lines after line `number`. With 0, it returns all lines that the server keeps.
fn fetch_log_after(context: &Context, number: u64) -> Result<Value, Error> {
    let client = &context.client;
    client.send(client.request("GET", &format!("log?after={number}")), &[])
}

fn lines_of(log: &Value) -> Vec<String> {
    array_items(field(log, "lines"))
        .iter()
        .map(value_text)
        .collect()
}

fn follow_log(context: &Context, period: &Period) -> Result<(), Error> {
    let last_line_number = |log: &Value| field(log, "last").as_u64().unwrap_or(0);
    let mut last_seen = last_line_number(&fetch_log_metadata(context)?);
    context.output.print_banner("Streaming the log");
    period.follow(context, || {
        let log = fetch_log_after(context, last_seen)?;
        let lines = lines_of(&log);
        let missed = last_line_number(&log).saturating_sub(last_seen + lines.len() as u64);
        if missed > 0 {
            print_warning(&format!("menzil: warning: {missed} lines were skipped"));
        }
        last_seen = last_line_number(&log);
        Ok(lines)
    })
}

/// Prints events as they occur. It polls the API's route for events, and falls back to a temporary
/// queue if the server lacks that route.
fn follow_events(context: &Context, period: &Period, pattern: &Regex) -> Result<(), Error> {
    let client = &context.client;
    let vhost = &find_event_vhost(context)?;
    let Some(mut page) = client.get(&["events", vhost]).optional()? else {
        return follow_event_queue(context, period, pattern, vhost);
    };

    let route = encode_path(&["events", vhost]);
    let began = Instant::now();
    let outcome = period.follow(context, || {
        let target = format!("{route}?after={}", value_text(field(&page, "next")));
        page = client.send(client.request("GET", &target), &[])?;
        if field(&page, "has_gap") == true {
            print_warning(
                "menzil: warning: events may have been skipped, because they were read too late, \
                 the server restarted or the leader changed",
            );
        }
        Ok(event_lines(field(&page, "events"), "headers", pattern))
    });
    // A 404 during polling means that the virtual host's leader is now a node that lacks the route.
    // The rest of the period then uses a queue.
    if outcome.optional()?.is_some() {
        return Ok(());
    }

    print_warning(
        "menzil: warning: events may have been skipped, because the leader has no route for them",
    );
    let elapsed_seconds = began.elapsed().as_secs();
    let remaining_period = Period {
        duration: period
            .duration
            .map(|seconds| seconds.saturating_sub(elapsed_seconds)),
    };
    follow_event_queue(context, &remaining_period, pattern, vhost)
}

/// Returns the virtual host in which the server publishes its events.
fn find_event_vhost(context: &Context) -> Result<String, Error> {
    let exchanges = fetch(context, &["exchanges"], &[], &["name", "vhost"])?;
    let exchange = exchanges
        .iter()
        .find(|exchange| field(exchange, "name") == EVENT_EXCHANGE)
        .ok_or_else(|| {
            Exit::Unavailable.with_message("the server publishes no events; set event_virtual_host")
        })?;
    Ok(value_text(field(exchange, "vhost")))
}

/// Formats each event whose type matches `pattern` as JSON. The type is the routing key with
/// underscores for dots, and the other fields are the message's headers.
fn event_lines(events: &Value, headers_field: &str, pattern: &Regex) -> Vec<String> {
    let lines = array_items(events).iter().filter_map(|message| {
        let kind = value_text(field(message, "routing_key")).replace('.', "_");
        let mut event = field(message, headers_field).clone();
        add_field(&mut event, "event", kind.as_str().into());
        pattern.is_match(&kind).then(|| event.to_string())
    });
    lines.collect()
}

/// Prints events from a temporary queue that is bound to the event exchange. This is needed for
/// release 0.3.0, which has no route for events.
fn follow_event_queue(
    context: &Context,
    period: &Period,
    pattern: &Regex,
    vhost: &str,
) -> Result<(), Error> {
    let client = &context.client;
    let random_suffix = RandomState::new().hash_one(0_u8);
    let queue = &format!("ctl.events.{random_suffix:016x}");
    let arguments = json!({
        "x-queue-type": "classic",
        "x-expires": QUEUE_EXPIRY_MS,
        "x-max-length": QUEUED_EVENTS_MAX,
    });
    let definition = json!({"durable": true, "arguments": arguments});
    client.put(&["queues", vhost, queue], &definition)?;
    let binding = ["bindings", vhost, "e", EVENT_EXCHANGE, "q", queue];
    client.post(&binding, &json!({"routing_key": "#"}))?;

    let get_request =
        json!({"count": EVENTS_PER_POLL, "ackmode": "ack_requeue_false", "encoding": "auto"});
    let outcome = period.follow(context, || {
        let messages = client.post(&["queues", vhost, queue, "get"], &get_request)?;
        Ok(event_lines(&messages, "properties.headers", pattern))
    });
    let deleted = client.delete(&["queues", vhost, queue]);
    outcome.and(deleted)
}
