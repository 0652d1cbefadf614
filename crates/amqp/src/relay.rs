//! Relays an AMQP 0-9-1 connection from the node that has its socket to the *leader*, the node that
//! runs its virtual host. The relay tracks the traffic, so that the connection can be *resumed* on
//! the next leader (ADR 0037).
//!
//! ```text
//!          input ──> keeps publishes and requests, drops stale acknowledgements ──>
//!  client                                                                           leader
//!         <── whole messages <── learns replies, confirms and delivery tags <── output
//! ```
//!
//! The relay keeps a copy of input that may have to be sent again. It drops the copy when the
//! leader's *progress* record shows that the input was executed. The leader must commit that record
//! before it sends the reply or confirm.
//!
//! An acknowledgement is *stale* if its delivery came from a leader that has crashed. A *move* is a
//! planned change of leader.
//!
//! The relay never refuses input. It forwards what it does not understand, and the connection can
//! then no longer be resumed.

mod answers;
mod channel;
mod channels;
mod content;
mod deliveries;
mod frame_log;
mod held_tags;
mod input;
mod notices;
mod output;
mod publishes;
mod requests;
mod resume;
mod settings;
mod stale_watch;

use std::collections::VecDeque;

use menzil_core::resume::{ClientState, Progress, Relay, RelayOutput};

use self::channel::Channel;
use self::channels::Channels;
use self::input::InputBuffer;
use self::notices::ClientNotifier;
use self::output::OutputBuffer;
use self::stale_watch::StaleWatch;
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
    notifier: ClientNotifier,
    stale_watch: StaleWatch,
    frame_bytes_max: u32,
    /// The limit on the frames of all incomplete publishes. Beyond it, a message is forwarded
    /// without keeping a copy.
    incomplete_bytes_max: usize,
    /// A counter that increases with the client's input. Kept input is sent again in this order.
    input_position: u64,
    /// The number of times that the client has opened a channel.
    channels_opened: u64,
    /// The frames of `connection.update-secret` that are not answered yet, with their input
    /// positions.
    secret_updates: VecDeque<(u64, Secret)>,
    secret_update_bytes: usize,
    has_published: bool,
    /// Whether the client has sent `connection.close`.
    has_client_closed: bool,
    /// Whether the client has disconnected.
    is_client_gone: bool,
    /// Whether the leader has sent `connection.open-ok`. This stays true after a close.
    is_handshake_complete: bool,
    /// Whether the leader has sent `connection.close`, `connection.close-ok` or an invalid frame.
    is_closed: bool,
    /// Why the connection cannot be resumed. Its input is then passed on without being parsed.
    unresumable_reason: Option<&'static str>,
    leader_wait: Option<LeaderWait>,
    last_sent_to_leader_ms: u64,
    /// When to free the buffers that are empty.
    shrink_at_ms: Option<u64>,
}

/// Whether the relay forwards a frame or a message to the other side.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Disposition {
    Forward,
    /// Forwards a `basic.ack` or `basic.nack` with this delivery tag in place of its own.
    ForwardWithTag(u64),
    Discard,
}

/// A period without a leader.
#[derive(Debug)]
struct LeaderWait {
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
            notifier: ClientNotifier::new(now_ms),
            stale_watch: StaleWatch::default(),
            frame_bytes_max: config
                .frame_bytes_max
                .max(config.frame_bytes_max_before_tune),
            incomplete_bytes_max: message_bytes_max.saturating_add(KEPT_BYTES_MAX),
            input_position: 0,
            channels_opened: 0,
            secret_updates: VecDeque::new(),
            secret_update_bytes: 0,
            has_published: false,
            has_client_closed: false,
            is_client_gone: false,
            is_handshake_complete: false,
            is_closed: false,
            unresumable_reason: None,
            leader_wait: None,
            last_sent_to_leader_ms: now_ms,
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
        relay.notifier.blocked_notify = session.capabilities().blocked_notify;
        relay.notifier.is_leader_blocking = session.is_blocked;
        relay.channels_opened = state.channels_opened;
        relay.is_handshake_complete = true;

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
        self.notifier.heartbeat_ms = heartbeat_seconds.saturating_mul(1000);
    }

    /// Records why the connection cannot be resumed, and drops the kept input.
    fn disable_resumption(&mut self, reason: &'static str) {
        self.unresumable_reason.get_or_insert(reason);
        self.channels = Channels::default();
        self.secret_updates = VecDeque::new();
        self.secret_update_bytes = 0;
    }

    fn is_resumable(&self) -> bool {
        self.unresumable_reason.is_none()
    }

    fn kept_bytes(&self) -> usize {
        self.channels.memory_usage().complete_bytes + self.secret_update_bytes
    }

    /// Drops the executed publishes of open transactions if the kept input has reached its limit.
    /// The relay stops reading at the limit, so it would otherwise never read the `tx.commit` of a
    /// transaction that is larger than the limit.
    fn trim_kept_input(&mut self) {
        if self.kept_bytes() >= KEPT_BYTES_MAX {
            self.channels.update_all(Channel::drop_executed_publishes);
        }
    }

    /// Returns the time at which a publisher that waits for a leader gets `connection.blocked`,
    /// unless the relay reaches a limit on buffered input sooner.
    fn block_at_ms(&self) -> Option<u64> {
        let leader_wait = self.leader_wait.as_ref()?;
        let is_waiting_publisher = self.has_published && self.kept_bytes() > 0;
        let can_notify = self.notifier.can_block() && self.is_established();
        (is_waiting_publisher && can_notify).then_some(leader_wait.since_ms + BLOCK_AFTER_MS)
    }

    fn block_if_due(&mut self, now_ms: u64, out: &mut RelayOutput) {
        let Some(block_at_ms) = self.block_at_ms() else {
            return;
        };
        if block_at_ms <= now_ms || !self.wants_input() {
            self.notifier.block(now_ms, &mut out.to_client);
        }
    }

    fn is_established(&self) -> bool {
        self.is_handshake_complete && !self.is_closed
    }

    fn client_heartbeat_at_ms(&self) -> Option<u64> {
        if !self.is_established() || self.output.is_malformed {
            return None;
        }
        self.notifier.heartbeat_at_ms(self.leader_wait.is_some())
    }

    /// Returns the time at which to send the leader a heartbeat, so that it does not time out a
    /// client from which the relay has stopped reading.
    fn leader_heartbeat_at_ms(&self) -> Option<u64> {
        let has_leader = self.leader_wait.is_none();
        let is_paused_for_leader = has_leader && !self.wants_input();
        if !is_paused_for_leader || !self.can_send_leader_heartbeat() {
            return None;
        }
        Some(self.last_sent_to_leader_ms + self.notifier.heartbeat_ms / 2)
    }

    fn needs_heartbeat_for_unforwarded_input(&self, now_ms: u64) -> bool {
        now_ms >= self.last_sent_to_leader_ms + UNFORWARDED_INPUT_HEARTBEAT_MS
            && self.can_send_leader_heartbeat()
    }

    fn can_send_leader_heartbeat(&self) -> bool {
        self.notifier.heartbeat_ms > 0
            && self.is_established()
            && self.is_resumable()
            && self.input.has_forwarded_whole_frames()
    }

    fn send_leader_heartbeat(&mut self, now_ms: u64, out: &mut RelayOutput) {
        out.to_leader.extend_from_slice(&HEARTBEAT_FRAME);
        self.last_sent_to_leader_ms = now_ms;
    }
}

impl Relay for AmqpRelay {
    fn on_client_input(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput) {
        let length_before = out.to_leader.len();
        self.forward_input(bytes, out);
        self.report_stale_settlements(now_ms, out);
        if out.to_leader.len() > length_before {
            self.last_sent_to_leader_ms = now_ms;
        } else if !bytes.is_empty() && self.needs_heartbeat_for_unforwarded_input(now_ms) {
            // The input was incomplete or dropped, so show the leader that the client is alive.
            self.send_leader_heartbeat(now_ms, out);
        }

        if let Some(leader_wait) = &mut self.leader_wait {
            leader_wait.input_bytes += out.to_leader.len() - length_before;
        }
        self.shrink_at_ms.get_or_insert(now_ms + SHRINK_AFTER_MS);
        self.trim_kept_input();
        self.block_if_due(now_ms, out);
    }

    fn on_leader_output(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput) {
        let length_before = out.to_client.len();
        self.forward_output(bytes, &mut out.to_client);
        if out.to_client.len() > length_before {
            self.notifier.last_sent_ms = now_ms;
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
            self.leader_wait.get_or_insert(LeaderWait {
                since_ms: now_ms,
                input_bytes: 0,
            });
            self.block_if_due(now_ms, out);
        } else if self.leader_wait.is_some() {
            self.leader_wait = None;
            if self.is_established() {
                self.notifier.unblock(&mut out.to_client);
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
        self.leader_wait = None;
        self.last_sent_to_leader_ms = now_ms;
        self.notifier.reset_for_new_leader(&mut out.to_client);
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
        // A client is considered dead after two heartbeat intervals without input.
        (self.notifier.heartbeat_ms > 0).then_some(2 * self.notifier.heartbeat_ms)
    }

    fn wants_input(&self) -> bool {
        let buffered = self
            .leader_wait
            .as_ref()
            .map_or(0, |leader_wait| leader_wait.input_bytes);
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
            self.stale_watch.deadline_ms,
            self.shrink_at_ms,
        ];
        deadlines.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now_ms: u64, out: &mut RelayOutput) {
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        self.block_if_due(now_ms, out);
        if is_due(self.client_heartbeat_at_ms()) {
            self.notifier.write_heartbeat(now_ms, &mut out.to_client);
        }
        if is_due(self.leader_heartbeat_at_ms()) {
            self.send_leader_heartbeat(now_ms, out);
        }
        if is_due(self.stale_watch.deadline_ms) {
            self.report_ambiguous_settlements(now_ms, out);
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
        self.is_handshake_complete
    }
}

/// No input is read while this many bytes are kept, not counting incomplete messages.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// No input is read after this many bytes have arrived during one wait for a leader.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// How long a publisher waits for a leader before it gets `connection.blocked`.
const BLOCK_AFTER_MS: u64 = 1000;
/// After this time, the leader gets a heartbeat in place of input that is incomplete or dropped.
const UNFORWARDED_INPUT_HEARTBEAT_MS: u64 = 250;
const SHRINK_AFTER_MS: u64 = 5000;
