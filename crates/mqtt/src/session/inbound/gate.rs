//! Messages that wait while the node has an alarm, and what is left of a client that did not.

use super::Inbound;
use crate::codec::{Decoded, Packet, PacketType, RETAIN, decode, fixed_header};
use crate::session::action::Sink;
use crate::session::fault::Fault;

/// What becomes of the next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    /// It is taken.
    Open,
    /// It will wait.
    Shut,
    /// It waits, and all behind it: input is kept.
    Blocked,
    /// It is passed over like all but DISCONNECT; so many bytes are left of the packet before.
    Skimming(usize),
}

impl Inbound {
    /// Says whether messages are to wait. One that does goes on only by [`Inbound::unblock`].
    pub fn set_alarm(&mut self, stands: bool) {
        if let Gate::Open | Gate::Shut = self.gate {
            self.gate = if stands { Gate::Shut } else { Gate::Open };
        }
    }

    /// Whether a message waits for the end of an alarm. The driver is not to read meanwhile.
    pub fn is_blocked(&self) -> bool {
        self.gate == Gate::Blocked
    }

    /// The alarm is over; then the driver calls [`Inbound::receive`] without bytes.
    pub fn unblock(&mut self) {
        if self.is_blocked() {
            self.gate = Gate::Open;
        }
    }

    /// The client is gone, and what it left cannot be taken. From now on [`Inbound::receive`] looks
    /// only for DISCONNECT, which takes the will back (MQTT-3.14.4-3). Acknowledgements are passed
    /// over too: they may be for work whose result was a message before them.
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

    /// As [`Inbound::packet`], where the gate is not open.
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

    /// Clearing a retained message makes room; what may do that is judged once it is whole.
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
