//! Converts between the headers of SEND and MESSAGE and the properties of a stored message.
//!
//! Stored messages have the properties of AMQP 0-9-1. A STOMP header that corresponds to none of
//! them is stored in the `headers` table, always as a string.

use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Properties, Value};

use crate::destination::has_destination_prefix;
use crate::fault::{Fault, excerpt};
use crate::frame::{Frame, parse_number_header, put_escaped, put_header, put_number};

/// The delivery mode of a persistent message.
const PERSISTENT: u8 = 2;

/// Encodes the properties of a SEND. It keeps its buffers for the next one.
#[derive(Debug, Default)]
pub(crate) struct PropertyEncoder {
    table: Vec<u8>,
    properties: Vec<u8>,
}

impl PropertyEncoder {
    /// Returns the encoded properties for the frame's headers. `reply_queue` replaces the header
    /// `reply-to`.
    pub(crate) fn encode<'a>(
        &mut self,
        frame: &'a Frame<'_>,
        reply_queue: Option<&'a Name>,
    ) -> Result<&[u8], Fault> {
        let mut properties = Properties::default();
        self.table.clear();
        for (name, value) in frame.headers() {
            let text = || check_short_string(value, name).map(Some);
            match name {
                b"destination" => {}
                b"content-type" => properties.content_type = text()?,
                b"content-encoding" => properties.content_encoding = text()?,
                b"persistent" => properties.delivery_mode = delivery_mode(value)?,
                b"priority" => {
                    let priority: u64 = parse_number_header("priority", value)?;
                    properties.priority = Some(u8::try_from(priority).unwrap_or(u8::MAX));
                }
                b"correlation-id" => properties.correlation_id = text()?,
                b"reply-to" => properties.reply_to = text()?,
                b"expiration" => properties.expiration = text()?,
                b"amqp-message-id" => properties.message_id = text()?,
                b"timestamp" => {
                    properties.timestamp = Some(parse_number_header("timestamp", value)?);
                }
                b"type" => properties.kind = text()?,
                b"user-id" => properties.user_id = text()?,
                b"app-id" => properties.app_id = text()?,
                _ => {
                    let field_name = check_short_string(name, name)?;
                    self.table.put_short_string(field_name);
                    write_value(&mut self.table, Value::LongString(value));
                }
            }
        }

        self.properties.clear();
        let properties = Properties {
            headers: Some(&self.table),
            reply_to: reply_queue.map(Name::as_bytes).or(properties.reply_to),
            ..properties
        };
        properties.write(&mut self.properties);
        Ok(&self.properties)
    }
}

/// Parses the `persistent` header. An unknown value is an error, so that a client that means true
/// never gets a receipt for a transient message.
fn delivery_mode(persistent: &[u8]) -> Result<Option<u8>, Fault> {
    let equals = |word: &[u8]| persistent.trim_ascii().eq_ignore_ascii_case(word);
    if equals(b"true") || equals(b"1") {
        Ok(Some(PERSISTENT))
    } else if equals(b"false") || equals(b"0") || equals(b"") {
        Ok(None)
    } else {
        Err(Fault::invalid_header("persistent", "true or false"))
    }
}

/// Checks that `text` fits into an AMQP short string. The error names `header`.
fn check_short_string<'a>(text: &'a [u8], header: &[u8]) -> Result<&'a [u8], Fault> {
    if text.len() > Name::BYTES_MAX {
        return Err(Fault::invalid_header(
            &excerpt(header),
            "at most 255 bytes long",
        ));
    }
    Ok(text)
}

/// Writes the headers of a MESSAGE for its stored properties, in RabbitMQ's order.
pub(crate) fn put_properties(out: &mut Vec<u8>, stored: &[u8]) {
    let properties = Properties::of_stored(stored);
    for (name, value) in properties.header_fields() {
        if is_reserved(name, &properties) || name.contains(&b'\0') {
            continue;
        }
        if let Value::LongString(text) = value {
            put_text(out, name, Some(text));
        } else if let Value::Bool(flag) = value {
            put_header(out, name, if flag { b"true" } else { b"false" });
        } else if let Some(number) = value.as_integer() {
            put_integer(out, name, Some(number));
        }
    }

    put_text(out, b"app-id", properties.app_id);
    put_text(out, b"user-id", properties.user_id);
    put_text(out, b"type", properties.kind);
    put_integer(out, b"timestamp", properties.timestamp.map(i128::from));
    put_text(out, b"amqp-message-id", properties.message_id);
    put_text(out, b"expiration", properties.expiration);
    match properties.reply_to {
        // A bare queue name, as AMQP clients send, becomes a destination that STOMP can reply to.
        Some(queue) if !has_destination_prefix(queue) => {
            put_text(out, b"reply-to", Some(&[b"/reply-queue/", queue].concat()));
        }
        destination => put_text(out, b"reply-to", destination),
    }

    put_text(out, b"correlation-id", properties.correlation_id);
    put_integer(out, b"priority", properties.priority.map(i128::from));
    if properties.is_persistent() {
        out.extend_from_slice(b"persistent:true\n");
    }
    put_text(out, b"content-encoding", properties.content_encoding);
    put_text(out, b"content-type", properties.content_type);
}

/// Whether a stored header is omitted, because the server writes that header itself or because
/// publishers must not forge it.
fn is_reserved(name: &[u8], properties: &Properties<'_>) -> bool {
    match name {
        b"subscription" | b"destination" | b"message-id" | b"redelivered" | b"ack"
        | b"content-length" | b"user-id" => true,
        b"content-type" => properties.content_type.is_some(),
        b"content-encoding" => properties.content_encoding.is_some(),
        b"persistent" => properties.is_persistent(),
        b"priority" => properties.priority.is_some(),
        b"correlation-id" => properties.correlation_id.is_some(),
        b"reply-to" => properties.reply_to.is_some(),
        b"expiration" => properties.expiration.is_some(),
        b"amqp-message-id" => properties.message_id.is_some(),
        b"timestamp" => properties.timestamp.is_some(),
        b"type" => properties.kind.is_some(),
        b"app-id" => properties.app_id.is_some(),
        _ => false,
    }
}

/// Writes a header unless its value is absent or contains NUL. STOMP has no escape for NUL, at
/// which clients would end the frame.
#[inline]
fn put_text(out: &mut Vec<u8>, name: &[u8], value: Option<&[u8]>) {
    if let Some(value) = value.filter(|value| !value.contains(&0)) {
        put_header(out, name, value);
    }
}

#[inline]
fn put_integer(out: &mut Vec<u8>, name: &[u8], value: Option<i128>) {
    let Some(value) = value else {
        return;
    };
    put_escaped(out, name);
    out.extend_from_slice(if value < 0 { b":-" } else { b":" });
    put_number(out, u64::try_from(value.unsigned_abs()).unwrap_or(u64::MAX));
    out.push(b'\n');
}
