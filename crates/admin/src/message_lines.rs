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
use self::values::Object;

const EXPECTED_FIELDS: &str = "exchange, routing_key, properties, payload or payload_encoding";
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
const EXPECTED_METADATA: &str =
    "what `menzil messages export` of this or an earlier release writes";
const EXPECTED_PROPERTIES: &str = "content_type, content_encoding, headers, delivery_mode, priority, \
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
    let mut metadata = None;
    let mut is_base64 = false;
    let mut payload_bytes = None;
    // The API always includes `payload_bytes`. Without it, a line such as `{"id": 1}` is probably a
    // message body that was not wrapped in `payload`, and must be refused.
    let is_from_api = object.contains_key("payload_bytes");
    object.for_each_member(|name, value| {
        match name {
            "menzil" => metadata = Some(values::parse(value, EXPECTED_METADATA)?),
            "exchange" => message.exchange = values::parse_bytes(value)?.into(),
            "routing_key" => message.routing_key = values::parse_bytes(value)?.into(),
            "properties" if values::is_empty_array(value) => {}
            "properties" => values::parse_object(value)?.for_each_member(|name, value| {
                read_property(&mut message.properties, name, value)
            })?,
            "payload" => message.body = read_payload(value)?,
            "payload_encoding" => match values::parse_string(value).as_deref() {
                Ok("string") => {}
                Ok("base64") => is_base64 = true,
                _ => return Err(r#"expected "string" or "base64""#.into()),
            },
            "payload_bytes" => payload_bytes = Some(values::parse_number::<usize>(value)?),
            _ if is_from_api && API_FIELDS.contains(&name) => {}
            _ => return Err(format!("unknown field; use {EXPECTED_FIELDS}")),
        }
        Ok(())
    })?;
    if is_base64 {
        message.body = values::parse_base64(&String::from_utf8_lossy(&message.body))
            .map_err(|reason| format!("payload: {reason}"))?;
    }
    if payload_bytes.is_some_and(|full_bytes| message.body.len() < full_bytes) {
        return Err(
            "the payload is shorter than payload_bytes; get the message without truncate, \
                    or remove payload_bytes if you edited it"
                .into(),
        );
    }
    Ok(ParsedLine { message, metadata })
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
    values::parse_string(value)
        .map(Bytes::from)
        .map_err(|reason| format!(r#"{reason}; write a JSON body as in "{{\"a\":1}}""#))
}

/// Sets the property `name`, or removes it if the value is `null`.
fn read_property(properties: &mut Properties, name: &str, value: &RawValue) -> Result<(), String> {
    let value = Some(value).filter(|value| value.get() != "null");
    let text = || {
        value
            .map(|value| values::parse_bytes(value).map(ShortString::from))
            .transpose()
    };
    match name {
        "content_type" => properties.content_type = text()?,
        "content_encoding" => properties.content_encoding = text()?,
        "headers" => properties.headers = value.map(values::parse_table).transpose()?,
        "delivery_mode" => {
            properties.delivery_mode = value.map(values::parse_number).transpose()?;
        }
        "priority" => properties.priority = value.map(values::parse_number).transpose()?,
        "correlation_id" => properties.correlation_id = text()?,
        "reply_to" => properties.reply_to = text()?,
        "expiration" => properties.expiration = text()?,
        "message_id" => properties.message_id = text()?,
        "timestamp" => properties.timestamp = value.map(values::parse_number).transpose()?,
        "type" => properties.kind = text()?,
        "user_id" => properties.user_id = text()?,
        "app_id" => properties.app_id = text()?,
        "cluster_id" => properties.cluster_id = text()?,
        _ => return Err(format!("unknown property; use {EXPECTED_PROPERTIES}")),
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
