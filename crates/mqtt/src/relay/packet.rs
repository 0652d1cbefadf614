//! Reads the few fields that the relay needs. The leader validates the packets.
//!
//! The *relay* runs on the node that has the socket of a client. It forwards packets to and from
//! the *leader*, the node that runs the virtual host, and keeps what is needed to continue on
//! another leader.

use menzil_model::wire::Reader;

use crate::codec::{DUP, Place, Properties, PropertyId, TextPolicy, fixed_header};
use crate::session::RETAINED_MARK_HEADER;

/// The lowest reason code that indicates a failure (§2.4).
const FAILURE_CODE_MIN: u8 = 0x80;

/// A whole packet.
#[derive(Clone, Copy)]
pub(super) struct RawPacket<'a> {
    pub(super) bytes: &'a [u8],
    /// The first byte, with the packet type and the flags.
    pub(super) first_byte: u8,
    /// What follows the fixed header.
    pub(super) body: &'a [u8],
}

/// The fields of a PUBLISH up to its packet identifier.
pub(super) struct PublishHead<'a> {
    pub(super) qos: u8,
    pub(super) is_duplicate: bool,
    /// The packet identifier; 0 for QoS 0.
    pub(super) packet_id: u16,
    topic: &'a [u8],
    rest: &'a [u8],
}

impl<'a> RawPacket<'a> {
    /// Returns the first packet, unless it is incomplete or its length is malformed.
    #[inline]
    pub(super) fn parse_first(input: &'a [u8]) -> Option<Self> {
        let header = fixed_header(input).ok()??;
        let bytes = input.get(..header.packet_bytes())?;
        Some(Self {
            bytes,
            first_byte: header.first,
            body: bytes.get(header.header_bytes..)?,
        })
    }

    /// The packet identifier of any packet that has one, except PUBLISH.
    pub(super) fn packet_id(&self) -> u16 {
        self.body
            .first_chunk()
            .map_or(0, |bytes| u16::from_be_bytes(*bytes))
    }

    /// Returns the journal index if the packet is a retained mark.
    #[inline]
    pub(super) fn retained_mark(&self) -> Option<u64> {
        let index = self.bytes.strip_prefix(&RETAINED_MARK_HEADER)?;
        Some(u64::from_be_bytes(*index.first_chunk()?))
    }

    /// Whether a PUBREC reports a failure. Its reason code follows the two-byte packet identifier.
    pub(super) fn is_refusal(&self) -> bool {
        self.body
            .get(2)
            .is_some_and(|code| *code >= FAILURE_CODE_MIN)
    }

    /// Reads the start of a PUBLISH. Returns `None` if it is malformed.
    #[inline]
    pub(super) fn publish_head(&self) -> Option<PublishHead<'a>> {
        let mut reader = Reader::new(self.body);
        let qos = (self.first_byte >> 1) & 0b11;
        let length = reader.u16().ok()?;
        let topic = reader.bytes(length.into()).ok()?;
        let packet_id = if qos == 0 { 0 } else { reader.u16().ok()? };
        Some(PublishHead {
            qos,
            is_duplicate: self.first_byte & DUP != 0,
            packet_id,
            topic,
            rest: reader.rest(),
        })
    }
}

impl PublishHead<'_> {
    /// The topic alias that a client's MQTT 5.0 PUBLISH sets, with its topic.
    #[inline]
    pub(super) fn new_alias(&self) -> Option<(u16, Box<[u8]>)> {
        let mut reader = Reader::new(self.rest);
        let length = reader.varint().ok().filter(|length| *length > 0)?;
        let bytes = reader.bytes(usize::try_from(length).ok()?).ok()?;
        // A PUBLISH with an empty topic name uses an alias instead of setting one.
        if self.topic.is_empty() {
            return None;
        }
        let properties =
            Properties::parse(bytes, Place::PublishFromClient, TextPolicy::Any).ok()?;
        let alias = u16::try_from(properties.number(PropertyId::TopicAlias)?).ok()?;
        Some((alias, self.topic.into()))
    }
}
