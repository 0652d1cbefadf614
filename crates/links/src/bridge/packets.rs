//! Decodes the packets that an MQTT bridge receives, and validates the identifiers and topics of
//! those that it sends.

use std::fmt::Write as _;

use menzil_model::text_of;
use menzil_mqtt::codec::{
    self, Ack, Decoded, Oversize, Packet, PacketId, Peer, Properties, PropertyId, ReasonCode, Rule,
    Rules, TextPolicy, TopicName, Version,
};
use menzil_node::driver::Node;

use super::Bridge;
use crate::end::LinkError;

/// The most characters of a topic, or of the other broker's text, that an error quotes.
const QUOTED_CHARACTERS_MAX: usize = 200;
/// The first byte of each of these packets.
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
/// The reason code "Packet too large".
const TOO_LARGE: u8 = 0x95;
/// The size of a fixed header whose length field has one byte, which holds values below 0x80.
const SHORT_HEADER_BYTES: usize = 2;

impl From<Oversize> for LinkError {
    fn from(_: Oversize) -> Self {
        "a packet is too large for MQTT".into()
    }
}

pub(super) fn to_packet_id(number: u16) -> Result<PacketId, LinkError> {
    PacketId::new(number).ok_or_else(|| "a packet has no identifier".into())
}

/// Shortens and quotes text for an error message.
pub(super) fn quote_for_error(text: &[u8]) -> String {
    let text: String = text_of(text).chars().take(QUOTED_CHARACTERS_MAX).collect();
    format!("{text:?}")
}

pub(super) fn topic_name(topic: &[u8]) -> Result<TopicName<'_>, LinkError> {
    TopicName::parse(topic, TextPolicy::default(), u16::MAX)
        .map_err(|_| format!("{} is not a valid topic", quote_for_error(topic)).into())
}

/// Returns the topic for the bridge's connection state, if that is published on the other broker.
pub(super) fn remote_state_topic(bridge: &Bridge) -> Result<Option<TopicName<'_>>, LinkError> {
    match &bridge.state_topic {
        Some(topic) if topic.is_published_remotely => topic_name(topic.name.as_bytes()).map(Some),
        _ => Ok(None),
    }
}

/// The reason string and the server reference of a packet, each in parentheses after a space.
pub(super) fn describe_reason(properties: &Properties<'_>) -> String {
    let mut details = String::new();
    for id in [PropertyId::ReasonString, PropertyId::ServerReference] {
        if let Some(text) = properties.bytes(id) {
            let _ = write!(details, " ({})", quote_for_error(text));
        }
    }
    details
}

/// Decodes the first packet of the input, and returns it with its size. Returns `None` if the
/// packet is incomplete.
pub(super) fn decode<'a>(
    input: &'a [u8],
    version: Version,
    node: &Node,
) -> Result<Option<(Packet<'a>, usize)>, LinkError> {
    let rules = Rules {
        peer: Peer::Server,
        packet_bytes_max: node.settings.mqtt_packet_bytes_max.as_u32(),
        topic_levels_max: node.settings.mqtt_topic_levels_max,
        ..Rules::default()
    };
    let violation = match codec::decode(input, version, &rules) {
        Ok(Decoded::Packet(packet, bytes)) => return Ok(Some((packet, bytes))),
        Ok(Decoded::Incomplete(_)) => return Ok(None),
        Err(violation) => violation,
    };
    // Mosquitto refuses a message above its `message_size_limit` with a reason code that the
    // standard does not allow in PUBACK or PUBREC. Such a packet is decoded by hand: it has the
    // type, a one-byte length, the packet identifier and the code.
    if let [PUBACK | PUBREC, length @ 3..0x80, high, low, TOO_LARGE, ..] = *input
        && input.len() >= SHORT_HEADER_BYTES + usize::from(length)
    {
        let mut ack = Ack::success(to_packet_id(u16::from_be_bytes([high, low]))?);
        ack.reason = ReasonCode::PacketTooLarge;
        return Ok(Some((
            Packet::PubAck(ack),
            SHORT_HEADER_BYTES + usize::from(length),
        )));
    }
    let advice = match violation.rule {
        Rule::PacketTooLarge => "; raise mqtt_packet_bytes_max",
        Rule::TopicLevels => "; raise mqtt_topic_levels_max",
        _ => "",
    };
    Err(format!("the broker sent an invalid packet: {violation}{advice}").into())
}
