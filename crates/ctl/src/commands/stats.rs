//! `menzil stats`: a section each for the connections, the journal and every virtual host.
//!
//! On a terminal, tables wrap at 80 columns; otherwise each queue is on one line. Counters that
//! this version does not know are printed after those it knows.

use std::fmt::Write as _;
use std::io::IsTerminal as _;

use clap::Args;
use serde_json::{Map, Value};

use crate::client::Target;
use crate::error::Error;
use crate::output::{escape_unambiguously, format_indented_table, print, print_line};

type Fields = Map<String, Value>;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Show only this queue
    #[arg(long, value_name = "NAME")]
    queue: Option<String>,
    /// Virtual host of --queue
    #[arg(long, value_name = "NAME", default_value = "/", requires = "queue")]
    vhost: String,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: Target,
}

impl Arguments {
    pub(super) fn run(self) -> Result<(), Error> {
        let client = self.server.named_or_local()?;
        let response = match &self.queue {
            Some(name) => client.get(&["stats", "queues", &self.vhost, name])?,
            None => client.get(&["stats"])?,
        };
        match self.queue {
            _ if self.json => print_line(&response.to_string()),
            Some(_) => print(&format_queue(&response, &self.vhost)),
            None if std::io::stdout().is_terminal() => print(&format_stats(&response, WIDTH)),
            None => print(&format_stats(&response, usize::MAX)),
        }
        Ok(())
    }
}

/// Formats the whole response, with tables of at most `width` columns.
fn format_stats(response: &Value, width: usize) -> String {
    let empty = Fields::new();
    let stats = response.as_object().unwrap_or(&empty);
    let mut text = format_heading(stats);
    for section in ["connections", "journal"] {
        if let Some(fields) = stats.get(section).and_then(Value::as_object) {
            let _ = writeln!(text, "\n{section}");
            text.push_str(&format_pairs(fields, NODE_COUNTER_ORDER));
        }
    }
    let mut vhosts: Vec<&Fields> = stats
        .get("virtual_hosts")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object)
        .collect();
    vhosts.sort_by_key(|vhost| vhost.get("name").map(cell));
    for vhost in vhosts {
        text.push_str(&format_virtual_host(vhost, width));
    }
    text
}

fn format_heading(stats: &Fields) -> String {
    let version = stats.get("version").and_then(Value::as_str).unwrap_or("?");
    let uptime = stats.get("uptime_ms").and_then(Value::as_u64).unwrap_or(0) / 1000;
    let hours = uptime / 3600;
    let minutes = uptime / 60 % 60;
    let seconds = uptime % 60;
    let is_true = |field| stats.get(field).and_then(Value::as_bool) == Some(true);
    let disk = if is_true("disk_full") {
        "the disk is FULL: publishers wait"
    } else if is_true("disk_stalled") {
        "the disk STALLS: publishers wait"
    } else {
        "the disk has room"
    };
    format!("Menzil {version}, up {hours} h {minutes} min {seconds} s, {disk}\n")
}

fn format_virtual_host(vhost: &Fields, width: usize) -> String {
    let name = vhost.get("name").map_or_default(cell);
    let mut text = format!("\nvirtual host {}\n", escape_unambiguously(&name));
    text.push_str(&format_pairs(vhost, OBJECT_COUNT_ORDER));
    if let Some(counters) = vhost.get("counters").and_then(Value::as_object) {
        text.push_str(&format_pairs(counters, MESSAGE_COUNTER_ORDER));
    }
    let queues: Vec<&Fields> = vhost
        .get("queues")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object)
        .collect();
    if !queues.is_empty() {
        text.push_str(&queue_table(&queues, width));
    }
    text
}

/// Formats all counters of one queue.
fn format_queue(response: &Value, vhost: &str) -> String {
    let empty = Fields::new();
    let fields = response.as_object().unwrap_or(&empty);
    let name = fields.get("name").map_or_default(cell);
    let name = escape_unambiguously(&name);
    let vhost = escape_unambiguously(vhost);
    let numbers = format_pairs(fields, QUEUE_FIELD_ORDER);
    format!("queue '{name}' in virtual host '{vhost}'\n{numbers}")
}

/// Formats fields as `NAME VALUE`, with as many on each line as fit. The keys in `order` come
/// first. Nested values and the name are left to the caller.
fn format_pairs(fields: &Fields, order: &[&str]) -> String {
    let mut lines = Vec::new();
    let mut line = String::new();
    for key in ordered_keys(fields, order) {
        let Some(value) = fields.get(key).filter(|value| !is_nested(value)) else {
            continue;
        };
        if key == "name" {
            continue;
        }
        let pair = format!("{key} {}", cell(value));
        if !line.is_empty() && line.len() + pair.len() + PAIR_SEPARATOR.len() > WIDTH {
            lines.push(std::mem::take(&mut line));
        }
        line.push_str(if line.is_empty() {
            "  "
        } else {
            PAIR_SEPARATOR
        });
        line.push_str(&pair);
    }
    lines.push(line);
    lines.join("\n") + "\n"
}

/// Returns the keys of `fields`: first those in `order`, then the others.
fn ordered_keys<'a>(fields: &'a Fields, order: &[&'a str]) -> Vec<&'a str> {
    let known = order
        .iter()
        .copied()
        .filter(|key| fields.contains_key(*key));
    let others = fields.keys().map(String::as_str);
    known
        .chain(others.filter(|key| !order.contains(key)))
        .collect()
}

/// Returns a column for each field, with its title and a cell for each queue. A counter in
/// [`RARE_QUEUE_COUNTERS`] is omitted if it is zero for all queues.
fn queue_columns(queues: &[&Fields]) -> Vec<Vec<String>> {
    let Some(first) = queues.first() else {
        return Vec::new();
    };
    let is_shown = |key: &&str| {
        let is_zero = |queue: &&Fields| queue.get(*key).and_then(Value::as_u64) == Some(0);
        !RARE_QUEUE_COUNTERS.contains(key) || !queues.iter().all(is_zero)
    };
    let keys: Vec<&str> = ordered_keys(first, QUEUE_FIELD_ORDER)
        .into_iter()
        .filter(is_shown)
        .collect();
    let title = |key: &str| if key == "name" { "queue" } else { key }.to_owned();
    let column = |key: &str| {
        let cells = queues
            .iter()
            .map(|queue| queue.get(key))
            .map(|value| value.map_or_default(cell));
        std::iter::once(title(key)).chain(cells).collect()
    };
    keys.iter().map(|key| column(key)).collect()
}

/// Formats a table with one row for each queue. If the width is limited, a long name gets its own
/// line above its counters.
fn queue_table(queues: &[&Fields], width: usize) -> String {
    let mut columns = queue_columns(queues);
    if columns.is_empty() {
        return String::new();
    }

    // The first column holds the queue names, which every block of columns repeats.
    let all_names = columns.remove(0);
    let is_long =
        |name: &String| width < usize::MAX && escape_unambiguously(name).chars().count() > NAME_MAX;
    let names: Vec<String> = all_names
        .iter()
        .map(|name| if is_long(name) { "" } else { name }.to_owned())
        .collect();
    let blocks = split_into_blocks(&names, columns, width);
    let tables = blocks.iter().map(|block| {
        let rows = 0..names.len();
        let row = |index| {
            block
                .iter()
                .filter_map(|column| column.get(index).cloned())
                .collect()
        };
        // Only column 0, the name, is aligned left.
        let table = format_indented_table(&rows.map(row).collect::<Vec<_>>(), &[0]);
        let mut text = String::new();
        for (name, line) in all_names.iter().zip(table.lines()) {
            if is_long(name) {
                let _ = writeln!(text, "  {}", escape_unambiguously(name));
            }
            let _ = writeln!(text, "{line}");
        }
        text
    });
    tables.collect::<Vec<_>>().join("\n")
}

/// Splits the columns of a wide table into blocks that fit the width. A block is a list of columns
/// that starts with the queue names, and a column is a list of cells.
fn split_into_blocks(
    names: &[String],
    columns: Vec<Vec<String>>,
    width: usize,
) -> Vec<Vec<Vec<String>>> {
    let width_of = |column: &[String]| {
        let cells = column
            .iter()
            .map(|cell| escape_unambiguously(cell).chars().count());
        cells.max().unwrap_or(0) + COLUMN_GAP
    };
    let mut blocks: Vec<Vec<Vec<String>>> = Vec::new();
    let mut used_width = 0;
    for column in columns {
        let column_width = width_of(&column);
        match blocks.last_mut() {
            Some(block) if used_width + column_width <= width => block.push(column),
            Some(_) | None => {
                used_width = width_of(names);
                blocks.push(vec![names.to_vec(), column]);
            }
        }
        used_width += column_width;
    }
    if blocks.is_empty() {
        blocks.push(vec![names.to_vec()]);
    }
    blocks
}

fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Null | Value::Number(_) | Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

fn is_nested(value: &Value) -> bool {
    value.is_array() || value.is_object()
}

/// The line width on a terminal, regardless of its size.
const WIDTH: usize = 80;
const PAIR_SEPARATOR: &str = "   ";
/// The number of spaces before each column of a table.
const COLUMN_GAP: usize = 2;
/// The maximum length of a queue name in a table. A longer name is printed on its own line.
const NAME_MAX: usize = 28;
/// The display order of the counters in the sections for connections and the journal.
const NODE_COUNTER_ORDER: &[&str] = &[
    "open",
    "accepted",
    "refused",
    "amqp",
    "mqtt",
    "mqtt_ws",
    "syncs",
    "batches",
    "records",
    "bytes",
    "pending_bytes",
];
/// The display order of a virtual host's object counts.
const OBJECT_COUNT_ORDER: &[&str] = &[
    "messages",
    "delayed",
    "retained",
    "queues_count",
    "exchanges",
    "bindings",
    "sessions",
    "sessions_connected",
    "session_messages",
    "subscriptions",
    "retained_topics",
    "connections",
    "channels",
    "consumers",
];
/// The display order of a virtual host's message counters.
const MESSAGE_COUNTER_ORDER: &[&str] = &[
    "published",
    "routed",
    "confirmed",
    "nacked",
    "refused",
    "unroutable_dropped",
    "unroutable_returned",
    "delivered",
    "redelivered",
    "acknowledged",
    "rejected",
    "requeued",
];
/// The display order of a queue's fields. The name must be first.
const QUEUE_FIELD_ORDER: &[&str] = &[
    "name",
    "durable",
    "ready",
    "unsettled",
    "delayed",
    "dying",
    "consumers",
    "ready_bytes",
    "entered",
    "delivered",
    "acknowledged",
    "rejected",
    "requeued",
];
/// The queue counters that are usually zero.
const RARE_QUEUE_COUNTERS: &[&str] = &[
    "delayed",
    "dying",
    "rejected",
    "requeued",
    "expired",
    "overflowed",
    "purged",
    "damaged",
    "refused",
    "deduplicated",
];

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_virtual_host_has_its_numbers_and_a_line_for_each_queue() {
        let queue = |name, ready, expired| {
            json!({
                "name": name, "durable": true, "ready": ready, "consumers": 0,
                "expired": expired, "purged": 0, "novel": 9, "delayed": 0, "dying": 0,
            })
        };
        let text = format_stats(
            &json!({
                "version": "1.2", "uptime_ms": 3_723_000, "disk_full": false,
                "connections": {"refused": 0, "accepted": 7, "open": 2},
                "virtual_hosts": [{
                    "name": "/", "messages": 12, "committed": 40,
                    "counters": {"delivered": 3, "published": 5},
                    "queues": [queue("a b", 2, 0), queue("orders", 10, 1)],
                }],
            }),
            WIDTH,
        );
        assert_eq!(
            text,
            "Menzil 1.2, up 1 h 2 min 3 s, the disk has room\n\
             \n\
             connections\n  open 2   accepted 7   refused 0\n\
             \n\
             virtual host /\n  messages 12   committed 40\n  published 5   delivered 3\n  \
             queue   durable  ready  consumers  expired  novel\n  \
             a b         yes      2          0        0      9\n  \
             orders      yes     10          0        1      9\n"
        );
    }

    #[test]
    fn a_table_too_wide_goes_on_below_with_the_names_again() {
        let queue = |name: &str| {
            let numbers = QUEUE_FIELD_ORDER
                .iter()
                .skip(1)
                .map(|key| ((*key).to_owned(), json!(1_234_567_890)));
            let mut fields: Fields = numbers.collect();
            fields.insert("name".to_owned(), json!(name));
            fields
        };
        let first = queue("orders");
        let other = queue("orders.in.the.north.west");
        let text = queue_table(&[&first, &other], WIDTH);
        assert!(
            text.lines().all(|line| line.chars().count() <= WIDTH),
            "{text}"
        );
        assert!(text.matches("\n  queue ").count() >= 1, "{text}");
        assert_eq!(
            text.matches("  orders.in.the.north.west  ").count(),
            text.matches("queue ").count()
        );
        for key in QUEUE_FIELD_ORDER.iter().skip(1) {
            assert!(text.contains(key), "{key}: {text}");
        }
        // Without a width limit, each queue has one line.
        let text = queue_table(&[&first, &other], usize::MAX);
        assert_eq!(text.lines().count(), 3);
    }

    #[test]
    fn a_long_name_has_a_line_of_its_own_and_breaks_nobody_elses() {
        let queue = |name: &str| {
            let fields = json!({"name": name, "ready": 5, "consumers": 1, "acknowledged": 7});
            fields.as_object().cloned().unwrap()
        };
        let long = "w".repeat(100);
        let first = queue("orders");
        let other = queue(&long);
        assert_eq!(
            queue_table(&[&first, &other], WIDTH),
            format!(
                "  queue   ready  consumers  acknowledged\n  \
                 orders      5          1             7\n  \
                 {long}\n              5          1             7\n"
            )
        );
        let wide = queue_table(&[&first, &other], usize::MAX);
        assert_eq!(wide.lines().count(), 3);
        assert!(wide.contains(&format!("  {long}      5  ")), "{wide}");
    }

    #[test]
    fn long_lines_are_broken_between_pairs() {
        let fields: Fields = (0..30)
            .map(|number| (format!("counter_{number}"), json!(number)))
            .collect();
        let text = format_pairs(&fields, &[]);
        assert!(text.lines().count() > 3);
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
        assert_eq!(text.matches("counter_").count(), 30);
    }
}
