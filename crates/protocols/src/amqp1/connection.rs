//! The AMQP 1.0 side of the connection loop.

use std::sync::atomic::Ordering;

use menzil_amqp1::{Endpoint, Fault, Handshake, Scratch, condition, write_close};
use menzil_base::log;
use menzil_core::Command;
use menzil_model::Name;

use super::executor::{Executor, Held, Stop};
use super::opening::{self, AuthRequest};
use crate::amqp::NEAR_LIMIT_TEXT;
use crate::connection::{
    self, Boundary, CloseCause, ConnectionState, End, FrameHandler, Framed, Handler as _,
    LazyBatch, Logger, Revocation, ServerClose, Wait, isolation,
};

/// The state is created for AMQP 0-9-1, before the client has chosen. This protocol ends with
/// [`End::Described`] instead.
type CloseReason = menzil_amqp::CloseReason;

/// One connection.
pub(crate) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) stage: Stage,
    pub(super) user: Name,
    pub(super) mechanism: &'static str,
    pub(super) framed: Framed<Box<AuthRequest>>,
    work: Work,
}

pub(super) enum Stage {
    Opening(Handshake),
    Open,
    Ended,
}

/// What an executor keeps between reads.
#[derive(Default)]
pub(super) struct Work {
    pub(super) scratch: Scratch,
    /// What waits for a backend to decide on a permission. No frame is read meanwhile, so these are
    /// the requests of one frame.
    pub(super) held: Vec<Held>,
    /// While an alarm has closed the windows: the bytes that the client has published since.
    pub(super) alarm_bytes: Option<u64>,
}

impl FrameHandler for Connection {
    type CloseReason = CloseReason;
    type AuthRequest = Box<AuthRequest>;

    fn parts(&self) -> (&ConnectionState<CloseReason>, &Framed<Box<AuthRequest>>) {
        (&self.state, &self.framed)
    }

    fn parts_mut(
        &mut self,
    ) -> (
        &mut ConnectionState<CloseReason>,
        &mut Framed<Box<AuthRequest>>,
    ) {
        (&mut self.state, &mut self.framed)
    }

    fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open)
    }

    fn mark_ended(&mut self) -> bool {
        matches!(
            std::mem::replace(&mut self.stage, Stage::Ended),
            Stage::Open
        )
    }

    fn execute_input(&mut self) {
        let mut input = std::mem::take(&mut self.framed.input);
        let used = if self.is_open() {
            self.execute(&input)
        } else {
            self.shake_hands(&input)
        };
        input.drain(..used);
        self.framed.input = input;
    }

    /// Complete frames are executed in the read buffer, without a copy.
    fn on_input(&mut self, bytes: &[u8]) {
        if self.is_open() && self.framed.input.is_empty() {
            let used = self.execute(bytes);
            self.framed
                .input
                .extend_from_slice(bytes.get(used..).unwrap_or_default());
        } else {
            self.framed.input.extend_from_slice(bytes);
            self.execute_input();
        }
    }

    async fn answer(&mut self, request: Box<AuthRequest>) {
        match *request {
            AuthRequest::Login(response) => self.log_in(response).await,
            AuthRequest::Token(token) => self.renew(token).await,
            AuthRequest::Open(open) => self.open(open).await,
        }
    }

    fn on_revocation(&mut self, revocation: Revocation) {
        if revocation.has_expired {
            self.fail(condition::UNAUTHORIZED_ACCESS, &revocation.text);
        } else {
            self.finish(Some(&forced(&revocation.text)), log::info);
        }
    }

    fn heartbeat_seconds(&self) -> u64 {
        self.state.node.settings.heartbeat_seconds.into()
    }

    fn heartbeat_due_ms(&self) -> Option<u64> {
        self.endpoint(|one| one.heartbeat_due()).flatten()
    }

    fn on_timeout(&mut self) {
        let why = if self.is_open() {
            "no frame came within the idle timeout"
        } else {
            "the handshake timed out"
        };
        self.fail(condition::RESOURCE_LIMIT_EXCEEDED, why);
    }

    fn free_buffers(&mut self) {
        self.work.scratch = Scratch::default();
    }

    fn handle_alarms(&mut self) -> bool {
        self.announce_alarm();
        match self.state.check_alarms(|| false) {
            Some(CloseCause::NearLimit) => {
                self.fail(condition::RESOURCE_LIMIT_EXCEEDED, NEAR_LIMIT_TEXT);
            }
            Some(CloseCause::PeerGone) => self.state.abort("the peer disconnected while blocked"),
            None => return false,
        }
        true
    }

    /// An effect may have ended a link or a session. That is completed even while input waits.
    fn check_outbound(&mut self) {
        if !matches!(self.framed.wait, Some(Wait::Auth(_)))
            && self.is_open()
            && self.state.end.is_none()
            && self.endpoint(|one| one.has_actions()) == Some(true)
        {
            self.execute(&[]);
        }
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.finish(Some(&forced(cause.text())), log::info);
    }

    fn read_frame_head(&self, boundary: &mut Boundary) -> Option<usize> {
        super::framing::read_head(boundary)
    }

    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        // Before `open` this is a temporary refusal: see `explains_refusal`.
        if is_open {
            write_close(&forced(text), true, &mut bytes);
        }
        bytes
    }

    fn log_end(&self, end: &End<CloseReason>) {
        self.state.log_end(
            end,
            |_| (log::debug, String::new()),
            &[("user", &self.user)],
        );
    }
}

impl Connection {
    /// For a socket that was accepted at that time.
    pub(crate) fn new(state: ConnectionState<CloseReason>, since_ms: u64) -> Self {
        state
            .link
            .switch_to_amqp1(Endpoint::new(opening::terms(&state.node, &state.link)));
        Self {
            stage: Stage::Opening(opening::handshake(&state.node, &state.link)),
            state,
            user: Name::empty(),
            mechanism: "",
            framed: Framed::new(since_ms),
            work: Work::default(),
        }
    }

    /// Not to be called within a batch.
    pub(super) fn endpoint<T>(&self, work: impl FnOnce(&mut Endpoint) -> T) -> Option<T> {
        self.state.link.outbound().amqp1().map(work)
    }

    fn announce_alarm(&mut self) {
        let is_alarmed = self.state.node.alarms.is_past_watermark();
        if is_alarmed != self.work.alarm_bytes.is_some() {
            self.work.alarm_bytes = is_alarmed.then_some(0);
            self.endpoint(|one| one.set_alarm(is_alarmed));
            self.state.flush();
        }
    }

    pub(super) fn fail(&mut self, condition: &'static str, why: &str) {
        self.finish(Some(&Fault::new(condition, why)), log::info);
    }

    /// Ends the connection with a `close`, if the handshake has come far enough for one.
    pub(super) fn finish(&mut self, fault: Option<&Fault>, level: Logger) {
        match (std::mem::replace(&mut self.stage, Stage::Ended), fault) {
            (Stage::Ended, _) => return,
            (Stage::Open, _) => self.close_open(fault),
            (Stage::Opening(handshake), Some(fault))
                if handshake.expects_open() && self.explains_refusal(fault) =>
            {
                let mut bytes = Vec::new();
                write_close(fault, false, &mut bytes);
                self.endpoint(|one| one.send(&bytes));
            }
            (Stage::Opening(_), _) => {}
        }
        self.state.flush();
        let describe = |fault: &Fault| format!("closed by the server: {fault}");
        let why = fault.map(describe);
        self.end(level, why.as_deref().unwrap_or("closed by the client"));
    }

    /// Whether a refused client gets an `open` and a `close` with the error. RabbitMQ only closes
    /// the socket. Clients retry that, whereas most give up after an error, and RabbitMQ's own take
    /// any `open` for success.
    fn explains_refusal(&self, fault: &Fault) -> bool {
        !fault.is_temporary() && self.state.node.settings.product != "RabbitMQ"
    }

    /// The `close` follows the commit of what the connection has done.
    fn close_open(&mut self, fault: Option<&Fault>) {
        self.state.link.is_closed.store(true, Ordering::Relaxed);
        self.state.release_limits();
        let ConnectionState {
            node,
            link,
            touched,
            ..
        } = &mut self.state;
        if let Some(shard) = link.shard() {
            let mut batch = shard.batch(node);
            batch.execute(
                Command::ConnectionClosed {
                    connection: link.id,
                },
                touched,
            );
            batch.remove_connection(link.id);
            drop(batch);
            if shard.marks.is_over() {
                connection::discard_uncommitted(node, link);
            }
        }
        self.endpoint(|one| one.close(fault));
    }

    /// Executes the waiting actions and the complete frames in one batch. Returns the bytes used.
    fn execute(&mut self, input: &[u8]) -> usize {
        let ConnectionState {
            node,
            link,
            touched,
            slot,
            ..
        } = &mut self.state;
        let batch = LazyBatch::new(node, link, touched);
        let guard = self.framed.permissions.guard.as_deref_mut();
        let mut executor = Executor::new(batch, slot, guard, &mut self.work);
        let mut rest = input;
        let mut stop = None;
        let has_survived = isolation::survives(link, || stop = executor.run(&mut rest).err());
        let assembling = executor.finish();
        node.flush(touched);
        self.state.count_assembling(assembling + rest.len() as u64);
        match stop {
            _ if !has_survived => self.state.abort("internal error"),
            None => {}
            Some(Stop::Wait(wait)) => self.framed.wait = Some(wait),
            Some(Stop::Close(fault)) => self.finish(
                fault.as_ref(),
                if fault.is_some() {
                    log::info
                } else {
                    log::debug
                },
            ),
        }
        input.len() - rest.len()
    }
}

/// Some clients look for these words of RabbitMQ in the description.
fn forced(why: &str) -> Fault {
    Fault::new(
        condition::CONNECTION_FORCED,
        format!("Connection forced: {why}"),
    )
}
