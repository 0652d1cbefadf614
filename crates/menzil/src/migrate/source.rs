//! Reads the state of the broker that is migrated (the source) from its management API.

use std::collections::BTreeSet;
use std::io::Read as _;

use menzil_ctl::Client;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The maximum size of a response. Menzil does not import larger definitions.
const RESPONSE_BYTES_MAX: u64 = 256 << 20;
/// The largest page size that RabbitMQ accepts.
const PAGE_SIZE: usize = 500;
const PAGES_MAX: usize = 2_000;

const QUEUES: &str = "queues?enable_queue_totals=true&columns=vhost,name,type,\
                      policy,effective_policy_definition,state,consumers,messages,message_bytes,\
                      messages_ready,messages_unacknowledged,messages_dlx,messages_delayed";
const EXCHANGES: &str =
    "exchanges?columns=vhost,name,type,durable,auto_delete,internal,arguments,messages_delayed";
const SESSIONS: &str = "mqtt/sessions?columns=vhost,client_id,queued,in_flight";
const CONNECTIONS: &str = "connections?columns=vhost,name,user,protocol,peer_host";

/// The responses of the source. Any field may be missing: that depends on the version, and on
/// whether statistics are collected.
pub(super) struct Source {
    pub(super) overview: Value,
    pub(super) is_menzil: bool,
    pub(super) nodes: Vec<Value>,
    pub(super) queues: Vec<Value>,
    pub(super) exchanges: Vec<Value>,
    pub(super) connections: Vec<Value>,
    /// The MQTT sessions of a Menzil source, which it does not list as queues.
    pub(super) sessions: Vec<Value>,
    /// The source's exported definitions, adjusted for an import into Menzil.
    pub(super) definitions: Map<String, Value>,
}

impl Source {
    pub(super) fn read(client: &Client) -> Result<Self, String> {
        let overview: Value = get(client, "overview")?;
        if text_field(&overview, "rabbitmq_version").is_empty() {
            return Err(NOT_AN_API.to_owned());
        }
        let definitions: Map<String, Value> = get(client, "definitions")?;
        let is_menzil = definitions.get("product_name").and_then(Value::as_str) == Some("Menzil");
        // Read exchanges before queues, so that a delayed message that moves to a queue between the
        // two requests is still counted.
        let mut exchanges = get_all_pages(client, EXCHANGES)?;
        if is_menzil {
            add_delayed_counts(client, &mut exchanges)?;
        }
        let mut source = Self {
            overview,
            is_menzil,
            definitions,
            nodes: get(client, "nodes")?,
            queues: get_all_pages(client, QUEUES)?,
            exchanges,
            connections: get_all_pages(client, CONNECTIONS)?,
            sessions: if is_menzil {
                get_all_pages(client, SESSIONS)?
            } else {
                Vec::new()
            },
        };
        source.add_internal_exchanges();
        source.remove_mqtt_sessions();
        source.pause_links();
        // The migration's own shovels declare these queues.
        source.queues.retain(|queue| {
            !text_field(queue, "name").starts_with(menzil_links::LOCK_QUEUE_PREFIX)
        });
        Ok(source)
    }

    /// The entries of a section of the definitions.
    pub(super) fn section(&self, name: &str) -> &[Value] {
        let entries = self.definitions.get(name).and_then(Value::as_array);
        entries.map_or(&[], Vec::as_slice)
    }

    /// The plugins that are enabled on any node.
    pub(super) fn plugins(&self) -> BTreeSet<&str> {
        let lists = self
            .nodes
            .iter()
            .map(|node| array_field(node, "enabled_plugins"));
        lists.flatten().filter_map(Value::as_str).collect()
    }

    /// Adds the internal exchanges to the definitions, because RabbitMQ exports only their
    /// bindings.
    fn add_internal_exchanges(&mut self) {
        let exported: BTreeSet<_> = self.section("exchanges").iter().map(object_key).collect();
        let is_missing = |exchange: &&Value| {
            bool_field(exchange, "internal")
                && !text_field(exchange, "name").starts_with("amq.")
                && !exported.contains(&object_key(exchange))
        };
        let missing: Vec<Value> = self.exchanges.iter().filter(is_missing).cloned().collect();
        if let Some(Value::Array(exchanges)) = self.definitions.get_mut("exchanges") {
            exchanges.extend(missing);
        }
    }

    /// Marks shovels and upstreams as paused. The source still runs them, and a second copy would
    /// take their messages.
    fn pause_links(&mut self) {
        if let Some(Value::Array(parameters)) = self.definitions.get_mut("parameters") {
            let links = parameters.iter_mut().filter(|parameter| is_link(parameter));
            for link in links.filter_map(Value::as_object_mut) {
                link.insert("paused".to_owned(), true.into());
            }
        }
    }

    /// Removes the queues of RabbitMQ's MQTT sessions. Menzil's sessions would never consume from
    /// them, so they would only grow.
    fn remove_mqtt_sessions(&mut self) {
        if let Some(Value::Array(queues)) = self.definitions.get_mut("queues") {
            queues.retain(|queue| !is_mqtt_session(text_field(queue, "name")));
        }
        if let Some(Value::Array(bindings)) = self.definitions.get_mut("bindings") {
            bindings.retain(|binding| {
                text_field(binding, "destination_type") != "queue"
                    || !is_mqtt_session(text_field(binding, "destination"))
            });
        }
    }
}

/// Adds `messages_delayed` to the exchanges of a Menzil source, which has a separate route for it.
fn add_delayed_counts(client: &Client, exchanges: &mut [Value]) -> Result<(), String> {
    const PATH: &str = "delayed-exchanges";
    let delayed: Vec<Value> = match client.stream(PATH) {
        // Menzil 0.1.0 does not have this route.
        Err(error) if error.status == Some(404) => return Ok(()),
        other => parse(other.map_err(|error| describe_api_error(&error))?, PATH)?,
    };
    for entry in &delayed {
        if let Some(Value::Object(exchange)) = exchanges
            .iter_mut()
            .find(|other| object_key(other) == object_key(entry))
        {
            let count = number_field(entry, "waiting");
            exchange.insert("messages_delayed".to_owned(), count.into());
        }
    }
    Ok(())
}

/// Whether RabbitMQ's MQTT plugin declared the queue of this name.
pub(super) fn is_mqtt_session(queue: &str) -> bool {
    let rest = queue.strip_prefix("mqtt-subscription-");
    rest.is_some_and(|rest| rest.ends_with("qos0") || rest.ends_with("qos1"))
        || queue.starts_with("mqtt-will-")
}

/// The virtual host and name of an object.
pub(super) fn object_key(object: &Value) -> (&str, &str) {
    (text_field(object, "vhost"), text_field(object, "name"))
}

/// Formats the name and virtual host of a listed queue for the command's output.
pub(super) fn describe_queue(queue: &Value) -> String {
    describe_queue_by_name(text_field(queue, "vhost"), text_field(queue, "name"))
}

pub(super) fn describe_queue_by_name(vhost: &str, queue: &str) -> String {
    format!("queue {queue:?} in vhost {vhost:?}")
}

pub(super) fn text_field<'a>(object: &'a Value, field: &str) -> &'a str {
    let value = object.get(field).and_then(Value::as_str);
    value.unwrap_or_default()
}

pub(super) fn number_field(object: &Value, field: &str) -> Option<u64> {
    object.get(field)?.as_u64()
}

pub(super) fn bool_field(object: &Value, field: &str) -> bool {
    object.get(field).and_then(Value::as_bool) == Some(true)
}

pub(super) fn array_field<'a>(object: &'a Value, field: &str) -> &'a [Value] {
    let list = object.get(field).and_then(Value::as_array);
    list.map_or(&[], Vec::as_slice)
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Page {
    /// Without statistics, RabbitMQ does not divide some lists into pages.
    Whole(Vec<Value>),
    Part {
        items: Vec<Value>,
        page_count: usize,
    },
}

fn get_all_pages(client: &Client, path: &str) -> Result<Vec<Value>, String> {
    let mut entries = Vec::new();
    for page in 1..=PAGES_MAX {
        let path = format!("{path}&page={page}&page_size={PAGE_SIZE}");
        let response = match client.stream(&path) {
            // The list has become shorter since the previous page.
            Err(error) if page > 1 && error.status == Some(400) => return Ok(entries),
            other => other.map_err(|error| describe_api_error(&error))?,
        };
        match parse(response, &path)? {
            Page::Whole(items) => return Ok(items),
            Page::Part { items, page_count } => {
                entries.extend(items);
                if page >= page_count {
                    return Ok(entries);
                }
            }
        }
    }
    let limit = PAGES_MAX * PAGE_SIZE;
    Err(format!(
        "--from: the source has more than {limit} {}",
        without_query(path)
    ))
}

fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, String> {
    parse(
        client
            .stream(path)
            .map_err(|error| describe_api_error(&error))?,
        path,
    )
}

fn parse<T: DeserializeOwned>(response: impl std::io::Read, path: &str) -> Result<T, String> {
    let failure =
        |reason: &dyn std::fmt::Display| format!("--from: /api/{}: {reason}", without_query(path));
    let mut response = response.take(RESPONSE_BYTES_MAX + 1);
    let mut bytes = Vec::new();
    response
        .read_to_end(&mut bytes)
        .map_err(|error| failure(&error))?;
    if response.limit() == 0 {
        return Err(failure(&"the response is larger than 256 MiB"));
    }
    // Discard the parser's error, because it could quote credentials from the response.
    serde_json::from_slice(&bytes).map_err(|_| NOT_AN_API.to_owned())
}

fn without_query(path: &str) -> &str {
    path.split('?').next().unwrap_or_default()
}

const NOT_AN_API: &str = "--from: the response is not from RabbitMQ's management API; check the \
                          port (usually 15672) and the path prefix";

/// Rewrites an error of the API client so that its advice refers to the `--from` flags.
fn describe_api_error(error: &menzil_ctl::Error) -> String {
    let message = error.to_string().replace("--ca-file", "--from-ca-file");
    let (reason, fix) = match error.status {
        Some(401 | 403) => (
            // Cut off the client's advice, which names Menzil commands.
            message.split("; ").next().unwrap_or_default(),
            "; put the login of a user with the administrator tag into the URL",
        ),
        Some(300..=399 | 404) => (
            &*message,
            "; check the scheme, the port and the path prefix",
        ),
        Some(_) | None => (&*message, ""),
    };
    format!("--from: {reason}{fix}")
}

/// Whether a parameter is a shovel or a federation upstream.
pub(super) fn is_link(parameter: &Value) -> bool {
    ["shovel", "federation-upstream"].contains(&text_field(parameter, "component"))
}
