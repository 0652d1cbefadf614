//! The inbound half of a connection: turns received bytes and timeouts into actions.
//!
//! This module uses no sockets, clocks or random numbers, and knows nothing about queues: the core
//! executes the methods. Invalid input causes a protocol violation, never a panic. A connection's
//! memory is bounded by one frame, its channels and its partially received bodies.
//!
//! ```text
//!  Header ─> Start ─> Authenticating* ─> Tune ─> Open ─> Opening* ─> Running ⇄ UpdatingSecret*
//!    │         │        │                 │        │        │           │
//!    └─────────┴────────┴─> Discarding <──┴────────┴────────┴─ Closing <┤ error, operator
//!                                                              Closed <─┘ connection.close
//!  * paused: input waits until the driver has answered
//! ```
//!
//! The *driver* is the caller that owns the socket and performs the actions. The *core* is the
//! state machine of exchanges and queues. Input is *paused* while the driver checks access, and
//! *blocked* while a publish waits for a resource alarm to clear. Independently of both, the driver
//! may stop reading the socket, which it reports with [`Inbound::hold`].

mod assembly;
mod channel;
mod connection;
mod fast_path;
pub(crate) mod request;
mod suspend;

use std::sync::Arc;

use menzil_core::Command;
use menzil_model::{ChannelId, ConnectionId, Name, Table};

pub(crate) use self::channel::BODY_BYTES_CAP;
use self::channel::ChannelState;
use crate::action::{Action, CloseReason, Outgoing, Sink};
use crate::channel_map::ChannelMap;
use crate::config::SessionConfig;
use crate::frame::{self, FRAME_OVERHEAD_BYTES, Frame, Split};
use crate::handshake::{Capabilities, PROTOCOL_HEADER, PROTOCOL_HEADER_0_9};
use crate::sasl::Mechanism;
use crate::term;
use crate::violation::{Code, Violation};

/// The inbound half of one connection, owned by the connection's task.
#[derive(Debug)]
pub struct Inbound {
    config: Arc<SessionConfig>,
    connection: ConnectionId,
    phase: Phase,
    /// Buffered input: an incomplete frame, or bytes received while processing is paused.
    buffered: Vec<u8>,
    frame_bytes_max: u32,
    channel_max: u16,
    heartbeat_ms: u64,
    capabilities: Capabilities,
    client_properties: Table,
    mechanism: Mechanism,
    user: Name,
    vhost: Name,
    channels: ChannelMap<ChannelState>,
    /// The total size of all partially received messages.
    assembling_bytes: u64,
    /// The number of publishes until the sink next gets routing keys to prefetch into the CPU
    /// cache.
    publishes_until_hint: usize,
    now_ms: u64,
    last_received_ms: u64,
    /// Whether the driver has stopped reading the socket, so that heartbeats cannot arrive.
    is_read_paused: bool,
    /// Whether a resource alarm prevents new publishes from starting.
    has_alarm: bool,
    /// Whether [`Sink::must_wait`] is called before each publish.
    checks_routes: bool,
    /// Whether a publish is waiting for an alarm or a backlog. Input is buffered meanwhile.
    is_blocked: bool,
    /// The deadline of the opening or closing handshake, after which the socket is closed.
    phase_deadline_ms: Option<u64>,
    /// Whether the core has registered this connection.
    is_registered: bool,
    /// Whether another node already sent the handshake frames; see [`Inbound::set_replayed`].
    is_replayed: bool,
    /// Whether `connection.start` announces Menzil's extension for importing messages.
    offers_import: bool,
}

/// The parameters negotiated in the handshake.
#[derive(Clone, Debug)]
pub struct Negotiated {
    /// The SASL mechanism that the client used.
    pub mechanism: Mechanism,
    /// The maximum frame size in bytes.
    pub frame_max: u32,
    /// The highest channel number.
    pub channel_max: u16,
    /// The heartbeat interval; 0 disables heartbeats.
    pub heartbeat_seconds: u64,
    /// The client properties from `connection.start-ok`.
    pub client_properties: Table,
}

/// The state of the connection.
#[derive(Debug)]
enum Phase {
    /// Waiting for the protocol header.
    Header,
    /// Waiting for `connection.start-ok`.
    Start,
    /// Waiting for the driver to check the credentials.
    Authenticating(Mechanism),
    /// Waiting for `connection.tune-ok`.
    Tune,
    /// Waiting for `connection.open`.
    Open,
    /// Waiting for the driver to check access to the virtual host.
    Opening,
    /// The connection is open.
    Running,
    /// Waiting for the driver to check the secret from `connection.update-secret`.
    UpdatingSecret,
    /// Waiting for `connection.close-ok`; other frames are ignored.
    Closing(CloseReason),
    /// The client sent `connection.close`; waiting for the socket to close.
    Closed,
    /// Waiting for the socket to close; input is discarded without parsing.
    Discarding(CloseReason),
    /// The driver was told to close the socket.
    Ended,
}

impl Inbound {
    /// Creates the inbound half for a socket accepted at `now_ms`.
    pub fn new(config: Arc<SessionConfig>, connection: ConnectionId, now_ms: u64) -> Self {
        Self {
            frame_bytes_max: config.frame_bytes_max_before_tune,
            channel_max: config.channel_max,
            phase_deadline_ms: Some(now_ms + config.handshake_ms),
            config,
            connection,
            phase: Phase::Header,
            buffered: Vec::new(),
            heartbeat_ms: 0,
            capabilities: Capabilities::default(),
            client_properties: Table::empty(),
            mechanism: Mechanism::Plain,
            user: Name::empty(),
            vhost: Name::empty(),
            channels: ChannelMap::default(),
            assembling_bytes: 0,
            publishes_until_hint: 0,
            now_ms,
            last_received_ms: now_ms,
            is_read_paused: false,
            has_alarm: false,
            checks_routes: false,
            is_blocked: false,
            is_registered: false,
            is_replayed: false,
            offers_import: true,
        }
    }

    /// Records that another node has already sent `connection.start` and `connection.tune` to the
    /// client. The client's side of the handshake is then *replayed* here, without sending those
    /// two frames again.
    pub fn set_replayed(&mut self) {
        self.is_replayed = true;
    }

    /// Sets whether `connection.start` announces the capability to import messages.
    #[doc(hidden)]
    pub fn set_offers_import(&mut self, offers_import: bool) {
        self.offers_import = offers_import;
    }

    /// Processes bytes read from the socket, which may be split anywhere. After answering
    /// [`Action::Authenticate`] or [`Action::Open`], call this again, with an empty slice if
    /// necessary, to process the buffered input. `entropy` supplies random numbers for generated
    /// queue names and consumer tags.
    pub fn receive(
        &mut self,
        now_ms: u64,
        bytes: &[u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) {
        self.now_ms = now_ms;
        if !bytes.is_empty() {
            self.last_received_ms = now_ms;
        }

        let mut buffered = std::mem::take(&mut self.buffered);
        let mut rest = self.consume_buffered(&mut buffered, bytes, entropy, out);

        // The remaining bytes start at a frame boundary, so they are parsed without being copied.
        if buffered.is_empty() && !rest.is_empty() {
            let consumed = self.consume(rest, entropy, out);
            rest = rest.get(consumed..).unwrap_or_default();
        }
        buffered.extend_from_slice(rest);
        if self.is_blocked {
            // An alarm can last a long time, so release the buffer's spare memory.
            buffered.shrink_to_fit();
        }

        self.buffered = buffered;
        if self.is_paused() && self.buffered.len() > PAUSED_INPUT_BYTES_MAX {
            self.buffered = Vec::new();
            self.close_socket(CloseReason::Ahead, out);
        }
    }

    /// Processes the buffered input, and completes its last frame from `input`. Returns the part of
    /// `input` that was not needed for that.
    fn consume_buffered<'a>(
        &mut self,
        buffered: &mut Vec<u8>,
        mut input: &'a [u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> &'a [u8] {
        while !buffered.is_empty() {
            let consumed = self.consume(buffered, entropy, out);
            buffered.drain(..consumed);
            if buffered.is_empty() || !self.wants_bytes() {
                break;
            }
            // The buffer starts with an incomplete frame or protocol header: complete it and retry.
            let missing = self
                .next_frame_bytes(buffered)
                .saturating_sub(buffered.len());
            let (taken, rest) = input.split_at_checked(missing).unwrap_or((input, &[]));
            if taken.is_empty() {
                break;
            }
            buffered.extend_from_slice(taken);
            input = rest;
        }
        input
    }

    /// Processes the complete frames at the start of the input. Returns the bytes consumed.
    fn consume(
        &mut self,
        input: &[u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> usize {
        let mut consumed = 0;
        while let Some(rest) = input.get(consumed..).filter(|rest| !rest.is_empty()) {
            if self.is_paused() {
                break;
            }
            let length = match self.phase {
                Phase::Discarding(_) | Phase::Ended => return input.len(),
                Phase::Header => self.handle_protocol_header(rest, out),
                Phase::Start
                | Phase::Authenticating(_)
                | Phase::Tune
                | Phase::Open
                | Phase::Opening
                | Phase::Running
                | Phase::UpdatingSecret
                | Phase::Closing(_)
                | Phase::Closed => self.handle_first_frame(rest, entropy, out),
            };
            if length == 0 {
                break;
            }
            consumed += length;
        }
        consumed
    }

    /// Returns the size of the first frame or protocol header, or the number of bytes needed to
    /// determine that size.
    fn next_frame_bytes(&self, input: &[u8]) -> usize {
        if matches!(self.phase, Phase::Header) {
            return PROTOCOL_HEADER.len();
        }
        match frame::split(input, self.frame_bytes_max) {
            Split::Whole(_, length) | Split::Incomplete(length) => length,
            Split::TooLarge { .. } | Split::BadEnd(..) => input.len(),
        }
    }

    /// Checks the protocol header and answers it. Returns the bytes consumed, or 0 if the header is
    /// incomplete.
    fn handle_protocol_header(&mut self, input: &[u8], out: &mut dyn Sink) -> usize {
        let Some(header) = input.first_chunk::<8>() else {
            return 0;
        };
        if *header == PROTOCOL_HEADER || *header == PROTOCOL_HEADER_0_9 {
            self.start_handshake(out);
        } else {
            out.action(Action::Send(Outgoing::ProtocolHeader));
            self.close_socket(CloseReason::ProtocolHeader(*header), out);
        }
        header.len()
    }

    /// Handles the frame at the start of the input. Returns the bytes consumed, or 0 if the frame
    /// is incomplete, or belongs to a publish that is blocked.
    fn handle_first_frame(
        &mut self,
        input: &[u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> usize {
        if let Some(length) = self.try_fast_path(input, out) {
            return length;
        }
        match frame::split(input, self.frame_bytes_max) {
            Split::Incomplete(_) => 0,
            Split::Whole(frame, _)
                if (self.has_alarm && self.must_wait_for_space(frame, out))
                    || (self.checks_routes
                        && (self.must_wait_at_header(frame, out)
                            || self.must_wait_in_body(frame, out)))
                    || self.must_wait_at_commit(frame, out) =>
            {
                self.is_blocked = true;
                0
            }
            Split::Whole(frame, length) => {
                if let Err(violation) = self.dispatch_frame(frame, entropy, out) {
                    self.close_with_error(violation, out);
                }
                length
            }
            Split::TooLarge { kind, size, .. } => {
                // The error texts imitate RabbitMQ's, which contain Erlang terms. This one gives
                // the maximum payload, which excludes the 8 bytes of the frame's header and end
                // marker.
                let max = self.frame_bytes_max.saturating_sub(8);
                let text = format!(
                    "type {kind}, {}: {{frame_too_large,{size},{max}}}",
                    term::format_snippet(b"")
                );
                self.close_after_framing_error(Violation::new(Code::FrameError, text), out);
                input.len()
            }
            Split::BadEnd(frame, end) => {
                let kind = frame.kind;
                let snippet = term::format_snippet(frame.payload);
                let text = format!("type {kind}, {snippet}: {{invalid_frame_end_marker,{end}}}");
                self.close_after_framing_error(Violation::new(Code::FrameError, text), out);
                input.len()
            }
        }
    }

    /// Dispatches a frame to the connection if it is on channel 0, and otherwise to its channel.
    fn dispatch_frame(
        &mut self,
        frame: Frame<'_>,
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        match ChannelId::new(frame.channel) {
            None => self.handle_connection_frame(frame, out),
            Some(channel) => match self.phase {
                Phase::Running => self.handle_channel_frame(channel, frame, entropy, out),
                Phase::Closing(_) | Phase::Closed => Ok(()),
                Phase::Header
                | Phase::Start
                | Phase::Authenticating(_)
                | Phase::Tune
                | Phase::Open
                | Phase::Opening
                | Phase::UpdatingSecret
                | Phase::Discarding(_)
                | Phase::Ended => Err(channel::unexpected_frame_error(frame)),
            },
        }
    }

    /// Ignores input on the channel until the client sends close-ok. The driver calls this before
    /// the next input when [`menzil_core::Output::Refused`] carries a channel error.
    pub fn channel_refused(&mut self, channel: ChannelId) {
        if matches!(self.phase, Phase::Running | Phase::UpdatingSecret) {
            self.mark_closing(channel);
        }
    }

    /// Frees the channel number, so that using it without `channel.open` is an error. The driver
    /// calls this on [`menzil_core::Reply::ChannelClosed`]; until then, frames on the channel are
    /// ignored.
    pub fn channel_closed(&mut self, channel: ChannelId) {
        if matches!(
            self.channels.get(channel),
            Some(ChannelState::ClosedByClient)
        ) {
            self.channels.remove(channel);
        }
    }

    /// Ignores all input until the client sends close-ok. The driver calls this when
    /// [`menzil_core::Output::Refused`] carries a connection error.
    pub fn connection_refused(&mut self) {
        if matches!(self.phase, Phase::Running | Phase::UpdatingSecret) {
            self.is_registered = false;
            self.await_close_ok(CloseReason::CoreRefused);
        }
    }

    /// Handles the loss of the socket. Returns the command that notifies the core, if needed.
    #[must_use]
    pub fn disconnected(&mut self) -> Option<Command> {
        self.phase = Phase::Ended;
        self.phase_deadline_ms = None;
        self.clear_input();
        if !self.is_registered {
            return None;
        }
        self.is_registered = false;
        Some(Command::ConnectionClosed {
            connection: self.connection,
        })
    }

    /// Records whether the driver has stopped reading, which suspends the heartbeat timeout.
    pub fn hold(&mut self, now_ms: u64, is_read_paused: bool) {
        self.now_ms = now_ms;
        self.last_received_ms = now_ms;
        self.is_read_paused = is_read_paused;
    }

    /// Returns the time at which to call [`Inbound::timeout`].
    pub fn deadline(&self) -> Option<u64> {
        match (self.phase_deadline_ms, self.heartbeat_deadline_ms()) {
            (Some(phase_deadline), Some(heartbeat_deadline)) => {
                Some(phase_deadline.min(heartbeat_deadline))
            }
            (phase_deadline, heartbeat_deadline) => phase_deadline.or(heartbeat_deadline),
        }
    }

    /// Returns the time at which the peer will have been silent for two heartbeat intervals.
    fn heartbeat_deadline_ms(&self) -> Option<u64> {
        if self.heartbeat_ms == 0 || self.is_read_paused || matches!(self.phase, Phase::Ended) {
            return None;
        }
        Some(self.last_received_ms + 2 * self.heartbeat_ms)
    }

    /// Closes the connection if a deadline has passed.
    pub fn timeout(&mut self, now_ms: u64, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        if self.buffered.is_empty() {
            // An idle connection keeps no buffer.
            self.buffered = Vec::new();
        }
        if self
            .phase_deadline_ms
            .is_some_and(|deadline| now_ms >= deadline)
        {
            let phase = std::mem::replace(&mut self.phase, Phase::Ended);
            let reason = phase
                .close_reason()
                .unwrap_or(CloseReason::HandshakeTimeout);
            self.close_socket(reason, out);
        } else if self
            .heartbeat_deadline_ms()
            .is_some_and(|deadline| now_ms >= deadline)
        {
            self.close_socket(CloseReason::HeartbeatTimeout, out);
        }
    }

    /// Sets whether a resource alarm blocks new publishes. A partially received message is still
    /// completed, because consumers can free its memory only after it has reached a queue. A
    /// publish that is already blocked resumes only after [`Inbound::unblock`].
    pub fn set_alarm(&mut self, is_active: bool) {
        self.has_alarm = is_active || self.is_blocked;
    }

    /// Sets whether some backlog is blocked, so that [`Sink::must_wait`] decides on each publish.
    #[doc(hidden)]
    pub fn set_checks_routes(&mut self, checks_routes: bool) {
        self.checks_routes = checks_routes;
    }

    /// Whether a publish, and all input after it, is waiting for an alarm or a backlog.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Resumes input after the alarm clears or the connection ends. Call [`Inbound::receive`] next.
    pub fn unblock(&mut self) {
        self.has_alarm = false;
        self.is_blocked = false;
    }

    /// Whether the driver should read from the socket. False while input is paused or blocked.
    pub fn wants_bytes(&self) -> bool {
        !self.is_paused() && !self.is_blocked
    }

    fn is_paused(&self) -> bool {
        matches!(
            self.phase,
            Phase::Authenticating(_) | Phase::Opening | Phase::UpdatingSecret
        )
    }

    /// Returns the name of the virtual host, which is empty before `connection.open`.
    pub fn vhost(&self) -> &Name {
        &self.vhost
    }

    /// Returns the user name, which is empty before the login.
    pub fn user(&self) -> &Name {
        &self.user
    }

    /// Returns the client properties from `connection.start-ok`.
    pub fn client_properties(&self) -> &Table {
        &self.client_properties
    }

    /// Returns the negotiated parameters. Valid after `connection.tune-ok`.
    pub fn negotiated(&self) -> Negotiated {
        Negotiated {
            mechanism: self.mechanism,
            frame_max: self.frame_bytes_max,
            channel_max: self.channel_max,
            heartbeat_seconds: self.heartbeat_ms / 1000,
            client_properties: self.client_properties.clone(),
        }
    }

    /// Returns the memory used by partially received messages: bodies, properties and overhead.
    pub fn assembling_bytes(&self) -> u64 {
        self.assembling_bytes
    }

    /// Returns the size of the buffered input that has not been processed yet.
    pub fn kept_bytes(&self) -> usize {
        self.buffered.len()
    }

    /// Checks internal invariants, for tests and the simulation.
    ///
    /// # Panics
    /// If a counter or buffer is inconsistent with the connection's state.
    pub fn check_invariants(&self) {
        let states = self.channels.values().map(ChannelState::memory_bytes);
        let used_bytes: Vec<u64> = states.filter(|bytes| *bytes > 0).collect();
        let total: u64 = used_bytes.iter().sum();
        assert_eq!(self.assembling_bytes, total, "bytes under assembly");
        assert!(self.assembling_bytes <= self.assembling_bytes_max() || used_bytes.len() == 1);
        let max = self.frame_bytes_max as usize + FRAME_OVERHEAD_BYTES;
        assert!(
            self.is_paused() || self.buffered.len() < max,
            "more than a frame is buffered"
        );
        assert!(self.buffered.len() <= PAUSED_INPUT_BYTES_MAX.max(max));
        let is_discarding = matches!(self.phase, Phase::Discarding(_) | Phase::Ended);
        assert!(!is_discarding || self.buffered.is_empty() && self.channels.is_empty());
        assert!(
            !self.is_registered || matches!(self.phase, Phase::Running | Phase::UpdatingSecret)
        );
    }

    fn assembling_bytes_max(&self) -> u64 {
        let config = &self.config;
        config.assembling_bytes_max.max(config.message_bytes_max)
    }
}

/// The limit on input buffered while processing is paused. A pipelined handshake fits easily.
const PAUSED_INPUT_BYTES_MAX: usize = 256 << 10;
