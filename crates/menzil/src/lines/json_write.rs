//! Writes AMQP values as JSON. A type that JSON lacks is an object with one `$tag` member.

use std::collections::HashSet;

use base64ct::{Base64, Encoding as _};
use menzil_client::{FieldValue, Table};
use serde::ser::{Error as _, Serialize, Serializer};

/// A string, which need not be UTF-8.
pub(super) struct Text<'a>(pub(super) &'a [u8]);

/// A field table.
pub(super) struct Fields<'a>(pub(super) &'a Table);

struct Value<'a>(&'a FieldValue);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => to.serialize_str(text),
            Err(_) => tagged(to, "$base64", Base64::encode_string(self.0)),
        }
    }
}

impl Serialize for Fields<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let fields: Vec<_> = self.0.fields().collect();
        let mut names = HashSet::new();
        let fits_object =
            (fields.iter()).all(|(name, _)| name.as_str().is_some_and(|name| names.insert(name)));
        let looks_tagged = matches!(&*fields, [(name, _)] if name.as_bytes().starts_with(b"$"));
        let pairs = (fields.iter()).map(|(name, value)| (Text(name.as_bytes()), Value(value)));
        if fits_object && !looks_tagged {
            to.collect_map(pairs)
        } else {
            tagged(to, "$table", pairs.collect::<Vec<_>>())
        }
    }
}

impl Serialize for Value<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            FieldValue::Bool(value) => value.serialize(to),
            FieldValue::I64(number) => number.serialize(to),
            FieldValue::F64(number) if number.is_finite() => number.serialize(to),
            FieldValue::String(text) => Text(text).serialize(to),
            FieldValue::Array(items) => to.collect_seq(items.iter().map(Value)),
            FieldValue::Table(table) => Fields(table).serialize(to),
            FieldValue::Void => to.serialize_unit(),
            FieldValue::I8(number) => tagged(to, "$i8", number),
            FieldValue::U8(number) => tagged(to, "$u8", number),
            FieldValue::I16(number) => tagged(to, "$i16", number),
            FieldValue::U16(number) => tagged(to, "$u16", number),
            FieldValue::I32(number) => tagged(to, "$i32", number),
            FieldValue::U32(number) => tagged(to, "$u32", number),
            FieldValue::F32(number) if number.is_finite() => tagged(to, "$f32", number),
            // The bits keep the sign and the payload of a NaN.
            FieldValue::F32(number) => tagged(to, "$f32", format!("{:#x}", number.to_bits())),
            FieldValue::F64(number) => tagged(to, "$f64", format!("{:#x}", number.to_bits())),
            FieldValue::Decimal(places, number) => tagged(to, "$decimal", (places, number)),
            FieldValue::Timestamp(seconds) => tagged(to, "$timestamp", seconds),
            FieldValue::Binary(bytes) => tagged(to, "$binary", Base64::encode_string(bytes)),
            other => Err(S::Error::custom(format!("{other:?} has no JSON form"))),
        }
    }
}

fn tagged<S: Serializer>(to: S, tag: &str, value: impl Serialize) -> Result<S::Ok, S::Error> {
    to.collect_map([(tag, value)])
}
