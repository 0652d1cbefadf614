//! Visits the leaves of a JSON object, which are its values other than nested objects, without
//! building a tree. An array is one leaf, and its elements are not visited.

use std::collections::BTreeMap;
use std::fmt;

use jiff::tz::TimeZone;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess};
use serde_json::value::RawValue;

use crate::time;

/// The longest array whose elements can have series.
pub(crate) const SHORT_ARRAY_MAX: usize = 16;

/// The longest text that is read as a number, including its padding.
pub(crate) const PRINTED_NUMBER_BYTES_MAX: usize = 256;

/// From 2^53 on, different integers can give the same float.
const ROUNDED_INTEGER_MIN: f64 = 9_007_199_254_740_992.0;

#[derive(Clone, Copy)]
pub(crate) enum Leaf<'a> {
    Number(f64),
    /// A whole number that is not negative. A float would round a long serial number.
    Unsigned(u64),
    Text(&'a str),
    Boolean(bool),
    /// The first elements of an array, which are at most one more than [`SHORT_ARRAY_MAX`].
    Array(&'a [&'a RawValue]),
    Null,
}

impl Leaf<'_> {
    /// Reads the leaf as a time, in milliseconds since 1970. A text without an offset is in UTC.
    pub(crate) fn to_time_ms(self) -> Option<i64> {
        if let Self::Text(text) = self {
            return time::parse(text, &TimeZone::UTC);
        }
        time::from_epoch(self.to_number()?)
    }

    #[expect(clippy::cast_precision_loss, reason = "series have 64-bit floats")]
    pub(crate) fn to_number(self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(number),
            Self::Unsigned(number) => Some(number as f64),
            Self::Text(_) | Self::Boolean(_) | Self::Array(_) | Self::Null => None,
        }
    }
}

/// Reads a number as firmware prints it. It may have a plus sign, leading zeros, white space around
/// it, and NUL bytes after it.
pub(crate) fn parse_printed(bytes: &[u8]) -> Option<f64> {
    if bytes.len() > PRINTED_NUMBER_BYTES_MAX {
        return None;
    }
    let bytes = bytes.strip_prefix(super::BYTE_ORDER_MARK).unwrap_or(bytes);
    let text = str::from_utf8(bytes).ok()?.trim_ascii_start();
    let text = text.trim_end_matches(['\0', ' ', '\t', '\r', '\n']);
    let number: f64 = text.parse().ok()?;
    // Adding zero turns a negative zero into zero, as in a document.
    number.is_finite().then_some(number + 0.0)
}

/// Returns the string or number at a dotted path, as text.
pub(crate) fn text_at(json: &str, wanted_path: &str) -> Option<String> {
    let mut found = None;
    for_each_leaf(json, &mut String::new(), &mut |path, leaf| {
        if path == wanted_path {
            found = match leaf {
                Leaf::Text(text) => Some(text.to_owned()),
                Leaf::Number(number) if number.abs() >= ROUNDED_INTEGER_MIN => {
                    raw_value_at(json, path).map(str::to_owned)
                }
                Leaf::Number(number) => Some(number.to_string()),
                Leaf::Unsigned(number) => Some(number.to_string()),
                Leaf::Boolean(_) | Leaf::Array(_) | Leaf::Null => None,
            };
        }
    });
    found
}

/// Returns the JSON of the value at a dotted path.
fn raw_value_at<'a>(json: &'a str, path: &str) -> Option<&'a str> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    members
        .into_iter()
        .find_map(|(key, value)| match path.strip_prefix(&key)? {
            "" => Some(value.get()),
            rest => raw_value_at(value.get(), rest.strip_prefix('.')?),
        })
}

/// Calls `on_leaf` with every leaf and its dotted path, for which `path` is the buffer.
pub(crate) fn for_each_leaf(
    json: &str,
    path: &mut String,
    on_leaf: &mut dyn FnMut(&str, Leaf<'_>),
) {
    path.clear();
    let root = LeafVisitor {
        path,
        is_root: true,
        on_leaf,
    };
    // A document is valid JSON. If it is damaged, the leaves before the damage are still visited.
    let _ = root.deserialize(&mut serde_json::Deserializer::from_str(json));
}

/// Visits the leaves of the value at `path`.
struct LeafVisitor<'a> {
    path: &'a mut String,
    is_root: bool,
    on_leaf: &'a mut dyn FnMut(&str, Leaf<'_>),
}

/// Appends a key to a path.
struct KeyAppender<'a>(&'a mut String);

impl<'de> DeserializeSeed<'de> for LeafVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> serde::de::Visitor<'de> for LeafVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_f64<E>(self, number: f64) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Number(number));
        Ok(())
    }

    #[expect(clippy::cast_precision_loss, reason = "series have 64-bit floats")]
    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<(), E> {
        self.visit_f64(number as f64)
    }

    fn visit_u64<E>(self, number: u64) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Unsigned(number));
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Text(text));
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Null);
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Boolean(value));
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let mut first_elements = Vec::new();
        while let Some(element) = items.next_element::<&RawValue>()? {
            if first_elements.len() <= SHORT_ARRAY_MAX {
                first_elements.push(element);
            }
        }
        (self.on_leaf)(self.path, Leaf::Array(&first_elements));
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        if !self.is_root {
            self.path.push('.');
        }
        let prefix_bytes = self.path.len();
        while members.next_key_seed(KeyAppender(self.path))?.is_some() {
            members.next_value_seed(LeafVisitor {
                path: self.path,
                is_root: false,
                on_leaf: self.on_leaf,
            })?;
            self.path.truncate(prefix_bytes);
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for KeyAppender<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_str(self)
    }
}

impl serde::de::Visitor<'_> for KeyAppender<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, key: &str) -> Result<(), E> {
        self.0.push_str(key);
        Ok(())
    }
}
