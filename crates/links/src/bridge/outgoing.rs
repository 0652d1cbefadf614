//! Sends the local session's messages to the other broker, within its limits.
//!
//! Invariant: a message leaves the session when the broker has acknowledged it, when it was sent
//! with QoS 0, or when it can never be sent and that has been reported.
//!
//! The *local session* is the MQTT session that a bridge has on this broker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use menzil_base::log;
use menzil_core::{OwnedTopicDelivery, SessionRequest};
use menzil_model::ConnectionId;
use menzil_mqtt::codec::{
    Ack, Packet, PacketId, Place, Properties, Property, PropertyId, Publish, Qos, ReasonCode,
    TextPolicy,
};
use menzil_node::client::Session;
use tokio::time::Instant;

use super::handshake::Limits;
use super::packets::{describe_reason, quote_for_error, to_packet_id, topic_name};
use super::{Bridge, Direction};
use crate::end::LinkError;
use crate::status::Link;

/// The shortest time between two log lines about dropped messages.
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The other broker has stalled if it acknowledges no message for this long.
const STALL_TIME: Duration = Duration::from_secs(2);

pub(super) struct OutgoingPublishes<'a> {
    bridge: &'a Bridge,
    link: &'a Link,
    limits: &'a Limits,
    /// The messages without PUBACK or PUBREC, by packet identifier.
    unanswered: BTreeMap<u16, DeliverySummary>,
    /// The messages of QoS 2 that have a PUBREL and no PUBCOMP.
    released: BTreeSet<u16>,
    /// When the last answer arrived, or a message was sent while none was awaited.
    progress_at: Instant,
    /// Whether the broker has answered any message on this connection.
    has_answers: bool,
    /// Whether the broker has answered a message of QoS 2 with PUBACK, which is logged once.
    lacks_qos_2: bool,
    /// When a dropped message was last logged.
    drop_logged_at: Option<Instant>,
}

/// What a bridge needs of a message after sending it. The content can then leave memory.
struct DeliverySummary {
    packet_id: u16,
    qos: u8,
    retain: bool,
    topic: Box<[u8]>,
    body_bytes: u64,
}

/// The packet with which the broker has answered a PUBLISH.
#[derive(Clone, Copy)]
pub(super) enum AckKind {
    PubAck,
    PubRec,
}

impl<'a> OutgoingPublishes<'a> {
    pub(super) fn new(bridge: &'a Bridge, link: &'a Link, limits: &'a Limits) -> Self {
        Self {
            bridge,
            link,
            limits,
            unanswered: BTreeMap::new(),
            released: BTreeSet::new(),
            progress_at: Instant::now(),
            has_answers: false,
            lacks_qos_2: false,
            drop_logged_at: None,
        }
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.unanswered.len() as u64
    }

    pub(super) fn awaits_answers(&self) -> bool {
        !self.unanswered.is_empty() || !self.released.is_empty()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.awaits_answers() && self.progress_at.elapsed() >= STALL_TIME
    }

    fn record_request(&mut self) {
        if !self.awaits_answers() {
            self.progress_at = Instant::now();
        }
    }

    pub(super) fn uses_packet_id(&self, packet_id: u16) -> bool {
        self.unanswered.contains_key(&packet_id)
    }

    /// Appends a message to `out` as a PUBLISH, or discards it if it can never be sent.
    pub(super) fn publish(
        &mut self,
        session: &Session,
        delivery: &OwnedTopicDelivery,
        out: &mut Vec<u8>,
    ) {
        // The notes are the message's MQTT topic and properties. Only they are read, so the
        // connection and the journal index are placeholders.
        let borrowed = delivery.borrowed(ConnectionId(0), 0);
        let notes = borrowed.notes();
        let summary = DeliverySummary {
            packet_id: delivery.packet_id,
            qos: delivery.qos,
            retain: delivery.retain,
            topic: notes.topic.into(),
            body_bytes: delivery.message.body_bytes(),
        };
        // The bridge sends its state itself, and the retained copy may be out of date.
        if delivery.retain && self.bridge.is_state_topic(notes.topic) {
            return remove_from_session(session, &summary);
        }
        let Some(topic) = self.bridge.map_topic(Direction::Out, notes.topic) else {
            return self.discard(session, &summary, "its topic line was removed");
        };
        let Ok(topic) = topic_name(&topic) else {
            return self.discard(session, &summary, "the prefixes leave no valid topic");
        };

        let mut properties = notes.properties.to_vec();
        if let Some(seconds) = delivery.expiry {
            Property::Long(PropertyId::MessageExpiryInterval, seconds).write(&mut properties);
        }
        let properties =
            Properties::parse(&properties, Place::PublishFromClient, TextPolicy::default());
        let payload = delivery.message.body_parts().collect::<Vec<_>>().concat();
        let qos = Qos::new(delivery.qos)
            .unwrap_or(Qos::AtLeastOnce)
            .min(self.limits.qos_max);
        let needs_ack = qos != Qos::AtMostOnce;
        let packet = Packet::Publish(Publish {
            dup: delivery.dup && needs_ack,
            qos,
            retain: delivery.retain && self.limits.is_retain_available,
            topic,
            packet_id: if needs_ack {
                PacketId::new(delivery.packet_id)
            } else {
                None
            },
            properties: properties.unwrap_or(Properties::EMPTY),
            payload: &payload,
        });

        let encoded = packet.encode(self.limits.version, out);
        if !encoded.is_ok_and(|bytes| self.limits.keep_packet_if_fits(out, bytes)) {
            self.discard_oversized(session, &summary);
        } else if needs_ack {
            self.record_request();
            self.unanswered.insert(delivery.packet_id, summary);
        } else {
            self.link.status.lock().forwarded += 1;
            remove_from_session(session, &summary);
        }
    }

    /// Sends PUBREL. If the broker no longer supports QoS 2, the message is completed locally
    /// instead.
    pub(super) fn send_pubrel(
        &mut self,
        session: &Session,
        packet_id: u16,
        out: &mut Vec<u8>,
    ) -> Result<(), LinkError> {
        if self.limits.qos_max == Qos::ExactlyOnce {
            Packet::PubRel(Ack::success(to_packet_id(packet_id)?))
                .encode(self.limits.version, out)?;
            self.record_request();
            self.released.insert(packet_id);
        } else {
            session.send([SessionRequest::Complete { packet_id }]);
        }
        Ok(())
    }

    pub(super) fn on_pubcomp(&mut self, session: &Session, packet_id: u16) {
        self.released.remove(&packet_id);
        self.progress_at = Instant::now();
        session.send([SessionRequest::Complete { packet_id }]);
    }

    /// Handles PUBACK or PUBREC. Fails if the broker refuses a message, which stays in the session.
    pub(super) fn on_ack(
        &mut self,
        session: &Session,
        ack: &Ack<'_>,
        kind: AckKind,
    ) -> Result<(), String> {
        let packet_id = ack.packet_id.number();
        let delivery = self.unanswered.remove(&packet_id);
        self.has_answers = true;
        self.progress_at = Instant::now();
        match &delivery {
            Some(delivery) if ack.reason == ReasonCode::PacketTooLarge => {
                self.discard_oversized(session, delivery);
            }
            Some(delivery) if ack.reason.is_error() => {
                let reason = ack.reason.name();
                let details = describe_reason(&ack.properties);
                let message = describe_message(delivery);
                return Err(format!(
                    "the broker refuses a message: {reason}{details}: {message}"
                ));
            }
            // The error is for a packet identifier that is not in flight, so it is ignored.
            _ if ack.reason.is_error() => {}
            _ if matches!(kind, AckKind::PubRec) => session.send([SessionRequest::Received {
                packet_id,
                is_refused: false,
            }]),
            Some(delivery) => {
                self.warn_if_qos_2_unsupported(delivery);
                remove_from_session(session, delivery);
            }
            None => {}
        }
        if delivery.is_some() && !ack.reason.is_error() {
            self.link.status.lock().forwarded += 1;
        }
        Ok(())
    }

    /// Adds the first unanswered message to a connection error, because before MQTT 5.0 a broker
    /// refuses a message by closing the connection.
    pub(super) fn add_error_context(&self, error: String) -> LinkError {
        match self.unanswered.values().next() {
            Some(delivery) if !self.has_answers => format!(
                "{error}, without answering {}; if that repeats, check the QoS of the topic line, \
                 bridge_outgoing_retain, bridge_max_packet_size and the broker's permissions",
                describe_message(delivery)
            )
            .into(),
            _ => error.into(),
        }
    }

    /// Warns once about a PUBACK for QoS 2. RabbitMQ treats QoS 2 as QoS 1, and cannot announce
    /// that before MQTT 5.0.
    fn warn_if_qos_2_unsupported(&mut self, delivery: &DeliverySummary) {
        let was_sent_with_qos_2 = delivery.qos == 2 && self.limits.qos_max == Qos::ExactlyOnce;
        if was_sent_with_qos_2 && !self.lacks_qos_2 {
            self.lacks_qos_2 = true;
            let reason = "it answers QoS 2 with PUBACK, so its maximum QoS is 1";
            let message = "the other broker limits a bridge";
            self.link.log(log::warn, message, Some(("why", &reason)));
        }
    }

    fn discard_oversized(&mut self, session: &Session, delivery: &DeliverySummary) {
        session.report_oversized();
        let reason = "it exceeds the broker's size limit or bridge_max_packet_size";
        self.discard(session, delivery, reason);
    }

    fn discard(&mut self, session: &Session, delivery: &DeliverySummary, reason: &str) {
        let reason = format!("dropped {}: {reason}", describe_message(delivery));
        if self
            .drop_logged_at
            .is_none_or(|at| at.elapsed() >= LOG_PERIOD)
        {
            self.drop_logged_at = Some(Instant::now());
            let message = "a bridge cannot send a message";
            self.link.log(log::warn, message, Some(("why", &reason)));
        }
        self.link.status.lock().dropped += 1;
        self.link.record_error(&reason);
        remove_from_session(session, delivery);
    }
}

/// Removes a message from the session, without the PUBREL of QoS 2.
fn remove_from_session(session: &Session, delivery: &DeliverySummary) {
    let packet_id = delivery.packet_id;
    match delivery.qos {
        0 => {}
        1 => session.send([SessionRequest::Acknowledge { packet_id }]),
        // A PUBREC that refuses the message ends its exchange at once.
        _ => session.send([SessionRequest::Received {
            packet_id,
            is_refused: true,
        }]),
    }
}

fn describe_message(delivery: &DeliverySummary) -> String {
    let topic = quote_for_error(&delivery.topic);
    let qos = delivery.qos;
    let bytes = delivery.body_bytes;
    let retained = if delivery.retain { ", retained" } else { "" };
    format!("the message on {topic} (QoS {qos}, {bytes} bytes{retained})")
}
