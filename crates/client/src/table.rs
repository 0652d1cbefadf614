//! Field tables. They stay encoded, so the fields that an application does not change keep their
//! bytes and their order.

use std::fmt;

use bytes::Bytes;
use menzil_model::table::{self, NESTING_MAX, Value};
use menzil_model::wire::Writer;

use crate::{Error, ShortString};

/// Message headers, or the arguments of a declaration.
///
/// ```
/// use menzil_client::{FieldValue, Table};
///
/// let headers = Table::new().with("tenant", "acme").with("version", 2);
/// assert_eq!(headers.get("version"), Some(FieldValue::I32(2)));
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Table {
    content: Bytes,
    /// Whether a field name exceeds 255 bytes, in which case the table must not be sent.
    has_long_name: bool,
}

/// The value of a field, with RabbitMQ's types.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants are named after their types")]
pub enum FieldValue {
    Bool(bool),
    I8(i8),
    U8(u8),
    I16(i16),
    U16(u16),
    I32(i32),
    U32(u32),
    I64(i64),
    F32(f32),
    F64(f64),
    /// The number of decimal places, and the unscaled value.
    Decimal(u8, u32),
    /// Any bytes, usually UTF-8.
    String(Bytes),
    Array(Vec<Self>),
    /// Seconds since 1970.
    Timestamp(u64),
    Table(Table),
    Void,
    Binary(Bytes),
}

impl Table {
    /// An empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a field, and returns the table.
    #[must_use]
    pub fn with(mut self, name: impl Into<ShortString>, value: impl Into<FieldValue>) -> Self {
        self.insert(name, value);
        self
    }

    /// Removes any fields with this name, and appends the new field.
    pub fn insert(&mut self, name: impl Into<ShortString>, value: impl Into<FieldValue>) {
        let name = name.into();
        self.remove(name.as_bytes());
        self.extend([(name, value.into())]);
    }

    /// Removes the fields of that name.
    pub fn remove(&mut self, name: impl AsRef<[u8]>) {
        let mut other_fields = Vec::with_capacity(self.content.len());
        let mut fields = table::Fields::of(&self.content);
        let mut unread = fields.rest();
        while let Some((field, _)) = fields.next() {
            // The field's encoding is the bytes that the iterator has just consumed.
            let (encoded_field, rest) = unread.split_at(unread.len() - fields.rest().len());
            if field != name.as_ref() {
                other_fields.put(encoded_field);
            }
            unread = rest;
        }
        self.content = other_fields.into();
    }

    /// The first field of that name.
    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<FieldValue> {
        let mut fields = table::Fields::of(&self.content);
        let (_, value) = fields.find(|(field, _)| *field == name.as_ref())?;
        Some(self.decode(value))
    }

    /// The fields in their order.
    pub fn fields(&self) -> impl Iterator<Item = (ShortString, FieldValue)> {
        table::Fields::of(&self.content)
            .map(|(name, value)| (self.content.slice_ref(name).into(), self.decode(value)))
    }

    /// Wraps encoded fields, which must have been validated.
    pub(crate) fn from_encoded(content: Bytes) -> Self {
        Self {
            content,
            has_long_name: false,
        }
    }

    /// The encoded fields.
    pub(crate) fn content(&self) -> &[u8] {
        &self.content
    }

    /// The encoded fields, if a broker can read them. `what` names the table in the error.
    pub(crate) fn validated_bytes(&self, what: &str) -> Result<&[u8], Error> {
        if self.has_long_name {
            let text = format!("a name in the {what} has more than 255 bytes");
            return Err(Error::invalid(text));
        }
        let too_deep = |_| Error::invalid(format!("the {what} nest {NESTING_MAX} levels or more"));
        // The check starts at nesting depth 0. The content is well-formed, so only the depth can
        // fail.
        table::check_table(&self.content, 0).map_err(too_deep)?;
        Ok(&self.content)
    }

    fn decode(&self, value: Value<'_>) -> FieldValue {
        match value {
            Value::Bool(value) => FieldValue::Bool(value),
            Value::I8(number) => FieldValue::I8(number),
            Value::U8(number) => FieldValue::U8(number),
            Value::I16(number) => FieldValue::I16(number),
            Value::U16(number) => FieldValue::U16(number),
            Value::I32(number) => FieldValue::I32(number),
            Value::U32(number) => FieldValue::U32(number),
            Value::I64(number) => FieldValue::I64(number),
            Value::F32(number) => FieldValue::F32(number),
            Value::F64(number) => FieldValue::F64(number),
            Value::Decimal(places, number) => FieldValue::Decimal(places, number),
            Value::LongString(text) => FieldValue::String(self.content.slice_ref(text)),
            Value::Array(items) => FieldValue::Array(items.map(|item| self.decode(item)).collect()),
            Value::Timestamp(seconds) => FieldValue::Timestamp(seconds),
            Value::Table(fields) => {
                FieldValue::Table(Self::from_encoded(self.content.slice_ref(fields.rest())))
            }
            Value::Void => FieldValue::Void,
            Value::Binary(bytes) => FieldValue::Binary(self.content.slice_ref(bytes)),
        }
    }

    /// Appends the encoding of `value` to `out`, and records whether a nested table has an overlong
    /// name.
    fn encode_value(&mut self, value: &FieldValue, out: &mut Vec<u8>) {
        let value = match *value {
            FieldValue::Bool(value) => Value::Bool(value),
            FieldValue::I8(number) => Value::I8(number),
            FieldValue::U8(number) => Value::U8(number),
            FieldValue::I16(number) => Value::I16(number),
            FieldValue::U16(number) => Value::U16(number),
            FieldValue::I32(number) => Value::I32(number),
            FieldValue::U32(number) => Value::U32(number),
            FieldValue::I64(number) => Value::I64(number),
            FieldValue::F32(number) => Value::F32(number),
            FieldValue::F64(number) => Value::F64(number),
            FieldValue::Decimal(places, number) => Value::Decimal(places, number),
            FieldValue::String(ref text) => Value::LongString(text),
            FieldValue::Timestamp(seconds) => Value::Timestamp(seconds),
            FieldValue::Void => Value::Void,
            FieldValue::Binary(ref bytes) => Value::Binary(bytes),
            FieldValue::Table(ref inner) => {
                self.has_long_name |= inner.has_long_name;
                Value::Table(table::Fields::of(&inner.content))
            }
            FieldValue::Array(ref items) => {
                let mut content = Vec::new();
                for item in items {
                    self.encode_value(item, &mut content);
                }
                // An array is the type tag `A`, followed by the length and the encoded items.
                out.put_u8(b'A');
                return out.put_long_string(&content);
            }
        };
        table::write_value(out, value);
    }
}

/// Appends fields, even if the table already has fields with their names.
impl Extend<(ShortString, FieldValue)> for Table {
    fn extend<T: IntoIterator<Item = (ShortString, FieldValue)>>(&mut self, fields: T) {
        let mut content = Vec::from(std::mem::take(&mut self.content));
        for (name, value) in fields {
            self.has_long_name |= name.as_bytes().len() > 255;
            content.put_short_string(name.as_bytes());
            self.encode_value(&value, &mut content);
        }
        self.content = content.into();
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.fields()).finish()
    }
}

macro_rules! field_value_from {
    ($($type:ty => $variant:ident),*) => {$(
        impl From<$type> for FieldValue {
            fn from(value: $type) -> Self {
                Self::$variant(value.into())
            }
        }
    )*};
}

field_value_from!(bool => Bool, i32 => I32, u32 => I64, i64 => I64, f64 => F64, String => String,
    Table => Table, Vec<FieldValue> => Array);

impl From<&str> for FieldValue {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_is_read_as_it_was_written() {
        use FieldValue as V;
        let bytes = || Bytes::from_static(b"\xff\x00");
        #[rustfmt::skip]
        let values = vec![
            V::Bool(true), V::I8(-1), V::U8(2), V::I16(-3), V::U16(4), V::I32(-5), V::U32(6),
            V::I64(i64::MIN), V::F32(0.5), V::F64(0.1), V::Decimal(2, 1999), V::String(bytes()),
            V::Timestamp(7), V::Table(Table::new().with("a", "")), V::Void, V::Binary(bytes()),
        ];
        let table = Table::new().with("all", values.clone());
        assert_eq!(table.get("all"), Some(V::Array(values)));
    }

    #[test]
    fn a_change_keeps_the_bytes_of_other_fields() {
        let unusual = b"\x01aL\0\0\0\0\0\0\0\x01\x01bV\x01ct\x07";
        let table = Table::from_encoded(Bytes::from_static(unusual)).with("b", false);
        let expected = b"\x01aL\0\0\0\0\0\0\0\x01\x01ct\x07\x01bt\0";
        assert_eq!(table.validated_bytes("headers").unwrap(), expected);
    }

    #[test]
    fn a_table_that_no_broker_can_read_is_refused() {
        let long = Table::new().with("x".repeat(256), 1);
        let nested = Table::new().with("list", vec![long.into()]);
        assert!(
            nested
                .validated_bytes("headers")
                .unwrap_err()
                .text
                .contains("255")
        );
        let deep = (0..NESTING_MAX).fold(Table::new(), |inner, _| Table::new().with("a", inner));
        assert!(
            deep.validated_bytes("headers")
                .unwrap_err()
                .text
                .contains("nest")
        );
    }
}
