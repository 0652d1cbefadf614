//! Keeps a connected bridge's session from dropping messages that the other broker has yet to take.
//!
//! MQTT does not say whether a broker blocks a client, throttles it or is only slow, so all three count.
//! Backpressure outlasts a connection, because a broker that blocks a client does not answer its PINGREQ
//! either. A broker that is unreachable stops no publisher, and neither does a bridge whose lines all have QoS 0.
//!
//! It makes every publish of the virtual host check its route, so it applies only around a backlog.

use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::log;
use menzil_model::QueueId;
use menzil_mqtt::codec::Qos;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::time::Instant;

use super::{Bridge, Direction};
use crate::status::{BridgeObstacle, Link, State};

/// How often a bridge with outgoing messages checks its session. A faster burst takes the session
/// beyond its limits, which are suspended while the bridge is connected.
const CHECK_PERIOD: Duration = Duration::from_millis(20);
/// How long backpressure outlasts a backlog, because the publishers that have waited send bursts.
const LINGER: Duration = Duration::from_secs(30);

pub(super) struct Backpressure<'a> {
    shard: &'a ShardDriver,
    link: &'a Link,
    client_id: &'a [u8],
    is_enabled: bool,
    check_at: Instant,
    /// `Some` while publishers wait before the session is full.
    ends_at: Option<Instant>,
    /// Whether the session was more than half full at the last check.
    has_backlog: bool,
    /// The session, while its limits are suspended for a connection.
    connected_session: Option<QueueId>,
}

impl<'a> Backpressure<'a> {
    pub(super) fn new(shard: &'a ShardDriver, link: &'a Link, bridge: &'a Bridge) -> Self {
        Self {
            shard,
            link,
            client_id: bridge.local_client_id.as_bytes(),
            is_enabled: bridge
                .routes(Direction::Out)
                .any(|route| route.qos != Qos::AtMostOnce),
            check_at: Instant::now(),
            ends_at: None,
            has_backlog: false,
            connected_session: None,
        }
    }

    /// Call this once the session is open for a connection to the other broker.
    pub(super) fn record_connection(&mut self) {
        if self.is_enabled {
            self.connected_session = self.shard.suspend_bridge_limits(self.client_id);
        }
    }

    /// A burst since the last check must begin the backpressure, so that the session keeps its excess.
    pub(super) fn record_disconnection(&mut self) {
        if let Some(session) = self.connected_session.take() {
            self.check(Instant::now());
            self.shard.restore_bridge_limits(session);
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    /// Begins or ends the backpressure, and returns when to do so again.
    pub(super) fn update(&mut self, is_sending: bool) -> Option<Instant> {
        if !is_sending && !self.has_backlog && self.ends_at.is_none() {
            return None;
        }
        let now = Instant::now();
        if now >= self.check_at {
            self.check(now);
        }
        Some(self.check_at)
    }

    fn check(&mut self, now: Instant) {
        self.check_at = now + CHECK_PERIOD;
        self.has_backlog = self
            .shard
            .inspect(|shard| shard.is_session_half_full(self.client_id));
        if self.has_backlog && self.is_enabled {
            self.extend(now);
        } else if self.ends_at.is_some_and(|at| at <= now) {
            self.end();
        }
    }

    /// Shows in the link's status why publishers may be waiting for a bridge that has no connection.
    pub(super) fn report_while_connecting(&self) {
        let mut status = self.link.status.lock();
        if self.ends_at.is_some() && status.state == State::Starting {
            status.bridge_obstacle = Some(BridgeObstacle::OtherBroker);
            status.blocked_reason =
                Some("the other broker has not answered CONNECT yet".to_owned());
        }
    }

    fn extend(&mut self, now: Instant) {
        // This is repeated, because an operator can delete the session.
        self.shard
            .begin_bridge_backpressure(self.client_id, &self.link.key.name.to_string());
        if self.ends_at.replace(now + LINGER).is_none() {
            let message =
                "a bridge's session is half full: its publishers will wait before it is full";
            self.link.log(log::warn, message, None);
        }
    }

    pub(super) fn end(&mut self) {
        self.has_backlog = false;
        if self.ends_at.take().is_some() {
            self.shard.end_bridge_backpressure(self.client_id);
        }
    }
}

impl Drop for Backpressure<'_> {
    fn drop(&mut self) {
        self.record_disconnection();
        // Links stop before clients do, and the publishers that wait must not continue in between.
        if !self.link.stops_with_node.load(Ordering::Acquire) {
            self.end();
        }
    }
}
