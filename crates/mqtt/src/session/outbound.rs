//! The outbound half of a connection: turns effects into bytes.
//!
//! Tasks of other connections add messages, so this half is behind a lock and shares no state with
//! [`crate::Inbound`]. It uses no sockets or clocks. An output is sent only after its journal index
//! is committed.
//!
//! CONNACK is sent first. After it, two buffers are each sent in order. One holds responses, so
//! that PUBACK and PUBREC keep the order of their publishes (MQTT-4.6.0-2, MQTT-4.6.0-3). The other
//! holds deliveries and PUBREL (MQTT-4.6.0-4).
//!
//! The *driver* is the task that owns the socket. *Effects* come from the *core*, which holds the
//! sessions and messages. An effect's `after` is the journal index that must be committed first.
//!
//! Each delivery, which the core calls a *copy*, uses flow-control *credit*. The credit must be
//! returned to the core even if the delivery is dropped.

mod aliases;
mod close;
mod compact;
mod delivery;
mod reasons;
mod response;
mod resume;
mod template;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::{
    Effect, Outbox, OwnedTopicDelivery, SendBuffer, SessionOutput, SessionRequest, TopicDelivery,
    TopicRights, Verdict,
};
use menzil_model::ConnectionId;
use menzil_model::wire::Writer;

use self::aliases::Aliases;
use self::response::Response;
use self::template::Template;
use super::action::{Accepted, Outgoing};
use super::config::Denied;
use super::fault::Fault;
use super::traffic::Traffic;
use crate::codec::{PacketType, ReasonCode, Version};

pub use self::compact::CompactOutbound;
pub use self::reasons::Reasons;

/// The outbound half of one connection.
// A new field needs a place in `compact::Idle`, or must prevent compaction while it is in use.
#[derive(Debug)]
pub struct Outbound {
    outbox: Outbox,
    version: Version,
    packet_bytes_max: u32,
    /// How a refused publish is handled before MQTT 5.0, which has no negative acknowledgement.
    refused_before_5: Denied,
    /// Whether negative acknowledgements include a reason string.
    sends_reason_strings: bool,
    /// Whether to send the reason codes of [`crate::MqttConfig::optional_codes`].
    optional_codes: bool,
    phase: Phase,
    /// The highest journal index that is known to be committed.
    committed: u64,
    /// Pending responses, each with the journal index that it waits for.
    responses: VecDeque<(u64, Response)>,
    /// The highest journal index that a response has waited for.
    responses_commit_index: u64,
    /// Pending deliveries, each with the journal index that it waits for.
    deliveries: VecDeque<(u64, PendingDelivery)>,
    /// The cached header of the last delivery.
    template: Option<Box<Template>>,
    aliases: Option<Box<Aliases>>,
    /// The client's topic permissions; `None` if it may read everything.
    rights: Option<Arc<TopicRights>>,
    /// State that few connections need.
    extras: Option<Box<Extras>>,
    /// The acknowledgements to execute on the client's behalf; see [`Outbound::take_requests`].
    requests: Vec<SessionRequest>,
    /// The credit of dropped deliveries that has not been returned yet, in bytes.
    credit: u64,
    /// The number of the client's publishes that have been completed.
    answered: u64,
    traffic: Traffic,
    /// The counts of reason codes other than success.
    reasons: Reasons,
    last_sent_ms: u64,
    failure: Option<Fault>,
}

#[derive(Debug, Default)]
struct Extras {
    /// The topic prefix that is hidden from the client; see [`crate::MqttConfig::mount_point`].
    mount_point: Bytes,
    /// The positions of the filters that the next UNSUBACK must report as not authorized.
    unsubscribe_denied: Vec<usize>,
    /// The final packet, while responses wait for their commit. It may be empty.
    final_packet: Option<Vec<u8>>,
}

/// The state of the outbound half.
#[derive(Debug)]
enum Phase {
    /// The client has not been accepted yet.
    Connecting,
    /// The client is accepted, and CONNACK waits for the core to open the session.
    Accepted(Box<Accepted>),
    /// CONNACK has been encoded.
    Open,
    /// The final packet has been encoded.
    Closed,
}

/// A delivery, or an entry that is ordered with the deliveries.
#[derive(Debug)]
enum PendingDelivery {
    Publish(OwnedTopicDelivery),
    /// A PUBREL. If `is_known` is false, it has the reason code "Packet Identifier not found".
    PubRel {
        packet_id: u16,
        is_known: bool,
    },
    /// Holds later deliveries until a SUBACK is sent. MQTT 5.0 §3.8.4 lets them overtake it, but
    /// simple clients expect SUBACK as the next packet.
    SubAckBarrier,
    RetainedMark(u64),
}

impl Outbound {
    /// Creates the outbound half for a socket accepted at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self {
            outbox: Outbox::default(),
            version: Version::V3_1_1,
            packet_bytes_max: u32::MAX,
            refused_before_5: Denied::default(),
            sends_reason_strings: false,
            optional_codes: true,
            phase: Phase::Connecting,
            committed: 0,
            responses: VecDeque::new(),
            responses_commit_index: 0,
            deliveries: VecDeque::new(),
            template: None,
            aliases: None,
            rights: None,
            extras: None,
            requests: Vec::new(),
            credit: 0,
            answered: 0,
            traffic: Traffic::default(),
            reasons: Reasons::default(),
            last_sent_ms: now_ms,
            failure: None,
        }
    }

    /// Handles an effect addressed to this connection.
    pub fn handle(&mut self, effect: Effect) {
        match effect {
            Effect::Session { to, after, output } => self.handle_session_output(to, after, output),
            // A closed connection needs no packet, and the other effects are not used for MQTT.
            Effect::Channel { .. }
            | Effect::Connection { .. }
            | Effect::Stream { .. }
            | Effect::Fetch { .. } => {}
        }
    }

    /// Turns an output of the core into a packet. If optional reason codes are disabled, success
    /// replaces them, so every packet identifier is reported as known.
    fn handle_session_output(&mut self, to: ConnectionId, after: u64, output: SessionOutput) {
        match output {
            SessionOutput::Opened { session_present } => {
                self.send_response(after, Response::ConnAck { session_present });
            }
            SessionOutput::Copy(delivery) => self.deliver_copy(&delivery.borrowed(to, after)),
            SessionOutput::Published {
                packet_id,
                qos,
                verdict,
            } => {
                let reason = match verdict {
                    Verdict::Accepted => ReasonCode::Success,
                    Verdict::NoMatch if qos == 2 && !self.optional_codes => ReasonCode::Success,
                    Verdict::NoMatch => ReasonCode::NoMatchingSubscribers,
                    Verdict::Full => ReasonCode::QuotaExceeded,
                };
                self.send_publish_ack(after, packet_id, qos, reason);
            }
            SessionOutput::Release {
                packet_id,
                is_known,
            } => self.enqueue_pubrel(after, packet_id, is_known || !self.optional_codes),
            SessionOutput::Completed {
                packet_id,
                is_known,
            } => {
                let response = Response::PubComp {
                    packet_id,
                    is_known: is_known || !self.optional_codes,
                };
                self.send_response(after, response);
            }
            SessionOutput::Subscribed { packet_id, codes } => {
                self.send_response(after, Response::SubAck { packet_id, codes });
                // If SUBACK had to be buffered, later deliveries must wait for it.
                if !self.responses.is_empty() {
                    self.deliveries
                        .push_back((self.responses_commit_index, PendingDelivery::SubAckBarrier));
                }
            }
            SessionOutput::Unsubscribed {
                packet_id,
                were_there,
            } => {
                let codes = self.unsub_ack_codes(were_there);
                self.send_response(after, Response::UnsubAck { packet_id, codes });
            }
            SessionOutput::Ended(reason) => self.on_session_ended(reason),
            SessionOutput::RetainedMark(index) => self.enqueue_retained_mark(after, index),
        }
    }

    /// Returns the reason codes of UNSUBACK, given whether each subscription existed.
    fn unsub_ack_codes(&mut self, existed: Vec<bool>) -> Vec<u8> {
        let mut codes: Vec<_> = existed
            .into_iter()
            .map(|existed| {
                if existed {
                    ReasonCode::Success.number()
                } else {
                    ReasonCode::NoSubscriptionExisted.number()
                }
            })
            .collect();
        if let Some(extras) = &mut self.extras {
            for position in std::mem::take(&mut extras.unsubscribe_denied) {
                if let Some(code) = codes.get_mut(position) {
                    *code = ReasonCode::NotAuthorized.number();
                }
            }
        }
        codes
    }

    /// Encodes a delivery immediately if it may be sent now; otherwise buffers it.
    #[inline]
    pub fn deliver_copy(&mut self, delivery: &TopicDelivery<'_>) {
        let is_ready = delivery.after <= self.committed && self.deliveries.is_empty();
        if is_ready && self.is_open() {
            self.write_delivery(delivery);
        } else if self.is_closed_or_failed() {
            self.credit += delivery.credit_bytes();
        } else {
            self.deliveries.push_back((
                delivery.after,
                PendingDelivery::Publish(delivery.to_owned()),
            ));
        }
    }

    fn enqueue_pubrel(&mut self, after: u64, packet_id: u16, is_known: bool) {
        if self.is_closed_or_failed() {
            return;
        }
        let pending = PendingDelivery::PubRel {
            packet_id,
            is_known,
        };
        self.deliveries.push_back((after, pending));
        self.write_ready_deliveries();
    }

    /// Sends PUBACK or PUBREC once journal index `after` is committed.
    #[inline]
    fn send_publish_ack(&mut self, after: u64, packet_id: u16, qos: u8, reason: ReasonCode) {
        self.send_response(
            after,
            Response::PublishAck {
                packet_id,
                qos,
                reason,
            },
        );
    }

    #[inline]
    fn send_response(&mut self, after: u64, response: Response) {
        if self.is_closed_or_failed() {
            return;
        }
        let is_ready = after <= self.committed && self.responses.is_empty();
        if is_ready && self.is_open() {
            self.write_response(&response);
        } else {
            self.responses_commit_index = self.responses_commit_index.max(after);
            self.responses.push_back((after, response));
            self.write_ready_responses();
        }
    }

    /// Sends output that originates in the protocol session.
    pub fn send(&mut self, outgoing: Outgoing) {
        if self.is_closed_or_failed() && !matches!(outgoing, Outgoing::Last(_)) {
            return;
        }
        match outgoing {
            Outgoing::Accepted(accepted) => self.accept(accepted),
            Outgoing::Refused {
                packet_id,
                qos,
                reason,
            } => self.send_publish_ack(NO_COMMIT_NEEDED, packet_id, qos, reason),
            Outgoing::Rights(rights) => self.rights = rights,
            Outgoing::UnsubscribeDenied(positions) => {
                self.extras.get_or_insert_default().unsubscribe_denied = positions;
            }
            Outgoing::PingResp => {
                self.send_priority_packet(&[PacketType::PingResp.first_byte(), 0]);
            }
            Outgoing::Packet(packet) => self.send_priority_packet(&packet),
            Outgoing::Last(packet) => self.close(packet),
        }
    }

    /// Applies the settings of an accepted connection.
    fn accept(&mut self, accepted: Box<Accepted>) {
        self.version = accepted.version;
        self.packet_bytes_max = accepted.packet_bytes_max;
        self.refused_before_5 = accepted.refused_before_5;
        self.sends_reason_strings = accepted.explains;
        self.optional_codes = accepted.optional_codes;
        self.aliases = (accepted.topic_alias_max > 0)
            .then(|| Box::new(Aliases::new(accepted.topic_alias_max)));
        if !accepted.mount_point.is_empty() {
            self.extras.get_or_insert_default().mount_point = accepted.mount_point.clone();
        }
        self.phase = Phase::Accepted(accepted);
    }

    /// Sends a packet ahead of all pending output except CONNACK.
    fn send_priority_packet(&mut self, packet: &[u8]) {
        if let Phase::Accepted(_) = self.phase {
            self.responses
                .push_back((NO_COMMIT_NEEDED, Response::Packet(packet.to_vec())));
        } else {
            self.traffic.packets += 1;
            self.outbox.write(|out| out.put(packet));
        }
    }

    /// Releases the output that was waiting for the journal to commit up to `index`.
    pub fn committed(&mut self, index: u64) {
        if index > self.committed {
            self.committed = index;
            self.write_ready_responses();
            self.write_ready_deliveries();
        }
    }

    /// Returns the lowest journal index that pending output is waiting for.
    pub fn waits_for(&self) -> Option<u64> {
        let response = self.responses.front().map(|(after, _)| *after);
        let delivery = self.deliveries.front().map(|(after, _)| *after);
        [response, delivery]
            .into_iter()
            .flatten()
            .filter(|after| *after > self.committed)
            .min()
    }

    /// Encodes the output that is ready. Call this before [`Outbound::hand_over`].
    pub fn flush(&mut self) {
        self.write_ready_responses();
        self.write_ready_deliveries();
    }

    /// Moves pending bytes into `sending` if the previous contents of `sending` have been sent. The
    /// caller writes them without holding the lock, then calls [`Outbound::has_sent`].
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        let before = self.outbox.pending_bytes();
        sending.take_over(&mut self.outbox);
        self.traffic.bytes += (before - self.outbox.pending_bytes()) as u64;
    }

    /// Records that bytes from [`Outbound::hand_over`] were written to the socket.
    pub fn has_sent(&mut self, now_ms: u64) {
        self.last_sent_ms = now_ms;
    }

    /// Takes the acknowledgements to execute on the client's behalf. A message that is too large
    /// for the client, or that it may not read, is not sent and counts as acknowledged
    /// (MQTT-3.1.2-25). Call this after each batch of effects and each commit.
    #[must_use]
    pub fn take_requests(&mut self) -> Vec<SessionRequest> {
        std::mem::take(&mut self.requests)
    }

    /// Whether [`Outbound::take_requests`] would return any requests.
    #[inline]
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns and resets the traffic counters.
    pub fn take_traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.traffic)
    }

    /// Returns the counts of reason codes, for the driver to collect. They include codes that only
    /// a 5.0 client would have received.
    pub fn reasons(&mut self) -> &mut Reasons {
        &mut self.reasons
    }

    /// Takes the flow-control credit of deliveries that were dropped instead of sent.
    pub fn take_credit(&mut self) -> u64 {
        std::mem::take(&mut self.credit)
    }

    /// Returns the number of incoming publishes completed by PUBACK, PUBCOMP or a failing PUBREC.
    pub fn answered(&self) -> u64 {
        self.answered
    }

    /// Returns the number of encoded bytes not sent yet. Call [`Outbound::flush`] first.
    pub fn pending_bytes(&self) -> usize {
        self.outbox.pending_bytes()
    }

    /// When something was last sent.
    pub fn last_sent_ms(&self) -> u64 {
        self.last_sent_ms
    }

    /// Frees the buffers of an idle connection. Call this periodically, for example with
    /// [`super::Inbound::timeout`].
    pub fn shrink_buffers(&mut self) {
        if self.outbox.pending_bytes() == 0 {
            self.outbox.shrink();
            self.template = None;
        }
        self.responses.shrink_to_fit();
        self.deliveries.shrink_to_fit();
    }

    #[deprecated(note = "use `shrink_buffers`")]
    #[doc(hidden)]
    pub fn rest(&mut self) {
        self.shrink_buffers();
    }

    /// Returns the error if the connection cannot continue. The driver must then call
    /// [`super::Inbound::fail`]; nothing more is sent until it does.
    pub fn failure(&self) -> Option<&Fault> {
        self.failure.as_ref()
    }

    /// Checks internal invariants, for tests and the simulation.
    ///
    /// # Panics
    /// If output is still buffered although it is ready, or after the final packet.
    pub fn check_invariants(&self) {
        self.outbox.check_invariants();
        let is_ready = |after: Option<u64>| after.is_some_and(|after| after <= self.committed);
        if self.is_open() && self.failure.is_none() {
            let response = self.responses.front().map(|(after, _)| *after);
            let delivery = self.deliveries.front().map(|(after, _)| *after);
            assert!(
                !is_ready(response),
                "a response is ready but still buffered"
            );
            assert!(
                !is_ready(delivery),
                "a delivery is ready but still buffered"
            );
        }
        let is_empty = self.responses.is_empty() && self.deliveries.is_empty();
        let is_closed = matches!(self.phase, Phase::Closed);
        assert!(
            !is_closed || is_empty,
            "output is pending after the final packet"
        );
    }

    #[inline]
    fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open) && self.failure.is_none()
    }

    fn is_closed_or_failed(&self) -> bool {
        self.failure.is_some() || matches!(self.phase, Phase::Closed)
    }

    fn write_ready_responses(&mut self) {
        while let Some((after, response)) = self.responses.front() {
            let is_conn_ack = matches!(self.phase, Phase::Accepted(_))
                && matches!(response, Response::ConnAck { .. });
            let may_send = self.is_open() || is_conn_ack;
            if *after > self.committed || !may_send {
                return;
            }
            if let Some((_, response)) = self.responses.pop_front() {
                self.write_response(&response);
            }
        }
        self.send_deferred_final_packet();
    }

    fn write_ready_deliveries(&mut self) {
        while let Some((after, _)) = self.deliveries.front() {
            if *after > self.committed || !self.is_open() {
                return;
            }
            match self.deliveries.pop_front() {
                Some((after, PendingDelivery::Publish(delivery))) => {
                    self.write_delivery(&delivery.borrowed(UNUSED_CONNECTION_ID, after));
                }
                Some((
                    _,
                    PendingDelivery::PubRel {
                        packet_id,
                        is_known,
                    },
                )) => self.write_response(&Response::PubRel {
                    packet_id,
                    is_known,
                }),
                Some((_, PendingDelivery::RetainedMark(index))) => self.write_retained_mark(index),
                Some((_, PendingDelivery::SubAckBarrier)) | None => {}
            }
        }
    }

    #[inline]
    fn write_response(&mut self, response: &Response) {
        self.reasons.count_response(response);
        if let Response::PublishAck { reason, .. } = response
            && reason.is_error()
            && !self.version.is_5()
        {
            self.refuse_before_5();
            return;
        }
        if response.completes_publish() {
            self.answered += 1;
        }
        self.traffic.packets += 1;

        let mut fits = true;
        self.outbox.write(|out| {
            fits = match (response, &self.phase) {
                (Response::ConnAck { session_present }, Phase::Accepted(accepted)) => {
                    response::encode_conn_ack(*session_present, accepted, out)
                }
                _ => response.encode(
                    self.version,
                    self.packet_bytes_max,
                    self.sends_reason_strings,
                    out,
                ),
            };
        });
        if !fits {
            let text = "a response exceeds the client's Maximum Packet Size [MQTT-3.1.2-24]";
            self.fail(Fault::new(ReasonCode::PacketTooLarge, text));
        } else if let Response::ConnAck { .. } = response {
            self.phase = Phase::Open;
            self.write_ready_responses();
            // Many clients never have another pending response, so free the buffer.
            self.responses.shrink_to_fit();
            self.write_ready_deliveries();
        }
    }

    /// Handles a publish refused for lack of space, which cannot be reported before 5.0.
    #[cold]
    fn refuse_before_5(&mut self) {
        match self.refused_before_5 {
            Denied::Silent => {}
            Denied::Close => {
                let text = "PUBLISH: a queue, a collection or the disk is full";
                self.fail(Fault::new(ReasonCode::QuotaExceeded, text));
            }
        }
    }

    fn fail(&mut self, fault: Fault) {
        self.drop_waiting();
        self.failure = Some(fault);
    }

    fn drop_waiting(&mut self) {
        self.responses = VecDeque::new();
        self.drop_deliveries();
    }

    fn drop_deliveries(&mut self) {
        for (after, pending) in std::mem::take(&mut self.deliveries) {
            if let PendingDelivery::Publish(delivery) = pending {
                self.credit += delivery
                    .borrowed(UNUSED_CONNECTION_ID, after)
                    .credit_bytes();
            }
        }
    }
}

/// The journal index of output that depends on no record.
const NO_COMMIT_NEEDED: u64 = 0;
/// Borrowing a buffered delivery requires a connection ID, which this module never reads.
const UNUSED_CONNECTION_ID: ConnectionId = ConnectionId(0);
