//! PUBLISH (§3.3).
//!
//! ```text
//! type, DUP, QoS, RETAIN │ length │ topic name │ [packet identifier] │ [properties] │ payload
//! ```

use menzil_model::wire::Reader;

use super::decode::{
    Decoded, Rules, check_length, header_bytes_needed, read_field, read_packet_id, read_properties,
    violation,
};
use super::header::{
    FixedHeader, IntegerError, PacketType, TYPE_SHIFT, decode_integer, fixed_header,
};
use super::packet::{PacketId, Version};
use super::property::{Properties, PropertyId};
use super::topic::TopicName;
use super::violation::{Rule, Violation};

/// Quality of service (§4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Qos {
    /// At most once.
    AtMostOnce = 0,
    /// At least once.
    AtLeastOnce = 1,
    /// Exactly once.
    ExactlyOnce = 2,
}

impl Qos {
    /// Returns `None` for numbers above 2.
    #[inline]
    pub fn new(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }

    /// The number on the wire.
    #[inline]
    pub fn number(self) -> u8 {
        self as u8
    }
}

/// A PUBLISH packet, in either direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The DUP flag: this is a redelivery (§3.3.1.1).
    pub dup: bool,
    /// The QoS level (§3.3.1.2).
    pub qos: Qos,
    /// The RETAIN flag (§3.3.1.3).
    pub retain: bool,
    /// The topic name. In 5.0 it is [`TopicName::ALIASED`] if a topic alias replaces it.
    pub topic: TopicName<'a>,
    /// The packet identifier, which is present only for QoS 1 and 2.
    pub packet_id: Option<PacketId>,
    /// The properties, which are empty before 5.0. A client must not send a subscription identifier
    /// (MQTT-3.3.4-6), but common brokers allow it, so the codec accepts one and the session
    /// decides.
    pub properties: Properties<'a>,
    /// The payload.
    pub payload: &'a [u8],
}

/// The start of a PUBLISH whose payload may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishStart<'a> {
    /// The packet, with the part of the payload received so far.
    pub publish: Publish<'a>,
    /// The length of the whole payload in bytes.
    pub payload_bytes: usize,
}

pub(crate) const DUP: u8 = 0b1000;
pub(crate) const RETAIN: u8 = 0b0001;

const QOS_SHIFT: u8 = 1;
const QOS_MASK: u8 = 0b11 << QOS_SHIFT;

pub(super) const TOPIC_LENGTH_BYTES: usize = 2;
pub(super) const PACKET_ID_BYTES: usize = 2;

/// First byte of a PUBLISH.
#[inline]
pub(super) fn first_byte(dup: bool, qos: Qos, retain: bool) -> u8 {
    let dup = if dup { DUP } else { 0 };
    (PacketType::Publish as u8) << TYPE_SHIFT | dup | qos.number() << QOS_SHIFT | u8::from(retain)
}

/// The flags in the first byte of a PUBLISH.
#[derive(Clone, Copy)]
pub(super) struct PublishFlags {
    dup: bool,
    qos: Qos,
    retain: bool,
}

impl PublishFlags {
    /// Reads and validates the flags. MQTT 3.1 allows DUP with QoS 0.
    #[inline]
    pub(super) fn read(first: u8, version: Version) -> Result<Self, Rule> {
        let qos = Qos::new((first & QOS_MASK) >> QOS_SHIFT).ok_or(Rule::PublishQos)?;
        let dup = first & DUP != 0;
        if dup && qos == Qos::AtMostOnce && version != Version::V3_1 {
            return Err(Rule::DupOfQos0);
        }
        let retain = first & RETAIN != 0;
        Ok(Self { dup, qos, retain })
    }
}

/// Reads the variable header and payload of a PUBLISH.
#[inline]
pub(super) fn read_publish<'a>(
    flags: PublishFlags,
    reader: &mut Reader<'a>,
    version: Version,
    rules: &Rules,
) -> Result<Publish<'a>, Rule> {
    let PublishFlags { dup, qos, retain } = flags;
    let topic = read_field(reader)?;
    let packet_id = match qos {
        Qos::AtMostOnce => None,
        Qos::AtLeastOnce | Qos::ExactlyOnce => Some(read_packet_id(reader)?),
    };
    let properties = read_properties(reader, rules.publish_property_context(), version, rules)?;
    let topic = if topic.is_empty() && properties.has(PropertyId::TopicAlias) {
        TopicName::ALIASED
    } else {
        TopicName::parse(topic, rules.text, rules.topic_levels_max)?
    };
    Ok(Publish {
        dup,
        qos,
        retain,
        topic,
        packet_id,
        properties,
        payload: reader.rest(),
    })
}

/// Decodes the header of a PUBLISH without waiting for its payload, for use when [`super::decode`]
/// reports incomplete input. Only the bytes before the payload are consumed. Other packet types are
/// reported as incomplete.
///
/// # Errors
/// The same as for [`super::decode`].
pub fn decode_publish_start<'a>(
    input: &'a [u8],
    version: Version,
    rules: &Rules,
) -> Result<Decoded<PublishStart<'a>>, Violation> {
    let first = input.first().copied();
    read_start(input, version, rules).map_err(|rule| violation(rule, first, Some(version)))
}

fn read_start<'a>(
    input: &'a [u8],
    version: Version,
    rules: &Rules,
) -> Result<Decoded<PublishStart<'a>>, Rule> {
    let Some(header) = fixed_header(input)? else {
        return Ok(Decoded::Incomplete(header_bytes_needed(input)));
    };
    if PacketType::of(header.first) != Some(PacketType::Publish) {
        return Ok(Decoded::Incomplete(header.packet_bytes()));
    }
    let flags = PublishFlags::read(header.first, version)?;
    check_length(&header, version, rules)?;

    let packet = input.get(..header.packet_bytes()).unwrap_or(input);
    let body = packet.get(header.header_bytes..).unwrap_or_default();
    let payload_offset = match variable_header_bytes(body, &header, flags.qos, version) {
        Ok(bytes) => header.header_bytes + bytes,
        // A field extends past the end of the complete packet; `read_publish` rejects that.
        Err(_) if packet.len() == header.packet_bytes() => packet.len(),
        Err(BytesNeeded(needed)) => {
            let needed = header.header_bytes + needed;
            return Ok(Decoded::Incomplete(needed.min(header.packet_bytes())));
        }
    };

    let mut reader = Reader::new(body);
    let publish = read_publish(flags, &mut reader, version, rules)?;
    let payload_bytes = header.packet_bytes() - payload_offset;
    let start = PublishStart {
        publish,
        payload_bytes,
    };
    Ok(Decoded::Packet(start, payload_offset))
}

/// The length that an incomplete body must reach before decoding is tried again.
struct BytesNeeded(usize);

/// Returns the size of the variable header: the topic name, packet identifier and properties.
fn variable_header_bytes(
    body: &[u8],
    header: &FixedHeader,
    qos: Qos,
    version: Version,
) -> Result<usize, BytesNeeded> {
    let topic_length = body.first_chunk().ok_or(BytesNeeded(TOPIC_LENGTH_BYTES))?;
    let mut end = TOPIC_LENGTH_BYTES + usize::from(u16::from_be_bytes(*topic_length));
    if qos != Qos::AtMostOnce {
        end += PACKET_ID_BYTES;
    }

    // An invalid property length is ignored here, because `read_publish` then rejects the packet.
    if version.is_5() {
        let rest = body.get(end..).ok_or(BytesNeeded(end + 1))?;
        let properties_end = match decode_integer(rest) {
            Ok((properties_bytes, prefix_bytes)) => end + prefix_bytes + properties_bytes as usize,
            Err(IntegerError::Truncated) => return Err(BytesNeeded(body.len() + 1)),
            Err(IntegerError::TooLong | IntegerError::NotMinimal(..)) => return Ok(end),
        };
        if properties_end > header.remaining_bytes as usize {
            return Ok(end);
        }
        end = properties_end;
    }

    if end > body.len() {
        return Err(BytesNeeded(end));
    }
    Ok(end)
}
