//! A consumer of a queue, with its prefetch limit.

use menzil_model::{DeliveryTag, Name, QueueId, Table};

use super::ack_timeout::AckTimeout;
use super::ids::MessageIdGenerator;
use crate::api::ChannelKey;
use crate::memory::SlotIndex;

/// The state of one consumer.
#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    pub(crate) channel: ChannelKey,
    pub(crate) channel_slot: SlotIndex,
    pub(crate) connection_slot: SlotIndex,
    pub(crate) tag: Name,
    pub(crate) queue: QueueId,
    /// Deliveries are acknowledged automatically when they are sent.
    pub(crate) no_ack: bool,
    /// The consumer has exclusive access to the queue.
    pub(crate) exclusive: bool,
    /// `x-priority`.
    pub(crate) priority: i64,
    /// The maximum number of unacknowledged deliveries; 0 means unlimited.
    pub(crate) prefetch: u64,
    /// The limit in effect. It is below the prefetch limit only while memory is short.
    pub(crate) unsettled_max: u64,
    /// The number of unacknowledged deliveries.
    pub(crate) unsettled: u64,
    /// The connection's round-robin counter when this consumer was last served; 0 if never.
    pub(crate) last_served: u64,
    /// The acknowledgement timeout, if there is one.
    pub(crate) ack_timeout: Option<Box<AckTimeout>>,
    /// `Some` for a shovel or federation consumer whose deliveries carry message identifiers.
    pub(crate) id_generator: Option<Box<MessageIdGenerator>>,
    /// The consumer's arguments, kept only for display.
    pub(crate) arguments: Table,
}

impl Consumer {
    /// Returns `unsettled_max` for a prefetch limit and the deliveries that the memory allows.
    pub(crate) fn unsettled_limit(prefetch: u64, allowance: u64) -> u64 {
        match prefetch {
            0 => allowance,
            limit => limit.min(allowance),
        }
    }

    /// Whether the consumer's own limit allows another delivery.
    pub(crate) fn has_prefetch_capacity(&self) -> bool {
        self.unsettled < self.unsettled_max
    }

    /// How many more deliveries the consumer's own limit allows.
    pub(crate) fn remaining_prefetch(&self) -> u64 {
        self.unsettled_max.saturating_sub(self.unsettled)
    }

    pub(crate) fn raise_prefetch(&mut self, prefetch: u64) {
        if !self.is_limited_by_memory() {
            self.unsettled_max = Self::unsettled_limit(prefetch, u64::MAX);
        }
        self.prefetch = prefetch;
    }

    /// Whether the consumer gets nothing, because it holds many deliveries while memory is short.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_limited_by_memory() && !self.has_prefetch_capacity()
    }

    fn is_limited_by_memory(&self) -> bool {
        self.unsettled_max < Self::unsettled_limit(self.prefetch, u64::MAX)
    }

    /// Records a delivery that awaits acknowledgement. Returns true if the shard must register the
    /// consumer's timeout.
    #[inline]
    pub(crate) fn record_delivery(&mut self, tag: DeliveryTag, now: u64) -> bool {
        self.record_deliveries(tag, 1, now)
    }

    /// Like [`Consumer::record_delivery`], for `count` tags from `first` on.
    #[inline]
    pub(crate) fn record_deliveries(&mut self, first: DeliveryTag, count: u64, now: u64) -> bool {
        self.unsettled += count;
        match &mut self.ack_timeout {
            None => false,
            Some(timeout) => {
                timeout.record_deliveries(first, count, now);
                let was_armed = timeout.is_armed;
                timeout.is_armed = true;
                !was_armed
            }
        }
    }

    #[inline]
    pub(crate) fn record_settlement(&mut self, tag: DeliveryTag) {
        self.unsettled -= 1;
        if let Some(timeout) = &mut self.ack_timeout {
            timeout.record_settlement(tag);
        }
    }

    /// Like [`Consumer::record_settlement`], for ascending tags.
    pub(crate) fn record_settlements(&mut self, tags: &[DeliveryTag]) {
        self.unsettled -= tags.len() as u64;
        if let Some(timeout) = &mut self.ack_timeout {
            timeout.record_settlements(tags);
        }
    }
}
