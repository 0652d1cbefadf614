//! Visits the leaves of a JSON object, which are its values other than nested objects, without
//! building a tree. An array is one leaf, and its elements are not visited.

use std::fmt;

use jiff::tz::TimeZone;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess};

use crate::time;

#[derive(Clone, Copy)]
pub(crate) enum Leaf<'a> {
    Number(f64),
    Text(&'a str),
    Other,
}

impl Leaf<'_> {
    /// Reads the leaf as a time, in milliseconds since 1970. A text without an offset is in UTC.
    pub(crate) fn to_time_ms(self) -> Option<i64> {
        match self {
            Self::Number(number) => time::from_epoch(number),
            Self::Text(text) => time::parse(text, &TimeZone::UTC),
            Self::Other => None,
        }
    }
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

    #[expect(clippy::cast_precision_loss, reason = "series have 64-bit floats")]
    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<(), E> {
        self.visit_f64(number as f64)
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Text(text));
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        (self.on_leaf)(self.path, Leaf::Other);
        Ok(())
    }

    fn visit_bool<E: serde::de::Error>(self, _: bool) -> Result<(), E> {
        self.visit_unit()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<(), A::Error> {
        IgnoredAny::deserialize(serde::de::value::SeqAccessDeserializer::new(items))?;
        self.visit_unit()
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
