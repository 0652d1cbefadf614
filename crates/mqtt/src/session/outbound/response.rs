//! Encodes responses to the client.

use menzil_model::wire::Writer;

use crate::codec::{
    Ack, ConnAck, Packet, PacketId, PacketType, Properties, Property, PropertyId, PropertyList,
    ReasonCode, SubAck, Version,
};
use crate::session::action::Accepted;

/// A response or a PUBREL that has not been encoded yet.
#[derive(Debug)]
pub(super) enum Response {
    /// CONNACK
    ConnAck { session_present: bool },
    /// PUBACK or PUBREC
    PublishAck {
        packet_id: u16,
        qos: u8,
        reason: ReasonCode,
    },
    /// PUBREL. `is_known` says whether the packet identifier was found, here and in PUBCOMP.
    PubRel { packet_id: u16, is_known: bool },
    /// PUBCOMP
    PubComp { packet_id: u16, is_known: bool },
    /// SUBACK
    SubAck { packet_id: u16, codes: Vec<u8> },
    /// UNSUBACK
    UnsubAck { packet_id: u16, codes: Vec<u8> },
    /// A packet that is already encoded.
    Packet(Vec<u8>),
}

impl Response {
    /// Whether this response completes a publish, freeing a slot of the Receive Maximum.
    #[inline]
    pub(super) fn completes_publish(&self) -> bool {
        match self {
            Self::PublishAck { qos, reason, .. } => *qos < 2 || reason.is_error(),
            Self::PubComp { .. } => true,
            Self::ConnAck { .. }
            | Self::PubRel { .. }
            | Self::SubAck { .. }
            | Self::UnsubAck { .. }
            | Self::Packet(_) => false,
        }
    }

    /// Appends the packet. Returns false, appending nothing, if it exceeds the client's size limit.
    #[inline]
    pub(super) fn encode(
        &self,
        version: Version,
        packet_bytes_max: u32,
        sends_reason_strings: bool,
        out: &mut Vec<u8>,
    ) -> bool {
        let (kind, packet_id, reason) = match self {
            Self::PublishAck {
                packet_id,
                qos,
                reason,
            } => {
                let kind = match qos {
                    0 | 1 => PacketType::PubAck,
                    _ => PacketType::PubRec,
                };
                (kind, *packet_id, *reason)
            }
            Self::PubRel {
                packet_id,
                is_known,
            } => (PacketType::PubRel, *packet_id, packet_id_reason(*is_known)),
            Self::PubComp {
                packet_id,
                is_known,
            } => (PacketType::PubComp, *packet_id, packet_id_reason(*is_known)),
            Self::SubAck { packet_id, codes } => {
                return encode_subscription_ack(
                    PacketType::SubAck,
                    *packet_id,
                    codes,
                    version,
                    packet_bytes_max,
                    out,
                );
            }
            Self::UnsubAck { packet_id, codes } => {
                return encode_subscription_ack(
                    PacketType::UnsubAck,
                    *packet_id,
                    codes,
                    version,
                    packet_bytes_max,
                    out,
                );
            }
            Self::Packet(packet) => {
                out.put(packet);
                return true;
            }
            // CONNACK needs the connection's settings, so `encode_conn_ack` encodes it instead.
            Self::ConnAck { .. } => return false,
        };
        encode_ack(
            kind,
            packet_id,
            reason,
            version,
            packet_bytes_max,
            sends_reason_strings,
            out,
        )
    }
}

/// Appends PUBACK, PUBREC, PUBREL or PUBCOMP. Returns false if it exceeds the client's size limit.
#[inline]
fn encode_ack(
    kind: PacketType,
    packet_id: u16,
    reason: ReasonCode,
    version: Version,
    packet_bytes_max: u32,
    sends_reason_strings: bool,
    out: &mut Vec<u8>,
) -> bool {
    // Packet identifier 0 cannot be acknowledged, so there is nothing to send.
    let Some(packet_id) = PacketId::new(packet_id) else {
        return true;
    };
    if reason == ReasonCode::Success && packet_bytes_max >= SHORT_ACK_BYTES {
        // A successful acknowledgement omits the reason code, so its remaining length is 2.
        let [high, low] = packet_id.number().to_be_bytes();
        out.put(&[kind.first_byte(), 2, high, low]);
        return true;
    }
    let text = if sends_reason_strings {
        reason_string(reason)
    } else {
        None
    };
    encode_ack_with_reason(
        kind,
        packet_id,
        reason,
        text,
        version,
        packet_bytes_max,
        out,
    )
}

/// The size of an acknowledgement without a reason code.
const SHORT_ACK_BYTES: u32 = 4;

/// Returns the reason code of PUBREL or PUBCOMP, given whether the packet identifier is known.
#[inline]
fn packet_id_reason(is_known: bool) -> ReasonCode {
    if is_known {
        ReasonCode::Success
    } else {
        ReasonCode::PacketIdNotFound
    }
}

/// Appends an acknowledgement with a reason code and an optional reason string.
fn encode_ack_with_reason(
    kind: PacketType,
    packet_id: PacketId,
    reason: ReasonCode,
    text: Option<&str>,
    version: Version,
    packet_bytes_max: u32,
    out: &mut Vec<u8>,
) -> bool {
    let mut properties = PropertyList::default();
    if let Some(text) = text {
        properties.push(Property::Text(PropertyId::ReasonString, text.as_bytes()));
    }
    let ack = Ack {
        packet_id,
        reason,
        properties: properties.as_properties(),
    };
    let packet = if kind == PacketType::PubAck {
        Packet::PubAck(ack)
    } else if kind == PacketType::PubRec {
        Packet::PubRec(ack)
    } else if kind == PacketType::PubRel {
        Packet::PubRel(ack)
    } else {
        Packet::PubComp(ack)
    };
    packet.encode_within(version, packet_bytes_max, out).is_ok()
}

/// Appends SUBACK or UNSUBACK. Returns false if it exceeds the client's size limit.
fn encode_subscription_ack(
    packet: PacketType,
    packet_id: u16,
    codes: &[u8],
    version: Version,
    packet_bytes_max: u32,
    out: &mut Vec<u8>,
) -> bool {
    let Some(packet_id) = PacketId::new(packet_id) else {
        return true;
    };
    let return_codes: Vec<u8>;
    let codes = if version.is_5() {
        codes
    } else {
        // All failure codes are at least 0x80, so this maps each of them to `SUBACK_FAILURE`.
        return_codes = codes.iter().map(|&code| code.min(SUBACK_FAILURE)).collect();
        &return_codes
    };
    let ack = SubAck {
        packet_id,
        properties: Properties::EMPTY,
        codes,
    };
    let start = out.len();
    let fits = ack
        .encode(packet, version, out)
        .is_ok_and(|bytes| bytes <= packet_bytes_max as usize);
    if !fits {
        out.truncate(start);
    }
    fits
}

/// The only code of failure before 5.0 (MQTT 3.1.1 §3.9.3).
const SUBACK_FAILURE: u8 = 0x80;

/// Appends a successful CONNACK. Returns false if it exceeds the client's size limit.
pub(super) fn encode_conn_ack(
    session_present: bool,
    accepted: &Accepted,
    out: &mut Vec<u8>,
) -> bool {
    let packet = Packet::ConnAck(ConnAck {
        // MQTT 3.1 reserves the Session Present flag.
        is_session_present: session_present && accepted.version != Version::V3_1,
        code: ReasonCode::Success.number(),
        properties: accepted.properties.as_properties(),
    });
    packet
        .encode_within(accepted.version, accepted.packet_bytes_max, out)
        .is_ok()
}

/// Encodes the CONNACK for a session that cannot be stored: quota exceeded in 5.0, and server
/// unavailable in earlier versions (MQTT 3.1.1 §3.2.2.3).
pub(super) fn conn_ack_disk_full(version: Version, packet_bytes_max: u32) -> Vec<u8> {
    const SERVER_UNAVAILABLE: u8 = 3;
    const TEXT: &[u8] =
        b"the disk is full, or space is short: retry later, or without session expiry and will";
    let mut properties = PropertyList::default();
    let code = if version.is_5() {
        properties.push(Property::Text(PropertyId::ReasonString, TEXT));
        ReasonCode::QuotaExceeded.number()
    } else {
        SERVER_UNAVAILABLE
    };
    let packet = Packet::ConnAck(ConnAck {
        is_session_present: false,
        code,
        properties: properties.as_properties(),
    });
    let mut out = Vec::new();
    // If the packet exceeds the client's size limit, nothing is sent.
    let _ = packet.encode_within(version, packet_bytes_max, &mut out);
    out
}

/// Returns the reason string for a reason code.
fn reason_string(reason: ReasonCode) -> Option<&'static str> {
    const TEXTS: [(ReasonCode, &str); 3] = [
        (
            ReasonCode::NotAuthorized,
            "the client may not publish to this topic",
        ),
        (
            ReasonCode::QuotaExceeded,
            "a queue, a collection or the disk is full",
        ),
        (ReasonCode::PayloadFormatInvalid, "the payload is not UTF-8"),
    ];
    let (_, text) = TEXTS.iter().find(|(known, _)| *known == reason)?;
    Some(text)
}
