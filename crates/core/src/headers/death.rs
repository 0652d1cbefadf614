//! Dead-letter history: RabbitMQ 4's `x-death`, `x-first-death-*` and `x-last-death-*` headers.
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
pub(super) use history::x_death_entries;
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
    let mut written = Vec::new();
    if is_firehose_trace(message) {
        flags |= TRACE;
    }

    // Shorten the history until the properties fit in a frame.
    for entries_max in [DEATHS_MAX, 1, 0] {
        let headers = build_dead_letter_headers(message, death, trusts_history, entries_max);
        if entries_max == 0 {
            flags |= HISTORY_OMITTED;
        }
        written = Properties {
            headers: Some(&headers),
            ..properties
        }
        .replacing(message.properties());
        if fits_in_frame(&written) {
            break;
        }
    }

    // If the result has `x-death` entries that the broker did not write, a replay must not trust
    // the exchanges that they name.
    let keeps_client_history = !notes.has_broker_history
        && (trusts_history || flags & HISTORY_OMITTED != 0)
        && x_death_entries(&properties).next().is_some();
    if notes.is_unverified || keeps_client_history {
        flags |= UNVERIFIED;
    }
    if trusts_history && x_death_entries(&properties).any(|entry| entry_matches_event(death, entry))
    {
        let reason = death.reason.header_value();
        written = with_last_death(written, death.queue.as_bytes(), reason, death.now);
    }

    // A dead-letter routing key replaces both the routing key and the `BCC` keys.
    let (key, keys) = match death.routing_key {
        Some(key) => (key.as_bytes(), &[][..]),
        None => (message.routing_key(), notes.encoded_bcc_keys),
    };
    // Update the number of `x-death` entries that are newer than the last move by an operator. This
    // death's entry moves to the front, so the number grows unless the entry was already among
    // them.
    let deaths_since_transfer = notes.deaths_since_transfer.map(|count| {
        let mut newer = x_death_entries(&properties).take(count.into());
        let is_repeated = newer.any(|entry| entry_matches_event(death, entry));
        if is_repeated {
            count
        } else {
            count.saturating_add(1)
        }
    });
    with_routing_and_properties(message, death.exchange.as_bytes(), key, &written).with_notes(
        &DeadLetterMetadata::encode(flags, keys, deaths_since_transfer),
    )
}
