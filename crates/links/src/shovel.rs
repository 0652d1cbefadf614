//! Parses the definition of a shovel, which has RabbitMQ's keys, into a [`Spec`].

use std::time::Duration;

use menzil_model::{Name, Properties, Table, TableBuilder, Value as Field};
use serde_json::Value;

use crate::keys::{DefinitionReader, levels, parse_bool, parse_whole_number};
use crate::rewrite::{ForwardingHeader, ImportTarget, Rewrite};
use crate::spec::{
    Consumer, DEFAULT_PREFETCH, DeleteAfter, Destination, MessageLimit, Options, Queue, Source,
    Spec, UnroutableAction, shorten_name,
};
use crate::uri::{Protocol, Uri, has_http_destination};
use crate::webhook::{self, Webhook};

/// The former names of keys, each with its current name.
const OLD_NAMES: [(&str, &str); 5] = [
    ("prefetch-count", "src-prefetch-count"),
    ("delete-after", "src-delete-after"),
    ("add-forward-headers", "dest-add-forward-headers"),
    ("add-timestamp-header", "dest-add-timestamp-header"),
    ("publish-properties", "dest-publish-properties"),
];

/// RabbitMQ accepts these for an AMQP 1.0 destination, and has ignored these keys since 4.2,
/// because the standard forbids changes to the bare message.
const IGNORED_AMQP10_KEYS: [&str; 3] = [
    "dest-properties",
    "dest-application-properties",
    "dest-message-annotations",
];

pub(crate) const DROP_UNROUTABLE: &str = "dest-drop-unroutable";

/// The keys that a link's status and the header `x-shovelled` repeat.
pub(crate) const ROUTE_KEYS: [&str; 8] = [
    "src-queue",
    "src-exchange",
    "src-exchange-key",
    "src-address",
    "dest-queue",
    "dest-exchange",
    "dest-exchange-key",
    "dest-address",
];

/// The identity of the shovel whose definition is read.
#[derive(Default)]
pub(crate) struct ShovelContext<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) vhost: &'a str,
    pub(crate) name: &'a str,
    /// The identifier from the shovel's stored state, which makes its generated names unique.
    pub(crate) id: u32,
    /// Whether the shovel is defined in the settings file, and not by a runtime parameter.
    pub(crate) is_static: bool,
    /// Whether queues must already exist by default (the setting `shovel_predeclared`).
    pub(crate) is_predeclared: bool,
}

impl ShovelContext<'_> {
    fn unique_name(&self) -> Name {
        shorten_name(format!("shovel-{:08x}: {}", self.id, self.name).as_bytes())
    }
}

/// Parses and validates a definition. An error begins with the key that is wrong.
pub(crate) fn parse_definition(value: &Value, context: &ShovelContext<'_>) -> Result<Spec, String> {
    let mut keys = DefinitionReader::from_json(value)?;
    for (old, new) in OLD_NAMES {
        keys.accept_alias(old, new);
    }

    let source_protocol = read_protocol(&mut keys, "src-protocol")?;
    let source_uris = keys.take_uris("src-uri", source_protocol, "/")?;
    let (destination_protocol, destination_uris) = if has_http_destination(value) {
        (Protocol::Http, vec![read_http_destination(&mut keys)?])
    } else {
        let protocol = read_protocol(&mut keys, "dest-protocol")?;
        (protocol, keys.take_uris("dest-uri", protocol, "/")?)
    };
    let source = read_source(&mut keys, source_protocol, destination_protocol, context)?;
    let consumer = read_consumer(&mut keys, context)?;

    let queue = read_queue(&mut keys, "dest", destination_protocol, context)?;
    let import_into = read_import(&mut keys, queue.as_ref(), &source_uris, &destination_uris)?;
    let (exchange, key) = if import_into.is_some() {
        (None, None)
    } else {
        read_route(&mut keys, queue.as_ref(), destination_protocol)?
    };

    let has_same_queue_name = match (&source, &queue) {
        (Source::Queue(source), Some(destination)) => source.name == destination.name,
        _ => false,
    };
    let delete_after = read_delete_after(&mut keys, source_protocol, context.is_static)?;
    let is_loop = has_same_queue_name && source_uris == destination_uris;
    let runs_forever = delete_after == DeleteAfter::default();
    if is_loop && runs_forever {
        return Err("dest-queue: it is the source, so messages would circle forever".to_owned());
    }

    let rewrite = Rewrite {
        exchange,
        routing_key: key,
        properties: keys
            .take("dest-publish-properties", read_properties)?
            .unwrap_or_default(),
        forwarding_header: keys
            .take_bool("dest-add-forward-headers")?
            .then(|| ForwardingHeader::Shovel(forward_header(value, context, &destination_uris))),
        adds_timestamp: keys.take_bool("dest-add-timestamp-header")?,
        adds_annotations: matches!(destination_protocol, Protocol::Amqp10 | Protocol::Local),
        keeps_user_id: true,
        import_into,
    };
    let unroutable = read_unroutable(&mut keys, queue.as_ref())?;
    let prefetch = default_prefetch(&destination_uris);
    let mut options = Options::parse(&mut keys, "src-prefetch-count", prefetch)?;
    options.acks_on_publish &= destination_protocol != Protocol::Http;

    let ignored_keys = take_ignored_keys(&mut keys, destination_protocol)?;
    keys.finish("a shovel with these ends")?;
    levels::check_declared(value)?;
    Ok(Spec {
        source_uris,
        source,
        consumer,
        destination_uris,
        destination: Destination { queue, unroutable },
        rewrite,
        options,
        lifetime: delete_after,
        ignored_keys,
    })
}

/// An HTTP shovel takes few messages ahead, because its queue's pause and rate no longer apply to
/// those.
fn default_prefetch(destination_uris: &[Uri]) -> u32 {
    const MESSAGES_PER_REQUEST: usize = 8;
    destination_uris
        .first()
        .and_then(|uri| uri.webhook.as_ref())
        .and_then(|webhook| u32::try_from(webhook.concurrency * MESSAGES_PER_REQUEST).ok())
        .unwrap_or(DEFAULT_PREFETCH)
}

/// Refuses a shovel whose source is the default exchange. This check is separate from parsing,
/// because RabbitMQ also stores such a definition and fails only when it runs it.
pub(crate) fn check_source_exchange(spec: Spec) -> Result<Spec, String> {
    match &spec.source {
        Source::Exchange { exchange, .. } if exchange.is_empty() => Err(
            "src-exchange: no queue can be bound to the default exchange: set src-queue instead"
                .to_owned(),
        ),
        _ => Ok(spec),
    }
}

/// Whether the key `internal` protects the shovel from deletion.
pub fn is_protected(value: &Value) -> bool {
    value.get("internal").and_then(parse_bool) == Some(true)
}

/// Reads the keys of an HTTP destination, and refuses those that need a broker.
fn read_http_destination(keys: &mut DefinitionReader) -> Result<Uri, String> {
    let error = |key: &str| format!("{key}: it does not apply to an HTTP dest-uri: remove it");
    for key in ["dest-queue", "dest-exchange", "dest-exchange-key"] {
        if keys.take_nonempty_name(key)?.is_some() {
            return Err(error(key));
        }
    }
    if keys.take_bool(DROP_UNROUTABLE)? {
        return Err(error(DROP_UNROUTABLE));
    }
    read_webhook(keys).map(Uri::from_webhook)
}

/// Reads the exchange and the routing key to publish with. Where one is `None`, each message keeps
/// its own.
fn read_route(
    keys: &mut DefinitionReader,
    queue: Option<&Queue>,
    protocol: Protocol,
) -> Result<(Option<Name>, Option<Name>), String> {
    if protocol == Protocol::Amqp10 {
        return Ok((None, None));
    }
    match (
        queue,
        keys.take_name("dest-exchange")?,
        keys.take_name("dest-exchange-key")?,
    ) {
        (None, exchange, key) => Ok((exchange, key)),
        (Some(_), Some(exchange), _) if !exchange.is_empty() => {
            Err("dest-exchange: set it or dest-queue, not both".to_owned())
        }
        // A queue is reached through the default exchange, with its name as the routing key.
        (Some(queue), ..) => Ok((Some(Name::empty()), Some(queue.name.clone()))),
    }
}

fn read_webhook(keys: &mut DefinitionReader) -> Result<Webhook, String> {
    // Tools for RabbitMQ send the default protocol with every definition.
    keys.take_choice("dest-protocol", &[("http", ()), ("amqp091", ())])?;
    let mut webhook = keys
        .take("dest-uri", Webhook::parse)?
        .ok_or("dest-uri: it is required")?;
    let headers = keys.take("dest-headers", webhook::read_headers)?;
    webhook.headers.extend(headers.unwrap_or_default());
    webhook.signing_key = keys.take("dest-signature-secret", webhook::read_signing_key)?;
    webhook.ca_file = keys.take("dest-cacertfile", |path| {
        webhook::read_text(path).map(str::to_owned)
    })?;
    if let Some(count) = keys.take_number("dest-concurrency", 1, 128)? {
        webhook.concurrency = count as usize;
    }
    if let Some(seconds) = keys.take_number("dest-timeout", 1, 3600)? {
        webhook.timeout = Duration::from_secs(seconds.into());
    }
    Ok(webhook)
}

fn read_consumer(
    keys: &mut DefinitionReader,
    context: &ShovelContext<'_>,
) -> Result<Consumer, String> {
    Ok(Consumer {
        tag: keys
            .take_nonempty_name("src-consumer-name")?
            .unwrap_or_else(|| shorten_name(format!("shovel-{}", context.name).as_bytes())),
        name: context.unique_name(),
        arguments: keys.take_table("src-consumer-args")?,
        federated_queue: None,
    })
}

/// Accepts the keys that have no effect on forwarding, and returns those that the link must log.
fn take_ignored_keys(
    keys: &mut DefinitionReader,
    destination_protocol: Protocol,
) -> Result<Vec<&'static str>, String> {
    let ignored_keys = IGNORED_AMQP10_KEYS
        .into_iter()
        .filter(|key| destination_protocol == Protocol::Amqp10 && keys.ignore(key))
        .collect();
    // RabbitMQ's plugins mark their own shovels with these keys. They are read here only so that
    // `finish` does not report them as unknown.
    keys.take_bool("internal")?;
    keys.ignore("internal_owner");
    Ok(ignored_keys)
}

fn read_protocol(keys: &mut DefinitionReader, key: &str) -> Result<Protocol, String> {
    Ok(keys
        .take_choice(key, &Protocol::NAMES)?
        .unwrap_or(Protocol::Amqp091))
}

/// Reads the keys of an import, in which messages enter a local queue with their original exchange
/// and routing key. Returns `None` without `dest-import`.
fn read_import(
    keys: &mut DefinitionReader,
    queue: Option<&Queue>,
    source_uris: &[Uri],
    destination_uris: &[Uri],
) -> Result<Option<ImportTarget>, String> {
    if !keys.take_bool("dest-import")? {
        return Ok(None);
    }
    if keys.contains("src-consumer-wait")
        && source_uris
            .iter()
            .any(|uri| uri.protocol != Protocol::Amqp091)
    {
        return Err("src-consumer-wait: it needs an AMQP 0-9-1 src-uri with a host".to_owned());
    }
    match queue {
        Some(queue)
            if destination_uris
                .iter()
                .all(|uri| uri.protocol == Protocol::Local) =>
        {
            Ok(Some(ImportTarget {
                queue: queue.name.clone(),
                allows_transient: keys.take_bool("dest-allow-transient")?,
                disconnects_max: keys.take_number("src-disconnects-max", 1, u32::MAX)?,
                consumer_wait: keys.take_seconds("src-consumer-wait")?,
            }))
        }
        _ => Err("dest-import: it needs dest-queue, and a dest-uri without a host".to_owned()),
    }
}

fn read_unroutable(
    keys: &mut DefinitionReader,
    queue: Option<&Queue>,
) -> Result<UnroutableAction, String> {
    match (keys.take_bool(DROP_UNROUTABLE)?, queue) {
        (false, _) => Ok(UnroutableAction::Retry),
        (true, None) => Ok(UnroutableAction::Drop),
        (true, Some(_)) => Err(format!(
            "{DROP_UNROUTABLE}: it applies to exchanges, not to dest-queue or dest-address: remove it"
        )),
    }
}

/// Reads the queue or the AMQP 1.0 address of one side, which is `"src"` or `"dest"`.
fn read_queue(
    keys: &mut DefinitionReader,
    side: &str,
    protocol: Protocol,
    context: &ShovelContext<'_>,
) -> Result<Option<Queue>, String> {
    let is_predeclared =
        keys.take_bool_or(&format!("{side}-predeclared"), context.is_predeclared)?;
    let (name, arguments) = if protocol == Protocol::Amqp10 {
        let key = format!("{side}-address");
        let address = keys
            .take_nonempty_name(&key)?
            .ok_or_else(|| keys.missing_key_error(&key, "an AMQP 1.0 end needs one"))?;
        (Some(address), Table::empty())
    } else {
        let arguments = keys.take_table(&format!("{side}-queue-args"))?;
        (
            keys.take_nonempty_name(&format!("{side}-queue"))?,
            arguments,
        )
    };
    Ok(name.map(|name| Queue {
        is_predeclared,
        ..Queue::new(name, arguments)
    }))
}

fn read_source(
    keys: &mut DefinitionReader,
    protocol: Protocol,
    destination_protocol: Protocol,
    context: &ShovelContext<'_>,
) -> Result<Source, String> {
    let exchange = keys.take_name("src-exchange")?;
    // An HTTP shovel must be able to give its own queue no delivery limit.
    let has_exchange = exchange.as_ref().is_some_and(|name| !name.is_empty());
    let own_arguments = if has_exchange && destination_protocol == Protocol::Http {
        keys.take_table("src-queue-args")?
    } else {
        Table::empty()
    };
    let queue = read_queue(keys, "src", protocol, context)?;
    let key = keys
        .take_name("src-exchange-key")?
        .unwrap_or_else(Name::empty);
    match (queue, exchange) {
        (Some(_), _) if has_exchange => {
            Err("src-exchange: a shovel has one source: remove this or the other".to_owned())
        }
        (Some(queue), _) => Ok(Source::Queue(queue)),
        (None, Some(exchange)) => Ok(Source::Exchange {
            queue: Queue::new(context.unique_name(), own_arguments),
            exchange,
            key,
        }),
        (None, None) => Err(keys.missing_key_error("src-queue", "set it or src-exchange")),
    }
}

fn read_delete_after(
    keys: &mut DefinitionReader,
    protocol: Protocol,
    is_static: bool,
) -> Result<DeleteAfter, String> {
    let messages = keys.take("src-delete-after", |value| {
        match (value.as_str(), parse_whole_number(value)) {
            (Some("never"), _) => Ok(None),
            (Some("queue-length"), _) if protocol == Protocol::Amqp10 => {
                Err("an AMQP 1.0 source does not report its length: give a number".to_owned())
            }
            (Some("queue-length"), _) => Ok(Some(MessageLimit::QueueLength)),
            (_, Some(count)) => Ok(Some(MessageLimit::Exactly(count))),
            _ => Err("it must be never, queue-length or a number of messages".to_owned()),
        }
    })?;
    let seconds = keys.take_number("src-delete-after-duration", 1, u32::MAX)?;
    let delete_after = DeleteAfter {
        messages: messages.flatten(),
        duration: seconds.map(|seconds| Duration::from_secs(seconds.into())),
    };
    if is_static && delete_after != DeleteAfter::default() {
        return Err("src-delete-after: only a dynamic shovel can delete itself".to_owned());
    }
    Ok(delete_after)
}

/// Reads and encodes the properties that replace those of each message.
fn read_properties(value: &Value) -> Result<Vec<u8>, String> {
    // RabbitMQ exports an empty object as an empty list.
    if value.as_array().is_some_and(Vec::is_empty) {
        return Ok(Vec::new());
    }
    let mut keys = DefinitionReader::from_json(value).map_err(|_| "it must be an object")?;
    let content_type = keys.take_name("content_type")?;
    let content_encoding = keys.take_name("content_encoding")?;
    let correlation_id = keys.take_name("correlation_id")?;
    let reply_to = keys.take_name("reply_to")?;
    let expiration = keys.take_name("expiration")?;
    let message_id = keys.take_name("message_id")?;
    let kind = keys.take_name("type")?;
    let user_id = keys.take_name("user_id")?;
    let app_id = keys.take_name("app_id")?;
    let cluster_id = keys.take_name("cluster_id")?;

    let octet = |number: Option<u32>| number.and_then(|number| number.try_into().ok());
    let properties = Properties {
        content_type: content_type.as_ref().map(Name::as_bytes),
        content_encoding: content_encoding.as_ref().map(Name::as_bytes),
        correlation_id: correlation_id.as_ref().map(Name::as_bytes),
        reply_to: reply_to.as_ref().map(Name::as_bytes),
        expiration: expiration.as_ref().map(Name::as_bytes),
        message_id: message_id.as_ref().map(Name::as_bytes),
        kind: kind.as_ref().map(Name::as_bytes),
        user_id: user_id.as_ref().map(Name::as_bytes),
        app_id: app_id.as_ref().map(Name::as_bytes),
        cluster_id: cluster_id.as_ref().map(Name::as_bytes),
        delivery_mode: octet(keys.take_number("delivery_mode", 1, 2)?),
        priority: octet(keys.take_number("priority", 0, 255)?),
        timestamp: keys.take_u64("timestamp", 0, u64::MAX)?,
        headers: None,
    };
    keys.finish("message properties")?;
    let mut encoded = Vec::new();
    properties.write(&mut encoded);
    Ok(encoded)
}

/// Builds the shovel's entry for the header `x-shovelled`.
fn forward_header(value: &Value, context: &ShovelContext<'_>, destinations: &[Uri]) -> Table {
    let identity = [
        ("shovelled-by", context.cluster),
        (
            "shovel-type",
            if context.is_static {
                "static"
            } else {
                "dynamic"
            },
        ),
        ("shovel-name", context.name),
        ("shovel-vhost", context.vhost),
    ];
    let route = ROUTE_KEYS
        .into_iter()
        .filter_map(|key| Some((key, value.get(key)?.as_str()?)));
    // The header is added before one of several destinations is chosen.
    let destination = match destinations {
        [only] => Some(("dest-uri", only.redacted.as_str())),
        _ => None,
    };
    let mut table = TableBuilder::new();
    for (key, text) in identity.into_iter().chain(destination).chain(route) {
        table = table.field(key, Field::LongString(text.as_bytes()));
    }
    table.build()
}
