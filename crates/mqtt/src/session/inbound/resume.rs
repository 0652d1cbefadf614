//! Suspends a connection for a change of leader, and rebuilds it on the next leader. The *leader*
//! is the node that runs the virtual host.
//!
//! The *inbound half* of a connection decodes the input, and the *outbound half* encodes the
//! output. The *core* holds the sessions, subscriptions and messages of a virtual host.

use std::sync::Arc;

use menzil_model::{ConnectionId, Name};

use super::auth::Authentication;
use super::{Inbound, Phase};
use crate::session::config::MqttConfig;
use crate::session::keep_alive_timeout_ms;
use crate::session::outbound::Outbound;
use crate::session::resume::{ListenerParameters, Parameters, SuspendedState};

impl Inbound {
    /// Returns the parameters that the handshake has established, or will establish once the login
    /// is granted. Returns `None` before CONNECT and after the connection has ended.
    #[doc(hidden)]
    pub fn parameters(&self, outbound: &Outbound) -> Option<Parameters> {
        if self.pending_connect.is_none() && !self.is_registered {
            return None;
        }
        let mut parameters = Parameters {
            version: self.version,
            client_id: self.client_id.clone(),
            keep_alive_s: u16::try_from(self.keep_alive_seconds()).ok()?,
            implied_options: self.implied_options,
            has_expiry: self.has_expiry,
            sends_reason_strings: outbound.sends_reason_strings(),
            authentication_method: self
                .authentication
                .as_ref()
                .map(|authentication| authentication.method.clone()),
            peer_packet_bytes_max: self.peer_packet_bytes_max,
            topic_alias_out_max: outbound.topic_alias_max(),
            listener: ListenerParameters::from_config(&self.config),
        };
        // The two halves receive these values only when the login is granted.
        if let Some(pending) = &self.pending_connect {
            parameters.keep_alive_s = pending.keep_alive_s;
            parameters.has_expiry = pending.open_request.expiry > 0;
            parameters.sends_reason_strings = pending.sends_reason_strings;
            parameters.topic_alias_out_max = pending.topic_alias_max;
        }
        Some(parameters)
    }

    /// Whether the connection can be suspended: the client has been accepted, is not
    /// re-authenticating, and has not closed its socket.
    #[doc(hidden)]
    pub fn can_suspend(&self) -> bool {
        self.phase == Phase::Running
            && !self.is_scanning_for_disconnect()
            && self
                .authentication
                .as_ref()
                .is_none_or(|authentication| !authentication.is_challenged)
    }

    /// Stops processing input without telling the core or the client. Returns the state for
    /// [`Inbound::restore`], and the input that was not executed. Returns `None` and changes
    /// nothing if the connection cannot be suspended or has output that is not encoded yet.
    #[doc(hidden)]
    pub fn suspend(
        &mut self,
        now_ms: u64,
        outbound: &mut Outbound,
    ) -> Option<(SuspendedState, Vec<u8>)> {
        if !self.can_suspend() {
            return None;
        }
        let throttle = self.throttle.as_deref();
        let state = SuspendedState {
            withheld: outbound.suspend()?,
            aliases: self.aliases.mappings(),
            open_publishes: self.publish_count.saturating_sub(outbound.answered()),
            rate_debts: throttle.map_or_default(|throttle| throttle.debts(now_ms)),
            ..SuspendedState::default()
        };
        let mut input = match self.partial_publish.take() {
            Some(partial_publish) => partial_publish.into_input(),
            None => Vec::new(),
        };
        input.append(&mut self.buffered);
        // Clearing this flag prevents a later `Leave` request, which would publish the will.
        self.is_registered = false;
        self.clear_state();
        Some((state, input))
    }

    /// Rebuilds the inbound half of a connected client. `config` is from
    /// [`Parameters::resumed_config`].
    #[doc(hidden)]
    pub fn restore(
        config: Arc<MqttConfig>,
        connection: ConnectionId,
        user: Name,
        parameters: &Parameters,
        state: &SuspendedState,
        now_ms: u64,
    ) -> Self {
        let method = parameters.authentication_method.as_deref();
        let mut inbound = Self {
            phase: Phase::Running,
            version: parameters.version,
            implied_options: parameters.implied_options,
            client_id: parameters.client_id.clone(),
            user,
            peer_packet_bytes_max: parameters.peer_packet_bytes_max,
            has_expiry: parameters.has_expiry,
            authentication: method.map(|method| Box::new(Authentication::new(method))),
            // The new outbound half counts completed publishes from 0, so count only the publishes
            // that are still in flight here.
            publish_count: state.open_publishes.min(u16::MAX.into()),
            keep_alive_timeout_ms: keep_alive_timeout_ms(parameters.keep_alive_s),
            connect_deadline_ms: None,
            is_registered: true,
            ..Self::new(config, connection, now_ms)
        };
        inbound.rules.packet_bytes_max = inbound.config.packet_bytes_max;
        inbound.rules.has_auth = method.is_some();
        for (alias, topic) in &state.aliases {
            // An alias above the maximum stays unknown, so its use closes the connection.
            let _ = inbound
                .aliases
                .set(*alias, topic, inbound.config.topic_alias_max);
        }
        if let Some(throttle) = &mut inbound.throttle {
            throttle.set_debts(now_ms, state.rate_debts);
        }
        inbound
    }
}
