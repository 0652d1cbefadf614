//! The state of a connection that an alarm blocks.
//!
//! Blocked publishers must not use up the connections that consumers need to end the alarm. A
//! socket that is not read does not report its close, and heartbeats are suspended meanwhile, so it
//! is polled for a close and TCP keep-alive is turned on (ADR 0022).

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use menzil_base::log;
use menzil_node::connections::slot::takes_last_places;
use menzil_node::driver::Node;
use menzil_node::driver::link::ConnectionHandle;
use rustix::net::sockopt;
use tokio::io::{Interest, Ready};

/// Times are in the node's milliseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockedState {
    /// Not blocked.
    Free,
    /// Not blocked, and connected during the current alarm.
    Newcomer,
    /// The socket is next checked for a close at that time.
    Blocked { check_at_ms: u64 },
    /// The peer is gone. Its unread input waits until then for the alarm to end.
    Left { until_ms: u64 },
}

/// Why a blocked connection must end.
pub(crate) enum CloseCause {
    PeerGone,
    /// It connected during the alarm, and the remaining connections are reserved for consumers.
    NearLimit,
}

impl BlockedState {
    pub(super) fn new(node: &Node) -> Self {
        if node.alarms.needs_consumers() {
            Self::Newcomer
        } else {
            Self::Free
        }
    }

    /// When [`BlockedState::check`] is next due.
    pub(super) fn deadline(self) -> Option<u64> {
        match self {
            Self::Free | Self::Newcomer => None,
            Self::Blocked { check_at_ms: at_ms } | Self::Left { until_ms: at_ms } => Some(at_ms),
        }
    }

    /// Called before each wait. `is_near_limit` checks connection limits other than the node's.
    pub(super) fn check(
        &mut self,
        node: &Node,
        link: &ConnectionHandle,
        is_near_limit: impl FnOnce() -> bool,
    ) -> Option<CloseCause> {
        if !node.alarms.needs_consumers() {
            self.end(link);
            return None;
        }
        if node.alarms.blocked_reason(&link.flow).is_none() {
            if *self != Self::Newcomer {
                self.end(link);
            }
            return None;
        }
        let now_ms = node.clock.now_ms();
        let check_at_ms = now_ms + CHECK_INTERVAL_MS;
        let is_node_near_limit = || {
            let open = node.connection_count();
            takes_last_places(open as u64, node.settings.connections_max as u64)
        };
        *self = match *self {
            _ if self.deadline().is_some_and(|at_ms| now_ms < at_ms) => return None,
            Self::Newcomer if is_node_near_limit() || is_near_limit() => {
                if let Some(shard) = link.shard() {
                    shard.batch(node).interrupt(link.id);
                }
                return Some(CloseCause::NearLimit);
            }
            Self::Free | Self::Newcomer => {
                // This fails if the peer is gone, which the next check detects.
                let _ = probe(link);
                Self::Blocked { check_at_ms }
            }
            Self::Blocked { .. } if has_peer_closed(link) => Self::Left {
                until_ms: now_ms + node.settings.blocked_linger_seconds * 1000,
            },
            Self::Blocked { .. } => Self::Blocked { check_at_ms },
            Self::Left { .. } => return Some(CloseCause::PeerGone),
        };
        None
    }

    /// The socket is read again.
    pub(super) fn end(&mut self, link: &ConnectionHandle) {
        if std::mem::replace(self, Self::Free).deadline().is_some()
            && let Some(socket) = link.socket()
        {
            let _ = sockopt::set_socket_keepalive(socket, false);
        }
    }
}

/// Counts and logs a connection that ended while blocked, because messages may have been lost.
pub(super) fn report(node: &Node, link: &ConnectionHandle) {
    if !link.flow.is_blocked.load(Ordering::Relaxed) {
        return;
    }
    node.metrics.ended_blocked.fetch_add(1, Ordering::Relaxed);
    if node.alarms.log_limiter.take(node.clock.uptime_ms()) {
        log::warn(
            "a publisher's connection ended while an alarm blocked it; its unconfirmed messages \
             may be lost",
            &link.fields(&[]),
        );
    }
}

/// Whether a close or a reset has arrived, even behind unread bytes.
pub(super) fn has_peer_closed(link: &ConnectionHandle) -> bool {
    let Some(socket) = link.socket() else {
        return link.substream().is_some_and(|one| one.ending().is_some());
    };
    let ready = pin!(socket.ready(Interest::READABLE));
    match ready.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(ready) => ready.map_or(true, Ready::is_read_closed),
        Poll::Pending => false,
    }
}

/// Turns on TCP keep-alive: a dead host sends no close, and a close cannot pass a full window.
/// A tunnelled client is probed by its entry node.
pub(crate) fn probe(link: &ConnectionHandle) -> rustix::io::Result<()> {
    let Some(socket) = link.socket() else {
        return Ok(());
    };
    sockopt::set_tcp_keepidle(socket, PROBE_EVERY)?;
    sockopt::set_tcp_keepintvl(socket, PROBE_EVERY)?;
    sockopt::set_tcp_keepcnt(socket, PROBES)?;
    sockopt::set_socket_keepalive(socket, true)
}

const CHECK_INTERVAL_MS: u64 = 1000;
/// Two minutes in total, like two heartbeats at the default interval.
const PROBE_EVERY: Duration = Duration::from_secs(20);
const PROBES: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fifth_of_a_limit_is_kept() {
        for (most, for_publishers) in [(0, 1), (1, 1), (2, 1), (20, 16), (10_000, 8000)] {
            assert!(!takes_last_places(for_publishers, most));
            assert!(takes_last_places(for_publishers + 1, most));
        }
    }
}
