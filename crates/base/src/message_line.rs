//! Writes a message as a line of JSON, which `menzil publish --format json` reads.
//!
//! An AMQP type that JSON lacks is written as a *tagged* value, an object with one member that
//! names the type, such as `{"$u8": 7}`.
//!
//! Invariant: reading a line that was written here gives the same exchange, routing key, properties
//! and body.

use std::collections::HashSet;

use base64ct::{Base64, Encoding as _};
use menzil_model::table::Fields;
use menzil_model::{Properties, Value};
use serde::ser::{Serialize, SerializeMap, Serializer};

/// The parts of a message that a line has.
pub struct MessageLine<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    pub properties: Properties<'a>,
    pub body: &'a [u8],
}

struct PropertyList<'a>(&'a Properties<'a>);

/// A string, which need not be UTF-8.
struct Text<'a>(&'a [u8]);

struct Table<'a>(Fields<'a>);

struct Field<'a>(Value<'a>);

impl MessageLine<'_> {
    /// Writes the exchange, routing key and properties as members of the JSON object `line`.
    pub fn serialize_head<M: SerializeMap>(&self, line: &mut M) -> Result<(), M::Error> {
        line.serialize_entry("exchange", &Text(self.exchange))?;
        line.serialize_entry("routing_key", &Text(self.routing_key))?;
        line.serialize_entry("properties", &PropertyList(&self.properties))
    }
}

impl Serialize for MessageLine<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut line = serializer.serialize_map(None)?;
        self.serialize_head(&mut line)?;
        if let Ok(text) = std::str::from_utf8(self.body) {
            line.serialize_entry("payload", text)?;
            line.serialize_entry("payload_encoding", "string")?;
        } else {
            line.serialize_entry("payload", &Base64::encode_string(self.body))?;
            line.serialize_entry("payload_encoding", "base64")?;
        }
        line.end()
    }
}

impl Serialize for PropertyList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let properties = self.0;
        let mut map = serializer.serialize_map(None)?;
        // An unset delivery mode is written as null, because the reader treats a line without this
        // member as a persistent message.
        map.serialize_entry("delivery_mode", &properties.delivery_mode)?;
        if let Some(priority) = properties.priority {
            map.serialize_entry("priority", &priority)?;
        }
        if let Some(timestamp) = properties.timestamp {
            map.serialize_entry("timestamp", &timestamp)?;
        }
        for (name, value) in [
            ("content_type", properties.content_type),
            ("content_encoding", properties.content_encoding),
            ("correlation_id", properties.correlation_id),
            ("reply_to", properties.reply_to),
            ("expiration", properties.expiration),
            ("message_id", properties.message_id),
            ("type", properties.kind),
            ("user_id", properties.user_id),
            ("app_id", properties.app_id),
            ("cluster_id", properties.cluster_id),
        ] {
            if let Some(value) = value {
                map.serialize_entry(name, &Text(value))?;
            }
        }
        if let Some(headers) = properties.headers {
            map.serialize_entry("headers", &Table(Fields::of(headers)))?;
        }
        map.end()
    }
}

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serialize_tagged(serializer, "$base64", Base64::encode_string(self.0)),
        }
    }
}

impl Serialize for Table<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields: Vec<_> = self.0.collect();

        // A JSON object needs unique UTF-8 keys, and must not be mistaken for a tagged value.
        let mut names = HashSet::new();
        let fits_object = fields
            .iter()
            .all(|(name, _)| std::str::from_utf8(name).is_ok_and(|name| names.insert(name)));
        let looks_tagged = matches!(&*fields, [(name, _)] if name.starts_with(b"$"));
        let pairs = fields
            .iter()
            .map(|(name, value)| (Text(name), Field(*value)));
        if fits_object && !looks_tagged {
            serializer.collect_map(pairs)
        } else {
            serialize_tagged(serializer, "$table", pairs.collect::<Vec<_>>())
        }
    }
}

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Bool(value) => value.serialize(serializer),
            Value::I64(number) => number.serialize(serializer),
            Value::F64(number) if number.is_finite() => number.serialize(serializer),
            Value::LongString(text) => Text(text).serialize(serializer),
            Value::Array(items) => serializer.collect_seq(items.map(Field)),
            Value::Table(fields) => Table(fields).serialize(serializer),
            Value::Void => serializer.serialize_unit(),
            Value::I8(number) => serialize_tagged(serializer, "$i8", number),
            Value::U8(number) => serialize_tagged(serializer, "$u8", number),
            Value::I16(number) => serialize_tagged(serializer, "$i16", number),
            Value::U16(number) => serialize_tagged(serializer, "$u16", number),
            Value::I32(number) => serialize_tagged(serializer, "$i32", number),
            Value::U32(number) => serialize_tagged(serializer, "$u32", number),
            Value::F32(number) if number.is_finite() => {
                serialize_tagged(serializer, "$f32", number)
            }
            // JSON has no NaN or infinity, so these values are written as their exact bits.
            Value::F32(number) => {
                serialize_tagged(serializer, "$f32", format!("{:#x}", number.to_bits()))
            }
            Value::F64(number) => {
                serialize_tagged(serializer, "$f64", format!("{:#x}", number.to_bits()))
            }
            Value::Decimal(places, number) => {
                serialize_tagged(serializer, "$decimal", (places, number))
            }
            Value::Timestamp(seconds) => serialize_tagged(serializer, "$timestamp", seconds),
            Value::Binary(bytes) => {
                serialize_tagged(serializer, "$binary", Base64::encode_string(bytes))
            }
        }
    }
}

/// Writes the object `{tag: value}`.
fn serialize_tagged<S: Serializer>(
    serializer: S,
    tag: &str,
    value: impl Serialize,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map([(tag, value)])
}
