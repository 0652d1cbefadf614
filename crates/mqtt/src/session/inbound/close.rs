//! The ways in which a connection is closed. The *final packet* tells the client why: it is a
//! CONNACK with an error before the client is accepted, and a DISCONNECT afterwards (MQTT 5.0
//! only). If there is no final packet, the socket is closed without a packet. The *driver* is the
//! task that owns the socket.

use std::sync::Arc;

use menzil_core::SessionRequest;

use super::{Inbound, Phase};
use crate::codec::{
    ConnAck, Disconnect, Packet, Property, PropertyId, PropertyList, ReasonCode, Version,
};
use crate::session::action::{Action, CloseReason, Outgoing, Sink};
use crate::session::fault::Fault;

impl Inbound {
    /// Closes the connection with the error from [`crate::Outbound::failure`].
    pub fn fail(&mut self, now_ms: u64, fault: Fault, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        self.close_with_error(fault, out);
    }

    /// Closes the connection for the server or an operator, and publishes the will. `reason` is one
    /// of: server shutting down, administrative action, maximum connect time, use another server,
    /// or server moved. The last two are sent with the configured server reference.
    pub fn close(&mut self, now_ms: u64, reason: ReasonCode, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        let final_packet = match self.phase {
            Phase::Connect => None,
            Phase::Authenticating | Phase::Challenged => {
                let conn_ack_reason = if REDIRECT_REASONS.contains(&reason) {
                    reason
                } else {
                    ReasonCode::ServerUnavailable
                };
                self.encode_conn_ack(conn_ack_reason, None)
            }
            Phase::Running | Phase::Reauthenticating => self.encode_disconnect(reason, None),
            Phase::Ended => return,
        };
        self.close_socket(CloseReason::Stopped(reason), final_packet, out);
    }

    /// Closes the connection because the server is temporarily unavailable; the client should
    /// retry.
    pub fn close_for_now(&mut self, now_ms: u64, text: &str, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        match self.phase {
            Phase::Authenticating | Phase::Challenged => {
                self.refuse(ReasonCode::ServerUnavailable, text, out);
            }
            Phase::Running | Phase::Reauthenticating => {
                let has_conn_ack = true;
                let final_packet = self.unavailable(has_conn_ack, text);
                self.close_socket(
                    CloseReason::Stopped(ReasonCode::ServerUnavailable),
                    final_packet,
                    out,
                );
            }
            Phase::Connect | Phase::Ended => self.close(now_ms, ReasonCode::ServerUnavailable, out),
        }
    }

    /// Encodes the final packet of [`Inbound::close_for_now`]. DISCONNECT has no reason code
    /// "Server unavailable" (§3.14.2.1), so it uses "Server shutting down".
    ///
    /// `has_conn_ack` says whether the client has been accepted. If not, the packet is a CONNACK.
    pub fn unavailable(&self, has_conn_ack: bool, text: &str) -> Option<Vec<u8>> {
        if has_conn_ack {
            self.encode_disconnect(ReasonCode::ShuttingDown, Some(text))
        } else {
            self.encode_conn_ack(ReasonCode::ServerUnavailable, Some(text))
        }
    }

    /// Encodes a DISCONNECT that sends the client to another server (§4.11); `None` before 5.0.
    #[doc(hidden)]
    pub fn encode_redirect(&self, server: &str, text: &str) -> Option<Vec<u8>> {
        if !self.version.is_5() {
            return None;
        }
        let mut properties = PropertyList::default();
        self.push_reason_string(&mut properties, Some(text));
        properties.push(Property::Text(
            PropertyId::ServerReference,
            server.as_bytes(),
        ));
        let disconnect = Packet::Disconnect(Disconnect {
            reason: ReasonCode::UseAnotherServer,
            properties: properties.as_properties(),
        });
        self.encode_final(&disconnect)
    }

    /// Like [`Inbound::close`], but overrides the configured server reference (§4.11).
    pub fn redirect(
        &mut self,
        now_ms: u64,
        reason: ReasonCode,
        server: Option<&str>,
        out: &mut dyn Sink,
    ) {
        // This copies the listener's shared settings, so other connections are not affected.
        Arc::make_mut(&mut self.config).server_reference = server.map(str::to_owned);
        self.close(now_ms, reason, out);
    }

    /// Closes the connection after a keep alive timeout, as if the network had failed
    /// (MQTT-3.1.2-22).
    pub(super) fn close_on_keep_alive_timeout(&mut self, out: &mut dyn Sink) {
        let final_packet = self.encode_disconnect(ReasonCode::KeepAliveTimeout, None);
        self.close_socket(CloseReason::KeepAliveTimeout, final_packet, out);
    }

    /// Closes the connection with an error. A malformed CONNECT gets no reply.
    pub(super) fn close_with_error(&mut self, fault: Fault, out: &mut dyn Sink) {
        let text = Some(fault.text.as_str());
        let final_packet = match self.phase {
            Phase::Ended => return,
            // Some errors are not reported to the client, as when it does not speak MQTT.
            _ if !fault.is_told => None,
            Phase::Connect => None,
            Phase::Authenticating | Phase::Challenged => self.encode_conn_ack(fault.reason, text),
            Phase::Running | Phase::Reauthenticating => self.encode_disconnect(fault.reason, text),
        };
        self.close_socket(CloseReason::Violated(fault), final_packet, out);
    }

    /// Refuses a CONNECT with `text` as the reason string. An empty text is omitted.
    pub(super) fn refuse(&mut self, reason: ReasonCode, text: &str, out: &mut dyn Sink) {
        let reason_string = if text.is_empty() { None } else { Some(text) };
        let final_packet = self.encode_conn_ack(reason, reason_string);
        self.close_socket(CloseReason::Refused(reason), final_packet, out);
    }

    pub(super) fn refuse_without_text(&mut self, reason: ReasonCode, out: &mut dyn Sink) {
        self.refuse(reason, "", out);
    }

    /// Closes the connection after an unauthorized publish, which cannot be reported before 5.0.
    pub(super) fn close_denied(&mut self, out: &mut dyn Sink) {
        self.close_socket(CloseReason::Denied, None, out);
    }

    /// Closes the connection after the client's DISCONNECT.
    pub(super) fn close_by_client(
        &mut self,
        reason: ReasonCode,
        expiry: Option<u32>,
        out: &mut dyn Sink,
    ) {
        if self.is_registered {
            self.is_registered = false;
            // MQTT-3.1.2-10: only a normal disconnection discards the will.
            let with_will = reason != ReasonCode::Success;
            out.request(SessionRequest::Leave { with_will, expiry });
        }
        self.close_socket(CloseReason::Goodbye(reason), None, out);
    }

    /// Sends the final packet, if any, and tells the driver to close the socket.
    pub(super) fn close_socket(
        &mut self,
        reason: CloseReason,
        final_packet: Option<Vec<u8>>,
        out: &mut dyn Sink,
    ) {
        if self.is_registered {
            self.is_registered = false;
            out.request(SessionRequest::Leave {
                with_will: true,
                expiry: None,
            });
        }
        self.clear_state();
        let final_packet = final_packet.unwrap_or_default();
        out.action(Action::Send(Outgoing::Last(final_packet)));
        out.action(Action::Close { reason });
    }

    /// Stops processing input and frees the connection's buffers.
    pub(super) fn clear_state(&mut self) {
        self.phase = Phase::Ended;
        self.connect_deadline_ms = None;
        self.buffered = Vec::new();
        self.forwarded_properties = Vec::new();
        self.partial_publish = None;
        self.pending_connect = None;
        self.authentication = None;
    }

    /// Encodes a CONNACK with an error (§3.2.2.2; MQTT 3.1.1 §3.2.2.3).
    fn encode_conn_ack(&self, reason: ReasonCode, text: Option<&str>) -> Option<Vec<u8>> {
        let code = if self.version.is_5() {
            reason.number()
        } else {
            ConnAck::return_code(reason)
        };
        let properties = self.final_properties(reason, text);
        self.encode_final(&Packet::ConnAck(ConnAck {
            is_session_present: false,
            code,
            properties: properties.as_properties(),
        }))
    }

    /// Encodes a DISCONNECT with `text` as its reason string. Returns `None` before MQTT 5.0, where
    /// a server cannot send it, or if it exceeds the client's size limit.
    fn encode_disconnect(&self, reason: ReasonCode, text: Option<&str>) -> Option<Vec<u8>> {
        if self.version != Version::V5 {
            return None;
        }
        let properties = self.final_properties(reason, text);
        self.encode_final(&Packet::Disconnect(Disconnect {
            reason,
            properties: properties.as_properties(),
        }))
    }

    /// Returns the reason string and server reference for the final packet.
    fn final_properties(&self, reason: ReasonCode, text: Option<&str>) -> PropertyList {
        let mut properties = PropertyList::default();
        if !self.version.is_5() {
            return properties;
        }
        self.push_reason_string(&mut properties, text);
        if let Some(server) = &self.config.server_reference
            && REDIRECT_REASONS.contains(&reason)
        {
            properties.push(Property::Text(
                PropertyId::ServerReference,
                server.as_bytes(),
            ));
        }
        properties
    }

    fn push_reason_string(&self, properties: &mut PropertyList, text: Option<&str>) {
        if self.config.reason_strings
            && let Some(text) = text
        {
            properties.push(Property::Text(PropertyId::ReasonString, text.as_bytes()));
        }
    }

    fn encode_final(&self, packet: &Packet<'_>) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        packet
            .encode_within(self.version, self.peer_packet_bytes_max, &mut out)
            .ok()?;
        Some(out)
    }
}

/// The reason codes that redirect the client to another server.
const REDIRECT_REASONS: [ReasonCode; 2] = [ReasonCode::UseAnotherServer, ReasonCode::ServerMoved];
