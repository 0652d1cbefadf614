//! Converts the properties of an AMQP 0-9-1 or MQTT message to sections of AMQP 1.0.

use menzil_model::Properties;
use menzil_model::table::{Fields, Value as Field};

use crate::address::Address;
use crate::descriptor::code::{APPLICATION_PROPERTIES, PROPERTIES};
use crate::encode::{Compound, write_descriptor, write_list, write_value};
use crate::to_basic::uuid_urn;
use crate::value::Value;

/// The header that holds the response topic of an MQTT message, as a routing key.
pub(crate) const REPLY_KEY_HEADER: &[u8] = b"x-reply-to-topic";
/// The header that holds correlation data that does not fit the `correlation-id` property.
pub(crate) const CORRELATION_HEADER: &[u8] = b"x-correlation-id";

/// Appends the sections of the bare message that precede the body: the properties and the
/// application properties. `exchange` is used to build the reply address of an MQTT message.
pub(crate) fn write_bare_sections(properties: &Properties<'_>, exchange: &[u8], out: &mut Vec<u8>) {
    write_properties(properties, exchange, out);
    write_application_properties(properties, out);
}

fn write_properties(properties: &Properties<'_>, exchange: &[u8], out: &mut Vec<u8>) {
    let reply_to = reply_address(properties, exchange).map(|address| address.to_string());
    let fields = [
        properties.message_id.map(convert_identifier),
        properties.user_id.map(Value::Binary),
        None, // to
        None, // subject
        reply_to.as_deref().map(Value::string),
        properties
            .correlation_id
            .map(convert_identifier)
            .or_else(|| header_bytes(properties, CORRELATION_HEADER).map(Value::Binary)),
        properties.content_type.map(Value::Symbol),
        properties.content_encoding.map(Value::Symbol),
        None, // absolute-expiry-time
        properties.timestamp.map(timestamp),
        // The `app-id` becomes the `group-id`, which must be text.
        properties
            .app_id
            .map(string_or_binary)
            .filter(|id| id.text().is_some()),
    ];
    if fields.iter().any(Option::is_some) {
        write_list(out, PROPERTIES, &fields.map(Option::unwrap_or_default));
    }
}

/// Returns the address of the `reply-to` queue, or else of MQTT's response topic.
fn reply_address<'a>(properties: &Properties<'a>, exchange: &'a [u8]) -> Option<Address<'a>> {
    if let Some(queue) = properties.reply_to {
        return Some(Address::queue(queue));
    }
    let key = header_bytes(properties, REPLY_KEY_HEADER)?;
    Some(Address {
        exchange: exchange.into(),
        key: key.into(),
    })
}

fn header_bytes<'a>(properties: &Properties<'a>, name: &[u8]) -> Option<&'a [u8]> {
    let (_, field) = properties.header_fields().find(|(key, _)| *key == name)?;
    match field {
        Field::LongString(bytes) | Field::Binary(bytes) => Some(bytes),
        _ => None,
    }
}

/// Appends the headers that have a simple type and do not begin with `x-`.
fn write_application_properties(properties: &Properties<'_>, out: &mut Vec<u8>) {
    let mut pairs = properties
        .header_fields()
        .filter(|(name, value)| {
            !name.starts_with(b"x-") && !matches!(value, Field::Array(_) | Field::Table(_))
        })
        .map(|(name, value)| (string_or_binary(name), value))
        .peekable();
    if pairs.peek().is_some() {
        write_descriptor(out, APPLICATION_PROPERTIES);
        write_pairs(out, pairs);
    }
}

/// Appends a field table as a map whose keys are strings.
pub fn write_table(out: &mut Vec<u8>, fields: Fields<'_>) {
    write_pairs(
        out,
        fields.map(|(name, field)| (string_or_binary(name), field)),
    );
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

/// Appends the value of a table field. The recursion is bounded, because the nesting depth of
/// headers is checked when they are parsed.
pub(crate) fn write_field(out: &mut Vec<u8>, field: Field<'_>) {
    let value = match field {
        Field::Table(fields) => {
            let pairs = fields.map(|(name, field)| (Value::Symbol(name), field));
            return write_pairs(out, pairs);
        }
        Field::Array(items) => {
            let list = Compound::list(out);
            let mut count = 0;
            for item in items {
                write_field(out, item);
                count += 1;
            }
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
        Field::LongString(bytes) => string_or_binary(bytes),
        Field::Binary(bytes) => Value::Binary(bytes),
    };
    write_value(out, value);
}

/// A string, or a binary if the bytes are not text.
pub(crate) fn string_or_binary(bytes: &[u8]) -> Value<'_> {
    if str::from_utf8(bytes).is_ok() && !bytes.contains(&0) {
        Value::String(bytes)
    } else {
        Value::Binary(bytes)
    }
}

/// Converts a message or correlation identifier, which becomes a UUID if it is the URN of one.
fn convert_identifier(bytes: &[u8]) -> Value<'_> {
    parse_urn(bytes).map_or_else(|| string_or_binary(bytes), Value::Uuid)
}

fn parse_urn(bytes: &[u8]) -> Option<u128> {
    let digits = str::from_utf8(bytes.strip_prefix(b"urn:uuid:")?).ok()?;
    let uuid = u128::from_str_radix(&digits.replace('-', ""), 16).ok()?;
    // Formatting the UUID again verifies the number of digits and the positions of the hyphens.
    let is_canonical = uuid_urn(uuid).as_bytes().eq_ignore_ascii_case(bytes);
    is_canonical.then_some(uuid)
}

pub(crate) fn timestamp(seconds: u64) -> Value<'static> {
    Value::Timestamp(i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX))
}
