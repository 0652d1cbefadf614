//! Blocks publishes during a resource alarm, and scans the remaining input of a blocked client that
//! has disconnected.

use super::Inbound;
use crate::codec::{Decoded, Packet, PacketType, RETAIN, decode, fixed_header};
use crate::session::action::Sink;
use crate::session::fault::Fault;

/// How the next PUBLISH is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    /// Publishes are processed.
    Open,
    /// An alarm is active, so the next publish will block.
    Shut,
    /// A publish is blocked, and all input from it onwards is buffered.
    Blocked,
    /// All packets except DISCONNECT are skipped. Holds the bytes left of the current packet.
    Skimming(usize),
}

impl Inbound {
    /// Sets whether a resource alarm blocks publishes. A publish that is already blocked resumes
    /// only after [`Inbound::unblock`].
    pub fn set_alarm(&mut self, stands: bool) {
        if let Gate::Open | Gate::Shut = self.gate {
            self.gate = if stands { Gate::Shut } else { Gate::Open };
        }
    }

    /// Whether a publish is waiting for an alarm to clear. The driver must not read meanwhile.
    pub fn is_blocked(&self) -> bool {
        self.gate == Gate::Blocked
    }

    /// Resumes input after the alarm clears. Call [`Inbound::receive`] next, with an empty slice.
    pub fn unblock(&mut self) {
        if self.is_blocked() {
            self.gate = Gate::Open;
        }
    }

    /// Makes [`Inbound::receive`] skip everything except DISCONNECT, which discards the will
    /// (MQTT-3.14.4-3). Use this when the client has gone and its remaining publishes cannot be
    /// accepted. Acknowledgements are skipped too, because they may confirm work whose result was
    /// in a skipped publish.
    pub fn skim(&mut self) {
        if !self.is_skimming() {
            let begun = self.assembly.take();
            self.gate = Gate::Skimming(begun.map_or(0, |begun| begun.missing_bytes()));
            self.throttle = None;
            self.asking = super::ahead::Asking::No;
        }
    }

    /// Whether [`Inbound::skim`] was called.
    pub fn is_skimming(&self) -> bool {
        matches!(self.gate, Gate::Skimming(_))
    }

    /// Like [`Inbound::packet`], during an alarm or while scanning for DISCONNECT.
    #[cold]
    pub(super) fn packet_at_gate(
        &mut self,
        input: &[u8],
        out: &mut dyn Sink,
    ) -> Result<usize, Fault> {
        let left = match (self.gate, fixed_header(input)) {
            (Gate::Blocked, _) => return Ok(0),
            (Gate::Shut, _) if self.brings_message(input) => {
                self.gate = Gate::Blocked;
                return Ok(0);
            }
            (Gate::Skimming(left @ 1..), _) => left,
            (Gate::Skimming(_), Ok(Some(header)))
                if PacketType::of(header.first) != Some(PacketType::Disconnect) =>
            {
                header.packet_bytes()
            }
            _ => return self.packet(input, out),
        };
        let skipped = left.min(input.len());
        self.gate = Gate::Skimming(left - skipped);
        Ok(skipped)
    }

    /// Whether the first packet is a publish that an alarm blocks. Clearing a retained message
    /// frees space and is allowed, so a small retained publish is judged only once it is complete.
    fn brings_message(&self, input: &[u8]) -> bool {
        let is_publish = |first: &u8| PacketType::of(*first) == Some(PacketType::Publish);
        let Some(first) = input.first().copied().filter(is_publish) else {
            return false;
        };
        match decode(input, self.version, &self.rules) {
            Ok(Decoded::Packet(Packet::Publish(publish), _)) => {
                !(publish.retain && publish.payload.is_empty())
            }
            Ok(Decoded::Incomplete(needed)) => {
                first & RETAIN == 0 || needed > self.config.chunk_bytes
            }
            _ => false,
        }
    }
}
