//! Finds the end of a message among its frames, without looking at its properties or body.

use menzil_model::wire::Reader;

use crate::frame::{self, BODY, Frame, HEADER, HEARTBEAT, METHOD, Split, write_frame};
use crate::inbound::BODY_BYTES_CAP;
use crate::method::MethodId;
use crate::methods::Method;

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

/// Decodes a method frame.
#[inline]
pub(super) fn method_of(frame: Frame<'_>) -> Option<Method<'_>> {
    let mut reader = Reader::new(frame.payload);
    let (class, method) = (reader.u16().ok()?, reader.u16().ok()?);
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
