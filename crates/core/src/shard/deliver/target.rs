//! Sends a queue entry to the consumer that was chosen for it, and records the delivery.
//!
//! An *entry* is a message's place in a queue. A delivery leaves the broker only when the journal
//! has committed the index in its `after` field.

use std::sync::Arc;

use menzil_model::{ConnectionId, DeliveryTag, Message, Sequence};

use super::requeue::properties_for_delivery;
use crate::api::forwarding::SYNC_PERIOD;
use crate::api::{ChannelKey, Context, DeliveryContent, DeliveryRef, credit_bytes};
use crate::delivery::{Channel, Consumer, ConsumerId, ConsumerRef, Delivery};
use crate::memory::{SlotIndex, SlotMap};
use crate::queue::{Queue, QueueItem, SettleContext};
use crate::shard::Connection;
use crate::shard::monitoring::Monitoring;
use crate::statistics::Counters;

/// A consumer with its connection and channel, borrowed for consecutive deliveries.
pub(super) struct DeliveryTarget<'a> {
    pub(super) recipient: ConsumerRef,
    pub(super) consumer: &'a mut Consumer,
    pub(super) connection: &'a mut Connection,
    pub(super) channel: &'a mut Channel,
}

/// The shard state that deliveries update.
pub(super) struct DeliveryContext<'a> {
    pub(super) counters: &'a mut Counters,
    pub(super) pending_ack_timers: &'a mut Vec<ConsumerId>,
    pub(super) monitoring: &'a mut Monitoring,
    pub(super) settle_context: SettleContext<'a>,
}

impl<'a> DeliveryTarget<'a> {
    /// Looks up the consumer and marks it as the most recently served on its connection.
    #[inline]
    pub(super) fn find(
        recipient: ConsumerRef,
        consumers: &'a mut SlotMap<ConsumerId, Consumer>,
        connections: &'a mut SlotMap<ConnectionId, Connection>,
        channels: &'a mut SlotMap<ChannelKey, Channel>,
    ) -> Option<Self> {
        let consumer = consumers.get_by_slot_mut(recipient.slot, recipient.consumer)?;
        let key = consumer.channel;
        let connection = connections.get_by_slot_mut(consumer.connection_slot, key.connection)?;
        connection.dispatch_count += 1;
        consumer.last_served = connection.dispatch_count;
        Some(Self {
            recipient,
            connection,
            channel: channels.get_by_slot_mut(consumer.channel_slot, key)?,
            consumer,
        })
    }

    /// Whether the consumer has capacity; the same check as
    /// [`super::ConsumerLookup::can_accept_delivery`].
    #[inline]
    pub(super) fn can_accept_delivery(&self) -> bool {
        self.consumer.has_prefetch_capacity()
            && self.connection.delivery_credit() > 0
            && self.channel.has_prefetch_capacity()
    }

    /// Delivers the head entry, whose message must be in memory.
    #[inline]
    pub(super) fn deliver_head(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut Queue,
        slot: SlotIndex,
        shard: &mut DeliveryContext<'_>,
    ) {
        if let Some((item, content)) = queue.index.take_head() {
            self.send_delivery(cx, queue, slot, shard, item, content);
        }
    }

    /// Sends an entry that was taken from the queue to the consumer.
    #[inline]
    pub(super) fn send_delivery(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut Queue,
        slot: SlotIndex,
        shard: &mut DeliveryContext<'_>,
        item: QueueItem,
        content: Option<Arc<Message>>,
    ) {
        queue.count_delivery(&item, shard.counters);
        let mut after = queue.record_delivery(&item);
        let tag = self.channel.next_delivery_tag();
        if let Some(message) = content
            .as_ref()
            .or_else(|| queue.index.unacked_message(item.sequence))
        {
            self.connection.spend_flow_credit(credit_bytes(message));
            if shard.monitoring.observes_deliveries() {
                shard.monitoring.observe_delivery(
                    &*self.consumer,
                    &self.connection.user,
                    queue,
                    &item,
                    message,
                );
            }

            let properties = properties_for_delivery(queue, &item, message);
            // A shovel or federation link gets the message's identifier in place of its consumer
            // tag.
            let message_id;
            let consumer_tag = match &self.consumer.id_generator {
                None => &self.consumer.tag,
                Some(generator) => {
                    after = shard.commit_index_for_link(after, &item, tag);
                    message_id = generator.message_id_for_queue_entry(&item, message);
                    &message_id
                }
            };
            cx.effects.deliver(&DeliveryRef {
                to: self.consumer.channel,
                after,
                consumer_tag,
                delivery_tag: tag,
                redelivered: item.redelivered,
                properties: properties.as_deref(),
                content: DeliveryContent::Stored(message),
            });
        }
        shard.settle_context.pool.recycle(content);
        if item.redelivered {
            self.channel.delivery_counters.redelivered += 1;
        }

        // A message over an AMQP 1.0 link's size limit ends the link, which must get no further
        // deliveries.
        if self.channel.has_size_limit() {
            self.channel
                .revoke_credit_if_ended(self.consumer.channel, cx.effects);
        }

        if self.consumer.no_ack {
            self.auto_acknowledge(queue, shard, item.sequence);
            return;
        }

        let needs_ack_timer = self.consumer.record_delivery(tag, cx.now);
        if needs_ack_timer {
            shard.pending_ack_timers.push(self.recipient.consumer);
        }
        self.channel.consumer_unacked += 1;
        self.channel.deliveries.insert(Delivery {
            tag,
            queue: queue.definition.id,
            queue_slot: slot,
            sequence: item.sequence,
            consumer: Some(self.recipient),
        });
    }

    #[inline]
    fn auto_acknowledge(
        &mut self,
        queue: &mut Queue,
        shard: &mut DeliveryContext<'_>,
        sequence: Sequence,
    ) {
        queue.delivery_counters.no_ack += 1;
        self.channel.delivery_counters.no_ack += 1;
        // `manners` holds the shard's counts of deliveries by kind.
        shard.counters.manners.no_ack += 1;
        if queue.auto_acknowledge(sequence, &mut shard.settle_context) {
            shard.counters.acknowledged += 1;
        }
    }
}

impl DeliveryContext<'_> {
    /// Returns the journal index that a delivery to a shovel or federation link waits for. An
    /// ordinary consumer would wait for `after`.
    #[inline]
    fn commit_index_for_link(&self, mut after: u64, item: &QueueItem, tag: DeliveryTag) -> u64 {
        // Wait for the journal commit, because the link detects duplicates by the message's
        // identifier. If a crash lost the record, another message could get the same identifier.
        if item.is_journaled() {
            after = after.max(item.origin.index);
        }
        // Once in every `SYNC_PERIOD` deliveries, also wait until earlier
        // acknowledgements are committed. This limits how many messages a crash can
        // repeat.
        if tag.0 % SYNC_PERIOD == 1 {
            after = after.max(self.settle_context.settle_batch.last_written_index);
        }
        after
    }
}
