//! The stream protocol's side of the connection loop.

use std::sync::atomic::Ordering;

use menzil_base::log;
use menzil_node::connections::slot::lost_leader_text;
use menzil_stream::{Code, FrameError, Outgoing, StreamsInUse};

use super::executor::{Executor, PART_BYTES, Stop};
use super::handshake::{AuthRequest, Handshake};
use crate::connection::{
    self, Boundary, CloseCause, ConnectionState, End, FrameHandler, Framed, Handler as _,
    LazyBatch, Revocation, ServerClose, end_review, isolation,
};

/// This protocol ends with [`End::Described`] instead.
pub(super) type CloseReason = std::convert::Infallible;

/// One connection.
pub(super) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) handshake: Handshake,
    framed: Framed<AuthRequest>,
    /// The bytes of the first buffered frame's entries that are already published.
    published_bytes: usize,
}

impl FrameHandler for Connection {
    type CloseReason = CloseReason;
    type AuthRequest = AuthRequest;

    fn parts(&self) -> (&ConnectionState<CloseReason>, &Framed<AuthRequest>) {
        (&self.state, &self.framed)
    }

    fn parts_mut(&mut self) -> (&mut ConnectionState<CloseReason>, &mut Framed<AuthRequest>) {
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
            link,
            touched,
            ..
        } = &mut self.state;
        let batch = LazyBatch::new(node, link, touched);
        let guard = self.framed.permissions.guard.as_deref_mut();
        let mut executor =
            Executor::new(batch, &mut self.handshake, guard, &mut self.published_bytes);
        let mut used = 0;
        let mut stop = None;
        let has_survived =
            isolation::survives(link, || (used, stop) = executor.run(&self.framed.input));
        executor.finish();
        node.flush(touched);
        self.framed.input.drain(..used);
        if used > 2 * PART_BYTES as usize {
            self.framed.input.shrink_to_fit();
        }
        self.state.count_assembling(self.framed.input.len() as u64);
        match stop {
            _ if !has_survived => self.state.abort("internal error"),
            None => {}
            Some(Stop::Wait(wait)) => self.framed.wait = Some(wait),
            Some(Stop::Closed(tag)) => {
                self.state.link.is_closed.store(true, Ordering::Relaxed);
                self.leave();
                self.send(Outgoing::Code(tag, Code::Ok));
                self.end(log::debug, "closed by the client");
            }
            Some(Stop::Refused(tag, code, why)) => self.refuse(tag, code, why),
            Some(Stop::OutOfOrder) => {
                self.force_close(Some(Code::UnknownFrame), "a command came out of order");
            }
            Some(Stop::LargeRequest) => {
                self.force_close(
                    Some(Code::FrameTooLarge),
                    "only a Publish frame may exceed 1 MiB",
                );
            }
            Some(Stop::Frame(error)) => self.force_close(Some(error.code()), &self.describe(error)),
        }
    }

    async fn answer(&mut self, request: AuthRequest) {
        match request {
            AuthRequest::Login(tag, response) => self.log_in(tag, response).await,
            AuthRequest::Open(tag, virtual_host) => self.open(tag, &virtual_host).await,
        }
    }

    /// Streams have no impersonation, so a user with full access needs no review in the shard.
    fn apply_permissions(&mut self) {
        let permissions = &mut self.framed.permissions;
        if permissions.guard.is_some() {
            permissions.is_impersonator = false;
            permissions.begin_review(&mut self.state);
            // A publisher is checked only when it is declared, so a pause would not stop it.
            if end_review(permissions.guard.as_deref_mut(), &mut self.state)
                && let Some(guard) = &mut permissions.guard
            {
                guard.require_review();
            }
        }
    }

    fn on_revocation(&mut self, revocation: Revocation) {
        self.force_close(None, &revocation.text);
    }

    fn heartbeat_seconds(&self) -> u64 {
        self.handshake.heartbeat_seconds
    }

    fn heartbeat_due_ms(&self) -> Option<u64> {
        self.state.link.outbound().stream()?.heartbeat_due()
    }

    fn on_timeout(&mut self) {
        let why = if self.is_open() {
            "missed two heartbeats"
        } else {
            "handshake timed out"
        };
        self.end(log::info, why);
    }

    fn handle_alarms(&mut self) -> bool {
        match self.state.check_alarms(|| false) {
            Some(CloseCause::NearLimit) => {
                self.force_close(None, "blocked by an alarm near a connection limit");
            }
            Some(CloseCause::PeerGone) => self.state.abort("closed by the peer during an alarm"),
            None => return false,
        }
        true
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.force_close(None, cause.text());
    }

    fn read_frame_head(&self, boundary: &mut Boundary) -> Option<usize> {
        super::framing::read_head(boundary)
    }

    fn on_forwarded(&mut self, bytes: &[u8]) {
        if let Some(streams) = &mut self.handshake.streams {
            // What followed `Open` has reached the leader with the handshake.
            streams.follow(&std::mem::take(&mut self.framed.input));
            streams.follow(bytes);
        }
    }

    fn closing_bytes(&self, _is_open: bool, text: &str) -> Vec<u8> {
        self.streams_to_look_up(text)
            .map_or_else(Vec::new, StreamsInUse::updates)
    }

    fn log_end(&self, end: &End<CloseReason>) {
        self.state.log_end(
            end,
            |never| match *never {},
            &[("user", &self.handshake.user)],
        );
    }
}

impl Connection {
    pub(super) fn new(state: ConnectionState<CloseReason>) -> Self {
        Self {
            handshake: Handshake::new(&state.node.settings, state.link.tunnel_origin.is_some()),
            framed: Framed::new(state.now_ms()),
            published_bytes: 0,
            state,
        }
    }

    pub(super) fn send(&mut self, outgoing: Outgoing<'_>) {
        if let Some(outbound) = self.state.link.outbound().stream() {
            outbound.send(outgoing);
        }
        self.state.flush();
    }

    /// Leaves the shard first, so that `Close` is the last frame. As in RabbitMQ, only a protocol
    /// error gets that frame: the Node client throws an uncaught exception when it reads one.
    fn force_close(&mut self, error: Option<Code>, why: &str) {
        self.leave();
        let ConnectionState { node, link, .. } = &self.state;
        if link.shard().is_some_and(|shard| shard.marks.is_over()) {
            connection::discard_uncommitted(node, link);
        }
        if let Some(code) = error {
            self.send(Outgoing::Close(code, why));
        } else if self.state.end.is_none()
            && let Some(streams) = self.streams_to_look_up(why)
            && let Some(outbound) = link.outbound().stream()
        {
            outbound.send_updates(streams);
        }
        self.end(log::info, &format!("closed by the server: {why}"));
    }

    /// The client's streams, if the connection is closed because their leader changes. As in
    /// RabbitMQ, the client then gets a `MetadataUpdate` for each.
    fn streams_to_look_up(&self, why: &str) -> Option<&StreamsInUse> {
        let is_leader_leaving = self.state.link.tunnel_origin.is_some()
            && [ServerClose::Shutdown, ServerClose::Maintenance]
                .map(ServerClose::text)
                .contains(&why);
        let streams = self.handshake.streams.as_ref()?;
        (is_leader_leaving || why == lost_leader_text(&self.handshake.virtual_host))
            .then_some(streams)
    }

    /// Answers a request of the handshake with an error, which ends the connection.
    pub(super) fn refuse(&mut self, tag: menzil_stream::Tag, code: Code, why: &str) {
        self.leave();
        self.send(Outgoing::Code(tag, code));
        self.end(log::debug, why);
    }

    /// Refuses a request of the handshake for a reason that is expected to pass.
    ///
    /// RabbitMQ's Java client closes a recovering producer or consumer for good after any error
    /// code, but retries after a lost connection. The JavaScript client waits for ever if the
    /// connection is lost here, and the Python client until its timeout, so others get a code.
    pub(super) fn refuse_for_now(&mut self, tag: menzil_stream::Tag, why: &str) {
        if self.handshake.is_java_client {
            self.leave();
            self.end(log::debug, why);
        } else {
            self.refuse(tag, Code::InternalError, why);
        }
    }

    fn describe(&self, error: FrameError) -> String {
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
