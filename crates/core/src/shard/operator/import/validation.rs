//! Checks an imported message, whose properties and internal metadata no protocol has validated.

use menzil_amqp1_codec::check_extension;
use menzil_model::{Message, Properties};

use crate::api::import::{EXCHANGE, ImportedMessage};
use crate::api::mqtt::TopicNotes;
use crate::api::{Body, PublishRef, Refusal};
use crate::arguments::parse_expiration;
use crate::headers::DeadLetterMetadata;
use crate::headers::death::fits_in_frame;
use crate::mqtt::are_valid_properties;
use crate::topology::{RoutingKeys, strip_bcc};

/// Validates an import and builds the message to store. `is_unverified` marks its origin as one
/// that no permission check could verify.
pub(super) fn build_validated_message(
    import: &ImportedMessage<'_>,
    body: Body<'_>,
    chunk_bytes: usize,
    is_unverified: bool,
) -> Result<Message, Refusal> {
    check_envelope(import)?;
    if let Some(expiration) = Properties::of_stored(import.properties).expiration
        && !is_mqtt_expiry(expiration)
    {
        parse_expiration(expiration)?;
    }

    let stripped = strip_bcc(import.properties);
    let publish = PublishRef {
        exchange: import.exchange,
        routing_key: import.routing_key,
        mandatory: false,
        properties: stripped.as_deref().unwrap_or(import.properties),
        body,
    };
    let message = publish.message(chunk_bytes);
    check_extension(&message).map_err(|_| {
        Refusal::InvalidImport(
            "its AMQP 1.0 sections are malformed, or do not match its payload or user_id; if you \
             edited the line, remove menzil.amqp1",
        )
    })?;
    Ok(message.with_notes(&sanitize_notes(import, is_unverified)?))
}

/// Whether an `expiration` could come from an MQTT Message Expiry Interval. Release 0.3.0 stores
/// any such interval, even one above the limit of `expiration`.
fn is_mqtt_expiry(expiration: &[u8]) -> bool {
    // An MQTT interval is a 32-bit number of seconds, and `expiration` is in milliseconds.
    str::from_utf8(expiration)
        .ok()
        .and_then(|text| text.strip_suffix("000"))
        .is_some_and(|seconds| seconds.parse::<u32>().is_ok())
}

/// Checks the exchange name and the properties.
fn check_envelope(import: &ImportedMessage<'_>) -> Result<(), Refusal> {
    let (_, property_list) = Properties::split(import.properties);
    let problem = if import.exchange == EXCHANGE.as_bytes() {
        "its exchange is reserved"
    } else if Properties::check(property_list).is_err() {
        "its properties are malformed"
    } else if !fits_in_frame(import.properties) {
        "its properties do not fit into a frame of 128 KiB; shorten its headers"
    } else if !has_valid_routing_keys(import) {
        "its CC or BCC header is not an array; correct or remove the header"
    } else {
        return Ok(());
    };
    Err(Refusal::InvalidImport(problem))
}

fn has_valid_routing_keys(import: &ImportedMessage<'_>) -> bool {
    let properties = Properties::of_stored(import.properties);
    RoutingKeys::new(import.routing_key, &properties).is_ok()
}

/// Validates the message's notes, the internal metadata that the broker stores with it, and returns
/// them encoded again. Only the fields that are safe to import are kept, so forged notes cannot
/// name target queues or make the message look like a batch of stream messages.
fn sanitize_notes(import: &ImportedMessage<'_>, is_unverified: bool) -> Result<Vec<u8>, Refusal> {
    let mut metadata = DeadLetterMetadata::from_notes(import.notes);
    if is_unverified {
        metadata = metadata.with_unverified_origin();
    }
    // `others` holds the notes that are not specific to MQTT. The notes of an MQTT message contain
    // them together with its topic name and properties.
    let others = metadata.encode_for_import(&Properties::of_stored(import.properties));
    let Some(topic_notes) = TopicNotes::read(import.notes) else {
        return Ok(others);
    };
    let is_valid = topic_notes.qos <= 2
        && is_topic_name(topic_notes.topic)
        && are_valid_properties(topic_notes.properties);
    if !is_valid {
        return Err(Refusal::InvalidImport(
            "its MQTT topic name or properties are malformed; remove menzil.notes",
        ));
    }

    let checked = TopicNotes {
        others: &others,
        ..topic_notes
    };
    let mut encoded = Vec::new();
    checked.write(&mut encoded);
    Ok(encoded)
}

/// Whether this is a valid topic name (MQTT 5.0 §4.7.3).
fn is_topic_name(topic: &[u8]) -> bool {
    (1..=usize::from(u16::MAX)).contains(&topic.len())
        && str::from_utf8(topic).is_ok_and(|text| !text.contains(['\0', '+', '#']))
}
