//! Records the arrivals and departures of sessions' clients, in order. The driver takes them after
//! each batch. A connection that continues on another leader causes neither.

use bytes::Bytes;
use menzil_model::{ConnectionId, Name, QueueId};

use crate::mqtt::SessionOwner;
use crate::shard::Shard;

/// The arrival or departure of a client.
#[derive(Clone, Debug)]
pub struct PresenceEvent {
    /// The client's connection, or `None` if it was on an earlier leader.
    pub connection: Option<ConnectionId>,
    /// The client identifier.
    pub client_id: Bytes,
    /// The name under which the session's owner is listed.
    pub user: Name,
    /// Why the client left, or `None` for an arrival.
    pub departure: Option<DepartureReason>,
}

/// Why a client's connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DepartureReason {
    /// The client sent DISCONNECT.
    Normal,
    /// The socket was closed without DISCONNECT.
    SocketClosed,
    /// The client was silent for too long.
    KeepAliveTimeout,
    /// Another connection asked to resume the session.
    TakenOver,
    /// Another connection replaced the session.
    Discarded,
    /// An operator closed the connection or deleted the session.
    Administrative,
    /// The login was revoked, or a publish was denied.
    NotAuthorized,
    /// The client violated the protocol.
    ProtocolError,
    /// The client or its session exceeded a limit.
    QuotaExceeded,
    /// The node stopped serving the client, or failed.
    ServerUnavailable,
}

impl Shard {
    /// Takes the arrivals and departures since the last call.
    #[doc(hidden)]
    #[inline]
    pub fn take_presence_events(&mut self) -> Vec<PresenceEvent> {
        std::mem::take(&mut self.sessions.presence_events)
    }

    /// Replaces the reason of a departure that has not been taken. Only the protocol session knows
    /// why it sent [`crate::SessionRequest::Leave`].
    #[doc(hidden)]
    pub fn explain_departure(&mut self, connection: ConnectionId, reason: DepartureReason) {
        for event in &mut self.sessions.presence_events {
            if event.connection == Some(connection) && event.departure.is_some() {
                event.departure = Some(reason);
            }
        }
    }

    /// Records the departure of a client that was connected to an earlier leader.
    pub(crate) fn record_lost_client(&mut self, id: QueueId) {
        if self.queues.is_replicated {
            self.record_presence(id, None, Some(DepartureReason::ServerUnavailable));
        }
    }

    pub(super) fn record_presence(
        &mut self,
        id: QueueId,
        connection: Option<ConnectionId>,
        departure: Option<DepartureReason>,
    ) {
        if self.settings.rules.reports_presence
            && let Some(client) = self.session_client(id)
            && client.owner != SessionOwner::bridge()
        {
            self.sessions.presence_events.push(PresenceEvent {
                connection,
                client_id: client.client_id,
                user: client.owner.name().clone(),
                departure,
            });
        }
    }
}
