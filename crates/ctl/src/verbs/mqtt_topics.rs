//! Publishes and subscribes as an MQTT client, and prints the tree of retained topics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64ct::{Base64, Encoding as _};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::{Context, read_file};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{
    array_items, escape_for_terminal, field, print_line, print_warning, value_text,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The bytes of each payload that the tree shows.
const PREVIEW_BYTES: u64 = 80;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
#[expect(
    clippy::enum_variant_names,
    reason = "they are the names of the commands"
)]
pub(crate) enum Verb {
    /// Publish an MQTT message
    MqttPublish(Publish),
    /// Print MQTT messages as they are published
    ///
    /// Each line has a topic and a payload, or with --formatter json the whole message.
    MqttSubscribe(Subscribe),
    /// Print the tree of retained topics and their values
    MqttTree {
        /// Start below this topic
        topic: Option<String>,
        /// Levels to print
        #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1000))]
        depth: u16,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Publish {
    /// Topic name
    topic: String,
    /// Text, or - for standard input
    #[arg(allow_negative_numbers = true)]
    payload: String,
    /// QoS level: 0, 1 or 2 [default: 1]
    #[arg(long, value_name = "N")]
    qos: Option<u8>,
    /// Retain the message; an empty payload clears the topic
    #[arg(long)]
    retain: bool,
    /// User property; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_property)]
    property: Vec<Value>,
}

#[derive(Debug, Args)]
pub(crate) struct Subscribe {
    /// MQTT topic filters
    #[arg(required = true, value_name = "FILTER")]
    filters: Vec<String>,
    /// Do not start with the retained messages
    #[arg(long = "no-retained")]
    no_retained: bool,
    /// Exit after N messages
    #[arg(long, value_name = "N")]
    count: Option<usize>,
    /// Exit after this time; otherwise run until Ctrl-C
    #[arg(long, value_name = "SECONDS")]
    duration: Option<u64>,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::MqttPublish(message) => message.run(context),
            Self::MqttSubscribe(subscription) => subscription.run(context),
            Self::MqttTree { topic, depth } => {
                let prefix = topic.map_or_else(String::new, |topic| format!("{topic}/"));
                context
                    .output
                    .print_record_header(&["topic", "topics_below", "payload"]);
                print_levels(context, &prefix, 0, depth.into())
                    .or_not_found(Exit::Data, &describe_vhost(context))
            }
        }
    }
}

impl Publish {
    fn run(self, context: &Context) -> Result<(), Error> {
        let payload = if self.payload == "-" {
            read_file("-".as_ref())?
        } else {
            self.payload.into_bytes()
        };
        let message = json!({
            "topic": self.topic,
            "payload": Base64::encode_string(&payload),
            "payload_encoding": "base64",
            "qos": self.qos,
            "retain": self.retain,
            "user_properties": self.property,
        });
        let response = context
            .client
            .post(&["mqtt", "publish", context.vhost()], &message)
            .or_not_found(Exit::Data, &describe_vhost(context))?;
        if context.output.is_json() {
            print_line(&response.to_string());
        } else if field(&response, "routed") == false {
            context
                .output
                .print_info("Published, but no subscription or binding matches the topic.");
        } else {
            context.output.print_info("Published.");
        }
        Ok(())
    }
}

impl Subscribe {
    fn run(self, context: &Context) -> Result<(), Error> {
        let client = &context.client;
        client.warn_if_not_upgraded();
        let request = json!({"filters": self.filters, "retained": !self.no_retained});
        let created = client.post(&["mqtt", "subscriptions", context.vhost()], &request);
        let id = value_text(field(
            &created.or_not_found(Exit::Data, &describe_vhost(context))?,
            "id",
        ));
        context
            .output
            .print_banner(&format!("Subscribed to {}", self.filters.join(", ")));
        context.output.print_record_header(&["topic", "payload"]);
        let outcome = self.print_messages(context, &id);
        // A failure is ignored, because an unused subscription expires on the server.
        let _ = client.delete(&["mqtt", "subscriptions", context.vhost(), &id]);
        outcome
    }

    /// Prints until a limit is reached, a signal arrives or standard output is closed.
    fn print_messages(&self, context: &Context, id: &str) -> Result<(), Error> {
        let began = Instant::now();
        let is_stopped = register_stop_signals();
        let mut remaining = self.count.unwrap_or(usize::MAX);
        let mut reported_drops = 0;
        let target = ["mqtt", "subscriptions", context.vhost(), id, "get"];
        loop {
            // Check the time first, so that one last poll follows the end of the period.
            let is_over = self
                .duration
                .is_some_and(|seconds| began.elapsed().as_secs() >= seconds);
            let batch = context.client.post(&target, &json!({}))?;
            let total_drops = field(&batch, "dropped").as_u64().unwrap_or(0);
            if total_drops > reported_drops {
                print_warning(&format!(
                    "menzil: warning: {} messages were dropped; use a narrower filter",
                    total_drops - reported_drops
                ));
                reported_drops = total_drops;
            }
            for message in array_items(field(&batch, "messages"))
                .iter()
                .take(remaining)
            {
                let cells = vec![
                    field(message, "topic").clone(),
                    format_payload(message).into(),
                ];
                if context.output.print_record(message, cells).is_err() {
                    return Ok(());
                }
                remaining -= 1;
            }

            let is_limit_reached = remaining == 0 || is_over;
            if is_limit_reached || is_stopped.load(Ordering::Relaxed) {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns a flag that the first SIGINT or SIGTERM sets. A second signal ends the process.
fn register_stop_signals() -> Arc<AtomicBool> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // The first handler ends the process if the flag is already set, so it must run first.
        let _ = signal_hook::flag::register_conditional_default(signal, Arc::clone(&flag));
        let _ = signal_hook::flag::register(signal, Arc::clone(&flag));
    }
    flag
}

/// Prints the topic levels below `prefix`, depth first. `indent` is the current depth, starting at
/// 0, and `depth` is the number of levels to print.
fn print_levels(context: &Context, prefix: &str, indent: usize, depth: usize) -> Result<(), Error> {
    let client = &context.client;
    let vhost = encode_path(&[context.vhost()]);
    let target = format!(
        "mqtt/retained/{vhost}/tree?truncate={PREVIEW_BYTES}&prefix={}",
        encode_path(&[prefix])
    );
    // An empty cursor requests the first page.
    let mut next = Some(String::new());
    while let Some(after) = next {
        let request = client.request("GET", &format!("{target}&after={}", encode_path(&[&after])));
        let page = client.send(request, &[])?;
        for level in array_items(field(&page, "items")) {
            let topic = format!("{prefix}{}", value_text(field(level, "name")));
            print_level(context, &topic, level, indent);
            if indent + 1 < depth && field(level, "topics_below") != 0 {
                print_levels(context, &format!("{topic}/"), indent + 1, depth)?;
            }
        }
        next = field(&page, "next").as_str().map(str::to_owned);
    }
    Ok(())
}

fn print_level(context: &Context, topic: &str, level: &Value, indent: usize) {
    if context.output.is_json() {
        let mut object = level.as_object().cloned().unwrap_or_default();
        object.insert("topic".to_owned(), topic.into());
        print_line(&Value::Object(object).to_string());
    } else if context.output.is_csv() {
        // A closed pipe is not an error.
        let _ = context
            .output
            .print_record(level, level_cells(topic, level));
    } else {
        print_line(&format!("{}{}", "  ".repeat(indent), level_line(level)));
    }
}

fn level_cells(topic: &str, level: &Value) -> Vec<Value> {
    let retained = field(level, "retained");
    let value = (!retained.is_null()).then(|| format_payload(retained));
    vec![
        topic.into(),
        field(level, "topics_below").clone(),
        value.into(),
    ]
}

/// Formats a topic level with the number of topics below it, and its retained payload if it has
/// one.
fn level_line(level: &Value) -> String {
    let name = escape_for_terminal(&value_text(field(level, "name")));
    let name = if name.is_empty() { "\"\"" } else { &name };
    // The server sets the field `more` if the count is only a lower bound.
    let more = if field(level, "more") == true {
        "over "
    } else {
        ""
    };
    let below = match field(level, "topics_below").as_u64().unwrap_or(0) {
        0 => String::new(),
        1 => "/ (1 topic)".to_owned(),
        count => format!("/ ({more}{count} topics)"),
    };
    let retained = field(level, "retained");
    if retained.is_null() {
        format!("{name}{below}")
    } else {
        format!("{name}{below} = {}", format_payload(retained))
    }
}

/// Formats a payload on one line. The size is added if the payload is hidden, binary or truncated.
fn format_payload(message: &Value) -> String {
    let content = field(message, "content");
    let bytes = field(message, "payload_bytes");
    let shown = value_text(field(content, "payload"));
    if content.is_null() {
        format!("({bytes} bytes, no permission to read)")
    } else if field(content, "payload_encoding") == "base64" {
        format!("{shown} ({bytes} bytes, base64)")
    } else if *bytes == shown.len() {
        escape_for_terminal(&shown)
    } else {
        format!("{}... ({bytes} bytes)", escape_for_terminal(&shown))
    }
}

fn describe_vhost(context: &Context) -> String {
    format!("vhost {:?}", context.vhost())
}

fn parse_property(text: &str) -> Result<Value, &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok(json!({"name": name, "value": value}))
}
