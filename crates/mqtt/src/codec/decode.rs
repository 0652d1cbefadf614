//! Decodes the packets that follow CONNECT. Section numbers refer to MQTT 5.0 unless they name
//! another version. [`Rules`] holds the decoder's settings, whereas a [`Rule`] is an error: it
//! names the requirement of the standard that a packet violates.

use menzil_model::wire::Reader;

use super::header::{
    FLAGS_MASK, FixedHeader, HEADER_BYTES_MIN, PacketType, TYPE_SHIFT, fixed_header, read_integer,
};
use super::packet::{Ack, Auth, ConnAck, Disconnect, Packet, PacketId, SubAck, Version};
use super::property::{Place, Properties, check};
use super::publish::{PublishFlags, read_publish};
use super::reason::ReasonCode;
use super::subscribe::{read_subscribe, read_unsubscribe};
use super::text::TextPolicy;
use super::violation::{Rule, Violation};

/// The side that sent the bytes being decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Peer {
    /// A client sent the bytes.
    #[default]
    Client,
    /// A server sent the bytes.
    Server,
}

/// Decoder settings: limits and choices that the standard leaves to the implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The side that sent the input.
    pub peer: Peer,
    /// The maximum packet size, including the fixed header (§3.2.2.3.6).
    pub packet_bytes_max: u32,
    /// The maximum levels in a topic name or filter, not counting a `$share/GROUP/` prefix.
    pub topic_levels_max: u16,
    /// The characters allowed in strings.
    pub text: TextPolicy,
    /// Whether AUTH packets are allowed, which requires an authentication method in CONNECT.
    pub has_auth: bool,
}

impl Default for Rules {
    /// No packet size limit beyond the protocol's, at most 200 topic levels, and no AUTH.
    fn default() -> Self {
        Self {
            peer: Peer::Client,
            packet_bytes_max: u32::MAX,
            topic_levels_max: 200,
            text: TextPolicy::Plain,
            has_auth: false,
        }
    }
}

impl Rules {
    /// Returns the [`Place`] that determines which properties a PUBLISH from this peer may have.
    #[inline]
    pub(super) fn publish_property_context(&self) -> Place {
        match self.peer {
            Peer::Client => Place::PublishFromClient,
            Peer::Server => Place::PublishFromServer,
        }
    }
}

/// The result of decoding the start of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded<T> {
    /// The decoded value and the number of bytes consumed.
    Packet(T, usize),
    /// The input is incomplete, and must have this many bytes before decoding can continue. Once
    /// the fixed header (at most 5 bytes) is complete, [`decode`] reports the packet's full length.
    Incomplete(usize),
}

/// The first byte of PUBACK.
const PUBACK: u8 = (PacketType::PubAck as u8) << TYPE_SHIFT;
/// The size of an acknowledgement without a reason code.
const SHORT_ACK_BYTES: usize = 4;
/// The only flag that CONNACK defines.
const SESSION_PRESENT: u8 = 1;
/// The highest return code of CONNACK before 5.0 (MQTT 3.1.1 §3.2.2.3).
const RETURN_CODE_MAX: u8 = 5;

/// Decodes the first packet of the input. CONNECT is rejected (MQTT-3.1.0-2): use
/// [`super::decode_connect`] for the first packet of a connection.
///
/// # Errors
/// The packet is invalid. The fixed header is checked before the body arrives, so an oversized
/// packet is rejected from its first bytes.
#[inline]
pub fn decode<'a>(
    input: &'a [u8],
    version: Version,
    rules: &Rules,
) -> Result<Decoded<Packet<'a>>, Violation> {
    let to_violation = |rule| violation(rule, input.first().copied(), Some(version));
    let first_byte = input.first().copied().unwrap_or(0);
    if first_byte >> TYPE_SHIFT != PacketType::Publish as u8 {
        // Each QoS 1 delivery is answered with this packet, which is the same in all versions.
        if let [PUBACK, 2, high, low, ..] = *input
            && let Some(packet_id) = PacketId::new(u16::from_be_bytes([high, low]))
            && rules.packet_bytes_max as usize >= SHORT_ACK_BYTES
        {
            let packet = Packet::PubAck(Ack::success(packet_id));
            return Ok(Decoded::Packet(packet, SHORT_ACK_BYTES));
        }
        return decode_non_publish(input, version, rules).map_err(to_violation);
    }

    // PUBLISH is the most frequent packet, so it is decoded here rather than in
    // `decode_non_publish`. That lets the compiler build the result directly in the caller's
    // memory.
    let Some(header) = fixed_header(input).map_err(to_violation)? else {
        return Ok(Decoded::Incomplete(header_bytes_needed(input)));
    };
    let flags = PublishFlags::read(first_byte, version).map_err(to_violation)?;
    check_length(&header, version, rules).map_err(to_violation)?;
    let packet_bytes = header.packet_bytes();
    let Some(body) = input.get(header.header_bytes..packet_bytes) else {
        return Ok(Decoded::Incomplete(packet_bytes));
    };
    let publish =
        read_publish(flags, &mut Reader::new(body), version, rules).map_err(to_violation)?;
    Ok(Decoded::Packet(Packet::Publish(publish), packet_bytes))
}

#[inline(never)]
fn decode_non_publish<'a>(
    input: &'a [u8],
    version: Version,
    rules: &Rules,
) -> Result<Decoded<Packet<'a>>, Rule> {
    let Some(header) = fixed_header(input)? else {
        return Ok(Decoded::Incomplete(header_bytes_needed(input)));
    };
    check_type_and_flags(&header, version, rules)?;
    check_length(&header, version, rules)?;
    let packet_bytes = header.packet_bytes();
    let Some(body) = input.get(header.header_bytes..packet_bytes) else {
        return Ok(Decoded::Incomplete(packet_bytes));
    };
    let packet = read_body(header.first, &mut Reader::new(body), version, rules)?;
    Ok(Decoded::Packet(packet, packet_bytes))
}

/// Returns the input length at which to retry decoding an incomplete fixed header.
pub(super) fn header_bytes_needed(input: &[u8]) -> usize {
    (input.len() + 1).max(HEADER_BYTES_MIN)
}

/// Checks the encoding of the remaining length, and the packet size limit.
#[inline]
pub(super) fn check_length(
    header: &FixedHeader,
    version: Version,
    rules: &Rules,
) -> Result<(), Rule> {
    if !header.is_minimal && version.is_5() {
        return Err(Rule::LengthNotMinimal);
    }
    if header.packet_bytes() > rules.packet_bytes_max as usize {
        return Err(Rule::PacketTooLarge);
    }
    Ok(())
}

/// Checks the packet type, direction and flags. As in mosquitto, a wrong direction is reported
/// before wrong flags, except for SUBACK and UNSUBACK. MQTT 3.1 uses flags only in PUBLISH (3.1
/// §2.1).
fn check_type_and_flags(header: &FixedHeader, version: Version, rules: &Rules) -> Result<(), Rule> {
    let packet = PacketType::of(header.first).ok_or(Rule::ReservedType)?;
    if packet == PacketType::Auth {
        if !version.is_5() {
            return Err(Rule::ReservedType);
        }
        if !rules.has_auth {
            return Err(Rule::AuthUnexpected);
        }
    }
    let has_bad_flags = header.first & FLAGS_MASK != packet.flags() && version != Version::V3_1;
    let is_valid_direction = match rules.peer {
        Peer::Client => is_sent_by_client(packet),
        Peer::Server => is_sent_by_server(packet, version),
    };
    let is_subscription_ack = matches!(packet, PacketType::SubAck | PacketType::UnsubAck);
    let is_ping = matches!(packet, PacketType::PingReq | PacketType::PingResp);

    if is_ping && header.remaining_bytes > 0 {
        Err(Rule::PingLength)
    } else if packet == PacketType::Connect && is_valid_direction {
        Err(Rule::SecondConnect)
    } else if is_subscription_ack && has_bad_flags {
        Err(Rule::ReservedFlags)
    } else if !is_valid_direction {
        Err(Rule::WrongDirection)
    } else if has_bad_flags {
        Err(Rule::ReservedFlags)
    } else {
        Ok(())
    }
}

fn is_sent_by_client(packet: PacketType) -> bool {
    match packet {
        PacketType::ConnAck | PacketType::SubAck | PacketType::UnsubAck | PacketType::PingResp => {
            false
        }
        PacketType::Connect
        | PacketType::Publish
        | PacketType::PubAck
        | PacketType::PubRec
        | PacketType::PubRel
        | PacketType::PubComp
        | PacketType::Subscribe
        | PacketType::Unsubscribe
        | PacketType::PingReq
        | PacketType::Disconnect
        | PacketType::Auth => true,
    }
}

fn is_sent_by_server(packet: PacketType, version: Version) -> bool {
    match packet {
        PacketType::Connect
        | PacketType::Subscribe
        | PacketType::Unsubscribe
        | PacketType::PingReq => false,
        PacketType::Disconnect => version.is_5(),
        PacketType::ConnAck
        | PacketType::Publish
        | PacketType::PubAck
        | PacketType::PubRec
        | PacketType::PubRel
        | PacketType::PubComp
        | PacketType::SubAck
        | PacketType::UnsubAck
        | PacketType::PingResp
        | PacketType::Auth => true,
    }
}

/// Reads the body of a packet whose fixed header has been validated.
fn read_body<'a>(
    first_byte: u8,
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Packet<'a>, Rule> {
    let kind = PacketType::of(first_byte).ok_or(Rule::ReservedType)?;
    let packet = match kind {
        PacketType::Connect => return Err(Rule::SecondConnect),
        PacketType::ConnAck => Packet::ConnAck(read_conn_ack(reader, version, rules)?),
        PacketType::Publish => {
            let flags = PublishFlags::read(first_byte, version)?;
            Packet::Publish(read_publish(flags, reader, version, rules)?)
        }
        PacketType::PubAck => Packet::PubAck(read_ack(kind, reader, version, rules)?),
        PacketType::PubRec => Packet::PubRec(read_ack(kind, reader, version, rules)?),
        PacketType::PubRel => Packet::PubRel(read_ack(kind, reader, version, rules)?),
        PacketType::PubComp => Packet::PubComp(read_ack(kind, reader, version, rules)?),
        PacketType::Subscribe => Packet::Subscribe(read_subscribe(reader, version, rules)?),
        PacketType::SubAck => Packet::SubAck(read_sub_ack(kind, reader, version, rules)?),
        PacketType::Unsubscribe => Packet::Unsubscribe(read_unsubscribe(reader, version, rules)?),
        PacketType::UnsubAck => Packet::UnsubAck(read_sub_ack(kind, reader, version, rules)?),
        PacketType::PingReq => Packet::PingReq,
        PacketType::PingResp => Packet::PingResp,
        PacketType::Disconnect => Packet::Disconnect(read_disconnect(reader, version, rules)?),
        PacketType::Auth => Packet::Auth(read_auth(reader, rules)?),
    };
    if reader.is_empty() {
        Ok(packet)
    } else {
        Err(Rule::TrailingBytes)
    }
}

/// Reads CONNACK (§3.2).
fn read_conn_ack<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<ConnAck<'a>, Rule> {
    let flags = read_u8(reader)?;
    let code = read_u8(reader)?;
    if flags & !SESSION_PRESENT != 0 {
        return Err(Rule::ConnAckFlags);
    }
    if version.is_5() {
        parse_reason(code, PacketType::ConnAck, rules)?;
    } else if code > RETURN_CODE_MAX {
        return Err(Rule::ReturnCode(code));
    }
    Ok(ConnAck {
        is_session_present: flags == SESSION_PRESENT,
        code,
        properties: read_properties(reader, Place::ConnAck, version, rules)?,
    })
}

/// Reads PUBACK, PUBREC, PUBREL or PUBCOMP (§3.4 to §3.7). The reason code and properties are
/// optional.
fn read_ack<'a>(
    packet: PacketType,
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Ack<'a>, Rule> {
    let packet_id = read_packet_id(reader)?;
    let mut ack = Ack::success(packet_id);
    if version.is_5() && !reader.is_empty() {
        let code = read_u8(reader)?;
        if !reader.is_empty() {
            ack.properties = read_properties(reader, Place::Ack, version, rules)?;
        }
        ack.reason = parse_reason(code, packet, rules)?;
    }
    Ok(ack)
}

/// Reads SUBACK or UNSUBACK (§3.9, §3.11).
fn read_sub_ack<'a>(
    packet: PacketType,
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<SubAck<'a>, Rule> {
    let packet_id = read_packet_id(reader)?;
    let properties = read_properties(reader, Place::Ack, version, rules)?;
    let has_codes = version.is_5() || packet == PacketType::SubAck;
    let codes = if has_codes {
        let codes = reader.rest();
        read_bytes(reader, codes.len())?
    } else {
        &[]
    };
    if has_codes && codes.is_empty() {
        return Err(Rule::Truncated);
    }

    // Before MQTT 5.0, a code is either the granted QoS or 0x80 for a failure.
    for &code in codes {
        if version.is_5() {
            parse_reason(code, packet, rules)?;
        } else if !matches!(code, 0..=2 | 0x80) {
            return Err(Rule::ReturnCode(code));
        }
    }
    Ok(SubAck {
        packet_id,
        properties,
        codes,
    })
}

/// Reads DISCONNECT (§3.14).
fn read_disconnect<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Disconnect<'a>, Rule> {
    let mut disconnect = Disconnect {
        reason: ReasonCode::Success,
        properties: Properties::EMPTY,
    };
    if version.is_5() && !reader.is_empty() {
        let code = read_u8(reader)?;
        if !reader.is_empty() {
            disconnect.properties = read_properties(reader, Place::Disconnect, version, rules)?;
        }
        disconnect.reason = parse_reason(code, PacketType::Disconnect, rules)?;
    }
    Ok(disconnect)
}

/// Reads AUTH (§3.15). The standard allows an empty body for success, but also requires an
/// authentication method (§3.15.2.2.2), so an empty body is rejected.
fn read_auth<'a>(reader: &mut Reader<'a>, rules: &Rules) -> Result<Auth<'a>, Rule> {
    if reader.is_empty() {
        return Err(Rule::AuthWithoutMethod);
    }
    let code = read_u8(reader)?;
    let properties = read_properties(reader, Place::Auth, Version::V5, rules)?;
    let reason = parse_reason(code, PacketType::Auth, rules)?;
    if !properties.has(super::property::PropertyId::AuthenticationMethod) {
        return Err(Rule::AuthWithoutMethod);
    }
    Ok(Auth { reason, properties })
}

fn parse_reason(code: u8, packet: PacketType, rules: &Rules) -> Result<ReasonCode, Rule> {
    ReasonCode::new(code)
        .filter(|reason| reason.is_for(packet, rules.peer == Peer::Client))
        .ok_or(Rule::ReasonUnknown(code))
}

/// Reads length-prefixed properties. Versions before 5.0 have none.
#[inline]
pub(super) fn read_properties<'a>(
    reader: &mut Reader<'a>,
    place: Place,
    version: Version,
    rules: &Rules,
) -> Result<Properties<'a>, Rule> {
    if !version.is_5() {
        return Ok(Properties::EMPTY);
    }
    let length = read_integer(reader)?;
    if length == 0 {
        return Ok(Properties::EMPTY);
    }
    check(read_bytes(reader, length as usize)?, place, rules.text)
}

#[inline]
pub(super) fn read_packet_id(reader: &mut Reader<'_>) -> Result<PacketId, Rule> {
    PacketId::new(read_u16(reader)?).ok_or(Rule::PacketIdZero)
}

/// Reads a length-prefixed string or binary field (§1.5.4, §1.5.6).
#[inline]
pub(super) fn read_field<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Rule> {
    let length = read_u16(reader)?;
    read_bytes(reader, usize::from(length))
}

#[inline]
pub(super) fn read_u8(reader: &mut Reader<'_>) -> Result<u8, Rule> {
    reader.u8().map_err(|_| Rule::Truncated)
}

#[inline]
pub(super) fn read_u16(reader: &mut Reader<'_>) -> Result<u16, Rule> {
    reader.u16().map_err(|_| Rule::Truncated)
}

#[inline]
pub(super) fn read_bytes<'a>(reader: &mut Reader<'a>, count: usize) -> Result<&'a [u8], Rule> {
    reader.bytes(count).map_err(|_| Rule::Truncated)
}

#[cold]
pub(super) fn violation(rule: Rule, first_byte: Option<u8>, version: Option<Version>) -> Violation {
    Violation {
        rule,
        packet: first_byte.and_then(PacketType::of),
        version,
    }
}
