//! Reads and writes values as JSON. A stored document stays text until a stage needs its fields.

use std::borrow::Cow;
use std::fmt;

use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::value::Value;
use crate::Error;

/// The longest list of needed fields. A stage that needs more parses all fields, because searching
/// a longer list would take more time than it saves.
const NEEDED_NAMES_MAX: usize = 32;

/// A document on its way through a pipeline.
pub(super) enum Document<'a> {
    Text(Cow<'a, str>),
    Value(Value),
}

/// The top-level fields that a stage reads.
#[derive(Clone, Debug, Default)]
pub(super) struct NeededFields {
    includes_all: bool,
    names: Vec<String>,
}

impl NeededFields {
    pub(super) const ALL: Self = Self {
        includes_all: true,
        names: Vec::new(),
    };

    pub(super) fn only(name: &str) -> Self {
        Self {
            includes_all: false,
            names: vec![name.to_owned()],
        }
    }

    pub(super) fn add(&mut self, name: &str) {
        if self.names.len() == NEEDED_NAMES_MAX {
            self.includes_all = true;
        }
        if !self.includes(name) {
            self.names.push(name.to_owned());
        }
    }

    fn includes(&self, name: &str) -> bool {
        self.includes_all || self.names.iter().any(|needed| needed == name)
    }
}

impl Document<'_> {
    /// The document with at least the fields in `needed_fields`.
    pub(super) fn parse_fields(
        &self,
        needed_fields: &NeededFields,
    ) -> Result<Cow<'_, Value>, Error> {
        match self {
            Self::Text(text) => parse_stored(text, needed_fields).map(Cow::Owned),
            Self::Value(value) => Ok(Cow::Borrowed(value)),
        }
    }

    pub(super) fn into_value(self, needed_fields: &NeededFields) -> Result<Value, Error> {
        match self {
            Self::Text(text) => parse_stored(&text, needed_fields),
            Self::Value(value) => Ok(value),
        }
    }

    pub(super) fn into_owned(self) -> Document<'static> {
        match self {
            Self::Text(text) => Document::Text(Cow::Owned(text.into_owned())),
            Self::Value(value) => Document::Value(value),
        }
    }

    pub(super) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Text(text) => Cow::Borrowed(text),
            Self::Value(value) => Cow::Owned(serde_json::to_string(value).unwrap_or_default()),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Value(value) => value.memory_bytes(),
        }
    }
}

fn parse_stored(text: &str, needed_fields: &NeededFields) -> Result<Value, Error> {
    let mut value = serde_json::Deserializer::from_str(text)
        .deserialize_any(ValueVisitor(needed_fields))
        .map_err(|error| Error::Unavailable(format!("a stored document is unreadable: {error}")))?;
    // SQLite and PostgreSQL return fields in different orders.
    value.sort_fields();
    Ok(value)
}

/// Reads a value. If it is an object, only the needed fields are kept.
struct ValueVisitor<'a>(&'a NeededFields);

impl<'de> Visitor<'de> for ValueVisitor<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::from_f64(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Vec::new();
        while let Some(name) = map.next_key_seed(FieldNameVisitor(self.0))? {
            match name {
                Some(name) => fields.push((name, map.next_value()?)),
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(Value::Object(fields))
    }
}

/// Reads a field name, and copies it only if the field is needed.
struct FieldNameVisitor<'a>(&'a NeededFields);

impl<'de> DeserializeSeed<'de> for FieldNameVisitor<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldNameVisitor<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.includes(name).then(|| name.to_owned()))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor(&NeededFields::ALL))
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Number(number) => number.serialize(serializer),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
            Self::Array(items) => serializer.collect_seq(items),
            Self::Bool(value) => serializer.serialize_bool(*value),
        }
    }
}
