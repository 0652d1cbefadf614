//! Builds queue declarations, queue names and consumer arguments from the headers of a frame.

use base64ct::{Base64UrlUnpadded, Encoding as _};
use md5::{Digest as _, Md5};
use menzil_core::QueueDeclare;
use menzil_model::{Name, Table, TableBuilder, Value};

use self::ArgumentType::{Flag, Integer, Text};
use crate::destination::Kind;
use crate::fault::Fault;
use crate::frame::{Frame, parse_bool, parse_number_header};

#[derive(Clone, Copy)]
enum ArgumentType {
    Text,
    Integer,
    Flag,
}

/// The headers that RabbitMQ turns into queue arguments.
const QUEUE_ARGUMENTS: &[(&str, ArgumentType)] = &[
    ("x-dead-letter-exchange", Text),
    ("x-dead-letter-routing-key", Text),
    ("x-expires", Integer),
    ("x-max-age", Text),
    ("x-max-length", Integer),
    ("x-max-length-bytes", Integer),
    ("x-max-priority", Integer),
    ("x-message-ttl", Integer),
    ("x-queue-type", Text),
    ("x-stream-filter-size-bytes", Integer),
    ("x-stream-max-segment-size-bytes", Integer),
];

/// The headers that become arguments only when a queue is created.
///
/// RabbitMQ ignores these headers. A queue that was imported from RabbitMQ can therefore lack the
/// arguments although its clients send them, and redeclaring it with them would be refused.
const NEW_QUEUE_ARGUMENTS: &[(&str, ArgumentType)] = &[
    ("x-dead-letter-strategy", Text),
    ("x-deduplication", Flag),
    ("x-deduplication-age", Integer),
    ("x-deduplication-header", Text),
    ("x-deduplication-size", Integer),
    ("x-delayed-retry-max", Integer),
    ("x-delayed-retry-min", Integer),
    ("x-delayed-retry-type", Text),
    ("x-delivery-limit", Integer),
    ("x-delivery-rate", Text),
    ("x-group-header", Text),
    ("x-max-unacked", Integer),
    ("x-overflow", Text),
    ("x-single-active-consumer", Flag),
];

const CONSUMER_ARGUMENTS: &[(&str, ArgumentType)] = &[
    ("x-consumer-timeout", Integer),
    ("x-priority", Integer),
    ("x-stream-consumer-name", Text),
    ("x-stream-match-unfiltered", Flag),
];

/// Builds the declaration of the queue for a destination. `existing` holds the queue's current
/// arguments, or is `None` if the queue does not exist.
pub(crate) fn declaration(
    frame: &Frame<'_>,
    kind: Kind,
    queue: Name,
    existing: Option<&Table>,
) -> Result<QueueDeclare, Fault> {
    let mut table = add_arguments(TableBuilder::new(), frame, QUEUE_ARGUMENTS)?;
    if let Some(existing) = existing {
        // Repeat the queue's current values, so that the declaration matches it.
        for (name, _) in NEW_QUEUE_ARGUMENTS {
            if let Some(value) = existing.find(name.as_bytes()) {
                table = table.field(name, value);
            }
        }
    } else {
        table = add_arguments(table, frame, NEW_QUEUE_ARGUMENTS)?;
    }

    let durable = frame
        .bool_header("durable")
        .or_else(|| frame.bool_header("persistent"))
        .unwrap_or(kind == Kind::Queue);
    let exclusive_by_default = !durable || kind == Kind::Exchange;
    let exclusive = frame
        .bool_header("exclusive")
        .unwrap_or(exclusive_by_default);
    let auto_delete_by_default = !durable || kind != Kind::Queue;
    let auto_delete = frame
        .bool_header("auto-delete")
        .unwrap_or(auto_delete_by_default);

    let queue_type = frame.header("x-queue-type").map(<[u8]>::trim_ascii);
    // Quorum queues and streams are always durable, and never exclusive.
    let is_replicated = matches!(queue_type, Some(b"quorum" | b"stream"));
    Ok(QueueDeclare {
        queue,
        passive: false,
        durable: durable || is_replicated,
        exclusive: exclusive && !is_replicated,
        auto_delete,
        nowait: false,
        arguments: table.build(),
        // The queue has a name, so no random bits are needed to generate one.
        entropy: 0,
    })
}

/// Builds the declaration that recreates a deleted `/queue/` destination.
///
/// `previous` is this connection's earlier declaration of the queue. Its arguments apply unless the
/// frame overrides them or asks for another queue type.
pub(crate) fn redeclaration(
    frame: &Frame<'_>,
    previous: &QueueDeclare,
) -> Result<QueueDeclare, Fault> {
    let requested = declaration(frame, Kind::Queue, previous.queue.clone(), None)?;
    if changes_queue_type(&requested.arguments, &previous.arguments) {
        return Ok(requested);
    }

    let mut table = TableBuilder::new();
    for (name, _) in QUEUE_ARGUMENTS.iter().chain(NEW_QUEUE_ARGUMENTS) {
        let new_value = requested.arguments.find(name.as_bytes());
        if let Some(value) = new_value.or_else(|| previous.arguments.find(name.as_bytes())) {
            table = table.field(name, value);
        }
    }

    let changes_flag = |name, new: bool, old: bool| frame.bool_header(name).is_some() && new != old;
    // `persistent:false` describes one message, and must not make a durable queue transient.
    let becomes_durable = frame.bool_header("persistent") == Some(true) && !previous.durable;
    let uses_new_flags = becomes_durable
        || changes_flag("durable", requested.durable, previous.durable)
        || changes_flag("exclusive", requested.exclusive, previous.exclusive)
        || changes_flag("auto-delete", requested.auto_delete, previous.auto_delete);
    let mut declare = if uses_new_flags {
        requested
    } else {
        previous.clone()
    };
    declare.arguments = table.build();
    Ok(declare)
}

fn changes_queue_type(new: &Table, old: &Table) -> bool {
    match (new.find(b"x-queue-type"), old.find(b"x-queue-type")) {
        (None, _) => false,
        (Some(Value::LongString(new)), Some(Value::LongString(old))) => new != old,
        (Some(_), _) => true,
    }
}

pub(crate) fn consumer_arguments(frame: &Frame<'_>) -> Result<Table, Fault> {
    const OFFSET: &str = "x-stream-offset";
    const FILTER: &str = "x-stream-filter";
    let mut table = add_arguments(TableBuilder::new(), frame, CONSUMER_ARGUMENTS)?;
    if let Some(text) = frame.header(OFFSET) {
        let start = if let Some(offset) = text.strip_prefix(b"offset=") {
            Value::I64(parse_number_header(OFFSET, offset)?)
        } else if let Some(seconds) = text.strip_prefix(b"timestamp=") {
            Value::Timestamp(parse_number_header(OFFSET, seconds)?)
        } else {
            Value::LongString(text)
        };
        table = table.field(OFFSET, start);
    }
    if let Some(values) = frame.header(FILTER) {
        table = table.texts(FILTER, values.split(|byte| *byte == b','));
    }
    Ok(table.build())
}

/// Adds those of the `arguments` that the frame has as headers.
fn add_arguments(
    mut table: TableBuilder,
    frame: &Frame<'_>,
    arguments: &[(&str, ArgumentType)],
) -> Result<TableBuilder, Fault> {
    for (name, argument_type) in arguments {
        let Some(text) = frame.header(name).map(<[u8]>::trim_ascii) else {
            continue;
        };
        let value = match argument_type {
            Text => Value::LongString(text),
            Integer => Value::I64(parse_number_header(name, text)?),
            Flag => Value::Bool(
                parse_bool(text).ok_or_else(|| Fault::invalid_header(name, "true or false"))?,
            ),
        };
        table = table.field(name, value);
    }
    Ok(table)
}

/// The `id` of a durable subscription, or `None` if the frame asks for none.
pub(crate) fn durable_id<'a>(frame: &'a Frame<'_>) -> Result<Option<&'a [u8]>, Fault> {
    if frame.bool_header("durable") != Some(true) && frame.bool_header("persistent") != Some(true) {
        return Ok(None);
    }
    match frame.header("id") {
        Some(id) => Ok(Some(id)),
        None => Err(Fault::non_fatal(
            "Missing Header",
            "Header 'id' is required for durable subscriptions",
        )),
    }
}

/// The name that the client has chosen for the queue of a subscription.
pub(crate) fn requested_queue_name(frame: &Frame<'_>) -> Result<Option<Name>, Fault> {
    const HEADER: &str = "x-queue-name";
    let Some(text) = frame.header(HEADER).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let name =
        Name::new(text).ok_or_else(|| Fault::invalid_header(HEADER, "at most 255 bytes long"))?;
    Ok(Some(name))
}

/// Returns the name that RabbitMQ gives to the queue of a durable subscription, so that clients
/// find their imported queues. It is a hash of the tuple `{key, id}` in Erlang's external term
/// format.
pub(crate) fn durable_queue_name(key: &[u8], id: &[u8]) -> Name {
    // These bytes are the format's version, the tag of a small tuple and its number of elements.
    const PAIR: [u8; 3] = [131, 104, 2];
    const EMPTY_STRING: u8 = 106;
    const STRING: u8 = 107;
    let mut hash = Md5::new_with_prefix(PAIR);
    for text in [key, id] {
        if text.is_empty() {
            hash.update([EMPTY_STRING]);
        } else {
            hash.update([STRING]);
            hash.update(u16::try_from(text.len()).unwrap_or(u16::MAX).to_be_bytes());
            hash.update(text);
        }
    }
    subscription_queue_name(&hash.finalize())
}

/// Builds the name of a subscription's queue from a hash or from random bytes.
pub(crate) fn subscription_queue_name(bits: &[u8]) -> Name {
    let suffix = Base64UrlUnpadded::encode_string(bits);
    Name::truncated_from(format!("stomp-subscription-{suffix}").as_bytes())
}
