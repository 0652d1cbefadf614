//! The fixed header (§2.1): type, flags and remaining length.

use menzil_model::wire::Reader;

use super::violation::Rule;

/// The maximum remaining length (§1.5.5): four bytes of seven bits each.
pub const REMAINING_BYTES_MAX: u32 = 268_435_455;

/// The bit that is set in all but the last byte of a variable byte integer (§1.5.5).
pub(super) const CONTINUATION_BIT: u8 = 0x80;
const INTEGER_BYTES_MAX: usize = 4;
pub(super) const HEADER_BYTES_MIN: usize = 2;
pub(super) const HEADER_BYTES_MAX: usize = 1 + INTEGER_BYTES_MAX;
/// The packet type is in the high four bits of the first byte, and the flags are in the low four.
pub(super) const TYPE_SHIFT: u8 = 4;
pub(super) const FLAGS_MASK: u8 = 0x0F;

/// Packet types (§2.1.2). 0 is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum PacketType {
    /// Client to server: connection request.
    Connect = 1,
    /// Server to client: reply to CONNECT.
    ConnAck = 2,
    /// Both directions: a message.
    Publish = 3,
    /// Both directions: completes a QoS 1 delivery.
    PubAck = 4,
    /// Both directions: a QoS 2 message was received.
    PubRec = 5,
    /// Both directions: a QoS 2 message is released.
    PubRel = 6,
    /// Both directions: completes a QoS 2 delivery.
    PubComp = 7,
    /// Client to server.
    Subscribe = 8,
    /// Server to client.
    SubAck = 9,
    /// Client to server.
    Unsubscribe = 10,
    /// Server to client.
    UnsubAck = 11,
    /// Client to server.
    PingReq = 12,
    /// Server to client.
    PingResp = 13,
    /// Client to server; both directions in 5.0.
    Disconnect = 14,
    /// Both directions; 5.0 only.
    Auth = 15,
}

impl PacketType {
    /// Reads the packet type from the high four bits of the first byte.
    #[inline]
    pub fn of(first: u8) -> Option<Self> {
        Some(match first >> TYPE_SHIFT {
            1 => Self::Connect,
            2 => Self::ConnAck,
            3 => Self::Publish,
            4 => Self::PubAck,
            5 => Self::PubRec,
            6 => Self::PubRel,
            7 => Self::PubComp,
            8 => Self::Subscribe,
            9 => Self::SubAck,
            10 => Self::Unsubscribe,
            11 => Self::UnsubAck,
            12 => Self::PingReq,
            13 => Self::PingResp,
            14 => Self::Disconnect,
            15 => Self::Auth,
            _ => return None,
        })
    }

    /// Returns the required low four bits of the first byte (§2.1.3). PUBLISH has variable flags.
    #[inline]
    pub fn flags(self) -> u8 {
        match self {
            Self::PubRel | Self::Subscribe | Self::Unsubscribe => 0b0010,
            Self::Connect
            | Self::ConnAck
            | Self::Publish
            | Self::PubAck
            | Self::PubRec
            | Self::PubComp
            | Self::SubAck
            | Self::UnsubAck
            | Self::PingReq
            | Self::PingResp
            | Self::Disconnect
            | Self::Auth => 0,
        }
    }

    /// Returns the first byte of a packet of this type. Does not apply to PUBLISH.
    #[inline]
    pub fn first_byte(self) -> u8 {
        (self as u8) << TYPE_SHIFT | self.flags()
    }

    /// Returns the packet type's name in the standard, such as `CONNECT`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connect => "CONNECT",
            Self::ConnAck => "CONNACK",
            Self::Publish => "PUBLISH",
            Self::PubAck => "PUBACK",
            Self::PubRec => "PUBREC",
            Self::PubRel => "PUBREL",
            Self::PubComp => "PUBCOMP",
            Self::Subscribe => "SUBSCRIBE",
            Self::SubAck => "SUBACK",
            Self::Unsubscribe => "UNSUBSCRIBE",
            Self::UnsubAck => "UNSUBACK",
            Self::PingReq => "PINGREQ",
            Self::PingResp => "PINGRESP",
            Self::Disconnect => "DISCONNECT",
            Self::Auth => "AUTH",
        }
    }
}

/// The fixed header that starts every packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FixedHeader {
    /// The first byte, with the packet type in its high four bits and the flags in the low four.
    pub first: u8,
    /// The number of bytes after the fixed header.
    pub remaining_bytes: u32,
    /// The length of the fixed header, from 2 to 5 bytes.
    pub header_bytes: usize,
    /// Whether the remaining length is minimally encoded, as 5.0 requires (MQTT-1.5.5-1).
    pub is_minimal: bool,
}

impl FixedHeader {
    /// Returns the length of the whole packet in bytes.
    #[inline]
    pub fn packet_bytes(&self) -> usize {
        self.header_bytes + self.remaining_bytes as usize
    }
}

/// Decodes the fixed header at the start of the input, or returns `None` if it is incomplete.
///
/// # Errors
/// The remaining length has more than four bytes (§1.5.5).
#[inline]
pub fn fixed_header(input: &[u8]) -> Result<Option<FixedHeader>, Rule> {
    let Some((&first, rest)) = input.split_first() else {
        return Ok(None);
    };
    match rest.first() {
        Some(&length) if length < CONTINUATION_BIT => Ok(Some(FixedHeader {
            first,
            remaining_bytes: u32::from(length),
            header_bytes: HEADER_BYTES_MIN,
            is_minimal: true,
        })),
        Some(_) => decode_long_header(first, rest),
        None => Ok(None),
    }
}

/// Decodes a fixed header whose remaining length takes more than one byte.
#[inline]
fn decode_long_header(first: u8, rest: &[u8]) -> Result<Option<FixedHeader>, Rule> {
    let (remaining_bytes, length_bytes, is_minimal) = match decode_integer(rest) {
        Ok((value, length)) => (value, length, true),
        Err(IntegerError::NotMinimal(value, length)) => (value, length, false),
        Err(IntegerError::Truncated) => return Ok(None),
        Err(IntegerError::TooLong) => return Err(Rule::LengthTooLong),
    };
    Ok(Some(FixedHeader {
        first,
        remaining_bytes,
        header_bytes: 1 + length_bytes,
        is_minimal,
    }))
}

/// An error in decoding a variable byte integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IntegerError {
    /// The input ends inside the integer.
    Truncated,
    /// The fourth byte is not the last.
    TooLong,
    /// The encoding is longer than necessary. Holds the value and its encoded size.
    NotMinimal(u32, usize),
}

/// Decodes a variable byte integer (§1.5.5). Returns its value and encoded size.
#[inline]
pub(super) fn decode_integer(bytes: &[u8]) -> Result<(u32, usize), IntegerError> {
    match bytes.first() {
        Some(&byte) if byte < CONTINUATION_BIT => Ok((u32::from(byte), 1)),
        _ => decode_long_integer(bytes),
    }
}

fn decode_long_integer(bytes: &[u8]) -> Result<(u32, usize), IntegerError> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().take(INTEGER_BYTES_MAX).enumerate() {
        value |= u32::from(byte & !CONTINUATION_BIT) << (7 * index);
        if byte & CONTINUATION_BIT == 0 {
            // A final byte of 0 adds nothing to the value, so a shorter encoding exists.
            return match byte {
                0 if index > 0 => Err(IntegerError::NotMinimal(value, index + 1)),
                _ => Ok((value, index + 1)),
            };
        }
    }
    match bytes.len() {
        0..INTEGER_BYTES_MAX => Err(IntegerError::Truncated),
        _ => Err(IntegerError::TooLong),
    }
}

/// Reads a variable byte integer in a packet's body.
#[inline]
pub(super) fn read_integer(reader: &mut Reader<'_>) -> Result<u32, Rule> {
    let (value, length) = decode_integer(reader.rest()).map_err(|error| match error {
        IntegerError::Truncated => Rule::Truncated,
        IntegerError::TooLong => Rule::IntegerTooLong,
        IntegerError::NotMinimal(..) => Rule::IntegerNotMinimal,
    })?;
    reader.bytes(length).map_err(|_| Rule::Truncated)?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_byte_integer_is_minimal_and_at_most_four_bytes() {
        assert_eq!(decode_integer(&[0x7F]), Ok((127, 1)));
        assert_eq!(decode_integer(&[0x80, 0x01]), Ok((128, 2)));
        assert_eq!(
            decode_integer(&[0xFF, 0xFF, 0xFF, 0x7F]),
            Ok((REMAINING_BYTES_MAX, 4))
        );
        assert_eq!(
            decode_integer(&[0x80, 0x00]),
            Err(IntegerError::NotMinimal(0, 2))
        );
        assert_eq!(decode_integer(&[0x80, 0x80]), Err(IntegerError::Truncated));
        assert_eq!(
            decode_integer(&[0x80, 0x80, 0x80, 0x80]),
            Err(IntegerError::TooLong)
        );
        assert_eq!(
            decode_integer(&[0x80, 0x80, 0x80, 0x80, 0x01]),
            Err(IntegerError::TooLong)
        );
    }

    #[test]
    fn packet_types_round_trip() {
        for number in 1..16 {
            let packet = PacketType::of(number << 4).unwrap();
            assert_eq!(packet as u8, number);
            assert_eq!(packet.first_byte() >> 4, number);
        }
        assert_eq!(PacketType::of(0x0F), None);
    }
}
