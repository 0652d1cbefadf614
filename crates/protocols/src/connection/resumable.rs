//! What a protocol provides so that its connections can continue on another leader (ADR 0037).
//!
//! A *ticket* describes a client's login and handshake to the next leader. The *entry node* holds
//! the client's socket and keeps the ticket. It also has a *relay*, which follows the client's
//! traffic to learn the protocol state. A *move* is a planned change of leader. The *shard* is the
//! state of the virtual host, and is locked during a *batch*.
//!
//! On the first leader, the protocol calls [`ConnectionState::send_ticket`] before the reply that
//! opens the connection and after each new login. It calls `Batch::register_client` in the batch
//! that opens the connection. A move then uses [`Handler::negotiation`], [`Handler::can_suspend`]
//! and [`Handler::suspend`].
//!
//! On the next leader, `Service::restore` builds the handler from a [`super::ResumingClient`].
//! The connection's task then calls the methods of [`RestoredConnection`].

use std::net::IpAddr;

use menzil_core::resume::{ClientId, Relay};
use menzil_node::auth::voucher;
use menzil_node::driver::connection::TunnelOrigin;

use super::{ConnectionState, Handler};
use crate::handover::{Handover, TICKET_BYTES_MAX, Ticket};

/// What a connection's handshake has established, for its ticket.
pub(crate) struct Negotiation {
    /// The name of the client's listener.
    pub(crate) listener: String,
    /// The client's address for access checks.
    pub(crate) address: IpAddr,
    /// The negotiated parameters in the protocol's own format, without a password or token.
    pub(crate) parameters: Vec<u8>,
}

/// A protocol session that has stopped for a move.
pub(crate) struct SuspendedConnection {
    /// The session's state, in the protocol's own format.
    pub(crate) state: Vec<u8>,
    /// Input that was received and not executed, without the transport's framing. It starts at a
    /// message boundary.
    pub(crate) input: Vec<u8>,
    /// The relay with which a client that is connected directly to this node continues.
    pub(crate) relay: Option<Box<dyn Relay>>,
}

/// What a restored connection continues from.
pub(crate) enum ResumeSource {
    /// The connection has moved, and these bytes are its [`SuspendedConnection::state`]. The shard
    /// has imported the connection.
    Move(Vec<u8>),
    /// The previous leader has crashed, and these bytes are the result of [`Relay::resume`]. The
    /// shard has only the record that `Batch::register_client` stored.
    Crash(Vec<u8>),
}

/// A connection that was built from a [`super::ResumingClient`].
pub(crate) trait RestoredConnection: Handler {
    /// Creates the connection in the shard after a crash, once the login is verified. The
    /// connection gets delivery credit only after its permissions have been reviewed. An error is
    /// the text that the refused client gets.
    fn rejoin(&mut self) -> impl Future<Output = Result<(), String>> + Send;
}

impl<R> ConnectionState<R> {
    /// Whether the client's entry node has a relay. The entry node then decodes WebSocket frames
    /// itself, and forwards only their content.
    pub(crate) fn is_resumable(&self) -> bool {
        self.connection.resumption().is_some()
    }

    /// Sends a resumable client's ticket to its entry node, ahead of the output that follows.
    pub(crate) fn send_ticket(&self, negotiation: &Negotiation) {
        let Some(resumption) = self.connection.resumption() else {
            return;
        };
        match self.ticket(resumption.client, negotiation) {
            Some(ticket) => resumption.set_ticket(ticket),
            // The new login has no ticket. Replace the old ticket by an empty one, which no leader
            // accepts, so that the previous login cannot be resumed.
            None if resumption.is_registered() => resumption.set_ticket(Vec::new()),
            None => {}
        }
    }

    /// Encodes the connection's ticket. Returns `None` if another node could not verify the login,
    /// or if the ticket would be too large.
    pub(super) fn ticket(&self, client: ClientId, negotiation: &Negotiation) -> Option<Vec<u8>> {
        let connection = &self.connection;
        let opened_at_ms = connection
            .info
            .lock()
            .as_ref()
            .map(|info| info.connected_at_ms);
        let connected_at_ms = match opened_at_ms {
            Some(at_ms) => at_ms,
            None => connection.resumption()?.connected_at_ms,
        };
        let ticket = Ticket {
            client,
            connected_at_ms,
            is_mqtt: connection.protocol.is_mqtt(),
            handover: Handover {
                vhost: connection.shard()?.name.clone(),
                listener: negotiation.listener.clone(),
                peer: connection.peer,
                entry_node: TunnelOrigin::new(
                    client.node,
                    connection.local_address().ok()?,
                    connection.tls().cloned(),
                ),
                input: Vec::new(),
            },
            address: negotiation.address,
            voucher: voucher::issue(&self.node, &connection.identity()?)?,
            parameters: negotiation.parameters.clone(),
        };
        let encoded = ticket.encode();
        if encoded.len() > TICKET_BYTES_MAX {
            return None;
        }
        Some(encoded)
    }
}
