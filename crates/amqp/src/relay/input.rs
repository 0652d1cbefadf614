//! Splits the client's input into frames, and decides which of them the leader gets.
//!
//! Until the connection is open, every byte is passed on at once. After that only whole frames are,
//! so that a frame can be dropped or added.
//!
//! This is the input side of the *relay*, which forwards a connection to the leader of its virtual
//! host. To *follow* a frame is to update the relay's state from it, so that the connection can be
//! *resumed* on another leader. Once that is impossible, input is forwarded without parsing.

use menzil_core::resume::RelayOutput;

use super::AmqpRelay;
use super::channel::{Channel, CloseInitiator};
use super::content::{PUBLISH_PREFIX, channel_if_method, decode_method};
use super::requests::INVALID_INPUT;
use crate::frame::{self, Frame, HEARTBEAT, METHOD, Split};
use crate::handshake::{Capabilities, PROTOCOL_HEADER};
use crate::methods::Method;
use crate::sasl::Secret;

/// The first payload bytes of `channel.open`: its class and method numbers.
const CHANNEL_OPEN: [u8; 4] = [0, 20, 0, 10];

/// The received part of the client's next frame.
#[derive(Debug, Default)]
pub(super) struct InputBuffer {
    bytes: Vec<u8>,
    /// The number of those bytes that were already forwarded to the leader.
    passed: usize,
    /// The bytes of the protocol header that are still to come.
    header_missing: usize,
}

impl InputBuffer {
    pub(super) fn before_handshake() -> Self {
        Self {
            header_missing: PROTOCOL_HEADER.len(),
            ..Self::default()
        }
    }

    /// Whether the bytes forwarded to the leader end at a frame boundary.
    pub(super) fn has_passed_whole_frames(&self) -> bool {
        self.passed == 0
    }

    /// Records that the next leader has received none of the incomplete frame.
    pub(super) fn reset_for_new_leader(&mut self) {
        self.passed = 0;
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
        }
    }

    /// Empties the buffer. The bytes that were not forwarded yet are appended to `to_leader`, if
    /// that is given.
    fn finish(&mut self, to_leader: Option<&mut Vec<u8>>) {
        if let Some(out) = to_leader {
            out.extend_from_slice(self.bytes.get(self.passed..).unwrap_or_default());
        }
        if let [_, 0, 0, ..] = *self.bytes {
            // A frame on channel 0 may hold a password.
            self.bytes.fill(0);
        }
        self.bytes.clear();
        self.passed = 0;
    }
}

impl AmqpRelay {
    /// Tracks the frames in the client's bytes, forwards them, and buffers an incomplete last
    /// frame.
    pub(super) fn forward_input(&mut self, bytes: &[u8], out: &mut RelayOutput) {
        if !self.is_open {
            out.to_leader.extend_from_slice(bytes);
        }
        let skipped = self.input.header_missing.min(bytes.len());
        self.input.header_missing -= skipped;
        let mut rest = bytes.get(skipped..).unwrap_or_default();
        // Each step can disable resumption, so the reason is checked again before the next.
        if self.unresumable_reason.is_none() && !self.input.bytes.is_empty() {
            rest = self.complete_frame(rest, out);
        }
        if self.unresumable_reason.is_none() && self.input.bytes.is_empty() {
            rest = self.follow_whole_frames(rest, out);
        }

        if self.unresumable_reason.is_none() {
            self.input.bytes.extend_from_slice(rest);
            if !self.is_open {
                self.input.passed = self.input.bytes.len();
            }
        } else if self.is_open {
            self.input.finish(Some(&mut out.to_leader));
            out.to_leader.extend_from_slice(rest);
        } else {
            // During the handshake, the bytes were already forwarded above.
            self.input.finish(None);
        }
    }

    /// Adds to the buffered frame, and follows it if it is complete. Returns the other bytes.
    fn complete_frame<'a>(&mut self, mut rest: &'a [u8], out: &mut RelayOutput) -> &'a [u8] {
        let mut input = std::mem::take(&mut self.input);
        loop {
            match frame::split(&input.bytes, self.frame_bytes_max) {
                Split::Whole(frame, _) => {
                    let should_forward = self.on_frame(frame, &input.bytes, &mut out.to_client);
                    input.finish((should_forward && self.is_open).then_some(&mut out.to_leader));
                }
                Split::Incomplete(needed) if !rest.is_empty() => {
                    let missing = needed.saturating_sub(input.bytes.len());
                    let (taken, left) = rest.split_at_checked(missing).unwrap_or((rest, &[]));
                    input.bytes.extend_from_slice(taken);
                    rest = left;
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

    /// Follows the whole frames at the start of `bytes`, and passes them on in as few copies as
    /// possible. Returns the other bytes.
    fn follow_whole_frames<'a>(&mut self, bytes: &'a [u8], out: &mut RelayOutput) -> &'a [u8] {
        // `start..end` covers the frames that have been followed but not forwarded yet.
        let mut start = 0;
        let mut end = 0;
        let is_open = self.is_open;
        let RelayOutput {
            to_client,
            to_leader,
        } = out;
        let mut forward = |start, end| {
            if is_open {
                to_leader.extend_from_slice(bytes.get(start..end).unwrap_or_default());
            }
        };
        loop {
            end += self.follow_publishes(bytes.get(end..).unwrap_or_default());
            let rest = bytes.get(end..).unwrap_or_default();
            match frame::split(rest, self.frame_bytes_max) {
                Split::Whole(frame, length) => {
                    let whole = rest.get(..length).unwrap_or_default();
                    if !self.on_frame(frame, whole, to_client) {
                        forward(start, end);
                        start = end + length;
                    }
                    end += length;
                    continue;
                }
                Split::Incomplete(_) => {}
                Split::TooLarge { .. } | Split::BadEnd(..) => {
                    self.disable_resumption(INVALID_INPUT);
                }
            }
            forward(start, end);
            return rest;
        }
    }

    /// Follows consecutive publishes on one channel, all of which are forwarded. Returns their
    /// length in bytes.
    #[inline]
    fn follow_publishes(&mut self, bytes: &[u8]) -> usize {
        let Some(number) = channel_if_method(bytes, PUBLISH_PREFIX) else {
            return 0;
        };
        if self.has_client_closed {
            return 0;
        }
        let length = self
            .channels
            .update_newest(number, |channel| {
                channel.on_publishes(bytes, self.frame_bytes_max, &mut self.order)
            })
            .unwrap_or(0);
        self.has_published |= length > 0;
        length
    }

    /// Tracks one frame. Returns whether the leader gets the frame.
    #[inline]
    fn on_frame(&mut self, frame: Frame<'_>, bytes: &[u8], to_client: &mut Vec<u8>) -> bool {
        if self.has_client_closed {
            return true;
        }
        self.order += 1;
        let order = self.order;
        match (frame.channel, frame.kind, frame.payload) {
            (0, ..) => self.on_connection_frame(frame, bytes),
            (number, METHOD, payload) if payload.starts_with(&CHANNEL_OPEN) => {
                self.open_channel(number);
            }
            (_, HEARTBEAT, _) => self.disable_resumption(INVALID_INPUT),
            (number, kind, _) => {
                // Only a publish has frames other than methods.
                self.has_published |= kind != METHOD;
                let is_full =
                    self.channels.memory_usage().incomplete_bytes > self.incomplete_bytes_max;
                let follow = |channel: &mut Channel| {
                    if is_full {
                        channel.publishes.discard_incomplete();
                    }
                    channel.on_input(frame, bytes, order, to_client)
                };
                // The leader ignores or refuses a frame on a channel that is not open.
                return self.channels.update_newest(number, follow).unwrap_or(true);
            }
        }
        true
    }

    /// Tracks a `channel.open`. Reusing a number is valid only after its earlier channel was
    /// closed.
    fn open_channel(&mut self, number: u16) {
        let can_reopen = self.channels.update_newest(number, |earlier| {
            // A client whose own close crossed with the relay's may not send a close-ok.
            if earlier.closed_by == Some(CloseInitiator::Relay) {
                earlier.awaits_close_ok = false;
            }
            !earlier.awaits_close_ok
                && (earlier.closed_by.is_some() || earlier.close_position.is_some())
        });
        if can_reopen == Some(false) {
            return self.disable_resumption(INVALID_INPUT);
        }
        if self.unresumable_reason.is_none() {
            self.openings += 1;
            self.channels
                .add(Channel::new(number, self.openings, self.order));
        }
    }

    fn on_connection_frame(&mut self, frame: Frame<'_>, bytes: &[u8]) {
        match decode_method(frame) {
            None if frame.kind == HEARTBEAT => {}
            Some(Method::ConnectionStartOk(start)) if !self.is_open => {
                let capabilities = Capabilities::from_client_properties(start.client_properties);
                self.notices.blocked_notify = capabilities.blocked_notify;
            }
            Some(Method::ConnectionTuneOk(tune)) if !self.is_open => {
                let frame_bytes_max = tune.frame_max.min(self.frame_bytes_max);
                self.tune(frame_bytes_max, tune.heartbeat.into());
            }
            Some(Method::ConnectionOpen(_)) if !self.is_open => {}
            Some(Method::ConnectionUpdateSecret(_)) if self.unresumable_reason.is_none() => {
                self.secret_bytes += bytes.len();
                self.secrets.push_back((self.order, Secret::new(bytes)));
            }
            Some(Method::ConnectionClose(_)) => self.has_client_closed = true,
            Some(_) | None => self.disable_resumption(INVALID_INPUT),
        }
    }
}
