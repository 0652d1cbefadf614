//! Finds the end of a message among its frames, and reads the few fields that the relay needs.

use menzil_model::Properties;
use menzil_model::wire::Reader;

use crate::frame::{
    self, BODY, FRAME_END, FRAME_HEADER_BYTES, Frame, HEADER, HEARTBEAT, METHOD, Split, write_frame,
};
use crate::inbound::BODY_BYTES_CAP;
use crate::method::MethodId;
use crate::methods::Method;

/// The low bytes of the class number of `basic`, and of the numbers of its methods with content.
const BASIC: u8 = 60;
const PUBLISH_ID: u8 = 40;
const RETURN_ID: u8 = 50;
const DELIVER_ID: u8 = 60;
const GET_OK_ID: u8 = 71;

/// The first payload bytes of `basic.publish` and `basic.deliver`.
pub(super) const PUBLISH_PREFIX: [u8; 4] = [0, BASIC, 0, PUBLISH_ID];
pub(super) const DELIVER_PREFIX: [u8; 4] = [0, BASIC, 0, DELIVER_ID];

/// The length of a method frame up to its arguments.
const METHOD_START_BYTES: usize = FRAME_HEADER_BYTES + PUBLISH_PREFIX.len();

/// The offset of the body size in a content header, after the class and the weight.
const BODY_SIZE_OFFSET: usize = 4;

/// The frame that must come next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ExpectedFrame {
    /// No message is incomplete.
    #[default]
    Method,
    Header,
    /// This many bytes of the body are missing.
    Body(u64),
}

impl ExpectedFrame {
    /// Returns what must follow `frame`, or `None` if that frame is out of place.
    #[inline]
    pub(super) fn next_after(self, frame: Frame<'_>) -> Option<Self> {
        let missing = match (self, frame.kind, frame.payload) {
            (Self::Method, METHOD, method) if has_content(method) => return Some(Self::Header),
            (Self::Method, METHOD | HEARTBEAT, _) => 0,
            (Self::Header, HEADER, header) => {
                body_size(header).filter(|size| *size <= BODY_BYTES_CAP)?
            }
            (Self::Body(missing), BODY, body) => missing.checked_sub(body.len() as u64)?,
            _ => return None,
        };
        Some(match missing {
            0 => Self::Method,
            _ => Self::Body(missing),
        })
    }
}

/// The channel of the frame at the start of `bytes`, if it is a method whose payload starts with
/// `prefix`.
#[inline]
pub(super) fn channel_if_method(bytes: &[u8], prefix: [u8; 4]) -> Option<u16> {
    // A method frame begins with its type, channel, size and method identifier.
    let &[kind, high, low, _, _, _, _, method @ ..] = bytes.first_chunk::<METHOD_START_BYTES>()?;
    (kind == METHOD && method == prefix).then_some(u16::from_be_bytes([high, low]))
}

/// Returns the length of the message at the start of `bytes`, if it is complete and *simple*. A
/// simple message consists of the method identified by `prefix`, a content header and at most one
/// body frame, all on `channel`.
#[inline]
pub(super) fn simple_message_length(
    bytes: &[u8],
    channel: u16,
    prefix: [u8; 4],
    frame_bytes_max: u32,
) -> Option<usize> {
    let (method, rest) = split_payload(bytes, METHOD, channel, frame_bytes_max)?;
    if !method.starts_with(&prefix) {
        return None;
    }
    let (header, rest) = split_payload(rest, HEADER, channel, frame_bytes_max)?;
    let body_bytes = body_size(header)?;
    if body_bytes == 0 {
        return Some(bytes.len() - rest.len());
    }
    let (body, rest) = split_payload(rest, BODY, channel, frame_bytes_max)?;
    (body.len() as u64 == body_bytes).then_some(bytes.len() - rest.len())
}

/// Returns the payload of the first frame and the bytes after that frame, if it is complete and has
/// this type and channel.
#[inline]
fn split_payload(
    bytes: &[u8],
    kind: u8,
    channel: u16,
    frame_bytes_max: u32,
) -> Option<(&[u8], &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>()?;
    let [found_kind, high, low, size @ ..] = *header;
    let size = u32::from_be_bytes(size);
    let (payload, rest) = rest.split_at_checked(size as usize)?;
    let is_too_large = size > frame::payload_bytes_max(kind, frame_bytes_max);
    let is_expected = found_kind == kind && [high, low] == channel.to_be_bytes();
    if is_too_large || !is_expected {
        return None;
    }
    Some((payload, rest.strip_prefix(&[FRAME_END])?))
}

/// Whether a content header follows the method frame with this payload.
#[inline]
fn has_content(method: &[u8]) -> bool {
    let [0, BASIC, 0, id, ..] = *method else {
        return false;
    };
    matches!(id, PUBLISH_ID | RETURN_ID | DELIVER_ID | GET_OK_ID)
}

#[inline]
fn body_size(header: &[u8]) -> Option<u64> {
    let bytes = header.get(BODY_SIZE_OFFSET..)?.first_chunk()?;
    Some(u64::from_be_bytes(*bytes))
}

/// Returns the offset after the `x-stream-offset` of the delivery at the start of `frames`.
#[inline(never)]
pub(super) fn next_stream_offset(frames: &[u8]) -> Option<u64> {
    let (channel, _, content) = decode_first_method(frames)?;
    let (header, _) = split_payload(content, HEADER, channel, u32::MAX)?;
    let properties = Properties::parse(header.get(BODY_SIZE_OFFSET + size_of::<u64>()..)?).ok()?;
    let (_, offset) = properties
        .header_fields()
        .find(|(name, _)| *name == b"x-stream-offset")?;
    u64::try_from(offset.as_integer()? + 1).ok()
}

/// Decodes a method frame.
#[inline]
pub(super) fn decode_method(frame: Frame<'_>) -> Option<Method<'_>> {
    if frame.kind != METHOD {
        return None;
    }
    let mut reader = Reader::new(frame.payload);
    let class = reader.u16().ok()?;
    let method = reader.u16().ok()?;
    Method::decode(MethodId { class, method }, reader.rest()).ok()
}

/// Decodes the method frame at the start of `frames`. Returns its channel, its method and the
/// remaining frames.
#[inline]
pub(super) fn decode_first_method(frames: &[u8]) -> Option<(u16, Method<'_>, &[u8])> {
    let Split::Whole(frame, length) = frame::split(frames, u32::MAX) else {
        return None;
    };
    Some((frame.channel, decode_method(frame)?, frames.get(length..)?))
}

/// Appends a method frame.
pub(super) fn write_method(channel: u16, method: &Method<'_>, out: &mut Vec<u8>) {
    write_frame(out, METHOD, channel, |out| method.write(out));
}
