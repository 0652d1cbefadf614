//! What a protocol provides so that its connections can continue on another leader (ADR 0037).
//!
//! On the first leader it calls [`ConnectionState::send_ticket`] before the reply that opens the
//! connection and after each new login, and `Batch::register_client` in the batch that opens it. A
//! move then uses [`Handler::negotiation`], [`Handler::can_suspend`] and [`Handler::suspend`].
//!
//! On the next leader, `Service::restore` builds the handler from an [`super::Arrival`], which then
//! calls the methods of [`Restored`].

use std::net::IpAddr;

use menzil_core::resume::{ClientId, Relay};
use menzil_node::auth::voucher;
use menzil_node::driver::link::TunnelOrigin;

use super::{ConnectionState, Handler};
use crate::handover::{Handover, TICKET_BYTES_MAX, Ticket};

/// What a connection's handshake has established, for its ticket.
pub(crate) struct Negotiation {
    /// The name of the client's listener.
    pub(crate) listener: String,
    /// The client's address for access checks.
    pub(crate) address: IpAddr,
    /// In the protocol's own format, without a password or token.
    pub(crate) parameters: Vec<u8>,
}

/// A protocol session that has stopped for a move.
pub(crate) struct Suspended {
    /// In the protocol's own format.
    pub(crate) state: Vec<u8>,
    /// Input that was received and not executed, without the transport's framing. It starts at a
    /// message boundary.
    pub(crate) input: Vec<u8>,
    /// For a client that is connected to this node.
    pub(crate) relay: Option<Box<dyn Relay>>,
}

/// What a restored connection continues from.
pub(crate) enum Origin {
    /// [`Suspended::state`]. The shard has imported the connection.
    Move(Vec<u8>),
    /// The result of [`Relay::resume`]. The shard has only the client's record.
    Crash(Vec<u8>),
}

/// A connection that was built from an [`super::Arrival`].
pub(crate) trait Restored: Handler {
    /// Only after a crash, once the login is verified: creates the connection in the shard, without
    /// delivery credit. It gets that after its permissions have been reviewed. An error is the
    /// reason for the client.
    fn rejoin(&mut self) -> impl Future<Output = Result<(), String>> + Send;
}

impl<R> ConnectionState<R> {
    /// Whether the client's entry node has a relay. Its tunnel then carries no WebSocket frames.
    pub(crate) fn is_resumable(&self) -> bool {
        self.link.resumption().is_some()
    }

    /// Sends a resumable client's ticket to its entry node, ahead of the output that follows.
    pub(crate) fn send_ticket(&self, negotiation: &Negotiation) {
        let Some(resumption) = self.link.resumption() else {
            return;
        };
        match self.ticket(resumption.client, negotiation) {
            Some(ticket) => resumption.set_ticket(ticket),
            // No leader accepts this one, so the previous login cannot be resumed.
            None if resumption.is_registered() => resumption.set_ticket(Vec::new()),
            None => {}
        }
    }

    /// `None` if another node could not verify the login.
    pub(super) fn ticket(&self, client: ClientId, negotiation: &Negotiation) -> Option<Vec<u8>> {
        let link = &self.link;
        let opened_at_ms = link.opened.lock().as_ref().map(|opened| opened.at_ms);
        let ticket = Ticket {
            client,
            connected_at_ms: opened_at_ms.or_else(|| Some(link.resumption()?.connected_at_ms))?,
            is_mqtt: link.protocol.is_mqtt(),
            handover: Handover {
                vhost: link.shard()?.name.clone(),
                listener: negotiation.listener.clone(),
                peer: link.peer,
                entry: TunnelOrigin::new(client.node, link.local().ok()?, link.tls().cloned()),
                input: Vec::new(),
            },
            address: negotiation.address,
            voucher: voucher::issue(&self.node, &link.identity()?)?,
            parameters: negotiation.parameters.clone(),
        };
        Some(ticket.encode()).filter(|ticket| ticket.len() <= TICKET_BYTES_MAX)
    }
}
