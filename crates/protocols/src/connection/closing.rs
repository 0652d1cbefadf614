//! The orderly close of a connection, in every protocol (ADR 0043).
//!
//! 1. The connection executes its arrived input. This step is skipped after a revoked login or a
//!    protocol error.
//! 2. It leaves its *shard*, the state of its virtual host.
//! 3. It sends the confirms of what it has executed, and then the protocol's last frame.
//!
//! Before an MQTT session is taken over, its connection performs only the first step. The shard
//! then ends it, unless the new connection is refused.
//!
//! Invariants: the arrived input passes through the ordinary loop, with its permission checks and
//! flow control. Each wait has a limit, and output whose commit is unknown is never sent.
//!
//! The *arrived input* is what had reached the broker when the close began. In a cluster, part of
//! it may still be on the *entry node*, which holds the client's socket and forwards its bytes
//! through a *tunnel* to the leader of the virtual host. The leader asks for that part with
//! `Flush`, and the entry node answers `Flushed`. If the entry node closes the client itself, it
//! sends `Interrupt`.

use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use menzil_base::log;
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{
    ConnectionState, Handler, ServerClose, apply_refusals, awaits_backend, discard_uncommitted,
};

/// How long the last frame waits for the commits of earlier output.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the takeover of an MQTT session waits for the input of the earlier connection.
const TAKEOVER_TIMEOUT_MS: u64 = 2000;

/// How often a closing connection checks its input, because part of a TLS record causes no event.
pub(super) const CHECK_INTERVAL_MS: u64 = 20;

/// A close that waits until the arrived input is executed.
pub(super) struct OrderlyClose {
    cause: Cause,
    input: RemainingInput,
    /// The entry node of a tunnel may still have input, so the end of `input` is not known yet.
    awaits_entry_node: bool,
}

enum Cause {
    /// This node stops or enters maintenance mode.
    Node(ServerClose<'static>),
    Operator(Box<str>),
    /// The virtual host gets another leader, and the connection cannot follow it.
    Transfer(String),
    /// Another connection takes over the MQTT session once the request is dropped.
    Takeover {
        _request: oneshot::Sender<()>,
    },
}

impl OrderlyClose {
    /// Begins the close that another task has asked for, if there is one.
    pub(super) fn begin<R>(state: &ConnectionState<R>) -> Option<Box<Self>> {
        let cause = if let Some(cause) = node_close_cause(state) {
            Cause::Node(cause)
        } else if let Some(reason) = state.connection.take_close_request() {
            Cause::Operator(reason)
        } else if state.connection.is_closing_for_transfer() {
            Cause::Transfer(lost_leader_text(&state.connection.shard()?.name))
        } else {
            return Self::begin_takeover(state);
        };
        // Tell the shard that the broker causes this close, so that no delivery counts as failed.
        state.interrupt();
        // The other half of `stop_seconds` is left for the commit and the closing handshake.
        let input = RemainingInput::new(state, stop_timeout_ms(state) / 2);
        Some(Box::new(Self {
            cause,
            input,
            awaits_entry_node: request_flush(state),
        }))
    }

    fn begin_takeover<R>(state: &ConnectionState<R>) -> Option<Box<Self>> {
        let request = state.connection.take_takeover_request()?;
        // A stalled connection must not delay the client that replaces it.
        if state.is_outbox_full() || state.is_entry_node_silent() {
            return None;
        }
        Some(Box::new(Self {
            cause: Cause::Takeover { _request: request },
            input: RemainingInput::new(state, TAKEOVER_TIMEOUT_MS),
            awaits_entry_node: request_flush(state),
        }))
    }

    /// Whether the connection is certain to end. Otherwise, its limits must stay in force.
    pub(super) fn is_final(&self) -> bool {
        !matches!(self.cause, Cause::Takeover { .. })
    }

    /// Extends the arrived input once the entry node has sent its part, or can send no more.
    fn check_entry_node<R>(&mut self, state: &ConnectionState<R>) {
        let connection = &state.connection;
        let mut is_flushed = connection
            .substream()
            .is_none_or(|substream| substream.input_end().is_some());
        while !is_flushed && let Some(message) = take_control_message(state) {
            if message == TunnelMessage::Interrupt {
                // Record the close, because `is_closed_by_entry` can no longer read this message.
                connection.close_for_transfer();
            }
            is_flushed = message == TunnelMessage::Flushed;
        }
        if is_flushed {
            self.awaits_entry_node = false;
            self.input.end_bytes = arrived_bytes(state);
        }
    }

    /// Whether the close can be completed: the arrived input is executed, or cannot be executed.
    pub(super) fn can_complete(&mut self, handler: &mut impl Handler) -> bool {
        let state = handler.state();
        if self.awaits_entry_node {
            self.check_entry_node(state);
        }
        let connection = &state.connection;
        if self.is_final()
            && let Some(shard) = connection.shard()
        {
            shard.publisher_pause.exempt(connection.id);
        }
        let cannot_execute = connection.shard().is_none_or(|shard| shard.is_deleted())
            || connection.has_move_request()
            || connection.flow.is_held()
            || state.node.alarms.blocked_reason(&connection.flow).is_some();
        cannot_execute || self.input.has_timed_out(state) || self.is_input_executed(handler)
    }

    /// Starts the protocol's closing handshake.
    pub(super) fn complete(&self, handler: &mut impl Handler) {
        let cause = match &self.cause {
            Cause::Node(cause) => *cause,
            Cause::Operator(reason) => ServerClose::Operator(reason),
            Cause::Transfer(text) => ServerClose::Transfer(text),
            // Another close may have been requested meanwhile.
            Cause::Takeover { .. } => return handler.state().connection.wake.notify_one(),
        };
        if self.input.has_timed_out(handler.state()) && !self.is_input_executed(handler) {
            log_input_timeout(handler.state());
        }
        apply_refusals(handler);
        handler.close(cause);
    }

    fn is_input_executed(&self, handler: &mut impl Handler) -> bool {
        !self.awaits_entry_node
            && !handler.has_waiting_input()
            && !awaits_backend(handler)
            && self.input.is_fully_read(handler.state())
    }
}

/// The input that had reached this node when a close began, and the time that it may take.
pub(super) struct RemainingInput {
    /// The offset at which the input ends in the client's byte stream. With TLS, it is slightly too
    /// high, because unread bytes include the overhead of their records.
    end_bytes: u64,
    deadline_ms: u64,
}

impl RemainingInput {
    fn new<R>(state: &ConnectionState<R>, timeout_ms: u64) -> Self {
        Self {
            end_bytes: arrived_bytes(state),
            deadline_ms: state.now_ms() + timeout_ms,
        }
    }

    /// Measures the input on an entry node, whose timeout includes the leader's commit. Returns
    /// `None` if the leader may not know [`TunnelMessage::Interrupt`]. Such a leader would take the
    /// end of the input for the client's own close.
    pub(super) fn for_tunnel<R>(state: &ConnectionState<R>) -> Option<Self> {
        if !state.node.has_feature_level(feature_level::RELEASE_0_4) {
            return None;
        }
        // The leader spends at most half of the stop timeout on input. A further quarter is allowed
        // here for its commit.
        Some(Self::new(state, stop_timeout_ms(state) * 3 / 4))
    }

    /// Measures the input on an entry node that answers [`TunnelMessage::Flush`]. There is no
    /// deadline, because the leader has one.
    pub(super) fn for_flush<R>(state: &ConnectionState<R>) -> Self {
        Self {
            end_bytes: arrived_bytes(state),
            deadline_ms: u64::MAX,
        }
    }

    /// Whether all of the arrived input has been read from the socket.
    pub(super) fn is_fully_read<R>(&self, state: &ConnectionState<R>) -> bool {
        let connection = &state.connection;
        connection.bytes_in.load(Ordering::Relaxed) >= self.end_bytes
            || connection.unread_bytes() == 0
    }

    pub(super) fn has_timed_out<R>(&self, state: &ConnectionState<R>) -> bool {
        state.now_ms() >= self.deadline_ms
    }
}

/// Waits until the earlier connection of an MQTT client has executed its arrived input. A takeover
/// would discard that input, and publish the will of a client that has sent DISCONNECT.
pub(crate) async fn await_earlier_input(shard: &ShardDriver, client_id: &[u8]) {
    if let Some(executed) = shard.announce_takeover(client_id) {
        let _ = timeout(Duration::from_millis(TAKEOVER_TIMEOUT_MS), executed).await;
    }
}

/// Returns how many bytes of the client have reached this node, whether or not they were read.
fn arrived_bytes<R>(state: &ConnectionState<R>) -> u64 {
    state.connection.bytes_in.load(Ordering::Relaxed) + state.connection.unread_bytes()
}

/// On the leader: asks the entry node of a tunnel for its input. Returns whether it did.
fn request_flush<R>(state: &ConnectionState<R>) -> bool {
    if let Some(substream) = state.connection.substream()
        && state.connection.shard().is_some()
        && state.node.has_feature_level(feature_level::RELEASE_0_4)
    {
        substream.send_control(&TunnelMessage::Flush.encode());
        return true;
    }
    false
}

/// The cause, if this node's stop or drain closes the connection now.
pub(super) fn node_close_cause<R>(state: &ConnectionState<R>) -> Option<ServerClose<'static>> {
    let node = &state.node;
    if *node.stopping.borrow() {
        return Some(ServerClose::Shutdown);
    }
    let is_drained = node.drain_closes_connection(&state.connection)
        && !node.ignores_maintenance(&state.connection);
    is_drained.then_some(ServerClose::Maintenance)
}

/// On the leader: takes the next control message of a tunnel's entry node.
pub(crate) fn take_control_message<R>(state: &ConnectionState<R>) -> Option<TunnelMessage> {
    let mut cx = Context::from_waker(Waker::noop());
    match state.connection.substream()?.poll_control(&mut cx) {
        Poll::Ready(message) => TunnelMessage::decode(&message?),
        Poll::Pending => None,
    }
}

/// On the leader: whether the entry node of a tunnel is closing the client. This consumes the
/// tunnel's control messages.
pub(super) fn is_closed_by_entry<R>(state: &ConnectionState<R>) -> bool {
    if state.connection.substream().is_none() {
        return false;
    }
    while let Some(message) = take_control_message(state) {
        if message == TunnelMessage::Interrupt {
            return true;
        }
    }
    // The `Interrupt` message may have been consumed earlier, for example by `check_entry_node`.
    // Code that consumes it sets `is_closing_for_transfer` instead.
    state.connection.is_closing_for_transfer() && state.connection.writer().is_closed_by_peer()
}

/// Sends the output whose commit completes in time, and drops the remaining output. Call it after
/// the connection has left its shard.
pub(super) async fn send_confirms(handler: &mut impl Handler) {
    let ConnectionState {
        node, connection, ..
    } = handler.state();
    if timeout(COMMIT_TIMEOUT, connection.wait_for_output_commit(node)).await == Ok(true) {
        connection.flush(node);
    } else {
        discard_uncommitted(node, connection);
    }
}

/// Logs that the time for the arrived input has run out, subject to a rate limit.
pub(super) fn log_input_timeout<R>(state: &ConnectionState<R>) {
    let node = &state.node;
    if node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
        log::warn(
            "a closing connection did not finish its input in time, so its unconfirmed messages \
             may be lost; raise stop_seconds to wait longer",
            &state.connection.log_fields(&[]),
        );
    }
}

fn stop_timeout_ms<R>(state: &ConnectionState<R>) -> u64 {
    state.node.settings.stop_seconds * 1000
}
