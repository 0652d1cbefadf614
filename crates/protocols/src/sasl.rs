//! SASL for AMQP and streams: the mechanisms offered to a client, and authentication with one.

use std::pin::pin;
use std::sync::Arc;

use menzil_amqp::{Mechanism, SessionConfig};
use menzil_base::Secret;
use menzil_base::config::Settings;
use menzil_base::login::{Attempt, LoginRefused};
use menzil_model::{Escaped, Name};
use menzil_node::auth::access::{Identity, PermissionCheck};
use menzil_node::auth::login::{
    is_login_disabled, login, login_preauthenticated, login_with_certificate,
};
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;

use crate::connection::{Handler, await_login};

/// The credentials of a login, or of the renewal of a secret.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) mechanism: Mechanism,
    pub(crate) user: Vec<u8>,
    pub(crate) password: Secret,
}

impl Response {
    /// Returns the user name that the client claims. It is empty for a certificate that names no
    /// user.
    pub(crate) fn user(&self, node: &Node, connection: &ConnectionHandle) -> Vec<u8> {
        let anonymous = &node.settings.amqp_anonymous_user;
        match self.mechanism {
            Mechanism::Plain | Mechanism::AmqPlain => self.user.clone(),
            Mechanism::Anonymous if anonymous.is_empty() => GUEST.into(),
            Mechanism::Anonymous => anonymous.as_bytes().to_vec(),
            Mechanism::External => connection
                .certificate()
                .and_then(|certificate| certificate.user_names.first())
                .map_or_else(Vec::new, |name| name.as_bytes().to_vec()),
        }
    }

    /// Authenticates the client, sets the connection's identity, and returns the user name. A
    /// refusal is logged. Returns `None` if the connection ended meanwhile.
    pub(crate) async fn log_in(
        self,
        handler: &mut impl Handler,
        is_renewal: bool,
    ) -> Option<Result<Name, LoginRefused>> {
        let state = handler.state();
        let node = Arc::clone(&state.node);
        let connection = Arc::clone(&state.connection);
        let user = self.user(&node, &connection);
        let result =
            await_login(handler, is_renewal, pin!(self.verify(&node, &connection))).await?;
        match result {
            Ok(identity) => {
                let name = identity.name.clone();
                connection.set_identity(identity);
                Some(Ok(name))
            }
            Err(refused) => {
                let escaped_user = Escaped(&user);
                let reason = refused.advice();
                let fields = connection.log_fields(&[("user", &escaped_user), ("why", &reason)]);
                node.logins.log_refusal(node.clock.uptime_ms(), &fields);
                Some(Err(refused))
            }
        }
    }

    /// Verifies the credentials, and returns the identity that they prove.
    async fn verify(
        self,
        node: &Node,
        connection: &ConnectionHandle,
    ) -> Result<Identity, LoginRefused> {
        // Only a token can be renewed. As in RabbitMQ, `connection.update-secret` succeeds for any
        // other login and changes nothing.
        if let Some(identity) = connection.identity()
            && identity.expires_at_ms.is_none()
            && connection.protocol.names().renews_only_tokens
        {
            return Ok(identity);
        }

        let user = &self.user(node, connection);
        let from = connection.peer.ip();
        let protocol = connection.client_protocol();
        let password = match self.mechanism {
            Mechanism::Plain | Mechanism::AmqPlain => self.password,
            Mechanism::Anonymous if !node.settings.amqp_anonymous_password.is_empty() => {
                Secret::new(node.settings.amqp_anonymous_password.as_str())
            }
            // Without a configured anonymous user, the client logs in as `guest` with the default
            // password. That grants nothing beyond RabbitMQ's well-known default login.
            Mechanism::Anonymous if node.settings.amqp_anonymous_user.is_empty() => {
                Secret::new(GUEST)
            }
            Mechanism::Anonymous => {
                // The configured anonymous user needs no password.
                return login_preauthenticated(node, user, from, protocol).await;
            }
            Mechanism::External if is_login_disabled(node, self.mechanism.name()) => {
                return Err(LoginRefused::Unproved("the mechanism EXTERNAL is disabled"));
            }
            Mechanism::External => {
                let certificate = connection.certificate().ok_or(LoginRefused::Credentials)?;
                let mqtt_context = None;
                let accepts_unknown_user = false;
                return login_with_certificate(
                    node,
                    certificate,
                    from,
                    protocol,
                    mqtt_context,
                    accepts_unknown_user,
                )
                .await;
            }
        };
        let attempt = Attempt {
            user,
            password,
            from,
            protocol,
        };
        let identity = login(node, attempt).await?;

        check_renewal(node, connection, &identity).await?;
        Ok(identity)
    }
}

/// Checks that a new secret keeps the connection's user and its access to the open virtual host. A
/// first login has no previous user and no open virtual host, and always passes.
async fn check_renewal(
    node: &Node,
    connection: &ConnectionHandle,
    identity: &Identity,
) -> Result<(), LoginRefused> {
    if let Some(previous) = connection.identity()
        && previous.name != identity.name
    {
        return Err(USER_MISMATCH);
    }
    if let Some(shard) = connection.shard() {
        let check = PermissionCheck::virtual_host(shard.name.as_bytes());
        // The answer is `None` if the authorization backend is unavailable.
        let has_access = identity
            .is_permitted(&node.users, check)
            .await
            .ok_or(LoginRefused::Unreachable)?;
        if !has_access {
            return Err(LoginRefused::Unproved(
                "the new secret grants no access to this virtual host",
            ));
        }
    }
    Ok(())
}

/// The mechanisms that a client can use now.
pub(crate) fn offered_mechanisms(node: &Node, has_certificate: bool) -> Vec<Mechanism> {
    let offers_external = has_certificate && !is_login_disabled(node, Mechanism::External.name());
    configured_mechanisms(&node.settings, offers_external)
}

/// The mechanisms in `amqp_mechanisms`, with or without EXTERNAL.
pub(crate) fn configured_mechanisms(settings: &Settings, offers_external: bool) -> Vec<Mechanism> {
    settings
        .amqp_mechanisms
        .iter()
        .filter_map(|name| {
            Mechanism::ALL
                .into_iter()
                .find(|mechanism| mechanism.name() == name)
        })
        .filter(|mechanism| offers_external || *mechanism != Mechanism::External)
        .collect()
}

/// Returns the listener's configuration for one connection. A client with a certificate gets a copy
/// that may also offer the mechanism EXTERNAL.
pub(crate) fn session_config(
    node: &Node,
    listener_config: &Arc<SessionConfig>,
    connection: &ConnectionHandle,
) -> Arc<SessionConfig> {
    let mut config = Arc::clone(listener_config);
    if connection.certificate().is_some() {
        Arc::make_mut(&mut config).mechanisms = offered_mechanisms(node, true);
    }
    config
}

pub(crate) const USER_MISMATCH: LoginRefused =
    LoginRefused::Unproved("the new secret belongs to a different user");

const GUEST: &str = "guest";
