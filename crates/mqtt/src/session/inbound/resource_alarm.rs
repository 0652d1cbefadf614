//! Blocks publishes during a resource alarm, and scans the remaining input of a blocked client that
//! has disconnected. The scan looks for DISCONNECT, which decides whether the will is published.
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests.

use super::Inbound;
use crate::codec::{Decoded, Packet, PacketType, RETAIN, decode, fixed_header};
use crate::session::action::Sink;
use crate::session::fault::Fault;

/// How the next PUBLISH is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AlarmState {
    /// Publishes are processed.
    Clear,
    /// Some backlog is blocked, so [`Sink::must_wait`] decides on each publish.
    CheckingRoutes,
    /// An alarm is active, so the next publish will block.
    Raised,
    /// A publish is blocked, and all input from it onwards is buffered.
    Blocked,
    /// All packets except DISCONNECT are skipped. Holds the bytes left of the current packet.
    ScanningForDisconnect(usize),
}

impl Inbound {
    /// Sets whether a resource alarm blocks publishes. A publish that is already blocked resumes
    /// only after [`Inbound::unblock`].
    pub fn set_alarm(&mut self, is_active: bool) {
        if let AlarmState::Clear | AlarmState::CheckingRoutes | AlarmState::Raised = self.alarm {
            self.alarm = if is_active {
                AlarmState::Raised
            } else {
                AlarmState::Clear
            };
        }
    }

    /// Lets [`Sink::must_wait`] decide on each publish, until the next [`Inbound::set_alarm`].
    #[doc(hidden)]
    pub fn check_routes(&mut self) {
        if self.alarm == AlarmState::Clear {
            self.alarm = AlarmState::CheckingRoutes;
        }
    }

    /// Whether a publish is waiting for an alarm or a backlog. The driver must not read meanwhile.
    pub fn is_blocked(&self) -> bool {
        self.alarm == AlarmState::Blocked
    }

    /// Resumes input after the alarm clears. Call [`Inbound::receive`] next, with an empty slice.
    pub fn unblock(&mut self) {
        if self.is_blocked() {
            self.alarm = AlarmState::Clear;
        }
    }

    /// Makes [`Inbound::receive`] skip everything except DISCONNECT, which discards the will
    /// (MQTT-3.14.4-3). Use this when the client has gone and its remaining publishes cannot be
    /// accepted. Acknowledgements are skipped too, because the client may have published the result
    /// of processing a delivery before acknowledging it. That result is skipped, so the delivery
    /// must stay unacknowledged.
    pub fn scan_for_disconnect(&mut self) {
        if !self.is_scanning_for_disconnect() {
            let partial = self.partial_publish.take();
            self.alarm = AlarmState::ScanningForDisconnect(
                partial.map_or(0, |partial| partial.missing_bytes()),
            );
            // Skipped packets need neither rate limits nor permissions.
            self.throttle = None;
            self.precheck = super::precheck::Precheck::Disabled;
        }
    }

    #[deprecated(note = "use `scan_for_disconnect`")]
    #[doc(hidden)]
    pub fn skim(&mut self) {
        self.scan_for_disconnect();
    }

    /// Whether [`Inbound::scan_for_disconnect`] was called.
    pub fn is_scanning_for_disconnect(&self) -> bool {
        matches!(self.alarm, AlarmState::ScanningForDisconnect(_))
    }

    #[deprecated(note = "use `is_scanning_for_disconnect`")]
    #[doc(hidden)]
    pub fn is_skimming(&self) -> bool {
        self.is_scanning_for_disconnect()
    }

    /// Handles the first packet of the input during an alarm or while scanning for DISCONNECT.
    /// Returns the number of bytes consumed, which is 0 if the packet is blocked or incomplete.
    #[cold]
    pub(super) fn handle_packet_during_alarm(
        &mut self,
        input: &[u8],
        out: &mut dyn Sink,
    ) -> Result<usize, Fault> {
        if self.alarm == AlarmState::CheckingRoutes && self.must_wait_for_backlog(input, out) {
            self.alarm = AlarmState::Blocked;
        }
        let bytes_to_skip = match (self.alarm, fixed_header(input)) {
            (AlarmState::Blocked, _) => return Ok(0),
            (AlarmState::Raised, _) if self.is_blockable_publish(input) => {
                self.alarm = AlarmState::Blocked;
                return Ok(0);
            }
            (AlarmState::ScanningForDisconnect(bytes_to_skip @ 1..), _) => bytes_to_skip,
            (AlarmState::ScanningForDisconnect(_), Ok(Some(header)))
                if PacketType::of(header.first) != Some(PacketType::Disconnect) =>
            {
                header.packet_bytes()
            }
            _ => return self.handle_packet(input, out),
        };
        let skipped = bytes_to_skip.min(input.len());
        self.alarm = AlarmState::ScanningForDisconnect(bytes_to_skip - skipped);
        Ok(skipped)
    }

    /// Whether the first packet is a publish that an alarm blocks. Clearing a retained message
    /// frees space and is allowed, so a small retained publish is judged only once it is complete.
    fn is_blockable_publish(&self, input: &[u8]) -> bool {
        let Some(&first) = input.first() else {
            return false;
        };
        if PacketType::of(first) != Some(PacketType::Publish) {
            return false;
        }
        match decode(input, self.version, &self.rules) {
            Ok(Decoded::Packet(Packet::Publish(publish), _)) => {
                let clears_retained = publish.retain && publish.payload.is_empty();
                !clears_retained
            }
            Ok(Decoded::Incomplete(needed)) => {
                let may_clear_retained = first & RETAIN != 0 && needed <= self.config.chunk_bytes;
                !may_clear_retained
            }
            _ => false,
        }
    }
}
