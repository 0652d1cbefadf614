//! `menzil trace`: starts and stops message traces, and shows their results.
//!
//! A *trace* records what happens to the messages of an exchange, queue or topic filter. The
//! *story* of a message is the list of steps that were recorded for it.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::client::{Client, Target, encode_path};
use crate::error::{Error, Exit};
use crate::output::{
    array_items, escape_for_terminal, field, format_indented_table, print, print_json_lines,
    print_line, print_warning, value_text,
};

/// The arguments of `menzil trace`.
#[derive(Debug, Args)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Trace {
    #[command(subcommand)]
    action: Action,
    /// Virtual host
    #[arg(long, global = true, value_name = "NAME", default_value = "/")]
    vhost: String,
    #[command(flatten)]
    server: Target,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Record what happens to new messages, for a limited time
    Start {
        #[command(flatten)]
        selector: Selector,
        /// How long the trace runs
        #[arg(long, value_name = "N", default_value_t = 600)]
        seconds: u64,
    },
    /// List the running and recently ended traces
    List {
        /// Print one line of JSON per trace
        #[arg(long)]
        json: bool,
    },
    /// Stop a trace; its stories are kept for an hour
    Stop {
        #[command(flatten)]
        selector: Selector,
    },
    /// Show the stories of traced messages
    ///
    /// Without TEXT, it shows the latest ones. The exit code is 1 if none is found.
    Show {
        /// Message ID, correlation ID, traceparent, trace ID or header value
        #[arg(value_name = "TEXT")]
        search: Option<String>,
        /// Maximum number of messages
        #[arg(long, value_name = "N", default_value_t = 10,
              value_parser = clap::value_parser!(u64).range(1..=200))]
        limit: u64,
        /// Print one line of JSON per message
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Selector {
    /// Messages that are published to this exchange
    #[arg(long, value_name = "NAME")]
    exchange: Option<String>,
    /// Messages that are routed to this queue or stream
    #[arg(long, value_name = "NAME")]
    queue: Option<String>,
    /// Messages that match this MQTT topic filter
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
}

impl Selector {
    fn kind_and_name(self) -> (&'static str, String) {
        match (self.exchange, self.queue) {
            // The API calls the default exchange `amq.default`, because its name is empty.
            (Some(name), _) if name.is_empty() => ("exchange", "amq.default".to_owned()),
            (Some(name), _) => ("exchange", name),
            (None, Some(name)) => ("queue", name),
            (None, None) => ("topic", self.topic.unwrap_or_default()),
        }
    }
}

impl Trace {
    /// Runs the command and prints its result.
    pub fn run(self) -> Result<(), Error> {
        let client = self.server.named_or_local()?;
        let names = ["message-traces", &self.vhost];
        let route = encode_path(&names);
        match self.action {
            Action::Start { selector, seconds } => {
                let (kind, name) = selector.kind_and_name();
                client.post(
                    &names,
                    &json!({"kind": kind, "name": name, "seconds": seconds}),
                )?;
                print_line(&format!("tracing {kind} {name:?} for {seconds} s"));
            }
            Action::Stop { selector } => {
                let (kind, name) = selector.kind_and_name();
                let route = format!("{route}?kind={kind}&name={}", encode_path(&[&name]));
                client.send(client.request("DELETE", &route), &[])?;
                print_line(&format!("stopped tracing {kind} {name:?}"));
            }
            Action::List { json } => {
                // A limit of 0 returns the traces without any stories.
                let report = fetch_report(&client, &format!("{route}?limit=0"))?;
                print_traces(array_items(field(&report, "traces")), json);
            }
            Action::Show {
                search,
                limit,
                json,
            } => {
                let search = encode_path(&[&search.unwrap_or_default()]);
                print_stories(
                    &fetch_report(&client, &format!("{route}?limit={limit}&search={search}"))?,
                    json,
                )?;
            }
        }
        Ok(())
    }
}

/// Fetches the traces and stories of the virtual host, and prints the server's warnings. The result
/// is null if the virtual host has no traces.
fn fetch_report(client: &Client, route: &str) -> Result<Value, Error> {
    let response = client.send(client.request("GET", route), &[])?;
    let report = array_items(field(&response, "vhosts"))
        .first()
        .cloned()
        .unwrap_or_default();
    for sentence in array_items(field(&report, "warnings")) {
        print_warning(&value_text(sentence));
    }
    Ok(report)
}

fn print_traces(traces: &[Value], json: bool) {
    if json {
        return print_json_lines(traces);
    }
    if traces.is_empty() {
        return print_line("no traces; start one with `menzil trace start`");
    }
    let titles = ["kind", "name", "state", "end (UTC)", "traced", "skipped"];
    let mut rows = vec![titles.map(str::to_owned).to_vec()];
    for trace in traces {
        let cell = |name| value_text(field(trace, name));
        let state = if field(trace, "running") == true {
            "running"
        } else {
            "ended"
        };
        // Show the ISO 8601 time with a space after the date, and without fractional seconds.
        let end = cell("ends_at").replace('T', " ");
        let end = end.split('.').next().unwrap_or_default().to_owned();
        rows.push(vec![
            cell("kind"),
            cell("name"),
            state.to_owned(),
            end,
            cell("traced"),
            cell("skipped"),
        ]);
    }
    let left_aligned_columns = [0, 1, 2, 3];
    print(&format_indented_table(&rows, &left_aligned_columns));
}

fn print_stories(report: &Value, json: bool) -> Result<(), Error> {
    let messages = array_items(field(report, "messages"));
    if report.is_null() {
        return Err(Exit::Data.with_message("no traces; start one with `menzil trace start`"));
    }
    if messages.is_empty() {
        return Err(Exit::Data.with_message(format!(
            "no traced message found; the records begin at {}",
            value_text(field(report, "records_since"))
        )));
    }
    if json {
        print_json_lines(messages);
    } else {
        let stories: Vec<_> = messages.iter().rev().map(format_story).collect();
        print(&stories.join("\n"));
    }
    if !field(report, "next").is_null() {
        print_warning("Older messages match too: raise --limit, or narrow the search.");
    }
    Ok(())
}

fn format_story(message: &Value) -> String {
    let mut lines = vec![format!("Story {}", value_text(field(message, "id")))];
    for name in ["message_id", "correlation_id", "headers", "body_bytes"] {
        let value = value_text(field(message, name));
        if !value.is_empty() && value != "{}" {
            lines.push(format!("  {name}: {value}"));
        }
    }
    for step in array_items(field(message, "steps")) {
        let [time, sentence] = ["at", "text"].map(|name| value_text(field(step, name)));
        lines.push(format!("  {time}  {sentence}"));
    }
    if field(message, "waiting") == true {
        lines.push("  It is still queued or unacknowledged.".to_owned());
    }
    let gaps = array_items(field(message, "incomplete")).iter();
    lines.extend(gaps.map(|gap| format!("  Incomplete: {}", value_text(gap))));
    lines
        .iter()
        .map(|line| escape_for_terminal(line) + "\n")
        .collect()
}
