//! A queue's length limits, and the message sizes that count against them.

use menzil_model::Message;

use super::Queue;
use super::item::QueueItem;
use super::order::DeliveryOrder;
use super::settings::Overflow;

impl Queue {
    pub(crate) fn has_length_limit(&self) -> bool {
        self.settings.length_max.is_some() || self.settings.bytes_max.is_some()
    }

    /// Returns the size that counts against the byte limit. For AMQP it is the body, as in
    /// RabbitMQ. For MQTT it is the whole message, whose topic and properties may be far larger
    /// than its payload, unless the session counts as mosquitto does.
    #[inline]
    pub(crate) fn size_for_byte_limit(&self, body_bytes: u64, total_bytes: u64) -> u64 {
        // Only MQTT sessions and shared subscriptions have this delivery order.
        if matches!(self.order, DeliveryOrder::Session) && !self.settings.counts_payloads {
            total_bytes
        } else {
            body_bytes
        }
    }

    /// Returns the size of a message that counts against the queue's byte limit; see
    /// [`Queue::size_for_byte_limit`].
    pub(crate) fn message_size_for_limit(&self, message: &Message) -> u64 {
        self.size_for_byte_limit(message.body_bytes(), message.total_bytes())
    }

    /// Returns the size of an entry that counts against the queue's byte limit; see
    /// [`Queue::size_for_byte_limit`].
    pub(crate) fn entry_size_for_limit(&self, item: &QueueItem) -> u64 {
        self.size_for_byte_limit(item.extent.body_bytes, item.extent.total_bytes)
    }

    /// Returns the total size of the ready entries that counts against the queue's byte limit; see
    /// [`Queue::size_for_byte_limit`].
    #[inline]
    pub(crate) fn ready_size_for_limit(&self) -> u64 {
        self.size_for_byte_limit(self.index.ready_bytes(), self.index.ready_total_bytes())
    }

    #[inline]
    pub(crate) fn is_over_length_limit(&self) -> bool {
        self.would_exceed_length_limit(0, 0)
    }

    /// Whether `pending` more entries with a total of `pending_bytes` would exceed a length limit.
    #[inline]
    pub(crate) fn would_exceed_length_limit(&self, pending: u64, pending_bytes: u64) -> bool {
        let count = self.index.ready_count() + pending;
        let bytes = self.ready_size_for_limit() + pending_bytes;
        self.settings.exceeds_length_limit(count, bytes)
    }

    /// Whether an MQTT session or shared subscription drops older entries for a message of this
    /// size. It does not if the message alone exceeds the limit.
    pub(crate) fn drops_oldest_to_fit(&self, bytes: u64) -> bool {
        self.settings.overflow == Overflow::DropHead
            && !self.settings.exceeds_length_limit(1, bytes)
    }

    /// Whether the queue drops its oldest entries when it exceeds a length limit.
    pub(crate) fn drops_head_on_overflow(&self) -> bool {
        self.settings.overflow == Overflow::DropHead && self.has_length_limit()
    }
}
