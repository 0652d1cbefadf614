//! `menzil messages list`: shows the messages of a queue, a delayed exchange or an MQTT session.

use clap::{ArgGroup, Args};
use serde_json::Value;

use super::conditions::Conditions;
use super::{format_message_count, u64_field};
use crate::client::{Client, encode_path};
use crate::commands::documents::show::terminal_safe_json;
use crate::error::Error;
use crate::output::{
    array_items, escape_for_terminal, field, format_indented_table, print, print_line,
    print_warning, value_text,
};

/// The characters of a payload that the table shows.
const PAYLOAD_CHARACTERS: usize = 40;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true))]
#[command(override_usage = "menzil messages list [OPTIONS] <QUEUE|--delayed|--session>")]
pub(super) struct Arguments {
    /// Queue that holds the messages
    #[arg(group = "source")]
    queue: Option<String>,
    /// Show the messages that this exchange delays
    #[arg(long, value_name = "EXCHANGE", group = "source")]
    delayed: Option<String>,
    /// Show the messages that wait for an MQTT client
    #[arg(long, value_name = "CLIENT_ID", group = "source")]
    session: Option<String>,
    #[command(flatten)]
    conditions: Conditions,
    /// ready (default), unacknowledged or retrying
    #[arg(long, value_name = "STATE", conflicts_with_all = ["delayed", "session"])]
    state: Option<String>,
    /// Maximum number of messages
    #[arg(long, value_name = "N", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Start after this message ID
    #[arg(long, value_name = "ID", default_value_t = 0)]
    after: u64,
    /// Print one line of JSON per message, in full
    #[arg(long)]
    json: bool,
}

impl Arguments {
    /// Requests pages until `--count` messages are found or no page follows, and prints them.
    pub(super) fn run(&self, client: &Client, vhost: &str) -> Result<(), Error> {
        let route = self.route(vhost);
        let mut rows = vec![self.titles()];
        let mut next = Some(self.after.to_string());
        let mut found_count = 0;
        // The server withholds messages on topics that the user may not read, and counts them.
        let mut withheld = 0;
        while found_count < self.count
            && let Some(after) = &next
        {
            let target = format!("{route}&count={}&after={after}", self.count - found_count);
            let page = client.send(client.request("GET", &target), &[])?;
            for message in array_items(field(&page, "messages")) {
                found_count += 1;
                if self.json {
                    print_line(&terminal_safe_json(&message.to_string()));
                } else {
                    rows.push(self.row(message));
                }
            }
            withheld += u64_field(&page, "withheld");
            next = field(&page, "next").as_str().map(str::to_owned);
        }

        if !self.json {
            if found_count > 0 {
                let left_aligned_columns = [1, 2, 4];
                print(&format_indented_table(&rows, &left_aligned_columns));
            }
            let more = next.map(|id| format!("; for more: --after {id}"));
            print_line(&format!(
                "{}{}",
                format_message_count(found_count),
                more.unwrap_or_default()
            ));
        }
        if withheld > 0 {
            let count = format_message_count(withheld);
            print_warning(&format!(
                "Not shown: {count} on topics that you may not read"
            ));
        }
        Ok(())
    }

    fn route(&self, vhost: &str) -> String {
        let queue = self.queue.as_deref().unwrap_or_default();
        let route = match (&self.delayed, &self.session) {
            (Some(exchange), _) => encode_path(&["delays", vhost, exchange, "messages"]),
            (_, Some(client_id)) => {
                encode_path(&["mqtt", "sessions", vhost, client_id, "messages"])
            }
            (None, None) => encode_path(&["queues", vhost, queue, "scan"]),
        };
        let state = encode_path(self.state.as_deref().as_slice());
        // JSON output needs whole payloads, so it sets no limit. The table's limit is generous,
        // because a cut inside a UTF-8 character would make a text payload look binary.
        let truncate = if self.json { "" } else { "65536" };
        let conditions = self.conditions.to_query_string();
        format!("{route}?state={state}&truncate={truncate}{conditions}")
    }

    /// The titles and fields of the two columns that depend on the source.
    fn source_columns(&self) -> [(&'static str, &'static str); 2] {
        let key = ("routing key", "routing_key");
        match (&self.delayed, &self.session) {
            (Some(_), _) => [("due (UTC)", "due_at"), key],
            (_, Some(_)) => [("qos", "qos"), ("topic", "topic")],
            (None, None) => [("arrived (UTC)", "arrived_at"), key],
        }
    }

    fn titles(&self) -> Vec<String> {
        let [(first, _), (second, _)] = self.source_columns();
        Vec::from(["id", first, second, "bytes", "payload"].map(str::to_owned))
    }

    fn row(&self, message: &Value) -> Vec<String> {
        let [(_, first), (_, second)] = self.source_columns();
        ["id", first, second, "payload_bytes"]
            .map(|name| value_text(field(message, name)))
            .into_iter()
            .chain([payload_preview(message)])
            .map(|cell| escape_for_terminal(&cell))
            .collect()
    }
}

fn payload_preview(message: &Value) -> String {
    if field(message, "payload_encoding") != "string" {
        return "(binary)".to_owned();
    }
    let payload = field(message, "payload").as_str().unwrap_or_default();
    let start: String = payload.chars().take(PAYLOAD_CHARACTERS).collect();
    let ellipsis = if start.len() < payload.len() {
        "…"
    } else {
        ""
    };
    format!("{start}{ellipsis}")
}
