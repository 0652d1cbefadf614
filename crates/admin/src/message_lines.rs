//! Reads and writes messages as JSON lines, for exports and for `--format json`. The field names
//! and encodings are those of the management API.
//!
//! Invariant: reading a line that was written here gives the same message.

mod import;
mod mark;
mod values;

use menzil_base::message_line::MessageLine;
use menzil_client::{Bytes, Message, Properties, ShortString};
use serde_json::value::RawValue;

pub use self::import::EncodeError;
pub use self::mark::{EXPORT_LINE_PREFIX, Mark};
use self::values::{self as read, Object};

const FIELDS: &str = "exchange, routing_key, properties, payload or payload_encoding";
/// The informational fields that the management API adds to a message. [`read()`] ignores them.
const API_FIELDS: [&str; 9] = [
    "message_count",
    "redelivered",
    "id",
    "state",
    "holder",
    "arrived_at",
    "retry_at",
    "offset",
    "time",
];
/// The description of the `menzil` field's expected value, for error messages.
const MARK: &str = "what `menzil messages export` of this or an earlier release writes";
const PROPERTIES: &str = "content_type, content_encoding, headers, delivery_mode, priority, \
    correlation_id, reply_to, expiration, message_id, timestamp, type, user_id, app_id or \
    cluster_id; put other values in headers";

pub struct ParsedLine {
    pub message: Message,
    /// The export metadata, which only exports of release 0.4.0 and later have.
    pub metadata: Option<Mark>,
}

/// Parses one line. Omitted fields are empty, and the message is persistent by default.
pub fn read(line: &[u8]) -> Result<ParsedLine, String> {
    let object: Object<'_> =
        serde_json::from_slice(line).map_err(|error| describe_json_error(&error))?;
    // The exchange, the routing key and the body start empty.
    let mut message = Message::new("", "", "");
    let mut mark = None;
    let mut is_base64 = false;
    let mut payload_bytes = None;
    // The API always includes `payload_bytes`. Without it, a line such as `{"id": 1}` is probably a
    // message body that was not wrapped in `payload`, and must be refused.
    let is_from_api = object.contains_key("payload_bytes");
    object.for_each_member(|name, value| {
        match name {
            "menzil" => mark = Some(read::parse(value, MARK)?),
            "exchange" => message.exchange = read::parse_bytes(value)?.into(),
            "routing_key" => message.routing_key = read::parse_bytes(value)?.into(),
            "properties" if read::is_empty_array(value) => {}
            "properties" => read::parse_object(value)?.for_each_member(|name, value| {
                read_property(&mut message.properties, name, value)
            })?,
            "payload" => message.body = read_payload(value)?,
            "payload_encoding" => match read::parse_string(value).as_deref() {
                Ok("string") => {}
                Ok("base64") => is_base64 = true,
                _ => return Err(r#"expected "string" or "base64""#.into()),
            },
            "payload_bytes" => payload_bytes = Some(read::parse_number::<usize>(value)?),
            _ if is_from_api && API_FIELDS.contains(&name) => {}
            _ => return Err(format!("unknown field; use {FIELDS}")),
        }
        Ok(())
    })?;
    if is_base64 {
        message.body = read::parse_base64(&String::from_utf8_lossy(&message.body))
            .map_err(|reason| format!("payload: {reason}"))?;
    }
    if payload_bytes.is_some_and(|whole| message.body.len() < whole) {
        return Err(
            "the payload is shorter than payload_bytes; get the message without truncate, \
                    or remove payload_bytes if you edited it"
                .into(),
        );
    }
    Ok(ParsedLine {
        message,
        metadata: mark,
    })
}

fn describe_json_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let cause = if error.is_data() {
        "not an object"
    } else {
        // The position is removed: it always says line 1, and its column would prevent equal errors
        // on consecutive lines from being reported together.
        text.rsplit_once(" at line ")
            .map_or(&*text, |(cause, _)| cause)
    };
    format!(r#"invalid JSON ({cause}); write one object per line, such as {{"payload":"hello"}}"#)
}

fn read_payload(value: &RawValue) -> Result<Bytes, String> {
    read::parse_string(value)
        .map(Bytes::from)
        .map_err(|reason| format!(r#"{reason}; write a JSON body as in "{{\"a\":1}}""#))
}

/// Sets the property `name`, or removes it if the value is `null`.
fn read_property(to: &mut Properties, name: &str, value: &RawValue) -> Result<(), String> {
    let value = Some(value).filter(|value| value.get() != "null");
    let text = || {
        value
            .map(|value| read::parse_bytes(value).map(ShortString::from))
            .transpose()
    };
    match name {
        "content_type" => to.content_type = text()?,
        "content_encoding" => to.content_encoding = text()?,
        "headers" => to.headers = value.map(read::parse_table).transpose()?,
        "delivery_mode" => to.delivery_mode = value.map(read::parse_number).transpose()?,
        "priority" => to.priority = value.map(read::parse_number).transpose()?,
        "correlation_id" => to.correlation_id = text()?,
        "reply_to" => to.reply_to = text()?,
        "expiration" => to.expiration = text()?,
        "message_id" => to.message_id = text()?,
        "timestamp" => to.timestamp = value.map(read::parse_number).transpose()?,
        "type" => to.kind = text()?,
        "user_id" => to.user_id = text()?,
        "app_id" => to.app_id = text()?,
        "cluster_id" => to.cluster_id = text()?,
        _ => return Err(format!("unknown property; use {PROPERTIES}")),
    }
    Ok(())
}

/// Appends a line without its newline.
pub fn write(message: &Message, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let line = MessageLine {
        exchange: message.exchange.as_bytes(),
        routing_key: message.routing_key.as_bytes(),
        properties: message.properties.borrowed(),
        body: &message.body,
    };
    serde_json::to_writer(out, &line)
}
