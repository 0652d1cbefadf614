//! The cause of a dead letter, by which dead letters are grouped, filtered and replayed.

use menzil_core::LastDeath;
use menzil_model::text_of;
use serde::Serialize;

use crate::http::prelude::*;

/// A word of a routing key with at least this many digits counts as an identifier.
const IDENTIFIER_DIGITS_MIN: usize = 4;

/// Where and why messages were dead-lettered, from the newest entry of their `x-death` header.
#[derive(Clone, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct DeadLetterCause {
    /// The queue that dead-lettered them.
    queue: String,
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
    reason: String,
    /// The exchange through which they had reached that queue.
    exchange: String,
    /// Their routing key, with `*` for each word that is a number or an identifier.
    routing_key: String,
}

impl DeadLetterCause {
    pub(crate) fn from_death(death: &LastDeath<'_>) -> Self {
        Self {
            queue: text_of(death.queue),
            reason: text_of(death.reason),
            exchange: text_of(death.exchange),
            routing_key: key_pattern(&text_of(death.routing_key)),
        }
    }
}

/// Replaces the numbers and identifiers in a routing key with `*`.
fn key_pattern(key: &str) -> String {
    let is_identifier = |word: &str| {
        let digits = word.bytes().filter(u8::is_ascii_digit).count();
        digits > 0 && (digits == word.len() || digits >= IDENTIFIER_DIGITS_MIN)
    };
    let words: Vec<_> = key
        .split('.')
        .map(|word| if is_identifier(word) { "*" } else { word })
        .collect();
    words.join(".")
}
