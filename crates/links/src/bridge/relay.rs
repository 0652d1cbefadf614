//! Relays between a bridge's local MQTT session and its connection to the other broker.
//!
//! The relay stores nothing. Packet identifiers and acknowledgements pass through in both
//! directions, so each side keeps a message until the other has taken it, also with QoS 2.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use menzil_client::raw::Transport;
use menzil_core::{Body, OwnedCopy, SessionOutput, SessionRequest, TopicPublish, Verdict};
use menzil_model::ConnectionId;
use menzil_mqtt::codec::{
    self, Ack, Disconnect, Packet, PacketId, Place, Properties, Property, PropertyId, Publish, Qos,
    ReasonCode, RetainHandling, Subscription, SubscriptionOptions, TextPolicy, TopicFilter,
};
use menzil_node::client::Session;
use menzil_node::driver::Node;
use tokio::time::{Instant, timeout};

use super::connect::{IN_FLIGHT_QOS_2_MAX, decode, shared_state_topic, topic_name};
use super::waiting::Waiting;
use super::{Bridge, Direction};
use crate::end::Fault;
use crate::pump::Ending;
use crate::status::{Link, State};
use crate::task::until;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const BLOCKED_POLL: Duration = Duration::from_millis(20);
pub(super) const SAMPLE_PERIOD: Duration = Duration::from_secs(1);

pub(super) struct Relay<'a> {
    bridge: &'a Bridge,
    link: &'a Link,
    node: &'a Node,
    transport: Transport,
    session: Session,
    /// Messages of QoS 1 and 2 that the other broker, and the local session, have not answered.
    outgoing: u64,
    incoming: u64,
    /// Incoming messages of QoS 2 that were published and have no PUBCOMP yet.
    incomplete: BTreeSet<u16>,
    /// Answers to releases that the other broker did not send.
    own_releases: usize,
    is_stopping: bool,
    /// Why a message was refused. The bridge then stops cleanly: otherwise the messages that were
    /// accepted would lose their answers, and come again with every connection.
    refusal: Option<String>,
    /// Outgoing packets wait for the SUBACK, because they may use its packet identifier.
    is_subscribed: bool,
    /// Messages that wait, so that the acknowledgements of the other direction can pass them.
    waiting_out: Waiting<SessionOutput>,
    waiting_in: Waiting<Bytes>,
}

/// Publishes the bridge's state locally.
pub(super) fn announce(bridge: &Bridge, session: &Session, state: &[u8]) {
    if let Some((topic, _)) = &bridge.state_topic {
        let (topic, payload) = (topic.as_bytes(), Body::Whole(state));
        session.publish(&TopicPublish {
            packet_id: 0,
            qos: 0,
            retain: true,
            topic,
            properties: &[],
            expiry: None,
            payload,
        });
    }
}

impl<'a> Relay<'a> {
    pub(super) fn new(
        bridge: &'a Bridge,
        link: &'a Link,
        node: &'a Node,
        transport: Transport,
        session: Session,
    ) -> Self {
        Self {
            bridge,
            link,
            node,
            transport,
            session,
            outgoing: 0,
            incoming: 0,
            incomplete: BTreeSet::new(),
            own_releases: 0,
            is_stopping: false,
            refusal: None,
            is_subscribed: false,
            waiting_out: Waiting::new(bridge.rate_limit),
            waiting_in: Waiting::new(bridge.rate_limit),
        }
    }

    pub(super) async fn run(
        mut self,
        is_resumed: bool,
        stop: &mut (impl Future<Output = Ending> + Unpin),
    ) -> Ending {
        let relayed = match self.start(is_resumed) {
            Ok(()) => tokio::select! {
                ending = stop => Ok(ending),
                relayed = self.relay() => {
                    relayed.map(|()| Ending::Failed(self.refusal.take().unwrap_or_default()))
                }
            },
            Err(fault) => Err(fault),
        };
        if relayed.is_ok() {
            self.is_stopping = true;
            self.waiting_out.lift_limit();
            self.waiting_in.lift_limit();
            let _ = timeout(DRAIN_TIMEOUT, self.disconnect()).await;
        }
        announce(self.bridge, &self.session, b"0");
        let mut status = self.link.status.lock();
        (status.pending, status.rate) = (0, 0);
        relayed.unwrap_or_else(|fault| Ending::Failed(fault.text))
    }

    fn start(&mut self, is_resumed: bool) -> Result<(), Fault> {
        let (bridge, version) = (self.bridge, self.bridge.version);
        // A broker that has lost the session reuses the identifiers of unfinished messages of QoS 2,
        // and the local session would take the new messages for repetitions.
        if !is_resumed
            && bridge
                .routes(Direction::In)
                .any(|(_, qos)| qos == Qos::ExactlyOnce)
        {
            self.own_releases = u16::MAX.into();
            self.session
                .send((1..=u16::MAX).map(|packet_id| SessionRequest::Release { packet_id }));
        }
        let subscriptions = bridge.routes(Direction::In).filter_map(|(route, qos)| {
            let filter =
                TopicFilter::parse(route.filter.as_bytes(), TextPolicy::default(), u16::MAX)
                    .ok()?;
            let mut options = SubscriptionOptions::of(qos);
            if version.is_5() {
                (options.no_local, options.retain_as_published) = (filter.group().is_none(), true);
                options.retain_handling = RetainHandling::SendIfNew;
            }
            Some(Subscription { filter, options })
        });
        let subscriptions: Vec<_> = subscriptions.collect();
        if subscriptions.is_empty() {
            return self.on_subscribed();
        }
        codec::subscribe(
            id(1)?,
            &Properties::EMPTY,
            subscriptions,
            version,
            self.transport.output(),
        )?;
        Ok(())
    }

    fn on_subscribed(&mut self) -> Result<(), Fault> {
        announce(self.bridge, &self.session, b"1");
        self.send_state(b"1")?;
        self.link.enter(State::Running);
        self.is_subscribed = true;
        Ok(())
    }

    fn send_state(&mut self, payload: &[u8]) -> Result<(), Fault> {
        let Some(topic) = shared_state_topic(self.bridge)? else {
            return Ok(());
        };
        let (qos, properties) = (Qos::AtMostOnce, Properties::EMPTY);
        self.send(&Packet::Publish(Publish {
            dup: false,
            qos,
            retain: true,
            topic,
            packet_id: None,
            properties,
            payload,
        }))
    }

    fn send(&mut self, packet: &Packet<'_>) -> Result<(), Fault> {
        packet.encode(self.bridge.version, self.transport.output())?;
        Ok(())
    }

    /// Returns without a fault after a refusal, or when it is stopping and nothing is in flight. It
    /// is cancel safe.
    async fn relay(&mut self) -> Result<(), Fault> {
        let mut sample = (Instant::now(), self.link.status.lock().forwarded);
        loop {
            self.read()?;
            while self.waiting_out.has_room()
                && !self.transport.is_full()
                && let Some(output) = self.session.try_next()
            {
                self.on_output(output)?;
            }
            if self.refusal.is_some() && !self.is_stopping {
                return Ok(());
            }
            let (blocked, publish_at) = self.publish_waiting()?;
            let forward_at = self.forward_waiting()?;
            if self.is_stopping && self.outgoing + self.incoming == 0 && self.waiting_out.len() == 0
            {
                return Ok(());
            }
            let reads = self.waiting_in.has_room();
            // The input may hold packets for which there was no room.
            if reads && decode(self.transport.input(), self.bridge.version, self.node)?.is_some() {
                continue;
            }
            let times = [self.report(&mut sample, blocked), publish_at, forward_at];
            let wake_at = times.into_iter().flatten().min();
            let takes = self.waiting_out.has_room() && !self.transport.is_full();
            let transport = &mut self.transport;
            let transfer = async {
                if reads {
                    transport.transfer().await
                } else {
                    Err(transport.hold().await)
                }
            };
            tokio::select! {
                result = transfer => result?,
                output = self.session.next(), if takes => self.on_output(output?)?,
                () = until(wake_at) => {}
            }
        }
    }

    /// Updates the status, and returns when to do so again.
    fn report(
        &self,
        (since, before): &mut (Instant, u64),
        blocked: Option<&str>,
    ) -> Option<Instant> {
        let (now, mut status) = (Instant::now(), self.link.status.lock());
        let waiting = self.waiting_out.len() + self.waiting_in.len();
        status.pending = self.outgoing + self.incoming + waiting as u64;
        status.blocked = blocked.map(str::to_owned);
        if now >= *since + SAMPLE_PERIOD {
            let before = std::mem::replace(before, status.forwarded);
            status.set_rate(before, now - std::mem::replace(since, now));
        }
        let is_busy = status.rate > 0 || status.forwarded > *before;
        is_busy.then(|| *since + SAMPLE_PERIOD)
    }

    async fn disconnect(&mut self) -> Result<(), Fault> {
        self.relay().await?;
        self.send_state(b"0")?;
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

    fn read(&mut self) -> Result<(), Fault> {
        let mut input = std::mem::take(self.transport.input());
        while self.waiting_in.has_room()
            && let Some((packet, bytes)) = decode(&input, self.bridge.version, self.node)?
        {
            if let Packet::Publish(_) = packet {
                let packet = Bytes::copy_from_slice(input.get(..bytes).unwrap_or_default());
                self.waiting_in.push(packet, bytes as u64);
            } else {
                self.on_packet(&packet)?;
            }
            input.advance(bytes);
        }
        *self.transport.input() = input;
        Ok(())
    }

    /// Returns why this node takes no messages, if it does not, and when to go on.
    fn publish_waiting(&mut self) -> Result<(Option<&'static str>, Option<Instant>), Fault> {
        while self.waiting_in.len() > 0 && !self.awaits_release() {
            if let Some(why) = self.session.why_blocked() {
                return Ok((Some(why), Some(Instant::now() + BLOCKED_POLL)));
            }
            if let Some(at) = self.waiting_in.pause() {
                return Ok((None, Some(at)));
            }
            let packet = self.waiting_in.pop(|_| true).unwrap_or_default();
            if let Some((Packet::Publish(publish), _)) =
                decode(&packet, self.bridge.version, self.node)?
            {
                self.on_publish(&publish)?;
            }
        }
        Ok((None, None))
    }

    /// A restarted mosquitto knows only 20 messages as in flight, and publishes the others again,
    /// even those that it has released. Without room, the bridge cannot read up to the PUBREL.
    fn awaits_release(&self) -> bool {
        self.incomplete.len() >= IN_FLIGHT_QOS_2_MAX.into()
            && self.waiting_in.has_room()
            && !self.is_stopping
    }

    /// Returns when to go on, if the rate limit stops it.
    fn forward_waiting(&mut self) -> Result<Option<Instant>, Fault> {
        while self.is_subscribed && !self.transport.is_full() && self.waiting_out.len() > 0 {
            if let Some(at) = self.waiting_out.pause() {
                return Ok(Some(at));
            }
            match self
                .waiting_out
                .pop(|output| matches!(output, SessionOutput::Copy(_)))
            {
                Some(SessionOutput::Copy(copy)) => self.forward(&copy)?,
                Some(SessionOutput::Release { packet_id, .. }) => {
                    self.send(&Packet::PubRel(Ack::success(id(packet_id)?)))?;
                }
                _ => {}
            }
        }
        Ok(None)
    }

    fn on_packet(&mut self, packet: &Packet<'_>) -> Result<(), Fault> {
        let request = match packet {
            Packet::PubAck(ack) | Packet::PubRec(ack) if ack.reason.is_error() => {
                self.outgoing = self.outgoing.saturating_sub(1);
                self.refusal = Some(format!(
                    "the broker refuses a message: {}",
                    ack.reason.name()
                ));
                return Ok(());
            }
            Packet::PubAck(ack) => SessionRequest::Acknowledge {
                packet_id: ack.packet_id.number(),
            },
            Packet::PubRec(ack) => SessionRequest::Received {
                packet_id: ack.packet_id.number(),
                is_refused: false,
            },
            Packet::PubRel(ack) => SessionRequest::Release {
                packet_id: ack.packet_id.number(),
            },
            Packet::PubComp(ack) => SessionRequest::Complete {
                packet_id: ack.packet_id.number(),
            },
            Packet::SubAck(answer) => {
                let mut answers = self.bridge.routes(Direction::In).zip(answer.codes);
                return match answers.find(|(_, code)| **code >= 0x80) {
                    Some(((route, _), _)) => Err(format!(
                        "the broker refuses the subscription {:?}",
                        route.filter
                    )
                    .into()),
                    None => self.on_subscribed(),
                };
            }
            Packet::Disconnect(why) => {
                return Err(format!("the broker disconnected: {}", why.reason.name()).into());
            }
            _ => return Ok(()),
        };
        if let Packet::PubAck(_) | Packet::PubRec(_) = packet {
            self.outgoing = self.outgoing.saturating_sub(1);
            self.link.status.lock().forwarded += 1;
        }
        self.session.send([request]);
        Ok(())
    }

    fn on_publish(&mut self, publish: &Publish<'_>) -> Result<(), Fault> {
        // The broker sends an unanswered message again on the next connection.
        if self.is_stopping && publish.packet_id.is_some() {
            return Ok(());
        }
        if self.incoming > u16::MAX.into() || publish.topic.is_aliased() {
            return Err("the broker ignores the limits of the connection".into());
        }
        // As in mosquitto, a message of an older subscription keeps its topic.
        let topic = publish.topic.as_bytes();
        let topic = self
            .bridge
            .map(Direction::In, topic)
            .unwrap_or_else(|| topic.to_vec());
        let mut properties = Vec::new();
        publish.properties.write_forwarded(&mut properties);
        let chunks = publish.payload.chunks(self.node.settings.chunk_bytes());
        let parts: Vec<_> = if chunks.len() > 1 {
            chunks.map(Bytes::copy_from_slice).collect()
        } else {
            Vec::new()
        };
        self.session.publish(&TopicPublish {
            packet_id: publish.packet_id.map_or(0, PacketId::number),
            qos: publish.qos.number(),
            retain: publish.retain,
            topic: topic_name(&topic)?.as_bytes(),
            properties: &properties,
            expiry: publish.properties.number(PropertyId::MessageExpiryInterval),
            payload: if parts.is_empty() {
                Body::Whole(publish.payload)
            } else {
                Body::Parts(&parts)
            },
        });
        match publish.packet_id {
            Some(packet_id) => {
                self.incoming += 1;
                if publish.qos == Qos::ExactlyOnce {
                    self.incomplete.insert(packet_id.number());
                }
            }
            None => self.link.status.lock().forwarded += 1,
        }
        Ok(())
    }

    fn on_output(&mut self, output: SessionOutput) -> Result<(), Fault> {
        let ack = |packet_id| id(packet_id).map(Ack::success);
        match output {
            SessionOutput::Copy(ref copy) => {
                let bytes = copy.message.total_bytes();
                self.waiting_out.push(output, bytes);
                Ok(())
            }
            SessionOutput::Published {
                verdict: Verdict::Full,
                ..
            } => {
                self.incoming = self.incoming.saturating_sub(1);
                self.refusal =
                    Some("a local queue or session is full, and refuses a message".into());
                Ok(())
            }
            SessionOutput::Published { packet_id, qos, .. } => {
                self.incoming = self.incoming.saturating_sub(1);
                self.link.status.lock().forwarded += 1;
                self.send(&if qos == 1 {
                    Packet::PubAck(ack(packet_id)?)
                } else {
                    Packet::PubRec(ack(packet_id)?)
                })
            }
            SessionOutput::Release { .. } => {
                self.waiting_out.push(output, 0);
                Ok(())
            }
            SessionOutput::Completed { .. } if self.own_releases > 0 => {
                self.own_releases -= 1;
                Ok(())
            }
            SessionOutput::Completed { packet_id, .. } => {
                self.incomplete.remove(&packet_id);
                self.send(&Packet::PubComp(ack(packet_id)?))
            }
            SessionOutput::Subscribed { codes, .. } if codes.iter().any(|code| *code >= 0x80) => {
                Err(
                    "this broker refuses a subscription of the bridge: check the MQTT limits"
                        .into(),
                )
            }
            SessionOutput::Ended(reason) => {
                Err(format!("the local session was ended: {reason:?}").into())
            }
            _ => Ok(()),
        }
    }

    fn forward(&mut self, copy: &OwnedCopy) -> Result<(), Fault> {
        if self.is_stopping && copy.qos > 0 {
            return Ok(());
        }
        let (borrowed, packet_id) = (copy.borrowed(ConnectionId(0), 0), copy.packet_id);
        let notes = borrowed.notes();
        // A subscription of a line that was removed from the settings is still in the session.
        let Some(topic) = self.bridge.map(Direction::Out, notes.topic) else {
            match copy.qos {
                0 => {}
                1 => self
                    .session
                    .send([SessionRequest::Acknowledge { packet_id }]),
                _ => self.session.send([SessionRequest::Received {
                    packet_id,
                    is_refused: true,
                }]),
            }
            return Ok(());
        };
        let mut properties = notes.properties.to_vec();
        if let Some(seconds) = copy.expiry {
            Property::Long(PropertyId::MessageExpiryInterval, seconds).write(&mut properties);
        }
        let properties =
            Properties::parse(&properties, Place::PublishFromClient, TextPolicy::default());
        let payload = copy.message.body_parts().collect::<Vec<_>>().concat();
        self.send(&Packet::Publish(Publish {
            dup: copy.dup,
            qos: Qos::new(copy.qos).unwrap_or(Qos::AtLeastOnce),
            retain: copy.retain && self.bridge.keeps_retain,
            topic: topic_name(&topic)?,
            packet_id: PacketId::new(packet_id),
            properties: properties.unwrap_or(Properties::EMPTY),
            payload: &payload,
        }))?;
        if copy.qos == 0 {
            self.link.status.lock().forwarded += 1;
        } else {
            self.outgoing += 1;
        }
        Ok(())
    }
}

fn id(number: u16) -> Result<PacketId, Fault> {
    PacketId::new(number).ok_or_else(|| "a packet has no identifier".into())
}
