//! The properties of an AMQP 0-9-1 or MQTT message as sections of AMQP 1.0.

use menzil_model::Properties;
use menzil_model::table::{Fields, Value as Field};

use crate::address::Address;
use crate::descriptor::code::{APPLICATION_PROPERTIES, PROPERTIES};
use crate::encode::{Compound, write_descriptor, write_list, write_value};
use crate::to_basic::urn;
use crate::value::Value;

/// The headers that hold MQTT's response topic, and correlation data that is not a short text.
pub(crate) const REPLY_KEY_HEADER: &[u8] = b"x-reply-to-topic";
pub(crate) const CORRELATION_HEADER: &[u8] = b"x-correlation-id";

/// Appends the properties and the application properties of a message from that exchange.
pub(crate) fn write_bare(properties: &Properties<'_>, exchange: &[u8], out: &mut Vec<u8>) {
    let header = |wanted: &[u8]| match properties
        .header_fields()
        .find(|(name, _)| *name == wanted)?
    {
        (_, Field::LongString(bytes) | Field::Binary(bytes)) => Some(bytes),
        _ => None,
    };
    let by_topic = || {
        Some(Address {
            exchange: exchange.into(),
            key: header(REPLY_KEY_HEADER)?.into(),
        })
    };
    let reply_to = properties
        .reply_to
        .map(Address::queue)
        .or_else(by_topic)
        .map(|address| address.to_string());
    let fields = [
        properties.message_id.map(identifier),
        properties.user_id.map(Value::Binary),
        None,
        None,
        reply_to.as_deref().map(Value::string),
        properties
            .correlation_id
            .map(identifier)
            .or_else(|| header(CORRELATION_HEADER).map(Value::Binary)),
        properties.content_type.map(Value::Symbol),
        properties.content_encoding.map(Value::Symbol),
        None,
        properties.timestamp.map(timestamp),
        properties.app_id.map(text).filter(|id| id.text().is_some()),
    ];
    if fields.iter().any(Option::is_some) {
        write_list(out, PROPERTIES, &fields.map(Option::unwrap_or_default));
    }
    let mut pairs = properties
        .header_fields()
        .filter(|(name, value)| {
            !name.starts_with(b"x-") && !matches!(value, Field::Array(_) | Field::Table(_))
        })
        .map(|(name, value)| (text(name), value))
        .peekable();
    if pairs.peek().is_some() {
        write_descriptor(out, APPLICATION_PROPERTIES);
        write_pairs(out, pairs);
    }
}

/// Appends a field table as a map whose keys are strings.
pub fn write_table(out: &mut Vec<u8>, fields: Fields<'_>) {
    write_pairs(out, fields.map(|(name, field)| (text(name), field)));
}

fn write_pairs<'a>(out: &mut Vec<u8>, pairs: impl Iterator<Item = (Value<'a>, Field<'a>)>) {
    let map = Compound::map(out);
    let mut count = 0;
    for (key, field) in pairs {
        write_value(out, key);
        write_field(out, field);
        count += 2;
    }
    map.end(out, count);
}

/// The recursion is bounded, because properties are checked when they are parsed.
pub(crate) fn write_field(out: &mut Vec<u8>, field: Field<'_>) {
    let value = match field {
        Field::Table(fields) => return write_pairs(out, fields.map(symbol_key)),
        Field::Array(items) => {
            let list = Compound::list(out);
            let count = items.map(|item| write_field(out, item)).count();
            return list.end(out, count);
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
pub(crate) fn text(bytes: &[u8]) -> Value<'_> {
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

pub(crate) fn timestamp(seconds: u64) -> Value<'static> {
    Value::Timestamp(i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX))
}
