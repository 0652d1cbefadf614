//! Opens a virtual host for a connection, and checks its permissions again when they change.

use menzil_amqp::{Negotiated, OpenError};
use menzil_base::log;
use menzil_base::login::LoginRefused;
use menzil_model::Name;
use menzil_node::access::{Ask, Guard};
use menzil_node::driver::connection_view::{ChannelHandshake, ClientInfo, Handshake};
use menzil_node::driver::link::Link;
use menzil_node::slot::{ConnectionSlot, close_reason, is_led_elsewhere, lost_leader_text};
use menzil_node::users::Tag;

use super::Connection;

/// What a connection may do in its virtual host.
#[derive(Default)]
pub(super) struct Authorization {
    /// `None` if the user may do everything.
    pub(super) guard: Option<Box<Guard>>,
    pub(super) expires_at_ms: Option<u64>,
    is_impersonator: bool,
}

impl Connection {
    /// Answers `connection.open`. No later input is processed before the guard is in place.
    pub(super) async fn open(&mut self, virtual_host: &Name) {
        let (node, link) = (&self.state.node, &self.state.link);
        let ask = Ask::virtual_host(virtual_host.as_bytes());
        let slot = match link.identity() {
            Some(identity) => ConnectionSlot::take(node, link, &identity, ask).await,
            None => Err(OpenError::Refused),
        };
        if slot.is_err() && is_led_elsewhere(node, virtual_host) {
            return self.refuse_for_now(&lost_leader_text(virtual_host));
        }
        let verdict = slot.map(|slot| self.state.slot = Some(slot));
        // Logged now, because many clients disconnect without completing the closing handshake.
        if let Err(error) = verdict
            && node.refusals_logged.take(node.clock.uptime_ms())
        {
            log_refusal(link, virtual_host, why_not_opened(error));
        }
        if verdict.is_ok() {
            self.state
                .set_open(self.user.clone(), handshake(self.inbound.negotiated()));
        }
        let now_ms = node.clock.now_ms();
        if verdict == Err(OpenError::Down) {
            self.refuse_for_now(LoginRefused::Unreachable.retry_text());
        } else {
            self.inbound.opened(now_ms, verdict, &mut self.actions);
        }
        self.execute_actions();
        self.review();
    }

    /// Gives the connection the permissions that a new login would get, or closes it.
    pub(super) fn review(&mut self) {
        let (node, link) = (&self.state.node, &self.state.link);
        let Some((identity, shard)) = link.identity().zip(link.shard()) else {
            return;
        };
        let now_ms = node.clock.now_ms();
        self.access.guard = Guard::of(&identity, &shard.name, None, now_ms);
        if let Some(why) = close_reason(node, link, &identity) {
            self.access.expires_at_ms = None;
            self.force_close(&why);
            return;
        }
        self.access.expires_at_ms = identity.expires_at_ms;
        self.access.is_impersonator = identity.tags_now().has(Tag::Impersonator);
        self.review_consumers();
    }

    /// Cancels consumers that lost their permission. Those that await the backend's answer stay.
    pub(super) fn review_consumers(&mut self) {
        let Some(shard) = self.state.link.shard() else {
            return;
        };
        let guard = &mut self.access.guard;
        shard.batch(&self.state.node).review_connection(
            (self.state.link.id, self.access.is_impersonator),
            &mut |subject| guard.as_mut().and_then(|guard| guard.may(subject)) != Some(false),
            &mut self.state.touched,
        );
        self.state.node.flush(&mut self.state.touched);
    }
}

/// The caller applies the log rate limit, and must not hold the shard.
pub(crate) fn log_refusal(link: &Link, vhost: &Name, why: &str) {
    let user = link
        .identity()
        .map_or_else(Name::empty, |identity| identity.name.clone());
    log::warn(
        "access refused",
        &link.fields(&[("user", &user), ("virtual_host", vhost), ("why", &why)]),
    );
}

fn handshake(negotiated: Negotiated) -> Handshake {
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

pub(crate) fn why_not_opened(error: OpenError) -> &'static str {
    match error {
        OpenError::NotFound => "virtual host not found",
        OpenError::Refused => "the user has no permissions in this virtual host",
        OpenError::Down => "the authentication backend is unreachable",
        OpenError::VhostLimit(_) => "the virtual host has reached its connection limit",
        OpenError::UserLimit(_) => "the user has reached its connection limit",
        OpenError::NodeLimit(_) => "the node has reached its connection limit",
    }
}
