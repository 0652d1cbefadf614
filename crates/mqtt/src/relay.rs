//! The relay, which lets an MQTT connection survive a change of leader (ADR 0037). It runs on the
//! node that has the client's socket, and tracks the packets that pass between the client and the
//! *leader*, the node that runs the virtual host. The leader reports its *progress*: how many of
//! the client's publishes and requests it has executed.
//!
//! Input is forwarded at once, unless the connection is waiting for a leader. During that wait,
//! input is buffered without being tracked. An acknowledgement that arrives during an election
//! therefore reaches the next leader, and settles its message there.

mod deliveries;
mod input;
mod packet;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use menzil_core::ClientInFlight;
use menzil_core::resume::{Progress, Relay, RelayOutput};

use self::deliveries::Deliveries;
use self::input::InputBuffer;
use self::packet::RawPacket;
use crate::codec::{
    Decoded, Packet, PacketType, Peer, PropertyId, Rules, TextPolicy, Version, decode,
    decode_connect, fixed_header,
};
use crate::session::{MqttConfig, Parameters, SuspendedState, keep_alive_timeout_ms};

/// The [`Relay`] of MQTT.
#[derive(Debug)]
pub struct MqttRelay {
    config: Arc<MqttConfig>,
    phase: Phase,
    version: Version,
    keep_alive_s: u16,
    receive_max: u16,
    /// Whether the client sends a refused publish again, as clients before MQTT 5.0 do.
    repeats_refused: bool,
    is_authenticating: bool,
    /// Why the connection cannot be resumed. Input is then only forwarded.
    unresumable_reason: Option<&'static str>,
    /// The client's input that is not tracked yet: an incomplete packet and, while the connection
    /// waits for a leader, everything after it.
    untracked_input: Vec<u8>,
    /// The number of bytes of `untracked_input` that the leader has been sent.
    forwarded_bytes: usize,
    leader_wait: Option<LeaderWait>,
    /// The leader's incomplete packet.
    partial_output: Vec<u8>,
    input: InputBuffer,
    deliveries: Deliveries,
    /// The PINGREQ packets that the leader has yet to answer.
    pings_at_leader: u64,
    /// The number of PINGREQ packets that the relay has answered itself. That many of the leader's
    /// next PINGRESP packets are discarded.
    pings_answered_by_relay: u64,
    /// The time at which to free the buffers that are not in use.
    shrink_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Connecting,
    Open,
    /// The leader has refused the client.
    Refused,
    /// The leader has sent DISCONNECT.
    Disconnected,
}

/// A period in which the connection has no leader.
#[derive(Debug)]
struct LeaderWait {
    /// The number of bytes of `untracked_input` that were searched for PINGREQ.
    searched_bytes: usize,
    /// When the wait began, or the relay last sent PINGRESP without having read a PINGREQ.
    unread_ping_answered_ms: u64,
}

/// Whether the relay forwards a packet to the client.
#[derive(PartialEq, Eq)]
enum Disposition {
    Forward,
    Discard,
}

impl MqttRelay {
    /// Creates the relay of a client whose first input is CONNECT.
    pub fn new(config: Arc<MqttConfig>) -> Self {
        Self {
            config,
            phase: Phase::Connecting,
            version: Version::V3_1_1,
            keep_alive_s: 0,
            receive_max: u16::MAX,
            repeats_refused: false,
            is_authenticating: false,
            unresumable_reason: None,
            untracked_input: Vec::new(),
            forwarded_bytes: 0,
            leader_wait: None,
            partial_output: Vec::new(),
            input: InputBuffer::default(),
            deliveries: Deliveries::default(),
            pings_at_leader: 0,
            pings_answered_by_relay: 0,
            shrink_at_ms: None,
        }
    }

    /// Creates the relay of a client whose own node was the leader until now. `in_flight` is the
    /// client's state when the virtual host was handed over. The client gets all output up to that
    /// time.
    pub fn after_move(
        config: Arc<MqttConfig>,
        parameters: &Parameters,
        state: &SuspendedState,
        mut in_flight: ClientInFlight,
    ) -> Self {
        // A withheld delivery was too large for the client or forbidden to it. The client never
        // received it, and so will not acknowledge it.
        let is_withheld = |packet_id| {
            state
                .withheld
                .iter()
                .any(|withheld| withheld.packet_id == packet_id)
        };
        in_flight
            .deliveries
            .retain(|delivery| !is_withheld(delivery.packet_id));
        Self {
            phase: Phase::Open,
            version: parameters.version,
            keep_alive_s: parameters.keep_alive_s,
            receive_max: in_flight.receive_max,
            repeats_refused: in_flight.repeats_refused,
            deliveries: Deliveries::from_in_flight(&in_flight),
            input: InputBuffer::after_move(&state.aliases, &in_flight),
            ..Self::new(config)
        }
    }

    /// Sends `untracked_input` and then `bytes` to the leader, and tracks the complete packets
    /// among them.
    fn forward_input(&mut self, bytes: &[u8], out: &mut RelayOutput) {
        let mut untracked_input = std::mem::take(&mut self.untracked_input);
        let unsent = untracked_input
            .get(self.forwarded_bytes..)
            .unwrap_or_default();
        out.to_leader.extend_from_slice(unsent);
        out.to_leader.extend_from_slice(bytes);
        if self.is_resumable() {
            for_each_packet(&mut untracked_input, bytes, |packet| {
                self.on_client_packet(&packet);
            });
            if !self.is_valid_packet_start(&untracked_input) {
                self.mark_unresumable(INVALID_PACKET);
            }
        }
        if self.is_resumable() {
            self.untracked_input = untracked_input;
        }
        self.forwarded_bytes = self.untracked_input.len();
    }

    /// Whether the length of an incomplete packet is well-formed and within the limit so far.
    fn is_valid_packet_start(&self, bytes: &[u8]) -> bool {
        let bytes_max = self
            .config
            .packet_bytes_max
            .max(self.config.connect_bytes_max);
        match fixed_header(bytes) {
            Ok(Some(header)) => header.packet_bytes() <= bytes_max as usize,
            Ok(None) => true,
            Err(_) => false,
        }
    }

    fn on_client_packet(&mut self, packet: &RawPacket<'_>) {
        if !self.is_resumable() {
            // An earlier packet of this input made the connection unresumable. The call keeps that
            // earlier reason.
            return self.mark_unresumable(INVALID_PACKET);
        }
        let Some(kind) = PacketType::of(packet.first_byte) else {
            return self.mark_unresumable(INVALID_PACKET);
        };
        match kind {
            PacketType::Publish => match packet.publish_head() {
                Some(head) => self.input.push_publish(packet.bytes, &head, self.version),
                None => self.mark_unresumable(INVALID_PACKET),
            },
            PacketType::PubAck => self.deliveries.on_puback(packet.packet_id()),
            PacketType::PubRec => {
                self.deliveries
                    .on_pubrec(packet.packet_id(), packet.is_refusal());
            }
            PacketType::PubComp => self.deliveries.on_pubcomp(packet.packet_id()),
            PacketType::PubRel
            | PacketType::Subscribe
            | PacketType::Unsubscribe
            | PacketType::Disconnect => self.input.push_request(kind, packet),
            PacketType::PingReq => self.pings_at_leader += 1,
            PacketType::Auth => self.is_authenticating = true,
            PacketType::Connect if self.phase == Phase::Connecting => self.on_connect(packet),
            PacketType::Connect
            | PacketType::ConnAck
            | PacketType::SubAck
            | PacketType::UnsubAck
            | PacketType::PingResp => self.mark_unresumable(INVALID_PACKET),
        }
    }

    fn on_connect(&mut self, packet: &RawPacket<'_>) {
        let Ok(Decoded::Packet(connect, _)) =
            decode_connect(packet.bytes, &permissive_rules(Peer::Client))
        else {
            return self.mark_unresumable(INVALID_PACKET);
        };
        let receive_max = connect.properties.number(PropertyId::ReceiveMaximum);
        self.version = connect.version;
        self.keep_alive_s = connect.keep_alive_s;
        self.receive_max = receive_max
            .and_then(|max| max.try_into().ok())
            .unwrap_or(u16::MAX);
        self.repeats_refused = connect.repeats_refused();
    }

    /// Tracks a packet from the leader.
    fn on_leader_packet(&mut self, packet: &RawPacket<'_>) -> Disposition {
        if let Some(index) = packet.retained_mark() {
            self.deliveries.retained_mark = index;
            return Disposition::Discard;
        }
        let packet_id = packet.packet_id();
        let Some(kind) = PacketType::of(packet.first_byte) else {
            return Disposition::Forward;
        };
        match kind {
            PacketType::ConnAck => self.on_conn_ack(packet),
            PacketType::Disconnect => self.phase = Phase::Disconnected,
            PacketType::PingResp => {
                self.pings_at_leader = self.pings_at_leader.saturating_sub(1);
                if self.pings_answered_by_relay > 0 {
                    self.pings_answered_by_relay -= 1;
                    return Disposition::Discard;
                }
            }
            _ if !self.is_resumable() => {}
            PacketType::Publish => {
                if let Some(head) = packet.publish_head() {
                    self.deliveries.on_publish(&head);
                }
            }
            PacketType::PubRel => self.deliveries.on_pubrel(packet_id),
            PacketType::PubAck => self.input.on_puback(packet_id),
            PacketType::PubRec => self.input.on_pubrec(packet_id, packet.is_refusal()),
            PacketType::PubComp => self
                .input
                .on_request_answered(PacketType::PubRel, packet_id),
            PacketType::SubAck => self
                .input
                .on_request_answered(PacketType::Subscribe, packet_id),
            PacketType::UnsubAck => self
                .input
                .on_request_answered(PacketType::Unsubscribe, packet_id),
            PacketType::Auth => self.is_authenticating = packet.body.first() != Some(&SUCCESS),
            PacketType::Connect
            | PacketType::Subscribe
            | PacketType::Unsubscribe
            | PacketType::PingReq => {}
        }
        Disposition::Forward
    }

    fn on_conn_ack(&mut self, packet: &RawPacket<'_>) {
        let flags = packet.body.first();
        let code = packet.body.get(1);
        let is_accepted = code == Some(&SUCCESS);
        self.phase = if is_accepted {
            Phase::Open
        } else {
            Phase::Refused
        };
        self.is_authenticating = false;

        let is_new_session = flags == Some(&0);
        // A new session has no PUBREL to resend. MQTT 3.1 has no Session Present flag to show that.
        if is_new_session && self.version != Version::V3_1 {
            self.deliveries.has_resent_pubrels = true;
        }
        if let Ok(Decoded::Packet(Packet::ConnAck(ack), _)) =
            decode(packet.bytes, self.version, &permissive_rules(Peer::Server))
            && let Some(seconds) = ack.properties.number(PropertyId::ServerKeepAlive)
        {
            self.keep_alive_s = seconds.try_into().unwrap_or(u16::MAX);
        }
    }

    fn is_resumable(&self) -> bool {
        self.unresumable_reason.is_none()
    }

    fn start_waiting(&mut self, now_ms: u64, out: &mut RelayOutput) {
        if self.is_resumable() {
            self.leader_wait.get_or_insert(LeaderWait {
                searched_bytes: 0,
                unread_ping_answered_ms: now_ms,
            });
            self.answer_pings(out);
        }
    }

    /// Ends the wait for a leader, and forwards the input that was buffered during it.
    fn stop_waiting(&mut self, out: &mut RelayOutput) {
        self.leader_wait = None;
        self.forward_input(&[], out);
    }

    /// Answers every outstanding PINGREQ while the connection waits for a leader, so that the
    /// client does not time out. Buffered PINGREQ packets are still forwarded later, and the
    /// leader's responses to them are dropped.
    fn answer_pings(&mut self, out: &mut RelayOutput) {
        if self.phase != Phase::Open {
            return;
        }
        let Some(wait) = &mut self.leader_wait else {
            return;
        };
        let mut count = self
            .pings_at_leader
            .saturating_sub(self.pings_answered_by_relay);
        while let Some(packet) = self
            .untracked_input
            .get(wait.searched_bytes..)
            .and_then(RawPacket::parse_first)
        {
            wait.searched_bytes += packet.bytes.len();
            if PacketType::of(packet.first_byte) == Some(PacketType::PingReq) {
                count += 1;
            }
        }
        self.pings_answered_by_relay += count;
        for _ in 0..count {
            out.to_client.extend([PacketType::PingResp.first_byte(), 0]);
        }
    }

    /// Returns when to send PINGRESP to a client that waits for a leader and is no longer read. Its
    /// PINGREQ is behind the unread input, and it would disconnect without an answer.
    fn unread_ping_due_ms(&self) -> Option<u64> {
        let wait = self.leader_wait.as_ref()?;
        let is_needed = self.phase == Phase::Open && self.keep_alive_s > 0 && !self.wants_input();
        is_needed.then(|| wait.unread_ping_answered_ms + u64::from(self.keep_alive_s) * 1000 / 2)
    }

    /// Marks the connection as not resumable, and drops the state that was kept for resuming it.
    /// The caller remains responsible for forwarding `untracked_input`.
    #[cold]
    fn mark_unresumable(&mut self, reason: &'static str) {
        self.unresumable_reason.get_or_insert(reason);
        self.input = InputBuffer::default();
        self.deliveries = Deliveries::default();
    }
}

impl Relay for MqttRelay {
    fn on_client_input(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput) {
        self.shrink_at_ms.get_or_insert(now_ms + SHRINK_INTERVAL_MS);
        if self.leader_wait.is_some() {
            self.untracked_input.extend_from_slice(bytes);
            self.answer_pings(out);
        } else {
            self.forward_input(bytes, out);
        }
    }

    fn on_leader_output(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput) {
        self.shrink_at_ms.get_or_insert(now_ms + SHRINK_INTERVAL_MS);
        out.to_client.reserve(bytes.len());
        let mut partial = std::mem::take(&mut self.partial_output);
        for_each_packet(&mut partial, bytes, |packet| {
            if self.on_leader_packet(&packet) == Disposition::Forward {
                out.to_client.extend_from_slice(packet.bytes);
            }
        });
        self.partial_output = partial;
        // Only a client that acknowledges messages before it has them can exceed the limit.
        if self.deliveries.len() > usize::from(self.config.in_flight_max) + IN_FLIGHT_EXCESS_MAX {
            self.mark_unresumable("the client has too many messages in flight");
        }
    }

    fn on_progress(&mut self, progress: &Progress) {
        if !self.is_resumable() {
            return;
        }
        // MQTT has no channels, so the report has a single channel entry for the whole connection.
        let Some(progress) = progress.channels.first() else {
            return;
        };
        if self
            .input
            .on_progress(progress, self.version, &self.config)
            .is_err()
        {
            self.mark_unresumable("the leader has counted more publishes than the client has sent");
        } else if self.input.unanswered_count() > UNANSWERED_MAX {
            self.mark_unresumable("the client has too many publishes in flight");
        }
    }

    fn set_waiting(&mut self, now_ms: u64, is_waiting: bool, out: &mut RelayOutput) {
        if is_waiting {
            self.start_waiting(now_ms, out);
        } else {
            self.stop_waiting(out);
        }
    }

    fn resume(
        &mut self,
        now_ms: u64,
        progress: &Progress,
        out: &mut RelayOutput,
    ) -> Result<Vec<u8>, String> {
        self.on_progress(progress);
        if let Some(reason) = self.unresumable_reason {
            return Err(reason.to_owned());
        } else if self.phase != Phase::Open {
            return Err("the leader was lost while the connection was not open".to_owned());
        } else if self.is_authenticating {
            return Err("the leader was lost during a re-authentication".to_owned());
        }

        // Answer the pings that the old leader has left unanswered, and forget that leader.
        self.start_waiting(now_ms, out);
        self.pings_answered_by_relay -= self.pings_at_leader;
        self.pings_at_leader = 0;
        self.partial_output = Vec::new();
        self.forwarded_bytes = 0;
        out.to_leader.clear();

        let mut state = SuspendedState::default();
        state.in_flight.receive_max = self.receive_max;
        state.in_flight.repeats_refused = self.repeats_refused;
        self.deliveries
            .resume(&mut state.in_flight, &mut out.to_leader);
        self.input
            .resume(self.version, &self.config, &mut state, out)?;
        self.stop_waiting(out);
        Ok(state.encode())
    }

    fn switch_to_passthrough(&mut self) {
        self.mark_unresumable("the leader does not resume this connection");
    }

    fn idle_timeout_ms(&self) -> Option<u64> {
        (self.keep_alive_s > 0).then(|| keep_alive_timeout_ms(self.keep_alive_s))
    }

    fn wants_input(&self) -> bool {
        // Keep reading if only one incomplete packet is buffered, because a valid packet may be
        // larger than the limit.
        let is_one_partial_packet = self.input.memory_bytes() == 0 && self.leader_wait.is_none();
        self.input.memory_bytes() + self.untracked_input.len() < KEPT_BYTES_MAX
            || is_one_partial_packet
    }

    fn buffered_bytes(&self) -> usize {
        self.input.memory_bytes() + self.untracked_input.len() + self.partial_output.len()
    }

    fn deadline_ms(&self) -> Option<u64> {
        let deadlines = [self.shrink_at_ms, self.unread_ping_due_ms()];
        deadlines.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now_ms: u64, out: &mut RelayOutput) {
        if self
            .unread_ping_due_ms()
            .is_some_and(|at_ms| at_ms <= now_ms)
            && let Some(wait) = &mut self.leader_wait
        {
            wait.unread_ping_answered_ms = now_ms;
            out.to_client.extend([PacketType::PingResp.first_byte(), 0]);
        }
        if self.shrink_at_ms.is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        self.shrink_at_ms = None;
        for buffer in [&mut self.untracked_input, &mut self.partial_output] {
            if buffer.is_empty() {
                *buffer = Vec::new();
            }
        }
        self.deliveries.shrink();
        if self.input.memory_bytes() == 0 {
            self.input.free_buffers();
        } else {
            self.shrink_at_ms = Some(now_ms + SHRINK_INTERVAL_MS);
        }
    }

    fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Refused | Phase::Disconnected)
    }

    /// Whether the leader has accepted the client. This stays true after DISCONNECT.
    fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Disconnected)
    }
}

/// Calls `on_packet` for the whole packets of `partial` and `bytes`, and leaves the rest in
/// `partial`.
fn for_each_packet(partial: &mut Vec<u8>, bytes: &[u8], mut on_packet: impl FnMut(RawPacket<'_>)) {
    let is_buffered = !partial.is_empty();
    if is_buffered {
        partial.extend_from_slice(bytes);
    }
    let input = if is_buffered {
        partial.as_slice()
    } else {
        bytes
    };
    let mut consumed = 0;
    while let Some(packet) = input.get(consumed..).and_then(RawPacket::parse_first) {
        consumed += packet.bytes.len();
        on_packet(packet);
    }
    if is_buffered {
        partial.drain(..consumed);
    } else {
        partial.extend_from_slice(bytes.get(consumed..).unwrap_or_default());
    }
}

/// Returns decoding rules that accept every packet that the leader accepts.
fn permissive_rules(peer: Peer) -> Rules {
    Rules {
        peer,
        topic_levels_max: u16::MAX,
        text: TextPolicy::Any,
        ..Rules::default()
    }
}

/// The code of a successful CONNACK or AUTH.
const SUCCESS: u8 = 0;
const INVALID_PACKET: &str = "the client has sent an invalid packet";
/// The amount of kept input at which the relay stops reading from the client.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// How far the deliveries in flight may exceed this node's `mqtt_in_flight_max`, because the
/// leader's setting may be higher.
const IN_FLIGHT_EXCESS_MAX: usize = 4096;
/// The limit on executed publishes without an answer. It exceeds the number of packet identifiers,
/// and the number of publishes that the leader answers before it stops reading.
const UNANSWERED_MAX: usize = 1 << 20;
/// How often buffers that are not in use are freed.
const SHRINK_INTERVAL_MS: u64 = 1000;
