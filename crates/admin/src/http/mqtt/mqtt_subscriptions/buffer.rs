//! The messages that a subscription has received since its last request.
//!
//! Invariant: it is bounded by dropping the oldest message, so it never slows a publisher.

use std::collections::VecDeque;

use menzil_base::clock::system_ms;
use menzil_core::{OwnedCopy, TopicNotes};
use menzil_model::text_of;
use menzil_mqtt::codec::{Place, Properties, TextPolicy};

use crate::http::mqtt::mqtt_client::UserProperty;
use crate::http::mqtt::retained_payloads::{RetainedContent, content};
use crate::http::prelude::*;

#[derive(Default)]
pub(super) struct Buffer {
    messages: VecDeque<MqttMessage>,
    bytes: usize,
    dropped: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct MqttMessage {
    pub(super) topic: String,
    /// The QoS that it was published with.
    qos: u8,
    /// The retain flag that it was published with.
    retain: bool,
    /// When the subscription received it, in milliseconds since 1970.
    received_at: u64,
    user_properties: Vec<UserProperty>,
    /// The size of the whole payload.
    payload_bytes: u64,
    content: RetainedContent,
}

impl Buffer {
    pub(super) fn push(&mut self, message: MqttMessage) {
        let bytes = message.memory_bytes();
        while self.bytes + bytes > BYTES_MAX
            && let Some(oldest) = self.messages.pop_front()
        {
            self.bytes -= oldest.memory_bytes();
            self.dropped += 1;
        }
        self.bytes += bytes;
        self.messages.push_back(message);
    }

    /// Takes all messages. Also returns how many were ever dropped.
    pub(super) fn take(&mut self) -> (Vec<MqttMessage>, u64) {
        self.bytes = 0;
        (std::mem::take(&mut self.messages).into(), self.dropped)
    }
}

impl MqttMessage {
    pub(super) fn of(copy: &OwnedCopy, truncate: u64) -> Self {
        let notes = TopicNotes::read(copy.message.notes()).unwrap_or_default();
        let properties =
            Properties::parse(notes.properties, Place::PublishFromServer, TextPolicy::Any);
        let properties = properties.unwrap_or_default();
        let pairs = properties.user().map(|(name, value)| UserProperty {
            name: text_of(name),
            value: text_of(value),
        });
        Self {
            topic: text_of(notes.topic),
            qos: notes.qos,
            retain: copy.retain,
            received_at: system_ms(),
            user_properties: pairs.take(USER_PROPERTIES_MAX).collect(),
            payload_bytes: copy.message.body_bytes(),
            content: content(&copy.message, truncate),
        }
    }

    fn memory_bytes(&self) -> usize {
        let pair_bytes = |one: &UserProperty| OVERHEAD_BYTES + one.name.len() + one.value.len();
        let properties: usize = self.user_properties.iter().map(pair_bytes).sum();
        OVERHEAD_BYTES + self.topic.len() + self.content.text_bytes() + properties
    }
}

const BYTES_MAX: usize = 4 << 20;
/// Counted for each message and property, which limits the buffer to 16,384 messages.
const OVERHEAD_BYTES: usize = 256;
/// A packet of 1 MiB can have 200,000, which would not fit in the buffer.
const USER_PROPERTIES_MAX: usize = 1000;
