//! Finds the end of a message among its frames, without looking at its properties or body.

use menzil_model::wire::Reader;

use crate::frame::{self, BODY, FRAME_END, Frame, HEADER, HEARTBEAT, METHOD, Split, write_frame};
use crate::inbound::BODY_BYTES_CAP;
use crate::method::MethodId;
use crate::methods::Method;

pub(super) const PUBLISH: [u8; 4] = [0, 60, 0, 40];
pub(super) const DELIVER: [u8; 4] = [0, 60, 0, 60];

/// The frame that must come next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Expected {
    /// No message is incomplete.
    #[default]
    Method,
    Header,
    /// This many bytes of the body are missing.
    Body(u64),
}

impl Expected {
    /// Returns what must follow `frame`, or `None` if that frame is out of place.
    #[inline]
    pub(super) fn after(self, frame: Frame<'_>) -> Option<Self> {
        let missing = match (self, frame.kind, frame.payload) {
            // publish, return, deliver, get-ok
            (Self::Method, METHOD, [0, 60, 0, 40 | 50 | 60 | 71, ..]) => return Some(Self::Header),
            (Self::Method, METHOD | HEARTBEAT, _) => 0,
            // class, weight, body size
            (Self::Header, HEADER, [_, _, _, _, rest @ ..]) => {
                Some(u64::from_be_bytes(*rest.first_chunk()?)).filter(|n| *n <= BODY_BYTES_CAP)?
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

/// The channel of the frame at the start of `bytes`, if it is the method with those `id` bytes.
#[inline]
pub(super) fn channel_of(bytes: &[u8], id: [u8; 4]) -> Option<u16> {
    let &[kind, high, low, _, _, _, _, method @ ..] = bytes.first_chunk::<11>()?;
    (kind == METHOD && method == id).then_some(u16::from_be_bytes([high, low]))
}

/// The length of the message at the start of `bytes`, if it is whole and has the usual form: the
/// method with those four `id` bytes, a header and at most one body frame, all on that channel.
#[inline]
pub(super) fn usual_message_length(
    bytes: &[u8],
    channel: u16,
    id: [u8; 4],
    frame_bytes_max: u32,
) -> Option<usize> {
    let [high, low] = channel.to_be_bytes();
    let split = |kind: u8, bytes| {
        let (&[first, second, third, size @ ..], rest) = <[u8]>::split_first_chunk::<7>(bytes)?;
        let size = u32::from_be_bytes(size);
        let (payload, rest) = rest.split_at_checked(size as usize)?;
        let fits = size <= frame::payload_bytes_max(kind, frame_bytes_max);
        (fits && [first, second, third] == [kind, high, low])
            .then_some((payload, rest.strip_prefix(&[FRAME_END])?))
    };
    let (_, rest) = split(METHOD, bytes).filter(|(method, _)| method.starts_with(&id))?;
    let (header, mut rest) = split(HEADER, rest)?;
    // class, weight, body size
    let body_bytes = u64::from_be_bytes(*header.get(4..)?.first_chunk()?);
    if body_bytes > 0 {
        (_, rest) = split(BODY, rest).filter(|(body, _)| body.len() as u64 == body_bytes)?;
    }
    Some(bytes.len() - rest.len())
}

/// Decodes a method frame.
#[inline]
pub(super) fn method_of(frame: Frame<'_>) -> Option<Method<'_>> {
    let mut reader = Reader::new(frame.payload);
    let class = reader.u16().ok()?;
    let method = reader.u16().ok()?;
    let id = (frame.kind == METHOD).then_some(MethodId { class, method })?;
    Method::decode(id, reader.rest()).ok()
}

/// Decodes the first of some whole frames. Returns its channel, its method and the other frames.
#[inline]
pub(super) fn first_method(frames: &[u8]) -> Option<(u16, Method<'_>, &[u8])> {
    let Split::Whole(frame, length) = frame::split(frames, u32::MAX) else {
        return None;
    };
    Some((frame.channel, method_of(frame)?, frames.get(length..)?))
}

/// Appends a method frame.
pub(super) fn write_method(channel: u16, method: &Method<'_>, out: &mut Vec<u8>) {
    write_frame(out, METHOD, channel, |out| method.write(out));
}
