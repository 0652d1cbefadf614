//! The STOMP side of the connection loop.
//!
//! The [`Session`] turns frames into requests for the shard, which is the state of the virtual
//! host. They run in a *batch*, during which the shard is locked. The [`Outbound`] encodes the
//! connection's output.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_amqp::Code;
use menzil_base::log;
use menzil_base::websocket::{
    GOING_AWAY, NORMAL_CLOSURE, WebSocket, WebSocketEvent, WebSocketReply,
};
use menzil_core::Command;
use menzil_model::Name;
use menzil_stomp::{Connect, Fault, Framing, Outbound, Session, StopReason};

use super::Service;
use super::executor::{Executor, amqp_fault};
use crate::connection::{
    self, CloseCause, ConnectionEnd, ConnectionState, FrameHandler, FrameTracker, FramedState,
    Handler as _, LazyBatch, Logger, Revocation, ServerClose, WaitReason, end_review, isolation,
};

/// One STOMP connection. Its close reason is `()`, because it describes every close with the text
/// in [`ConnectionEnd::ClosedWithReason`].
pub(super) struct Connection {
    pub(super) state: ConnectionState<()>,
    pub(super) stage: Stage,
    pub(super) user: Name,
    /// The interval of the client's heart-beats.
    pub(super) heartbeat_seconds: u64,
    pub(super) websocket: Option<Box<WebSocket>>,
    /// The closing of the WebSocket, which is deferred until the earlier frames are executed.
    websocket_end: Option<Box<WebSocketEnd>>,
    /// Whether output is sent as plain bytes, or in binary or text WebSocket messages.
    framing: Framing,
    /// The buffered input, the reason that it waits, and the user's permissions.
    framed: FramedState<Box<Connect>>,
    session: Session,
}

struct WebSocketEnd {
    reason: String,
    reply: WebSocketReply,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Opening,
    Open,
    Ended,
}

impl FrameHandler for Connection {
    type CloseReason = ();
    type AuthRequest = Box<Connect>;

    fn parts(&self) -> (&ConnectionState<()>, &FramedState<Box<Connect>>) {
        (&self.state, &self.framed)
    }

    fn parts_mut(&mut self) -> (&mut ConnectionState<()>, &mut FramedState<Box<Connect>>) {
        (&mut self.state, &mut self.framed)
    }

    fn is_open(&self) -> bool {
        self.stage == Stage::Open
    }

    fn mark_ended(&mut self) -> bool {
        let was_open = self.is_open();
        self.stage = Stage::Ended;
        was_open
    }

    fn execute_input(&mut self) {
        let mut input = std::mem::take(&mut self.framed.input);
        let consumed_bytes = self.execute(&input);
        input.drain(..consumed_bytes);
        self.framed.input = input;
        if self.framed.wait.is_none()
            && let Some(end) = &self.websocket_end
        {
            let reason = end.reason.clone();
            // The WebSocket has ended, so no last STOMP frame is written.
            self.end_with_frame(|_| {}, log::debug, &reason);
        }
    }

    /// Over TCP, complete frames are executed in the read buffer, without a copy.
    fn on_read(&mut self, bytes: &mut [u8]) {
        if self.websocket.is_some() {
            self.read_websocket(bytes);
            self.execute_input();
        } else if self.framed.input.is_empty() {
            let consumed_bytes = self.execute(bytes);
            self.framed
                .input
                .extend_from_slice(bytes.get(consumed_bytes..).unwrap_or_default());
        } else {
            self.on_input(bytes);
        }
    }

    async fn handle_auth_request(&mut self, connect: Box<Connect>) {
        self.connect(*connect).await;
    }

    fn apply_permissions(&mut self) {
        self.framed.permissions.begin_review(&mut self.state);
        let has_full_access = self.framed.permissions.cache.is_none();
        if !has_full_access {
            self.in_batch(|_, executor| Session::review_subscriptions(executor));
        }
        end_review(
            self.framed.permissions.cache.as_deref_mut(),
            &mut self.state,
        );
    }

    fn on_revocation(&mut self, revocation: Revocation) {
        self.force_close(&revocation.text);
    }

    #[expect(clippy::misnamed_getters, reason = "STOMP has a setting of its own")]
    fn handshake_timeout_seconds(&self) -> u64 {
        self.state.node.settings.stomp_login_timeout_seconds
    }

    fn heartbeat_seconds(&self) -> u64 {
        self.heartbeat_seconds
    }

    /// As in RabbitMQ, a client survives one skipped heart-beat.
    fn silence_seconds_max(&self) -> u64 {
        3 * self.heartbeat_seconds
    }

    fn heartbeat_due_ms(&self) -> Option<u64> {
        self.with_outbound(|outbound| outbound.heart_beat_due())
            .flatten()
    }

    fn on_timeout(&mut self) {
        let detail = if self.is_open() {
            "The client has missed two heart-beats"
        } else {
            "The client has not logged in within stomp_login_timeout_seconds"
        };
        self.fail(&Fault::fatal("Timeout", detail), log::info);
    }

    fn free_buffers(&mut self) {
        self.session.on_idle();
    }

    fn handle_alarms(&mut self) -> bool {
        let is_near_protocol_limit = || false;
        match self.state.check_alarms(is_near_protocol_limit) {
            Some(CloseCause::Limit(text)) => self.force_close(text),
            Some(CloseCause::PeerGone) => self.state.abort("the peer disconnected while blocked"),
            None => return false,
        }
        true
    }

    fn check_outbound(&mut self) {
        if self.with_outbound(|outbound| outbound.has_refusal()) == Some(true) {
            self.in_batch(|_, executor| executor.check_refusal());
        }
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.force_close(cause.text());
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        if self.websocket.is_some() {
            tracker.read_websocket_head()
        } else {
            super::framing::read_head(tracker)
        }
    }

    fn closing_bytes(&self, _is_open: bool, text: &str) -> Vec<u8> {
        let fault = amqp_fault(Code::ConnectionForced, text);
        let mut bytes = Outbound::encode_error(&fault, self.framing);
        if self.websocket.is_some() {
            bytes.extend(WebSocketReply::Close(GOING_AWAY).encode());
        }
        bytes
    }

    fn log_end(&self, end: &ConnectionEnd<()>) {
        // The closure describes a close reason of the protocol, which STOMP never produces.
        self.state.log_end(
            end,
            |()| (log::debug, String::new()),
            &[("user", &self.user)],
        );
    }
}

impl Connection {
    pub(super) fn new(state: ConnectionState<()>, service: &Service) -> Self {
        Self {
            stage: Stage::Opening,
            user: Name::empty(),
            heartbeat_seconds: 0,
            websocket: service
                .websocket
                .clone()
                .map(WebSocket::with_options)
                .map(Box::new),
            websocket_end: None,
            framing: service.framing,
            framed: FramedState::new(state.now_ms()),
            session: Session::new(Arc::clone(&service.config)),
            state,
        }
    }

    /// Runs `work` on the outbound. This must not be called within a batch, which may already hold
    /// the outbound's lock.
    pub(super) fn with_outbound<T>(&self, work: impl FnOnce(&mut Outbound) -> T) -> Option<T> {
        self.state.connection.outbound().stomp().map(work)
    }

    /// Adds the content of WebSocket messages to the input, and answers everything else.
    fn read_websocket(&mut self, mut bytes: &mut [u8]) {
        let Some(websocket) = &mut self.websocket else {
            return;
        };
        // If another node forwards this client, the first input repeats the WebSocket upgrade. That
        // node has already answered it, so the replies are not sent again.
        let is_replayed = self.state.connection.tunnel_origin.is_some() && !websocket.is_open();
        let mut replies = Vec::new();
        while self.websocket_end.is_none()
            && let Some(event) = websocket.next(&mut bytes)
        {
            match event {
                WebSocketEvent::Bytes(bytes) => self.framed.input.extend_from_slice(bytes),
                WebSocketEvent::Reply(_) if is_replayed => {}
                WebSocketEvent::Reply(reply) => replies.extend(reply.encode()),
                WebSocketEvent::Close(reason, reply) => {
                    self.websocket_end = Some(Box::new(WebSocketEnd { reason, reply }));
                }
            }
        }
        if !replies.is_empty() {
            self.with_outbound(|outbound| outbound.send_raw(&replies));
            self.state.flush();
        }
    }

    /// Executes the complete frames. Returns the number of bytes consumed.
    fn execute(&mut self, input: &[u8]) -> usize {
        let mut rest = input;
        if self.stage == Stage::Opening {
            match self.session.connect(&mut rest) {
                Ok(connect) => self.framed.wait = connect.map(Box::new).map(WaitReason::Auth),
                Err(fault) => self.fail(&fault, log::info),
            }
        } else {
            self.in_batch(|session, executor| session.execute(&mut rest, executor));
        }
        if self.stage != Stage::Ended {
            let bytes = rest.len() as u64 + self.session.transaction_bytes();
            self.state.track_incomplete_bytes(bytes);
        }
        input.len() - rest.len()
    }

    /// Runs `work` in a batch if the connection is open. If `work` stops early, the connection
    /// waits or closes as the reason requires.
    fn in_batch(
        &mut self,
        work: impl FnOnce(&mut Session, &mut Executor<'_>) -> Result<(), StopReason>,
    ) {
        if !self.is_open() {
            return;
        }
        let state = &mut self.state;
        let batch = LazyBatch::new(&state.node, &state.connection, &mut state.flush_list);
        let mut executor = Executor::new(batch, self.framed.permissions.cache.as_deref_mut());
        let mut result = Ok(());
        let has_panicked = !isolation::run_catching_panic(&state.connection, || {
            result = work(&mut self.session, &mut executor);
        });
        executor.finish();
        state.node.flush(&mut state.flush_list);
        if has_panicked {
            return self.state.abort("internal error");
        }

        match result {
            Ok(()) => {}
            Err(StopReason::Permissions) => self.framed.wait = Some(WaitReason::Permissions),
            Err(StopReason::Blocked) => self.framed.wait = Some(WaitReason::FlowControl),
            Err(StopReason::Fault(fault)) => self.fail(&fault, log::info),
            Err(StopReason::Disconnect(receipt)) => {
                let write_last_frame = |outbound: &mut Outbound| {
                    if let Some(id) = &receipt {
                        outbound.send_receipt(id);
                    }
                };
                self.end_with_frame(write_last_frame, log::debug, "closed by the client");
            }
        }
    }

    pub(super) fn force_close(&mut self, text: &str) {
        self.fail(&amqp_fault(Code::ConnectionForced, text), log::info);
    }

    /// Closes the connection with an ERROR frame, and logs the reason at `level`.
    pub(super) fn fail(&mut self, fault: &Fault, level: Logger) {
        if fault.is_limit_exceeded() && self.is_open() {
            // The client did not choose to leave, so its deliveries do not count as failed and its
            // queues are kept.
            self.state.interrupt();
            self.state.hold_queues();
        }
        let reason = format!("closed by the server: {fault}");
        self.end_with_frame(|outbound| outbound.send_error(fault), level, &reason);
    }

    /// Ends the connection. The last frame is sent once the close is committed.
    fn end_with_frame(
        &mut self,
        write_last_frame: impl FnOnce(&mut Outbound),
        level: Logger,
        reason: &str,
    ) {
        let previous_stage = std::mem::replace(&mut self.stage, Stage::Ended);
        match previous_stage {
            Stage::Ended => return,
            Stage::Open => self.close_in_shard(),
            Stage::Opening => {}
        }

        let is_upgraded = self.websocket.as_deref().is_some_and(WebSocket::is_open);
        let can_send_frames = self.websocket.is_none() || is_upgraded;
        let websocket_close = match self.websocket_end.take() {
            Some(end) => Some(end.reply),
            None if is_upgraded => Some(WebSocketReply::Close(NORMAL_CLOSURE)),
            None => None,
        };
        self.with_outbound(|outbound| {
            if can_send_frames {
                write_last_frame(outbound);
            }
            if let Some(close) = websocket_close {
                outbound.send_raw(&close.encode());
            }
        });
        self.state.flush();
        self.end(level, reason);
    }

    fn close_in_shard(&mut self) {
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
        let Some(shard) = connection.shard() else {
            return;
        };
        let mut batch = shard.batch(node);
        batch.execute(
            Command::ConnectionClosed {
                connection: connection.id,
            },
            flush_list,
        );
        batch.remove_connection(connection.id);
        drop(batch);
        // The shard will commit nothing more, so the last frame must not wait for earlier output.
        if shard.commit_progress.has_ended() {
            connection::discard_uncommitted(node, connection);
        }
    }
}
