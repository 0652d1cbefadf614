//! The AMQP 1.0 side of the connection loop.
//!
//! The protocol's state machine is the [`Endpoint`]. It is stored with the connection's output,
//! because the shard (the state of the virtual host) also uses it to encode deliveries. This module
//! passes frames to it, and handles timeouts, resource alarms and the close.

use std::sync::atomic::Ordering;

use menzil_amqp1::{Endpoint, Fault, Handshake, Scratch, condition, write_close};
use menzil_base::log;
use menzil_core::Command;
use menzil_model::Name;

use super::executor::{DeferredOperation, Executor, StopReason};
use super::opening::{self, AuthRequest};
use crate::connection::{
    self, CloseCause, ConnectionEnd, ConnectionState, FrameHandler, FrameTracker, FramedState,
    Handler as _, LazyBatch, Logger, Revocation, ServerClose, WaitReason, isolation,
};

/// The listener creates the connection's state for AMQP 0-9-1 before it knows the protocol version.
/// AMQP 1.0 does not use this type: its connections end with [`ConnectionEnd::ClosedWithReason`].
type CloseReason = menzil_amqp::CloseReason;

/// One connection.
pub(crate) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) stage: Stage,
    pub(super) user: Name,
    /// The name of the SASL mechanism that the client has chosen.
    pub(super) mechanism: &'static str,
    /// The buffered input, the reason that it waits, and the user's permissions.
    pub(super) framed: FramedState<Box<AuthRequest>>,
    executor_state: ExecutorState,
}

pub(super) enum Stage {
    Opening(Handshake),
    Open,
    Ended,
}

/// The messages that a link gets credit for near a limit or under a quota, and during a block.
const LIMITED_CREDIT_BYTES: u64 = 2 << 20;
const BLOCKED_CREDIT_BYTES: u64 = 128 << 10;

/// What an executor keeps between reads.
#[derive(Default)]
pub(super) struct ExecutorState {
    pub(super) scratch: Scratch,
    /// The requests that wait for a permission or for a blocked backlog. No frame is read meanwhile,
    /// so they all belong to one frame.
    pub(super) deferred: Vec<DeferredOperation>,
    /// The number of bytes that the client has published since a resource alarm closed its session
    /// windows, or `None` if there is no alarm.
    pub(super) bytes_since_alarm: Option<u64>,
    /// The limit on link credit that the endpoint has.
    credit_bytes_max: Option<u64>,
}

impl FrameHandler for Connection {
    type CloseReason = CloseReason;
    type AuthRequest = Box<AuthRequest>;

    fn parts(
        &self,
    ) -> (
        &ConnectionState<CloseReason>,
        &FramedState<Box<AuthRequest>>,
    ) {
        (&self.state, &self.framed)
    }

    fn parts_mut(
        &mut self,
    ) -> (
        &mut ConnectionState<CloseReason>,
        &mut FramedState<Box<AuthRequest>>,
    ) {
        (&mut self.state, &mut self.framed)
    }

    fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open)
    }

    fn mark_ended(&mut self) -> bool {
        let was_open = self.is_open();
        self.stage = Stage::Ended;
        was_open
    }

    fn execute_input(&mut self) {
        let mut input = std::mem::take(&mut self.framed.input);
        let used_bytes = if self.is_open() {
            self.execute(&input)
        } else {
            self.read_handshake(&input)
        };
        input.drain(..used_bytes);
        self.framed.input = input;
    }

    /// Complete frames are executed in the read buffer, without a copy.
    fn on_input(&mut self, bytes: &[u8]) {
        if self.is_open() && self.framed.input.is_empty() {
            let used_bytes = self.execute(bytes);
            self.framed
                .input
                .extend_from_slice(bytes.get(used_bytes..).unwrap_or_default());
        } else {
            self.framed.input.extend_from_slice(bytes);
            self.execute_input();
        }
    }

    async fn handle_auth_request(&mut self, request: Box<AuthRequest>) {
        match *request {
            AuthRequest::Login(response) => self.log_in(response).await,
            AuthRequest::Token(token) => self.renew_token(token).await,
            AuthRequest::Open(open) => self.open(open).await,
        }
    }

    fn on_revocation(&mut self, revocation: Revocation) {
        if revocation.has_expired {
            self.fail(condition::UNAUTHORIZED_ACCESS, &revocation.text);
        } else {
            self.finish(Some(&forced_close_error(&revocation.text)), log::info);
        }
    }

    fn heartbeat_seconds(&self) -> u64 {
        self.state.node.settings.heartbeat_seconds.into()
    }

    fn heartbeat_due_ms(&self) -> Option<u64> {
        self.with_endpoint(|endpoint| endpoint.heartbeat_due())
            .flatten()
    }

    fn on_timeout(&mut self) {
        let reason = if self.is_open() {
            "no frame came within the idle timeout"
        } else {
            "the handshake timed out"
        };
        self.fail(condition::RESOURCE_LIMIT_EXCEEDED, reason);
    }

    fn free_buffers(&mut self) {
        self.executor_state.scratch = Scratch::default();
    }

    fn handle_alarms(&mut self) -> bool {
        self.update_endpoint_alarm();
        self.update_throttling();
        let is_near_protocol_limit = || false;
        match self.state.check_alarms(is_near_protocol_limit) {
            Some(CloseCause::Limit(text)) => {
                self.fail(condition::RESOURCE_LIMIT_EXCEEDED, text);
            }
            Some(CloseCause::PeerGone) => self.state.abort("the peer disconnected while blocked"),
            None => return false,
        }
        true
    }

    /// Executes the actions that remain after the shard has ended a link or a session, even while
    /// input is waiting.
    fn check_outbound(&mut self) {
        let awaits_authentication = matches!(self.framed.wait, Some(WaitReason::Auth(_)));
        let is_active = self.is_open() && self.state.end_reason.is_none();
        if awaits_authentication || !is_active {
            return;
        }
        if self.with_endpoint(|endpoint| endpoint.has_actions()) == Some(true) {
            self.execute(&[]);
        }
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.finish(Some(&forced_close_error(cause.text())), log::info);
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        super::framing::read_head(tracker)
    }

    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        // A client that has not received `open` gets no frame, so that it retries (see
        // `explains_refusal`).
        if is_open {
            write_close(&forced_close_error(text), is_open, &mut bytes);
        }
        bytes
    }

    fn log_end(&self, end: &ConnectionEnd<CloseReason>) {
        // The closure describes a `CloseReason`, which AMQP 1.0 never produces.
        self.state.log_end(
            end,
            |_| (log::debug, String::new()),
            &[("user", &self.user)],
        );
    }
}

impl Connection {
    pub(crate) fn new(state: ConnectionState<CloseReason>, accepted_at_ms: u64) -> Self {
        state
            .connection
            .switch_to_amqp1(Endpoint::new(opening::endpoint_config(
                &state.node,
                &state.connection,
            )));
        Self {
            stage: Stage::Opening(opening::new_handshake(&state.node, &state.connection)),
            state,
            user: Name::empty(),
            mechanism: "",
            framed: FramedState::new(accepted_at_ms),
            executor_state: ExecutorState::default(),
        }
    }

    /// Runs `work` on the endpoint. This must not be called while the shard is locked for a batch
    /// of commands, because the batch may hold the endpoint's lock.
    pub(super) fn with_endpoint<T>(&self, work: impl FnOnce(&mut Endpoint) -> T) -> Option<T> {
        self.state.connection.outbound().amqp1().map(work)
    }

    /// Limits the link credit while the connection may soon be throttled.
    fn update_credit_limit(&mut self) {
        let bytes_max = match self.state.connection.shard() {
            Some(shard) if shard.has_blocks() => Some(BLOCKED_CREDIT_BYTES),
            Some(shard) if shard.needs_backlog_review() => Some(LIMITED_CREDIT_BYTES),
            Some(_) | None => None,
        };
        if self.executor_state.credit_bytes_max != bytes_max
            && self
                .with_endpoint(|endpoint| endpoint.set_credit_bytes_max(bytes_max))
                .is_some()
        {
            self.executor_state.credit_bytes_max = bytes_max;
        }
    }

    fn update_throttling(&mut self) {
        let is_throttled = self.executor_state.credit_bytes_max.is_some()
            && self.state.connection.flow.is_throttled();
        if is_throttled != self.state.is_throttled_by_credit {
            let is_withheld = self.with_endpoint(|endpoint| endpoint.set_throttled(is_throttled));
            self.state.is_throttled_by_credit = is_withheld == Some(true);
            self.state.flush();
        }
    }

    /// Tells the endpoint when an alarm has begun or ended.
    fn update_endpoint_alarm(&mut self) {
        let is_alarmed = self.state.node.alarms.is_past_watermark();
        let was_alarmed = self.executor_state.bytes_since_alarm.is_some();
        if is_alarmed != was_alarmed {
            self.executor_state.bytes_since_alarm = is_alarmed.then_some(0);
            self.with_endpoint(|endpoint| endpoint.set_alarm(is_alarmed));
            self.state.flush();
        }
    }

    /// Closes the connection with an AMQP error condition and its description.
    pub(super) fn fail(&mut self, condition: &'static str, reason: &str) {
        self.finish(Some(&Fault::new(condition, reason)), log::info);
    }

    /// Ends the connection with a `close`, if the handshake has come far enough for one.
    pub(super) fn finish(&mut self, fault: Option<&Fault>, level: Logger) {
        let previous_stage = std::mem::replace(&mut self.stage, Stage::Ended);
        match (previous_stage, fault) {
            (Stage::Ended, _) => return,
            (Stage::Open, _) => self.close_open_connection(fault),
            (Stage::Opening(handshake), Some(fault))
                if handshake.expects_open() && self.explains_refusal(fault) =>
            {
                let mut bytes = Vec::new();
                // The connection is not open yet, so this writes an `open` before the `close`.
                let is_open = false;
                write_close(fault, is_open, &mut bytes);
                self.with_endpoint(|endpoint| endpoint.send(&bytes));
            }
            (Stage::Opening(_), _) => {}
        }
        self.state.flush();
        match fault {
            Some(fault) => self.end(level, &format!("closed by the server: {fault}")),
            None => self.end(level, "closed by the client"),
        }
    }

    /// Whether a refused client gets an `open` and a `close` with the error, instead of only a
    /// closed socket. Most clients retry after a closed socket but give up after an error, so a
    /// temporary refusal is not explained. No refusal is explained if the broker presents itself as
    /// RabbitMQ, because RabbitMQ's clients treat any `open` as a success.
    fn explains_refusal(&self, fault: &Fault) -> bool {
        !fault.is_temporary() && self.state.node.settings.product != "RabbitMQ"
    }

    /// Leaves the shard and queues the `close` frame, which is sent once the connection's earlier
    /// commands are committed.
    fn close_open_connection(&mut self, fault: Option<&Fault>) {
        self.state
            .connection
            .is_closed
            .store(true, Ordering::Relaxed);
        self.state.release_limits();
        let ConnectionState {
            node,
            connection,
            flush_list,
            ..
        } = &mut self.state;
        if let Some(shard) = connection.shard() {
            let mut batch = shard.batch(node);
            batch.execute(
                Command::ConnectionClosed {
                    connection: connection.id,
                },
                flush_list,
            );
            batch.remove_connection(connection.id);
            drop(batch);
            if shard.commit_progress.has_ended() {
                // The shard will commit nothing more, so `close` must not wait for earlier output.
                connection::discard_uncommitted(node, connection);
            }
        }
        self.with_endpoint(|endpoint| endpoint.close(fault));
    }

    /// Executes the waiting actions and the complete frames in one batch. Returns the bytes used.
    fn execute(&mut self, input: &[u8]) -> usize {
        self.update_credit_limit();
        let ConnectionState {
            node,
            connection,
            flush_list,
            slot,
            ..
        } = &mut self.state;
        let batch = LazyBatch::new(node, connection, flush_list);
        let cache = self.framed.permissions.cache.as_deref_mut();
        let mut executor = Executor::new(batch, slot, cache, &mut self.executor_state);
        let mut rest = input;
        let mut stop = None;
        // A panic in the protocol code ends only this connection.
        let has_survived =
            isolation::run_catching_panic(connection, || stop = executor.run(&mut rest).err());
        let incomplete_bytes = executor.finish();
        node.flush(flush_list);
        self.state
            .track_incomplete_bytes(incomplete_bytes + rest.len() as u64);

        if has_survived {
            match stop {
                None => {}
                Some(StopReason::Wait(wait)) => self.framed.wait = Some(wait),
                Some(StopReason::Close(Some(fault))) => self.finish(Some(&fault), log::info),
                Some(StopReason::Close(None)) => self.finish(None, log::debug),
            }
        } else {
            self.state.abort("internal error");
        }
        input.len() - rest.len()
    }
}

/// Returns the error of a forced close. It has RabbitMQ's wording, which some clients look for.
fn forced_close_error(reason: &str) -> Fault {
    Fault::new(
        condition::CONNECTION_FORCED,
        format!("Connection forced: {reason}"),
    )
}
