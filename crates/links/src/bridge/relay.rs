//! Relays between a bridge's local MQTT session and its connection to the other broker.
//!
//! The relay stores nothing on disk. Packet identifiers and acknowledgements pass through in both
//! directions, so each side keeps a message until the other has taken it, also with QoS 2.
//!
//! *Incoming* messages come from the other broker, and *outgoing* messages go to it. The bridge's
//! *state* is a retained message that says whether it is connected. A *release* is the PUBREL of
//! QoS 2.

mod incoming;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use menzil_client::raw::Transport;
use menzil_core::{EndReason, SessionOutput, SessionRequest, Verdict};
use menzil_mqtt::codec::{
    Ack, Disconnect, Packet, Properties, Publish, Qos, ReasonCode, TopicName,
};
use menzil_node::client::Session;
use menzil_node::driver::Node;
use tokio::time::{Instant, timeout};

use super::handshake::Limits;
use super::local::LocalSession;
use super::outgoing::{AckKind, OutgoingPublishes};
use super::overflow::{Admission, Overflow};
use super::packets::{decode, describe_reason, remote_state_topic, to_packet_id, topic_name};
use super::subscriptions::Subscriptions;
use super::waiting::RateLimitedQueue;
use super::{Bridge, Direction, FAILURE_CODE_MIN, STATE_CONNECTED, STATE_DISCONNECTED};
use crate::end::LinkError;
use crate::memory::{MemoryShare, Pool};
use crate::pace::Throttle;
use crate::pump::DisconnectReason;
use crate::status::{BridgeObstacle, Link, RateSample, State};
use crate::task::sleep_until_or_forever;

/// How long a stopping bridge may take to finish the messages in flight and disconnect.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the bridge's rate is measured. A connection that ends sooner counts as short-lived.
pub(super) const SAMPLE_PERIOD: Duration = Duration::from_secs(1);

const STALL_REASON: &str = "the other broker is connected, but acknowledges no messages";
const BACKLOG_REASON: &str =
    "the other broker is behind, and the bridge's session is more than half full";

/// A future that completes when the bridge must disconnect.
pub(super) type StopFuture<'a> = dyn Future<Output = DisconnectReason> + Send + Unpin + 'a;

pub(super) struct Relay<'a, 'b> {
    bridge: &'a Bridge,
    link: &'a Link,
    node: &'a Node,
    local: &'a mut LocalSession<'b>,
    limits: &'a Limits,
    transport: Transport,
    /// The memory of the buffers of `transport`.
    transport_memory: MemoryShare,
    session: Session,
    subscriptions: Subscriptions<'a>,
    outgoing: OutgoingPublishes<'a>,
    /// The number of incoming messages of QoS 1 and 2 that the local session has not answered.
    unanswered_incoming: u64,
    /// Incoming messages of QoS 2 that were published and have no PUBCOMP yet.
    awaiting_pubcomp: BTreeSet<u16>,
    /// The number of releases that `start` has generated and the local session has yet to answer.
    /// Those answers must not be sent to the other broker.
    synthetic_releases: usize,
    is_stopping: bool,
    /// Why a message was refused. The bridge then stops cleanly: otherwise the messages that were
    /// accepted would lose their acknowledgements, and be sent again with every connection.
    refusal: Option<String>,
    /// Whether the initial subscriptions are answered and the bridge has announced that it is
    /// connected.
    is_running: bool,
    /// When to send the retained messages, or `None` once they are sent.
    send_retained_at: Option<Instant>,
    /// The messages that wait in each direction. They are buffered here, so that a blocked
    /// direction does not hold up the acknowledgements of the other.
    waiting_out: RateLimitedQueue<'a, SessionOutput>,
    waiting_in: RateLimitedQueue<'a, Bytes>,
    overflow: Overflow,
    /// Whether a dropped incoming message has been logged on this connection.
    has_logged_drop: bool,
    /// Limits the incoming messages that are published into a blocked backlog.
    blocked_throttle: Throttle,
    passes_slow_bridges: bool,
}

/// How a relay has ended.
pub(super) struct RelayOutcome {
    pub(super) reason: DisconnectReason,
    /// Whether it ended because one of the brokers refused a message.
    pub(super) is_refused: bool,
}

impl<'a, 'b> Relay<'a, 'b> {
    pub(super) fn new(
        local: &'a mut LocalSession<'b>,
        link: &'a Link,
        transport: Transport,
        limits: &'a Limits,
    ) -> Self {
        let bridge = local.bridge;
        let session = local.open(limits.in_flight_max);
        local.backpressure.record_connection();
        local.needs_retained_sync |= !limits.is_session_present;
        let delay = if local.delays_retained {
            SAMPLE_PERIOD
        } else {
            Duration::ZERO
        };
        let node = local.node;
        Self {
            bridge,
            link,
            node,
            subscriptions: Subscriptions::new(bridge, link, limits, local.is_new),
            local,
            limits,
            transport,
            transport_memory: MemoryShare::new(Pool::Bridge),
            session,
            outgoing: OutgoingPublishes::new(bridge, link, limits),
            unanswered_incoming: 0,
            awaiting_pubcomp: BTreeSet::new(),
            synthetic_releases: 0,
            is_stopping: false,
            refusal: None,
            is_running: false,
            send_retained_at: Some(Instant::now() + delay),
            waiting_out: RateLimitedQueue::new(node, bridge.rate_limit),
            waiting_in: RateLimitedQueue::new(node, bridge.rate_limit),
            overflow: Overflow::new(limits.keeps_session),
            has_logged_drop: false,
            blocked_throttle: Throttle::for_blocked_bytes(),
            passes_slow_bridges: false,
        }
    }

    /// Relays until `stop` completes or the connection fails.
    pub(super) async fn run(mut self, stop: &mut StopFuture<'_>) -> RelayOutcome {
        let started = Instant::now();
        let relayed = match self.start() {
            Ok(()) => tokio::select! {
                reason = stop => Ok(reason),
                result = self.relay() => result.map(|()| self.take_disconnect_reason()),
            },
            Err(error) => Err(error),
        };

        // A refusal is the only failure that arrives as `Ok`, because the connection still works.
        let is_refused = matches!(relayed, Ok(DisconnectReason::Failed(_)));
        let has_undelivered = is_refused || self.outgoing.in_flight() > 0;
        self.local.delays_retained = has_undelivered && started.elapsed() < SAMPLE_PERIOD;
        if relayed.is_ok() {
            self.is_stopping = true;
            self.waiting_out.remove_rate_limit();
            self.waiting_in.remove_rate_limit();
            let _ = timeout(DRAIN_TIMEOUT, self.disconnect()).await;
        }

        self.local.report_discarded_backlog(self.link);
        self.local.publish_state(&self.session, STATE_DISCONNECTED);
        let mut status = self.link.status.lock();
        status.pending = 0;
        status.rate = 0;
        let reason = relayed.unwrap_or_else(DisconnectReason::Failed);
        RelayOutcome { reason, is_refused }
    }

    fn take_disconnect_reason(&mut self) -> DisconnectReason {
        match self.refusal.take() {
            Some(refusal) => DisconnectReason::Failed(refusal.into()),
            None => DisconnectReason::Restarted,
        }
    }

    fn start(&mut self) -> Result<(), LinkError> {
        // A broker that has lost the session reuses the identifiers of unfinished messages of QoS
        // 2, and the local session would take the new messages for repetitions. All identifiers are
        // therefore released first.
        let mut routes = self.bridge.routes(Direction::In);
        if !self.limits.may_be_resumed && routes.any(|route| route.qos == Qos::ExactlyOnce) {
            self.synthetic_releases = u16::MAX.into();
            self.session
                .send((1..=u16::MAX).map(|packet_id| SessionRequest::Release { packet_id }));
        }
        self.subscriptions.unsubscribe(self.transport.output())?;
        self.subscribe().map(drop)
    }

    /// Makes the subscriptions that are due on both brokers, and returns when more are due.
    fn subscribe(&mut self) -> Result<Option<Instant>, LinkError> {
        if self.is_stopping {
            return Ok(None);
        }
        if self.send_retained_at.is_some_and(|at| at <= Instant::now()) {
            self.send_retained_at = None;
            self.local.send_retained(&self.session);
        }
        let is_in_use = |packet_id| self.outgoing.uses_packet_id(packet_id);
        let retry_at = self
            .subscriptions
            .subscribe(is_in_use, self.transport.output())?;
        if !self.is_running && self.subscriptions.are_all_acknowledged() {
            self.local.publish_state(&self.session, STATE_CONNECTED);
            self.send_state(STATE_CONNECTED)?;
            self.link.set_state(State::Running);
            self.is_running = true;
            self.local.is_new = false;
        }
        Ok([self.send_retained_at, retry_at]
            .into_iter()
            .flatten()
            .min())
    }

    /// Publishes the state on the other broker. As in mosquitto, an `out` line that matches the
    /// state's local topic forwards it too.
    fn send_state(&mut self, payload: &[u8]) -> Result<(), LinkError> {
        let bridge = self.bridge;
        let remote_topic = remote_state_topic(bridge)?;
        let local_topic = bridge
            .state_topic
            .as_ref()
            .map(|topic| topic.name.as_bytes());
        let forwarded = local_topic
            .and_then(|topic| bridge.map_topic(Direction::Out, topic))
            .filter(|topic| remote_topic.is_none() || Some(topic.as_slice()) != local_topic);
        let forwarded_topic = forwarded.as_ref().and_then(|topic| topic_name(topic).ok());
        for topic in remote_topic.into_iter().chain(forwarded_topic) {
            self.send_state_to(topic, payload)?;
        }
        Ok(())
    }

    fn send_state_to(&mut self, topic: TopicName<'_>, payload: &[u8]) -> Result<(), LinkError> {
        self.send(&Packet::Publish(Publish {
            dup: false,
            qos: Qos::AtMostOnce,
            retain: self.limits.is_retain_available,
            topic,
            packet_id: None,
            properties: Properties::EMPTY,
            payload,
        }))
    }

    fn send(&mut self, packet: &Packet<'_>) -> Result<(), LinkError> {
        let out = self.transport.output();
        let bytes = packet.encode(self.limits.version, out)?;
        // This removes the packet again if it exceeds the broker's size limit.
        self.limits.keep_packet_if_fits(out, bytes);
        Ok(())
    }

    /// Moves packets in both directions. Returns `Ok` after a refusal, when skipped messages are
    /// needed, or when the bridge is stopping and nothing is in flight. It is cancel safe.
    async fn relay(&mut self) -> Result<(), LinkError> {
        let mut sample = RateSample {
            at: Instant::now(),
            forwarded: self.link.status.lock().forwarded,
        };
        loop {
            // Wait if too many published bytes have yet to be committed.
            self.session.wait_until_publish_allowed().await;
            self.handle_input()?;
            while self.may_take_output()
                && let Some(output) = self.session.try_next_output()
            {
                self.on_output(output)?;
            }
            if self.refusal.is_some() && !self.is_stopping {
                return Ok(());
            }

            let subscribe_at = self.subscribe()?;
            let delay = self.publish_waiting()?;
            self.overflow.set_blocked(delay.blocked_reason.is_some());
            if self.overflow.has_reached_gap() && !self.is_stopping {
                return Ok(());
            }
            let forward_at = self.forward_waiting()?;
            if self.is_stopping && self.is_drained() {
                return Ok(());
            }

            // The input may hold packets for which there was no room.
            let input = std::mem::take(self.transport.input());
            let next = decode(&input, self.limits.version, self.node)?
                .map(|(packet, _)| self.admit(&packet));
            *self.transport.input() = input;
            let may_read = match next {
                None => self.waiting_in.has_capacity() || self.must_read(),
                Some(Admission::Wait) => false,
                Some(_) => continue,
            };

            let is_sending = self.outgoing.awaits_answers()
                || self.waiting_out.len() > 0
                || !self.transport.output().is_empty();
            let check_at = self.local.backpressure.update(is_sending);
            let report_at = self.update_status(&mut sample, delay.blocked_reason.as_deref());
            let times = [
                check_at,
                report_at,
                subscribe_at,
                delay.resume_at,
                forward_at,
            ];
            let wake_at = times.into_iter().flatten().min();
            self.wait_for_progress(may_read, wake_at).await?;
        }
    }

    /// Whether there is buffer space for more output of the local session.
    fn may_take_output(&self) -> bool {
        self.waiting_out.has_capacity() && !self.transport.is_full()
    }

    fn is_drained(&self) -> bool {
        let in_flight = self.outgoing.in_flight() + self.unanswered_incoming;
        in_flight == 0 && self.waiting_out.len() == 0
    }

    /// Waits for the socket, for output of the local session, or until `wake_at`.
    async fn wait_for_progress(
        &mut self,
        may_read: bool,
        wake_at: Option<Instant>,
    ) -> Result<(), LinkError> {
        let may_take_output = self.may_take_output();
        let transport = &mut self.transport;
        let buffered_bytes = transport.input().len() + transport.output().len();
        self.transport_memory.set_bytes(buffered_bytes as u64);
        let transfer = async {
            if may_read {
                transport.transfer().await
            } else {
                // Keep the connection alive without reading. This returns only if it fails.
                Err(transport.hold().await)
            }
        };
        tokio::select! {
            result = transfer => result.map_err(|error| self.outgoing.add_error_context(error.text))?,
            output = self.session.next_output(), if may_take_output => self.on_output(output?)?,
            () = sleep_until_or_forever(wake_at) => {}
        }
        Ok(())
    }

    /// Updates the status, and returns when to do so again.
    fn update_status(
        &self,
        sample: &mut RateSample,
        blocked_reason: Option<&str>,
    ) -> Option<Instant> {
        let now = Instant::now();
        let mut status = self.link.status.lock();
        let waiting = self.waiting_out.len() + self.waiting_in.len();
        status.pending = self.outgoing.in_flight() + self.unanswered_incoming + waiting as u64;
        let obstacle = if let Some(reason) = blocked_reason {
            Some((BridgeObstacle::LocalBlock, reason))
        } else if self.outgoing.is_stalled() {
            Some((BridgeObstacle::OtherBroker, STALL_REASON))
        } else if self.local.backpressure.has_backlog() {
            Some((BridgeObstacle::OtherBroker, BACKLOG_REASON))
        } else {
            let failure = self.subscriptions.failure_reason();
            failure.map(|reason| (BridgeObstacle::Subscription, reason))
        };
        status.bridge_obstacle = obstacle.map(|(kind, _)| kind);
        status.blocked_reason = obstacle.map(|(_, reason)| reason.to_owned());
        if now >= sample.at + SAMPLE_PERIOD {
            status.set_rate(sample.forwarded, now - sample.at);
            sample.at = now;
            sample.forwarded = status.forwarded;
        }
        let is_busy = status.rate > 0 || status.forwarded > sample.forwarded;
        is_busy.then(|| sample.at + SAMPLE_PERIOD)
    }

    /// Finishes the messages in flight, and sends DISCONNECT. It ends with an error when the socket
    /// closes.
    async fn disconnect(&mut self) -> Result<(), LinkError> {
        self.relay().await?;
        self.send_state(STATE_DISCONNECTED)?;
        self.send(&Packet::Disconnect(Disconnect {
            reason: ReasonCode::Success,
            properties: Properties::EMPTY,
        }))?;
        // The broker closes the connection when it has read everything.
        loop {
            self.transport.input().clear();
            self.transport.transfer().await?;
        }
    }

    /// Sends the outgoing messages that wait. Returns when to continue if the rate limit is
    /// reached.
    fn forward_waiting(&mut self) -> Result<Option<Instant>, LinkError> {
        // Messages wait until all subscriptions are answered, because a message could have the same
        // packet identifier as a SUBSCRIBE.
        while self.subscriptions.are_all_acknowledged()
            && !self.transport.is_full()
            && self.waiting_out.len() > 0
        {
            if let Some(at) = self.waiting_out.throttled_until() {
                return Ok(Some(at));
            }
            match self
                .waiting_out
                .pop(|output| matches!(output, SessionOutput::Copy(_)))
            {
                // A stopping bridge sends only messages of QoS 0. Those of a higher QoS stay in the
                // session.
                Some(SessionOutput::Copy(delivery)) if !self.is_stopping || delivery.qos == 0 => {
                    self.outgoing
                        .publish(&self.session, &delivery, self.transport.output());
                }
                Some(SessionOutput::Release { packet_id, .. }) => {
                    self.outgoing
                        .send_pubrel(&self.session, packet_id, self.transport.output())?;
                }
                _ => {}
            }
        }
        Ok(None)
    }

    fn on_packet(&mut self, packet: &Packet<'_>) -> Result<(), LinkError> {
        let request = match packet {
            Packet::PubAck(ack) | Packet::PubRec(ack) => {
                let kind = if matches!(packet, Packet::PubRec(_)) {
                    AckKind::PubRec
                } else {
                    AckKind::PubAck
                };
                if let Err(refusal) = self.outgoing.on_ack(&self.session, ack, kind) {
                    self.refusal.get_or_insert(refusal);
                }
                return Ok(());
            }
            Packet::PubRel(ack) => SessionRequest::Release {
                packet_id: ack.packet_id.number(),
            },
            Packet::PubComp(ack) => {
                self.outgoing
                    .on_pubcomp(&self.session, ack.packet_id.number());
                return Ok(());
            }
            Packet::SubAck(answer) | Packet::UnsubAck(answer) => {
                return self.subscriptions.on_ack(answer);
            }
            Packet::Disconnect(disconnect) => {
                let reason = disconnect.reason.name();
                let details = describe_reason(&disconnect.properties);
                let error = format!("the broker disconnected: {reason}{details}");
                return Err(self.outgoing.add_error_context(error));
            }
            _ => return Ok(()),
        };
        self.session.send([request]);
        Ok(())
    }

    /// Handles a message or an acknowledgement from the local session.
    fn on_output(&mut self, output: SessionOutput) -> Result<(), LinkError> {
        let ack = |packet_id| to_packet_id(packet_id).map(Ack::success);
        match output {
            // A `Copy` is an outgoing message that the local session delivers.
            SessionOutput::Copy(ref delivery) => {
                // A retained message that is sent with QoS 0 may be lost, so the next connection
                // must send the retained messages again.
                let is_unconfirmed = delivery.qos.min(self.limits.qos_max.number()) == 0;
                self.local.needs_retained_sync |= delivery.retain && is_unconfirmed;
                let bytes = delivery.message.total_bytes();
                self.waiting_out.push(output, bytes);
                Ok(())
            }
            SessionOutput::Published {
                verdict: Verdict::Full,
                ..
            } => {
                self.unanswered_incoming = self.unanswered_incoming.saturating_sub(1);
                self.refusal =
                    Some("a local queue or session is full, and refuses a message".into());
                Ok(())
            }
            SessionOutput::Published { packet_id, qos, .. } => {
                self.unanswered_incoming = self.unanswered_incoming.saturating_sub(1);
                self.link.status.lock().forwarded += 1;
                let answer = if qos == 1 {
                    Packet::PubAck(ack(packet_id)?)
                } else {
                    Packet::PubRec(ack(packet_id)?)
                };
                self.send(&answer)
            }
            SessionOutput::Release { .. } => {
                // A release keeps its order among the messages, and counts as 0 bytes.
                self.waiting_out.push(output, 0);
                Ok(())
            }
            SessionOutput::Completed { .. } if self.synthetic_releases > 0 => {
                self.synthetic_releases -= 1;
                Ok(())
            }
            SessionOutput::Completed { packet_id, .. } => {
                self.awaiting_pubcomp.remove(&packet_id);
                self.send(&Packet::PubComp(ack(packet_id)?))
            }
            SessionOutput::Subscribed { codes, .. }
                if codes.iter().any(|code| *code >= FAILURE_CODE_MIN) =>
            {
                Err(
                    "this broker refuses a subscription of the bridge: check the MQTT limits"
                        .into(),
                )
            }
            SessionOutput::Ended(reason) => Err(describe_end(reason).into()),
            _ => Ok(()),
        }
    }
}

fn describe_end(reason: EndReason) -> &'static str {
    match reason {
        EndReason::WrongAck => {
            "the broker sent an acknowledgement that does not fit the QoS of the message"
        }
        EndReason::TakenOver => {
            "another bridge uses the same local session: give each its own local_clientid"
        }
        EndReason::NoRoom => "the disk has no room for the local session",
        EndReason::LimitReached | EndReason::TooManyAtOnce => {
            "the local session has reached a limit"
        }
        EndReason::Administrative | EndReason::UserDeleted => {
            "an administrator has ended the local session"
        }
    }
}
