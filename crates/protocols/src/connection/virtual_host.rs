//! Opens a virtual host for a client that has logged in, and logs refused access.

use menzil_amqp::OpenError;
use menzil_base::log;
use menzil_core::Refusal;
use menzil_model::{Name, text_of};
use menzil_node::auth::access::PermissionCheck;
use menzil_node::connections::slot::{ConnectionSlot, is_led_elsewhere};
use menzil_node::driver::connection::ConnectionHandle;

use super::{ConnectionState, Route};

/// Why a virtual host was not opened on this node.
pub(crate) enum OpenFailure {
    Maintenance,
    /// The client is forwarded to the leader of the virtual host, on another node.
    /// [`ConnectionState::end_reason`] is set, and nothing more may be sent.
    Tunnelled,
    /// No node can serve the client now, for that reason. It is already logged.
    Unavailable(String),
    /// This node stopped leading the virtual host during the checks. Nothing is logged.
    LostLeader(OpenError),
    /// The client was refused with this error, which is already logged.
    Refused(OpenError),
}

impl<R> ConnectionState<R> {
    /// Finds the node that serves the client. If it is this one, checks the user's access and the
    /// connection limits, and attaches the connection to the shard.
    pub(crate) async fn open_virtual_host(&mut self, vhost: &Name) -> Result<(), OpenFailure> {
        if self.node.refuses_client(&self.connection) {
            return Err(OpenFailure::Maintenance);
        }
        match self.route(vhost).await {
            Route::Local => {}
            Route::Tunnel => return Err(OpenFailure::Tunnelled),
            Route::Refused(reason) => return Err(OpenFailure::Unavailable(reason)),
        }
        let check = PermissionCheck::virtual_host(vhost.as_bytes());
        let slot = match self.connection.identity() {
            Some(identity) => {
                ConnectionSlot::acquire(&self.node, &self.connection, &identity, check).await
            }
            None => Err(OpenError::Refused),
        };
        match slot {
            Ok(slot) => {
                self.slot = Some(slot);
                Ok(())
            }
            Err(error) if is_led_elsewhere(&self.node, vhost) => {
                Err(OpenFailure::LostLeader(error))
            }
            Err(error) => {
                // Logged now, because many clients disconnect without a closing handshake.
                self.log_open_error(vhost, error);
                Err(OpenFailure::Refused(error))
            }
        }
    }

    /// Logs why the virtual host was not opened, subject to a rate limit.
    pub(crate) fn log_open_error(&self, vhost: &Name, error: OpenError) {
        if self
            .node
            .refusal_log_limiter
            .try_acquire(self.node.clock.uptime_ms())
        {
            log_refusal(&self.connection, vhost, describe_open_error(error));
        }
    }
}

pub(crate) fn describe_open_error(error: OpenError) -> &'static str {
    match error {
        OpenError::NotFound => "virtual host not found",
        OpenError::Refused => "the user has no permissions in this virtual host",
        OpenError::Down => "the authentication backend is unreachable",
        OpenError::VhostLimit(_) => "the virtual host has reached its connection limit",
        OpenError::UserLimit(_) => "the user has reached its connection limit",
        OpenError::NodeLimit(_) => "the node has reached its connection limit",
    }
}

/// Logs a request that lacked a permission. The caller applies the log rate limit, and must not
/// hold the shard.
#[cold]
pub(crate) fn log_denial(connection: &ConnectionHandle, refusal: &Refusal) {
    if let Some(shard) = connection.shard() {
        let violation = menzil_amqp::refusal::violation(refusal, shard.name.as_bytes());
        log_refusal(connection, &shard.name, &text_of(&violation.detail));
    }
}

fn log_refusal(connection: &ConnectionHandle, vhost: &Name, reason: &str) {
    let user = connection
        .identity()
        .map_or_else(Name::empty, |identity| identity.name.clone());
    log::warn(
        "access refused",
        &connection.log_fields(&[("user", &user), ("virtual_host", vhost), ("why", &reason)]),
    );
}
