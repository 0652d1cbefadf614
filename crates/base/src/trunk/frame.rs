//! The frames of a *trunk*, which is a connection between two nodes that carries many byte streams,
//! called *substreams*.
//!
//! ```text
//! kind: u8 | substream or ping number: u64 | value: u32 | payload       (big-endian)
//! ```
//! In a `Data` or `Control` frame, the value is the length of the payload. In a `Credit` frame, it
//! is the number of bytes that were read. In other frames, it is 0.
//!
//! Frames have no version field. The version is part of the service name that a node requests when
//! it connects.

use std::io;

use menzil_model::wire::{Reader, Writer as _};

use super::window::CONTROL_BYTES_MAX;

const HEADER_BYTES: usize = 13;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The sender opens a substream.
    Open = 1,
    Data,
    /// A message that belongs to a substream, but is read separately from its data.
    Control,
    /// The sender of this frame has read `value` more bytes, so its peer may send more.
    Credit,
    /// The sender has written everything. It still reads.
    Close,
    /// The sender neither writes nor reads any more.
    Reset,
    Ping,
    Pong,
}

const KINDS: [Kind; 8] = [
    Kind::Open,
    Kind::Data,
    Kind::Control,
    Kind::Credit,
    Kind::Close,
    Kind::Reset,
    Kind::Ping,
    Kind::Pong,
];

/// A whole frame, or for `Data` a part of one.
pub(super) struct Frame<'a> {
    pub(super) kind: Kind,
    pub(super) id: u64,
    pub(super) value: usize,
    /// The part of a `Data` frame's payload that has just arrived.
    pub(super) data: &'a [u8],
    /// The complete payload of a `Control` frame.
    pub(super) control: Vec<u8>,
}

/// An incremental frame decoder. Its input may be split at any byte.
#[derive(Default)]
pub(super) struct Decoder {
    header: Vec<u8>,
    /// The bytes of the current payload that have arrived.
    payload_bytes: usize,
    control: Vec<u8>,
}

impl Decoder {
    /// Decodes the next frame and advances `input` past it. Returns `None` if more input is needed.
    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> io::Result<Option<Frame<'a>>> {
        let missing = HEADER_BYTES - self.header.len();
        self.header.extend_from_slice(take_prefix(input, missing));
        if self.header.len() < HEADER_BYTES {
            return Ok(None);
        }

        // The header stays buffered until its payload is complete, and is decoded again for each
        // part.
        let mut frame = decode_header(&self.header).ok_or_else(|| malformed("an invalid frame"))?;
        if matches!(frame.kind, Kind::Data | Kind::Control) {
            frame.data = take_prefix(input, frame.value - self.payload_bytes);
            self.payload_bytes += frame.data.len();
            if frame.kind == Kind::Control {
                // Data is passed on as it arrives, but a control message only when it is complete.
                self.control.extend_from_slice(frame.data);
                frame.data = &[];
            }
            if self.payload_bytes < frame.value {
                return Ok((!frame.data.is_empty()).then_some(frame));
            }
        }

        self.header.clear();
        self.payload_bytes = 0;
        frame.control = std::mem::take(&mut self.control);
        Ok(Some(frame))
    }
}

fn decode_header(header: &[u8]) -> Option<Frame<'static>> {
    let mut reader = Reader::new(header);
    // Kinds are numbered from 1.
    let kind_index = reader.u8().ok()?.checked_sub(1)?;
    let kind = *KINDS.get(usize::from(kind_index))?;
    let id = reader.u64().ok()?;
    let value = reader.u32().ok()? as usize;
    if kind == Kind::Control && value > CONTROL_BYTES_MAX {
        return None;
    }
    Some(Frame {
        kind,
        id,
        value,
        data: &[],
        control: Vec::new(),
    })
}

fn take_prefix<'a>(input: &mut &'a [u8], bytes_max: usize) -> &'a [u8] {
    let (first, rest) = input.split_at(bytes_max.min(input.len()));
    *input = rest;
    first
}

pub(super) fn malformed(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the other node sent {what}"),
    )
}

/// The frames that wait for the socket. Positions count the bytes since the trunk was opened.
#[derive(Default)]
pub(super) struct Output {
    queue: Vec<u8>,
    /// The position of the end of the queued output.
    end_position: u64,
    /// The position up to which the socket has taken the output.
    pub(super) sent_position: u64,
}

impl Output {
    /// Appends a header, after which the caller appends the payload. `value` saturates at
    /// `u32::MAX`.
    pub(super) fn put_header(&mut self, kind: Kind, id: u64, value: usize) {
        self.queue.put_u8(kind as u8);
        self.queue.put_u64(id);
        self.queue.put_u32(u32::try_from(value).unwrap_or(u32::MAX));
        self.end_position += HEADER_BYTES as u64;
    }

    pub(super) fn put_payload(&mut self, bytes: &[u8]) {
        self.queue.extend_from_slice(bytes);
        self.end_position += bytes.len() as u64;
    }

    /// The position of the end of the output.
    pub(super) fn end_position(&self) -> u64 {
        self.end_position
    }

    /// Returns the number of queued bytes that have not been taken for writing by [`Self::swap`].
    pub(super) fn pending_bytes(&self) -> usize {
        self.queue.len()
    }

    /// Moves the queued bytes into `empty`, whose allocation becomes the new queue.
    pub(super) fn swap(&mut self, empty: &mut Vec<u8>) {
        std::mem::swap(&mut self.queue, empty);
    }
}
