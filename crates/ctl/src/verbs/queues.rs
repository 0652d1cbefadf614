//! Commands that inspect queues and exchanges.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Subcommand;
use serde_json::{Value, json};

use super::columns::{Column, POLICIES, QUEUES, UNRESPONSIVE_QUEUES};
use super::lists::{ColumnSelection, add_field, fetch, show};
use super::{Context, parse_pattern};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

/// The most messages that `peek` asks for at once.
const PAGE_MESSAGES_MAX: u64 = 1000;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// List the queues of a virtual host
    #[command(after_help = QUEUES.help())]
    ListQueues {
        #[command(flatten)]
        selection: ColumnSelection,
        /// Only queues that are not running
        #[arg(long, hide = true)]
        offline: bool,
    },
    /// List queues that are not running
    #[command(hide = true)]
    ListUnresponsiveQueues {
        #[command(flatten)]
        selection: ColumnSelection,
        /// Ignored, since a virtual host's queues respond together
        #[arg(long = "queue-timeout", value_name = "SECONDS")]
        queue_timeout: Option<u64>,
    },
    /// Show a ready message without consuming it
    Peek {
        queue: String,
        /// Position of the message; 1 is the head of the queue
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        position: u64,
    },
    /// List the policies that match a name
    ListPoliciesThatMatch {
        name: String,
        /// The kind of object
        #[arg(long = "object-type", default_value = "queue", value_parser = ["queue", "exchange"])]
        object_type: String,
    },
    /// Show the shares of a consistent hash exchange
    ///
    /// Menzil hashes without a ring, so the indexes show only the queues' weights.
    #[command(hide = true)]
    ConsistentHashExchangeRingState { exchange: String },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let output = &context.output;
        let vhost = context.vhost();
        match self {
            Self::ListQueues { selection, offline } => {
                let columns = selection.resolve(&QUEUES)?;
                // Scripts for rabbitmqctl expect two lines before the table.
                output.print_banner(&format!("Timeout: {}.0 seconds", context.timeout.as_secs()));
                output.print_banner(&format!("Listing queues for vhost {vhost}"));
                list_queues(context, &columns, &selection, offline)
            }
            Self::ListUnresponsiveQueues { selection, .. } => {
                let columns = selection.resolve(&UNRESPONSIVE_QUEUES)?;
                output.print_banner(&format!("Listing unresponsive queues for vhost {vhost}"));
                let offline = true;
                list_queues(context, &columns, &selection, offline)
            }
            Self::Peek { queue, position } => peek(context, &queue, position),
            Self::ListPoliciesThatMatch { name, object_type } => {
                print_matching_policies(context, &object_type, &name)
            }
            Self::ConsistentHashExchangeRingState { exchange } => {
                print_hash_ring(context, &exchange)
            }
        }
    }
}

/// Prints the queues of the virtual host. `offline` selects the queues that are not running.
fn list_queues(
    context: &Context,
    columns: &[Column],
    selection: &ColumnSelection,
    offline: bool,
) -> Result<(), Error> {
    let vhost = context.vhost();
    let extra_fields = [
        "name",
        "node",
        "state",
        "type",
        "exclusive",
        "consumers",
        "messages",
    ];
    let mut queues = fetch(context, &["queues", vhost], columns, &extra_fields)
        .or_not_found(Exit::Data, &format!("vhost {vhost:?}"))?;
    if selection.local {
        let node = context.node_name()?;
        queues.retain(|queue| *field(queue, "node") == node);
    }
    // With both `--online` and `--offline`, or with neither, all queues are listed.
    if offline != selection.online {
        let is_down = |state: &str| matches!(state, "down" | "stopped" | "crashed" | "minority");
        queues.retain(|queue| is_down(&value_text(field(queue, "state"))) == offline);
    }

    add_detail_fields(context, columns, &mut queues)?;
    show(context, columns, queues.iter());
    Ok(())
}

/// Adds the fields that need further requests for each queue. A request is sent only if its column
/// is selected and the queue can have a value for it.
fn add_detail_fields(
    context: &Context,
    columns: &[Column],
    queues: &mut [Value],
) -> Result<(), Error> {
    let shows_column = |prefix: &str| columns.iter().any(|column| column.name.starts_with(prefix));
    for queue in queues {
        let is_exclusive = field(queue, "exclusive") == true;
        let needs_owner = shows_column("owner_pid") && is_exclusive;
        // An exclusive consumer is always the only consumer of its queue.
        let needs_consumer = shows_column("exclusive_consumer") && field(queue, "consumers") == 1;
        if needs_owner || needs_consumer {
            add_exclusive_clients(context, queue)?;
        }
        let has_head = field(queue, "messages") != 0 && field(queue, "type") != "stream";
        let can_read_head = has_head && !is_exclusive;
        if shows_column("head_message") && can_read_head {
            add_head_timestamp(context, queue)?;
        }
    }
    Ok(())
}

/// Adds the connection that owns an exclusive queue, and the queue's exclusive consumer. The API's
/// list of queues omits both.
fn add_exclusive_clients(context: &Context, queue: &mut Value) -> Result<(), Error> {
    let name = value_text(field(queue, "name"));
    let details = context
        .client
        .get(&["queues", context.vhost(), &name])
        .optional()?
        .unwrap_or_default();
    for key in ["owner_pid_details", "exclusive_consumer_tag"] {
        add_field(queue, key, field(&details, key).clone());
    }
    let mut consumers = array_items(field(&details, "consumer_details")).iter();
    if let Some(consumer) = consumers.find(|consumer| field(consumer, "exclusive") == true) {
        let channel = field(consumer, "channel_details.name");
        add_field(queue, "exclusive_consumer_pid", channel.clone());
    }
    Ok(())
}

/// Compares the `timestamp` properties of the first ready message and the first unacknowledged
/// message, and adds the earlier one to `queue`.
fn add_head_timestamp(context: &Context, queue: &mut Value) -> Result<(), Error> {
    let name = value_text(field(queue, "name"));
    let mut times = Vec::new();
    for state in ["ready", "unacknowledged"] {
        let page =
            fetch_message_page(context, &name, &format!("count=1&state={state}")).optional()?;
        let time = page
            .as_ref()
            .and_then(|page| page.pointer("/messages/0/properties/timestamp"));
        times.extend(time.and_then(Value::as_u64));
    }
    if let Some(time) = times.into_iter().min() {
        add_field(queue, "head_message_timestamp", time.into());
    }
    Ok(())
}

/// Fetches a page of messages without consuming them. Each body is truncated to 64 bytes.
fn fetch_message_page(context: &Context, queue: &str, query: &str) -> Result<Value, Error> {
    let route = encode_path(&["queues", context.vhost(), queue, "scan"]);
    let client = &context.client;
    client.send(
        client.request("GET", &format!("{route}?truncate=64&{query}")),
        &[],
    )
}

fn peek(context: &Context, queue: &str, position: u64) -> Result<(), Error> {
    let output = &context.output;
    let subject = context.describe_object("queue", queue);
    output.print_banner(&format!("Peeking at {subject} at position {position}"));
    let message = fetch_message_at(context, queue, position)?;

    let mut fields = json!({
        "payload (max 64 bytes)": field(&message, "payload"),
        "exchange": field(&message, "exchange"),
        "routing_keys": [field(&message, "routing_key")],
    });
    for (key, value) in field(&message, "properties")
        .as_object()
        .into_iter()
        .flatten()
    {
        add_field(&mut fields, key, value.clone());
    }
    if output.is_json() {
        output.print_result(&json!({"result": "ok", "message": fields}), &[]);
    } else {
        let rows: Vec<_> = fields
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, value)| vec![json!(key), value.clone()])
            .collect();
        output.print_table(&["keys", "values"], &rows);
    }
    Ok(())
}

/// Fetches the ready message at `position`, where 1 is the head of the queue.
fn fetch_message_at(context: &Context, queue: &str, position: u64) -> Result<Value, Error> {
    let subject = context.describe_object("queue", queue);
    let mut remaining = position;
    let mut after = String::new();
    // The API cannot seek to a position, so read pages until one ends with the wanted message.
    let message = loop {
        let query = format!("count={}&after={after}", remaining.min(PAGE_MESSAGES_MAX));
        let page =
            fetch_message_page(context, queue, &query).or_not_found(Exit::Unavailable, &subject)?;
        let messages = array_items(field(&page, "messages"));
        remaining = remaining.saturating_sub(messages.len() as u64);
        match (messages.last(), field(&page, "next").as_str()) {
            (Some(last), _) if remaining == 0 => break last.clone(),
            (_, Some(next)) => after = encode_path(&[next]),
            (_, None) => {
                return Err(
                    Exit::Unavailable.with_message("the queue has no message at that position")
                );
            }
        }
    };
    Ok(message)
}

/// Prints the matching policies in order of precedence, so the first is the one that applies.
fn print_matching_policies(context: &Context, kind: &str, name: &str) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    let subject = context.describe_object(kind, name);
    let banner = format!("Listing policies that match {subject}");
    context.output.print_banner(&banner);
    let mut apply_to_values = vec!["all", "exchanges"];
    if kind == "queue" {
        let queue = client.get(&["queues", vhost, name]);
        let queue_type = match field(&queue.or_not_found(Exit::Data, &subject)?, "type").as_str() {
            Some("quorum") => "quorum_queues",
            Some("stream") => "streams",
            _ => "classic_queues",
        };
        apply_to_values = vec!["all", "queues", queue_type];
    }
    let mut matching = Vec::new();
    for policy in array_items(&client.get(&["policies", vhost])?) {
        if apply_to_values
            .iter()
            .any(|target| field(policy, "apply-to") == *target)
        {
            let pattern = parse_pattern(&value_text(field(policy, "pattern")))
                .map_err(|reason| Exit::Data.with_message(reason))?;
            if pattern.is_match(name) {
                matching.push(policy.clone());
            }
        }
    }
    matching.sort_by_key(|policy| Reverse(field(policy, "priority").as_i64()));
    let columns: Vec<_> = POLICIES.all().iter().map(|column| column.name).collect();
    context
        .output
        .print_keyed_table("policies", &columns, &matching);
    Ok(())
}

/// Prints a consistent hash exchange in the form of RabbitMQ's hash ring. Each queue gets as many
/// indexes as its weight, which is the binding key of its first binding.
fn print_hash_ring(context: &Context, name: &str) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    let subject = context.describe_object("consistent hash exchange", name);
    context
        .output
        .print_banner(&format!("Inspecting {subject}"));
    let exchange = client.get(&["exchanges", vhost, name]).optional()?;
    if exchange.is_none_or(|exchange| field(&exchange, "type") != "x-consistent-hash") {
        return Err(Exit::Data.with_message(format!("there is no {subject}")));
    }
    let mut weights = BTreeMap::new();
    for binding in array_items(&client.get(&["exchanges", vhost, name, "bindings", "source"])?) {
        let weight: u16 = value_text(field(binding, "routing_key"))
            .parse()
            .unwrap_or(1);
        let destination = value_text(field(binding, "destination"));
        weights.entry(destination).or_insert(weight);
    }
    let mut lines = Vec::new();
    let mut buckets = serde_json::Map::new();
    for (queue, weight) in &weights {
        for _ in 0..*weight {
            let index = lines.len();
            lines.push(format!("Ring index: {index}, queue: '{queue}'"));
            buckets.insert(index.to_string(), queue.as_str().into());
        }
    }
    let value = json!({"result": "ok", "exchange": name, "buckets": buckets});
    context.output.print_result(&value, &lines);
    Ok(())
}
