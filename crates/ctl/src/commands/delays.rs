//! `menzil delays`: lists and cancels delayed messages.

use std::fmt::Write as _;

use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, encode_path};
use crate::error::{Error, Exit};
use crate::output::{
    array_items, field, format_indented_table, join, print, print_json_lines, print_line,
    value_text,
};

#[derive(Debug, Subcommand)]
pub enum Action {
    /// List delayed messages in the order they are due
    ///
    /// Messages due in a day or more show a date and time (UTC). With --json, all do.
    List {
        /// List only this exchange
        #[arg(long, value_name = "NAME")]
        exchange: Option<String>,
        /// Maximum number of messages
        #[arg(long, value_name = "N", default_value_t = 100,
              value_parser = clap::value_parser!(u64).range(1..=1000))]
        limit: u64,
        /// Start after the message with this ID
        #[arg(long, value_name = "ID", default_value_t = 0)]
        after: u64,
        /// Print one line of JSON per message
        #[arg(long)]
        json: bool,
        /// Virtual host
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
    },
    /// Cancel delayed messages
    ///
    /// The cancellation is on disk when the command exits. If a message is no longer
    /// delayed (it was routed or already cancelled), the others are still cancelled
    /// and the exit code is 1.
    #[command(verbatim_doc_comment)]
    Cancel {
        /// Exchange that holds the messages
        #[arg(long, value_name = "NAME")]
        exchange: String,
        /// Message IDs, as shown by `menzil delays list`
        #[arg(value_name = "ID", required = true)]
        ids: Vec<u64>,
        /// Virtual host
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
    },
}

impl Action {
    pub(super) fn run(self, client: &Client) -> Result<(), Error> {
        match self {
            Self::List {
                exchange,
                limit,
                after,
                json,
                vhost,
            } => {
                let mut route = format!(
                    "delays/{}?limit={limit}&after={after}",
                    encode_path(&[&vhost])
                );
                if let Some(name) = exchange {
                    let _ = write!(route, "&exchange={}", encode_path(&[&name]));
                }
                let response = client.send(client.request("GET", &route), &[])?;
                if json {
                    print_json_lines(array_items(field(&response, "delays")));
                } else {
                    print(&format_page(&response));
                }
                Ok(())
            }
            Self::Cancel {
                exchange,
                ids,
                vhost,
            } => cancel(client, &vhost, &exchange, &ids),
        }
    }
}

fn cancel(client: &Client, vhost: &str, exchange: &str, ids: &[u64]) -> Result<(), Error> {
    let route = ["delays", vhost, exchange, "cancel"];
    let response = client.post(&route, &json!({ "ids": ids }))?;
    let [cancelled, absent] = ["cancelled", "absent"].map(|key| array_items(field(&response, key)));
    print_line(&format!("{} cancelled", cancelled.len()));
    if absent.is_empty() {
        return Ok(());
    }
    Err(Exit::Data.with_message(format!(
        "delayed messages not found in exchange {exchange:?}: {}",
        join(absent.iter().map(value_text), ", ")
    )))
}

fn u64_field(object: &Value, name: &str) -> u64 {
    object.get(name).and_then(Value::as_u64).unwrap_or_default()
}

/// Formats a page of delayed messages, followed by the totals and the flag for the next page.
fn format_page(response: &Value) -> String {
    let delays = array_items(field(response, "delays"));
    let mut text = String::new();
    if !delays.is_empty() {
        let titles = ["id", "due (UTC)", "bytes", "exchange", "routing key"];
        let mut rows = vec![titles.map(str::to_owned).to_vec()];
        rows.extend(delays.iter().map(|delay| format_row(delay).to_vec()));
        let left_aligned_columns = [3, 4];
        text = format_indented_table(&rows, &left_aligned_columns);
    }
    let waiting = u64_field(response, "waiting");
    let bytes = u64_field(response, "waiting_bytes");
    let _ = write!(
        text,
        "{} of {waiting} that wait; {bytes} bytes in all",
        delays.len()
    );
    match u64_field(response, "refused") {
        0 => text.push('\n'),
        refused => {
            let _ = writeln!(text, "; {refused} are due, and a queue refused them");
        }
    }
    if let Some(id) = response.get("next").and_then(Value::as_str) {
        let _ = writeln!(text, "for more: --after {id}");
    }
    text
}

fn format_row(delay: &Value) -> [String; 5] {
    let text = |name| {
        let text = delay.get(name).and_then(Value::as_str);
        text.unwrap_or("-").to_owned()
    };
    [
        text("id"),
        if field(delay, "refused") == true {
            "refused".to_owned()
        } else {
            format_due_time(u64_field(delay, "due_in_ms"), &text("due_at"))
        },
        u64_field(delay, "body_bytes").to_string(),
        text("exchange"),
        text("routing_key"),
    ]
}

/// Formats the time until a message is due, or its due time (UTC) if that is a day or more away.
fn format_due_time(milliseconds: u64, due_at: &str) -> String {
    // Cut the ISO 8601 time after the minutes.
    match due_at.get(.."2026-11-30T16:10".len()) {
        Some(due_at) if milliseconds >= DAY_MS => due_at.replace('T', " "),
        _ => format!("in {}", format_duration(milliseconds)),
    }
}

const DAY_MS: u64 = 86_400_000;

/// Formats a duration of less than a day in its two largest units.
fn format_duration(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    if hours > 0 {
        format!("{hours} h {minutes} min")
    } else if minutes > 0 {
        format!("{minutes} min {} s", seconds % 60)
    } else {
        format!("{}.{:03} s", seconds, milliseconds % 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_due_soon_says_in_how_long_and_the_rest_when() {
        for (milliseconds, text) in [
            (0, "in 0.000 s"),
            (59_999, "in 59.999 s"),
            (60_000, "in 1 min 0 s"),
            (3_600_000, "in 1 h 0 min"),
            (86_399_999, "in 23 h 59 min"),
            (86_400_000, "2026-12-31 15:25"),
            (4_294_967_295, "2026-12-31 15:25"),
        ] {
            assert_eq!(
                format_due_time(milliseconds, "2026-12-31T15:25:27.744Z"),
                text
            );
        }
        assert_eq!(format_due_time(86_400_000, "-"), "in 24 h 0 min");
    }

    #[test]
    fn a_key_of_twenty_letters_fits_into_a_terminal() {
        let delay = json!({
            "id": u64::MAX.to_string(), "due_at": "2026-12-31T15:25:27.744Z",
            "due_in_ms": 86_400_000_u64, "body_bytes": 12_345, "exchange": "exchange",
            "routing_key": "order.created.eu.mail",
        });
        let table = format_page(&json!({"delays": [delay], "waiting": 1, "waiting_bytes": 12_345}));
        assert_eq!(
            table,
            "                    id         due (UTC)  bytes  exchange  routing key\n  \
             18446744073709551615  2026-12-31 15:25  12345  exchange  order.created.eu.mail\n\
             1 of 1 that wait; 12345 bytes in all\n"
        );
        assert!(table.lines().all(|line| line.len() <= 80), "{table}");
    }
}
