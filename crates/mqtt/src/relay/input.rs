//! The client's packets that a new leader may need again, and the answers that the client awaits.
//!
//! The *relay* runs on the node that has the client's socket, and forwards packets to the *leader*,
//! the node that runs the virtual host. It keeps copies to send again after a leader's crash.
//!
//! The publishes of a connection are numbered from 1. Each is kept until the leader's *progress*
//! report or its *answer* (PUBACK or PUBREC) shows that it was executed. An answer is sufficient,
//! because the leader sends it only after the progress is committed. Other requests can safely be
//! executed twice, so they are kept until they are answered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_core::ClientInFlight;
use menzil_core::resume::{ChannelProgress, RelayOutput};

use super::packet::{PublishHead, RawPacket};
use crate::codec::{Ack, PacketId, PacketType, Properties, Qos, ReasonCode, Version};
use crate::session::{Denied, MqttConfig, SuspendedState};

#[derive(Debug, Default)]
pub(super) struct InputBuffer {
    publishes_executed: u64,
    /// The publishes that are not known to be executed, oldest first.
    publishes: VecDeque<KeptPublish>,
    /// The packets of `publishes`, one after another.
    publish_bytes: VecDeque<u8>,
    /// Executed publishes whose answers the client awaits.
    unanswered: VecDeque<Answer>,
    /// The topic aliases that the executed publishes have set.
    aliases: BTreeMap<u16, Box<[u8]>>,
    /// The packet identifiers of the QoS 2 publishes that are between PUBREC and PUBCOMP.
    incoming_qos2_ids: BTreeSet<u16>,
    requests: VecDeque<KeptRequest>,
    request_bytes: usize,
    /// The number of SUBSCRIBE and UNSUBSCRIBE packets that were answered.
    requests_answered: u64,
    /// The number of SUBSCRIBE and UNSUBSCRIBE packets that were executed.
    requests_executed: u64,
}

#[derive(Debug)]
struct KeptPublish {
    /// The length of the packet in `publish_bytes`.
    length: usize,
    packet_id: u16,
    qos: u8,
    /// The topic alias that the publish sets, with its topic name.
    new_alias: Option<Box<(u16, Box<[u8]>)>>,
}

/// A PUBACK or PUBREC that the client awaits.
#[derive(Debug)]
struct Answer {
    packet_id: u16,
    qos: u8,
    /// The reason code, or `None` if the leader had already dropped it from its progress report.
    reason: Option<ReasonCode>,
}

/// A SUBSCRIBE, UNSUBSCRIBE, PUBREL or DISCONNECT.
#[derive(Debug)]
struct KeptRequest {
    kind: PacketType,
    packet_id: u16,
    preceding_publishes: u64,
    bytes: Box<[u8]>,
}

/// The error for a progress report that covers a publish which the client has not sent.
pub(super) struct UnknownPublish;

impl InputBuffer {
    /// Creates the state for a client whose own node was the leader until a planned leader change.
    pub(super) fn after_move(aliases: &[(u16, Box<[u8]>)], in_flight: &ClientInFlight) -> Self {
        Self {
            publishes_executed: in_flight.publishes,
            aliases: aliases.iter().cloned().collect(),
            incoming_qos2_ids: in_flight.incoming_qos2_ids.iter().copied().collect(),
            requests_answered: in_flight.requests,
            ..Self::default()
        }
    }

    /// Returns the memory used by the kept publishes and requests.
    pub(super) fn memory_bytes(&self) -> usize {
        self.publish_bytes.len()
            + self.publishes.len() * size_of::<KeptPublish>()
            + self.request_bytes
            + self.requests.len() * size_of::<KeptRequest>()
    }

    /// The number of executed publishes whose answers the client awaits.
    pub(super) fn unanswered_count(&self) -> usize {
        self.unanswered.len()
    }

    #[inline]
    pub(super) fn push_publish(&mut self, bytes: &[u8], head: &PublishHead<'_>, version: Version) {
        let new_alias = if version.is_5() {
            head.new_alias()
        } else {
            None
        };
        self.publish_bytes.extend(bytes);
        self.publishes.push_back(KeptPublish {
            length: bytes.len(),
            packet_id: head.packet_id,
            qos: head.qos,
            new_alias: new_alias.map(Box::new),
        });
    }

    pub(super) fn push_request(&mut self, kind: PacketType, packet: &RawPacket<'_>) {
        self.request_bytes += packet.bytes.len();
        self.requests.push_back(KeptRequest {
            kind,
            packet_id: packet.packet_id(),
            preceding_publishes: self.publishes_executed + self.publishes.len() as u64,
            bytes: packet.bytes.into(),
        });
    }

    /// Handles the answer to a request of that kind.
    pub(super) fn on_request_answered(&mut self, kind: PacketType, packet_id: u16) {
        let index = self
            .requests
            .iter()
            .position(|request| request.kind == kind && request.packet_id == packet_id);
        let Some(request) = index.and_then(|index| self.requests.remove(index)) else {
            return;
        };
        self.request_bytes -= request.bytes.len();
        if kind == PacketType::PubRel {
            self.incoming_qos2_ids.remove(&packet_id);
        } else {
            self.requests_answered += 1;
        }
    }

    pub(super) fn on_puback(&mut self, packet_id: u16) {
        self.on_publish_answered(packet_id, Qos::AtLeastOnce.number());
    }

    pub(super) fn on_pubrec(&mut self, packet_id: u16, is_refusal: bool) {
        self.on_publish_answered(packet_id, Qos::ExactlyOnce.number());
        // No PUBREL follows a refusal.
        if !is_refusal {
            self.incoming_qos2_ids.insert(packet_id);
        }
    }

    /// Handles PUBACK or PUBREC. Answers are in order, so an earlier publish that is still
    /// unanswered will never be answered.
    fn on_publish_answered(&mut self, packet_id: u16, qos: u8) {
        if let Some(index) = self
            .unanswered
            .iter()
            .position(|answer| answer.packet_id == packet_id && answer.qos == qos)
        {
            self.unanswered.drain(..=index);
        } else if let Some(index) = self
            .publishes
            .iter()
            .position(|publish| publish.packet_id == packet_id && publish.qos == qos)
        {
            // The answer arrived before the progress report. It shows that this publish and all
            // earlier ones were executed.
            self.unanswered.clear();
            for _ in 0..=index {
                self.pop_executed_publish();
            }
        }
    }

    /// Frees the oldest publish, which was executed. Returns its packet identifier and QoS.
    #[inline]
    fn pop_executed_publish(&mut self) -> Option<(u16, u8)> {
        let publish = self.publishes.pop_front()?;
        self.publish_bytes.drain(..publish.length);
        self.publishes_executed += 1;
        if let Some(mapping) = publish.new_alias {
            let (alias, topic) = *mapping;
            self.aliases.insert(alias, topic);
        }
        Some((publish.packet_id, publish.qos))
    }

    /// Frees the publishes that the leader has executed, and records the answers that are due.
    pub(super) fn on_progress(
        &mut self,
        progress: &ChannelProgress,
        version: Version,
        config: &MqttConfig,
    ) -> Result<(), UnknownPublish> {
        self.requests_executed = self.requests_executed.max(progress.requests);
        while self.publishes_executed < progress.publishes {
            let Some((packet_id, qos)) = self.pop_executed_publish() else {
                return Err(UnknownPublish);
            };
            if qos == 0 {
                continue;
            }
            let reason = publish_reason(progress, self.publishes_executed);
            let closes_connection = reason == Some(ReasonCode::QuotaExceeded)
                && config.refused_before_5 == Denied::Close;
            // Before MQTT 5.0, a refused publish gets no answer. A refusal that must close the
            // connection is still kept, so that `resume` fails on it.
            let gets_answer = version.is_5() || !reason.is_some_and(ReasonCode::is_error);
            if gets_answer || closes_connection {
                self.unanswered.push_back(Answer {
                    packet_id,
                    qos,
                    reason,
                });
            }
        }
        Ok(())
    }

    /// Prepares to continue on a new leader: answers the executed publishes, resends the other
    /// packets, and fills in `state`. The error says why the connection must be closed instead.
    pub(super) fn resume(
        &mut self,
        version: Version,
        config: &MqttConfig,
        state: &mut SuspendedState,
        out: &mut RelayOutput,
    ) -> Result<(), &'static str> {
        while let Some(answer) = self.unanswered.pop_front() {
            let reason = answer.encode(version, config, &mut out.to_client)?;
            if answer.qos == 2 && !reason.is_error() {
                self.incoming_qos2_ids.insert(answer.packet_id);
            }
        }
        self.resend(&mut out.to_leader);

        state.aliases = self.aliases.clone().into_iter().collect();
        state.open_publishes = self.incoming_qos2_ids.len() as u64;
        let in_flight = &mut state.in_flight;
        in_flight.incoming_qos2_ids = self.incoming_qos2_ids.iter().copied().collect();
        in_flight.publishes = self.publishes_executed;
        in_flight.resent_publishes = self.publishes.len() as u64;
        in_flight.requests = self.requests_answered;
        in_flight.repeated_requests = self.requests_executed.saturating_sub(in_flight.requests);
        Ok(())
    }

    /// Appends the kept publishes and requests, in the order in which the client sent them.
    fn resend(&mut self, to_leader: &mut Vec<u8>) {
        let mut bytes: &[u8] = self.publish_bytes.make_contiguous();
        let mut requests = self.requests.iter().peekable();
        for (preceding_publishes, publish) in (self.publishes_executed..).zip(&self.publishes) {
            while let Some(request) =
                requests.next_if(|request| request.preceding_publishes <= preceding_publishes)
            {
                to_leader.extend_from_slice(&request.bytes);
            }
            let (packet, rest) = bytes.split_at_checked(publish.length).unwrap_or_default();
            to_leader.extend_from_slice(packet);
            bytes = rest;
        }
        for request in requests {
            to_leader.extend_from_slice(&request.bytes);
        }
    }

    /// Frees the buffers, which must hold no publish or request.
    pub(super) fn free_buffers(&mut self) {
        self.publishes = VecDeque::new();
        self.publish_bytes = VecDeque::new();
        self.requests = VecDeque::new();
        self.unanswered.shrink_to_fit();
    }
}

impl Answer {
    /// Appends the packet, and returns its reason code.
    fn encode(
        &self,
        version: Version,
        config: &MqttConfig,
        out: &mut Vec<u8>,
    ) -> Result<ReasonCode, &'static str> {
        let unknown_result = "the result of a publish is no longer known";
        let packet_id = PacketId::new(self.packet_id).ok_or(unknown_result)?;
        let mut reason = self.reason.ok_or(unknown_result)?;
        if reason.is_error() && !version.is_5() {
            return Err("a publish was refused: a queue, a collection or the disk is full");
        }
        let kind = match self.qos {
            1 => PacketType::PubAck,
            _ => PacketType::PubRec,
        };
        // "No matching subscribers" in PUBREC is an optional code, which the settings can disable.
        let is_successful_pubrec = kind == PacketType::PubRec && !reason.is_error();
        if is_successful_pubrec && !config.optional_codes {
            reason = ReasonCode::Success;
        }
        let ack = Ack {
            packet_id,
            reason,
            properties: Properties::EMPTY,
        };
        ack.encode(kind, version, out).map_err(|_| unknown_result)?;
        Ok(reason)
    }
}

/// Returns the reason code of the publish with that number. The progress report lists only outcomes
/// other than success. Returns `None` if the leader has already dropped the outcome from its
/// report.
fn publish_reason(progress: &ChannelProgress, number: u64) -> Option<ReasonCode> {
    let index = progress
        .outcomes
        .partition_point(|outcome| outcome.last < number);
    match progress.outcomes.get(index) {
        Some(outcome) if outcome.first <= number => ReasonCode::new(outcome.code),
        _ if number > progress.outcomes_dropped_through => Some(ReasonCode::Success),
        _ => None,
    }
}
