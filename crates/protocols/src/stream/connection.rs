//! The stream protocol's side of the connection loop.
//!
//! The *shard* is the state of the virtual host. In a cluster, a *tunnelled* client is connected to
//! a node that forwards its bytes to the virtual host's leader. That node tracks which streams the
//! client uses, so that it can notify the client if the leader is lost.

use std::sync::atomic::Ordering;

use menzil_base::log;
use menzil_stream::{Code, FrameError, Outgoing, StreamsInUse};

use super::executor::{Executor, PART_BYTES, StopReason};
use super::handshake::{AuthRequest, Handshake};
use crate::connection::{
    self, CloseCause, ConnectionEnd, ConnectionState, FrameHandler, FrameTracker, FramedState,
    Handler as _, LazyBatch, Revocation, ServerClose, end_review, isolation,
};

/// The stream protocol has no close reasons of its own. Its connections end with
/// [`ConnectionEnd::ClosedWithReason`].
pub(super) type CloseReason = std::convert::Infallible;

/// One connection.
pub(super) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) handshake: Handshake,
    /// The buffered input, the reason that it waits, and the user's permissions.
    framed: FramedState<AuthRequest>,
    /// How many bytes of messages in the first buffered frame are already published. A large
    /// `Publish` frame is executed in several parts.
    published_bytes: usize,
}

impl FrameHandler for Connection {
    type CloseReason = CloseReason;
    type AuthRequest = AuthRequest;

    fn parts(&self) -> (&ConnectionState<CloseReason>, &FramedState<AuthRequest>) {
        (&self.state, &self.framed)
    }

    fn parts_mut(
        &mut self,
    ) -> (
        &mut ConnectionState<CloseReason>,
        &mut FramedState<AuthRequest>,
    ) {
        (&mut self.state, &mut self.framed)
    }

    fn is_open(&self) -> bool {
        self.handshake.is_open()
    }

    fn mark_ended(&mut self) -> bool {
        self.handshake.end()
    }

    fn execute_input(&mut self) {
        let ConnectionState {
            node,
            connection,
            flush_list,
            ..
        } = &mut self.state;
        let batch = LazyBatch::new(node, connection, flush_list);
        let cache = self.framed.permissions.cache.as_deref_mut();
        let mut executor =
            Executor::new(batch, &mut self.handshake, cache, &mut self.published_bytes);
        let mut consumed_bytes = 0;
        let mut stop = None;
        // A panic in the protocol code ends only this connection.
        let has_panicked = !isolation::run_catching_panic(connection, || {
            (consumed_bytes, stop) = executor.run(&self.framed.input);
        });
        executor.finish();
        node.flush(flush_list);

        self.framed.input.drain(..consumed_bytes);
        // Free the memory that a very large frame needed.
        if consumed_bytes > 2 * PART_BYTES as usize {
            self.framed.input.shrink_to_fit();
        }
        self.state
            .track_incomplete_bytes(self.framed.input.len() as u64);
        if has_panicked {
            self.state.abort("internal error");
        } else {
            self.handle_stop(stop);
        }
    }

    async fn handle_auth_request(&mut self, request: AuthRequest) {
        match request {
            AuthRequest::Login(tag, response) => self.log_in(tag, response).await,
            AuthRequest::Open(tag, virtual_host) => self.open(tag, &virtual_host).await,
        }
    }

    /// Checks the client's publishers and subscriptions against its current permissions. A user
    /// with full access needs no check. The tag `impersonator` is irrelevant, because this protocol
    /// has no impersonation.
    fn apply_permissions(&mut self) {
        let permissions = &mut self.framed.permissions;
        let has_full_access = permissions.cache.is_none();
        if has_full_access {
            return;
        }

        permissions.is_impersonator = false;
        permissions.begin_review(&mut self.state);
        // If the authorization backend's answers are overdue, deliveries are paused. That does
        // not stop a publisher, which is checked only when it is declared, so input is made to
        // wait for the answers too.
        let is_paused = end_review(permissions.cache.as_deref_mut(), &mut self.state);
        if is_paused && let Some(cache) = &mut permissions.cache {
            cache.require_review_lookups();
        }
    }

    fn on_revocation(&mut self, revocation: Revocation) {
        let notice = if revocation.has_lost_leader {
            CloseNotice::LeaderChange
        } else {
            CloseNotice::None
        };
        self.force_close(notice, &revocation.text);
    }

    fn heartbeat_seconds(&self) -> u64 {
        self.handshake.heartbeat_seconds
    }

    fn heartbeat_due_ms(&self) -> Option<u64> {
        self.state.connection.outbound().stream()?.heartbeat_due()
    }

    fn on_timeout(&mut self) {
        let reason = if self.is_open() {
            "missed two heartbeats"
        } else {
            "handshake timed out"
        };
        self.end(log::info, reason);
    }

    fn handle_alarms(&mut self) -> bool {
        let is_near_protocol_limit = || false;
        match self.state.check_alarms(is_near_protocol_limit) {
            Some(CloseCause::Limit(text)) => {
                self.force_close(CloseNotice::None, text);
            }
            Some(CloseCause::PeerGone) => self.state.abort("closed by the peer while blocked"),
            None => return false,
        }
        true
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        let is_tunnelled = self.state.connection.tunnel_origin.is_some();
        let notice = match cause {
            ServerClose::Transfer(_) => CloseNotice::LeaderChange,
            ServerClose::Shutdown | ServerClose::Maintenance if is_tunnelled => {
                CloseNotice::LeaderChange
            }
            ServerClose::Shutdown
            | ServerClose::Maintenance
            | ServerClose::Operator(_)
            | ServerClose::BackendUnavailable(_) => CloseNotice::None,
        };
        self.force_close(notice, cause.text());
    }

    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize> {
        super::framing::read_head(tracker)
    }

    fn on_forwarded(&mut self, bytes: &[u8]) {
        if let Some(streams) = &mut self.handshake.streams {
            // The input that was buffered after `Open` has reached the leader with the handshake,
            // and is not forwarded again. It must still be scanned for streams.
            streams.scan_forwarded_input(&std::mem::take(&mut self.framed.input));
            streams.scan_forwarded_input(bytes);
        }
    }

    /// Returns no bytes, because only a protocol error gets a `Close` frame (see `force_close`).
    fn closing_bytes(&self, _is_open: bool, _text: &str) -> Vec<u8> {
        Vec::new()
    }

    fn failover_bytes(&self, _is_open: bool, _text: &str) -> Vec<u8> {
        self.handshake
            .streams
            .as_ref()
            .map_or_else(Vec::new, StreamsInUse::encode_metadata_updates)
    }

    fn log_end(&self, end: &ConnectionEnd<CloseReason>) {
        self.state.log_end(
            end,
            |never| match *never {},
            &[("user", &self.handshake.user)],
        );
    }
}

/// What a client receives before the server closes its connection.
#[derive(Clone, Copy)]
enum CloseNotice {
    None,
    /// A `Close` frame for a protocol error.
    Error(Code),
    /// A `MetadataUpdate` for each of the client's streams, as in RabbitMQ.
    LeaderChange,
}

impl Connection {
    pub(super) fn new(state: ConnectionState<CloseReason>) -> Self {
        Self {
            handshake: Handshake::new(
                &state.node.settings,
                state.connection.tunnel_origin.is_some(),
            ),
            framed: FramedState::new(state.now_ms()),
            published_bytes: 0,
            state,
        }
    }

    pub(super) fn send(&mut self, outgoing: Outgoing<'_>) {
        if let Some(outbound) = self.state.connection.outbound().stream() {
            outbound.send(outgoing);
        }
        self.state.flush();
    }

    /// Acts on the reason for which the executor has stopped, if there is one.
    fn handle_stop(&mut self, stop: Option<StopReason>) {
        match stop {
            None => {}
            Some(StopReason::Wait(wait)) => self.framed.wait = Some(wait),
            Some(StopReason::Closed(tag)) => {
                self.state
                    .connection
                    .is_closed
                    .store(true, Ordering::Relaxed);
                self.leave_shard();
                self.send(Outgoing::Code(tag, Code::Ok));
                self.end(log::debug, "closed by the client");
            }
            Some(StopReason::Refused { tag, code, reason }) => self.refuse(tag, code, reason),
            Some(StopReason::OutOfOrder) => {
                self.force_close(
                    CloseNotice::Error(Code::UnknownFrame),
                    "a command came out of order",
                );
            }
            Some(StopReason::LargeRequest) => {
                self.force_close(
                    CloseNotice::Error(Code::FrameTooLarge),
                    "only a Publish frame may exceed 1 MiB",
                );
            }
            Some(StopReason::Frame(error)) => {
                self.force_close(
                    CloseNotice::Error(error.code()),
                    &self.describe_frame_error(error),
                );
            }
        }
    }

    /// Closes the connection. It leaves the shard first, so that `Close` is the last frame. As in
    /// RabbitMQ, only a protocol error gets that frame: the Node.js client throws an uncaught
    /// exception when it reads one.
    fn force_close(&mut self, notice: CloseNotice, reason: &str) {
        self.leave_shard();
        let ConnectionState {
            node, connection, ..
        } = &self.state;
        if connection
            .shard()
            .is_some_and(|shard| shard.commit_progress.has_ended())
        {
            // The shard will commit nothing more, so this output could never be sent.
            connection::discard_uncommitted(node, connection);
        }
        if let CloseNotice::Error(code) = notice {
            self.send(Outgoing::Close(code, reason));
        } else if matches!(notice, CloseNotice::LeaderChange)
            && self.state.end_reason.is_none()
            && let Some(streams) = &self.handshake.streams
            && let Some(outbound) = connection.outbound().stream()
        {
            outbound.send_metadata_updates(streams);
        }
        self.end(log::info, &format!("closed by the server: {reason}"));
    }

    /// Answers a request of the handshake with an error, which ends the connection.
    pub(super) fn refuse(&mut self, tag: menzil_stream::Tag, code: Code, reason: &str) {
        self.leave_shard();
        self.send(Outgoing::Code(tag, code));
        self.end(log::debug, reason);
    }

    /// Refuses a request of the handshake for a temporary reason.
    ///
    /// RabbitMQ's Java client closes a recovering producer or consumer for good after any error
    /// code, but retries after a lost connection. The JavaScript client waits for ever if the
    /// connection is lost here, and the Python client until its timeout, so all clients except the
    /// Java client get a code.
    pub(super) fn refuse_temporarily(&mut self, tag: menzil_stream::Tag, reason: &str) {
        if self.handshake.is_java_client {
            self.leave_shard();
            self.end(log::debug, reason);
        } else {
            self.refuse(tag, Code::InternalError, reason);
        }
    }

    fn describe_frame_error(&self, error: FrameError) -> String {
        match error {
            FrameError::TooLarge(bytes) => {
                let limit = self.handshake.frame_bytes_max();
                let setting = if self.handshake.user.is_empty() {
                    "stream_initial_frame_max"
                } else {
                    "stream_frame_max"
                };
                format!("a frame of {bytes} bytes exceeds the limit of {limit}: see {setting}")
            }
            FrameError::Unknown(key, version) => {
                format!("unknown command {key:#06x}, version {version}")
            }
            FrameError::Malformed => "a frame is malformed".to_owned(),
        }
    }
}
