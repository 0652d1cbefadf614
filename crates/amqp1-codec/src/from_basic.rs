//! Conversion of an AMQP 0-9-1 message to AMQP 1.0.

use menzil_model::table::Value as Field;
use menzil_model::wire::Writer as _;
use menzil_model::{Message, Properties};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::encode::{Compound, write_descriptor, write_size, write_value};
use crate::sections::{
    APPLICATION_PROPERTIES, DATA, ENCODED_BODY_TYPE, HEADER, MESSAGE_ANNOTATIONS, PROPERTIES,
    Sections,
};
use crate::to_basic::urn;
use crate::value::Value;

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Appends the sections of a message.
pub fn from_basic(message: &Message, out: &mut Vec<u8>) {
    let properties = Properties::parse(message.properties()).unwrap_or_default();
    let ttl = (properties.expiration).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
    let header = [
        Value::Bool(properties.is_persistent()),
        properties.priority.map_or(Value::Null, Value::U8),
        ttl.map_or(Value::Null, Value::U32),
    ];
    write_list(out, HEADER, &header);
    write_annotations(message, &properties, out);
    write_properties(&properties, out);
    let simple = properties.header_fields().filter(|(name, value)| {
        !name.starts_with(b"x-") && !matches!(value, Field::Array(_) | Field::Table(_))
    });
    write_map(
        out,
        APPLICATION_PROPERTIES,
        simple.map(|(name, value)| (text(name), value)),
    );
    write_body(message, properties.kind == Some(ENCODED_BODY_TYPE), out);
}

fn write_annotations(message: &Message, properties: &Properties<'_>, out: &mut Vec<u8>) {
    let route = [
        (&b"x-routing-key"[..], Some(message.routing_key())),
        (b"x-exchange", Some(message.exchange())),
        (b"x-basic-type", properties.kind),
    ];
    let route = route
        .into_iter()
        .filter_map(|(name, text)| Some((name, Field::LongString(text?))));
    let headers = properties
        .header_fields()
        .filter_map(|(name, value)| match (name, value) {
            (b"CC", Field::Array(_)) => Some((&b"x-cc"[..], value)),
            (b"x-routing-key" | b"x-exchange" | b"x-basic-type", _) => None,
            _ => name.starts_with(b"x-").then_some((name, value)),
        });
    let all = route
        .chain(headers)
        .map(|(name, value)| (Value::Symbol(name), value));
    write_map(out, MESSAGE_ANNOTATIONS, all);
}

fn write_properties(properties: &Properties<'_>, out: &mut Vec<u8>) {
    let address = |queue| format!("/queues/{}", percent_encode(queue, ESCAPED));
    let reply_to = properties.reply_to.map(address);
    let fields = [
        properties.message_id.map(identifier),
        properties.user_id.map(Value::Binary),
        None,
        None,
        (reply_to.as_ref()).map(|address| Value::String(address.as_bytes())),
        properties.correlation_id.map(identifier),
        properties.content_type.map(Value::Symbol),
        properties.content_encoding.map(Value::Symbol),
        None,
        properties.timestamp.map(timestamp),
        (properties.app_id.map(text)).filter(|id| id.text().is_some()),
    ];
    write_list(out, PROPERTIES, &fields.map(Option::unwrap_or_default));
}

/// A body of that type is in AMQP 1.0 already, if it reads as such.
fn write_body(message: &Message, is_encoded: bool, out: &mut Vec<u8>) {
    let start = out.len();
    write_descriptor(out, DATA);
    write_size(
        out,
        0xA0,
        usize::try_from(message.body_bytes()).unwrap_or(usize::MAX),
    );
    let body_start = out.len();
    out.put(message.inline_body());
    message.chunks().iter().for_each(|chunk| out.put(chunk));
    let body = out.get(body_start..).unwrap_or_default();
    if is_encoded
        && Sections::read(body).is_ok_and(|read| read.body.len() == body.len() && !body.is_empty())
    {
        out.drain(start..body_start);
    }
}

/// Appends a section without its trailing nulls, unless it has no other fields.
fn write_list(out: &mut Vec<u8>, section: u8, fields: &[Value<'_>]) {
    let Some(last) = fields.iter().rposition(|field| *field != Value::Null) else {
        return;
    };
    write_descriptor(out, section);
    let list = Compound::list(out);
    let count = fields
        .iter()
        .take(last + 1)
        .map(|field| write_value(out, *field))
        .count();
    list.end(out, u32::try_from(count).unwrap_or(u32::MAX));
}

/// Appends a section, unless it is empty.
fn write_map<'a>(
    out: &mut Vec<u8>,
    section: u8,
    pairs: impl Iterator<Item = (Value<'a>, Field<'a>)>,
) {
    let mut pairs = pairs.peekable();
    if pairs.peek().is_some() {
        write_descriptor(out, section);
        write_pairs(out, pairs);
    }
}

fn write_pairs<'a>(out: &mut Vec<u8>, pairs: impl Iterator<Item = (Value<'a>, Field<'a>)>) {
    let (map, mut count) = (Compound::map(out), 0);
    for (key, field) in pairs {
        write_value(out, key);
        write_field(out, field);
        count += 2;
    }
    map.end(out, count);
}

/// The recursion is bounded, because properties are checked when they are parsed.
fn write_field(out: &mut Vec<u8>, field: Field<'_>) {
    let value = match field {
        Field::Table(fields) => return write_pairs(out, fields.map(symbol_key)),
        Field::Array(items) => {
            let list = Compound::list(out);
            let count = items.map(|item| write_field(out, item)).count();
            return list.end(out, u32::try_from(count).unwrap_or(u32::MAX));
        }
        Field::Void => Value::Null,
        Field::Bool(flag) => Value::Bool(flag),
        Field::I8(number) => Value::I8(number),
        Field::U8(number) => Value::U8(number),
        Field::I16(number) => Value::I16(number),
        Field::U16(number) => Value::U16(number),
        Field::I32(number) => Value::I32(number),
        Field::U32(number) => Value::U32(number),
        Field::I64(number) => Value::I64(number),
        Field::F32(number) => Value::F32(number),
        Field::F64(number) => Value::F64(number),
        Field::Decimal(places, digits) => {
            Value::F64(f64::from(digits) / 10_f64.powi(places.into()))
        }
        Field::Timestamp(seconds) => timestamp(seconds),
        Field::LongString(bytes) => text(bytes),
        Field::Binary(bytes) => Value::Binary(bytes),
    };
    write_value(out, value);
}

fn symbol_key<'a>((name, field): (&'a [u8], Field<'a>)) -> (Value<'a>, Field<'a>) {
    (Value::Symbol(name), field)
}

/// A string, or a binary if the bytes are not text.
fn text(bytes: &[u8]) -> Value<'_> {
    if str::from_utf8(bytes).is_ok() && !bytes.contains(&0) {
        Value::String(bytes)
    } else {
        Value::Binary(bytes)
    }
}

fn identifier(bytes: &[u8]) -> Value<'_> {
    let uuid = bytes.strip_prefix(b"urn:uuid:").and_then(|digits| {
        let uuid = u128::from_str_radix(&str::from_utf8(digits).ok()?.replace('-', ""), 16).ok()?;
        urn(uuid)
            .as_bytes()
            .eq_ignore_ascii_case(bytes)
            .then_some(uuid)
    });
    uuid.map_or_else(|| text(bytes), Value::Uuid)
}

fn timestamp(seconds: u64) -> Value<'static> {
    Value::Timestamp(i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX))
}
