//! Splits the client's input into frames, and decides which of them the leader gets.
//!
//! The *relay* forwards a client's connection to the *leader*, the node that runs its virtual host.
//! It tracks the frames, so that the connection can be *resumed* on another leader. Once that is
//! impossible, it forwards input without parsing it.
//!
//! During the handshake, every byte is forwarded at once. After that, only whole frames are
//! forwarded, so that the relay can discard or insert a frame.

use menzil_core::resume::RelayOutput;

use super::channel::{Channel, CloseInitiator};
use super::content::{PUBLISH_PREFIX, channel_if_method, decode_method};
use super::requests::INVALID_INPUT;
use super::{AmqpRelay, Disposition};
use crate::frame::{self, FRAME_HEADER_BYTES, Frame, HEARTBEAT, METHOD, Split};
use crate::handshake::{Capabilities, PROTOCOL_HEADER};
use crate::methods::Method;
use crate::sasl::Secret;

/// The first payload bytes of `channel.open`: its class and method numbers.
const CHANNEL_OPEN_PREFIX: [u8; 4] = [0, 20, 0, 10];

/// The received part of the client's next frame.
#[derive(Debug, Default)]
pub(super) struct InputBuffer {
    bytes: Vec<u8>,
    /// The number of those bytes that were already forwarded to the leader.
    forwarded_bytes: usize,
    /// The bytes of the protocol header that are still to come.
    header_bytes_missing: usize,
}

impl InputBuffer {
    pub(super) fn before_handshake() -> Self {
        Self {
            header_bytes_missing: PROTOCOL_HEADER.len(),
            ..Self::default()
        }
    }

    /// Whether the bytes forwarded to the leader end at a frame boundary.
    pub(super) fn has_forwarded_whole_frames(&self) -> bool {
        self.forwarded_bytes == 0
    }

    /// Records that the next leader has received none of the incomplete frame.
    pub(super) fn reset_for_new_leader(&mut self) {
        self.forwarded_bytes = 0;
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
        }
    }

    /// Returns the buffered bytes that the leader has not received.
    fn unforwarded(&self) -> &[u8] {
        self.bytes.get(self.forwarded_bytes..).unwrap_or_default()
    }

    fn clear(&mut self) {
        let is_on_channel_zero = matches!(*self.bytes, [_frame_type, 0, 0, ..]);
        if is_on_channel_zero {
            // A frame on channel 0 may hold a password.
            self.bytes.fill(0);
        }
        self.bytes.clear();
        self.forwarded_bytes = 0;
    }
}

impl AmqpRelay {
    /// Tracks the frames in the client's bytes, forwards them, and buffers an incomplete last
    /// frame.
    pub(super) fn forward_input(&mut self, bytes: &[u8], out: &mut RelayOutput) {
        if !self.is_handshake_complete {
            out.to_leader.extend_from_slice(bytes);
        }
        let header_bytes = self.input.header_bytes_missing.min(bytes.len());
        self.input.header_bytes_missing -= header_bytes;
        let mut rest = bytes.get(header_bytes..).unwrap_or_default();

        // Each step can disable resumption, so that is checked again before the next.
        if self.is_resumable() && !self.input.bytes.is_empty() {
            rest = self.complete_frame(rest, out);
        }
        if self.is_resumable() && self.input.bytes.is_empty() {
            rest = self.track_whole_frames(rest, out);
        }

        if self.is_resumable() {
            self.input.bytes.extend_from_slice(rest);
            if !self.is_handshake_complete {
                self.input.forwarded_bytes = self.input.bytes.len();
            }
        } else if self.is_handshake_complete {
            out.to_leader.extend_from_slice(self.input.unforwarded());
            self.input.clear();
            out.to_leader.extend_from_slice(rest);
        } else {
            // During the handshake, the bytes were already forwarded above.
            self.input.clear();
        }
    }

    /// Adds to the buffered frame, and tracks it if it is complete. Returns the unused bytes.
    fn complete_frame<'a>(&mut self, mut rest: &'a [u8], out: &mut RelayOutput) -> &'a [u8] {
        let mut input = std::mem::take(&mut self.input);
        loop {
            match frame::split(&input.bytes, self.frame_bytes_max) {
                Split::Whole(frame, _) => {
                    let disposition = self.on_frame(frame, &input.bytes, &mut out.to_client);
                    if disposition != Disposition::Discard && self.is_handshake_complete {
                        if let Disposition::ForwardWithTag(tag) = disposition {
                            set_delivery_tag(&mut input.bytes, tag);
                        }
                        out.to_leader.extend_from_slice(input.unforwarded());
                    }
                    input.clear();
                }
                Split::Incomplete(needed) if !rest.is_empty() => {
                    let missing = needed.saturating_sub(input.bytes.len());
                    let (piece, remaining) = rest.split_at_checked(missing).unwrap_or((rest, &[]));
                    input.bytes.extend_from_slice(piece);
                    rest = remaining;
                    continue;
                }
                Split::Incomplete(_) => {}
                Split::TooLarge { .. } | Split::BadEnd(..) => {
                    self.disable_resumption(INVALID_INPUT);
                }
            }
            self.input = input;
            return rest;
        }
    }

    /// Tracks the whole frames at the start of `bytes`, and forwards them in as few copies as
    /// possible. Returns the unused bytes.
    fn track_whole_frames<'a>(&mut self, bytes: &'a [u8], out: &mut RelayOutput) -> &'a [u8] {
        // `start..end` covers the frames that have been tracked but not forwarded yet.
        let mut start = 0;
        let mut end = 0;
        let is_handshake_complete = self.is_handshake_complete;
        let RelayOutput {
            to_client,
            to_leader,
        } = out;
        let mut forward = |frames: &[u8]| {
            if is_handshake_complete {
                to_leader.extend_from_slice(frames);
            }
        };
        loop {
            end += self.track_publishes(bytes.get(end..).unwrap_or_default());
            let rest = bytes.get(end..).unwrap_or_default();
            match frame::split(rest, self.frame_bytes_max) {
                Split::Whole(frame, length) => {
                    let frame_bytes = rest.get(..length).unwrap_or_default();
                    let disposition = self.on_frame(frame, frame_bytes, to_client);
                    if disposition != Disposition::Forward {
                        forward(bytes.get(start..end).unwrap_or_default());
                        start = end + length;
                    }
                    if let Disposition::ForwardWithTag(tag) = disposition {
                        let mut changed = frame_bytes.to_vec();
                        set_delivery_tag(&mut changed, tag);
                        forward(&changed);
                    }
                    end += length;
                    continue;
                }
                Split::Incomplete(_) => {}
                Split::TooLarge { .. } | Split::BadEnd(..) => {
                    self.disable_resumption(INVALID_INPUT);
                }
            }
            forward(bytes.get(start..end).unwrap_or_default());
            return rest;
        }
    }

    /// Tracks consecutive publishes on one channel, all of which are forwarded. Returns their
    /// length in bytes.
    #[inline]
    fn track_publishes(&mut self, bytes: &[u8]) -> usize {
        let Some(number) = channel_if_method(bytes, PUBLISH_PREFIX) else {
            return 0;
        };
        if self.has_client_closed {
            return 0;
        }
        let length = self
            .channels
            .update_newest(number, |channel| {
                channel.on_publishes(bytes, self.frame_bytes_max, &mut self.input_position)
            })
            .unwrap_or(0);
        self.has_published |= length > 0;
        length
    }

    /// Tracks one frame, whose encoding is `bytes`.
    #[inline]
    fn on_frame(&mut self, frame: Frame<'_>, bytes: &[u8], to_client: &mut Vec<u8>) -> Disposition {
        if self.has_client_closed {
            return Disposition::Forward;
        }
        self.input_position += 1;
        let position = self.input_position;
        match (frame.channel, frame.kind, frame.payload) {
            (0, ..) => self.on_connection_frame(frame, bytes),
            (number, METHOD, payload) if payload.starts_with(&CHANNEL_OPEN_PREFIX) => {
                self.open_channel(number);
            }
            (_, HEARTBEAT, _) => self.disable_resumption(INVALID_INPUT),
            (number, kind, _) => {
                // Only a publish has frames other than methods.
                self.has_published |= kind != METHOD;
                let exceeds_memory_limit =
                    self.channels.memory_usage().incomplete_bytes > self.incomplete_bytes_max;
                let track = |channel: &mut Channel| {
                    if exceeds_memory_limit {
                        channel.publishes.discard_incomplete();
                    }
                    channel.on_input(frame, bytes, position, to_client)
                };
                // The leader ignores or refuses a frame on a channel that is not open.
                return self
                    .channels
                    .update_newest(number, track)
                    .unwrap_or(Disposition::Forward);
            }
        }
        Disposition::Forward
    }

    /// Tracks a `channel.open`. Reusing a number is valid only after its earlier channel was
    /// closed.
    fn open_channel(&mut self, number: u16) {
        let can_reopen = self.channels.update_newest(number, |earlier| {
            // A client whose own close crossed with the relay's may not send a close-ok.
            if earlier.closed_by == Some(CloseInitiator::Relay) {
                earlier.awaits_close_ok = false;
            }
            !earlier.awaits_close_ok && earlier.is_closing()
        });
        if can_reopen == Some(false) {
            return self.disable_resumption(INVALID_INPUT);
        }
        if self.is_resumable() {
            self.channels_opened += 1;
            self.channels.add(Channel::new(
                number,
                self.channels_opened,
                self.input_position,
            ));
        }
    }

    fn on_connection_frame(&mut self, frame: Frame<'_>, bytes: &[u8]) {
        match decode_method(frame) {
            None if frame.kind == HEARTBEAT => {}
            Some(Method::ConnectionStartOk(start)) if !self.is_handshake_complete => {
                let capabilities = Capabilities::from_client_properties(start.client_properties);
                self.notifier.blocked_notify = capabilities.blocked_notify;
            }
            Some(Method::ConnectionTuneOk(tune)) if !self.is_handshake_complete => {
                let frame_bytes_max = tune.frame_max.min(self.frame_bytes_max);
                self.tune(frame_bytes_max, tune.heartbeat.into());
            }
            Some(Method::ConnectionOpen(_)) if !self.is_handshake_complete => {}
            Some(Method::ConnectionUpdateSecret(_)) if self.is_resumable() => {
                self.secret_update_bytes += bytes.len();
                self.secret_updates
                    .push_back((self.input_position, Secret::new(bytes)));
            }
            Some(Method::ConnectionClose(_)) => self.has_client_closed = true,
            Some(_) | None => self.disable_resumption(INVALID_INPUT),
        }
    }
}

/// Replaces the delivery tag in the frame of a settlement. It follows the class and method numbers.
fn set_delivery_tag(frame: &mut [u8], tag: u64) {
    let arguments = frame.get_mut(FRAME_HEADER_BYTES + 2 * size_of::<u16>()..);
    if let Some(field) = arguments.and_then(<[u8]>::first_chunk_mut) {
        *field = tag.to_be_bytes();
    }
}
