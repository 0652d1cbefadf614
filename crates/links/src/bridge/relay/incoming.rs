//! Buffers the other broker's messages, and publishes them through the local session.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use menzil_base::log;
use menzil_core::{BlockReason, Body, TopicPublish};
use menzil_mqtt::codec::{Packet, PacketId, PropertyId, Publish, Qos};
use menzil_node::resources::link_memory;
use tokio::time::Instant;

use super::Relay;
use crate::bridge::handshake::IN_FLIGHT_QOS_2_MAX;
use crate::bridge::overflow::Admission;
use crate::bridge::packets::{decode, topic_name};
use crate::bridge::{Direction, STATE_CONNECTED};
use crate::end::LinkError;

const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After a larger packet, the input buffer is replaced, which frees its memory.
const LARGE_PACKET_BYTES: usize = 128 << 10;

/// When to publish more incoming messages. The default means that no timer is needed.
#[derive(Default)]
pub(super) struct PublishDelay {
    pub(super) resume_at: Option<Instant>,
    /// The reason, if this node blocks publishers.
    pub(super) blocked_reason: Option<BlockReason>,
}

impl PublishDelay {
    fn blocked(reason: BlockReason) -> Self {
        Self {
            resume_at: Some(Instant::now() + BLOCKED_POLL_INTERVAL),
            blocked_reason: Some(reason),
        }
    }

    fn until(resume_at: Instant) -> Self {
        Self {
            resume_at: Some(resume_at),
            blocked_reason: None,
        }
    }
}

impl Relay<'_, '_> {
    /// Whether a block of the incoming messages hides the answers to outgoing ones, and they cannot wait.
    /// If those have a backlog, the block may come from another bridge that waits for this one.
    pub(super) fn must_read(&self) -> bool {
        let is_urgent = self.overflow.is_blocked() && self.local.backpressure.has_backlog();
        self.outgoing.awaits_answers() && (is_urgent || self.overflow.is_block_long())
    }

    /// Returns whether incoming messages pass the full session of another bridge. That begins when this
    /// bridge cannot reach its acknowledgements otherwise, because the other may be waiting for it.
    fn update_passing(&mut self) -> bool {
        let can_read = self.waiting_in.has_capacity()
            || self.waiting_in.has_reserve()
            || self.overflow.can_skip();
        let is_stuck = !can_read && self.outgoing.is_stalled();
        self.passes_slow_bridges =
            (self.passes_slow_bridges || is_stuck) && self.local.backpressure.has_backlog();
        self.passes_slow_bridges
    }

    pub(super) fn admit(&self, packet: &Packet<'_>) -> Admission {
        let Packet::Publish(publish) = packet else {
            return Admission::Keep;
        };
        let admission = self.overflow.admit(
            publish.packet_id.is_some(),
            self.waiting_in.has_capacity(),
            self.must_read(),
        );
        // The other broker limits its unanswered messages, so the rest of them may fit.
        if admission == Admission::Wait && self.must_read() && self.waiting_in.has_reserve() {
            return Admission::Keep;
        }
        admission
    }

    /// Handles the packets that have arrived. Each PUBLISH is queued, and other packets take effect
    /// at once.
    pub(super) fn handle_input(&mut self) -> Result<(), LinkError> {
        let mut input = std::mem::take(self.transport.input());
        while let Some((packet, bytes)) = decode(&input, self.limits.version, self.node)? {
            match self.admit(&packet) {
                Admission::Keep if matches!(packet, Packet::Publish(_)) => {
                    let packet = Bytes::copy_from_slice(input.get(..bytes).unwrap_or_default());
                    self.waiting_in.push(packet, bytes as u64);
                }
                Admission::Keep => self.on_packet(&packet)?,
                Admission::Drop => self.report_dropped_incoming(),
                Admission::Skip => self.overflow.record_skipped(self.waiting_in.len()),
                Admission::Wait => break,
            }
            input.advance(bytes);
            if bytes > LARGE_PACKET_BYTES {
                input = BytesMut::from(&*input);
            }
        }
        *self.transport.input() = input;
        Ok(())
    }

    fn report_dropped_incoming(&mut self) {
        self.link.status.lock().dropped += 1;
        if !std::mem::replace(&mut self.has_logged_drop, true) {
            let reason = "dropped incoming messages of QoS 0: they are blocked, and the outgoing \
                          messages need the acknowledgements behind them";
            let message = "a bridge has no room for a message";
            self.link.log(log::warn, message, Some(("why", &reason)));
            self.link.record_error(reason);
        }
    }

    /// Publishes the incoming messages that wait, until one of them must be delayed.
    pub(super) fn publish_waiting(&mut self) -> Result<PublishDelay, LinkError> {
        while self.waiting_in.len() > 0 && !self.awaits_release() {
            if let Some(reason) = self
                .session
                .blocked_reason(link_memory::ignored_alarm(self.node))
            {
                return Ok(PublishDelay::blocked(reason.into()));
            }
            if self.session.must_wait_to_publish() {
                // Continue at once, because `relay` waits for the commit at the start of its loop.
                return Ok(PublishDelay::until(Instant::now()));
            }
            if let Some(at) = self.waiting_in.throttled_until() {
                return Ok(PublishDelay::until(at));
            }
            let packet = self.waiting_in.oldest().cloned().unwrap_or_default();
            if let Some((Packet::Publish(publish), _)) =
                decode(&packet, self.limits.version, self.node)?
                && let Some(reason) = self.on_publish(&publish)?
            {
                return Ok(PublishDelay::blocked(reason));
            }
            // Every item here is a message, and so counts against the rate limit.
            self.waiting_in.pop(|_| true);
            self.overflow.record_published();
        }
        Ok(PublishDelay::default())
    }

    /// Whether incoming messages must wait for the PUBREL of earlier ones.
    ///
    /// A restarted mosquitto remembers only 20 messages as in flight, and publishes all further
    /// messages again, even after it has sent their PUBREL. The bridge therefore keeps at most 20
    /// exchanges unfinished. The bridge does not wait if its input buffer is full, because it could
    /// then not read as far as the PUBREL.
    fn awaits_release(&self) -> bool {
        self.awaiting_pubcomp.len() >= IN_FLIGHT_QOS_2_MAX.into()
            && self.waiting_in.has_capacity()
            && !self.is_stopping
    }

    /// Handles an incoming message, or returns why it must wait for a blocked backlog.
    fn on_publish(&mut self, publish: &Publish<'_>) -> Result<Option<BlockReason>, LinkError> {
        // The broker sends an unanswered message again on the next connection.
        if self.is_stopping && publish.packet_id.is_some() {
            return Ok(None);
        }
        if self.unanswered_incoming > u16::MAX.into() || publish.topic.is_aliased() {
            return Err("the broker ignores the limits of the connection".into());
        }

        // A message keeps its topic if no line maps it to a valid one.
        let topic = publish.topic.as_bytes();
        let mapped = self
            .bridge
            .map_topic(Direction::In, topic)
            .filter(|mapped| topic_name(mapped).is_ok());
        let topic = mapped.as_deref().unwrap_or(topic);
        // The other broker's retained state may come from the last connection's will. It is
        // corrected, because the bridge is connected now.
        let payload: &[u8] = if publish.retain && self.bridge.is_state_topic(topic) {
            STATE_CONNECTED
        } else {
            publish.payload
        };

        if let Err(reason) = self.publish_locally(publish, topic, payload) {
            return Ok(Some(reason));
        }

        match publish.packet_id {
            Some(packet_id) => {
                self.unanswered_incoming += 1;
                if publish.qos == Qos::ExactlyOnce {
                    self.awaiting_pubcomp.insert(packet_id.number());
                }
            }
            None => self.link.status.lock().forwarded += 1,
        }
        Ok(None)
    }

    /// Publishes an incoming message through the local session, with a large payload in chunks.
    fn publish_locally(
        &mut self,
        publish: &Publish<'_>,
        topic: &[u8],
        payload: &[u8],
    ) -> Result<(), BlockReason> {
        let mut properties = Vec::new();
        publish.properties.write_forwarded(&mut properties);
        let parts: Vec<_>;
        let mut message = TopicPublish {
            packet_id: publish.packet_id.map_or(0, PacketId::number),
            qos: publish.qos.number(),
            retain: publish.retain,
            topic,
            properties: &properties,
            expiry: publish.properties.number(PropertyId::MessageExpiryInterval),
            payload: Body::Whole(payload),
        };
        if let Some(block) = self.session.find_block(&message)
            && !(block.is_slow_bridge && self.update_passing())
        {
            // With a full buffer, the acknowledgements of outgoing messages cannot be read. They may
            // be needed to end the block, so the bridge is then only throttled.
            let must_read = !self.waiting_in.has_capacity()
                && self.outgoing.in_flight() > 0
                && block.has_exemptions();
            if !must_read || self.blocked_throttle.throttled_until().is_some() {
                return Err(block.reason);
            }
            self.blocked_throttle
                .record_sent(topic.len() + payload.len());
        }
        let chunks = payload.chunks(self.node.settings.chunk_bytes());
        if chunks.len() > 1 {
            parts = chunks.map(Bytes::copy_from_slice).collect();
            message.payload = Body::Parts(&parts);
        }
        self.session.publish(&message);
        Ok(())
    }
}
