//! Selects messages by routing key, headers, properties, body, size and dead-letter cause.

use std::ops::RangeInclusive;

use memchr::memmem;
use menzil_core::LastDeath;
use menzil_model::{Message, Name};

use super::cause::DeadLetterCause;
use super::payload::BodyFormat;
use super::properties;
use crate::http::prelude::*;

/// The maximum number of conditions on headers and properties in one filter.
const FIELDS_MAX: usize = 16;

/// The conditions of a search. A message matches if it meets all of them.
pub(crate) struct Filter {
    /// A topic pattern, such as `order.*`, that the routing key must match.
    key: Option<String>,
    fields: Vec<FieldCondition>,
    /// Text that the body must contain.
    body: Option<String>,
    size: RangeInclusive<u64>,
    cause: Option<DeadLetterCause>,
}

/// A condition on a header or a property.
struct FieldCondition {
    /// The JSON pointer (RFC 6901) to the field in the message's properties.
    pointer: String,
    /// The required value. If it is `None`, the field only has to exist.
    value: Option<String>,
}

impl FieldCondition {
    /// Parses `NAME` or `NAME=VALUE` as a condition on a field under the pointer `parent`.
    fn parse(parent: &str, text: &str) -> Self {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text, None),
        };
        let escaped = name.replace('~', "~0").replace('/', "~1");
        Self {
            pointer: format!("{parent}/{escaped}"),
            value,
        }
    }

    fn matches(&self, properties: &Value) -> bool {
        let Some(value) = properties.pointer(&self.pointer) else {
            return false;
        };
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        self.value.as_ref().is_none_or(|wanted| *wanted == text)
    }
}

impl Filter {
    /// Parses the conditions from the query options of a request.
    pub(crate) fn from_query(query: &Query) -> Result<Self, ApiError> {
        let mut fields = Vec::new();
        for (option, parent) in [("header", "/headers"), ("property", "")] {
            for text in query.values(option).filter(|text| !text.is_empty()) {
                fields.push(FieldCondition::parse(parent, text));
            }
        }
        if fields.len() > FIELDS_MAX {
            return Err(ApiError::bad_request(format_args!(
                "header, property: at most {FIELDS_MAX} conditions can be given"
            )));
        }
        let key = query.text("key");
        if key.is_some_and(|key| key.len() > Name::BYTES_MAX) {
            return Err(ApiError::bad_request("key: must not exceed 255 bytes"));
        }
        let cause = query.text("cause").map(serde_json::from_str).transpose();
        let size_min = query.number("size_min")?.unwrap_or(0);
        Ok(Self {
            key: key.map(str::to_owned),
            fields,
            body: query.text("contains").map(str::to_owned),
            size: size_min..=query.number("size_max")?.unwrap_or(u64::MAX),
            cause: cause.map_err(|error| ApiError::bad_request(format_args!("cause: {error}")))?,
        })
    }

    /// Returns whether every message matches.
    pub(crate) fn is_empty(&self) -> bool {
        let is_any_size = self.size == (0..=u64::MAX);
        let has_text = self.key.is_some() || self.body.is_some();
        is_any_size && !has_text && self.fields.is_empty() && self.cause.is_none()
    }

    /// Returns whether [`Filter::matches`] needs whole bodies.
    pub(crate) fn reads_bodies(&self) -> bool {
        self.body.is_some()
    }

    /// Returns how many bytes of each body must be read to apply the filter and show the message.
    pub(super) fn body_bytes_needed(&self, format: BodyFormat) -> u64 {
        if self.reads_bodies() {
            u64::MAX
        } else {
            format.truncate.unwrap_or(u64::MAX)
        }
    }

    /// Returns whether a condition refers to a header that counts deliveries. A delivery of a
    /// message can then change the result of [`Filter::matches`].
    pub(crate) fn reads_delivery_counts(&self) -> bool {
        self.fields.iter().any(|field| {
            matches!(
                field.pointer.as_str(),
                "/headers" | "/headers/x-delivery-count" | "/headers/x-acquired-count"
            )
        })
    }

    /// Returns whether a message meets all conditions. `properties_with_counts`, if given, is the
    /// message's properties with its delivery counts added.
    pub(crate) fn matches(
        &self,
        message: &Message,
        properties_with_counts: Option<&[u8]>,
        size: u64,
    ) -> bool {
        let has_cause = |cause: &DeadLetterCause| {
            LastDeath::of(message)
                .is_some_and(|death| DeadLetterCause::from_death(&death) == *cause)
        };
        let has_key =
            |pattern: &String| matches_topic_pattern(pattern.as_bytes(), message.routing_key());
        let has_text = |text: &String| body_contains(message, text.as_bytes());
        self.size.contains(&size)
            && self.key.as_ref().is_none_or(has_key)
            && self.cause.as_ref().is_none_or(has_cause)
            && self.has_fields(properties_with_counts.unwrap_or_else(|| message.properties()))
            && self.body.as_ref().is_none_or(has_text)
    }

    fn has_fields(&self, encoded: &[u8]) -> bool {
        if self.fields.is_empty() {
            return true;
        }
        let properties = properties::json(encoded);
        self.fields.iter().all(|field| field.matches(&properties))
    }
}

/// Returns whether the body contains `text`. A body is stored in parts, which are searched without
/// joining them.
fn body_contains(message: &Message, text: &[u8]) -> bool {
    let finder = memmem::Finder::new(text);
    let overlap = text.len().saturating_sub(1);
    // A match can span several parts. This buffer carries the last `overlap` bytes of the earlier
    // parts, and is searched together with the start of the next part.
    let mut boundary = Vec::new();
    message.body_parts().any(|part| {
        let (start, rest) = part.split_at(overlap.min(part.len()));
        boundary.extend_from_slice(start);
        let is_found = finder.find(&boundary).is_some() || finder.find(&part).is_some();
        let (_, tail) = rest.split_at(rest.len().saturating_sub(overlap));
        boundary.extend_from_slice(tail);
        boundary.drain(..boundary.len().saturating_sub(overlap));
        is_found
    })
}

/// Splits a key at its dots. An empty key has no words.
fn words(key: &[u8]) -> Vec<&[u8]> {
    if key.is_empty() {
        return Vec::new();
    }
    key.split(|byte| *byte == b'.').collect()
}

/// Returns whether a routing key matches the binding key of a topic exchange.
fn matches_topic_pattern(pattern: &[u8], key: &[u8]) -> bool {
    let key = words(key);
    // The pattern so far matches the prefixes of the key that have these numbers of words. The
    // numbers are in ascending order.
    let mut prefix_lengths = vec![0];
    for pattern_word in words(pattern) {
        let matches_next_word = |length: &usize| {
            key.get(*length)
                .is_some_and(|word| pattern_word == b"*" || *word == pattern_word)
        };
        prefix_lengths = match prefix_lengths.first() {
            Some(shortest) if pattern_word == b"#" => (*shortest..=key.len()).collect(),
            _ => prefix_lengths
                .into_iter()
                .filter(matches_next_word)
                .map(|length| length + 1)
                .collect(),
        };
    }
    prefix_lengths.last() == Some(&key.len())
}
