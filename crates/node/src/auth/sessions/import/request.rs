//! The JSON of an import, and the checks that a listener would apply to the same content.

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use menzil_base::clock::system_ms;
use menzil_base::config::Settings;
use menzil_core::mqtt_import::DeliveryStage;
use menzil_core::{Body, Options, TopicPublish};
use menzil_model::fact;
use menzil_mqtt::codec::{
    Place, Properties, REMAINING_BYTES_MAX, TextPolicy, TopicFilter, TopicName,
};
use serde::{Deserialize, Deserializer};

use super::{Failure, Reason, require};

const PROPERTIES_BYTES_MAX: usize = 1 << 20;
/// A subscription identifier is a variable byte integer, like the remaining length of a packet.
const SUBSCRIPTION_ID_MAX: u32 = REMAINING_BYTES_MAX;

/// A part of an import. Times are in milliseconds since 1970.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    pub(super) retained: Vec<Message>,
    pub(super) sessions: Vec<Session>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Client {
    pub(super) client_id: String,
    /// Empty for an anonymous client.
    pub(super) user: String,
    /// The port of the listener that the client used, or 0 if it is unknown.
    pub(super) port: u16,
    /// The port to assume if the client could have used several listeners, or 0 for none.
    pub(super) default_port: u16,
    /// Whether the client is the local end of a bridge.
    pub(super) bridge: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Session {
    pub(super) client: Client,
    expiry_seconds: u32,
    pub(super) expires_at: Option<u64>,
    pub(super) subscriptions: Vec<Subscription>,
    /// The packet identifiers of QoS 2 messages from the client that await PUBREL.
    pub(super) received: Vec<u16>,
    pub(super) messages: Vec<Message>,
    /// Whether a later request has further messages for this session.
    pub(super) more: bool,
    /// The session to continue: the value of `unfinished` in the previous response.
    pub(super) continues: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Subscription {
    pub(super) filter: String,
    /// The subscription options, encoded as in an MQTT 5 SUBSCRIBE packet.
    options: u8,
    id: u32,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Message {
    pub(super) topic: String,
    #[serde(deserialize_with = "base64")]
    pub(super) payload: Vec<u8>,
    #[serde(deserialize_with = "base64")]
    properties: Vec<u8>,
    qos: u8,
    retain: bool,
    expires_at: Option<u64>,
    /// The packet identifier if the message has been sent to the client, and otherwise 0.
    packet_id: u16,
    /// The client has sent PUBREC.
    released: bool,
    pub(super) publisher: Option<Client>,
}

/// A valid message.
pub(super) struct ValidMessage<'a> {
    message: &'a Message,
    properties: Vec<u8>,
    expiry: Option<u32>,
}

impl Session {
    /// Returns the session expiry interval in seconds. A bridge's session never expires.
    pub(super) fn expiry(&self) -> u32 {
        if self.client.bridge {
            u32::MAX
        } else {
            self.expiry_seconds
        }
    }

    pub(super) fn check(&self, settings: &Settings) -> Result<(), Failure> {
        let id = &self.client.client_id;
        let is_allowed = |character: char| {
            character != '\0' && (settings.mqtt_control_characters || !character.is_control())
        };
        let is_valid = (1..=usize::from(u16::MAX)).contains(&id.len())
            && id.chars().all(is_allowed)
            && u16::try_from(self.received.len()).is_ok();
        require(is_valid, Reason::Invalid)?;
        let has_ended = !self.client.bridge && self.expires_at.map(remaining_ms) == Some(0);
        require(self.expiry() > 0 && !has_ended, Reason::Expired)
    }
}

impl Subscription {
    pub(super) fn check(&self, settings: &Settings) -> Result<fact::Subscription, Failure> {
        let text = self.filter.as_bytes();
        let levels_max = settings.mqtt_topic_levels_max;
        let filter = TopicFilter::parse(text, text_policy(settings), levels_max);
        let is_valid_unshared = filter.is_ok_and(|filter| filter.group().is_none());
        require(
            is_valid_unshared && self.id <= SUBSCRIPTION_ID_MAX,
            Reason::Invalid,
        )?;
        let options = Options(self.options);
        Ok(fact::Subscription {
            filter: Bytes::copy_from_slice(text),
            options: options.with_qos(options.qos()).0,
            id: self.id,
        })
    }
}

impl Message {
    pub(super) fn stage(&self) -> DeliveryStage {
        match (self.packet_id, self.released) {
            (0, _) => DeliveryStage::Queued,
            (_, false) => DeliveryStage::Sent,
            (_, true) => DeliveryStage::Released,
        }
    }

    /// Validates the message. A message that was already sent does not expire, because its packet
    /// identifier is in use.
    pub(super) fn check(&self, settings: &Settings) -> Result<ValidMessage<'_>, Failure> {
        let policy = text_policy(settings);
        let topic = self.topic.as_bytes();
        let name = TopicName::parse(topic, policy, settings.mqtt_topic_levels_max);
        require(name.is_ok() && self.qos <= 2, Reason::Invalid)?;
        require(self.topic.split('/').next() != Some("$SYS"), Reason::System)?;
        let fits = self.payload.len() as u64 <= settings.message_bytes_max.0
            && self.properties.len() <= PROPERTIES_BYTES_MAX;
        require(fits, Reason::Limit)?;
        let ttl_ms = self.expires_at.map(remaining_ms);
        let has_expired = ttl_ms == Some(0) && self.stage() == DeliveryStage::Queued;
        require(!has_expired, Reason::Expired)?;

        let mut properties = Vec::new();
        Properties::parse(&self.properties, Place::PublishFromServer, policy)
            .map_err(|_| Failure::LeftOut(Reason::Invalid))?
            .write_forwarded(&mut properties);
        let seconds = |ms: u64| u32::try_from(ms.div_ceil(1000)).unwrap_or(u32::MAX);
        Ok(ValidMessage {
            message: self,
            properties,
            expiry: ttl_ms.filter(|ms| *ms > 0).map(seconds),
        })
    }
}

impl ValidMessage<'_> {
    pub(super) fn to_publish(&self) -> TopicPublish<'_> {
        let message = self.message;
        TopicPublish {
            packet_id: message.packet_id,
            qos: message.qos,
            retain: message.retain,
            topic: message.topic.as_bytes(),
            properties: &self.properties,
            expiry: self.expiry,
            payload: Body::Whole(&message.payload),
        }
    }
}

/// Returns the time until a system time. The node's clock may differ from the system's, so times
/// are passed on as durations.
pub(super) fn remaining_ms(at_ms: u64) -> u64 {
    at_ms.saturating_sub(system_ms())
}

fn text_policy(settings: &Settings) -> TextPolicy {
    if settings.mqtt_control_characters {
        TextPolicy::Any
    } else {
        TextPolicy::Plain
    }
}

fn base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    Base64::decode_vec(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}
