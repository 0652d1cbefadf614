//! Encodes outgoing MQTT packets, and scans incoming ones for the few fields that are needed.
//!
//! ```text
//! ┌──────────────┬────────────────────────┬──────────────────────────┐
//! │ type │ flags │ remaining length (1–4) │ variable header, payload │
//! └──────────────┴────────────────────────┴──────────────────────────┘
//! ```
//!
//! This module deliberately shares no code with the broker's codec, and does not validate the
//! packets of the broker under test.

use crate::BenchError;
use crate::numbers::to_u64;

/// The MQTT protocol version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V311,
    V5,
}

/// The first byte of each packet: its type, with the flags that the standard fixes (MQTT-2.1.3-1).
pub(crate) mod first_byte {
    pub(crate) const CONNECT: u8 = 0x10;
    pub(crate) const PUBLISH: u8 = 0x30;
    pub(crate) const PUBACK: u8 = 0x40;
    pub(crate) const PUBREC: u8 = 0x50;
    pub(crate) const PUBREL: u8 = 0x62;
    pub(crate) const PUBCOMP: u8 = 0x70;
    pub(crate) const SUBSCRIBE: u8 = 0x82;
}

/// Packet types without flags, as [`Packet::kind`] returns them.
pub(crate) mod kind {
    pub(crate) const CONNACK: u8 = 2;
    pub(crate) const PUBLISH: u8 = 3;
    pub(crate) const PUBACK: u8 = 4;
    pub(crate) const PUBREC: u8 = 5;
    pub(crate) const PUBREL: u8 = 6;
    pub(crate) const PUBCOMP: u8 = 7;
    pub(crate) const SUBACK: u8 = 9;
    pub(crate) const DISCONNECT: u8 = 14;
}

/// A DISCONNECT without a reason code, which is valid in both versions.
pub(crate) const DISCONNECT: &[u8] = &[0xE0, 0];
/// The greatest value of a variable byte integer (MQTT 5.0 §1.5.5).
const REMAINING_LENGTH_MAX: usize = 268_435_455;
/// A reason code of this value or higher reports a failure.
pub(crate) const FAILURE_CODE_MIN: u8 = 0x80;

// The flags of a CONNECT.
const CLEAN_START: u8 = 1 << 1;
const HAS_PASSWORD: u8 = 1 << 6;
const HAS_USER_NAME: u8 = 1 << 7;

// The identifiers of properties.
const SESSION_EXPIRY_INTERVAL: u8 = 0x11;
const RECEIVE_MAXIMUM: u8 = 0x21;
const MAXIMUM_QOS: u8 = 0x24;
const USER_PROPERTY: u8 = 0x26;

/// The property length of an MQTT 5.0 packet that has no properties.
const NO_PROPERTIES: u8 = 0;
const KEEP_ALIVE_OFF: u16 = 0;

/// A whole packet whose body has not been parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Packet<'a> {
    first_byte: u8,
    pub(crate) body: &'a [u8],
}

impl<'a> Packet<'a> {
    pub(crate) fn kind(self) -> u8 {
        self.first_byte >> 4
    }

    /// Returns the QoS of a PUBLISH.
    pub(crate) fn qos(self) -> u8 {
        self.first_byte >> 1 & 3
    }

    /// Returns the packet identifier and the reason code of an acknowledgement. An absent code is
    /// 0.
    pub(crate) fn parse_ack(self, version: Version) -> Result<(u16, u8), BenchError> {
        let [high, low, rest @ ..] = self.body else {
            return Err(BenchError::Malformed("a truncated acknowledgement"));
        };
        let code = match version {
            Version::V311 => 0,
            Version::V5 => rest.first().copied().unwrap_or(0),
        };
        Ok((u16::from_be_bytes([*high, *low]), code))
    }

    /// Returns the packet identifier of a PUBLISH, which is 0 with QoS 0, and the bytes after it.
    pub(crate) fn parse_publish(self) -> Result<(u16, &'a [u8]), BenchError> {
        let mut fields = Fields(self.body);
        let id = fields
            .string()
            .and_then(|_| match self.qos() {
                0 => Some(0),
                _ => fields.u16(),
            })
            .ok_or(BenchError::Malformed("a truncated PUBLISH"))?;
        Ok((id, fields.0))
    }
}

/// Returns the payload of a PUBLISH. `rest` is what follows the packet identifier, which in MQTT
/// 5.0 begins with the properties.
pub(crate) fn publish_payload(rest: &[u8], version: Version) -> Result<&[u8], BenchError> {
    if version == Version::V311 {
        return Ok(rest);
    }
    let mut fields = Fields(rest);
    fields
        .properties()
        .map(|_| fields.0)
        .ok_or(BenchError::Malformed("a PUBLISH with malformed properties"))
}

/// Removes the first packet from `rest`. Returns `None` if the packet is incomplete.
#[inline]
pub(crate) fn split_packet<'a>(rest: &mut &'a [u8]) -> Result<Option<Packet<'a>>, BenchError> {
    let mut fields = Fields(rest);
    let Some(first_byte) = fields.u8() else {
        return Ok(None);
    };
    let Some(length) = fields.varint()? else {
        return Ok(None);
    };
    let Some((body, after)) = fields.0.split_at_checked(length) else {
        return Ok(None);
    };
    *rest = after;
    Ok(Some(Packet { first_byte, body }))
}

/// A cursor over the unread part of a packet.
#[derive(Debug, Clone, Copy)]
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn u8(&mut self) -> Option<u8> {
        let (first_byte, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first_byte)
    }

    fn u16(&mut self) -> Option<u16> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u16::from_be_bytes(*bytes))
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.u16()?;
        self.take(usize::from(length))
    }

    fn properties(&mut self) -> Option<&'a [u8]> {
        let length = self.varint().ok().flatten()?;
        self.take(length)
    }

    /// Reads a variable byte integer. Returns `None` if it is incomplete.
    fn varint(&mut self) -> Result<Option<usize>, BenchError> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let Some(byte) = self.u8() else {
                return Ok(None);
            };
            value |= usize::from(byte & 0x7F) << shift;
            if byte & 0x80 == 0 {
                return Ok(Some(value));
            }
        }
        Err(BenchError::Malformed("a length of more than four bytes"))
    }
}

/// The contents of a CONNACK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Connack {
    /// The reason code, which is 0 for success.
    pub(crate) code: u8,
    pub(crate) session_present: bool,
    /// The broker's Receive Maximum, which limits the number of unacknowledged publishes.
    pub(crate) receive_max: u16,
    pub(crate) qos_max: u8,
}

impl Connack {
    pub(crate) fn parse(packet: Packet<'_>, version: Version) -> Result<Self, BenchError> {
        let truncated = BenchError::Malformed("a truncated CONNACK");
        let mut fields = Fields(packet.body);
        let (Some(flags), Some(code)) = (fields.u8(), fields.u8()) else {
            return Err(truncated);
        };
        let mut connack = Self {
            code,
            session_present: flags & 1 == 1,
            receive_max: u16::MAX,
            qos_max: 2,
        };
        if version == Version::V5 {
            // A broker that does not speak 5.0 answers with a CONNACK that has no properties.
            let properties = fields.properties().unwrap_or_default();
            connack.read_limits(properties).ok_or(truncated)?;
        }
        Ok(connack)
    }

    /// Reads the broker's limits from the properties (MQTT 5.0 §3.2.2.3). Returns `None` if they
    /// are malformed.
    fn read_limits(&mut self, properties: &[u8]) -> Option<()> {
        let mut fields = Fields(properties);
        while let Some(property_id) = fields.u8() {
            match property_id {
                RECEIVE_MAXIMUM => self.receive_max = fields.u16()?,
                MAXIMUM_QOS => self.qos_max = fields.u8()?,
                // The other properties are skipped. They are grouped by type: a byte, a two-byte
                // integer, a four-byte integer, and a string or binary data.
                0x25 | 0x28 | 0x29 | 0x2A => {
                    fields.u8()?;
                }
                0x13 | 0x22 => {
                    fields.u16()?;
                }
                0x11 | 0x27 => {
                    fields.take(4)?;
                }
                0x12 | 0x15 | 0x16 | 0x1A | 0x1C | 0x1F => {
                    fields.string()?;
                }
                USER_PROPERTY => {
                    fields.string()?;
                    fields.string()?;
                }
                _ => return None,
            }
        }
        Some(())
    }
}

/// The return codes of a SUBACK, in the order of the filters.
pub(crate) fn suback_codes(packet: Packet<'_>, version: Version) -> Result<&[u8], BenchError> {
    let mut fields = Fields(packet.body);
    let truncated = || BenchError::Malformed("a truncated SUBACK");
    let _packet_id = fields.u16().ok_or_else(truncated)?;
    if version == Version::V5 {
        fields.properties().ok_or_else(truncated)?;
    }
    Ok(fields.0)
}

/// Whether a session outlives its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Session {
    /// The session replaces any earlier one, and ends with the connection.
    Clean,
    /// The session is kept for as long as the broker allows.
    Durable,
}

/// The fields of a CONNECT.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connect<'a> {
    pub(crate) version: Version,
    pub(crate) client_id: &'a str,
    pub(crate) session: Session,
    pub(crate) user: Option<&'a str>,
    pub(crate) password: Option<&'a str>,
}

impl Connect<'_> {
    /// Appends the packet. Keep Alive is off, because a busy generator sends no PINGREQ.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let clean = self.session == Session::Clean;
        let mut flags = 0;
        if clean {
            flags |= CLEAN_START;
        }
        if self.user.is_some() {
            flags |= HAS_USER_NAME;
        }
        if self.password.is_some() {
            flags |= HAS_PASSWORD;
        }

        put_packet(out, first_byte::CONNECT, |body| {
            put_string(body, "MQTT");
            let protocol_level = match self.version {
                Version::V311 => 4,
                Version::V5 => 5,
            };
            body.extend_from_slice(&[protocol_level, flags]);
            body.extend_from_slice(&KEEP_ALIVE_OFF.to_be_bytes());
            match self.version {
                Version::V311 => {}
                Version::V5 if clean => body.push(NO_PROPERTIES),
                Version::V5 => {
                    // The only property says that the session never expires.
                    let properties_bytes = 5;
                    body.extend_from_slice(&[properties_bytes, SESSION_EXPIRY_INTERVAL]);
                    body.extend_from_slice(&u32::MAX.to_be_bytes());
                }
            }
            put_string(body, self.client_id);
            for text in [self.user, self.password].into_iter().flatten() {
                put_string(body, text);
            }
        });
    }
}

/// The template of a PUBLISH. The sender fills in the packet identifier.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Publish<'a> {
    pub(crate) version: Version,
    pub(crate) topic: &'a str,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    pub(crate) payload_bytes: usize,
}

impl Publish<'_> {
    /// Appends the packet with a packet identifier of 0, no properties, and a payload of filler
    /// bytes.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let first_byte = first_byte::PUBLISH | self.qos << 1 | u8::from(self.retain);
        put_packet(out, first_byte, |body| {
            put_string(body, self.topic);
            if self.qos > 0 {
                body.extend_from_slice(&[0, 0]);
            }
            if self.version == Version::V5 {
                body.push(NO_PROPERTIES);
            }
            body.resize(body.len() + self.payload_bytes, b'm');
        });
    }

    /// Returns the offsets of the packet's parts, counted from its end.
    pub(crate) fn offsets_from_end(self) -> OffsetsFromEnd {
        let properties_bytes = match self.version {
            Version::V311 => 0,
            Version::V5 => 1,
        };
        let id_bytes = if self.qos > 0 { 2 } else { 0 };
        let id = self.payload_bytes + properties_bytes + id_bytes;
        OffsetsFromEnd {
            payload: self.payload_bytes,
            id,
            topic_end: id,
        }
    }
}

/// Distances from the end of a PUBLISH to where its parts begin.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OffsetsFromEnd {
    pub(crate) payload: usize,
    pub(crate) id: usize,
    pub(crate) topic_end: usize,
}

/// Appends a SUBSCRIBE with one QoS for all filters.
pub(crate) fn put_subscribe<'a>(
    out: &mut Vec<u8>,
    version: Version,
    id: u16,
    filters: impl Iterator<Item = &'a str>,
    qos: u8,
) {
    put_packet(out, first_byte::SUBSCRIBE, |body| {
        body.extend_from_slice(&id.to_be_bytes());
        if version == Version::V5 {
            body.push(NO_PROPERTIES);
        }
        for filter in filters {
            put_string(body, filter);
            body.push(qos);
        }
    });
}

/// Appends a PUBACK, PUBREC, PUBREL or PUBCOMP, whose body is the two-byte packet identifier.
#[inline]
pub(crate) fn put_ack(out: &mut Vec<u8>, first_byte: u8, id: u16) {
    let [high, low] = id.to_be_bytes();
    out.extend_from_slice(&[first_byte, 2, high, low]);
}

/// Appends a packet: its first byte, its remaining length as a variable byte integer, and the body
/// that `fill` writes.
fn put_packet(out: &mut Vec<u8>, first_byte: u8, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut body = Vec::new();
    fill(&mut body);
    out.push(first_byte);
    let mut remaining = body.len().min(REMAINING_LENGTH_MAX);
    loop {
        let low = u8::try_from(remaining & 0x7F).unwrap_or(0);
        remaining >>= 7;
        if remaining == 0 {
            out.push(low);
            break;
        }
        out.push(low | 0x80);
    }
    out.extend_from_slice(&body);
}

/// Appends a string with its length, truncated to the standard's limit of 65,535 bytes.
fn put_string(out: &mut Vec<u8>, text: &str) {
    let length = u16::try_from(to_u64(text.len())).unwrap_or(u16::MAX);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend(text.bytes().take(usize::from(length)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(version: Version, qos: u8, payload_bytes: usize) -> Vec<u8> {
        let mut out = Vec::new();
        Publish {
            version,
            topic: "a/b",
            qos,
            retain: false,
            payload_bytes,
        }
        .encode(&mut out);
        out
    }

    /// Lengths of one, two and three bytes, and acknowledgements among them.
    fn stream(version: Version) -> Vec<u8> {
        let mut bytes = publish(version, 0, 0);
        put_ack(&mut bytes, first_byte::PUBACK, 7);
        bytes.extend(publish(version, 1, 130));
        bytes.extend(publish(version, 2, 20_000));
        put_ack(&mut bytes, first_byte::PUBREL, 9);
        bytes
    }

    fn kinds(bytes: &[u8]) -> (Vec<(u8, usize)>, usize) {
        let mut rest = bytes;
        let mut found = Vec::new();
        while let Some(packet) = split_packet(&mut rest).unwrap() {
            found.push((packet.kind(), packet.body.len()));
        }
        (found, rest.len())
    }

    #[test]
    fn packets_are_the_same_wherever_the_bytes_are_split() {
        for version in [Version::V311, Version::V5] {
            let bytes = stream(version);
            let (whole, remaining) = kinds(&bytes);
            assert_eq!((whole.len(), remaining), (5, 0));
            for at in 0..=bytes.len() {
                let (mut found, remaining) = kinds(&bytes[..at]);
                found.extend(kinds(&bytes[at - remaining..]).0);
                assert_eq!(found, whole, "split at {at}");
            }
        }
    }

    #[test]
    fn a_length_of_five_bytes_is_no_packet() {
        assert!(split_packet(&mut &[0x30, 0x80, 0x80, 0x80, 0x80, 1][..]).is_err());
        assert_eq!(
            split_packet(&mut &[0x30, 0x80, 0x80, 0x80][..]).unwrap(),
            None
        );
    }

    #[test]
    fn the_parts_of_a_publish_lie_where_they_are_said_to() {
        for version in [Version::V311, Version::V5] {
            for qos in 0..3 {
                let mut bytes = publish(version, qos, 12);
                let message = Publish {
                    version,
                    topic: "a/b",
                    qos,
                    retain: false,
                    payload_bytes: 12,
                };
                let from_end = message.offsets_from_end();
                let end = bytes.len();
                assert_eq!(&bytes[end - from_end.topic_end - 3..][..3], b"a/b");
                if qos > 0 {
                    bytes[end - from_end.id..][..2].copy_from_slice(&[1, 2]);
                }
                let packet = split_packet(&mut &bytes[..]).unwrap().unwrap();
                assert_eq!(packet.qos(), qos);
                let (id, rest) = packet.parse_publish().unwrap();
                assert_eq!(id, if qos > 0 { 0x0102 } else { 0 });
                assert_eq!(publish_payload(rest, version).unwrap(), [b'm'; 12]);
            }
        }
    }

    #[test]
    fn a_connack_tells_its_limits() {
        let parse = |bytes: &[u8], version| {
            Connack::parse(split_packet(&mut &*bytes).unwrap().unwrap(), version).unwrap()
        };
        let old = parse(&[0x20, 2, 1, 0], Version::V311);
        assert!(old.session_present);
        assert_eq!((old.code, old.receive_max, old.qos_max), (0, u16::MAX, 2));
        // Receive maximum 20, a user property, maximum QoS 1.
        let bytes = [
            0x20, 15, 0, 0x87, 12, 0x21, 0, 20, 0x26, 0, 1, b'a', 0, 1, b'b', 0x24, 1,
        ];
        let new = parse(&bytes, Version::V5);
        assert_eq!((new.code, new.receive_max, new.qos_max), (0x87, 20, 1));
        // A broker of 3.1.1 refuses the level.
        assert_eq!(parse(&[0x20, 2, 0, 1], Version::V5).code, 1);
    }

    #[test]
    fn acknowledgements_and_grants_are_read() {
        let packet = |bytes: &'static [u8]| split_packet(&mut &*bytes).unwrap().unwrap();
        let ack = packet(&[0x40, 2, 1, 2]);
        assert_eq!(ack.parse_ack(Version::V5).unwrap(), (0x0102, 0));
        let ack = packet(&[0x40, 4, 0, 2, 0x97, 0]);
        assert_eq!(ack.parse_ack(Version::V5).unwrap(), (2, 0x97));
        assert!(packet(&[0x40, 1, 0]).parse_ack(Version::V311).is_err());
        let suback = packet(&[0x90, 4, 0, 1, 1, 0x80]);
        assert_eq!(suback_codes(suback, Version::V311).unwrap(), [1, 0x80]);
        let suback = packet(&[0x90, 4, 0, 1, 0, 2]);
        assert_eq!(suback_codes(suback, Version::V5).unwrap(), [2]);
    }

    #[test]
    fn a_connect_says_who_and_for_how_long() {
        let connect = Connect {
            version: Version::V311,
            client_id: "x",
            session: Session::Clean,
            user: Some("u"),
            password: Some("p"),
        };
        let mut out = Vec::new();
        connect.encode(&mut out);
        assert_eq!(out, b"\x10\x13\0\x04MQTT\x04\xC2\0\0\0\x01x\0\x01u\0\x01p");
        out.clear();
        let durable = Connect {
            version: Version::V5,
            session: Session::Durable,
            user: None,
            password: None,
            ..connect
        };
        durable.encode(&mut out);
        assert_eq!(
            out,
            b"\x10\x13\0\x04MQTT\x05\0\0\0\x05\x11\xFF\xFF\xFF\xFF\0\x01x"
        );
    }
}
