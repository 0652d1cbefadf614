//! The user, exchanges and routing keys that an imported message claims to have been published with.
//!
//! Consumers trust them, and replays and dead letters are routed by them, so the importer needs the
//! permission to publish with each.

use menzil_model::{Message, Name, Properties};

use crate::api::import::Import;
use crate::api::mqtt::TopicNotes;
use crate::api::{ChannelKey, PublishRef, Refusal};
use crate::headers::{DeadLetterMetadata, LastDeath};
use crate::shard::Shard;
use crate::topology::RoutingKeys;

/// An exchange and a routing key.
type Claim = (Name, Vec<u8>);

impl Shard {
    /// Checks that the channel's user may store a message with its `user_id`.
    #[doc(hidden)]
    pub fn permit_user_id(&self, key: ChannelKey, message: &Message) -> Result<(), Refusal> {
        match Properties::of_stored(message.properties()).user_id {
            Some(given) if self.clients.check_user_id_property(key, given).is_err() => {
                Err(Refusal::Impersonation(Name::cut(given)))
            }
            _ => Ok(()),
        }
    }

    pub(in crate::shard) fn claims_of_import(
        &self,
        publish: &PublishRef<'_>,
    ) -> Result<Vec<Claim>, Refusal> {
        let import = Import::from_properties(publish.properties)?;
        let message = Message::copied(import.exchange, import.routing_key, import.properties, &[])
            .with_notes(import.notes);
        let mut claims = claims_of(&message);
        if let Some(notes) = TopicNotes::read(import.notes) {
            let sessions = &self.settings.sessions;
            let mut key = Vec::new();
            sessions.translation.write_key(notes.topic, &mut key);
            let is_mqtt_exchange = |name: &&Name| name.as_bytes() == import.exchange;
            let exchange = sessions.other_exchanges.iter().find(is_mqtt_exchange);
            claims.push((
                exchange
                    .cloned()
                    .unwrap_or_else(|| Name::cut(sessions.exchange.as_bytes())),
                key,
            ));
        }
        // A replay trusts the origin in a history that the broker wrote.
        if let Some(death) = LastDeath::of(&message)
            && !death.is_from_client
        {
            claims.extend(claims_of(&death.restore(&message)));
        }
        Ok(claims)
    }
}

fn claims_of(message: &Message) -> Vec<Claim> {
    let properties = Properties::of_stored(message.properties());
    let keys = RoutingKeys::new(message.routing_key(), &properties)
        .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()))
        .with_extra_keys(DeadLetterMetadata::from_message(message).bcc_keys());
    let exchange = Name::cut(message.exchange());
    keys.iter()
        .map(|key| (exchange.clone(), key.to_vec()))
        .collect()
}
