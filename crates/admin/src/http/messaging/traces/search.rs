//! Finds stories by an identifier or a header, without holding the virtual host's lock.
//!
//! A story is the record of the steps that one traced message took through the broker.

use menzil_core::story::Envelope;
use menzil_model::{Properties, Value as Field};
use menzil_node::driver::shard_driver::ShardDriver;

use super::reader::TraceAccess;
use super::view::TracedMessage;
use crate::http::prelude::*;

const LIMIT_DEFAULT: u64 = 20;
const LIMIT_MAX: u64 = 200;
const TRACE_ID_DIGITS: usize = 32;
/// The number of messages that are copied under the lock at a time.
const BATCH_SIZE: usize = 1024;

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "only describes the query")]
pub(super) struct Parameters {
    /// A message ID, a correlation ID, a `traceparent` or its trace ID, the value of any header or
    /// MQTT user property, or `NAME=VALUE`. Default: all messages
    search: Option<String>,
    /// Only the story with this ID
    id: Option<String>,
    /// The `next` value of the previous page
    before: Option<String>,
    /// The most stories for each virtual host, from 0 to 200. Default: 20
    limit: Option<u64>,
}

/// The conditions and the page size of a search, parsed from the query.
pub(super) struct Search {
    text: Option<String>,
    /// The trace ID that the text is or contains.
    trace_id: Option<u128>,
    ids: std::ops::Range<u64>,
    limit: u64,
}

impl Search {
    pub(super) fn from_query(query: &Query) -> Result<Self, ApiError> {
        let limit @ 0..=LIMIT_MAX = query.number("limit")?.unwrap_or(LIMIT_DEFAULT) else {
            return Err(ApiError::bad_request(format_args!(
                "limit: must be at most {LIMIT_MAX}"
            )));
        };
        let text = query.text("search");
        // A `traceparent` has the form `VERSION-TRACE_ID-PARENT_ID-FLAGS`.
        let digits =
            text.and_then(|text| text.split('-').find(|part| part.len() == TRACE_ID_DIGITS));
        let before = query.number("before")?.unwrap_or(u64::MAX);
        Ok(Self {
            text: text.map(str::to_owned),
            trace_id: digits.and_then(|digits| u128::from_str_radix(digits, 16).ok()),
            ids: query
                .number("id")?
                .map_or(0..before, |id| id..id.saturating_add(1)),
            limit,
        })
    }

    /// Returns a page of stories, and the cursor of the next page if there is one. Blocks the
    /// thread.
    pub(super) fn run(
        &self,
        shard: &ShardDriver,
        access: &TraceAccess<'_>,
    ) -> Result<(Vec<TracedMessage>, Option<u64>), ApiError> {
        let mut found = Vec::new();
        let mut before = self.ids.end;
        while self.limit > 0 && before > self.ids.start {
            let batch = shard.inspect(|shard| shard.traced_messages(before, BATCH_SIZE));
            before = batch.last().map_or(0, |oldest| oldest.id);
            for message in batch.iter().filter(|message| self.matches(message)) {
                let Some(mut story) = shard.inspect(|shard| shard.story(message.id)) else {
                    continue;
                };
                let Some(hidden_step_count) = access.remove_unreadable_steps(&mut story)? else {
                    continue;
                };
                if found.len() as u64 == self.limit {
                    // A further match exists. The cursor is exclusive, so the next page starts with
                    // this match.
                    return Ok((found, Some(message.id + 1)));
                }
                found.push(TracedMessage::new(&story, hidden_step_count));
            }
        }
        Ok((found, None))
    }

    fn matches(&self, message: &Envelope) -> bool {
        self.ids.contains(&message.id)
            && self
                .text
                .as_deref()
                .is_none_or(|text| self.has_text(message, text))
    }

    /// Returns whether the text is a header, an identifier or the trace ID of the message.
    fn has_text(&self, message: &Envelope, text: &str) -> bool {
        let properties = Properties::of_stored(&message.properties);
        let pair = text.split_once('=');
        let has_header = properties.header_fields().any(|(name, value)| {
            let is_pair =
                |(key, text): (&str, _)| key.as_bytes() == name && value_matches(value, text);
            value_matches(value, text) || pair.is_some_and(is_pair)
        });
        let has_id =
            [properties.message_id, properties.correlation_id].contains(&Some(text.as_bytes()));
        let has_trace_id = message
            .trace_parent
            .is_some_and(|(id, _)| Some(id) == self.trace_id);
        has_header || has_id || has_trace_id
    }
}

/// Returns whether a header's value, or an item of it, is written as `text`.
fn value_matches(value: Field<'_>, text: &str) -> bool {
    if let Field::LongString(bytes) | Field::Binary(bytes) = value {
        bytes == text.as_bytes()
    } else if let Field::Array(mut items) = value {
        items.any(|item| value_matches(item, text))
    } else if let Field::Bool(flag) = value {
        text.parse() == Ok(flag)
    } else {
        value
            .as_integer()
            .is_some_and(|number| text.parse() == Ok(number))
    }
}
