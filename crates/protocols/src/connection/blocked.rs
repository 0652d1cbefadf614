//! The state of a publisher's connection while a memory or disk alarm blocks it.
//!
//! Blocked publishers must not use up the connections that consumers need to end the alarm. A
//! socket that is not read does not report its close, and heartbeats are suspended meanwhile, so it
//! is polled for a close and TCP keep-alive is turned on (ADR 0022).
//!
//! A *capacity alarm* is one that may last until consumers have drained their queues.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use menzil_base::log;
use menzil_node::connections::slot::uses_reserved_slots;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use rustix::net::sockopt;
use tokio::io::{Interest, Ready};

/// Whether an alarm blocks a connection. Times are milliseconds on the node's clock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockedState {
    /// No alarm blocks the connection.
    Unblocked,
    /// The client connected during the current alarm, and is not blocked yet.
    ConnectedDuringAlarm,
    /// The connection is blocked. Its socket is next checked for a close at `check_at_ms`.
    Blocked { check_at_ms: u64 },
    /// The peer has disconnected. Its unread input is kept until `until_ms`, in case the alarm
    /// ends.
    PeerGone { until_ms: u64 },
}

/// Why a blocked connection must end.
pub(crate) enum CloseCause {
    PeerGone,
    /// The client connected during the alarm, and the remaining connections are reserved for
    /// consumers.
    NearConnectionLimit,
}

impl BlockedState {
    pub(super) fn new(node: &Node) -> Self {
        if node.alarms.has_capacity_alarm() {
            Self::ConnectedDuringAlarm
        } else {
            Self::Unblocked
        }
    }

    /// When [`BlockedState::check`] is next due.
    pub(super) fn deadline(self) -> Option<u64> {
        match self {
            Self::Unblocked | Self::ConnectedDuringAlarm => None,
            Self::Blocked { check_at_ms: at_ms } | Self::PeerGone { until_ms: at_ms } => {
                Some(at_ms)
            }
        }
    }

    /// Updates the state before each wait of the connection, and returns the cause if it must end.
    /// `is_near_limit` checks connection limits other than the node's.
    pub(super) fn check(
        &mut self,
        node: &Node,
        connection: &ConnectionHandle,
        is_near_limit: impl FnOnce() -> bool,
    ) -> Option<CloseCause> {
        if !node.alarms.has_capacity_alarm() {
            self.unblock(connection);
            return None;
        }
        if node.alarms.blocked_reason(&connection.flow).is_none() {
            if *self != Self::ConnectedDuringAlarm {
                self.unblock(connection);
            }
            return None;
        }

        let now_ms = node.clock.now_ms();
        if self.deadline().is_some_and(|at_ms| now_ms < at_ms) {
            return None;
        }

        let check_at_ms = now_ms + CHECK_INTERVAL_MS;
        *self = match *self {
            Self::ConnectedDuringAlarm if is_node_near_limit(node) || is_near_limit() => {
                if let Some(shard) = connection.shard() {
                    // Tell the shard that the broker causes this close, so that no delivery counts
                    // as failed.
                    shard.batch(node).interrupt(connection.id);
                }
                return Some(CloseCause::NearConnectionLimit);
            }
            Self::Unblocked | Self::ConnectedDuringAlarm => {
                // This fails if the peer is gone, which the next check detects.
                let _ = enable_keepalive(connection);
                Self::Blocked { check_at_ms }
            }
            Self::Blocked { .. } if has_peer_closed(connection) => Self::PeerGone {
                until_ms: now_ms + node.settings.blocked_linger_seconds * 1000,
            },
            Self::Blocked { .. } => Self::Blocked { check_at_ms },
            Self::PeerGone { .. } => return Some(CloseCause::PeerGone),
        };
        None
    }

    /// Marks the connection as unblocked, and turns TCP keep-alive off if it was blocked.
    pub(super) fn unblock(&mut self, connection: &ConnectionHandle) {
        let was_blocked = matches!(self, Self::Blocked { .. } | Self::PeerGone { .. });
        *self = Self::Unblocked;
        if was_blocked && let Some(socket) = connection.socket() {
            let _ = sockopt::set_socket_keepalive(socket, false);
        }
    }
}

/// Whether the node's remaining connections are reserved for consumers.
fn is_node_near_limit(node: &Node) -> bool {
    uses_reserved_slots(
        node.connection_count() as u64,
        node.settings.connections_max as u64,
    )
}

/// Counts and logs a connection that ended while blocked, because messages may have been lost.
pub(super) fn report_closed_while_blocked(node: &Node, connection: &ConnectionHandle) {
    if !connection.flow.is_blocked.load(Ordering::Relaxed) {
        return;
    }
    node.metrics
        .closed_while_blocked
        .fetch_add(1, Ordering::Relaxed);
    if node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
        log::warn(
            "a publisher's connection ended while an alarm blocked it; its unconfirmed messages \
             may be lost",
            &connection.log_fields(&[]),
        );
    }
}

/// Whether a close or a reset has arrived, even behind unread bytes.
pub(super) fn has_peer_closed(connection: &ConnectionHandle) -> bool {
    let Some(socket) = connection.socket() else {
        // A client that another node forwards has a substream instead of a socket.
        return connection
            .substream()
            .is_some_and(|substream| substream.input_end().is_some());
    };
    let ready = pin!(socket.ready(Interest::READABLE));
    match ready.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(ready) => ready.map_or(true, Ready::is_read_closed),
        Poll::Pending => false,
    }
}

/// Turns on TCP keep-alive, because a dead host sends no close, and a close cannot arrive while
/// the receive window is full. For a forwarded client, the node that holds the socket does this.
pub(crate) fn enable_keepalive(connection: &ConnectionHandle) -> rustix::io::Result<()> {
    let Some(socket) = connection.socket() else {
        return Ok(());
    };
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)
}

const CHECK_INTERVAL_MS: u64 = 1000;
/// The idle time before the first probe, and the time between probes. A dead peer is detected after
/// two minutes, as it is with heartbeats at the default interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fifth_of_a_limit_is_kept() {
        for (limit, for_publishers) in [(0, 1), (1, 1), (2, 1), (20, 16), (10_000, 8000)] {
            assert!(!uses_reserved_slots(for_publishers, limit));
            assert!(uses_reserved_slots(for_publishers + 1, limit));
        }
    }
}
