//! Reads the JSON form of AMQP field values, as `menzil_base::message_line` writes it. A type that
//! JSON lacks is *tagged*: it is an object with one member, such as `{"$i8": 5}`.
//!
//! Values stay unparsed until their type is known, so numbers are exact and members keep their
//! order.

use std::fmt;

use base64ct::{Base64, Encoding as _};
use menzil_client::{Bytes, FieldValue, ShortString, Table};
use menzil_model::table::NESTING_MAX;
use serde::de::{Deserialize, DeserializeOwned, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Error messages truncate a name or tag to this length.
const NAME_CHARACTERS_MAX: usize = 60;
const EXPECTED_TAGS: &str = "$i8, $u8, $i16, $u16, $i32, $u32, $f32, $f64, $decimal, $timestamp, $binary, $base64 or $table";

/// The members of an object, in their order.
pub(super) struct Object<'a>(Vec<(String, &'a RawValue)>);

impl Object<'_> {
    pub(super) fn contains_key(&self, name: &str) -> bool {
        self.0.iter().any(|(member, _)| member == name)
    }

    /// Calls `read` for each member, and puts the member's name before an error.
    pub(super) fn for_each_member(
        &self,
        mut read: impl FnMut(&str, &RawValue) -> Result<(), String>,
    ) -> Result<(), String> {
        self.0.iter().try_for_each(|(name, value)| {
            read(name, value).map_err(|reason| format!("{name:.NAME_CHARACTERS_MAX$}: {reason}"))
        })
    }
}

pub(super) fn parse_object(value: &RawValue) -> Result<Object<'_>, String> {
    parse(value, "an object")
}

/// Returns whether the value is `[]`, which the management API writes for empty properties.
pub(super) fn is_empty_array(value: &RawValue) -> bool {
    value.get().starts_with('[') && serde_json::from_str::<[u8; 0]>(value.get()).is_ok()
}

pub(super) fn parse_string(value: &RawValue) -> Result<String, String> {
    parse(value, "a string of valid Unicode in double quotes")
}

/// Reads a string, or arbitrary bytes in the form `{"$base64": ...}`.
pub(super) fn parse_bytes(value: &RawValue) -> Result<Bytes, String> {
    if value.get().starts_with('{')
        && let [(tag, encoded)] = &*parse_object(value)?.0
        && tag == "$base64"
    {
        return parse_base64(&parse_string(encoded)?);
    }
    parse_string(value).map(Bytes::from)
}

pub(super) fn parse_base64(text: &str) -> Result<Bytes, String> {
    Base64::decode_vec(text)
        .map(Bytes::from)
        .map_err(|_| "expected standard base64, with padding and without spaces".into())
}

pub(super) fn parse_number<T: DeserializeOwned>(value: &RawValue) -> Result<T, String> {
    let name = std::any::type_name::<T>();
    serde_json::from_str(value.get())
        .map_err(|_| format!("expected a whole number without quotes, in the range of {name}"))
}

pub(super) fn parse_table(value: &RawValue) -> Result<Table, String> {
    if let FieldValue::Table(table) = parse_field(value, 0)? {
        Ok(table)
    } else {
        Err("expected an object".into())
    }
}

/// Converts a JSON value to a field value. `depth` counts the arrays and tables around it.
fn parse_field(value: &RawValue, depth: usize) -> Result<FieldValue, String> {
    if depth > NESTING_MAX {
        return Err(format!("nest fewer than {NESTING_MAX} levels"));
    }
    Ok(match value.get().as_bytes() {
        b"null" => FieldValue::Void,
        b"true" => FieldValue::Bool(true),
        b"false" => FieldValue::Bool(false),
        [b'"', ..] => parse_string(value)?.into(),
        [b'[', ..] => {
            let items = parse::<Vec<&RawValue>>(value, "an array")?
                .into_iter()
                .map(|item| parse_field(item, depth + 1));
            FieldValue::Array(items.collect::<Result<_, _>>()?)
        }
        [b'{', ..] => parse_object_field(&parse_object(value)?, depth)?,
        _ if value.get().contains(['.', 'e', 'E']) => {
            FieldValue::F64(parse(value, "a number in the range of f64")?)
        }
        _ => FieldValue::I64(parse_number(value)?),
    })
}

fn parse_object_field(object: &Object<'_>, depth: usize) -> Result<FieldValue, String> {
    if let [(tag, value)] = &*object.0
        && tag.starts_with('$')
    {
        return parse_tagged(tag, value, depth)
            .map_err(|reason| format!("{tag:.NAME_CHARACTERS_MAX$}: {reason}"));
    }
    let mut table = Table::new();
    object.for_each_member(|name, value| {
        table.extend([(name.into(), parse_field(value, depth + 1)?)]);
        Ok(())
    })?;
    Ok(table.into())
}

fn parse_tagged(tag: &str, value: &RawValue, depth: usize) -> Result<FieldValue, String> {
    const EXPECTED_FLOAT: &str = r#"a number in range, or its bits as "0x...""#;
    // A float may be given as its bits in hexadecimal, since JSON has no NaN or infinity.
    let bits = value
        .get()
        .strip_prefix("\"0x")
        .and_then(|rest| rest.strip_suffix('"'));
    Ok(match tag {
        "$i8" => FieldValue::I8(parse_number(value)?),
        "$u8" => FieldValue::U8(parse_number(value)?),
        "$i16" => FieldValue::I16(parse_number(value)?),
        "$u16" => FieldValue::U16(parse_number(value)?),
        "$i32" => FieldValue::I32(parse_number(value)?),
        "$u32" => FieldValue::U32(parse_number(value)?),
        "$f32" => FieldValue::F32(match bits.map(|bits| u32::from_str_radix(bits, 16)) {
            Some(Ok(bits)) => f32::from_bits(bits),
            _ => parse(value, EXPECTED_FLOAT)?,
        }),
        "$f64" => FieldValue::F64(match bits.map(|bits| u64::from_str_radix(bits, 16)) {
            Some(Ok(bits)) => f64::from_bits(bits),
            _ => parse(value, EXPECTED_FLOAT)?,
        }),
        "$decimal" => {
            let (places, number) = parse(value, "[PLACES, VALUE], such as [2, 1999] for 19.99")?;
            FieldValue::Decimal(places, number)
        }
        "$timestamp" => FieldValue::Timestamp(parse_number(value)?),
        "$binary" => FieldValue::Binary(parse_base64(&parse_string(value)?)?),
        "$base64" => FieldValue::String(parse_base64(&parse_string(value)?)?),
        "$table" => {
            let mut table = Table::new();
            for (name, value) in parse::<Vec<_>>(value, "[[NAME, VALUE], ...]")? {
                table.extend([(
                    ShortString::from(parse_bytes(name)?),
                    parse_field(value, depth + 1)?,
                )]);
            }
            table.into()
        }
        _ => return Err(format!("unknown type; use {EXPECTED_TAGS}")),
    })
}

pub(super) fn parse<'a, T: Deserialize<'a>>(
    value: &'a RawValue,
    expected: &str,
) -> Result<T, String> {
    serde_json::from_str(value.get()).map_err(|_| format!("expected {expected}"))
}

impl<'a> Deserialize<'a> for Object<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Object<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
