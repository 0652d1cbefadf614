//! `menzil documents delete-readings`, `delete-series` and `rebuild-series`.
//!
//! A command first asks the server what it would affect. After the confirmation, it sends the bounds
//! of that answer with the request, so that it affects nothing that has arrived since.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::request::{CollectionClient, Json, parse_json_object, read_all, unexpected_response};
use crate::client::encode_path;
use crate::error::{Error, Exit};
use crate::output::{escape_for_terminal, field, print_line, print_warning};
use crate::prompt::confirm;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a command retries while the server cannot report on its correction.
const RETRY_TIME_MAX: Duration = Duration::from_mins(1);

/// The options of all three commands.
#[derive(Debug, Args)]
pub(super) struct Correction {
    /// Collection name
    collection: String,
    /// Only count what would be affected
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Conditions {
    /// MQTT topic filter, such as 'cold/+/van-7'
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
    /// Start time: ISO 8601 (UTC unless it has an offset or a zone), milliseconds, or now-24h
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// End time, which is not included
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct DeleteReadings {
    #[command(flatten)]
    correction: Correction,
    /// MongoDB filter, such as '{"celsius": 327.67}'
    #[arg(value_parser = parse_json_object)]
    filter: Option<Json>,
    #[command(flatten)]
    conditions: Conditions,
}

#[derive(Debug, Args)]
pub(super) struct DeleteSeries {
    #[command(flatten)]
    correction: Correction,
    /// Only the series of this field
    #[arg(long, value_name = "FIELD")]
    field: Option<String>,
    #[command(flatten)]
    conditions: Conditions,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    DeleteReadings,
    DeleteSeries,
    Rebuild,
}

impl DeleteReadings {
    pub(super) fn run(&self, server: &CollectionClient) -> Result<(), Error> {
        let Conditions { topic, from, to } = &self.conditions;
        let body = json!({"topic": topic, "from": from, "to": to});
        self.correction
            .run(server, Kind::DeleteReadings, body, self.filter.as_ref())
    }
}

impl DeleteSeries {
    pub(super) fn run(&self, server: &CollectionClient) -> Result<(), Error> {
        let Conditions { topic, from, to } = &self.conditions;
        let body = json!({"topic": topic, "field": self.field, "from": from, "to": to});
        self.correction.run(server, Kind::DeleteSeries, body, None)
    }
}

impl Correction {
    pub(super) fn rebuild(&self, server: &CollectionClient) -> Result<(), Error> {
        self.run(server, Kind::Rebuild, json!({}), None)
    }

    fn run(
        &self,
        server: &CollectionClient,
        kind: Kind,
        mut body: Value,
        filter: Option<&Json>,
    ) -> Result<(), Error> {
        let [would, question, done] = match kind {
            Kind::DeleteReadings | Kind::DeleteSeries => ["Would delete", "Delete", "Deleted"],
            Kind::Rebuild => ["Would rebuild", "Rebuild", "Rebuilt"],
        };
        if self.dry_run || !self.yes {
            set(&mut body, "dry_run", true.into());
            let preview = self.send(server, kind, &body, filter)?;
            let subject = self.describe(kind, &preview);
            let is_empty = count(&preview, "documents") + count(&preview, "series") == 0;
            if self.dry_run || is_empty {
                self.print(&preview, if self.dry_run { would } else { done }, &subject);
                return Ok(());
            }
            confirm(&format!("{question} {subject}?"), false)?;
            if kind != Kind::Rebuild {
                for key in ["last_id", "from", "to", "basis"] {
                    set(&mut body, key, field(&preview, key).clone());
                }
            }
        }

        set(&mut body, "dry_run", false.into());
        let mut report = self.send(server, kind, &body, filter)?;
        if field(&report, "state") != "done" {
            let last = self.wait_until_done(server, field(&report, "id"))?;
            for key in ["state", "kept_rollups"] {
                set(&mut report, key, field(&last, key).clone());
            }
        }
        self.print(&report, done, &self.describe(kind, &report));
        report_kept_rollups(kind, count(&report, "kept_rollups"))
    }

    fn send(
        &self,
        server: &CollectionClient,
        kind: Kind,
        body: &Value,
        filter: Option<&Json>,
    ) -> Result<Value, Error> {
        let (resource, operation) = match kind {
            Kind::DeleteReadings => ("collections", "delete"),
            Kind::DeleteSeries => ("series", "delete"),
            Kind::Rebuild => ("series", "rebuild"),
        };
        let mut text = body.to_string();
        if let Some(filter) = filter {
            // Parsing the filter would round large numbers.
            text.insert_str(1, &format!(r#""filter":{filter},"#));
        }
        let route = encode_path(&[resource, &server.vhost, &self.collection, operation]);
        let response = server
            .client
            .send_streaming(server.client.request("POST", &route), text.as_bytes())
            .map_err(|error| server.explain_missing(error, "corrections"))?;
        serde_json::from_str(&read_all(response)?).map_err(|_| unexpected_response())
    }

    fn wait_until_done(&self, server: &CollectionClient, id: &Value) -> Result<Value, Error> {
        print_warning(
            "menzil: note: the correction is running, and continues without this command; \
             if it waits for disk space, `menzil doctor` says so",
        );
        let mut answered_at = Instant::now();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            match server
                .client
                .get(&["collections", &server.vhost, &self.collection, "correction"])
            {
                Ok(last) if field(&last, "id") != id => {
                    return Err(Exit::Unavailable.with_message(
                        "the outcome is unknown, because the leader has changed or another \
                         correction has begun; run the command again",
                    ));
                }
                Ok(last) if field(&last, "state") == "done" => return Ok(last),
                Ok(_) => answered_at = Instant::now(),
                Err(error) if answered_at.elapsed() >= RETRY_TIME_MAX => return Err(error),
                Err(_) => {}
            }
        }
    }

    fn describe(&self, kind: Kind, report: &Value) -> String {
        let name = escape_for_terminal(&self.collection);
        let documents = with_unit(count(report, "documents"), "document");
        let series = count(report, "series");
        match (kind, describe_times(report)) {
            (Kind::DeleteReadings, None) => format!("{documents} of collection '{name}'"),
            (Kind::DeleteReadings, Some(times)) => {
                format!("{documents} of collection '{name}' with times {times}")
            }
            (Kind::DeleteSeries, Some(times)) => {
                format!("the times {times} in {series} series of collection '{name}'")
            }
            (Kind::DeleteSeries, None) => format!("{series} series of collection '{name}'"),
            (Kind::Rebuild, _) => format!("the series of collection '{name}' from {documents}"),
        }
    }

    fn print(&self, report: &Value, verb: &str, subject: &str) {
        if self.json {
            print_line(&report.to_string());
        } else {
            print_line(&format!("{verb} {subject}."));
        }
    }
}

fn describe_times(report: &Value) -> Option<String> {
    let time = |key| field(report, key).as_str().map(escape_for_terminal);
    match (time("from"), time("to")) {
        (Some(from), Some(to)) => Some(format!("from {from} until {to}")),
        (Some(from), None) => Some(format!("since {from}")),
        (None, Some(to)) => Some(format!("before {to}")),
        (None, None) => None,
    }
}

/// A deletion fails if selected readings remain in rollups. A rebuild keeps such rollups by design.
fn report_kept_rollups(kind: Kind, kept: u64) -> Result<(), Error> {
    if kept == 0 {
        return Ok(());
    }
    let rollups = with_unit(kept, "rollup");
    match kind {
        Kind::DeleteReadings => Err(Exit::Data.with_message(format!(
            "deleted readings remain in {rollups}, because retention has deleted other documents \
             of the same period; `menzil documents delete-series` with --from and --to deletes all \
             readings of a period"
        ))),
        Kind::DeleteSeries => Err(Exit::Data.with_message(format!(
            "selected readings remain in {rollups}, together with readings that arrived later or \
             are outside the selected times; to delete those too, repeat the command with --yes, \
             and with whole hours or days"
        ))),
        Kind::Rebuild => {
            print_warning(&format!(
                "menzil: note: {rollups} kept the old values, because the documents cover only a \
                 part of the period"
            ));
            Ok(())
        }
    }
}

fn set(object: &mut Value, key: &str, value: Value) {
    if let Some(object) = object.as_object_mut() {
        object.insert(key.to_owned(), value);
    }
}

fn count(report: &Value, key: &str) -> u64 {
    field(report, key).as_u64().unwrap_or(0)
}

fn with_unit(count: u64, unit: &str) -> String {
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}
