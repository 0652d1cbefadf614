//! The AMQP 1.0 side of the connection loop.
//!
//! Invariant: a frame stays in the input until it is executed.

use std::sync::atomic::Ordering;

use menzil_amqp1::{Endpoint, Fault, Handshake, Scratch, condition, write_close};
use menzil_base::log;
use menzil_core::Command;
use menzil_model::Name;
use menzil_node::access::Guard;
use menzil_node::driver::link::Refused;
use menzil_node::slot::close_reason;
use menzil_node::users::Tag;

use super::executor::{Executor, Held, Stop};
use super::opening::{self, Question};
use crate::amqp::NEAR_LIMIT_TEXT;
use crate::connection::{
    self, CloseCause, ConnectionState, End, Handler, LazyBatch, Logger, ServerClose, isolation,
};

/// How often an idle connection without heartbeats frees its buffers.
const REST_INTERVAL_MS: u64 = 60_000;

/// The state is created for AMQP 0-9-1, before the client has chosen. This protocol ends with
/// [`End::Described`] instead.
type CloseReason = menzil_amqp::CloseReason;

/// One connection.
pub(crate) struct Connection {
    pub(super) state: ConnectionState<CloseReason>,
    pub(super) stage: Stage,
    pub(super) user: Name,
    pub(super) mechanism: &'static str,
    pub(super) wait: Option<Wait>,
    /// When the handshake began, and after it when input last came.
    pub(super) heard_at_ms: u64,
    is_paused: bool,
    /// `None` if the user may do everything.
    guard: Option<Box<Guard>>,
    expires_at_ms: Option<u64>,
    is_impersonator: bool,
    /// Input that is not executed yet.
    pub(super) input: Vec<u8>,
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
    /// It waits for a backend to decide on a permission.
    pub(super) held: Option<Box<Held>>,
    /// While an alarm has closed the windows: the bytes that the client has published since.
    pub(super) alarm_bytes: Option<u64>,
}

/// Why no input is processed.
pub(super) enum Wait {
    Question(Box<Question>),
    Permissions,
    /// An alarm, the journal, or output that the client has not read.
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
        self.is_paused = is_paused && self.is_open();
        self.hear(now_ms);
    }

    fn receive(&mut self, bytes: &mut [u8]) {
        self.hear(self.state.now_ms());
        if self.is_open() && self.input.is_empty() {
            let used = self.execute(bytes);
            self.input
                .extend_from_slice(bytes.get(used..).unwrap_or_default());
        } else {
            self.input.extend_from_slice(bytes);
            self.execute_input();
        }
    }

    /// The loop has looked up all open permissions before it calls this.
    fn resume(&mut self) -> bool {
        let may_continue = match self.wait {
            Some(Wait::Permissions) => true,
            Some(Wait::Room) => self.state.has_room(),
            Some(Wait::Question(_)) | None => false,
        };
        if may_continue {
            self.continue_after_wait();
        }
        may_continue
    }

    fn wants_authentication(&self) -> bool {
        matches!(self.wait, Some(Wait::Question(_)))
    }

    async fn authenticate(&mut self) {
        if let Some(Wait::Question(question)) = self.wait.take() {
            self.answer(*question).await;
        }
        self.continue_after_wait();
    }

    /// Gives the connection the permissions that a new login would get, or closes it.
    fn review_permissions(&mut self) {
        let (node, link) = (&self.state.node, &self.state.link);
        let shard = link.shard().filter(|_| link.take_review());
        let Some((shard, identity)) = shard.and_then(|shard| Some((shard, link.identity()?)))
        else {
            return;
        };
        self.guard = Guard::of(&identity, &shard.name, None, node.clock.now_ms());
        self.expires_at_ms = identity.expires_at_ms;
        self.is_impersonator = identity.tags_now().has(Tag::Impersonator);
        let condition = if identity.has_expired(&node.clock) {
            condition::UNAUTHORIZED_ACCESS
        } else {
            condition::CONNECTION_FORCED
        };
        match close_reason(node, link, &identity) {
            Some(why) => self.fail(condition, &why),
            None => self.on_permissions_known(),
        }
    }

    /// Links that await the backend's answer stay.
    fn on_permissions_known(&mut self) {
        let ConnectionState {
            node,
            link,
            touched,
            ..
        } = &mut self.state;
        if let Some(shard) = link.shard() {
            let guard = &mut self.guard;
            let may = &mut |subject: menzil_core::Subject<'_>| {
                guard.as_mut().and_then(|guard| guard.may(subject)) != Some(false)
            };
            shard
                .batch(node)
                .review_connection((link.id, self.is_impersonator), may, touched);
            node.flush(touched);
        }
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

    fn on_refusal(&mut self, _refused: Refused) {}

    /// An effect may have ended a link or a session. That is completed even while input waits.
    fn check_outbound(&mut self) {
        let is_free = matches!(self.wait, None | Some(Wait::Room));
        if is_free
            && self.is_open()
            && self.state.end.is_none()
            && self.endpoint(|one| one.has_actions()) == Some(true)
        {
            self.execute(&[]);
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        let heartbeat = self.endpoint(|one| one.heartbeat_due()).flatten();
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
            let why = if self.is_open() {
                "no frame came within the idle timeout"
            } else {
                "the handshake timed out"
            };
            return self.fail(condition::RESOURCE_LIMIT_EXCEEDED, why);
        }
        self.input.shrink_to_fit();
        self.work.scratch = Scratch::default();
        self.state.link.rest(now_ms);
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        self.fail(condition::CONNECTION_FORCED, cause.text());
    }

    fn leave(&mut self) {
        self.state.release_limits();
        if matches!(
            std::mem::replace(&mut self.stage, Stage::Ended),
            Stage::Open
        ) {
            let connection = self.state.link.id;
            self.state
                .leave_shard(Some(Command::ConnectionClosed { connection }));
        }
    }

    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_close(
            &Fault::new(condition::CONNECTION_FORCED, text),
            is_open,
            &mut bytes,
        );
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
            wait: None,
            heard_at_ms: since_ms,
            is_paused: false,
            guard: None,
            expires_at_ms: None,
            is_impersonator: false,
            input: Vec::new(),
            work: Work::default(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open)
    }

    /// Not to be called within a batch.
    pub(super) fn endpoint<T>(&self, work: impl FnOnce(&mut Endpoint) -> T) -> Option<T> {
        self.state.link.outbound().amqp1().map(work)
    }

    /// Input does not extend the time for the handshake.
    fn hear(&mut self, now_ms: u64) {
        if self.is_open() {
            self.heard_at_ms = now_ms;
        }
    }

    fn silence_ends_ms(&self) -> Option<u64> {
        let settings = &self.state.node.settings;
        let seconds = if self.is_open() {
            2 * u64::from(settings.heartbeat_seconds)
        } else {
            settings.handshake_timeout_seconds
        };
        (seconds > 0 && !self.is_paused).then(|| {
            self.heard_at_ms
                .saturating_add(seconds.saturating_mul(1000))
        })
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
            (Stage::Opening(handshake), Some(fault)) if handshake.expects_open() => {
                let mut bytes = Vec::new();
                write_close(fault, false, &mut bytes);
                self.endpoint(|one| one.send(&bytes));
            }
            (Stage::Opening(_), _) => {}
        }
        self.state.flush();
        let describe = |fault: &Fault| format!("closed by the server: {fault}");
        self.state.end = Some(End::Described(
            level,
            fault.map_or_else(|| "closed by the client".to_owned(), describe),
        ));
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
            batch.leave(link.id);
            drop(batch);
            if shard.marks.is_over() {
                connection::discard_uncommitted(node, link);
            }
        }
        self.endpoint(|one| one.close(fault));
    }

    /// Continues under the current permissions.
    fn continue_after_wait(&mut self) {
        self.wait = None;
        connection::catch_up(self);
        if self.state.end.is_none() {
            self.execute_input();
        }
    }

    fn execute_input(&mut self) {
        let mut input = std::mem::take(&mut self.input);
        let used = if self.is_open() {
            self.execute(&input)
        } else {
            self.shake_hands(&input)
        };
        input.drain(..used);
        self.input = input;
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
        let mut executor = Executor::new(batch, slot, self.guard.as_deref_mut(), &mut self.work);
        let (mut rest, mut stop) = (input, None);
        let has_survived = isolation::survives(link, || stop = executor.run(&mut rest).err());
        let assembling = executor.finish();
        node.flush(touched);
        self.state.count_assembling(assembling + rest.len() as u64);
        match stop {
            _ if !has_survived => self.state.abort("internal error"),
            None => {}
            Some(Stop::Wait(wait)) => self.wait = Some(wait),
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
