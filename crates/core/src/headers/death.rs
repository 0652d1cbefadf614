//! Dead-letter history: RabbitMQ 4's `x-death`, `x-first-death-*` and `x-last-death-*` headers.
//!
//! A *death* is one dead-lettering. A *transfer* is a move of the message by an operator, and a
//! *replay* sends a dead letter back to where its history says that it came from.
//!
//! The history is stored in the headers. The message's notes (internal metadata that no client can
//! write) record that the broker wrote those headers, and keep the keys of a removed `BCC` header.

mod event;
mod history;
mod metadata;
mod properties;
#[cfg(test)]
mod tests;

use menzil_amqp1_codec::with_last_death;
use menzil_model::{Message, Properties};

pub(super) use event::REJECTED;
pub(crate) use event::{DeadLetterEvent, DeadLetterReason};
pub(crate) use history::X_DEATH;
pub(super) use history::{ARRAY_TAG, x_death_entries};
use history::{DEATHS_MAX, build_dead_letter_headers, entry_matches_event};
pub use metadata::properties_with_bcc;
use metadata::{BROKER_HISTORY, HISTORY_OMITTED, TRACE, UNVERIFIED};
pub(crate) use metadata::{DeadLetterMetadata, encode_bcc_metadata};
pub(crate) use properties::{
    find_string_field, fits_in_frame, merge_tables, with_headers, with_routing_and_properties,
};

/// The exchange that message traces are published to.
pub(crate) const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

/// Whether the message is a firehose trace, even if it has been dead-lettered since.
pub(crate) fn is_firehose_trace(message: &Message) -> bool {
    message.exchange() == TRACE_EXCHANGE.as_bytes()
        || DeadLetterMetadata::from_message(message).is_trace
}

/// Builds the dead-lettered copy of a message.
pub(crate) fn build_dead_letter(message: &Message, death: &DeadLetterEvent<'_>) -> Message {
    let mut properties = Properties::of_stored(message.properties());
    let notes = DeadLetterMetadata::from_message(message);
    let trusts_history =
        notes.has_broker_history || notes.is_unverified || death.trusts_client_headers;
    properties.expiration = None;
    let mut flags = BROKER_HISTORY;

    if is_firehose_trace(message) {
        flags |= TRACE;
    }

    let (mut encoded_properties, entries_max) =
        encode_with_history(message, &properties, death, trusts_history);
    if entries_max == 0 {
        flags |= HISTORY_OMITTED;
    }

    // If the result has `x-death` entries that the broker did not write, a replay must not trust
    // the exchanges that they name.
    let keeps_client_history = !notes.has_broker_history
        && (trusts_history || flags & HISTORY_OMITTED != 0)
        && x_death_entries(&properties).next().is_some();
    if notes.is_unverified || keeps_client_history {
        flags |= UNVERIFIED;
    }

    let repeats_earlier_death = trusts_history
        && x_death_entries(&properties).any(|entry| entry_matches_event(death, entry));
    // A repeated `x-death` entry keeps its first time, so the latest time is stored separately.
    if repeats_earlier_death {
        let reason = death.reason.header_value();
        encoded_properties = with_last_death(
            encoded_properties,
            death.queue.as_bytes(),
            reason,
            death.now,
        );
    }

    // A dead-letter routing key replaces both the routing key and the `BCC` keys.
    let (routing_key, bcc_keys) = match death.routing_key {
        Some(routing_key) => (routing_key.as_bytes(), &[][..]),
        None => (message.routing_key(), notes.encoded_bcc_keys),
    };
    let deaths_since_transfer = notes
        .deaths_since_transfer
        .map(|count| count_death_since_transfer(count, &properties, death));
    with_routing_and_properties(
        message,
        death.exchange.as_bytes(),
        routing_key,
        &encoded_properties,
    )
    .with_notes(&DeadLetterMetadata::encode(
        flags,
        bcc_keys,
        deaths_since_transfer,
    ))
}

/// Encodes the properties of a dead letter, and shortens its history until they fit in a frame.
/// Also returns the limit on `x-death` entries that was applied.
fn encode_with_history(
    message: &Message,
    properties: &Properties<'_>,
    death: &DeadLetterEvent<'_>,
    trusts_history: bool,
) -> (Vec<u8>, usize) {
    let encode = |entries_max| {
        let headers = build_dead_letter_headers(message, death, trusts_history, entries_max);
        Properties {
            headers: Some(&headers),
            ..*properties
        }
        .replacing(message.properties())
    };
    for entries_max in [DEATHS_MAX, 1] {
        let encoded = encode(entries_max);
        if fits_in_frame(&encoded) {
            return (encoded, entries_max);
        }
    }
    (encode(0), 0)
}

/// Returns the number of `x-death` entries that are newer than the last move by an operator, once
/// `death` is recorded. `count` is the previous number. The entry for `death` moves to the front of
/// the header, so the number grows unless that entry was already among the first `count`.
fn count_death_since_transfer(
    count: u16,
    properties: &Properties<'_>,
    death: &DeadLetterEvent<'_>,
) -> u16 {
    let is_repeated = x_death_entries(properties)
        .take(count.into())
        .any(|entry| entry_matches_event(death, entry));
    if is_repeated {
        count
    } else {
        count.saturating_add(1)
    }
}
