//! The commands of rabbitmqadmin, whose arguments are API fields: `declare queue name=orders`.

use std::cmp::Ordering;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use base64ct::{Base64, Encoding as _};
use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use super::{Context, objects, parse_json, read_file};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, print_line, value_text};
use crate::output_file::{DEFAULT_MODE, write_file};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// rabbitmqadmin: list queues name messages
    #[command(alias = "show")]
    List {
        #[arg(value_parser = LISTS.map(|(kind, ..)| kind))]
        kind: String,
        /// API fields to print, such as `message_stats.publish`
        columns: Vec<String>,
        #[command(flatten)]
        order: Order,
    },
    /// rabbitmqadmin: declare queue name=q
    Declare(Object),
    /// rabbitmqadmin: delete queue name=q
    Delete(Object),
    /// rabbitmqadmin: purge queue name=q
    Purge {
        #[arg(value_parser = ["queue"])]
        kind: String,
        #[command(flatten)]
        fields: Fields,
    },
    /// rabbitmqadmin: close connection name=c
    Close {
        #[arg(value_parser = ["connection"])]
        kind: String,
        #[command(flatten)]
        fields: Fields,
    },
    #[command(
        about = "rabbitmqadmin: publish routing_key=q payload=x",
        after_help = "Other fields are exchange=NAME and properties=JSON. Without payload=, the\nmessage body is read from standard input."
    )]
    Publish(Fields),
    /// rabbitmqadmin: get queue=q count=5
    #[command(
        after_help = "Messages are requeued unless ackmode=ack_requeue_false is given.\npayload_file=FILE saves the body of one message."
    )]
    Get(Fields),
    /// rabbitmqadmin: export FILE
    Export {
        /// Output file; - for standard output
        file: PathBuf,
    },
    /// rabbitmqadmin: import FILE
    Import {
        /// Input file; - for standard input
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Order {
    /// Sort by this API field
    #[arg(long, value_name = "FIELD")]
    sort: Option<String>,
    /// Reverse the order
    #[arg(long)]
    sort_reverse: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Object {
    #[arg(value_parser = OBJECTS.map(|(kind, _)| kind))]
    kind: String,
    #[command(flatten)]
    fields: Fields,
    /// Succeed if the object to delete does not exist
    #[arg(long)]
    idempotently: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Fields {
    /// Fields as in rabbitmqadmin. Arguments and properties are JSON: arguments='{"x-max-length":5}'
    #[arg(value_name = "FIELD=VALUE", value_parser = parse_field)]
    pairs: Vec<(String, Value)>,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let confirmation = match self {
            Self::List {
                kind,
                columns,
                order,
            } => return list(context, &kind, &columns, &order),
            Self::Export { file } => return objects::export(context, &file),
            Self::Import { file } => return objects::import(context, &file),
            Self::Get(fields) => return get_messages(context, &fields),
            Self::Publish(fields) => return publish(context, &fields),
            Self::Declare(object) => object.declare(context)?,
            Self::Delete(object) => object.delete(context)?,
            Self::Purge { kind, fields } => {
                fields.send(
                    context,
                    "DELETE",
                    "queues/:vhost/:name/contents",
                    &Value::Null,
                )?;
                format!("{kind} purged")
            }
            Self::Close { kind, fields } => {
                fields.send(context, "DELETE", "connections/:name", &Value::Null)?;
                format!("{kind} closed")
            }
        };
        context.output.print_info(&confirmation);
        Ok(())
    }
}

impl Object {
    fn declare(&self, context: &Context) -> Result<String, Error> {
        let (method, defaults) = match self.kind.as_str() {
            "binding" => ("POST", json!({"destination_type": "q"})),
            "queue" | "exchange" => ("PUT", json!({"durable": true})),
            _ => ("PUT", Value::Null),
        };
        // Only the deletion of a binding has the segment `properties_key` in its path.
        let template = self.template().trim_end_matches("/:properties_key");
        self.fields.send(context, method, template, &defaults)?;
        Ok(format!("{} declared", self.kind))
    }

    fn delete(&self, context: &Context) -> Result<String, Error> {
        // The API uses `q` for a queue, and `~` for an empty binding key without arguments.
        let defaults = if self.kind == "binding" {
            json!({"destination_type": "q", "properties_key": "~"})
        } else {
            Value::Null
        };
        let response = self
            .fields
            .send(context, "DELETE", self.template(), &defaults);
        if self.idempotently {
            response.optional()?;
        } else {
            response?;
        }
        Ok(format!("{} deleted", self.kind))
    }

    fn template(&self) -> &'static str {
        OBJECTS
            .iter()
            .find(|(kind, _)| *kind == self.kind)
            .map_or("", |(_, template)| template)
    }
}

impl Fields {
    fn get(&self, name: &str) -> Option<&Value> {
        let (_, value) = self.pairs.iter().rfind(|(key, _)| key == name)?;
        Some(value)
    }

    /// Sends a request. The fields that the template names as `:field` go into the path, and the
    /// others into the body. `defaults` is an object with values for omitted fields, or null.
    fn send(
        &self,
        context: &Context,
        method: &str,
        template: &str,
        defaults: &Value,
    ) -> Result<Value, Error> {
        let mut fields = defaults.as_object().cloned().unwrap_or_default();
        fields.extend(self.pairs.iter().cloned());
        // rabbitmqadmin accepts `queue_type` as a short form of the argument `x-queue-type`.
        if let Some(kind) = fields.remove("queue_type")
            && let Value::Object(arguments) = fields
                .entry("arguments")
                .or_insert_with(|| Map::new().into())
        {
            arguments.insert("x-queue-type".to_owned(), kind);
        }

        let path = take_path(context, template, &mut fields)?;
        let body = match (method, fields.keys().next()) {
            ("DELETE", Some(key)) => {
                return Err(
                    Exit::Usage.with_message(format!("{key}=... is not a field of this command"))
                );
            }
            ("DELETE", None) => String::new(),
            _ => Value::from(fields).to_string(),
        };
        context
            .client
            .send(context.client.request(method, &path), body.as_bytes())
    }
}

/// Builds a path by replacing each `:field` in `template`, and removes those fields from `fields`.
fn take_path(
    context: &Context,
    template: &str,
    fields: &mut Map<String, Value>,
) -> Result<String, Error> {
    let mut segments = Vec::new();
    for segment in template.split('/') {
        let Some(key) = segment.strip_prefix(':') else {
            segments.push(segment.to_owned());
            continue;
        };
        match fields.remove(key) {
            Some(name) => segments.push(encode_path(&[&value_text(&name)])),
            None if key == "vhost" => segments.push(encode_path(&[context.vhost()])),
            None => {
                return Err(Exit::Usage
                    .with_message(format!("the field {key} is required: add {key}=VALUE")));
            }
        }
    }
    Ok(segments.join("/"))
}

/// Parses `FIELD=VALUE`, and converts the value to the type and spelling that the API expects.
fn parse_field(word: &str) -> Result<(String, Value), String> {
    let (key, value) = word.split_once('=').ok_or("expected FIELD=VALUE")?;
    let value = match (key, value) {
        ("destination_type", "queue") => json!("q"),
        ("destination_type", "exchange") => json!("e"),
        ("exchange", "") => json!("amq.default"),
        ("value", _) if value.starts_with(|first: char| first.is_ascii_alphanumeric()) => {
            parse_json(value).map_err(
                |_| "expected JSON, or a number without a unit, such as 1073741824 for 1 GiB",
            )?
        }
        ("arguments" | "definition" | "properties" | "value" | "priority" | "count", _) => {
            parse_json(value)?
        }
        ("durable" | "auto_delete" | "internal" | "tracing", _) => json!(
            value
                .to_lowercase()
                .parse::<bool>()
                .map_err(|_| "expected true or false")?
        ),
        _ => json!(value),
    };
    Ok((key.to_owned(), value))
}

fn get_messages(context: &Context, fields: &Fields) -> Result<(), Error> {
    // Before RabbitMQ 3.7, `requeue=false` removed the messages.
    let removes = fields.get("requeue").is_some_and(|value| value == "false");
    let mode = if removes {
        "ack_requeue_false"
    } else {
        "ack_requeue_true"
    };
    let defaults = json!({"count": 1, "ackmode": mode, "encoding": "auto"});
    let get = || fields.send(context, "POST", "queues/:vhost/:queue/get", &defaults);
    let Some(path) = fields.get("payload_file").and_then(Value::as_str) else {
        let columns = "routing_key exchange message_count payload payload_encoding redelivered";
        print_objects(context, &get()?, &[], columns);
        return Ok(());
    };
    if fields.get("count").is_some_and(|count| count != 1) {
        return Err(Exit::Usage.with_message("payload_file takes one message: leave out count"));
    }
    let file_error = |error: io::Error| Exit::Data.with_message(format!("{path}: {error}"));
    // The file is opened first, because the request may remove the message.
    File::options()
        .append(true)
        .create(true)
        .open(path)
        .map_err(file_error)?;
    let messages = get()?;
    if let Some(message) = array_items(&messages).first()
        && let Err(error) = save_payload(message, Path::new(path))
    {
        // This may be the only copy of the message.
        print_line(&messages.to_string());
        return Err(file_error(error));
    }
    let columns = "routing_key exchange message_count payload_bytes redelivered";
    print_objects(context, &messages, &[], columns);
    Ok(())
}

fn save_payload(message: &Value, path: &Path) -> io::Result<()> {
    let payload = field(message, "payload").as_str().unwrap_or_default();
    let bytes = if field(message, "payload_encoding") == "base64" {
        Base64::decode_vec(payload).map_err(|error| io::Error::other(error.to_string()))?
    } else {
        payload.as_bytes().to_vec()
    };
    write_file(path, DEFAULT_MODE, |mut file| file.write_all(&bytes))
}

fn publish(context: &Context, fields: &Fields) -> Result<(), Error> {
    // Without a `payload` field, the body comes from standard input. With one, `send` replaces
    // the empty default by the field's value.
    let (payload, encoding) = if fields.get("payload").is_some() {
        (String::new(), "string")
    } else {
        (Base64::encode_string(&read_file(Path::new("-"))?), "base64")
    };
    let defaults = json!({
        "exchange": "amq.default",
        "properties": {},
        "payload": payload,
        "payload_encoding": encoding,
    });
    let response = fields.send(
        context,
        "POST",
        "exchanges/:vhost/:exchange/publish",
        &defaults,
    )?;
    let output = &context.output;
    if field(&response, "routed") == true {
        output.print_info("Message published");
    } else {
        output.print_notice("Message published but NOT routed");
    }
    Ok(())
}

fn list(context: &Context, kind: &str, columns: &[String], order: &Order) -> Result<(), Error> {
    let defaults = LISTS
        .iter()
        .find(|(name, _)| *name == kind)
        .map_or("", |(_, defaults)| defaults);
    let mut response = context.client.get(&[&kind.replace('_', "-")])?;
    if let (Some(vhost), Some(objects)) = (&context.vhost, response.as_array_mut()) {
        objects.retain(|object| {
            object
                .get("vhost")
                .or_else(|| object.pointer("/queue/vhost"))
                .is_none_or(|name| name == vhost)
        });
    }
    if let Some(objects) = response.as_array_mut() {
        if let Some(key) = &order.sort {
            objects.sort_by(|a, b| compare(field(a, key), field(b, key)));
        }
        if order.sort_reverse {
            objects.reverse();
        }
    }
    print_objects(context, &response, columns, defaults);
    Ok(())
}

/// Numbers are compared by their values, and follow all other values, which are compared as text.
fn compare(a: &Value, b: &Value) -> Ordering {
    match (a.as_f64(), b.as_f64()) {
        (Some(a), Some(b)) => a.total_cmp(&b),
        (Some(_), None) => Ordering::Greater,
        (None, Some(_)) => Ordering::Less,
        (None, None) => value_text(a).cmp(&value_text(b)),
    }
}

/// Prints one object or a list as a table. If the user has chosen no columns, it uses the
/// space-separated `defaults`, or prints the whole response if the format is JSON.
fn print_objects(context: &Context, response: &Value, chosen_columns: &[String], defaults: &str) {
    let columns: Vec<&str> = match chosen_columns {
        [] if context.output.is_json() => return print_line(&response.to_string()),
        [] => defaults.split(' ').collect(),
        chosen_columns => chosen_columns.iter().map(String::as_str).collect(),
    };
    let objects = if response.is_array() {
        array_items(response)
    } else {
        std::slice::from_ref(response)
    };
    let row = |object| {
        columns
            .iter()
            .map(|column| field(object, column).clone())
            .collect()
    };
    context
        .output
        .print_table(&columns, &objects.iter().map(row).collect::<Vec<_>>());
}

/// The kinds of object that can be declared and deleted, each with the template of its path.
const OBJECTS: [(&str, &str); 10] = [
    ("queue", "queues/:vhost/:name"),
    ("exchange", "exchanges/:vhost/:name"),
    (
        "binding",
        "bindings/:vhost/e/:source/:destination_type/:destination/:properties_key",
    ),
    ("vhost", "vhosts/:name"),
    ("user", "users/:name"),
    ("permission", "permissions/:vhost/:user"),
    ("policy", "policies/:vhost/:name"),
    ("operator_policy", "operator-policies/:vhost/:name"),
    ("parameter", "parameters/:component/:vhost/:name"),
    ("vhost_limit", "vhost-limits/:vhost/:name"),
];

/// The kinds of list, each with its default columns.
const LISTS: [(&str, &str); 15] = [
    ("queues", "name messages"),
    ("exchanges", "name type"),
    ("bindings", "source destination routing_key"),
    ("connections", "name user channels"),
    ("channels", "name user"),
    ("consumers", "queue.name consumer_tag prefetch_count"),
    ("vhosts", "name messages"),
    ("users", "name tags"),
    ("permissions", "user vhost configure write read"),
    (
        "policies",
        "vhost name apply-to definition pattern priority",
    ),
    (
        "operator_policies",
        "vhost name apply-to definition pattern priority",
    ),
    ("parameters", "vhost component name value"),
    ("vhost_limits", "vhost value"),
    ("nodes", "name type mem_used"),
    (
        "overview",
        "rabbitmq_version cluster_name queue_totals.messages object_totals.queues",
    ),
];
