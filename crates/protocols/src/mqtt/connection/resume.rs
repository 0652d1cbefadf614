//! Suspends an MQTT connection for a move, and restores it on the next leader (ADR 0037).
//!
//! A *move* is a planned change of a virtual host's leader. The client stays connected to its
//! *entry node*, where a *relay* follows its traffic, so that the connection can also be restored
//! after a crash. The client's *ticket* describes its login and handshake to the next leader.

use std::sync::Arc;

use menzil_core::ResumedSessionClient;
use menzil_core::resume::Relay;
use menzil_mqtt::{
    CompactInbound, CompactOutbound, Inbound, MqttRelay, Outgoing, Parameters, SuspendedState,
};
use menzil_node::auth::access::Identity;
use menzil_node::auth::sessions::anonymous;
use menzil_node::cluster::moves::ExportedConnection;
use menzil_node::driver::connection_view::{ClientInfo, Handshake};
use menzil_node::driver::outbound::Outbound;

use super::super::{Service, login};
use super::Connection;
use super::admission::protocol_name;
use crate::connection::{
    Negotiation, RestoredConnection, ResumeSource, ResumingClient, SuspendedConnection,
};

const UNREADABLE_STATE: &str = "the new leader cannot read the state of the connection; reconnect";

impl Connection {
    /// Rebuilds the connection of a client of the previous leader, and starts its task. An error is
    /// the reason that the client is given.
    pub(in crate::mqtt) fn restore(
        service: Arc<Service>,
        client: ResumingClient,
    ) -> Result<(), String> {
        let (ResumeSource::Move(state) | ResumeSource::Crash(state)) = &client.origin;
        let suspended = SuspendedState::decode(state).ok_or(UNREADABLE_STATE)?;
        let parameters = Parameters::decode(&client.parameters).ok_or(UNREADABLE_STATE)?;
        let config = parameters.resumed_config(&service.current_config())?;

        let node = &client.node;
        let address = client.address;
        login::check_resumed(
            node,
            &service,
            &parameters.client_id,
            &client.identity,
            address,
            client.vhost(),
        )
        .map_err(|refused| refused.explanation)?;
        let stored_owner =
            anonymous::encode_owner(node, &client.identity).ok_or(UNREADABLE_STATE)?;
        let owner = service.intern_owner(stored_owner);
        let identity = service.intern_identity(client.identity.clone(), client.vhost());

        let now_ms = node.clock.now_ms();
        let mqtt_outbound =
            menzil_mqtt::Outbound::restore(&config, &parameters, &suspended, now_ms);
        let inbound = Inbound::restore(config, client.id, owner, &parameters, &suspended, now_ms);
        let handshake = Handshake {
            protocol: protocol_name(parameters.version, service.websocket.is_some()),
            timeout_seconds: parameters.keep_alive_s.into(),
            client: ClientInfo::Id(parameters.client_id),
            channels: None,
        };
        let is_crash = matches!(client.origin, ResumeSource::Crash(_));
        let outbound = Outbound::Mqtt(CompactOutbound::new(mqtt_outbound));
        let (state, start) = client.into_state(service.protocol, outbound, handshake);

        let connection = Arc::clone(&state.connection);
        let mut handler = Self::new(state, service);
        // The entry node decodes the client's WebSocket frames.
        handler.websocket = None;
        // After a crash, `rejoin_shard` sets the limits instead.
        if !is_crash && let Some(shard) = connection.shard() {
            shard
                .batch(&handler.state.node)
                .set_receive_limits(connection.id, inbound.receive_limits());
        }
        handler.inbound = CompactInbound::new(inbound);
        handler.pending().in_flight = is_crash.then(|| Box::new(suspended.in_flight));
        // The addresses differ only if the first leader did not count this as a loopback client.
        if address != connection.peer.ip() {
            handler.pending().non_local_reason = Some("its WebSocket request was not local".into());
        }

        handler.restore_authorization(identity);
        handler.compact();
        start.spawn(handler);
        Ok(())
    }

    /// Sets the client's identity, and tells the encoder which topics the client may receive.
    fn restore_authorization(&mut self, identity: Arc<Identity>) {
        self.state.connection.set_identity(Arc::clone(&identity));
        self.authorize(identity);
        if let Some(outbound) = self.state.connection.outbound().mqtt() {
            outbound.send(Outgoing::Rights(self.access.topic_rights.clone()));
        }
    }

    /// Returns the results of the handshake that the client's ticket contains. They are known even
    /// before the login is granted.
    pub(super) fn describe_handshake(&mut self) -> Option<Negotiation> {
        Some(Negotiation {
            parameters: self.parameters()?.encode(),
            listener: self.service.listener.clone(),
            address: self.address(),
        })
    }

    fn parameters(&mut self) -> Option<Parameters> {
        let mut outbound = self.state.connection.outbound();
        self.inbound.expand().parameters(outbound.mqtt()?)
    }

    /// Sends a resumable client's ticket to its entry node. This must precede the batch that opens
    /// the session.
    pub(super) fn send_ticket(&mut self) {
        if self.state.is_resumable()
            && let Some(negotiation) = self.describe_handshake()
        {
            self.state.send_ticket(&negotiation);
        }
    }

    /// Whether the client is connected, and is not re-authenticating or closing.
    pub(super) fn is_ready_to_move(&self) -> bool {
        // A connection in its compact form is idle, and can always move.
        self.inbound.as_expanded().is_none_or(Inbound::can_suspend)
            && self
                .pending
                .as_ref()
                .is_none_or(|pending| pending.websocket_end.is_none())
    }

    /// Stops the session for a move, and encodes its state and its unexecuted input.
    pub(super) fn suspend_session(
        &mut self,
        exported: &ExportedConnection,
    ) -> Option<SuspendedConnection> {
        let parameters = self.parameters()?;
        let now_ms = self.state.now_ms();
        let mut outbound = self.state.connection.outbound();
        let (state, input) = self.inbound.expand().suspend(now_ms, outbound.mqtt()?)?;
        drop(outbound);
        self.report_incomplete_bytes();
        let relay = exported.session.clone().map(|in_flight| {
            let config = self.service.current_config();
            let relay = MqttRelay::after_move(config, &parameters, &state, in_flight);
            Box::new(relay) as Box<dyn Relay>
        });
        Some(SuspendedConnection {
            state: state.encode(),
            input,
            relay,
        })
    }

    /// Attaches the connection to its session in the shard after a crash of the previous leader.
    fn rejoin_shard(&mut self) -> Result<(), &'static str> {
        let mut in_flight = self.pending().in_flight.take().ok_or(UNREADABLE_STATE)?;
        in_flight.receive_max = in_flight
            .receive_max
            .min(self.service.current_config().in_flight_max);
        let limits = self.inbound.expand().receive_limits();
        let resumed = ResumedSessionClient {
            user: self.inbound.expand().user().clone(),
            client_id: self.inbound.client_id(),
            rights: self.access.topic_rights.clone(),
            in_flight: &in_flight,
        };
        let state = &mut self.state;
        let mut batch = state
            .connection
            .shard()
            .ok_or(UNREADABLE_STATE)?
            .batch(&state.node);
        let result = batch.resume_session_client(&state.connection, resumed, &mut state.flush_list);
        batch.set_receive_limits(state.connection.id, limits);
        drop(batch);
        state.node.flush(&mut state.flush_list);
        result
    }
}

impl RestoredConnection for Connection {
    fn rejoin(&mut self) -> impl Future<Output = Result<(), String>> + Send {
        std::future::ready(self.rejoin_shard().map_err(str::to_owned))
    }
}
