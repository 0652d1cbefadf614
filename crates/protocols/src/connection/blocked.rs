//! Keeps blocked publishers from taking the places of the consumers that would end the alarm.
//!
//! A socket that is not read does not show its end, and keep alives do not count meanwhile. So the
//! kernel is asked now and then, and is told to probe the peer (ADR 0022).

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use menzil_base::log;
use menzil_node::driver::Node;
use menzil_node::driver::link::Link;
use menzil_node::slot::takes_last_places;
use rustix::net::sockopt;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;

/// Where one connection stands with the alarms. Times are of the node's clock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockedState {
    /// It is not blocked.
    Free,
    /// Nor is this, which came during the alarm that stands.
    Newcomer,
    /// Its socket is looked at then.
    Blocked { look_at_ms: u64 },
    /// Its peer is gone; what that left waits for the end of the alarm until then.
    Left { until_ms: u64 },
}

/// Why a blocked connection is to end.
pub(crate) enum CloseCause {
    /// Its peer is gone.
    Gone,
    /// It came during the alarm, and has one of the last places.
    Crowded,
}

impl BlockedState {
    pub(crate) fn new(node: &Node) -> Self {
        if node.alarms.needs_consumers() {
            Self::Newcomer
        } else {
            Self::Free
        }
    }

    /// When [`BlockedState::look`] wants to be called.
    pub(crate) fn deadline(self) -> Option<u64> {
        match self {
            Self::Free | Self::Newcomer => None,
            Self::Blocked { look_at_ms: at_ms } | Self::Left { until_ms: at_ms } => Some(at_ms),
        }
    }

    /// For the connection's task, before each wait. `is_crowded` knows of its limits beside the
    /// node's.
    pub(crate) fn look(
        &mut self,
        (node, link): (&Node, &Link),
        is_crowded: impl FnOnce() -> bool,
    ) -> Option<CloseCause> {
        let socket = link.socket().as_ref();
        if !node.alarms.needs_consumers() {
            self.end(socket);
            return None;
        }
        if node.alarms.blocks(&link.flow).is_none() {
            if *self != Self::Newcomer {
                self.end(socket);
            }
            return None;
        }
        let now_ms = node.clock.now_ms();
        let look_at_ms = now_ms + LOOK_EVERY_MS;
        let is_node_crowded = || {
            let open = node.links.lock().len();
            takes_last_places(open as u64, node.settings.connections_max as u64)
        };
        *self = match *self {
            _ if self.deadline().is_some_and(|at_ms| now_ms < at_ms) => return None,
            Self::Newcomer if is_node_crowded() || is_crowded() => {
                return Some(CloseCause::Crowded);
            }
            Self::Free | Self::Newcomer => {
                // It fails where the peer is gone, which the next look sees.
                let _ = probe(socket);
                Self::Blocked { look_at_ms }
            }
            Self::Blocked { .. } if has_ended(socket) => Self::Left {
                until_ms: now_ms + node.settings.blocked_linger_seconds * 1000,
            },
            Self::Blocked { .. } => Self::Blocked { look_at_ms },
            Self::Left { .. } => return Some(CloseCause::Gone),
        };
        None
    }

    /// The socket is read again.
    pub(crate) fn end(&mut self, socket: &TcpStream) {
        if std::mem::replace(self, Self::Free).deadline().is_some() {
            let _ = sockopt::set_socket_keepalive(socket, false);
        }
    }
}

/// The connection is over: if it was blocked, that may have cost messages, which nobody else tells.
pub(crate) fn report(node: &Node, link: &Link) {
    if !link.flow.is_blocked.load(Ordering::Relaxed) {
        return;
    }
    node.metrics.ended_blocked.fetch_add(1, Ordering::Relaxed);
    if node.alarms.lines.take(node.clock.uptime_ms()) {
        log::warn(
            "a publisher's connection ended while an alarm blocked it: what was not acknowledged \
             may not have been taken",
            &[("connection", &link.id), ("peer", &link.peer)],
        );
    }
}

/// Whether a close or a reset has come, behind however many unread bytes.
fn has_ended(socket: &TcpStream) -> bool {
    let ready = pin!(socket.ready(Interest::READABLE));
    match ready.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(ready) => ready.is_ok_and(Ready::is_read_closed),
        Poll::Pending => false,
    }
}

/// A machine that is gone sends no close, and one that waits behind a full window never comes.
fn probe(socket: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(socket, PROBE_EVERY)?;
    sockopt::set_tcp_keepintvl(socket, PROBE_EVERY)?;
    sockopt::set_tcp_keepcnt(socket, PROBES)?;
    sockopt::set_socket_keepalive(socket, true)
}

const LOOK_EVERY_MS: u64 = 1000;
/// Two minutes in all, as two heartbeats of the usual interval.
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
