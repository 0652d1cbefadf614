//! The JSON form of the messages that a subscription returns.

use menzil_core::viewer::ViewedMessage;
use menzil_model::text_of;
use menzil_mqtt::codec::{Place, Properties, TextPolicy};

use crate::http::mqtt::mqtt_client::UserProperty;
use crate::http::mqtt::retained_payloads::RetainedContent;
use crate::http::prelude::*;

/// A list that converts its messages one at a time while it is serialized, because parsed user
/// properties take many times their encoded size.
pub(super) struct MessageList {
    pub(super) messages: Vec<ViewedMessage>,
    pub(super) payload_bytes_max: usize,
}

impl Serialize for MessageList {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let messages = self.messages.iter();
        serializer
            .collect_seq(messages.map(|message| MqttMessage::new(message, self.payload_bytes_max)))
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct MqttMessage {
    topic: String,
    /// The QoS with which the message was published.
    qos: u8,
    /// The retain flag with which the message was published.
    retain: bool,
    /// When the subscription received the message, in milliseconds since 1970.
    received_at: u64,
    user_properties: Vec<UserProperty>,
    /// The size of the whole payload.
    payload_bytes: u64,
    content: RetainedContent,
}

impl MqttMessage {
    fn new(message: &ViewedMessage, payload_bytes_max: usize) -> Self {
        let notes = message.notes();
        let payload_prefix = message
            .payload
            .get(..payload_bytes_max)
            .unwrap_or(&message.payload);
        let properties =
            Properties::parse(notes.properties, Place::PublishFromServer, TextPolicy::Any)
                .unwrap_or_default();
        let pairs = properties.user().map(|(name, value)| UserProperty {
            name: text_of(name),
            value: text_of(value),
        });
        Self {
            topic: text_of(notes.topic),
            qos: notes.qos,
            retain: message.retain,
            received_at: message.received_at,
            user_properties: pairs.take(USER_PROPERTIES_MAX).collect(),
            payload_bytes: message.payload_bytes,
            content: RetainedContent::from_prefix(payload_prefix.to_vec(), message.payload_bytes),
        }
    }
}

/// Limits the user properties that are shown, because a packet of 1 MiB can have 200,000.
const USER_PROPERTIES_MAX: usize = 1000;
