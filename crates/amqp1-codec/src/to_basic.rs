//! Converts an AMQP 1.0 message into its stored form, which has the properties of AMQP 0-9-1's
//! `basic` class. Routing uses those properties. The original sections are stored before them.
//!
//! *Headers* are the entries of the AMQP 0-9-1 header table. They are unrelated to the *header
//! section* of AMQP 1.0.

use std::borrow::Cow;

use menzil_model::table::{self, NESTING_MAX, Value as Field};
use menzil_model::wire::Writer as _;
use menzil_model::{Message, Name, Properties, Table};
use percent_encoding::percent_decode;

use crate::deaths::{DEATHS, death_entries, write_death_header};
use crate::encode::write_value;
use crate::original::OriginalSections;
use crate::sections::{ENCODED_BODY_TYPE, Sections};
use crate::value::{Items, Value};

/// The maximum size of a message's sections without its body. The limit also applies to the
/// converted AMQP 0-9-1 properties, which must fit into one frame.
pub const SECTIONS_BYTES_MAX: usize = 120 << 10;
/// If the converted properties exceed [`SECTIONS_BYTES_MAX`], headers are omitted until the header
/// table fits this size. This leaves space for the headers that shovels and federation add.
const SHORTENED_BYTES_MAX: usize = 64 << 10;
/// The time at which a broker received the message, as an annotation and as a header.
pub(crate) const RECEIVED_TIME: &[u8] = b"x-opt-rabbitmq-received-time";
pub(crate) const RECEIVED_TIME_HEADER: &[u8] = b"timestamp_in_ms";
/// The header that says how many headers were omitted by shortening.
pub(crate) const OMITTED_HEADER: &[u8] = b"x-omitted-headers";

/// The type tags of an array and a table in a field table.
pub(crate) const ARRAY_TAG: u8 = b'A';
pub(crate) const TABLE_TAG: u8 = b'F';
/// The nesting depth of a field that is not inside an array or a nested table.
pub(crate) const TOP_LEVEL: usize = 0;
/// A property list in which no flag is set.
const NO_PROPERTIES: &[u8] = &[0, 0];
/// The delivery modes of AMQP 0-9-1.
const TRANSIENT: u8 = 1;
const PERSISTENT: u8 = 2;

/// Converts an encoded message to its stored form. The annotations `x-exchange` and `x-routing-key`
/// give its route, which defaults to the default exchange and `routing_key`. Bytes that are not
/// AMQP 1.0 become the body of a message without properties. Headers that exceed 120 KiB are
/// shortened; the original sections are not.
pub fn to_basic(bytes: &[u8], routing_key: &[u8]) -> Message {
    let Ok(sections) = Sections::read(bytes) else {
        return Message::copied(b"", routing_key, NO_PROPERTIES, bytes);
    };
    let annotation = |key: &[u8]| short_string(sections.message_annotations.get(key));
    let exchange = annotation(b"x-exchange").unwrap_or_default();
    let routing_key = annotation(b"x-routing-key").unwrap_or(routing_key);
    build_message(&sections, exchange, routing_key)
}

/// Like [`to_basic`], for a message that was published with the stream protocol. Its publisher was
/// authorized only for that stream, so the annotations must not affect routing: `x-exchange` and
/// `x-routing-key` are ignored, and `x-cc` is removed.
pub fn from_stream(bytes: &[u8], stream: &[u8]) -> Message {
    let Ok(sections) = Sections::read(bytes) else {
        return Message::copied(b"", stream, NO_PROPERTIES, bytes);
    };
    let is_cc = |key| short_string(key) == Some(b"x-cc");
    let annotations = sections.message_annotations;
    if !annotations.pairs().any(|(key, _)| is_cc(key)) {
        return build_message(&sections, b"", stream);
    }

    let mut pairs_without_cc = Vec::new();
    let mut count = 0;
    for (key, value) in annotations.encoded_pairs().filter(|(key, _)| !is_cc(*key)) {
        write_value(&mut pairs_without_cc, key);
        pairs_without_cc.put(value);
        count += 2;
    }

    let message_annotations = Items {
        count,
        code: None,
        bytes: &pairs_without_cc,
    };
    let sections = Sections {
        message_annotations,
        ..sections
    };
    build_message(&sections, b"", stream)
}

fn build_message(sections: &Sections<'_>, exchange: &[u8], routing_key: &[u8]) -> Message {
    let mut properties = Vec::new();
    write_stored(sections, &mut properties);
    let (_, property_list) = Properties::split(&properties);
    if property_list.len() > SECTIONS_BYTES_MAX {
        properties = omit_excess_headers(&properties);
    }
    Message::copied(exchange, routing_key, &properties, &sections.payload())
}

/// Returns the stored properties with only the headers that fit, and a count of the others.
fn omit_excess_headers(stored: &[u8]) -> Vec<u8> {
    let properties = Properties::of_stored(stored);
    let mut headers = Vec::new();
    let mut omitted = 0;
    for (name, field) in properties.header_fields().encoded() {
        if name != OMITTED_HEADER && headers.len() + field.len() <= SHORTENED_BYTES_MAX {
            headers.put(field);
        } else {
            omitted += 1;
        }
    }
    headers.put_short_string(OMITTED_HEADER);
    table::write_value(&mut headers, Field::I64(omitted));
    Properties {
        headers: Some(&headers),
        ..properties
    }
    .replacing(stored)
}

/// Appends the stored properties of a message: its original sections, and then the AMQP 0-9-1
/// property list.
#[inline]
pub fn write_stored(sections: &Sections<'_>, out: &mut Vec<u8>) {
    OriginalSections::write(sections, out);
    write_properties(sections, out);
}

/// The entries of a map as a field table. Those whose keys cannot be field names are omitted.
pub fn to_table<'a>(pairs: impl IntoIterator<Item = (Value<'a>, Value<'a>)>) -> Table {
    let mut content = Vec::new();
    for (key, value) in pairs {
        if let Some(name) = short_string(key) {
            content.put_short_string(name);
            write_field(&mut content, value, TOP_LEVEL);
        }
    }
    Table::new(content.into()).unwrap_or_default()
}

/// The AMQP 0-9-1 properties that come from the header section. A value that the section lacks is
/// taken from an annotation with the prefix `x-basic-`, where RabbitMQ 3 stored it in streams.
#[derive(Default)]
struct HeaderSectionProperties<'a> {
    delivery_mode: Option<u8>,
    priority: Option<u8>,
    ttl: Option<u32>,
    kind: Option<&'a [u8]>,
}

impl<'a> HeaderSectionProperties<'a> {
    #[inline]
    fn from_sections(sections: &Sections<'a>) -> Self {
        let mut header = Self::default();
        let to_u8 = |value: Value<'_>| u8::try_from(value.integer()?).ok();
        for (name, value) in named_entries(sections.message_annotations) {
            match name {
                b"x-basic-delivery-mode" => header.delivery_mode = to_u8(value),
                b"x-basic-priority" => header.priority = to_u8(value),
                b"x-basic-expiration" => {
                    header.ttl =
                        short_string(value).and_then(|ttl| str::from_utf8(ttl).ok()?.parse().ok());
                }
                b"x-basic-type" => header.kind = short_string(value),
                _ => {}
            }
        }

        let [durable, priority, ttl] = sections.header.unwrap_or_default().fields();
        header.delivery_mode = match durable {
            Value::Bool(true) => Some(PERSISTENT),
            Value::Bool(false) => Some(TRANSIENT),
            // In a header section, `durable` defaults to false.
            _ if sections.header.is_some() => header.delivery_mode.or(Some(TRANSIENT)),
            _ => header.delivery_mode,
        };
        if let Value::U8(priority) = priority {
            header.priority = Some(priority);
        }
        if let Value::U32(ttl) = ttl {
            header.ttl = Some(ttl);
        }
        header
    }
}

fn write_properties(sections: &Sections<'_>, out: &mut Vec<u8>) {
    let header = HeaderSectionProperties::from_sections(sections);
    let [
        id,
        user,
        _to,
        _subject,
        reply_to,
        correlation,
        content_type,
        encoding,
        _expiry_time,
        created,
        group,
    ] = sections.properties.fields();
    let mut headers = Vec::new();
    write_headers(sections, &mut headers);
    let message_id = convert_identifier(id, b"x-message-id", &mut headers);
    let correlation_id = convert_identifier(correlation, b"x-correlation-id", &mut headers);
    let reply_to = short_string(reply_to).map(convert_reply_address);
    let expiration = header.ttl.map(|ttl| ttl.to_string());
    let properties = Properties {
        content_type: short_string(content_type),
        content_encoding: short_string(encoding),
        headers: Some(headers.as_slice()).filter(|headers| !headers.is_empty()),
        delivery_mode: header.delivery_mode,
        priority: header.priority,
        correlation_id: correlation_id.as_deref(),
        reply_to: reply_to.as_deref(),
        expiration: expiration.as_deref().map(str::as_bytes),
        message_id: message_id.as_deref(),
        timestamp: if let Value::Timestamp(at_ms) = created {
            Some(to_seconds(at_ms))
        } else {
            None
        },
        kind: if sections.is_encoded {
            Some(ENCODED_BODY_TYPE)
        } else {
            header.kind
        },
        // An overlong ID is truncated instead of omitted, so that it cannot evade the comparison
        // with the publisher's user name.
        user_id: binary_or_text(user).map(|user| user.get(..Name::BYTES_MAX).unwrap_or(user)),
        app_id: short_string(group),
        cluster_id: None,
    };
    properties.write(out);
}

/// Converts a queue's address to its name. Any other address is returned unchanged.
#[inline]
fn convert_reply_address(address: &[u8]) -> Cow<'_, [u8]> {
    match address.strip_prefix(b"/queues/") {
        Some(queue) => percent_decode(queue).into(),
        None => Cow::Borrowed(address),
    }
}

/// Appends as headers the annotations that begin with `x-`, and then the application properties.
/// The properties `CC` and `BCC` are omitted, because they would add routing keys.
pub(crate) fn write_headers(sections: &Sections<'_>, out: &mut Vec<u8>) {
    let annotations = named_entries(sections.message_annotations)
        .filter_map(|(name, value)| annotation_as_header(name, value));
    let properties = named_entries(sections.application_properties)
        .filter(|(name, _)| !matches!(*name, b"CC" | b"BCC"));
    for (name, value) in annotations.chain(properties) {
        if name == DEATHS
            && let Some(entries) = death_entries(value)
        {
            write_death_header(entries, out);
        } else {
            out.put_short_string(name);
            write_field(out, value, TOP_LEVEL);
        }
    }
}

/// Returns the name and value of the header for an annotation, or `None` if it gets no header.
#[inline]
fn annotation_as_header<'a>(name: &'a [u8], value: Value<'a>) -> Option<(&'a [u8], Value<'a>)> {
    match (name, value) {
        (b"x-cc", _) => Some((b"CC", value)),
        (b"x-exchange" | b"x-routing-key", _) => None,
        (RECEIVED_TIME, Value::Timestamp(at_ms)) => Some((RECEIVED_TIME_HEADER, Value::I64(at_ms))),
        _ if name.starts_with(b"x-") && !name.starts_with(b"x-basic-") => Some((name, value)),
        _ => None,
    }
}

/// The entries of a map whose keys can be field names.
fn named_entries(map: Items<'_>) -> impl Iterator<Item = (&[u8], Value<'_>)> {
    map.pairs()
        .filter_map(|(key, value)| Some((short_string(key)?, value)))
}

/// Converts a message or correlation identifier to a short string. A binary or overlong one is
/// appended to `headers` under `name` instead.
fn convert_identifier<'a>(
    value: Value<'a>,
    name: &[u8],
    headers: &mut Vec<u8>,
) -> Option<Cow<'a, [u8]>> {
    let field = match value {
        Value::Uuid(uuid) => return Some(uuid_urn(uuid).into_bytes().into()),
        Value::U64(number) => return Some(number.to_string().into_bytes().into()),
        Value::Binary(bytes) => Field::Binary(bytes),
        Value::String(text) | Value::Symbol(text) => {
            if text.len() <= Name::BYTES_MAX {
                return Some(text.into());
            }
            Field::LongString(text)
        }
        _ => return None,
    };
    headers.put_short_string(name);
    table::write_value(headers, field);
    None
}

/// Appends a value as a table field. It becomes void if field tables lack its type, or if it nests
/// too deeply. `depth` is the number of enclosing arrays and maps, which is 0 for a top-level
/// field.
pub(crate) fn write_field(out: &mut Vec<u8>, value: Value<'_>, depth: usize) {
    let text;
    let field = match value {
        Value::List(_) | Value::Array(_) | Value::Map(_) if is_too_deep(depth) => Field::Void,
        Value::List(items) | Value::Array(items) => {
            return write_nested(out, ARRAY_TAG, |out| {
                items.for_each(|item| write_field(out, item, depth + 1));
            });
        }
        Value::Map(items) => {
            return write_nested(out, TABLE_TAG, |out| {
                for (name, item) in named_entries(items) {
                    out.put_short_string(name);
                    write_field(out, item, depth + 1);
                }
            });
        }
        Value::Null | Value::Other(..) => Field::Void,
        Value::Bool(flag) => Field::Bool(flag),
        Value::U8(number) => Field::U8(number),
        Value::U16(number) => Field::U16(number),
        Value::U32(number) => Field::U32(number),
        Value::U64(number) => Field::I64(number.cast_signed()),
        Value::I8(number) => Field::I8(number),
        Value::I16(number) => Field::I16(number),
        Value::I32(number) => Field::I32(number),
        Value::I64(number) => Field::I64(number),
        Value::F32(number) => Field::F32(number),
        Value::F64(number) => Field::F64(number),
        Value::Timestamp(at_ms) => Field::Timestamp(to_seconds(at_ms)),
        Value::Uuid(uuid) => {
            text = uuid_urn(uuid);
            Field::LongString(text.as_bytes())
        }
        Value::Binary(bytes) | Value::String(bytes) | Value::Symbol(bytes) => {
            Field::LongString(bytes)
        }
    };
    table::write_value(out, field);
}

/// Whether an array or a table at `depth` would reach the nesting limit of field tables.
fn is_too_deep(depth: usize) -> bool {
    // The two additional levels are the outermost table and the new array or table itself.
    depth + 2 >= NESTING_MAX
}

/// Appends an array or table field whose content `write` appends.
pub(crate) fn write_nested(out: &mut Vec<u8>, tag: u8, write: impl FnOnce(&mut Vec<u8>)) {
    // The four zeros are a placeholder for the length.
    out.put(&[tag, 0, 0, 0, 0]);
    let start = out.len();
    write(out);
    let length = u32::try_from(out.len() - start).unwrap_or(u32::MAX);
    if let Some(length_field) = out.get_mut(start - size_of::<u32>()..start) {
        length_field.copy_from_slice(&length.to_be_bytes());
    }
}

/// A string, symbol or binary that fits into a short string.
pub(crate) fn short_string(value: Value<'_>) -> Option<&[u8]> {
    binary_or_text(value).filter(|bytes| bytes.len() <= Name::BYTES_MAX)
}

fn binary_or_text(value: Value<'_>) -> Option<&[u8]> {
    if let Value::Binary(bytes) = value {
        Some(bytes)
    } else {
        value.text()
    }
}

fn to_seconds(at_ms: i64) -> u64 {
    u64::try_from(at_ms / 1000).unwrap_or_default()
}

/// Formats a UUID as a URN (RFC 9562 §4).
pub(crate) fn uuid_urn(uuid: u128) -> String {
    let mut text = format!("urn:uuid:{uuid:032x}");
    // Hyphens divide the digits into groups of 8, 4, 4, 4 and 12.
    let mut position = "urn:uuid:".len();
    for group_digits in [8, 4, 4, 4] {
        position += group_digits;
        text.insert(position, '-');
        position += 1;
    }
    text
}
