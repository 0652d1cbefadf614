//! Combines both halves of a connection without a lock, for tests and the simulation.

use std::io::IoSlice;
use std::sync::Arc;

use menzil_core::{Effect, Output, Reply};
use menzil_model::ConnectionId;

use crate::action::{Outgoing, Sink};
use crate::config::SessionConfig;
use crate::inbound::Inbound;
use crate::outbound::Outbound;

/// One connection's protocol session.
#[derive(Debug)]
pub struct AmqpSession {
    /// The inbound half.
    pub inbound: Inbound,
    /// The outbound half.
    pub outbound: Outbound,
}

impl AmqpSession {
    /// Creates a session for a socket accepted at `now_ms`.
    pub fn new(config: Arc<SessionConfig>, connection: ConnectionId, now_ms: u64) -> Self {
        Self {
            inbound: Inbound::new(config, connection, now_ms),
            outbound: Outbound::new(now_ms),
        }
    }

    /// Calls [`Inbound::receive`]. The caller passes each [`crate::Action::Send`] to
    /// [`AmqpSession::send`], in order with the effects of the commands.
    pub fn receive(
        &mut self,
        now_ms: u64,
        bytes: &[u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) {
        self.inbound.receive(now_ms, bytes, entropy, out);
    }

    /// Calls [`Outbound::handle`], and reports refusals and closed channels to the inbound half.
    pub fn handle(&mut self, effect: Effect) {
        if let Effect::Channel { to, output, .. } = &effect {
            match output {
                Output::Refused { refusal, .. } if refusal.is_hard() => {
                    self.inbound.connection_refused();
                }
                Output::Refused { .. } => self.inbound.channel_refused(to.channel),
                Output::Reply(Reply::ChannelClosed) => self.inbound.channel_closed(to.channel),
                Output::Reply(_)
                | Output::Deliver { .. }
                | Output::GetOk { .. }
                | Output::Return { .. }
                | Output::Confirm { .. }
                | Output::Link(_)
                | Output::Cancelled { .. } => {}
            }
        }
        self.outbound.handle(effect);
    }

    /// Calls [`Outbound::send`].
    pub fn send(&mut self, outgoing: Outgoing) {
        self.outbound.send(outgoing);
    }

    /// Calls [`Outbound::committed`].
    pub fn committed(&mut self, index: u64) {
        self.outbound.committed(index);
    }

    /// Returns all bytes that can be sent now, and the credit of the deliveries among them.
    pub fn poll_transmit(&mut self, now_ms: u64) -> (Vec<u8>, u64) {
        self.outbound.flush();
        let mut bytes = Vec::new();
        // Advancing by no bytes collects the flow-control credit of deliveries that were dropped.
        let mut credit = self.outbound.advance(now_ms, 0);
        while self.outbound.pending_bytes() > 0 {
            let mut slices: Vec<IoSlice<'_>> = Vec::new();
            self.outbound.transmit(&mut slices);
            let before = bytes.len();
            for slice in &slices {
                bytes.extend_from_slice(slice);
            }
            credit += self.outbound.advance(now_ms, bytes.len() - before);
        }
        (bytes, credit)
    }
}
