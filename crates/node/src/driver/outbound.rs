//! The sending half of a protocol session. It is an enum so that deliveries need no dynamic call.
//!
//! Effects and the session's replies go in and bytes come out, but never before the journal has
//! committed what they depend on.

use menzil_core::{ChannelKey, DeliveryRef, Effect, SendBuffer, SessionRequest, TopicDelivery};
use menzil_model::ChannelId;
use menzil_mqtt::CompactOutbound;

use crate::resources::alarms::Alarms;

/// The output encoder of a connection. Its variants are small, so that no connection pays for the
/// size of another protocol's state.
pub enum Outbound {
    /// AMQP 0-9-1.
    Amqp(Box<menzil_amqp::Outbound>),
    /// AMQP 1.0, whose one state machine also receives.
    Amqp1(Box<menzil_amqp1::Endpoint>),
    /// MQTT.
    Mqtt(CompactOutbound),
    /// Redis publish/subscribe.
    Resp(Box<menzil_resp::Outbound>),
    /// STOMP, over TCP or WebSocket.
    Stomp(Box<menzil_stomp::Outbound>),
    /// The RabbitMQ stream protocol.
    Stream(Box<menzil_stream::Outbound>),
}

/// Evaluates `$body` for whichever variant it is. The variants share method names, not a trait.
macro_rules! with_variant {
    ($self:ident, $outbound:ident => $body:expr) => {
        match $self {
            Self::Amqp($outbound) => $body,
            Self::Amqp1($outbound) => $body,
            Self::Mqtt($outbound) => $body,
            Self::Resp($outbound) => $body,
            Self::Stomp($outbound) => $body,
            Self::Stream($outbound) => $body,
        }
    };
}

/// Returns the inner value if `$self` is the variant `$name`.
macro_rules! variant {
    ($self:ident, $name:ident) => {
        if let Self::$name(outbound) = $self {
            Some(outbound)
        } else {
            None
        }
    };
}

impl Outbound {
    pub fn amqp(&mut self) -> Option<&mut menzil_amqp::Outbound> {
        variant!(self, Amqp)
    }

    #[inline]
    pub fn amqp1(&mut self) -> Option<&mut menzil_amqp1::Endpoint> {
        variant!(self, Amqp1)
    }

    /// Returns the MQTT encoder, and allocates its state again if that was freed while it was idle.
    pub fn mqtt(&mut self) -> Option<&mut menzil_mqtt::Outbound> {
        variant!(self, Mqtt).map(CompactOutbound::expand)
    }

    /// Like [`Outbound::mqtt`], but `None` for an idle connection, which has nothing to report.
    pub fn mqtt_if_expanded(&mut self) -> Option<&mut menzil_mqtt::Outbound> {
        variant!(self, Mqtt)?.as_expanded_mut()
    }

    /// Frees the output state of an MQTT connection that seldom writes. Returns true if the
    /// connection is now without that state, and false for other protocols.
    pub(crate) fn compact_if_low_traffic(&mut self) -> bool {
        variant!(self, Mqtt).is_some_and(CompactOutbound::compact_if_low_traffic)
    }

    pub fn resp(&mut self) -> Option<&mut menzil_resp::Outbound> {
        variant!(self, Resp)
    }

    #[inline]
    pub fn stomp(&mut self) -> Option<&mut menzil_stomp::Outbound> {
        variant!(self, Stomp)
    }

    pub fn stream(&mut self) -> Option<&mut menzil_stream::Outbound> {
        variant!(self, Stream)
    }

    pub(crate) fn handle(&mut self, effect: Effect) {
        with_variant!(self, outbound => outbound.handle(effect));
    }

    #[expect(
        clippy::inline_always,
        reason = "a call costs 26 instructions for each delivery"
    )]
    /// Encodes a delivery from a queue. The remaining protocols do not get this effect.
    #[inline(always)]
    pub(crate) fn deliver(&mut self, delivery: &DeliveryRef<'_>, alarms: &Alarms) {
        if let Self::Amqp(outbound) = self {
            outbound.deliver(delivery);
        } else if let Self::Amqp1(endpoint) = self {
            endpoint.set_memory_short(alarms.is_memory_near_limit());
            endpoint.deliver(delivery);
        } else if let Self::Stomp(outbound) = self {
            outbound.deliver(delivery);
        }
    }

    /// Encodes a subscriber's copy of a published message, for MQTT or Redis.
    #[inline]
    pub(crate) fn deliver_copy(&mut self, copy: &TopicDelivery<'_>) {
        if let Self::Mqtt(outbound) = self {
            outbound.expand().deliver_copy(copy);
        } else if let Self::Resp(outbound) = self {
            outbound.deliver_copy(copy);
        }
    }

    /// Queues a publisher confirm, which is sent once the journal index `after` is committed.
    #[inline]
    pub(crate) fn confirm(&mut self, to: ChannelKey, after: u64, sequence: u64, accepted: bool) {
        if let Self::Amqp(outbound) = self {
            outbound.confirm(to.channel, after, sequence, accepted);
        } else if let Self::Amqp1(endpoint) = self {
            endpoint.confirm(to.channel, after, sequence, accepted);
        } else if let Self::Stomp(outbound) = self {
            outbound.confirm(after, sequence, accepted);
        }
    }

    /// Publishes on that channel whose confirms wait for a commit.
    pub(crate) fn unconfirmed_count(&mut self, channel: ChannelId) -> u64 {
        if let Self::Amqp1(endpoint) = self {
            return endpoint.unconfirmed(channel);
        }
        self.amqp().map_or(0, |amqp| amqp.unconfirmed(channel))
    }

    /// Releases the output that waited for a commit up to `index`.
    pub(crate) fn release_committed(&mut self, index: u64) {
        with_variant!(self, outbound => outbound.committed(index));
    }

    /// Drops a closing connection's output that waits for a commit.
    pub fn discard_waiting(&mut self) {
        with_variant!(self, outbound => outbound.discard_waiting());
    }

    /// Encodes the output that is ready to be sent.
    pub(crate) fn flush(&mut self) {
        with_variant!(self, outbound => outbound.flush());
    }

    /// The journal index that the oldest waiting output needs.
    pub(crate) fn awaited_index(&self) -> Option<u64> {
        with_variant!(self, outbound => outbound.waits_for())
    }

    /// Takes the byte count of the deliveries that were dropped instead of sent, so that it can be
    /// returned to the shard as delivery credit.
    pub(crate) fn take_credit(&mut self) -> u64 {
        with_variant!(self, outbound => outbound.take_credit())
    }

    /// Whether there are requests for the shard, such as to settle a message that cannot be sent.
    pub(crate) fn has_requests(&self) -> bool {
        match self {
            Self::Amqp(_) | Self::Amqp1(_) | Self::Resp(_) | Self::Stomp(_) | Self::Stream(_) => {
                false
            }
            Self::Mqtt(outbound) => outbound
                .as_expanded()
                .is_some_and(menzil_mqtt::Outbound::has_requests),
        }
    }

    /// Takes the pending requests for the shard.
    pub(crate) fn take_requests(&mut self) -> Vec<SessionRequest> {
        self.mqtt_if_expanded()
            .map_or_else(Vec::new, menzil_mqtt::Outbound::take_requests)
    }

    /// Moves encoded bytes to `sending`, if that is empty.
    pub(crate) fn move_output_to(&mut self, sending: &mut SendBuffer) {
        with_variant!(self, outbound => outbound.hand_over(sending));
    }

    /// Records a write to the socket.
    pub(crate) fn record_write(&mut self, now_ms: u64) {
        match self {
            Self::Amqp(outbound) => outbound.has_sent(now_ms),
            Self::Amqp1(endpoint) => endpoint.has_sent(now_ms),
            Self::Mqtt(outbound) => outbound.record_write(now_ms),
            Self::Stomp(outbound) => outbound.has_sent(now_ms),
            Self::Stream(outbound) => outbound.has_sent(now_ms),
            Self::Resp(_) => {}
        }
    }

    /// Encoded bytes that have not yet been moved to the socket's buffer.
    pub fn pending_bytes(&self) -> usize {
        with_variant!(self, outbound => outbound.pending_bytes())
    }

    /// Sends a heartbeat if one is due, and frees the buffers of an idle connection.
    pub(crate) fn on_idle(&mut self, now_ms: u64) {
        match self {
            Self::Amqp(outbound) => outbound.heartbeat(now_ms),
            Self::Amqp1(endpoint) => endpoint.rest(now_ms),
            Self::Mqtt(outbound) => outbound.compact_if_idle(now_ms),
            Self::Resp(outbound) => outbound.rest(),
            Self::Stomp(outbound) => outbound.on_idle(now_ms),
            Self::Stream(outbound) => outbound.rest(now_ms),
        }
    }

    /// Whether the connection's task must act, for example because something cannot be sent.
    pub(crate) fn should_wake_task(&self) -> bool {
        match self {
            Self::Amqp(outbound) => outbound.failure().is_some(),
            Self::Amqp1(endpoint) => endpoint.has_actions(),
            Self::Mqtt(outbound) => outbound
                .as_expanded()
                .is_some_and(|expanded| expanded.failure().is_some()),
            Self::Stomp(outbound) => outbound.has_refusal(),
            Self::Resp(_) | Self::Stream(_) => false,
        }
    }
}
