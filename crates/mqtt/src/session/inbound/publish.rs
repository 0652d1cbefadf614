//! Handles PUBLISH (§3.3): checks limits and permissions, and passes the message to the core.
//!
//! The *core* holds the sessions, subscriptions and messages of a virtual host. A *mount point* is
//! a prefix that a listener adds to the topics of its clients, who do not see it.

use bytes::Bytes;

use menzil_core::{Body, TopicPublish};

use super::assembly::{PartialPublish, split_into_chunks};
use super::resource_alarm::AlarmState;
use super::{Inbound, mount};
use crate::codec::{
    Decoded, PacketId, Place, Properties, PropertyId, Publish, Qos, ReasonCode, TextPolicy,
    decode_publish_start, is_bridge_state,
};
use crate::session::action::{Action, Outgoing, OwnedPublish, Sink};
use crate::session::config::{Denied, MqttConfig};
use crate::session::fault::Fault;

const PROPERTIES_BYTES_MAX: usize = 1 << 20;

impl Inbound {
    /// Handles a complete PUBLISH.
    #[inline]
    pub(super) fn handle_publish(
        &mut self,
        publish: &Publish<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Fault> {
        self.check_publish(publish, publish.payload.len())?;
        self.traffic.count_publish(publish.payload.len());
        self.enforce_receive_maximum(publish.qos, out)?;

        self.forwarded_properties.clear();
        publish
            .properties
            .write_forwarded(&mut self.forwarded_properties);
        let topic = self.aliases.resolve(publish, self.config.topic_alias_max)?;
        let prefixed_topic;
        let topic = if self.config.mount_point.is_empty() {
            topic
        } else {
            prefixed_topic = mount::prefix_topic(&self.config, topic)?;
            prefixed_topic.as_slice()
        };

        let parts;
        let payload = if publish.payload.len() > self.config.chunk_bytes {
            parts = split_into_chunks(publish.payload, self.config.chunk_bytes);
            Body::Parts(&parts)
        } else {
            Body::Whole(publish.payload)
        };
        let message = TopicPublish {
            packet_id: publish.packet_id.map_or(0, PacketId::number),
            qos: publish.qos.number(),
            retain: publish.retain,
            topic,
            properties: &self.forwarded_properties,
            expiry: message_expiry(publish),
            payload,
        };

        if let Some(reason) = find_denial(&self.config, topic, publish.payload.len() as u64, out) {
            let packet_id = message.packet_id;
            let qos = message.qos;
            let topic = Bytes::copy_from_slice(topic);
            self.deny_publish(packet_id, qos, topic, reason, out);
        } else if self.config.checks_payload_format && !matches_payload_format(&message) {
            return refuse_payload_format(message.packet_id, message.qos, out);
        } else {
            out.publish(&message);
        }
        Ok(())
    }

    /// Whether the input starts with a PUBLISH that must wait. Only its header is needed, so the
    /// payload of such a publish is never assembled. An invalid packet does not wait for its error.
    pub(super) fn must_wait_for_backlog(&mut self, input: &[u8], out: &mut dyn Sink) -> bool {
        let Ok(Decoded::Packet(start, _)) = decode_publish_start(input, self.version, &self.rules)
        else {
            return false;
        };
        let publish = &start.publish;
        if self.check_publish(publish, start.payload_bytes).is_err()
            || start.payload_bytes as u64 > self.config.payload_bytes_max
        {
            return false;
        }
        let topic = self
            .aliases
            .resolve(publish, self.config.topic_alias_max)
            .and_then(|topic| mount::prefix_topic(&self.config, topic));
        let Ok(topic) = topic else {
            return false;
        };
        self.forwarded_properties.clear();
        publish
            .properties
            .write_forwarded(&mut self.forwarded_properties);
        let message = TopicPublish {
            packet_id: publish.packet_id.map_or(0, PacketId::number),
            qos: publish.qos.number(),
            retain: publish.retain,
            topic: &topic,
            properties: &self.forwarded_properties,
            expiry: message_expiry(publish),
            payload: Body::Whole(&[]),
        };
        !is_reserved(self.config.dollar_topics, &topic)
            && out.must_wait(&message, start.payload_bytes as u64)
    }

    /// Checks the rules that depend on neither connection state nor permissions.
    #[inline]
    fn check_publish(&self, publish: &Publish<'_>, payload_bytes: usize) -> Result<(), Fault> {
        let config = &self.config;
        if publish.qos > config.qos_max {
            let text = "PUBLISH: QoS exceeds the maximum QoS [MQTT-3.2.2-11]";
            return Err(Fault::new(ReasonCode::QosNotSupported, text));
        }
        if publish.retain && !config.retain_available {
            let text = "PUBLISH: retained messages are disabled [MQTT-3.2.2-14]";
            return Err(Fault::new(ReasonCode::RetainNotSupported, text));
        }
        if payload_bytes as u64 > config.message_bytes_max {
            let text = "PUBLISH: the payload is larger than allowed";
            return Err(Fault::new(ReasonCode::PacketTooLarge, text));
        }
        check_properties(&publish.properties)?;
        let has_subscription_id = publish.properties.has(PropertyId::SubscriptionIdentifier);
        if has_subscription_id && !config.lets_subscription_ids_pass {
            let text = "PUBLISH: a client must not send a subscription identifier [MQTT-3.3.4-6]";
            return Err(Fault::protocol(text));
        }
        Ok(())
    }

    /// Counts the publish, and enforces the server's Receive Maximum (MQTT-3.3.4-7).
    #[inline]
    fn enforce_receive_maximum(&mut self, qos: Qos, out: &mut dyn Sink) -> Result<(), Fault> {
        if qos == Qos::AtMostOnce {
            return Ok(());
        }
        self.publish_count += 1;
        let receive_max = u64::from(self.config.receive_max);
        if self.publishes_in_flight() <= receive_max || !self.version.is_5() {
            return Ok(());
        }
        // The cached number of completed publishes may be stale, so refresh it before failing.
        self.answered = out.answered();
        if self.publishes_in_flight() <= receive_max {
            return Ok(());
        }
        let text = "PUBLISH: messages in flight exceed the Receive Maximum [MQTT-3.3.4-7]";
        Err(Fault::new(ReasonCode::ReceiveMaximumExceeded, text))
    }

    #[inline]
    fn publishes_in_flight(&self) -> u64 {
        self.publish_count.saturating_sub(self.answered)
    }

    /// Starts assembling an incomplete PUBLISH with a large payload in chunks. Returns the length
    /// of its header, or 0 if the header is incomplete or the payload fits in one chunk.
    pub(super) fn handle_publish_start(&mut self, input: &[u8]) -> Result<usize, Fault> {
        let (start, head_bytes) = match decode_publish_start(input, self.version, &self.rules)? {
            Decoded::Packet(start, head_bytes) => (start, head_bytes),
            Decoded::Incomplete(needed) => {
                // Try again as soon as the header can be complete, without waiting for the whole
                // packet.
                let retry_length = needed.max(input.len() + 1);
                self.bytes_needed = self.bytes_needed.min(retry_length);
                return Ok(0);
            }
        };
        if start.payload_bytes <= self.config.chunk_bytes {
            return Ok(0);
        }

        let publish = &start.publish;
        self.check_publish(publish, start.payload_bytes)?;
        self.traffic.count_publish(start.payload_bytes);
        self.forwarded_properties.clear();
        publish
            .properties
            .write_forwarded(&mut self.forwarded_properties);
        let topic = self.aliases.resolve(publish, self.config.topic_alias_max)?;
        let message = OwnedPublish {
            packet_id: publish.packet_id.map_or(0, PacketId::number),
            qos: publish.qos.number(),
            retain: publish.retain,
            topic: mount::prefix_topic(&self.config, topic)?.into(),
            properties: Bytes::copy_from_slice(&self.forwarded_properties),
            expiry: message_expiry(publish),
            payload: Vec::new(),
        };
        let head = input.get(..head_bytes).unwrap_or_default();
        let partial_publish =
            PartialPublish::new(message, head, start.payload_bytes, self.config.chunk_bytes);
        self.partial_publish = Some(Box::new(partial_publish));
        Ok(head_bytes)
    }

    /// Appends input to the payload being assembled. Returns the bytes consumed.
    pub(super) fn append_payload(
        &mut self,
        input: &[u8],
        out: &mut dyn Sink,
    ) -> Result<usize, Fault> {
        let Some(partial_publish) = &mut self.partial_publish else {
            return Ok(0);
        };
        if matches!(self.alarm, AlarmState::CheckingRoutes | AlarmState::Raised)
            && !is_reserved(self.config.dollar_topics, partial_publish.topic())
            && out.must_rest_wait(&partial_publish.publish().borrowed())
        {
            self.alarm = AlarmState::Blocked;
        }
        if self.alarm == AlarmState::Blocked {
            return Ok(0);
        }
        let consumed = partial_publish.append(input);
        if partial_publish.is_complete()
            && let Some(partial_publish) = self.partial_publish.take()
        {
            self.publish_assembled(partial_publish.finish(), out)?;
        }
        Ok(consumed)
    }

    fn publish_assembled(
        &mut self,
        publish: OwnedPublish,
        out: &mut dyn Sink,
    ) -> Result<(), Fault> {
        let qos = Qos::new(publish.qos).unwrap_or(Qos::AtMostOnce);
        self.enforce_receive_maximum(qos, out)?;
        let payload_bytes = publish.borrowed().payload_bytes();
        if let Some(reason) = find_denial(&self.config, &publish.topic, payload_bytes, out) {
            self.deny_publish(publish.packet_id, publish.qos, publish.topic, reason, out);
            return Ok(());
        }
        let message = publish.borrowed();
        if self.config.checks_payload_format && !matches_payload_format(&message) {
            return refuse_payload_format(publish.packet_id, publish.qos, out);
        }
        out.publish(&message);
        Ok(())
    }

    /// Handles a denied publish. MQTT 5.0 reports `denial` in the acknowledgement. Earlier
    /// versions cannot, so the settings decide whether to acknowledge the discarded message, to
    /// ignore it, or to close the connection.
    #[cold]
    fn deny_publish(
        &mut self,
        packet_id: u16,
        qos: u8,
        topic: Bytes,
        denial: ReasonCode,
        out: &mut dyn Sink,
    ) {
        let is_bridge_state = qos < 2 && mount::is_bridge_state_topic(&self.config, &topic);
        out.action(Action::Denied { topic, qos });
        let reason = if self.version.is_5() {
            denial
        } else if is_bridge_state || self.config.acknowledges_denied {
            // A mosquitto bridge publishes its connection state after every CONNACK, so closing
            // would cause a reconnect loop.
            ReasonCode::Success
        } else {
            match self.config.denied_before_5 {
                Denied::Close => self.close_denied(out),
                Denied::Silent => out.discard(denial, None),
            }
            return;
        };
        let answer = Outgoing::Refused {
            packet_id,
            qos,
            reason,
        };
        out.discard(reason, (qos > 0).then_some(answer));
    }
}

#[inline]
fn message_expiry(publish: &Publish<'_>) -> Option<u32> {
    publish.properties.number(PropertyId::MessageExpiryInterval)
}

/// Returns the reason why a publish is denied, if it is.
#[inline]
fn find_denial(
    config: &MqttConfig,
    topic: &[u8],
    payload_bytes: u64,
    out: &mut dyn Sink,
) -> Option<ReasonCode> {
    if payload_bytes > config.payload_bytes_max {
        out.report_oversized();
        // Packet too large (0x95) is not allowed in PUBACK or PUBREC (§3.4.2.1).
        Some(ReasonCode::ImplementationSpecific)
    } else if may_publish(config.dollar_topics, topic, out) {
        None
    } else {
        Some(ReasonCode::NotAuthorized)
    }
}

/// Whether the client may publish to the topic. Unless `dollar_topics` is set, topics that begin
/// with `$` are refused, except for the state topic of a mosquitto bridge.
#[inline]
pub(super) fn may_publish(dollar_topics: bool, topic: &[u8], out: &mut dyn Sink) -> bool {
    !is_reserved(dollar_topics, topic) && out.may_publish(topic)
}

#[inline]
fn is_reserved(dollar_topics: bool, topic: &[u8]) -> bool {
    !dollar_topics && topic.first() == Some(&b'$') && !is_bridge_state(topic)
}

/// Whether the payload is what the payload format indicator says (§3.3.2.3.2).
fn matches_payload_format(publish: &TopicPublish<'_>) -> bool {
    let is_marked_utf8 = Properties::parse(
        publish.properties,
        Place::PublishFromServer,
        TextPolicy::Any,
    )
    .is_ok_and(|properties| properties.number(PropertyId::PayloadFormatIndicator) == Some(1));
    if !is_marked_utf8 {
        return true;
    }
    match publish.payload {
        Body::Whole(payload) => str::from_utf8(payload).is_ok(),
        Body::Parts(parts) => str::from_utf8(&parts.concat()).is_ok(),
    }
}

/// Refuses a payload that is marked as UTF-8 but is not (§3.3.2.3.2).
#[cold]
fn refuse_payload_format(packet_id: u16, qos: u8, out: &mut dyn Sink) -> Result<(), Fault> {
    let reason = ReasonCode::PayloadFormatInvalid;
    // QoS 0 has no acknowledgement that could carry the error, so close the connection.
    if qos == 0 {
        let text = "PUBLISH: the payload is not UTF-8 [§3.3.2.3.2]";
        return Err(Fault::new(reason, text));
    }
    let answer = Outgoing::Refused {
        packet_id,
        qos,
        reason,
    };
    out.discard(reason, Some(answer));
    Ok(())
}

/// Limits the size of the properties, which are stored contiguously with the topic.
pub(super) fn check_properties(properties: &Properties<'_>) -> Result<(), Fault> {
    if properties.as_bytes().len() > PROPERTIES_BYTES_MAX {
        let text = "message properties exceed 1 MiB: move the data into the payload";
        return Err(Fault::new(ReasonCode::PacketTooLarge, text));
    }
    Ok(())
}
