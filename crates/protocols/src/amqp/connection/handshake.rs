//! The login and the opening of the virtual host in an AMQP 0-9-1 handshake.
//!
//! In a cluster, a *resumable* client can continue on the next leader of its virtual host. Its
//! *ticket* describes its login to that leader, and its *record* is the state that is replicated
//! for it.

use menzil_amqp::{Action, AuthError, Negotiated, OpenError};
use menzil_base::log;
use menzil_base::login::LoginRefused;
use menzil_model::Name;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::connection_view::{ChannelHandshake, ClientInfo, Handshake};

use super::Connection;
use crate::connection::{ConnectionState, OpenFailure, ServerClose, await_catalog};
use crate::sasl::Response;

impl Connection {
    /// Answers `connection.start-ok` or `connection.update-secret`.
    pub(super) async fn log_in(&mut self, response: Response) {
        let ConnectionState {
            node, connection, ..
        } = &self.state;
        // A connection that has already logged in is renewing its credentials.
        let is_renewal = connection.identity().is_some();
        if !is_renewal && let Err(reason) = await_catalog(node, connection).await {
            return self.refuse_for_now(&reason);
        }

        let claimed_user = Name::truncated_from(&response.user(node, connection));
        // There is no verdict if the connection has ended during the check.
        let Some(verdict) = response.log_in(self, is_renewal).await else {
            return;
        };
        if is_renewal && verdict.is_err() {
            // Tell the shard that the broker causes this close, so that no delivery counts as
            // failed.
            self.state.interrupt();
        }

        self.user = verdict.clone().unwrap_or(claimed_user);
        let now_ms = self.state.now_ms();
        self.inbound.restart_handshake_timer(now_ms);
        match verdict {
            Err(refused) if refused.is_temporary() => self.refuse_for_now(refused.retry_text()),
            verdict => {
                let verdict = verdict.map_err(auth_error);
                self.inbound
                    .authenticated(now_ms, verdict, &mut self.actions);
                self.send_ticket();
            }
        }
    }

    /// Answers `connection.open`. No later input is processed before the permissions are loaded.
    pub(super) async fn open(&mut self, virtual_host: &Name) {
        let verdict = match self.state.open_virtual_host(virtual_host).await {
            Ok(()) => {
                let handshake = handshake_info(self.inbound.negotiated());
                self.state.set_open(self.user.clone(), handshake);
                Ok(())
            }
            Err(OpenFailure::Refused(error)) => Err(error),
            Err(OpenFailure::Tunnelled) => return,
            Err(OpenFailure::Unavailable(reason)) => return self.refuse_for_now(&reason),
            Err(OpenFailure::LostLeader(_)) => {
                return self.refuse_for_now(&lost_leader_text(virtual_host));
            }
            Err(OpenFailure::Maintenance) => {
                // The client may disconnect without a `close-ok`, which would hide the cause.
                let reason = "the node is in maintenance mode";
                log::info(
                    "connection refused",
                    &self.state.connection.log_fields(&[("why", &reason)]),
                );
                return self.refuse_for_now(ServerClose::Maintenance.text());
            }
        };
        if verdict == Err(OpenError::Down) {
            self.refuse_for_now(LoginRefused::Unreachable.retry_text());
        } else {
            self.inbound
                .opened(self.state.now_ms(), verdict, &mut self.actions);
        }

        if verdict.is_ok() && self.state.is_resumable() {
            self.register_for_resumption().await;
        }
        self.execute_actions();
        self.reload_permissions();
    }

    /// Holds back `connection.open-ok` until the client's record is committed, so that any next
    /// leader can resume a client that has received it.
    async fn register_for_resumption(&mut self) {
        self.send_ticket();
        let reply = self.actions.pop_if(|last| matches!(last, Action::Send(_)));
        self.execute_actions();
        let ConnectionState {
            node, connection, ..
        } = &self.state;
        if let Some(shard) = connection.shard() {
            // If the leadership ends instead, the permission check that follows closes the
            // connection.
            let _ = node
                .until_stopped(node.log.sync(&shard.commit_progress))
                .await;
        }
        self.actions.extend(reply);
    }

    /// Refuses the connection for a temporary reason, so that the client tries again.
    fn refuse_for_now(&mut self, text: &str) {
        let now_ms = self.state.now_ms();
        self.inbound.refuse_for_now(now_ms, text, &mut self.actions);
    }
}

fn auth_error(refused: LoginRefused) -> AuthError {
    if refused == LoginRefused::NotLoopback {
        AuthError::NotLocal
    } else {
        AuthError::Refused
    }
}

/// Converts the negotiated parameters into the form that connection listings show.
pub(super) fn handshake_info(negotiated: Negotiated) -> Handshake {
    Handshake {
        protocol: "AMQP 0-9-1",
        timeout_seconds: negotiated.heartbeat_seconds,
        client: ClientInfo::Properties(negotiated.client_properties),
        channels: Some(Box::new(ChannelHandshake {
            auth_mechanism: negotiated.mechanism.name(),
            channel_max: negotiated.channel_max,
            frame_max: negotiated.frame_max,
        })),
    }
}
