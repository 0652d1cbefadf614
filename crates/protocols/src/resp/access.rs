//! Logs Redis clients in, and checks their access again after a reload or a change to their user.
//!
//! A client may log in more than once. Its session then passes to the new user.
//!
//! Each Redis connection is served as a clean MQTT session, so it uses MQTT's logins, permissions
//! and limits.

use std::sync::Arc;

use bytes::Bytes;
use menzil_base::log;
use menzil_core::{Command, SessionOpen, SessionRequest};
use menzil_model::{TableBuilder, Value};
use menzil_mqtt::codec::{ReasonCode, Version};
use menzil_mqtt::{Login, Secret};
use menzil_node::auth::access::{Identity, PermissionCheck};
use menzil_node::auth::sessions::anonymous;
use menzil_node::connections::slot::{
    ConnectionSlot, failover_reason, is_led_elsewhere, lost_leader_text,
};
use menzil_node::driver::connection_view::{ClientInfo, Handshake};
use menzil_resp::escape_for_display;

use super::connection::{Connection, NOAUTH};
use crate::connection::{Handler as _, await_catalog, begin_review, end_review};
use crate::mqtt::login::{self, LoginRefusal, LoginStep};

impl Connection {
    /// Logs in with a user name and password, or anonymously. An error is the reply for the client.
    /// Returns `None` if the connection ended meanwhile.
    pub(super) async fn log_in(
        &mut self,
        credentials: Option<(Bytes, Secret)>,
    ) -> Option<Result<(), String>> {
        let node = &self.state.node;
        let vhost = &self.client.service.vhost;
        let unavailable_reason = if is_led_elsewhere(node, vhost) {
            Some(lost_leader_text(vhost))
        } else {
            await_catalog(node, &self.state.connection).await.err()
        };
        if let Some(reason) = unavailable_reason {
            self.close_for_reconnect(&reason);
            return None;
        }

        let (user, password) = credentials.unzip();
        let login = Login {
            replaced_client_id: None,
            version: Version::V5,
            client_id: self.client.id.clone(),
            user,
            password,
            step: None,
            is_renewal: false,
        };
        let outcome = match self.check_credentials(&login).await? {
            Ok(identity) => self.open(identity).await,
            Err(refused) => Err(refused),
        };
        Some(outcome.map_err(|refused| self.refuse(&login, refused)))
    }

    /// Authenticates the client. Returns `None` if the connection has ended meanwhile.
    async fn check_credentials(&mut self, login: &Login) -> Option<Result<Identity, LoginRefusal>> {
        let service = Arc::clone(&self.client.service);
        if self.state.node.refuses_client(&self.state.connection) && !self.client.has_session {
            return Some(Err(temporary_refusal("the node is in maintenance mode")));
        }
        if !service.try_count_connect(self.state.now_ms()) {
            return Some(Err(temporary_refusal(
                "mqtt_connects_per_second is exceeded",
            )));
        }
        let from = self.state.connection.peer.ip();
        // A Redis login has neither a SCRAM challenge nor an MQTT session to name.
        match login::authenticate(self, &service, login, None, from, None).await? {
            Ok(LoginStep::Authenticated(identity, _)) => Some(Ok(identity)),
            Ok(LoginStep::Challenged(..)) => Some(Err(temporary_refusal("SCRAM is not supported"))),
            Err(refused) => Some(Err(refused)),
        }
    }

    /// Opens the virtual host and the session for that user.
    async fn open(&mut self, identity: Identity) -> Result<(), LoginRefusal> {
        let vhost = self.client.service.vhost.clone();
        let check = PermissionCheck {
            client_id: Some(self.client.id.as_ref()),
            ..PermissionCheck::virtual_host(vhost.as_bytes())
        };
        // A slot is the connection's share of the connection limits. Release the previous user's
        // slot, so that the connection does not count twice. If it gets no new slot, `refuse`
        // closes the connection.
        self.state.slot = None;
        let slot =
            ConnectionSlot::acquire(&self.state.node, &self.state.connection, &identity, check)
                .await?;
        if !self.client.has_session {
            self.open_session(&identity)?;
        }
        self.state.slot = Some(slot);
        let identity = Arc::new(identity);
        self.state.connection.set_identity(Arc::clone(&identity));
        self.client.access.identity = identity;
        self.client.is_logged_in = true;
        self.review_access();
        self.update_listing();
        Ok(())
    }

    /// Opens the MQTT session that holds the client's subscriptions, and ends with the connection.
    fn open_session(&mut self, identity: &Identity) -> Result<(), LoginRefusal> {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let shard = connection
            .shard()
            .ok_or_else(|| temporary_refusal("the virtual host is not open"))?;
        let mut batch = shard.batch(node);
        let sessions_max = node.settings.mqtt_sessions_max;
        if sessions_max > 0 && batch.shard().session_count() >= sessions_max {
            return Err(temporary_refusal("mqtt_sessions_max is reached"));
        }
        let open = SessionOpen {
            repeats_refused: false,
            client_id: self.client.id.clone(),
            user: anonymous::session_owner(node, identity).encode(),
            clean_start: true,
            expiry: 0,
            receive_max: 1,
            will: None,
            exchange: None,
            rights: None,
        };
        let command = Command::Session {
            connection: connection.id,
            request: SessionRequest::Open(Box::new(open)),
        };
        batch.add_connection(connection);
        batch.execute(command, &mut self.state.flush_list);
        drop(batch);
        node.flush(&mut self.state.flush_list);
        self.client.has_session = true;
        Ok(())
    }

    /// Logs a refused login, and returns the reply.
    fn refuse(&mut self, login: &Login, refusal: LoginRefusal) -> String {
        let LoginRefusal {
            reason,
            explanation,
        } = refusal;
        let node = &self.state.node;
        let connection = &self.state.connection;
        let service = &self.client.service;
        let user = escape_for_display(login::claimed_user(
            service,
            login,
            connection.certificate(),
        ));
        let fields = connection.log_fields(&[
            ("protocol", &"resp"),
            ("user", &user),
            ("why", &explanation),
        ]);
        node.logins.log_refusal(node.clock.uptime_ms(), &fields);

        let is_permanent = matches!(
            reason,
            ReasonCode::BadCredentials | ReasonCode::NotAuthorized
        );
        let reply = if !is_permanent {
            format!("ERR login refused, try again later: {explanation}")
        } else if login.user.is_some() {
            "WRONGPASS invalid username-password pair or user is disabled.".to_owned()
        } else {
            self.client.must_authenticate = true;
            NOAUTH.to_owned()
        };
        // A repeated login releases the previous user's slot before it asks for a new one.
        let has_lost_slot = self.client.has_session && self.state.slot.is_none();
        if has_lost_slot {
            if let Some(outbound) = connection.outbound().resp() {
                outbound.reply(menzil_resp::Reply::Error(&reply));
            }
            self.end(log::info, "the new user may not open the virtual host");
        }
        reply
    }

    /// Shows the connection in listings, with its current user and name.
    pub(super) fn update_listing(&self) {
        let client_id = Value::LongString(&self.client.id);
        let mut properties = TableBuilder::new().field("client_id", client_id);
        if !self.client.name.is_empty() {
            properties = properties.field("connection_name", Value::LongString(&self.client.name));
        }
        let handshake = Handshake {
            protocol: "RESP",
            timeout_seconds: 0,
            client: ClientInfo::Properties(properties.build()),
            channels: None,
        };
        let user = self.client.access.user().clone();
        self.state.set_open(user, handshake);
    }

    /// After a login, a reload or a change to its user, applies the current rules and permissions.
    pub(super) fn review_access(&mut self) {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let client = &mut self.client;
        if !client.has_session || !connection.take_permission_check() {
            return;
        }
        if let Some(reason) = failover_reason(node, connection) {
            return self.close_for_reconnect(&reason);
        }

        let identity = Arc::clone(&client.access.identity);
        let from = connection.peer.ip();
        let revocation = match client.service.check_anonymous_identity(&identity, from) {
            Ok(()) => client.access.revocation_reason(node, connection, from),
            Err(refusal) => Some(refusal.explanation.to_owned()),
        };
        client.access.replace(
            client
                .service
                .authorize(identity, &client.id, node, connection),
        );
        if let Some(outbound) = connection.outbound().resp() {
            outbound.rights.clone_from(&client.access.topic_rights);
        }
        self.review_session();
        if let Some(reason) = revocation {
            self.end(log::warn, &format!("login is no longer valid: {reason}"));
        }
    }

    /// Applies the permissions to the session, which suspends or resumes its subscriptions.
    /// Subscriptions that await the authorization backend's answer are unchanged.
    pub(super) fn review_session(&mut self) {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let access = &mut self.client.access;
        let flush_list = &mut self.state.flush_list;
        let Some(shard) = connection.shard() else {
            return;
        };
        begin_review(access.permission_cache());
        let owner = anonymous::session_owner(node, &access.identity);
        let mut batch = shard.batch(node);
        if let Some(id) = batch.shard().session_of_connection(connection.id) {
            batch.set_session_owner(id, &owner, flush_list);
            batch.review_rules(id, access.topic_rights.clone(), flush_list);
            let only_suspends = false;
            access.review_session(id, only_suspends, &mut batch, flush_list);
        }
        drop(batch);
        end_review(access.permission_cache(), &mut self.state);
    }
}

/// Returns a temporary refusal, after which the client should try again.
fn temporary_refusal(explanation: &'static str) -> LoginRefusal {
    LoginRefusal {
        reason: ReasonCode::ServerUnavailable,
        explanation,
    }
}
