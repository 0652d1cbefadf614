//! The state of a publisher's connection while an alarm or a backlog blocks it.
//!
//! Blocked publishers must not use up the connections that consumers need to end the alarm. A
//! socket that is not read does not report its close, and heartbeats are suspended meanwhile, so it
//! is polled for a close and TCP keep-alive is turned on (ADR 0022).
//!
//! A *capacity alarm* is one that may last until consumers have drained their queues.

use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use menzil_base::log;
use menzil_node::connections::slot::uses_reserved_slots;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use rustix::net::sockopt;
use rustix::process::{Resource, getrlimit};
use tokio::io::{Interest, Ready};

/// Whether a connection is blocked. Times are milliseconds on the node's clock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockedState {
    /// Nothing blocks the connection.
    Unblocked,
    /// The client is not blocked yet. It is in its handshake, or has connected during the current
    /// alarm or block of a backlog.
    New,
    /// The connection is blocked. Its socket is next checked for a close at `check_at_ms`.
    Blocked { check_at_ms: u64 },
    /// The peer has disconnected. Its unread input is kept until `until_ms`, in case the alarm
    /// ends.
    PeerGone { until_ms: u64 },
}

/// Why a blocked connection must end.
pub(crate) enum CloseCause {
    PeerGone,
    /// The connection takes a slot or memory that other clients need. The text is for its client.
    Limit(&'static str),
}

impl BlockedState {
    /// When [`BlockedState::check`] is next due.
    pub(super) fn deadline(self) -> Option<u64> {
        match self {
            Self::Unblocked | Self::New => None,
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
        let flow = &connection.flow;
        let has_alarm = node.alarms.has_capacity_alarm();
        let is_blocked =
            flow.is_held() || (has_alarm && node.alarms.blocked_reason(flow).is_some());
        if !is_blocked {
            let stays_new = *self == Self::New
                && (has_alarm || connection.shard().is_none_or(|shard| shard.has_blocks()));
            if !stays_new {
                self.unblock(node, connection);
            }
            return None;
        }

        let now_ms = node.clock.now_ms();
        if self.deadline().is_some_and(|at_ms| now_ms < at_ms) {
            return None;
        }

        if !reserve_held_input(node, connection) {
            let text = if flow.is_held() {
                BACKLOG_NO_MEMORY_TEXT
            } else {
                ALARM_NO_MEMORY_TEXT
            };
            return Some(close_for_limit(node, connection, text));
        }

        let check_at_ms = now_ms + CHECK_INTERVAL_MS;
        *self = match *self {
            Self::New if is_node_near_limit(node, connection) || is_near_limit() => {
                let text = if flow.is_held() {
                    BACKLOG_NEAR_LIMIT_TEXT
                } else {
                    ALARM_NEAR_LIMIT_TEXT
                };
                return Some(close_for_limit(node, connection, text));
            }
            Self::Unblocked | Self::New => {
                // This fails if the peer is gone, which the next check detects.
                let _ = enable_keepalive(connection);
                set_waiting(node, connection, true);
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
    pub(super) fn unblock(&mut self, node: &Node, connection: &ConnectionHandle) {
        let was_blocked = matches!(self, Self::Blocked { .. } | Self::PeerGone { .. });
        *self = Self::Unblocked;
        if !was_blocked {
            return;
        }
        node.alarms.release_held_bytes(&connection.flow);
        set_waiting(node, connection, false);
        if let Some(socket) = connection.socket() {
            let _ = sockopt::set_socket_keepalive(socket, false);
        }
    }
}

/// Tells the shard about a wait, so that the queues that the client needs do not expire meanwhile.
fn set_waiting(node: &Node, connection: &ConnectionHandle, is_waiting: bool) {
    if let Some(shard) = connection.shard() {
        shard.batch(node).set_waiting(connection.id, is_waiting);
    }
}

/// Tells the shard that the broker causes a close, so that no delivery counts as failed.
fn close_for_limit(node: &Node, connection: &ConnectionHandle, text: &'static str) -> CloseCause {
    if let Some(shard) = connection.shard() {
        shard.batch(node).interrupt(connection.id);
    }
    CloseCause::Limit(text)
}

/// Whether the node can keep the unexecuted input and the open transactions of a blocked connection.
fn reserve_held_input(node: &Node, connection: &ConnectionHandle) -> bool {
    let mut bytes = 0;
    // The unread input of a forwarded client is in this node's memory, and not in a socket. A worker must not be
    // closed for that while there is plenty.
    if let Some(substream) = connection.substream() {
        let usage = node.alarms.usage();
        if usage.memory_used > usage.memory_limit / 2 {
            bytes += substream.buffered_bytes().min(FORWARDED_BYTES_MAX) as u64;
        }
    }
    // An alarm stops all publishers, so none needs the memory for incomplete messages.
    if connection.flow.is_held() {
        bytes += connection.assembling_bytes.load(Ordering::Relaxed);
        if let Some(shard) = connection.shard() {
            bytes += shard.inspect(|shard| shard.transaction_bytes(connection.id));
        }
    }
    let assembling_bytes_max = node.settings.assembling_bytes_per_node.0;
    node.alarms
        .reserve_held_bytes(&connection.flow, bytes, assembling_bytes_max)
}

/// Whether the node's remaining connections are reserved for consumers.
fn is_node_near_limit(node: &Node, connection: &ConnectionHandle) -> bool {
    let connections_max = node.settings.connections_max as u64;
    // The server keeps up to a tenth of its open files for itself.
    let sockets_max = getrlimit(Resource::Nofile)
        .current
        .map_or(u64::MAX, |files_max| files_max - files_max / 10);
    let are_sockets_scarce = if connection.tunnel_origin.is_some() {
        // The client's socket is on another node, which is assumed to have the same limits.
        uses_reserved_slots(
            node.forwarded_count() as u64,
            sockets_max.min(connections_max),
        )
    } else {
        // The system assigns the lowest free number, so that many files were open.
        connection.socket().is_some_and(|socket| {
            uses_reserved_slots(socket.as_raw_fd().cast_unsigned().into(), sockets_max)
        })
    };
    are_sockets_scarce || uses_reserved_slots(node.connection_count() as u64, connections_max)
}

/// Counts and logs a connection that ended while blocked, because messages may have been lost.
pub(super) fn report_closed_while_blocked(node: &Node, connection: &ConnectionHandle) {
    let cause = if connection.flow.is_blocked.load(Ordering::Relaxed) {
        "an alarm"
    } else if connection.flow.is_held() {
        "a backlog"
    } else {
        return;
    };
    node.metrics
        .closed_while_blocked
        .fetch_add(1, Ordering::Relaxed);
    if node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
        log::warn(
            &format!(
                "a publisher's connection ended while {cause} blocked it; its unconfirmed messages \
                 may be lost"
            ),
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

const ALARM_NEAR_LIMIT_TEXT: &str = "an alarm blocks publishers and the remaining connections are \
    reserved for consumers; try again later";
const BACKLOG_NEAR_LIMIT_TEXT: &str = "a backlog blocks this publisher and the remaining \
    connections are reserved for other clients; try again later";
const ALARM_NO_MEMORY_TEXT: &str = "an alarm blocks publishers and there is not enough memory to \
    keep their unconfirmed messages; try again later";
const BACKLOG_NO_MEMORY_TEXT: &str = "a backlog blocks this publisher and there is not enough memory to \
    keep its unconfirmed messages; try again later";

/// The window that each substream has for itself. The trunks limit the sum of what they buffer beyond that.
const FORWARDED_BYTES_MAX: usize = 32 << 10;
/// How often a blocked socket is checked for a close, and a held publish is tried again.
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
