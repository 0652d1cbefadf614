//! Suspends a connection for a change of leader, and rebuilds it.

use std::sync::Arc;

use menzil_model::{ConnectionId, Name};

use super::auth::Authentication;
use super::{Inbound, Phase};
use crate::session::config::MqttConfig;
use crate::session::outbound::Outbound;
use crate::session::resume::{ListenerParameters, Parameters, SuspendedState};

impl Inbound {
    /// Returns what the handshake has established, or will once the login is granted. `None` before
    /// CONNECT and after the end.
    #[doc(hidden)]
    pub fn parameters(&self, outbound: &Outbound) -> Option<Parameters> {
        let (keep_alive_s, has_expiry, (topic_alias_out_max, explains)) =
            match self.pending_connect.as_deref() {
                Some(pending) => (
                    pending.keep_alive_s,
                    pending.open.expiry > 0,
                    (pending.topic_alias_max, pending.explains),
                ),
                None if self.is_registered => (
                    u16::try_from(self.keep_alive_seconds()).ok()?,
                    self.has_expiry,
                    outbound.alias_max_and_reason_strings(),
                ),
                None => return None,
            };
        Some(Parameters {
            version: self.version,
            client_id: self.client_id.clone(),
            keep_alive_s,
            implied_options: self.implied_options,
            has_expiry,
            explains,
            authentication_method: self.authentication.as_ref().map(|one| one.method.clone()),
            peer_packet_bytes_max: self.peer_packet_bytes_max,
            topic_alias_out_max,
            listener: ListenerParameters::of(&self.config),
        })
    }

    /// Whether the client is connected, and is neither re-authenticating nor gone.
    #[doc(hidden)]
    pub fn can_suspend(&self) -> bool {
        self.phase == Phase::Running
            && !self.is_scanning_for_disconnect()
            && self
                .authentication
                .as_ref()
                .is_none_or(|one| !one.is_challenged)
    }

    /// Stops processing input without telling the core or the client. Returns the state for
    /// [`Inbound::restore`], and the input that was not executed. `None`, with no change, unless
    /// the connection can be suspended and all its output is encoded.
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
            open_publishes: self.published.saturating_sub(outbound.answered()),
            rate_debts_ns: throttle.map_or([0; 2], |throttle| throttle.debts_ns(now_ms)),
            ..SuspendedState::default()
        };
        let partial = self.assembly.take();
        let mut input = partial.map_or_else(Vec::new, |partial| partial.into_input());
        input.append(&mut self.buffered);
        self.is_registered = false;
        self.clear_state();
        Some((state, input))
    }

    /// Rebuilds the inbound half of a connected client. `config` is from [`Parameters::config_on`].
    #[doc(hidden)]
    pub fn restore(
        config: Arc<MqttConfig>,
        (connection, user): (ConnectionId, Name),
        (parameters, state): (&Parameters, &SuspendedState),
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
            published: state.open_publishes.min(u16::MAX.into()),
            keep_alive_timeout_ms: u64::from(parameters.keep_alive_s) * 1500,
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
            throttle.set_debts_ns(now_ms, state.rate_debts_ns);
        }
        inbound
    }
}
