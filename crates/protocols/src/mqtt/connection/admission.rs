//! Admits an MQTT client, and checks it again after a reload or a change to its user.
//!
//! The *shard* is the state of the virtual host. In a cluster, a client whose virtual host is led
//! by another node is *tunnelled*, which means that its bytes are forwarded to that leader. A
//! *renewal* is the re-authentication of a connected client.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::host::is_loopback;
use menzil_base::log;
use menzil_model::{Escaped, Name};
use menzil_mqtt::codec::{ReasonCode, Version};
use menzil_mqtt::{Admission, Login};
use menzil_node::auth::access::{Identity, Right};
use menzil_node::auth::login::MqttLoginContext;
use menzil_node::auth::sessions::anonymous::offline_session;
use menzil_node::connections::slot::{failover_reason, is_led_elsewhere, lost_leader_text};
use menzil_node::driver::connection_view::{ClientInfo, Handshake};
use menzil_node::driver::shard_driver::ShardDriver;

use super::super::login::{self, LoginRefusal, LoginStep};
use super::super::service::ReloadableSettings;
use super::Connection;
use crate::connection::{self, ConnectionState, Route, await_catalog};

/// Why a client's access is reviewed.
#[derive(Clone, Copy)]
pub(super) enum ReviewCause {
    /// The session has just opened, so the review is never skipped.
    SessionOpened,
    /// The review is skipped unless the settings or the permissions have changed.
    PossibleChange,
}

impl Connection {
    /// Decides on a login. The protocol's state machine then continues with the input that it
    /// buffered.
    pub(super) async fn handle_login(&mut self, login: &mut Login) {
        let reloadable = self.service.reloadable_settings();
        if let Some(reason) = reloadable.redirect
            && !login.is_renewal
        {
            self.redirect(reason, &reloadable);
            return;
        }
        if self.state.node.refuses_client(&self.state.connection) && !login.is_renewal {
            self.redirect_or_disconnect(ReasonCode::ServerUnavailable);
            return;
        }
        // The connection rate is checked before the password, because hashing passwords is the main
        // cost when many clients connect at once.
        let is_connect = !login.is_renewal && self.pending().challenge.is_none();
        if is_connect && !self.service.try_count_connect(self.state.now_ms()) {
            let reason = ReasonCode::ConnectionRateExceeded;
            return self.refuse_by_limit(login, reason, "mqtt_connects_per_second");
        }

        let admission = match self.log_in(login).await {
            None => return,
            Some(Ok(LoginStep::Authenticated(identity, data))) => Admission::Granted {
                user: self.service.intern_owner(self.stored_owner(&identity)),
                data,
            },
            Some(Ok(LoginStep::Challenged(challenge, data))) => {
                self.pending().challenge = Some(challenge);
                Admission::Challenge { data }
            }
            Some(Err(LoginRefusal {
                reason,
                explanation,
            })) => {
                self.log_refused_login(login, reason, explanation);
                Admission::Refused { reason }
            }
        };
        self.apply_admission(login, admission);
    }

    fn log_refused_login(&self, login: &Login, code: ReasonCode, explanation: &'static str) {
        let ConnectionState {
            node, connection, ..
        } = &self.state;
        let user = escape_for_log(login::claimed_user(
            &self.service,
            login,
            connection.certificate(),
        ));
        let client_id = escape_for_log(self.inbound.client_id());
        let mut fields = connection.log_fields(&[
            ("client_id", &client_id),
            ("user", &user),
            ("why", &explanation),
        ]);
        let non_local_reason = self.non_local_reason();
        if code == ReasonCode::NotAuthorized
            && let Some(reason) = &non_local_reason
        {
            fields.push(("not_loopback", reason));
        }
        node.logins.log_refusal(node.clock.uptime_ms(), &fields);
    }

    /// Passes the decision to the state machine, and shows the connection in listings if the login
    /// has opened it.
    fn apply_admission(&mut self, login: &Login, admission: Admission) {
        let now_ms = self.state.now_ms();
        let opens_session = !login.is_renewal && matches!(admission, Admission::Granted { .. });
        if opens_session {
            // The ticket describes the login to a later leader, and must precede CONNACK.
            self.send_ticket();
        }

        let mut exceeds_session_limit = false;
        self.in_batch(|inbound, executor| {
            exceeds_session_limit =
                opens_session && !executor.can_open_session(inbound.client_id());
            if !exceeds_session_limit {
                inbound.authenticated(now_ms, admission, executor);
            }
        });
        if opens_session && let Some(shard) = self.state.connection.shard().cloned() {
            self.restart_expiry_if_refused(&shard, &Arc::clone(&self.access.identity));
        }
        if exceeds_session_limit {
            self.refuse_by_limit(login, ReasonCode::QuotaExceeded, "mqtt_sessions_max");
            return;
        }

        if opens_session && let Some(version) = self.inbound.expand().version() {
            let handshake = Handshake {
                protocol: protocol_name(version, self.service.websocket.is_some()),
                timeout_seconds: self.inbound.expand().keep_alive_seconds(),
                client: ClientInfo::Id(self.inbound.client_id().clone()),
                channels: None,
            };
            self.state.set_open(self.access.user().clone(), handshake);
        }
        self.review_access(if opens_session {
            ReviewCause::SessionOpened
        } else {
            ReviewCause::PossibleChange
        });
        // Continue with the packets that the client sent after its login.
        self.decode(&[]);
    }

    /// Authenticates the client and opens its virtual host. Returns `None` if the connection has
    /// ended or was tunnelled, so that no answer is needed from this node.
    async fn log_in(&mut self, login: &mut Login) -> Option<Result<LoginStep, LoginRefusal>> {
        if !login.is_renewal
            && let Err(reason) = await_catalog(&self.state.node, &self.state.connection).await
        {
            self.close_for_reconnect(&reason);
            return None;
        }
        let mapped = self.mapped_virtual_host();
        // As in RabbitMQ, the mappings take precedence for a client with a certificate.
        let may_choose = mapped.is_none() || self.state.connection.certificate().is_none();
        let named = may_choose
            .then(|| self.take_virtual_host_prefix(login))
            .flatten();
        let mut vhost = named
            .or_else(|| mapped.clone())
            .unwrap_or_else(|| self.service.vhost.clone());
        // A client that names a virtual host in its user name is routed only after authentication,
        // because anonymous and certificate-only clients cannot choose their virtual host.
        if mapped.is_none() && vhost == self.service.vhost && !self.route_here(&vhost).await {
            return None;
        }

        let service = Arc::clone(&self.service);
        let address = self.address();
        let context = Some(MqttLoginContext {
            client_id: &login.client_id,
            vhost: vhost.as_bytes(),
        });
        let challenge = self.pending().challenge.take();
        let step = login::authenticate(self, &service, login, challenge, address, context).await?;

        // Re-authentication keeps the permissions; a different user is disconnected.
        if let Ok(LoginStep::Authenticated(identity, _)) = &step
            && !login.is_renewal
        {
            if !self.has_own_permissions(identity) {
                vhost = self.service.vhost.clone();
            } else if identity.is_anonymous {
                vhost = mapped.unwrap_or_else(|| self.service.vhost.clone());
            }
            if !self.route_here(&vhost).await {
                return None;
            }
            if let Some(shard) = self.state.node.shards.get(vhost.as_bytes()) {
                connection::await_earlier_input(&shard, &login.client_id).await;
            }
            if let Err(refused) = self.open_virtual_host(identity.clone(), &vhost).await {
                if let Some(shard) = self.state.node.shards.get(vhost.as_bytes()) {
                    self.restart_expiry_if_refused(&shard, identity);
                }
                // If the leader has changed meanwhile, the client is told to reconnect instead.
                if !is_led_elsewhere(&self.state.node, &vhost) {
                    return Some(Err(refused));
                }
                self.close_for_reconnect(&lost_leader_text(&vhost));
                return None;
            }
        }
        Some(step)
    }

    /// Restarts the expiry interval of an authenticated client's session if the session is still
    /// offline after its CONNECT. A session must not expire because the broker refuses its client.
    fn restart_expiry_if_refused(&mut self, shard: &ShardDriver, identity: &Identity) {
        let node = &self.state.node;
        let mut batch = shard.batch(node);
        if let Some(id) = offline_session(node, batch.shard(), identity, self.inbound.client_id()) {
            batch.renew_session_expiry(id, &mut self.state.flush_list);
        }
        drop(batch);
        node.flush(&mut self.state.flush_list);
    }

    /// Returns true if this node serves the client. Otherwise the client is tunnelled or closed.
    async fn route_here(&mut self, vhost: &Name) -> bool {
        self.state.record_client_id(self.inbound.client_id());
        match self.state.route(vhost).await {
            Route::Local => return true,
            Route::Tunnel => {}
            Route::Refused(reason) => self.close_for_reconnect(&reason),
        }
        false
    }

    /// Closes the connection for a temporary reason, so that the client connects again.
    pub(super) fn close_for_reconnect(&mut self, text: &str) {
        let now_ms = self.state.now_ms();
        self.in_batch(|inbound, executor| inbound.close_for_now(now_ms, text, executor));
    }

    /// Refuses a login because the limit of the named setting is reached.
    fn refuse_by_limit(&mut self, login: &Login, reason: ReasonCode, setting: &str) {
        let clock = self.state.node.clock;
        if self.service.should_log_denial(clock.uptime_ms()) {
            let user =
                login::claimed_user(&self.service, login, self.state.connection.certificate());
            self.warn("client refused by a limit", user, &[("setting", &setting)]);
        }
        let now_ms = clock.now_ms();
        let refused = Admission::Refused { reason };
        self.in_batch(|inbound, executor| inbound.authenticated(now_ms, refused, executor));
    }

    /// Checks the client as a new login would be checked, and applies its current permissions.
    pub(super) fn review_access(&mut self, cause: ReviewCause) {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let reload_count = self.service.reload_count();
        let is_reloaded = reload_count != self.seen_reload_count;
        let is_outdated =
            connection.shard().is_some() && (connection.take_permission_check() || is_reloaded);
        if !is_outdated && matches!(cause, ReviewCause::PossibleChange) {
            return;
        }
        self.seen_reload_count = reload_count;
        if let Some(reason) = failover_reason(node, connection) {
            // This node no longer leads, so output that waits for a commit can never be sent.
            connection::discard_uncommitted(node, connection);
            return self.close_for_reconnect(&reason);
        }

        let reloadable = self.service.reloadable_settings();
        let identity = Arc::clone(&self.access.identity);
        let close_reason = self.revoke_if_invalid(&identity);
        let has_other_files = is_outdated && identity.listener_scope != self.service.scope();
        if close_reason.is_none() && reloadable.redirect.is_some() {
            connection.close("mqtt_redirect is set");
        }

        // The permissions are applied even if the connection closes, because its session remains.
        if is_outdated {
            self.authorize(identity);
        }
        if is_reloaded {
            self.in_batch(|inbound, executor| inbound.permissions_changed(executor));
        }
        self.review_subscriptions();
        if let Some(reason) = close_reason {
            // This disconnects the client whose login was revoked.
            self.redirect(reason, &reloadable);
        } else if has_other_files {
            self.close_for_reconnect("the listener's users or rules are now in other files");
        }
    }

    /// Revokes a login that is no longer valid, and returns the reason code for the client.
    fn revoke_if_invalid(&self, identity: &Identity) -> Option<ReasonCode> {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let reason = match self
            .service
            .check_anonymous_identity(identity, self.address())
        {
            Ok(()) => self
                .access
                .revocation_reason(node, connection, self.address())?,
            Err(refusal) => refusal.explanation.to_owned(),
        };
        let user = identity.name.as_bytes();
        self.warn("login is no longer valid", user, &[("why", &reason)]);

        let has_expired = identity.has_expired(&node.clock);
        self.state.revoke(has_expired);
        if has_expired {
            // This code tells the client to reconnect with a new token.
            Some(ReasonCode::MaximumConnectTime)
        } else {
            Some(ReasonCode::NotAuthorized)
        }
    }

    /// Returns the server to which the client is sent while this node is drained for maintenance.
    /// That is the configured server, or else another node of the cluster.
    pub(super) fn alternate_server(&self) -> Option<String> {
        let node = &self.state.node;
        let connection = &self.state.connection;
        if !node.drain_closes_connection(connection) {
            return None;
        }
        self.service
            .reloadable_settings()
            .server_reference
            .clone()
            .or_else(|| node.alternate_server(connection))
    }

    /// Redirects the client if another server is known, and otherwise disconnects it.
    pub(super) fn redirect_or_disconnect(&mut self, fallback_reason: ReasonCode) {
        if let Some(server) = self.alternate_server() {
            let now_ms = self.state.now_ms();
            let reason = ReasonCode::UseAnotherServer;
            self.in_batch(|inbound, executor| {
                inbound.redirect(now_ms, reason, Some(&server), executor);
            });
            return;
        }
        let reloadable = self.service.reloadable_settings();
        let reason = match reloadable.server_reference {
            Some(_) => ReasonCode::UseAnotherServer,
            None => fallback_reason,
        };
        self.redirect(reason, &reloadable);
    }

    /// Disconnects the client with this reason code and the configured server reference, if any.
    pub(super) fn redirect(&mut self, reason: ReasonCode, reloadable: &ReloadableSettings) {
        let now_ms = self.state.now_ms();
        let server = reloadable.server_reference.as_deref();
        self.in_batch(|inbound, executor| inbound.redirect(now_ms, reason, server, executor));
    }

    /// Returns the client's address for access checks. A WebSocket client that must not count as a
    /// loopback client gets the unspecified address.
    pub(super) fn address(&self) -> IpAddr {
        match self.non_local_reason() {
            Some(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            None => self.state.connection.peer.ip(),
        }
    }

    /// Why a WebSocket client with a loopback address does not count as a loopback client.
    fn non_local_reason(&self) -> Option<&str> {
        if !is_loopback(self.state.connection.peer.ip()) {
            return None;
        }
        match self.websocket.as_deref() {
            Some(websocket) => websocket.non_local_reason(),
            None => self.pending.as_ref()?.non_local_reason.as_deref(),
        }
    }

    /// Counts denied publishes. Only the first denial of each connection is logged, subject to a
    /// rate limit.
    pub(super) fn log_denied_publish(&mut self, count: u64, topic: &[u8], is_oversized: bool) {
        let node = &self.state.node;
        node.mqtt_denied.fetch_add(count, Ordering::Relaxed);
        if !self.denials_logged.publish && self.service.should_log_denial(node.clock.uptime_ms()) {
            self.denials_logged.publish = true;
            let message = "publish denied; further denials on this connection are not logged";
            let reason = if is_oversized {
                "the payload exceeds mqtt_payload_bytes_max (message_size_limit)".into()
            } else {
                self.access.publish_denial_reason(topic)
            };
            let user = self.access.user().as_bytes();
            self.warn(
                message,
                user,
                &[("topic", &escape_for_log(topic)), ("why", &reason)],
            );
        }
    }

    /// Logs a connection's first denial, subject to a rate limit.
    pub(super) fn log_denied_subscription(&mut self, filter: &[u8]) {
        let now_ms = self.state.node.clock.uptime_ms();
        if !self.denials_logged.subscription && self.service.should_log_denial(now_ms) {
            self.denials_logged.subscription = true;
            let permission = self.access.missing_permission(Right::Read, filter);
            let message = format!("subscription denied: the client needs {permission}");
            let user = self.access.user().as_bytes();
            self.warn(&message, user, &[("filter", &escape_for_log(filter))]);
        }
    }

    fn warn(&self, message: &str, user: &[u8], extra_fields: &[log::Field<'_>]) {
        let client_id = escape_for_log(self.inbound.client_id());
        let user = escape_for_log(user);
        let mut fields = self
            .state
            .connection
            .log_fields(&[("client_id", &client_id), ("user", &user)]);
        fields.extend_from_slice(extra_fields);
        log::warn(message, &fields);
    }
}

/// The kinds of denial already logged for a connection.
#[derive(Default)]
pub(super) struct LoggedDenials {
    publish: bool,
    subscription: bool,
}

/// A client-supplied name, truncated and escaped for the log.
pub(super) fn escape_for_log(name: &[u8]) -> Escaped<'_> {
    Escaped(name.get(..LOGGED_BYTES_MAX).unwrap_or(name))
}

pub(super) fn protocol_name(version: Version, is_websocket: bool) -> &'static str {
    match (version, is_websocket) {
        (Version::V3_1, false) => "MQTT 3-1",
        (Version::V3_1_1, false) => "MQTT 3-1-1",
        (Version::V5, false) => "MQTT 5-0",
        (Version::V3_1, true) => "Web MQTT 3-1",
        (Version::V3_1_1, true) => "Web MQTT 3-1-1",
        (Version::V5, true) => "Web MQTT 5-0",
    }
}

const LOGGED_BYTES_MAX: usize = 256;
