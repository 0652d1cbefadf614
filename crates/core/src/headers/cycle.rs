//! Detects dead-letter cycles. A rejection or an operator's action ends a cycle.

use std::sync::Arc;

use menzil_model::{Message, Name, Properties};

use super::death::{DeadLetterMetadata, REJECTED, find_string_field, x_death_entries};
use crate::api::mqtt::TopicNotes;

/// Whether routing a dead letter to `target` would form a cycle: that queue dead-lettered it
/// before, and since then no consumer has rejected it and no operator has moved it.
pub(crate) fn is_dead_letter_cycle(
    properties: &Properties<'_>,
    notes: DeadLetterMetadata<'_>,
    target: &Name,
) -> bool {
    let recent_deaths = notes
        .deaths_since_transfer()
        .map_or(usize::MAX, usize::from);
    x_death_entries(properties)
        .take(recent_deaths)
        .take_while(|entry| find_string_field(*entry, b"reason") != Some(REJECTED))
        .any(|entry| find_string_field(entry, b"queue") == Some(target.as_bytes()))
}

/// Marks a message that an operator moves, so that cycle detection ignores its present `x-death`
/// entries. The mark is in the message's notes, which are its internal metadata.
pub(crate) fn restart_cycle_detection(message: Arc<Message>) -> Arc<Message> {
    let metadata = DeadLetterMetadata::from_message(&message);
    let properties = Properties::of_stored(message.properties());
    if !metadata.is_x_death_omitted() && x_death_entries(&properties).next().is_none() {
        return message;
    }
    let mut notes = metadata.encode_for_transfer();
    // MQTT metadata encloses the other notes, so it must be written around the new ones.
    if let Some(mqtt_notes) = TopicNotes::read(message.notes()) {
        let others = &std::mem::take(&mut notes);
        TopicNotes {
            others,
            ..mqtt_notes
        }
        .write(&mut notes);
    }
    Arc::new(Arc::unwrap_or_clone(message).with_notes(&notes))
}
