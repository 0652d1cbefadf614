//! The AMQP 0-9-1 side of the connection loop.
//!
//! The protocol session, [`Inbound`], decodes the client's bytes into actions. An [`Executor`] runs
//! those actions against the shard, which is the state of the virtual host. An action is *deferred*
//! if it must wait for the client to read output, or for an authorization backend to answer.

mod handshake;
mod resumption;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_amqp::{
    Action, AmqpRelay, CloseReason, Code, Inbound, Outgoing, SessionConfig, Sink as _, Violation,
};
use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_core::resume::Relay;
use menzil_core::{BlockReason, Command};
use menzil_model::{Name, text_of};
use menzil_node::auth::access::PermissionCache;
use menzil_node::cluster::moves::ExportedConnection;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ShardClosure;
use menzil_node::feature_level;

use self::resumption::RejoinState;
use crate::amqp::executor::{AuthRequest, Executor};
use crate::connection::{
    self, CloseCause, ConnectionEnd, ConnectionState, FrameTracker, Handler, LazyBatch, Logger,
    Negotiation, Permissions, ServerClose, SuspendedConnection, isolation,
};
use crate::sasl;

/// What the connections of one listener share.
pub(crate) struct Listener {
    pub(crate) name: String,
    pub(crate) config: Arc<SessionConfig>,
}

/// One AMQP connection.
pub(crate) struct Connection {
    state: ConnectionState<CloseReason>,
    listener: Arc<Listener>,
    inbound: Inbound,
    user: Name,
    permissions: Permissions,
    /// Actions that were decoded but not executed yet, in order.
    actions: Vec<Action>,
    /// The login or the opening of a virtual host that the session is waiting for.
    auth_request: Option<AuthRequest>,
    /// The state to restore after a crash of the previous leader, until the shard has taken it.
    rejoin_state: Option<Box<RejoinState>>,
    /// The closing handshake has begun: input is always read, and discarded.
    is_closing: bool,
    /// Whether the client was sent `connection.blocked`, and no `connection.unblocked` since.
    has_sent_blocked: bool,
    /// Why the last publish that had to wait for a backlog was blocked.
    block_reason: Option<BlockReason>,
}

impl Handler for Connection {
    type CloseReason = CloseReason;

    const READS_AFTER_WRITE_ERROR: bool = false;
    const IS_RESUMABLE: bool = true;

    fn state(&mut self) -> &mut ConnectionState<CloseReason> {
        &mut self.state
    }

    fn permission_cache(&mut self) -> Option<&mut PermissionCache> {
        self.permissions.cache.as_deref_mut()
    }

    fn wants_input(&self) -> bool {
        !self.has_waiting_input() && self.can_accept_input()
    }

    fn has_waiting_input(&self) -> bool {
        !self.actions.is_empty() || self.inbound.is_blocked()
    }

    fn set_paused(&mut self, now_ms: u64, is_paused: bool) {
        self.inbound.hold(now_ms, is_paused);
    }

    fn receive(&mut self, bytes: &mut [u8]) {
        self.decode(bytes);
        let mut incomplete_bytes = self.inbound.assembling_bytes();
        if self.state.connection.flow.awaits_retry() {
            incomplete_bytes += self.inbound.kept_bytes() as u64;
        }
        self.state.track_incomplete_bytes(incomplete_bytes);
    }

    fn resume(&mut self) -> bool {
        if !self.has_waiting_input() || !self.can_accept_input() {
            return false;
        }
        if self.actions.is_empty() {
            self.inbound.unblock();
            // There are no new bytes. The session continues with the input that it has buffered.
            connection::receive(self, &mut []);
        } else {
            connection::apply_pending_changes(self);
            self.execute_actions();
        }
        true
    }

    fn wants_authentication(&self) -> bool {
        self.auth_request.is_some()
    }

    async fn authenticate(&mut self) {
        match self.auth_request.take() {
            Some(AuthRequest::Login(response)) => self.log_in(response).await,
            Some(AuthRequest::Open { virtual_host }) => self.open(&virtual_host).await,
            None => return,
        }
        if self.state.end_reason.is_some() {
            return;
        }
        // Continue with the input that the session buffered meanwhile.
        self.review_permissions();
        self.decode(&[]);
    }

    fn restart_handshake_timer(&mut self, now_ms: u64) {
        self.inbound.restart_handshake_timer(now_ms);
    }

    fn review_permissions(&mut self) {
        if self.state.connection.take_permission_check() {
            self.reload_permissions();
        }
    }

    fn expires_at_ms(&self) -> Option<u64> {
        self.permissions.expires_at_ms
    }

    fn on_permission_results(&mut self) {
        self.permissions.apply(&mut self.state);
    }

    fn handle_alarms(&mut self) -> bool {
        let is_near_protocol_limit = || false;
        match self.state.check_alarms(is_near_protocol_limit) {
            Some(CloseCause::PeerGone) => self.state.abort("the peer disconnected while blocked"),
            Some(CloseCause::Limit(text)) => {
                // Other clients need the resources, so the connection ends without waiting for
                // `connection.close-ok`.
                self.force_close(text);
                self.state.end_reason = Some(forced_end(text));
            }
            None => {
                self.notify_blocked();
                return false;
            }
        }
        true
    }

    fn on_refusal(&mut self, closure: ShardClosure) {
        match closure {
            ShardClosure::ClosedByClient(channel) => self.inbound.channel_closed(channel),
            ShardClosure::Channel(channel) => {
                if let Some(slot) = &mut self.state.slot {
                    slot.close_channel(channel);
                }
                self.inbound.channel_refused(channel);
            }
            ShardClosure::Connection => {
                self.is_closing = true;
                // The shard has closed the connection itself, so it needs no final command.
                self.inbound.connection_refused();
                self.state.leave_shard(None);
            }
            ShardClosure::Session(_) => {}
        }
    }

    fn check_outbound(&mut self) {
        let mut outbound = self.state.connection.outbound();
        let failure = outbound.amqp().and_then(|amqp| amqp.failure().cloned());
        drop(outbound);
        if let Some(violation) = failure {
            self.fail(violation);
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        let mut outbound = self.state.connection.outbound();
        let heartbeat = outbound.amqp().and_then(|amqp| amqp.heartbeat_due());
        drop(outbound);
        self.inbound.deadline().into_iter().chain(heartbeat).min()
    }

    fn on_timer(&mut self, now_ms: u64) {
        let earlier_action_count = self.actions.len();
        self.inbound.timeout(now_ms, &mut self.actions);
        self.state.connection.on_idle(now_ms);
        if self.actions.len() > earlier_action_count {
            self.execute_actions();
        }
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.force_close(cause.text());
    }

    fn awaits_close_reply(&self) -> bool {
        self.is_closing
    }

    fn leave_shard(&mut self) {
        self.state.release_limits();
        // The session emits `ConnectionClosed` only once. If that command is still among the
        // deferred actions, it must be executed here.
        let deferred_close = self.actions.drain(..).find_map(|action| {
            let Action::Command(close @ Command::ConnectionClosed { .. }) = action else {
                return None;
            };
            Some(close)
        });
        if let Some(command) = self.inbound.disconnected().or(deferred_close) {
            self.state.leave_shard(Some(command));
        }
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        super::framing::read_head(tracker)
    }

    fn closing_bytes(&self, _is_open: bool, text: &str) -> Vec<u8> {
        let mut frame = Vec::new();
        Violation::new(Code::ConnectionForced, text).write_connection_close(&mut frame);
        frame
    }

    fn new_relay(&self) -> Option<Box<dyn Relay>> {
        let relay = AmqpRelay::new(&self.listener.config, self.state.now_ms());
        Some(Box::new(relay))
    }

    fn negotiation(&mut self) -> Option<Negotiation> {
        self.describe_handshake()
    }

    fn can_suspend(&self) -> bool {
        self.actions.iter().all(Inbound::can_encode) && self.inbound.can_suspend()
    }

    fn suspend(&mut self, exported: &ExportedConnection) -> Option<SuspendedConnection> {
        self.suspend_session(exported)
    }

    fn log_end(&self, end: &ConnectionEnd<CloseReason>) {
        let describe = |reason: &_| describe_close(&self.state.node, reason);
        self.state.log_end(end, describe, &[("user", &self.user)]);
    }
}

impl Connection {
    pub(crate) fn new(
        state: ConnectionState<CloseReason>,
        listener: Arc<Listener>,
        accepted_at_ms: u64,
    ) -> Self {
        let config = sasl::session_config(&state.node, &listener.config, &state.connection);
        let config = with_cluster_name(&state.node, config);
        let mut inbound = Inbound::new(config, state.connection.id, accepted_at_ms);
        inbound.set_offers_import(state.node.has_feature_level(feature_level::RELEASE_0_4));
        if state.connection.tunnel_origin.is_some() {
            // The client is connected to another node, which has already answered its handshake.
            inbound.set_replayed();
        }
        Self {
            inbound,
            state,
            listener,
            user: Name::empty(),
            permissions: Permissions::default(),
            actions: Vec::new(),
            auth_request: None,
            rejoin_state: None,
            is_closing: false,
            has_sent_blocked: false,
            block_reason: None,
        }
    }

    /// Whether flow control allows more input. A closing connection always reads, so that it
    /// receives `connection.close-ok`.
    fn can_accept_input(&self) -> bool {
        self.is_closing || self.state.can_process_input()
    }

    /// Decodes the bytes and executes the resulting actions.
    fn decode(&mut self, bytes: &[u8]) {
        let now_ms = self.state.now_ms();
        self.inbound
            .set_alarm(self.state.node.alarms.has_capacity_alarm());
        let shard = self.state.connection.shard();
        self.inbound
            .set_checks_routes(shard.is_some_and(|shard| shard.has_blocks()));
        if self.actions.is_empty() {
            self.in_batch(|inbound, executor| {
                inbound.receive(now_ms, bytes, &mut entropy, executor);
            });
        } else {
            // Deferred actions go first.
            let inbound = &mut self.inbound;
            inbound.receive(now_ms, bytes, &mut entropy, &mut self.actions);
            self.execute_actions();
        }
        if self.inbound.is_blocked() && self.actions.is_empty() {
            // The session has stopped at a publish. Register the connection as a publisher, which
            // an alarm blocks.
            self.state
                .node
                .alarms
                .on_publish(&self.state.connection.flow);
        }
    }

    /// Executes the deferred actions in one batch.
    fn execute_actions(&mut self) {
        if let Some(Action::Close {
            reason: CloseReason::HeartbeatTimeout,
        }) = self.actions.last()
        {
            // Nothing more is sent to a peer that is presumed dead.
            self.state
                .connection
                .has_write_failed
                .store(true, Ordering::Release);
        }
        let actions = std::mem::take(&mut self.actions);
        self.in_batch(|_, executor| {
            for action in actions {
                executor.action(action);
            }
        });
    }

    /// Runs `work` with an executor for its actions, then flushes the affected connections.
    fn in_batch(&mut self, work: impl FnOnce(&mut Inbound, &mut Executor<'_>)) {
        let state = &mut self.state;
        let batch = LazyBatch::new(&state.node, &state.connection, &mut state.flush_list);
        let mut executor = Executor::new(
            batch,
            &mut state.slot,
            self.permissions.cache.as_deref_mut(),
        );
        let has_survived = isolation::run_catching_panic(&state.connection, || {
            work(&mut self.inbound, &mut executor);
        });
        let outcome = executor.finish();
        state.node.flush(&mut state.flush_list);
        if !has_survived {
            return self.abort_after_panic();
        }

        self.is_closing |= outcome.is_closing;
        if outcome.auth_request.is_some() {
            self.auth_request = outcome.auth_request;
        }
        if let Some(reason) = outcome.end {
            self.state.end_reason = Some(ConnectionEnd::Closed(reason));
        }
        if outcome.block_reason.is_some() {
            self.block_reason = outcome.block_reason;
        }
        self.actions.extend(outcome.deferred);
        if let Some(violation) = outcome.violation {
            self.fail(violation);
        }
    }

    /// Closes the connection because of a protocol violation.
    fn fail(&mut self, violation: Violation) {
        self.inbound
            .fail(self.state.now_ms(), violation, &mut self.actions);
        self.execute_actions();
    }

    /// Ends the connection after a panic, without trusting the state of its session.
    #[cold]
    fn abort_after_panic(&mut self) {
        let _ = self.inbound.disconnected();
        let close = Command::ConnectionClosed {
            connection: self.state.connection.id,
        };
        self.actions = vec![Action::Command(close)];
        self.leave_shard();
        self.state.abort("internal error");
    }

    /// Closes with `CONNECTION_FORCED`. Deferred actions are dropped, like unread input.
    fn force_close(&mut self, text: &str) {
        let ConnectionState {
            node, connection, ..
        } = &self.state;
        if connection
            .shard()
            .is_some_and(|shard| shard.commit_progress.has_ended())
        {
            // The shard will commit nothing more, so the close must not wait behind output that
            // depends on a commit.
            connection::discard_uncommitted(node, connection);
            let close = Outgoing::ConnectionException {
                violation: Violation::new(Code::ConnectionForced, text),
                is_open: false,
            };
            self.in_batch(|_, executor| executor.action(Action::Send(close)));
        }

        if self.actions.iter().any(ends_connection) {
            // The close of the connection is itself among the deferred actions. No reply is sent,
            // because `connection.close-ok` would claim that the actions before it were executed.
            self.leave_shard();
            self.state.end_reason = Some(forced_end(text));
            return;
        }
        self.actions.clear();
        self.inbound
            .close(self.state.now_ms(), text, &mut self.actions);
        self.execute_actions();
    }

    /// Sends `connection.blocked` or `connection.unblocked` when the state has changed.
    fn notify_blocked(&mut self) {
        let flow = &self.state.connection.flow;
        let blocked = match self.state.node.alarms.blocked_reason(flow) {
            None if flow.is_held() => self.block_reason.as_deref(),
            alarm => alarm,
        };
        if blocked.is_some() == self.has_sent_blocked {
            return;
        }
        self.has_sent_blocked = blocked.is_some();
        let outgoing = match blocked {
            Some(reason) => Outgoing::Blocked {
                reason: Name::truncated_from(reason.as_bytes()),
            },
            None => Outgoing::Unblocked,
        };
        // The notification is sent ahead of the deferred actions.
        self.in_batch(|_, executor| executor.action(Action::Send(outgoing)));
    }

    /// Gives the connection the permissions that a new login would get, or closes it.
    fn reload_permissions(&mut self) {
        match self.permissions.reload(&self.state) {
            Ok(()) => self.permissions.apply(&mut self.state),
            Err(revocation) => self.force_close(&revocation.text),
        }
    }
}

fn forced_end(text: &str) -> ConnectionEnd<CloseReason> {
    let violation = Violation::new(Code::ConnectionForced, text);
    ConnectionEnd::Closed(CloseReason::Violated(violation))
}

/// Whether the action ends the connection.
fn ends_connection(action: &Action) -> bool {
    matches!(
        action,
        Action::Close { .. } | Action::Command(Command::ConnectionClosed { .. })
    )
}

/// The configuration with the cluster's current name.
fn with_cluster_name(node: &Node, mut config: Arc<SessionConfig>) -> Arc<SessionConfig> {
    let catalog = node.catalog.read();
    if config.cluster_name != catalog.cluster_name() {
        catalog
            .cluster_name()
            .clone_into(&mut Arc::make_mut(&mut config).cluster_name);
    }
    config
}

/// Returns the log level and the text with which the end of a connection is logged.
fn describe_close(node: &Node, reason: &CloseReason) -> (Logger, String) {
    let description = match reason {
        CloseReason::Closed => return (log::debug, "closed by the client".to_owned()),
        // Refused logins have their own, rate-limited line.
        CloseReason::Refused(violation)
            if matches!(violation.code, Code::AccessRefused | Code::ConnectionForced) =>
        {
            return (log::debug, describe_violation("login refused", violation));
        }
        CloseReason::Refused(violation) => &describe_violation("handshake refused", violation),
        CloseReason::Violated(violation) if violation.code == Code::ConnectionForced => {
            &describe_violation("closed by the server", violation)
        }
        CloseReason::Violated(violation) => &describe_violation("protocol violation", violation),
        CloseReason::ProtocolHeader(header) => &describe_header(*header),
        CloseReason::HandshakeTimeout => "handshake timed out",
        CloseReason::HeartbeatTimeout => "missed two heartbeats",
        CloseReason::CoreRefused => "a request caused a connection error",
        CloseReason::Forced if *node.stopping.borrow() => "the server is shutting down",
        CloseReason::Forced if node.maintenance.is_draining() => "the node is in maintenance mode",
        CloseReason::Forced => "closed by the server",
        CloseReason::Ahead => "the client sent too much data without waiting for a reply",
    };
    (log::info, description.to_owned())
}

/// A violation with the reply text that the client received.
fn describe_violation(summary: &str, violation: &Violation) -> String {
    let code = violation.code;
    let detail = text_of(&violation.detail);
    format!("{summary}: {} {} - {detail}", code.number(), code.name())
}

/// Describes bytes that are not the AMQP 0-9-1 protocol header.
fn describe_header(header: [u8; 8]) -> String {
    let is_printable = header.iter().all(|byte| matches!(byte, b' '..=b'~'));
    match header {
        // A TLS record with a ClientHello.
        [22, 3, _, _, _, 1, ..] => {
            "the client started a TLS handshake on a plain AMQP 0-9-1 port".to_owned()
        }
        [b'A', b'M', b'Q', b'P', version @ ..] => {
            let version = version.map(|byte| byte.to_string()).join("-");
            format!("the client asked for AMQP version {version}, not 0-9-1 or 1.0")
        }
        _ if is_printable => {
            let text = String::from_utf8_lossy(&header);
            format!("the client sent \"{text}\", not AMQP 0-9-1")
        }
        _ => format!("the client sent {}, not AMQP 0-9-1", header.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_protocol_header_is_described() {
        for (header, description) in [
            (b"GET / HT", "the client sent \"GET / HT\", not AMQP 0-9-1"),
            (
                b"AMQP\x01\x01\x00\x0A",
                "the client asked for AMQP version 1-1-0-10, not 0-9-1 or 1.0",
            ),
            (
                b"\x16\x03\x01\x02\x00\x01\x00\x01",
                "the client started a TLS handshake on a plain AMQP 0-9-1 port",
            ),
            (
                b"\x00\x01abcdef",
                "the client sent \\x00\\x01abcdef, not AMQP 0-9-1",
            ),
        ] {
            assert_eq!(describe_header(*header), description);
        }
    }
}
