//! Splits the leader's output into messages, and forwards the whole ones to the client. A *message*
//! here is a heartbeat, or a method with its content. The leader never interleaves messages.
//!
//! The *relay* forwards a client's connection to the *leader*, the node that runs its virtual host.
//! It buffers an incomplete message, so that a leader's crash never leaves the client in the middle
//! of one.

use super::content::{
    DELIVER_PREFIX, ExpectedFrame, channel_if_method, decode_first_method, simple_message_length,
};
use super::{AmqpRelay, Disposition};
use crate::frame::{self, FRAME_HEADER_BYTES, Split};
use crate::methods::Method;

/// The received part of the leader's next message.
#[derive(Debug, Default)]
pub(super) struct OutputBuffer {
    bytes: Vec<u8>,
    scanner: Scanner,
    /// Whether the output was malformed. It is then forwarded as it comes.
    pub(super) is_malformed: bool,
}

/// The position in a message.
#[derive(Debug, Default)]
struct Scanner {
    /// The length of the complete frames that have been scanned.
    length: usize,
    expected: ExpectedFrame,
}

enum Scanned {
    /// The message has this length.
    Whole(usize),
    /// The message has at least this length.
    Incomplete(usize),
    Malformed,
}

impl Scanner {
    /// Continues to look for the end of the message at the start of `bytes`.
    #[inline]
    fn scan(&mut self, bytes: &[u8], frame_bytes_max: u32) -> Scanned {
        loop {
            let rest = bytes.get(self.length..).unwrap_or_default();
            let (frame, length) = match frame::split(rest, frame_bytes_max) {
                Split::Whole(frame, length) => (frame, length),
                Split::Incomplete(needed) => return Scanned::Incomplete(self.length + needed),
                Split::TooLarge { .. } | Split::BadEnd(..) => return Scanned::Malformed,
            };
            let Some(expected) = self.expected.next_after(frame) else {
                return Scanned::Malformed;
            };
            self.length += length;
            self.expected = expected;
            if expected == ExpectedFrame::Method {
                return Scanned::Whole(std::mem::take(&mut self.length));
            }
        }
    }
}

impl OutputBuffer {
    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
        }
    }

    fn move_to(&mut self, out: &mut Vec<u8>) {
        if out.is_empty() && self.bytes.len() > COPIED_BYTES_MAX {
            *out = std::mem::take(&mut self.bytes);
        } else {
            out.append(&mut self.bytes);
        }
    }
}

impl AmqpRelay {
    /// Tracks and forwards the complete messages in the leader's bytes, and buffers the rest.
    pub(super) fn forward_output(&mut self, mut rest: &[u8], out: &mut Vec<u8>) {
        let mut buffer = std::mem::take(&mut self.output);
        if !buffer.bytes.is_empty() {
            rest = self.complete_message(&mut buffer, rest, out);
        }
        if buffer.bytes.is_empty() && !buffer.is_malformed {
            rest = self.track_whole_messages(&mut buffer, rest, out);
        }
        buffer.bytes.extend_from_slice(rest);
        if buffer.is_malformed {
            self.disable_resumption("the leader sent an invalid frame");
            self.is_closed = true;
            buffer.move_to(out);
        }
        self.output = buffer;
    }

    /// Adds to the buffered message, and forwards it if it is complete. Returns the unused bytes.
    fn complete_message<'a>(
        &mut self,
        buffer: &mut OutputBuffer,
        mut rest: &'a [u8],
        out: &mut Vec<u8>,
    ) -> &'a [u8] {
        loop {
            match buffer.scanner.scan(&buffer.bytes, self.frame_bytes_max) {
                Scanned::Whole(_) => {
                    if self.on_message(&buffer.bytes) == Disposition::Forward {
                        buffer.move_to(out);
                    } else {
                        buffer.bytes.clear();
                    }
                }
                Scanned::Incomplete(needed) if !rest.is_empty() => {
                    let missing = needed.saturating_sub(buffer.bytes.len());
                    let (piece, remaining) = rest.split_at_checked(missing).unwrap_or((rest, &[]));
                    buffer.bytes.extend_from_slice(piece);
                    rest = remaining;
                    continue;
                }
                Scanned::Incomplete(_) => {}
                Scanned::Malformed => buffer.is_malformed = true,
            }
            return rest;
        }
    }

    /// Forwards the whole messages at the start of `bytes`. Returns the unused bytes.
    fn track_whole_messages<'a>(
        &mut self,
        buffer: &mut OutputBuffer,
        bytes: &'a [u8],
        out: &mut Vec<u8>,
    ) -> &'a [u8] {
        // `start..end` covers the messages that have been tracked but not forwarded yet.
        let mut start = 0;
        let mut end = 0;
        let mut forward =
            |start, end| out.extend_from_slice(bytes.get(start..end).unwrap_or_default());
        loop {
            end += self.track_deliveries(bytes.get(end..).unwrap_or_default());
            let rest = bytes.get(end..).unwrap_or_default();
            match buffer.scanner.scan(rest, self.frame_bytes_max) {
                Scanned::Whole(length) => {
                    if self.on_message(rest) == Disposition::Discard {
                        forward(start, end);
                        start = end + length;
                    }
                    end += length;
                    continue;
                }
                Scanned::Incomplete(_) => {}
                Scanned::Malformed => buffer.is_malformed = true,
            }
            forward(start, end);
            return rest;
        }
    }

    /// Tracks consecutive deliveries to one consumer, all of which are forwarded. Returns their
    /// length in bytes.
    #[inline]
    fn track_deliveries(&mut self, bytes: &[u8]) -> usize {
        let Some(channel_number) = channel_if_method(bytes, DELIVER_PREFIX) else {
            return 0;
        };
        let mut end = 0;
        let mut count = 0;
        let mut last_tags = None;
        let mut last_frames = bytes;
        while let Some(rest) = bytes.get(end..)
            && let Some(length) =
                simple_message_length(rest, channel_number, DELIVER_PREFIX, self.frame_bytes_max)
            && let Some((consumer_tag, delivery_tag)) = read_consumer_and_delivery_tags(rest)
        {
            let is_other_consumer = last_tags.is_some_and(|(previous, _)| previous != consumer_tag);
            if is_other_consumer {
                break;
            }
            end += length;
            count += 1;
            last_frames = rest;
            last_tags = Some((consumer_tag, delivery_tag));
        }

        if let Some((consumer_tag, delivery_tag)) = last_tags {
            // If the client has reused the channel number, output belongs to the oldest channel
            // with that number.
            self.channels.update_oldest(channel_number, |channel| {
                channel.on_deliveries(consumer_tag, delivery_tag, count, last_frames);
            });
        }
        end
    }

    /// Tracks the whole message at the start of `bytes`.
    #[inline]
    fn on_message(&mut self, bytes: &[u8]) -> Disposition {
        let Some((channel_number, method, _content)) = decode_first_method(bytes) else {
            return Disposition::Forward;
        };
        match (channel_number, &method) {
            (0, Method::ConnectionOpenOk(_)) => self.is_handshake_complete = true,
            (0, Method::ConnectionClose(_) | Method::ConnectionCloseOk(_)) => {
                self.is_closed = true;
                self.disable_resumption("the connection is closed");
            }
            (0, Method::ConnectionBlocked(_)) => return self.notifier.set_leader_blocking(true),
            (0, Method::ConnectionUnblocked(_)) => return self.notifier.set_leader_blocking(false),
            (0, Method::ConnectionUpdateSecretOk(_)) => {
                if let Some((_, frame)) = self.secret_updates.pop_front() {
                    self.secret_update_bytes -= frame.as_bytes().len();
                }
            }
            _ => self
                .channels
                .update_oldest(channel_number, |channel| channel.on_output(&method, bytes)),
        }
        Disposition::Forward
    }
}

/// The consumer tag and the delivery tag of the `basic.deliver` frame at the start of `bytes`.
#[inline]
fn read_consumer_and_delivery_tags(bytes: &[u8]) -> Option<(&[u8], u64)> {
    let (length, rest) = bytes
        .get(FRAME_HEADER_BYTES + DELIVER_PREFIX.len()..)?
        .split_first()?;
    let (consumer_tag, rest) = rest.split_at_checked(usize::from(*length))?;
    Some((consumer_tag, u64::from_be_bytes(*rest.first_chunk()?)))
}

/// A larger message is moved into an empty output buffer instead of copied.
const COPIED_BYTES_MAX: usize = 64 << 10;
