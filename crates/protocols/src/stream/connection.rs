//! The stream protocol's side of the connection loop.
//!
//! Invariant: a frame stays in the input until it is executed. One that needs a backend's answer
//! or the end of an alarm stops the reading, and is then executed again.

use std::sync::atomic::Ordering;

use menzil_base::log;
use menzil_core::Command;
use menzil_node::access::Guard;
use menzil_node::driver::link::Refused;
use menzil_node::slot::close_reason;
use menzil_stream::{Code, FrameError, Outgoing};

use super::executor::{Executor, Stop};
use super::handshake::{Handshake, Question};
use crate::connection::{
    self, CloseCause, ConnectionState, End, Handler, LazyBatch, Logger, ServerClose, isolation,
};

/// How often an idle connection without heartbeats frees its buffers.
const REST_INTERVAL_MS: u64 = 60_000;

/// The level and the text for the log.
pub(super) type CloseReason = (Logger, String);

/// One connection.
pub(super) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) handshake: Handshake,
    pub(super) wait: Option<Wait>,
    /// When the handshake began, and after it when input last came.
    pub(super) heard_at_ms: u64,
    is_paused: bool,
    /// `None` if the user may do everything.
    guard: Option<Box<Guard>>,
    expires_at_ms: Option<u64>,
    /// Frames that are not executed yet; the last may be incomplete.
    input: Vec<u8>,
}

/// Why no input is processed.
pub(super) enum Wait {
    Question(Question),
    Permissions,
    /// An alarm, or output that the client has not read.
    Room,
}

impl Handler for Connection {
    type CloseReason = CloseReason;

    const READS_AFTER_WRITE_ERROR: bool = false;

    fn state(&mut self) -> &mut ConnectionState<CloseReason> {
        &mut self.state
    }

    fn guard(&mut self) -> Option<&mut Guard> {
        self.guard.as_deref_mut()
    }

    fn wants_input(&self) -> bool {
        self.wait.is_none() && self.state.has_room()
    }

    fn set_paused(&mut self, now_ms: u64, is_paused: bool) {
        self.is_paused = is_paused && self.handshake.is_open();
        self.hear(now_ms);
    }

    fn receive(&mut self, bytes: &mut [u8]) {
        self.hear(self.state.now_ms());
        self.input.extend_from_slice(bytes);
        self.execute();
    }

    /// The loop has looked up all open permissions before it calls this.
    fn resume(&mut self) -> bool {
        let may_continue = match self.wait {
            Some(Wait::Permissions) => true,
            Some(Wait::Room) => self.state.has_room(),
            Some(Wait::Question(_)) | None => false,
        };
        if may_continue {
            self.execute_buffered();
        }
        may_continue
    }

    fn wants_authentication(&self) -> bool {
        matches!(self.wait, Some(Wait::Question(_)))
    }

    async fn authenticate(&mut self) {
        if let Some(Wait::Question(question)) = self.wait.take() {
            self.answer(question).await;
        }
        self.execute_buffered();
    }

    /// Gives the connection the permissions that a new login would get, or closes it.
    fn review_permissions(&mut self) {
        let (node, link) = (&self.state.node, &self.state.link);
        let Some(shard) = link.shard().filter(|_| link.take_review()) else {
            return;
        };
        let Some(identity) = link.identity() else {
            return;
        };
        self.guard = Guard::of(&identity, &shard.name, None, node.clock.now_ms());
        self.expires_at_ms = identity.expires_at_ms;
        match close_reason(node, link, &identity) {
            Some(why) => self.force_close(None, &why),
            None => self.on_permissions_known(),
        }
    }

    /// Publishers and subscriptions that await the backend's answer stay.
    fn on_permissions_known(&mut self) {
        let ConnectionState {
            node,
            link,
            touched,
            ..
        } = &mut self.state;
        if let Some((shard, guard)) = link.shard().zip(self.guard.as_mut()) {
            let may = &mut |subject: menzil_core::Subject<'_>| guard.may(subject) != Some(false);
            shard
                .batch(node)
                .review_connection((link.id, false), may, touched);
            node.flush(touched);
        }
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

    fn on_refusal(&mut self, _refused: Refused) {}

    fn check_outbound(&mut self) {}

    fn deadline_ms(&self) -> Option<u64> {
        let heartbeat = self
            .state
            .link
            .outbound()
            .stream()
            .and_then(|one| one.heartbeat_due());
        let rest = Some(self.state.now_ms() + REST_INTERVAL_MS);
        [self.silence_ends_ms(), heartbeat, self.expires_at_ms, rest]
            .into_iter()
            .flatten()
            .min()
    }

    fn on_timer(&mut self, now_ms: u64) {
        if self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            self.state.link.ask_for_review();
            self.review_permissions();
        }
        if self.silence_ends_ms().is_some_and(|at_ms| at_ms <= now_ms) {
            let why = if self.handshake.is_open() {
                "missed two heartbeats"
            } else {
                "handshake timed out"
            };
            return self.end(log::info, why);
        }
        self.input.shrink_to_fit();
        self.state.link.rest(now_ms);
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.force_close(None, cause.text());
    }

    fn leave(&mut self) {
        self.state.release_limits();
        if self.handshake.end() {
            let connection = self.state.link.id;
            self.state
                .leave_shard(Some(Command::ConnectionClosed { connection }));
        }
    }

    fn closing_bytes(&self, _is_open: bool, _text: &str) -> Vec<u8> {
        Vec::new()
    }

    fn log_end(&self, end: &End<CloseReason>) {
        self.state
            .log_end(end, Clone::clone, &[("user", &self.handshake.user)]);
    }
}

impl Connection {
    pub(super) fn new(state: ConnectionState<CloseReason>) -> Self {
        Self {
            handshake: Handshake::new(&state.node.settings, state.link.entry.is_some()),
            heard_at_ms: state.now_ms(),
            state,
            wait: None,
            is_paused: false,
            guard: None,
            expires_at_ms: None,
            input: Vec::new(),
        }
    }

    /// Input does not extend the time for the handshake.
    fn hear(&mut self, now_ms: u64) {
        if self.handshake.is_open() {
            self.heard_at_ms = now_ms;
        }
    }

    fn silence_ends_ms(&self) -> Option<u64> {
        let seconds = if self.handshake.is_open() {
            2 * self.handshake.heartbeat_seconds
        } else {
            self.state.node.settings.handshake_timeout_seconds
        };
        (seconds > 0 && !self.is_paused).then(|| {
            self.heard_at_ms
                .saturating_add(seconds.saturating_mul(1000))
        })
    }

    pub(super) fn send(&mut self, outgoing: Outgoing<'_>) {
        if let Some(outbound) = self.state.link.outbound().stream() {
            outbound.send(outgoing);
        }
        self.state.flush();
    }

    pub(super) fn end(&mut self, level: Logger, why: &str) {
        self.state.end = Some(End::Closed((level, why.to_owned())));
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
        }
        self.end(log::info, &format!("closed by the server: {why}"));
    }

    /// Continues after a wait, under the current permissions.
    fn execute_buffered(&mut self) {
        self.wait = None;
        connection::catch_up(self);
        if self.state.end.is_none() {
            self.execute();
        }
    }

    /// Executes the complete frames of the input in one batch.
    fn execute(&mut self) {
        let ConnectionState {
            node,
            link,
            touched,
            ..
        } = &mut self.state;
        let batch = LazyBatch::new(node, link, touched);
        let mut executor = Executor::new(batch, &mut self.handshake, self.guard.as_deref_mut());
        let (mut used, mut stop) = (0, None);
        let has_survived = isolation::survives(link, || (used, stop) = executor.run(&self.input));
        executor.finish();
        node.flush(touched);
        self.input.drain(..used);
        self.state.count_assembling(self.input.len() as u64);
        match stop {
            _ if !has_survived => self.state.abort("internal error"),
            None => {}
            Some(Stop::Wait(wait)) => self.wait = Some(wait),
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
            Some(Stop::Frame(error)) => self.force_close(Some(error.code()), &self.describe(error)),
        }
    }

    /// Answers a request of the handshake with an error, which ends the connection.
    pub(super) fn refuse(&mut self, tag: menzil_stream::Tag, code: Code, why: &str) {
        self.leave();
        self.send(Outgoing::Code(tag, code));
        self.end(log::debug, why);
    }

    fn describe(&self, error: FrameError) -> String {
        match error {
            FrameError::TooLarge(bytes) => {
                let limit = self.handshake.frame_bytes_max();
                let setting = if self.handshake.user.is_empty() {
                    "initial_frame_max"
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
