//! Follows an AMQP 0-9-1 connection on its entry node, so that it can continue on the next leader
//! of its virtual host (ADR 0037).
//!
//! ```text
//!          input ──> keeps publishes and requests, drops stale acknowledgements ──>
//!  client                                                                           leader
//!         <── whole messages <── learns replies, confirms and delivery tags <── output
//! ```
//!
//! The relay never refuses input: it passes on what it does not understand, and the connection can
//! then no longer be resumed. It relies on the leader to send a reply or a confirm only after the
//! progress that covers it is committed.
//!
//! The *entry node* is the node that the client is connected to. Its relay *follows* the traffic by
//! parsing it in passing, and *keeps* a copy of input that may have to be sent again. *Progress* is
//! the leader's record of how much input it has executed. A *move* is a planned change of leader.
//! An acknowledgement is *stale* if its delivery came from a leader that has crashed.

mod answers;
mod channel;
mod channels;
mod content;
mod deliveries;
mod frame_log;
mod input;
mod notices;
mod output;
mod publishes;
mod requests;
mod resume;
mod settings;

use std::collections::VecDeque;

use menzil_core::resume::{ClientState, Progress, Relay, RelayOutput};

use self::channel::Channel;
use self::channels::Channels;
use self::input::InputBuffer;
use self::notices::ClientNotifier;
use self::output::OutputBuffer;
use crate::config::SessionConfig;
use crate::frame::{FRAME_BYTES_MIN, HEARTBEAT_FRAME};
use crate::sasl::Secret;
use crate::suspended::SuspendedSession;

/// The [`Relay`] of an AMQP 0-9-1 connection.
#[derive(Debug)]
pub struct AmqpRelay {
    input: InputBuffer,
    output: OutputBuffer,
    channels: Channels,
    /// The state of the heartbeats and blocked notices that the relay itself sends to the client.
    notices: ClientNotifier,
    frame_bytes_max: u32,
    /// The limit on the frames of all incomplete publishes. Beyond it, a message is not kept.
    incomplete_bytes_max: usize,
    /// The position of the client's latest frame. Kept input is sent again in this order.
    order: u64,
    /// The number of times that the client has opened a channel.
    openings: u64,
    /// The frames of `connection.update-secret` that are not answered yet, with their order.
    secrets: VecDeque<(u64, Secret)>,
    secret_bytes: usize,
    has_published: bool,
    /// Whether the client has sent `connection.close`.
    has_client_closed: bool,
    /// Whether the client has disconnected.
    is_client_gone: bool,
    /// Whether the leader has sent `connection.open-ok`. This stays true after a close.
    is_open: bool,
    /// Whether the leader has sent `connection.close`, `connection.close-ok` or an invalid frame.
    is_closed: bool,
    /// Why the connection cannot be resumed. Its input is then passed on without being parsed.
    unresumable_reason: Option<&'static str>,
    wait: Option<Wait>,
    last_to_leader_ms: u64,
    /// When to free the buffers that are empty.
    shrink_at_ms: Option<u64>,
}

/// A period without a leader.
#[derive(Debug)]
struct Wait {
    since_ms: u64,
    /// The size of the input during this period, which the caller buffers.
    input_bytes: usize,
}

impl AmqpRelay {
    /// Creates a relay whose input starts with the protocol header.
    pub fn new(config: &SessionConfig, now_ms: u64) -> Self {
        let message_bytes_max = usize::try_from(config.message_bytes_max).unwrap_or(usize::MAX);
        Self {
            input: InputBuffer::before_handshake(),
            output: OutputBuffer::default(),
            channels: Channels::default(),
            notices: ClientNotifier::new(now_ms),
            frame_bytes_max: config
                .frame_bytes_max
                .max(config.frame_bytes_max_before_tune),
            incomplete_bytes_max: message_bytes_max.saturating_add(KEPT_BYTES_MAX),
            order: 0,
            openings: 0,
            secrets: VecDeque::new(),
            secret_bytes: 0,
            has_published: false,
            has_client_closed: false,
            is_client_gone: false,
            is_open: false,
            is_closed: false,
            unresumable_reason: None,
            wait: None,
            last_to_leader_ms: now_ms,
            shrink_at_ms: None,
        }
    }

    /// Creates a relay for a client that was connected directly to the old leader, and has been
    /// sent all its output. The input continues with the bytes that [`SuspendedSession::capture`]
    /// returned.
    pub fn after_move(
        config: &SessionConfig,
        session: &SuspendedSession,
        state: &ClientState,
        now_ms: u64,
    ) -> Self {
        let mut relay = Self::new(config, now_ms);
        relay.input = InputBuffer::default();
        relay.tune(
            session.negotiated.frame_max,
            session.negotiated.heartbeat_seconds,
        );
        relay.notices.blocked_notify = session.capabilities().blocked_notify;
        relay.notices.is_leader_blocking = session.is_blocked;
        relay.openings = state.channels_opened;
        relay.is_open = true;
        for channel in &state.channels {
            let suspended = session.channel(channel.progress.channel);
            let confirms = suspended.map(|channel| &channel.confirms);
            relay.channels.add(Channel::after_move(channel, confirms));
        }

        for closing in session.channels.iter().filter(|channel| channel.is_closing) {
            let number = closing.id.number();
            relay.channels.add(Channel::closed_by_leader(number));
        }
        relay
    }

    fn tune(&mut self, frame_bytes_max: u32, heartbeat_seconds: u64) {
        self.frame_bytes_max = frame_bytes_max.max(FRAME_BYTES_MIN);
        self.notices.heartbeat_ms = heartbeat_seconds.saturating_mul(1000);
    }

    /// Records why the connection cannot be resumed, and drops the kept input.
    fn disable_resumption(&mut self, reason: &'static str) {
        self.unresumable_reason.get_or_insert(reason);
        self.channels = Channels::default();
        self.secrets = VecDeque::new();
        self.secret_bytes = 0;
    }

    fn kept_bytes(&self) -> usize {
        self.channels.memory_usage().complete_bytes + self.secret_bytes
    }

    /// Drops the executed publishes of open transactions if the kept input has reached its limit. A
    /// transaction may be larger than the limit, and must still reach its commit.
    fn trim_kept_input(&mut self) {
        if self.kept_bytes() >= KEPT_BYTES_MAX {
            self.channels.update_all(Channel::drop_executed_publishes);
        }
    }

    /// Returns the time at which a publisher that waits for a leader gets `connection.blocked`,
    /// unless its buffer fills up sooner.
    fn block_at_ms(&self) -> Option<u64> {
        let wait = self.wait.as_ref()?;
        let is_due = self.has_published && self.kept_bytes() > 0 && self.notices.can_block();
        (is_due && self.is_running()).then_some(wait.since_ms + BLOCK_AFTER_MS)
    }

    fn block_if_due(&mut self, now_ms: u64, out: &mut RelayOutput) {
        if self
            .block_at_ms()
            .is_some_and(|at| at <= now_ms || !self.wants_input())
        {
            self.notices.block(now_ms, &mut out.to_client);
        }
    }

    fn is_running(&self) -> bool {
        self.is_open && !self.is_closed
    }

    fn client_heartbeat_at_ms(&self) -> Option<u64> {
        if !self.is_running() || self.output.is_malformed {
            return None;
        }
        self.notices.heartbeat_at_ms(self.wait.is_some())
    }

    /// Returns the time at which to send the leader a heartbeat, so that it does not time out a
    /// client whose input the relay holds back.
    fn leader_heartbeat_at_ms(&self) -> Option<u64> {
        if self.wait.is_some() || self.wants_input() || !self.can_add_heartbeat() {
            return None;
        }
        Some(self.last_to_leader_ms + self.notices.heartbeat_ms / 2)
    }

    fn can_add_heartbeat(&self) -> bool {
        self.notices.heartbeat_ms > 0
            && self.is_running()
            && self.unresumable_reason.is_none()
            && self.input.has_passed_whole_frames()
    }

    fn add_heartbeat(&mut self, now_ms: u64, out: &mut RelayOutput) {
        out.to_leader.extend_from_slice(&HEARTBEAT_FRAME);
        self.last_to_leader_ms = now_ms;
    }
}

impl Relay for AmqpRelay {
    fn on_client_input(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput) {
        let before = out.to_leader.len();
        self.forward_input(bytes, out);
        if out.to_leader.len() > before {
            self.last_to_leader_ms = now_ms;
        } else if !bytes.is_empty()
            && now_ms >= self.last_to_leader_ms + HELD_INPUT_SILENCE_MS_MAX
            && self.can_add_heartbeat()
        {
            // The input was incomplete or dropped, so show the leader that the client is alive.
            self.add_heartbeat(now_ms, out);
        }
        if let Some(wait) = &mut self.wait {
            wait.input_bytes += out.to_leader.len() - before;
        }
        self.shrink_at_ms.get_or_insert(now_ms + SHRINK_AFTER_MS);
        self.trim_kept_input();
        self.block_if_due(now_ms, out);
    }

    fn on_leader_output(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput) {
        let before = out.to_client.len();
        self.forward_output(bytes, &mut out.to_client);
        if out.to_client.len() > before {
            self.notices.last_sent_ms = now_ms;
        }
        if self.output.capacity() > 0 {
            self.shrink_at_ms.get_or_insert(now_ms + SHRINK_AFTER_MS);
        }
    }

    fn on_progress(&mut self, progress: &Progress) {
        for reported in &progress.channels {
            let record = |channel: &mut Channel| channel.record_progress(reported);
            self.channels
                .update(reported.channel, reported.open_ordinal, record);
        }
        self.trim_kept_input();
    }

    fn set_waiting(&mut self, now_ms: u64, is_waiting: bool, out: &mut RelayOutput) {
        if is_waiting {
            self.wait.get_or_insert(Wait {
                since_ms: now_ms,
                input_bytes: 0,
            });
            self.block_if_due(now_ms, out);
        } else if self.wait.is_some() {
            self.wait = None;
            if self.is_running() {
                self.notices.unblock(&mut out.to_client);
            }
        }
    }

    fn resume(
        &mut self,
        now_ms: u64,
        progress: &Progress,
        out: &mut RelayOutput,
    ) -> Result<Vec<u8>, String> {
        self.on_progress(progress);
        let state = self.continue_after_crash(out).map_err(|reason| {
            self.disable_resumption(reason);
            reason.to_owned()
        })?;
        self.wait = None;
        self.last_to_leader_ms = now_ms;
        self.notices.reset_for_new_leader(&mut out.to_client);
        let mut encoded = Vec::new();
        state.encode(&mut encoded);
        Ok(encoded)
    }

    fn on_client_disconnected(&mut self) {
        self.is_client_gone = true;
    }

    fn switch_to_passthrough(&mut self) {
        self.disable_resumption("its leader kept no record of the connection");
    }

    fn idle_timeout_ms(&self) -> Option<u64> {
        (self.notices.heartbeat_ms > 0).then_some(2 * self.notices.heartbeat_ms)
    }

    fn wants_input(&self) -> bool {
        let buffered = self.wait.as_ref().map_or(0, |wait| wait.input_bytes);
        self.kept_bytes() < KEPT_BYTES_MAX && buffered < WAITING_BYTES_MAX
    }

    fn buffered_bytes(&self) -> usize {
        let partial = self.input.capacity() + self.output.capacity();
        self.kept_bytes() + self.channels.memory_usage().incomplete_bytes + partial
    }

    fn deadline_ms(&self) -> Option<u64> {
        let deadlines = [
            self.client_heartbeat_at_ms(),
            self.leader_heartbeat_at_ms(),
            self.block_at_ms(),
            self.shrink_at_ms,
        ];
        deadlines.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now_ms: u64, out: &mut RelayOutput) {
        let is_due = |at: Option<u64>| at.is_some_and(|at| at <= now_ms);
        self.block_if_due(now_ms, out);
        if is_due(self.client_heartbeat_at_ms()) {
            self.notices.write_heartbeat(now_ms, &mut out.to_client);
        }
        if is_due(self.leader_heartbeat_at_ms()) {
            self.add_heartbeat(now_ms, out);
        }
        if is_due(self.shrink_at_ms) {
            self.input.shrink();
            self.output.shrink();
            self.channels.update_all(Channel::shrink);
            self.shrink_at_ms = (self.kept_bytes() > 0).then_some(now_ms + SHRINK_AFTER_MS);
        }
    }

    fn is_closed(&self) -> bool {
        self.is_closed
    }

    fn is_open(&self) -> bool {
        self.is_open
    }
}

/// No input is read while this many bytes are kept, not counting incomplete messages.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// No input is read after this many bytes have arrived during one wait for a leader.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// How long a publisher waits for a leader before it gets `connection.blocked`.
const BLOCK_AFTER_MS: u64 = 1000;
/// After this time, the leader gets a heartbeat in place of input that is held or dropped.
const HELD_INPUT_SILENCE_MS_MAX: u64 = 250;
const SHRINK_AFTER_MS: u64 = 5000;
