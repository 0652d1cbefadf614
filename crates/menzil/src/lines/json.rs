//! The lines of `--format json`, with the names and encodings of the management API.
//!
//! Invariant: reading a line that was written here gives the same message.

use base64ct::{Base64, Encoding as _};
use menzil_client::{Bytes, Message, Properties, ShortString};
use serde::Serialize;
use serde::ser::{SerializeMap as _, Serializer};
use serde_json::value::RawValue;

use super::json_read::{self as read, Object};
use super::json_write::{Fields, Text};

const FIELDS: &str = "exchange, routing_key, properties, payload or payload_encoding";
/// What the management API adds to a message that it shows, beside `payload_bytes`.
const API_FIELDS: [&str; 8] = [
    "message_count",
    "redelivered",
    "id",
    "state",
    "holder",
    "retry_at",
    "offset",
    "time",
];
const PROPERTIES: &str = "content_type, content_encoding, headers, delivery_mode, priority, \
    correlation_id, reply_to, expiration, message_id, timestamp, type, user_id, app_id or \
    cluster_id; put other values in headers";

/// Reads an object. An omitted field is empty, except that the message is persistent.
pub(super) fn read(line: &[u8]) -> Result<Message, String> {
    let object: Object<'_> = serde_json::from_slice(line).map_err(|error| {
        // The position would be "line 1", and would keep equal errors from forming a range.
        let text = error.to_string();
        let cause = text
            .rsplit_once(" at line ")
            .map_or(&*text, |parts| parts.0);
        let cause = if error.is_data() {
            "not an object"
        } else {
            cause
        };
        format!(
            r#"invalid JSON ({cause}); write one object per line, such as {{"payload":"hello"}}"#
        )
    })?;
    let mut message = Message::new("", "", "");
    let (mut is_base64, mut payload_bytes) = (false, None);
    // Without this mark, `{"id": 1}` is more likely a body that was meant as a payload.
    let is_from_api = object.has("payload_bytes");
    object.each(|name, value| {
        match name {
            "exchange" => message.exchange = read::text(value)?.into(),
            "routing_key" => message.routing_key = read::text(value)?.into(),
            "properties" if read::is_empty_array(value) => {}
            "properties" => read::object(value)?
                .each(|name, value| read_property(&mut message.properties, name, value))?,
            "payload" => message.body = read_payload(value)?,
            "payload_encoding" => match read::string(value).as_deref() {
                Ok("string") => {}
                Ok("base64") => is_base64 = true,
                _ => return Err(r#"expected "string" or "base64""#.into()),
            },
            "payload_bytes" => payload_bytes = Some(read::number::<usize>(value)?),
            _ if is_from_api && API_FIELDS.contains(&name) => {}
            _ => return Err(format!("unknown field; use {FIELDS}")),
        }
        Ok(())
    })?;
    if is_base64 {
        message.body = read::base64(&String::from_utf8_lossy(&message.body))
            .map_err(|reason| format!("payload: {reason}"))?;
    }
    if payload_bytes.is_some_and(|whole| message.body.len() < whole) {
        return Err(
            "the payload is shorter than payload_bytes; get the message without truncate, \
                    or remove payload_bytes if you edited it"
                .into(),
        );
    }
    Ok(message)
}

fn read_payload(value: &RawValue) -> Result<Bytes, String> {
    let text = read::string(value).map(Bytes::from);
    text.map_err(|reason| format!(r#"{reason}; write a JSON body as in "{{\"a\":1}}""#))
}

/// `null` removes the property.
fn read_property(to: &mut Properties, name: &str, value: &RawValue) -> Result<(), String> {
    let value = Some(value).filter(|value| value.get() != "null");
    let text = || (value.map(|one| read::text(one).map(ShortString::from))).transpose();
    match name {
        "content_type" => to.content_type = text()?,
        "content_encoding" => to.content_encoding = text()?,
        "headers" => to.headers = value.map(read::table).transpose()?,
        "delivery_mode" => to.delivery_mode = value.map(read::number).transpose()?,
        "priority" => to.priority = value.map(read::number).transpose()?,
        "correlation_id" => to.correlation_id = text()?,
        "reply_to" => to.reply_to = text()?,
        "expiration" => to.expiration = text()?,
        "message_id" => to.message_id = text()?,
        "timestamp" => to.timestamp = value.map(read::number).transpose()?,
        "type" => to.kind = text()?,
        "user_id" => to.user_id = text()?,
        "app_id" => to.app_id = text()?,
        "cluster_id" => to.cluster_id = text()?,
        _ => return Err(format!("unknown property; use {PROPERTIES}")),
    }
    Ok(())
}

/// Appends a line without its newline.
pub(super) fn write(message: &Message, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let mut serializer = serde_json::Serializer::new(out);
    let mut line = serializer.serialize_map(None)?;
    line.serialize_entry("exchange", &Text(message.exchange.as_bytes()))?;
    line.serialize_entry("routing_key", &Text(message.routing_key.as_bytes()))?;
    line.serialize_entry("properties", &PropertyList(&message.properties))?;
    if let Ok(text) = std::str::from_utf8(&message.body) {
        line.serialize_entry("payload", text)?;
        line.serialize_entry("payload_encoding", "string")?;
    } else {
        line.serialize_entry("payload", &Base64::encode_string(&message.body))?;
        line.serialize_entry("payload_encoding", "base64")?;
    }
    line.end()
}

struct PropertyList<'a>(&'a Properties);

impl Serialize for PropertyList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let from = self.0;
        let mut map = serializer.serialize_map(None)?;
        // Written also as null, because a line without it is persistent.
        map.serialize_entry("delivery_mode", &from.delivery_mode)?;
        if let Some(priority) = from.priority {
            map.serialize_entry("priority", &priority)?;
        }
        if let Some(timestamp) = from.timestamp {
            map.serialize_entry("timestamp", &timestamp)?;
        }
        for (name, value) in [
            ("content_type", &from.content_type),
            ("content_encoding", &from.content_encoding),
            ("correlation_id", &from.correlation_id),
            ("reply_to", &from.reply_to),
            ("expiration", &from.expiration),
            ("message_id", &from.message_id),
            ("type", &from.kind),
            ("user_id", &from.user_id),
            ("app_id", &from.app_id),
            ("cluster_id", &from.cluster_id),
        ] {
            if let Some(value) = value {
                map.serialize_entry(name, &Text(value.as_bytes()))?;
            }
        }
        if let Some(headers) = &from.headers {
            map.serialize_entry("headers", &Fields(headers))?;
        }
        map.end()
    }
}
