//! Sends the final packet of a connection, which is a DISCONNECT or a CONNACK with an error.
//! Responses such as PUBACK may still be waiting for a journal commit at that time.
//!
//! Invariant: the final packet follows all responses, unless the driver stops waiting for their
//! commit.
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests. The *core* holds the sessions, subscriptions and messages of a virtual host.

use menzil_core::EndReason;
use menzil_model::wire::Writer as _;

use super::{Outbound, Phase, response};
use crate::codec::{Disconnect, Properties, ReasonCode, Version};

impl Outbound {
    /// Drops the output that is waiting for a commit. If the final packet was deferred behind that
    /// output, it is sent now.
    #[doc(hidden)]
    pub fn discard_waiting(&mut self) {
        self.drop_waiting();
        self.send_deferred_final_packet();
    }

    /// Ends the output with `packet`, which is empty if nothing is to be sent. If responses are
    /// pending, the packet is deferred until they have been sent.
    pub(super) fn close(&mut self, packet: Vec<u8>) {
        if self.is_open() && !self.responses.is_empty() {
            self.drop_deliveries();
            let extras = self.extras.get_or_insert_default();
            extras.final_packet.get_or_insert(packet);
            return;
        }
        // An accepted client that has no CONNACK yet gets no packet, because none may precede
        // CONNACK (MQTT-3.2.0-1).
        if matches!(self.phase, Phase::Connecting | Phase::Open) {
            self.write_final(&packet);
        }
        self.finish_close();
    }

    /// Sends the final packet if it was deferred. Call this when no response is pending.
    #[inline]
    pub(super) fn send_deferred_final_packet(&mut self) {
        if let Some(extras) = &mut self.extras
            && let Some(packet) = extras.final_packet.take()
        {
            self.close(packet);
        }
    }

    /// Ends the output after the core has ended the connection.
    pub(super) fn on_session_ended(&mut self, reason: EndReason) {
        // The disk had no room for the session, so the client is refused with a CONNACK.
        if reason == EndReason::NoRoom && !matches!(self.phase, Phase::Closed) {
            self.write_final(&response::conn_ack_disk_full(
                self.version,
                self.packet_bytes_max,
            ));
            return self.finish_close();
        }
        let mut packet = Vec::new();
        if self.version.is_5() && self.is_open() {
            let disconnect = Disconnect {
                reason: reason_code(reason),
                properties: Properties::EMPTY,
            };
            // DISCONNECT has three bytes, so it fits any size limit that allowed CONNACK.
            let _ = disconnect.encode(Version::V5, &mut packet);
        }
        self.close(packet);
    }

    fn write_final(&mut self, packet: &[u8]) {
        self.reasons.count_final(packet);
        if !packet.is_empty() {
            self.traffic.packets += 1;
        }
        self.outbox.write(|out| out.put(packet));
    }

    /// Marks the final packet as sent, and drops all pending output.
    fn finish_close(&mut self) {
        self.phase = Phase::Closed;
        self.failure = None;
        self.drop_waiting();
        self.template = None;
        self.aliases = None;
    }
}

fn reason_code(reason: EndReason) -> ReasonCode {
    match reason {
        EndReason::TakenOver => ReasonCode::SessionTakenOver,
        EndReason::TooManyAtOnce => ReasonCode::ReceiveMaximumExceeded,
        EndReason::WrongAck => ReasonCode::ProtocolError,
        EndReason::LimitReached | EndReason::NoRoom => ReasonCode::QuotaExceeded,
        EndReason::UserDeleted => ReasonCode::NotAuthorized,
        EndReason::Administrative => ReasonCode::AdministrativeAction,
    }
}
