//! Encodes packets by appending them to the caller's buffer.

use menzil_model::wire::Writer;

use super::connect::{
    BRIDGE, CLEAN_START, Connect, PASSWORD, USER_NAME, WILL, WILL_QOS_SHIFT, WILL_RETAIN,
};
use super::header::{
    CONTINUATION_BIT, HEADER_BYTES_MAX, HEADER_BYTES_MIN, PacketType, REMAINING_BYTES_MAX,
};
use super::packet::{Ack, Auth, ConnAck, Disconnect, Packet, PacketId, SubAck, Version};
use super::property::{Properties, PropertyId, PropertyList};
use super::publish::{PACKET_ID_BYTES, Publish, TOPIC_LENGTH_BYTES, first_byte};
use super::reason::ReasonCode;
use super::subscribe::{Subscribe, Subscription, Unsubscribe};
use super::topic::TopicFilter;

/// The packet would exceed the size limit, so nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Oversize {
    /// The packet size. It excludes the fixed header if the remaining length cannot be encoded.
    pub packet_bytes: usize,
}

impl Packet<'_> {
    /// Appends the packet and returns its size. The reason code and properties are omitted if they
    /// have default values, and before 5.0.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        match self {
            Self::ConnAck(packet) => packet.encode(version, out),
            Self::Publish(packet) => packet.encode(version, out),
            Self::PubAck(packet) => packet.encode(PacketType::PubAck, version, out),
            Self::PubRec(packet) => packet.encode(PacketType::PubRec, version, out),
            Self::PubRel(packet) => packet.encode(PacketType::PubRel, version, out),
            Self::PubComp(packet) => packet.encode(PacketType::PubComp, version, out),
            Self::Subscribe(packet) => packet.encode(version, out),
            Self::SubAck(packet) => packet.encode(PacketType::SubAck, version, out),
            Self::Unsubscribe(packet) => packet.encode(version, out),
            Self::UnsubAck(packet) => packet.encode(PacketType::UnsubAck, version, out),
            Self::PingReq => Ok(put_empty(PacketType::PingReq, out)),
            Self::PingResp => Ok(put_empty(PacketType::PingResp, out)),
            Self::Disconnect(packet) => packet.encode(version, out),
            Self::Auth(packet) => packet.encode(out),
        }
    }

    /// Like [`Packet::encode`], but respects the receiver's Maximum Packet Size (§3.1.2.11.4). The
    /// reason string and user properties are omitted if that makes the packet fit (MQTT-3.2.2-19
    /// and similar clauses).
    ///
    /// # Errors
    /// The packet is too large even without them. A PUBLISH is never changed.
    pub fn encode_within(
        &self,
        version: Version,
        packet_bytes_max: u32,
        out: &mut Vec<u8>,
    ) -> Result<usize, Oversize> {
        let start = out.len();
        let packet_bytes = self.encode(version, out)?;
        if packet_bytes <= packet_bytes_max as usize {
            return Ok(packet_bytes);
        }
        out.truncate(start);
        let Some(properties) = self
            .reducible_properties()
            .filter(Properties::has_diagnostics)
        else {
            return Err(Oversize { packet_bytes });
        };
        let required = properties.without_diagnostics();
        // The packet now has no diagnostic properties, so this recurses only once.
        self.with_properties(required.as_properties())
            .encode_within(version, packet_bytes_max, out)
    }

    /// Returns the properties if this packet type may omit its *diagnostic* properties, which are
    /// the reason string and the user properties.
    fn reducible_properties(&self) -> Option<Properties<'_>> {
        match self {
            Self::ConnAck(inner) => Some(inner.properties),
            Self::PubAck(inner)
            | Self::PubRec(inner)
            | Self::PubRel(inner)
            | Self::PubComp(inner) => Some(inner.properties),
            Self::SubAck(inner) | Self::UnsubAck(inner) => Some(inner.properties),
            Self::Disconnect(inner) => Some(inner.properties),
            Self::Auth(inner) => Some(inner.properties),
            Self::Publish(_)
            | Self::Subscribe(_)
            | Self::Unsubscribe(_)
            | Self::PingReq
            | Self::PingResp => None,
        }
    }

    fn with_properties<'a>(&'a self, properties: Properties<'a>) -> Packet<'a> {
        let mut packet: Packet<'a> = self.clone();
        match &mut packet {
            Packet::ConnAck(inner) => inner.properties = properties,
            Packet::PubAck(inner)
            | Packet::PubRec(inner)
            | Packet::PubRel(inner)
            | Packet::PubComp(inner) => {
                inner.properties = properties;
            }
            Packet::SubAck(inner) | Packet::UnsubAck(inner) => inner.properties = properties,
            Packet::Disconnect(inner) => inner.properties = properties,
            Packet::Auth(inner) => inner.properties = properties,
            Packet::Publish(_)
            | Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::PingReq
            | Packet::PingResp => {}
        }
        packet
    }
}

impl Properties<'_> {
    fn has_diagnostics(&self) -> bool {
        self.has(PropertyId::ReasonString) || self.has(PropertyId::UserProperty)
    }

    fn without_diagnostics(&self) -> PropertyList {
        let mut required = PropertyList::default();
        for property in self {
            if !matches!(
                property.id(),
                PropertyId::ReasonString | PropertyId::UserProperty
            ) {
                required.push(property);
            }
        }
        required
    }
}

impl Connect<'_> {
    /// Appends the packet and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        put_packet(out, PacketType::Connect.first_byte(), |out| {
            put_field(out, self.version.protocol_name());
            out.put_u8(self.version.level() | if self.is_bridge { BRIDGE } else { 0 });
            out.put_u8(self.flags());
            out.put_u16(self.keep_alive_s);
            put_properties(out, self.version, &self.properties);
            put_field(out, self.client_id);
            if let Some(will) = &self.will {
                put_properties(out, self.version, &will.properties);
                put_field(out, will.topic.as_bytes());
                put_field(out, will.payload);
            }
            for credential in [self.user_name, self.password].into_iter().flatten() {
                put_field(out, credential);
            }
        })
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.clean_start {
            flags |= CLEAN_START;
        }
        if let Some(will) = &self.will {
            flags |= WILL | (will.qos.number() << WILL_QOS_SHIFT);
            if will.retain {
                flags |= WILL_RETAIN;
            }
        }
        if self.user_name.is_some() {
            flags |= USER_NAME;
        }
        if self.password.is_some() {
            flags |= PASSWORD;
        }
        flags
    }
}

impl ConnAck<'_> {
    /// Appends the packet and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        put_packet(out, PacketType::ConnAck.first_byte(), |out| {
            out.put_u8(u8::from(self.is_session_present));
            out.put_u8(self.code);
            put_properties(out, version, &self.properties);
        })
    }
}

impl Publish<'_> {
    /// Appends the packet, including its payload, and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        debug_assert_eq!(self.packet_id.is_some(), self.qos.number() > 0);
        let properties = self.properties.as_bytes();
        let start = out.len();
        put_publish_head(
            out,
            first_byte(self.dup, self.qos, self.retain),
            PublishParts {
                version,
                topic: self.topic.as_bytes(),
                packet_id: self.packet_id,
                properties: &[properties],
                payload_bytes: self.payload.len(),
            },
        )?;
        out.put(self.payload);
        Ok(out.len() - start)
    }
}

/// The fields of a PUBLISH before its payload.
#[derive(Clone, Copy)]
pub(super) struct PublishParts<'a> {
    pub(super) version: Version,
    pub(super) topic: &'a [u8],
    pub(super) packet_id: Option<PacketId>,
    /// The encoded properties, in slices that are concatenated.
    pub(super) properties: &'a [&'a [u8]],
    pub(super) payload_bytes: usize,
}

/// Appends a PUBLISH up to its payload and reserves space for the payload. Returns the offset of
/// the packet identifier.
pub(super) fn put_publish_head(
    out: &mut Vec<u8>,
    type_and_flags: u8,
    parts: PublishParts<'_>,
) -> Result<usize, Oversize> {
    let properties_bytes: usize = if parts.version.is_5() {
        parts.properties.iter().map(|part| part.len()).sum()
    } else {
        0
    };
    let mut body_bytes = TOPIC_LENGTH_BYTES + parts.topic.len() + parts.payload_bytes;
    if parts.packet_id.is_some() {
        body_bytes += PACKET_ID_BYTES;
    }
    if parts.version.is_5() {
        body_bytes += integer_bytes(properties_bytes) + properties_bytes;
    }
    if body_bytes > REMAINING_BYTES_MAX as usize {
        return Err(Oversize {
            packet_bytes: body_bytes,
        });
    }

    out.reserve(HEADER_BYTES_MAX + body_bytes);
    out.put_u8(type_and_flags);
    out.put_varint(body_bytes as u64);
    put_field(out, parts.topic);
    let packet_id_offset = out.len();
    if let Some(packet_id) = parts.packet_id {
        out.put_u16(packet_id.number());
    }
    if parts.version.is_5() {
        out.put_varint(properties_bytes as u64);
        for part in parts.properties {
            out.put(part);
        }
    }
    Ok(packet_id_offset)
}

impl Ack<'_> {
    /// Appends the acknowledgement as packet type `packet` and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    #[inline]
    pub fn encode(
        &self,
        packet: PacketType,
        version: Version,
        out: &mut Vec<u8>,
    ) -> Result<usize, Oversize> {
        let is_short = self.reason == ReasonCode::Success && self.properties.is_empty();
        if is_short || !version.is_5() {
            // The short form has only the packet identifier: a remaining length of 2, and 4 bytes
            // in all.
            let [high, low] = self.packet_id.number().to_be_bytes();
            out.put(&[packet.first_byte(), 2, high, low]);
            return Ok(4);
        }
        put_packet(out, packet.first_byte(), |out| {
            out.put_u16(self.packet_id.number());
            out.put_u8(self.reason.number());
            if !self.properties.is_empty() {
                put_properties(out, version, &self.properties);
            }
        })
    }
}

impl SubAck<'_> {
    /// Appends the acknowledgement as packet type `packet` and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(
        &self,
        packet: PacketType,
        version: Version,
        out: &mut Vec<u8>,
    ) -> Result<usize, Oversize> {
        put_packet(out, packet.first_byte(), |out| {
            out.put_u16(self.packet_id.number());
            put_properties(out, version, &self.properties);
            if version.is_5() || packet == PacketType::SubAck {
                out.put(self.codes);
            }
        })
    }
}

impl Subscribe<'_> {
    /// Appends the packet and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        let subscriptions = self.subscriptions.iter();
        subscribe(
            self.packet_id,
            &self.properties,
            subscriptions,
            version,
            out,
        )
    }
}

/// Appends a SUBSCRIBE and returns its size.
///
/// # Errors
/// The packet exceeds the maximum remaining length.
pub fn subscribe<'a>(
    packet_id: PacketId,
    properties: &Properties<'_>,
    subscriptions: impl IntoIterator<Item = Subscription<'a>>,
    version: Version,
    out: &mut Vec<u8>,
) -> Result<usize, Oversize> {
    put_packet(out, PacketType::Subscribe.first_byte(), |out| {
        out.put_u16(packet_id.number());
        put_properties(out, version, properties);
        for subscription in subscriptions {
            subscription.write(version, out);
        }
    })
}

impl Unsubscribe<'_> {
    /// Appends the packet and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        let filters = self.filters.iter();
        unsubscribe(self.packet_id, &self.properties, filters, version, out)
    }
}

/// Appends an UNSUBSCRIBE and returns its size.
///
/// # Errors
/// The packet exceeds the maximum remaining length.
pub fn unsubscribe<'a>(
    packet_id: PacketId,
    properties: &Properties<'_>,
    filters: impl IntoIterator<Item = TopicFilter<'a>>,
    version: Version,
    out: &mut Vec<u8>,
) -> Result<usize, Oversize> {
    put_packet(out, PacketType::Unsubscribe.first_byte(), |out| {
        out.put_u16(packet_id.number());
        put_properties(out, version, properties);
        for filter in filters {
            put_field(out, filter.as_bytes());
        }
    })
}

impl Disconnect<'_> {
    /// Appends the packet and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        let is_short = self.reason == ReasonCode::Success && self.properties.is_empty();
        if is_short || !version.is_5() {
            return Ok(put_empty(PacketType::Disconnect, out));
        }
        put_packet(out, PacketType::Disconnect.first_byte(), |out| {
            out.put_u8(self.reason.number());
            if !self.properties.is_empty() {
                put_properties(out, version, &self.properties);
            }
        })
    }
}

impl Auth<'_> {
    /// Appends the packet, which exists only in 5.0, and returns its size.
    ///
    /// # Errors
    /// The packet exceeds the maximum remaining length.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<usize, Oversize> {
        put_packet(out, PacketType::Auth.first_byte(), |out| {
            out.put_u8(self.reason.number());
            put_properties(out, Version::V5, &self.properties);
        })
    }
}

/// Appends a packet without a body, and returns its size.
fn put_empty(packet: PacketType, out: &mut Vec<u8>) -> usize {
    out.put(&[packet.first_byte(), 0]);
    HEADER_BYTES_MIN
}

/// Appends a packet whose body `write` produces. One byte is reserved for the remaining length; the
/// body is moved if the length needs more.
fn put_packet(
    out: &mut Vec<u8>,
    type_and_flags: u8,
    write: impl FnOnce(&mut Vec<u8>),
) -> Result<usize, Oversize> {
    let start = out.len();
    out.put(&[type_and_flags, 0]);
    let body_start = out.len();
    write(out);
    let body_bytes = out.len() - body_start;

    let length_offset = body_start - 1;
    match u8::try_from(body_bytes) {
        Ok(length_byte) if length_byte < CONTINUATION_BIT => {
            if let Some(target) = out.get_mut(length_offset) {
                *target = length_byte;
            }
        }
        _ if body_bytes > REMAINING_BYTES_MAX as usize => {
            out.truncate(start);
            return Err(Oversize {
                packet_bytes: body_bytes,
            });
        }
        _ => {
            let mut length = Vec::new();
            length.put_varint(body_bytes as u64);
            out.splice(length_offset..body_start, length);
        }
    }
    Ok(out.len() - start)
}

/// Appends length-prefixed properties. Does nothing before 5.0.
fn put_properties(out: &mut Vec<u8>, version: Version, properties: &Properties<'_>) {
    if version.is_5() {
        out.put_varint(properties.as_bytes().len() as u64);
        out.put(properties.as_bytes());
    }
}

/// Appends a length-prefixed field, truncated to 65,535 bytes.
#[inline]
pub(super) fn put_field(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.put_u16(length);
    out.put(bytes.get(..usize::from(length)).unwrap_or(bytes));
}

/// Returns the encoded size of a variable byte integer.
#[inline]
pub(super) fn integer_bytes(value: usize) -> usize {
    match value {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        _ => 4,
    }
}
