//! The user, exchanges and routing keys that an imported message claims to have been published
//! with.
//!
//! Consumers trust these values, and replays and dead letters are routed by them. The importing
//! user therefore needs permission to publish with each value.
//!
//! A *claim* is a pair of an exchange and a routing key that the message names as its origin. A
//! message's *notes* are the internal metadata that the broker stores with it, and its *copy keys*
//! are the additional routing keys in `CC` and `BCC`.

use bytes::Bytes;
use menzil_model::{Message, Name, Properties};

use crate::api::import::ImportedMessage;
use crate::api::mqtt::TopicNotes;
use crate::api::{ChannelKey, PublishRef, Refusal};
use crate::headers::{DeadLetterMetadata, LastDeath};
use crate::shard::Shard;
use crate::topology::RoutingKeys;

/// An exchange and a routing key.
type Claim = (Name, Bytes);

/// Limits the combinations of `x-death` entries and `CC` or `BCC` keys that are checked.
const CLAIMS_MAX: usize = 100_000;

impl Shard {
    /// Checks that the channel's user may store a message with its `user_id`.
    #[doc(hidden)]
    pub fn authorize_user_id(&self, key: ChannelKey, message: &Message) -> Result<(), Refusal> {
        match Properties::of_stored(message.properties()).user_id {
            Some(user_id) if self.clients.check_user_id_property(key, user_id).is_err() => {
                Err(Refusal::Impersonation(Name::truncated_from(user_id)))
            }
            _ => Ok(()),
        }
    }

    /// Returns every exchange and routing key that an imported message names as its origin.
    pub(crate) fn claimed_origins(&self, publish: &PublishRef<'_>) -> Result<Vec<Claim>, Refusal> {
        let import = ImportedMessage::from_properties(publish.properties)?;
        let message = without_body(&import);
        let copy_keys = copy_keys_of(&message);
        let mut claims = Vec::new();
        add_claims(
            &mut claims,
            import.exchange,
            &[import.routing_key],
            &copy_keys,
        )?;
        if let Some(notes) = TopicNotes::read(import.notes) {
            claims.push(self.claim_for_topic(import.exchange, notes.topic));
        }

        // A dead letter can be replayed to the origins in its `x-death` history. Entries that are
        // marked as written by a client are not trusted in a replay, so they need no check.
        for death in LastDeath::all_entries(&message).filter(|death| !death.is_from_client) {
            let mut keys = death.cc_keys;
            keys.push(death.routing_key);
            add_claims(&mut claims, death.exchange, &keys, &copy_keys)?;
        }
        Ok(claims)
    }

    /// Translates an MQTT topic name into a claim. The claim is on the message's exchange if that
    /// is an MQTT exchange, and otherwise on the default MQTT exchange.
    fn claim_for_topic(&self, message_exchange: &[u8], topic: &[u8]) -> Claim {
        let sessions = &self.settings.sessions;
        let mut key = Vec::new();
        sessions.translation.write_key(topic, &mut key);
        let mut exchanges = sessions.other_exchanges.iter();
        let exchange = match exchanges.find(|name| name.as_bytes() == message_exchange) {
            Some(name) => name.clone(),
            None => Name::truncated_from(sessions.exchange.as_bytes()),
        };
        (exchange, key.into())
    }

    /// Whether the message names an origin that is, or may later be declared as, an internal
    /// exchange. No permission allows a publish to such an exchange, so the claim cannot be
    /// verified.
    pub(super) fn claims_internal_exchange(&self, import: &ImportedMessage<'_>) -> bool {
        let message = without_body(import);
        let may_be_internal = |name: &[u8]| {
            self.topology
                .exchange(name)
                .is_none_or(|exchange| exchange.internal)
        };
        may_be_internal(import.exchange)
            || LastDeath::all_entries(&message).any(|death| may_be_internal(death.exchange))
    }
}

/// Builds the imported message without its body, for reading its headers and notes.
fn without_body(import: &ImportedMessage<'_>) -> Message {
    let properties = Properties::of_stored(import.properties);
    let notes = DeadLetterMetadata::from_notes(import.notes).encode_for_import(&properties);
    Message::copied(import.exchange, import.routing_key, import.properties, &[]).with_notes(&notes)
}

/// Returns the message's `CC` and `BCC` keys. A malformed header is ignored here, because
/// validation refuses such a message later.
fn copy_keys_of(message: &Message) -> Vec<Bytes> {
    let properties = Properties::of_stored(message.properties());
    let keys = RoutingKeys::new(message.routing_key(), &properties)
        .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()))
        .with_extra_keys(DeadLetterMetadata::from_message(message).bcc_keys());
    // The first key is the routing key itself.
    keys.iter().skip(1).map(Bytes::copy_from_slice).collect()
}

/// Adds a claim on `exchange` for each of `keys` and `copy_keys`. Fails if there would be too many
/// claims.
fn add_claims(
    claims: &mut Vec<Claim>,
    exchange: &[u8],
    keys: &[&[u8]],
    copy_keys: &[Bytes],
) -> Result<(), Refusal> {
    if claims.len() + keys.len() + copy_keys.len() > CLAIMS_MAX {
        return Err(Refusal::InvalidImport(
            "it has over 100,000 pairs of an exchange and a routing key; remove menzil.notes",
        ));
    }
    let exchange = Name::truncated_from(exchange);
    let keys = keys.iter().copied().map(Bytes::copy_from_slice);
    for key in keys.chain(copy_keys.iter().cloned()) {
        claims.push((exchange.clone(), key));
    }
    Ok(())
}
