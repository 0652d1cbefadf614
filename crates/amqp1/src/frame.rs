//! Protocol headers and frames (AMQP 1.0 §2.2, §2.3).

use menzil_amqp1_codec::{Items, Malformed, Value, code, read_composite, write_list};
use menzil_model::wire::Writer as _;

use crate::fault::{Fault, condition::FRAMING_ERROR};

pub(crate) const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
pub(crate) const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
pub(crate) const HEARTBEAT: [u8; 8] = [0, 0, 0, 8, 2, 0, 0, 0];

/// The types of frames.
pub(crate) const AMQP: u8 = 0;
pub(crate) const SASL: u8 = 1;

/// The frame size that every peer accepts.
pub(crate) const FRAME_BYTES_LEAST: u32 = 512;

/// Whether the input begins with a protocol header of AMQP 1.0.
pub fn is_protocol_header(input: &[u8]) -> bool {
    matches!(input, [b'A', b'M', b'Q', b'P', 0 | 2 | 3, 1, 0, 0, ..])
}

/// One frame of the input.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) channel: u16,
    /// Empty for a heartbeat.
    pub(crate) body: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Whether it may be received while the actions of earlier frames still wait.
    #[inline]
    pub fn is_disposition(&self) -> bool {
        matches!(self.body, [0, 0x53, number, ..] if u16::from(*number) == code::DISPOSITION)
    }

    /// The descriptor and the fields of its performative, and its payload.
    #[inline]
    pub(crate) fn read(&self) -> Result<(u16, Items<'a>, &'a [u8]), Malformed> {
        let (code, fields, payload) = read_composite(self.body)?;
        let code = code.ok_or(Malformed)?;
        if !matches!(code, code::TRANSFER | code::DISPOSITION) {
            fields.check()?;
        }
        Ok((code, fields, payload))
    }
}

/// The first frame and the input behind it; `None` if it is incomplete. Its size is checked as soon
/// as its header is there.
#[inline]
pub fn split_frame(input: &[u8], bytes_max: u32) -> Result<Option<(Frame<'_>, &[u8])>, Fault> {
    let Some(&[a, b, c, d, offset, kind, high, low]) = input.first_chunk() else {
        return Ok(None);
    };
    let size = u32::from_be_bytes([a, b, c, d]);
    let offset = u32::from(offset) * 4;
    if size > bytes_max || !(8..=size).contains(&offset) {
        return Err(bad_header(size, bytes_max));
    }
    Ok(input.split_at_checked(size as usize).map(|(frame, rest)| {
        let body = frame.get(offset as usize..).unwrap_or_default();
        (
            Frame {
                kind,
                channel: u16::from_be_bytes([high, low]),
                body,
            },
            rest,
        )
    }))
}

#[cold]
fn bad_header(size: u32, bytes_max: u32) -> Fault {
    if size > bytes_max {
        Fault::new(
            FRAMING_ERROR,
            format!("a frame of {size} bytes exceeds the maximum frame size of {bytes_max}"),
        )
    } else {
        Fault::new(
            FRAMING_ERROR,
            "the data offset of a frame is outside the frame",
        )
    }
}

/// Appends a frame whose body is what `body` appends.
#[inline]
pub(crate) fn write_frame(
    out: &mut Vec<u8>,
    kind: u8,
    channel: u16,
    body: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    let [high, low] = channel.to_be_bytes();
    out.put(&[0, 0, 0, 0, 2, kind, high, low]);
    body(out);
    let size = u32::try_from(out.len() - start).unwrap_or(u32::MAX);
    if let Some(place) = out.get_mut(start..start + 4) {
        place.copy_from_slice(&size.to_be_bytes());
    }
}

/// Appends a frame without a payload.
pub(crate) fn write_performative(out: &mut Vec<u8>, channel: u16, code: u16, fields: &[Value<'_>]) {
    let kind = if code >= code::SASL_MECHANISMS {
        SASL
    } else {
        AMQP
    };
    write_frame(out, kind, channel, |out| write_list(out, code, fields));
}

/// What `write` appends to an empty buffer.
pub(crate) fn encoded(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}
