//! Suspends an AMQP 0-9-1 connection for a move, and restores it on the next leader (ADR 0037).
//!
//! A *move* is a planned change of a virtual host's leader, in which the old leader hands over its
//! sessions. After a crash, the session is instead rebuilt from the client's *ticket*, which
//! describes its login and handshake, and from the state of its *relay*. The relay follows the
//! client's traffic on the *entry node*, the node that the client is connected to.

use std::sync::Arc;

use menzil_amqp::{AmqpRelay, SuspendedSession};
use menzil_base::config::Protocol;
use menzil_core::resume::{ClientState, Relay, ResumedClient};
use menzil_model::wire::Reader;
use menzil_node::cluster::moves::ExportedConnection;
use menzil_node::driver::outbound::Outbound;

use super::handshake::handshake_info;
use super::{Connection, Listener};
use crate::connection::{
    Negotiation, Permissions, RestoredConnection, ResumeSource, ResumingClient, SuspendedConnection,
};

const UNREADABLE_STATE_TEXT: &str =
    "the new leader cannot read the state of the connection; reconnect";

/// What the shard needs to create the connection after a crash.
pub(super) struct RejoinState {
    state: ClientState,
    /// Whether the client accepts `basic.cancel` from the broker.
    cancel_notify: bool,
}

impl Connection {
    /// Rebuilds the connection of a client of the previous leader, and starts its task. An error is
    /// the reason that the client is given.
    pub(crate) fn restore(listener: Arc<Listener>, client: ResumingClient) -> Result<(), String> {
        let (session, rejoin_state) = decode(&client).ok_or(UNREADABLE_STATE_TEXT)?;
        let now_ms = client.node.clock.now_ms();
        let inbound = session.restore_inbound(Arc::clone(&listener.config), client.id, now_ms);
        let outbound = Outbound::Amqp(Box::new(session.restore_outbound(now_ms)));
        let handshake = handshake_info(inbound.negotiated());
        let (mut state, pending_start) = client.into_state(Protocol::Amqp, outbound, handshake);
        if let Some(slot) = &mut state.slot {
            for channel in session.open_channels() {
                slot.resume_channel(channel);
            }
        }
        pending_start.spawn(Self {
            state,
            listener,
            inbound,
            user: session.user().clone(),
            permissions: Permissions::default(),
            actions: Vec::new(),
            auth_request: None,
            rejoin_state,
            is_closing: false,
            has_sent_blocked: session.is_blocked(),
            block_reason: None,
        });
        Ok(())
    }

    /// Returns the results of the handshake that the client's ticket contains.
    pub(super) fn describe_handshake(&self) -> Option<Negotiation> {
        Some(Negotiation {
            parameters: SuspendedSession::without_channels(&self.inbound)?.encode(),
            listener: self.listener.name.clone(),
            address: self.state.connection.peer.ip(),
        })
    }

    /// Sends a resumable client's ticket to its entry node. This must follow each login, and
    /// precede the login's reply.
    pub(super) fn send_ticket(&self) {
        if self.state.is_resumable()
            && let Some(negotiation) = self.describe_handshake()
        {
            self.state.send_ticket(&negotiation);
        }
    }

    /// Stops the session for a move, and encodes its state and its unexecuted input. Returns `None`
    /// if the session cannot be suspended.
    pub(super) fn suspend_session(
        &mut self,
        exported: &ExportedConnection,
    ) -> Option<SuspendedConnection> {
        let mut input = self.inbound.encode(&self.actions)?;
        let mut outbound = self.state.connection.outbound();
        let (session, mut undecoded) = SuspendedSession::capture(&self.inbound, outbound.amqp()?)?;
        drop(outbound);
        input.append(&mut undecoded);

        self.actions = Vec::new();
        let config = &self.listener.config;
        let now_ms = self.state.now_ms();
        let relay = exported.channels.as_ref().map(|channels| {
            Box::new(AmqpRelay::after_move(config, &session, channels, now_ms)) as Box<dyn Relay>
        });
        // End the session, but discard its closing command, because the connection stays open on
        // the next leader.
        let _ = self.inbound.disconnected();
        Some(SuspendedConnection {
            state: session.encode(),
            input,
            relay,
        })
    }

    /// Creates the connection in the shard after a crash of the previous leader.
    fn rejoin_shard(&mut self) -> Result<(), &'static str> {
        let state = &mut self.state;
        let rejoin_state = self.rejoin_state.take().ok_or(UNREADABLE_STATE_TEXT)?;
        let shard = state.connection.shard().ok_or(UNREADABLE_STATE_TEXT)?;
        let client = ResumedClient {
            user: self.user.clone(),
            cancel_notify: rejoin_state.cancel_notify,
            state: &rejoin_state.state,
        };
        let mut batch = shard.batch(&state.node);
        let resumed = batch.resume_client(&state.connection, client, &mut state.flush_list);
        drop(batch);
        state.node.flush(&mut state.flush_list);
        resumed
    }
}

impl RestoredConnection for Connection {
    fn rejoin(&mut self) -> impl Future<Output = Result<(), String>> + Send {
        std::future::ready(self.rejoin_shard().map_err(str::to_owned))
    }
}

/// Decodes the session of an arriving client. Returns `None` if the session is malformed, or does
/// not belong to the verified user and virtual host.
fn decode(client: &ResumingClient) -> Option<(SuspendedSession, Option<Box<RejoinState>>)> {
    let (session, rejoin_state) = match &client.origin {
        ResumeSource::Move(state) => (SuspendedSession::decode(state)?, None),
        ResumeSource::Crash(state) => {
            let mut session = SuspendedSession::decode(&client.parameters)?;
            let state = ClientState::decode(&mut Reader::new(state))?;
            session.add_channels(&state);
            let rejoin_state = RejoinState {
                state,
                cancel_notify: session.cancel_notify(),
            };
            (session, Some(Box::new(rejoin_state)))
        }
    };
    let matches_ticket =
        *session.user() == client.identity.name && session.vhost() == client.vhost();
    matches_ticket.then_some((session, rejoin_state))
}
