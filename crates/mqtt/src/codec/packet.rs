//! Packet types, which borrow from the input buffer.

use std::num::NonZeroU16;

use super::header::PacketType;
use super::property::Properties;
use super::publish::Publish;
use super::reason::ReasonCode;
use super::subscribe::{Subscribe, Unsubscribe};

/// The protocol version, which CONNECT selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Version {
    /// MQTT 3.1, with the protocol name `MQIsdp` and protocol level 3.
    V3_1,
    /// MQTT 3.1.1, with the protocol name `MQTT` and protocol level 4.
    V3_1_1,
    /// MQTT 5.0, with the protocol name `MQTT` and protocol level 5.
    V5,
}

impl Version {
    /// All versions, oldest first.
    pub const ALL: [Self; 3] = [Self::V3_1, Self::V3_1_1, Self::V5];

    /// The protocol level in CONNECT (§3.1.2.2).
    pub fn level(self) -> u8 {
        match self {
            Self::V3_1 => 3,
            Self::V3_1_1 => 4,
            Self::V5 => 5,
        }
    }

    /// The protocol name in CONNECT (§3.1.2.1).
    pub fn protocol_name(self) -> &'static [u8] {
        match self {
            Self::V3_1 => b"MQIsdp",
            Self::V3_1_1 | Self::V5 => b"MQTT",
        }
    }

    /// Whether this is MQTT 5.0, which has reason codes and properties.
    #[inline]
    pub fn is_5(self) -> bool {
        self == Self::V5
    }
}

/// A packet identifier, which is never 0 (§2.2.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PacketId(NonZeroU16);

impl PacketId {
    /// Returns `None` for 0, which is not a valid packet identifier.
    #[inline]
    pub fn new(number: u16) -> Option<Self> {
        NonZeroU16::new(number).map(Self)
    }

    /// The number on the wire.
    #[inline]
    pub fn number(self) -> u16 {
        self.0.get()
    }
}

/// Any packet but CONNECT, which [`super::decode_connect`] reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    /// CONNACK (§3.2).
    ConnAck(ConnAck<'a>),
    /// PUBLISH (§3.3).
    Publish(Publish<'a>),
    /// PUBACK (§3.4).
    PubAck(Ack<'a>),
    /// PUBREC (§3.5).
    PubRec(Ack<'a>),
    /// PUBREL (§3.6).
    PubRel(Ack<'a>),
    /// PUBCOMP (§3.7).
    PubComp(Ack<'a>),
    /// SUBSCRIBE (§3.8).
    Subscribe(Subscribe<'a>),
    /// SUBACK (§3.9).
    SubAck(SubAck<'a>),
    /// UNSUBSCRIBE (§3.10).
    Unsubscribe(Unsubscribe<'a>),
    /// UNSUBACK (§3.11).
    UnsubAck(SubAck<'a>),
    /// PINGREQ (§3.12).
    PingReq,
    /// PINGRESP (§3.13).
    PingResp,
    /// DISCONNECT (§3.14).
    Disconnect(Disconnect<'a>),
    /// AUTH (§3.15).
    Auth(Auth<'a>),
}

impl Packet<'_> {
    /// Returns the packet type.
    pub fn packet_type(&self) -> PacketType {
        match self {
            Self::ConnAck(_) => PacketType::ConnAck,
            Self::Publish(_) => PacketType::Publish,
            Self::PubAck(_) => PacketType::PubAck,
            Self::PubRec(_) => PacketType::PubRec,
            Self::PubRel(_) => PacketType::PubRel,
            Self::PubComp(_) => PacketType::PubComp,
            Self::Subscribe(_) => PacketType::Subscribe,
            Self::SubAck(_) => PacketType::SubAck,
            Self::Unsubscribe(_) => PacketType::Unsubscribe,
            Self::UnsubAck(_) => PacketType::UnsubAck,
            Self::PingReq => PacketType::PingReq,
            Self::PingResp => PacketType::PingResp,
            Self::Disconnect(_) => PacketType::Disconnect,
            Self::Auth(_) => PacketType::Auth,
        }
    }
}

/// The answer to CONNECT (§3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnAck<'a> {
    /// Whether an existing session was resumed. Always false with an error (MQTT-3.2.2-6).
    pub is_session_present: bool,
    /// A [`ReasonCode`] in 5.0, or a return code from 0 to 5 in earlier versions (see
    /// [`ConnAck::return_code`]).
    pub code: u8,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
}

impl ConnAck<'_> {
    /// Maps a 5.0 reason code to the closest return code of MQTT 3.1.1 §3.2.2.3.
    pub fn return_code(reason: ReasonCode) -> u8 {
        const CODES: [(ReasonCode, u8); 6] = [
            (ReasonCode::Success, 0),
            (ReasonCode::UnsupportedVersion, 1),
            (ReasonCode::ClientIdNotValid, 2),
            (ReasonCode::BadCredentials, 4),
            (ReasonCode::NotAuthorized, 5),
            (ReasonCode::Banned, 5),
        ];
        CODES
            .iter()
            .find(|(known, _)| *known == reason)
            .map_or(SERVER_UNAVAILABLE, |(_, code)| *code)
    }
}

/// The return code used when no other applies.
const SERVER_UNAVAILABLE: u8 = 3;

/// PUBACK, PUBREC, PUBREL or PUBCOMP (§3.4 to §3.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack<'a> {
    /// The packet identifier of the PUBLISH.
    pub packet_id: PacketId,
    /// The reason code; [`ReasonCode::Success`] if it was omitted, and before 5.0.
    pub reason: ReasonCode,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
}

impl Ack<'_> {
    /// Creates a successful acknowledgement without properties.
    #[inline]
    pub fn success(packet_id: PacketId) -> Self {
        Self {
            packet_id,
            reason: ReasonCode::Success,
            properties: Properties::EMPTY,
        }
    }
}

/// SUBACK or UNSUBACK (§3.9, §3.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubAck<'a> {
    /// The packet identifier of the request.
    pub packet_id: PacketId,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
    /// One [`ReasonCode`] for each filter, in order. Before 5.0, SUBACK has the granted QoS or 0x80
    /// for a failure, and UNSUBACK has no codes.
    pub codes: &'a [u8],
}

/// DISCONNECT (§3.14).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disconnect<'a> {
    /// The reason code; [`ReasonCode::Success`] if it was omitted, and before 5.0.
    pub reason: ReasonCode,
    /// The properties; empty before 5.0.
    pub properties: Properties<'a>,
}

/// A step of an authentication (§3.15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Auth<'a> {
    /// Success, Continue authentication, or (from a client) Re-authenticate.
    pub reason: ReasonCode,
    /// The properties, which include the authentication method.
    pub properties: Properties<'a>,
}
