//! Protocol headers and frames (AMQP 1.0 §2.2, §2.3).
//!
//! ```text
//! frame := size:u32 data_offset:u8 type:u8 channel:u16 [extended header] body
//! ```

use menzil_amqp1_codec::{Items, Malformed, Value, code, read_composite, write_array, write_list};
use menzil_model::wire::Writer as _;

use crate::fault::{Fault, condition::FRAMING_ERROR};

pub(crate) const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
pub(crate) const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
pub(crate) const HEARTBEAT: [u8; 8] = [0, 0, 0, 8, DATA_OFFSET, AMQP_FRAME_TYPE, 0, 0];

/// The size of a frame header without an extension.
const HEADER_BYTES: u32 = 8;
/// The data offset counts words of this size.
const WORD_BYTES: u32 = 4;
/// The data offset of a frame without an extended header.
const DATA_OFFSET: u8 = 2;

/// The first bytes of a performative whose descriptor is a one-byte number.
const DESCRIBED: u8 = 0x00;
const SMALL_ULONG: u8 = 0x53;

/// The types of frames.
pub(crate) const AMQP_FRAME_TYPE: u8 = 0;
pub(crate) const SASL_FRAME_TYPE: u8 = 1;

/// The channel of the frames that belong to no session: SASL frames, `open` and `close`.
pub(crate) const CONNECTION_CHANNEL: u16 = 0;

/// The frame size that every peer accepts.
pub(crate) const FRAME_BYTES_MIN: u32 = 512;

/// Whether the input begins with a protocol header of AMQP 1.0.
pub fn is_protocol_header(input: &[u8]) -> bool {
    // The fifth byte selects the layer: 0 is AMQP, 2 is TLS and 3 is SASL.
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
    /// Whether the frame is a `disposition`, which may be handled before the caller has performed
    /// the [`crate::Action`]s of earlier frames.
    #[inline]
    pub fn is_disposition(&self) -> bool {
        match *self.body {
            [DESCRIBED, SMALL_ULONG, number, ..] => u16::from(number) == code::DISPOSITION,
            _ => false,
        }
    }

    /// Returns the descriptor and the fields of the frame's performative, and the payload after it.
    #[inline]
    pub(crate) fn read(&self) -> Result<(u16, Items<'a>, &'a [u8]), Malformed> {
        let (code, fields, payload) = read_composite(self.body)?;
        let code = code.ok_or(Malformed)?;
        // These two frames are sent for every message, so their fields are checked only as they are
        // read, without a separate pass.
        if !matches!(code, code::TRANSFER | code::DISPOSITION) {
            fields.check()?;
        }
        Ok((code, fields, payload))
    }
}

/// Splits the first frame from the rest of the input, or returns `None` if it is incomplete. The
/// size is checked as soon as the header has arrived.
#[inline]
pub fn split_frame(input: &[u8], bytes_max: u32) -> Result<Option<(Frame<'_>, &[u8])>, Fault> {
    let Some(&[s0, s1, s2, s3, data_offset, kind, channel_high, channel_low]) = input.first_chunk()
    else {
        return Ok(None);
    };
    let size = u32::from_be_bytes([s0, s1, s2, s3]);
    let body_start = u32::from(data_offset) * WORD_BYTES;
    if size > bytes_max || !(HEADER_BYTES..=size).contains(&body_start) {
        return Err(bad_header(size, bytes_max));
    }

    let Some((bytes, rest)) = input.split_at_checked(size as usize) else {
        return Ok(None);
    };
    let frame = Frame {
        kind,
        channel: u16::from_be_bytes([channel_high, channel_low]),
        body: bytes.get(body_start as usize..).unwrap_or_default(),
    };
    Ok(Some((frame, rest)))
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
    let [channel_high, channel_low] = channel.to_be_bytes();
    // The first four bytes are a placeholder for the size.
    out.put(&[0, 0, 0, 0, DATA_OFFSET, kind, channel_high, channel_low]);
    body(out);
    let size = u32::try_from(out.len() - start).unwrap_or(u32::MAX);
    if let Some(size_field) = out.get_mut(start..start + size_of::<u32>()) {
        size_field.copy_from_slice(&size.to_be_bytes());
    }
}

/// Appends the header of a frame whose body of `body_bytes` follows separately.
pub(crate) fn write_frame_header(out: &mut Vec<u8>, channel: u16, body_bytes: usize) {
    let [channel_high, channel_low] = channel.to_be_bytes();
    let size = usize::from(DATA_OFFSET) * size_of::<u32>() + body_bytes;
    out.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
    out.put(&[DATA_OFFSET, AMQP_FRAME_TYPE, channel_high, channel_low]);
}

/// Appends a frame without a payload.
pub(crate) fn write_performative(out: &mut Vec<u8>, channel: u16, code: u16, fields: &[Value<'_>]) {
    // The descriptors of all SASL frames are higher than those of the AMQP performatives.
    let kind = if code >= code::SASL_MECHANISMS {
        SASL_FRAME_TYPE
    } else {
        AMQP_FRAME_TYPE
    };
    write_frame(out, kind, channel, |out| write_list(out, code, fields));
}

/// Appends an array of symbols.
pub(crate) fn write_symbols(out: &mut Vec<u8>, symbols: &[&str]) {
    let is_symbol = true;
    write_array(out, is_symbol, symbols);
}

/// Returns the bytes that `write` appends to an empty buffer.
pub(crate) fn encode_to_vec(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}
