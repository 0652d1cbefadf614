//! The inbound half of a connection: turns received bytes and timeouts into actions.
//!
//! This module uses no sockets, clocks or random numbers, and stores no subscriptions or messages:
//! the core executes the packets. Invalid input causes a `Fault`, never a panic. A connection's
//! memory is bounded by one packet and its topic aliases.
//!
//! ```text
//!  Connect ─> Authenticating* ⇄ Challenged      Running ⇄ Reauthenticating*
//!     │             │   └──────────│──────────────┤ AUTH
//!     └─────────────┴──────────────┴─> Ended <────┘ DISCONNECT, fault, operator
//!  * paused: input waits until the driver has answered
//! ```
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests. The *core* holds the sessions, subscriptions and messages of a virtual host.

mod alias;
mod assembly;
mod auth;
mod close;
mod compact;
mod connect;
mod mount;
mod packet;
mod precheck;
mod publish;
mod resource_alarm;
mod resume;
mod throttle;

use std::sync::Arc;

use bytes::Bytes;

use menzil_core::{EndReason, Options, SessionRequest};
use menzil_model::{ConnectionId, Name};

use self::alias::TopicAliases;
use self::assembly::PartialPublish;
use self::auth::Authentication;
use self::connect::PendingConnect;
use self::resource_alarm::AlarmState;
use self::throttle::Throttle;
use super::action::{CloseReason, Sink};
use super::config::MqttConfig;
use super::traffic::Traffic;
use crate::codec::{PacketType, Peer, Rules, Version};

pub use self::compact::CompactInbound;

/// The inbound half of one connection, owned by the connection's task.
#[derive(Debug)]
pub struct Inbound {
    config: Arc<MqttConfig>,
    connection: ConnectionId,
    phase: Phase,
    /// Buffered input: an incomplete packet, or bytes received while processing is paused.
    buffered: Vec<u8>,
    /// The buffer length that is needed before decoding can continue.
    bytes_needed: usize,
    /// The protocol version; [`Version::V3_1_1`] until CONNECT is decoded.
    version: Version,
    /// The subscription options used before 5.0, where SUBSCRIBE carries only the QoS.
    implied_options: Options,
    rules: Rules,
    client_id: Bytes,
    user: Name,
    /// The client's Maximum Packet Size.
    peer_packet_bytes_max: u32,
    /// Whether the session expiry is above 0, which allows DISCONNECT to set a non-zero expiry.
    has_expiry: bool,
    /// The parameters of CONNECT, stored until authentication completes.
    pending_connect: Option<Box<PendingConnect>>,
    authentication: Option<Box<Authentication>>,
    aliases: TopicAliases,
    /// A PUBLISH whose payload is partially received.
    partial_publish: Option<Box<PartialPublish>>,
    /// A reusable buffer for the properties that are forwarded to subscribers.
    forwarded_properties: Vec<u8>,
    /// The number of QoS 1 and 2 messages received.
    publish_count: u64,
    /// The last value of [`Sink::answered`]: the number of received QoS 1 and 2 messages whose
    /// final acknowledgement has been encoded.
    answered: u64,
    /// The keep alive timeout, which is 1.5 times the interval; 0 disables it.
    keep_alive_timeout_ms: u64,
    now_ms: u64,
    last_received_ms: u64,
    /// Whether the driver has stopped reading the socket; see [`Inbound::hold`].
    is_read_paused: bool,
    /// Whether input waits for permissions that must be fetched from a remote server.
    precheck: precheck::Precheck,
    /// Whether a resource alarm blocks publishes.
    alarm: AlarmState,
    /// The rate limits on input, if any are configured.
    throttle: Option<Box<Throttle>>,
    /// The deadline for completing authentication, after which the socket is closed.
    connect_deadline_ms: Option<u64>,
    /// Whether the core has registered this connection.
    is_registered: bool,
    traffic: Traffic,
}

/// The state of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for CONNECT.
    Connect,
    /// Waiting for the driver to check the credentials.
    Authenticating,
    /// Waiting for the client's response to an authentication challenge.
    Challenged,
    /// The client is connected.
    Running,
    /// Waiting for the driver to check a re-authentication.
    Reauthenticating,
    /// The driver was told to close the socket.
    Ended,
}

impl Inbound {
    /// Creates the inbound half for a socket accepted at `now_ms`.
    pub fn new(config: Arc<MqttConfig>, connection: ConnectionId, now_ms: u64) -> Self {
        let rules = decoding_rules(&config, config.connect_bytes_max);
        Self {
            connect_deadline_ms: Some(now_ms + config.connect_ms),
            throttle: Throttle::from_config(&config),
            config,
            connection,
            phase: Phase::Connect,
            buffered: Vec::new(),
            bytes_needed: 0,
            version: Version::V3_1_1,
            rules,
            client_id: Bytes::new(),
            user: Name::empty(),
            peer_packet_bytes_max: u32::MAX,
            has_expiry: false,
            implied_options: Options(0),
            pending_connect: None,
            authentication: None,
            aliases: TopicAliases::default(),
            partial_publish: None,
            forwarded_properties: Vec::new(),
            publish_count: 0,
            answered: 0,
            keep_alive_timeout_ms: 0,
            now_ms,
            last_received_ms: now_ms,
            is_read_paused: false,
            precheck: precheck::Precheck::Disabled,
            alarm: AlarmState::Clear,
            is_registered: false,
            traffic: Traffic::default(),
        }
    }

    /// Processes bytes read from the socket, which may be split anywhere. After answering
    /// [`crate::Action::Authenticate`], call this again, with an empty slice if necessary, to
    /// process the buffered input.
    ///
    /// `entropy` supplies the random number for a client identifier that the server assigns.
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
        self.traffic.bytes += bytes.len() as u64;

        let mut buffered = std::mem::take(&mut self.buffered);
        let mut rest = self.consume_buffered(&mut buffered, bytes, entropy, out);
        // Decode the remaining bytes in place, so that complete packets are not copied.
        if buffered.is_empty() && !rest.is_empty() {
            let consumed = self.consume(rest, entropy, out);
            rest = rest.get(consumed..).unwrap_or_default();
        }

        if self.phase == Phase::Ended {
            return;
        }
        buffered.extend_from_slice(rest);
        // A publish may wait a long time for a resource alarm to clear, so free unused capacity.
        if self.is_blocked() {
            buffered.shrink_to_fit();
        }
        self.buffered = buffered;
        if self.is_waiting_for_authentication() && self.buffered.len() > PAUSED_INPUT_BYTES_MAX {
            // The client has sent too much without waiting for the result of its authentication.
            self.close_socket(CloseReason::Ahead, None, out);
        }
    }

    /// Processes the buffered input, and completes its last packet from `rest`. Returns the unused
    /// part of `rest`.
    #[inline]
    fn consume_buffered<'a>(
        &mut self,
        buffered: &mut Vec<u8>,
        mut rest: &'a [u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> &'a [u8] {
        while !buffered.is_empty() {
            let consumed = self.consume(buffered, entropy, out);
            buffered.drain(..consumed);
            if buffered.is_empty() || !self.wants_bytes() {
                break;
            }
            // The buffer starts with an incomplete packet: complete it and retry.
            let missing = self.bytes_needed.saturating_sub(buffered.len());
            let (piece, remaining) = rest.split_at_checked(missing).unwrap_or((rest, &[]));
            if piece.is_empty() {
                break;
            }
            buffered.extend_from_slice(piece);
            rest = remaining;
        }
        rest
    }

    /// Processes complete packets and payload chunks from the input. Returns the bytes consumed.
    fn consume(
        &mut self,
        input: &[u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> usize {
        let mut consumed = 0;
        while let Some(rest) = input.get(consumed..).filter(|rest| !rest.is_empty()) {
            let mut is_publish = false;
            if let Some(throttle) = &mut self.throttle {
                let packet_type = rest.first().copied().and_then(PacketType::of);
                is_publish =
                    self.partial_publish.is_none() && packet_type == Some(PacketType::Publish);
                if throttle.must_wait(self.now_ms, is_publish) {
                    break;
                }
            }
            // Stop if the permissions for the next packet have not been fetched yet.
            if self.precheck != precheck::Precheck::Disabled
                && self.must_wait_for_permission(rest, out)
            {
                break;
            }

            let result = match self.phase {
                Phase::Authenticating | Phase::Reauthenticating => break,
                Phase::Ended => return input.len(),
                Phase::Connect => self.handle_first_packet(rest, entropy, out),
                Phase::Challenged | Phase::Running if self.partial_publish.is_some() => {
                    self.append_payload(rest, out)
                }
                Phase::Running if self.alarm != AlarmState::Clear => {
                    self.handle_packet_during_alarm(rest, out)
                }
                Phase::Challenged | Phase::Running => self.handle_packet(rest, out),
            };
            let length = match result {
                Ok(length) => length,
                Err(fault) => {
                    self.close_with_error(fault, out);
                    rest.len()
                }
            };

            if length == 0 {
                break;
            }
            if let Some(throttle) = &mut self.throttle {
                throttle.charge(self.now_ms, is_publish, length);
            }
            consumed += length;
        }
        consumed
    }

    /// Closes the socket after [`menzil_core::SessionOutput::Ended`]. The outbound half has already
    /// notified the client.
    pub fn session_ended(&mut self, reason: EndReason, out: &mut dyn Sink) {
        if self.phase != Phase::Ended {
            self.is_registered = false;
            self.close_socket(CloseReason::Ended(reason), None, out);
        }
    }

    /// Handles the loss of the socket. Returns the request that notifies the core, if needed.
    #[must_use]
    pub fn disconnected(&mut self) -> Option<SessionRequest> {
        self.clear_state();
        if !self.is_registered {
            return None;
        }
        self.is_registered = false;
        Some(SessionRequest::Leave {
            with_will: true,
            expiry: None,
        })
    }

    /// Returns and resets the traffic counters.
    pub fn take_traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.traffic)
    }

    /// Records whether the driver has stopped reading, which suspends the keep alive timeout.
    pub fn hold(&mut self, now_ms: u64, is_read_paused: bool) {
        self.now_ms = now_ms;
        self.last_received_ms = now_ms;
        self.is_read_paused = is_read_paused;
    }

    /// Returns the time at which to call [`Inbound::timeout`].
    pub fn deadline(&self) -> Option<u64> {
        match (self.connect_deadline_ms, self.keep_alive_deadline_ms()) {
            (Some(connect_deadline), Some(idle_deadline)) => {
                Some(connect_deadline.min(idle_deadline))
            }
            (connect_deadline, idle_deadline) => connect_deadline.or(idle_deadline),
        }
    }

    /// Returns the time at which the keep alive timeout expires (MQTT-3.1.2-22).
    fn keep_alive_deadline_ms(&self) -> Option<u64> {
        let is_enabled =
            self.keep_alive_timeout_ms > 0 && !self.is_read_paused && self.phase == Phase::Running;
        is_enabled.then_some(self.last_received_ms + self.keep_alive_timeout_ms)
    }

    /// Closes the connection if a deadline has passed.
    pub fn timeout(&mut self, now_ms: u64, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        if self.buffered.is_empty() {
            // An idle connection keeps no buffer.
            self.buffered = Vec::new();
            self.forwarded_properties = Vec::new();
        }
        let is_past =
            |deadline_ms: Option<u64>| deadline_ms.is_some_and(|deadline_ms| now_ms >= deadline_ms);
        if is_past(self.connect_deadline_ms) {
            self.close_socket(CloseReason::ConnectTimeout, None, out);
        } else if is_past(self.keep_alive_deadline_ms()) {
            self.close_on_keep_alive_timeout(out);
        }
    }

    /// Whether the driver should read from the socket. False while input waits for a rate limit, a
    /// resource alarm or a reply from the driver.
    pub fn wants_bytes(&self) -> bool {
        !self.is_waiting_for_authentication()
            && self.precheck != precheck::Precheck::Waiting
            && !self.is_blocked()
            && self.throttled_until_ms().is_none()
    }

    fn is_waiting_for_authentication(&self) -> bool {
        matches!(self.phase, Phase::Authenticating | Phase::Reauthenticating)
    }

    /// Returns the protocol version, or `None` before CONNECT.
    pub fn version(&self) -> Option<Version> {
        (self.phase != Phase::Connect).then_some(self.version)
    }

    /// Returns the client identifier, which is empty before CONNECT.
    pub fn client_id(&self) -> &Bytes {
        &self.client_id
    }

    /// Returns the authenticated user, which is empty before authentication.
    pub fn user(&self) -> &Name {
        &self.user
    }

    /// Returns the effective keep alive of an accepted client; 0 means disabled.
    pub fn keep_alive_seconds(&self) -> u64 {
        self.keep_alive_timeout_ms / super::TIMEOUT_MS_PER_KEEP_ALIVE_SECOND
    }

    /// Returns the connection's identifier.
    pub fn connection(&self) -> ConnectionId {
        self.connection
    }

    /// Returns the client's Maximum Packet Size and its listener's topic prefix (mount point). A
    /// delivery is dropped if it is larger, or if its topic lacks the prefix.
    #[doc(hidden)]
    pub fn receive_limits(&self) -> menzil_core::ReceiveLimits {
        menzil_core::ReceiveLimits {
            packet_bytes_max: self.peer_packet_bytes_max,
            mount_point: self.config.mount_point.clone(),
        }
    }

    /// Returns the memory used by a partially received packet.
    pub fn assembling_bytes(&self) -> u64 {
        let partial_publish = self
            .partial_publish
            .as_ref()
            .map_or(0, |partial_publish| partial_publish.memory_bytes());
        self.buffered.len() as u64 + partial_publish
    }

    /// Checks internal invariants, for tests and the simulation.
    ///
    /// # Panics
    /// If a buffer or flag is inconsistent with the connection's state.
    pub fn check_invariants(&self) {
        if self.phase == Phase::Ended {
            assert!(self.buffered.is_empty() && self.partial_publish.is_none());
            assert!(
                !self.is_registered,
                "the core was not notified of the close"
            );
        }
        let packet_bytes_max = self.rules.packet_bytes_max as usize;
        assert!(self.buffered.len() <= packet_bytes_max.max(PAUSED_INPUT_BYTES_MAX));
        let is_authenticating = matches!(self.phase, Phase::Authenticating | Phase::Challenged);
        assert_eq!(
            is_authenticating,
            self.pending_connect.is_some(),
            "{:?}",
            self.phase
        );
        // The table is indexed by alias, and alias 0 is unused.
        assert!(self.aliases.len() <= usize::from(self.config.topic_alias_max) + 1);
    }
}

/// Returns the rules for decoding the packets of a client without an authentication method.
fn decoding_rules(config: &MqttConfig, packet_bytes_max: u32) -> Rules {
    Rules {
        peer: Peer::Client,
        packet_bytes_max,
        topic_levels_max: config.topic_levels_max,
        text: config.text,
        has_auth: false,
    }
}

/// The limit on input buffered while authenticating. It is more than clients send before CONNACK.
const PAUSED_INPUT_BYTES_MAX: usize = 256 << 10;
