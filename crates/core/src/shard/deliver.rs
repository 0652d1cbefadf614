//! Delivery of ready entries to consumers.
//!
//! This module chooses a consumer and sends it the head of a queue; `run`, `message_groups` and
//! `fairness` refine that. `consume` and `get` handle the requests for messages. `settle`,
//! `requeue` and `ack_timeout` handle what follows a delivery.
//!
//! An *entry* is a message's place in a queue. A connection's *credit* is the number of bytes that
//! deliveries may still add to its send buffer. A queue's *delivery watermark* is a sequence in the
//! journal below which entries may have been delivered, and are therefore flagged as redelivered
//! after a crash.

pub(crate) mod ack_timeout;
pub(crate) mod consume;
pub(crate) mod fairness;
pub(crate) mod get;
pub(crate) mod message_groups;
pub(crate) mod requeue;
mod run;
pub(crate) mod settle;

use std::sync::Arc;

use menzil_model::{ConnectionId, Fact, Message, QueueId, Sequence};

use self::requeue::properties_for_delivery;
use super::monitoring::Monitoring;
use super::queues::QueueRef;
use super::{Clients, Connection, Queues, Shard, ShardSettings};
use crate::api::forwarding::SYNC_PERIOD;
use crate::api::{ChannelKey, Context, DeliveryContent, DeliveryRef, credit_bytes};
use crate::delivery::{Channel, Consumer, ConsumerId, ConsumerRef, Delivery};
use crate::memory::{SlotIndex, SlotMap};
use crate::queue::{MessageGroupKey, MessageLoadState, Queue, QueueItem, SettleContext};
use crate::statistics::Counters;

/// The consumers, channels and connections needed to choose the recipient of a delivery.
pub(crate) struct ConsumerLookup<'a, 'b> {
    pub(crate) consumers: &'a SlotMap<ConsumerId, Consumer>,
    pub(crate) connections: &'b SlotMap<ConnectionId, Connection>,
    pub(crate) channels: &'b SlotMap<ChannelKey, Channel>,
}

/// A consumer that has capacity for a delivery.
pub(crate) struct AvailableConsumer<'a> {
    /// The consumer's position in its queue's round-robin order.
    pub(crate) position: usize,
    pub(crate) recipient: ConsumerRef,
    pub(crate) consumer: &'a Consumer,
}

impl<'a> ConsumerLookup<'a, '_> {
    /// Returns the queue's first consumer with capacity.
    #[inline]
    pub(crate) fn find_available_consumer(&self, queue: &Queue) -> Option<AvailableConsumer<'a>> {
        let mut position = 0;
        loop {
            let recipient = *queue.consumers.eligible_consumers().get(position)?;
            if let Some(consumer) = self
                .consumers
                .get_by_slot(recipient.slot, recipient.consumer)
                && self.can_accept_delivery(consumer)
            {
                return Some(AvailableConsumer {
                    position,
                    recipient,
                    consumer,
                });
            }
            position += 1;
        }
    }

    /// Whether the consumer's prefetch, its channel's prefetch and its connection's credit allow
    /// another delivery.
    #[inline]
    pub(crate) fn can_accept_delivery(&self, consumer: &Consumer) -> bool {
        let key = consumer.channel;
        let connection = self
            .connections
            .get_by_slot(consumer.connection_slot, key.connection);
        let channel = self.channels.get_by_slot(consumer.channel_slot, key);
        consumer.has_prefetch_capacity()
            && connection.is_some_and(|connection| connection.delivery_credit() > 0)
            && channel.is_some_and(Channel::has_prefetch_capacity)
    }
}

/// The reason why a queue stopped delivering.
enum DispatchStopReason {
    /// No message is available in memory, or no consumer has capacity.
    End,
    /// The queue uses message groups, which have their own dispatch.
    Grouped,
    /// The head entry has expired.
    Expired,
    /// The journal must first record that entries up to this sequence may have been delivered.
    AdvanceWatermark(Sequence),
    /// Messages must be read from disk. `waits` is true if the next one to deliver is among them.
    Fetch { waits: bool },
}

impl Queue {
    /// Returns the reason why the head entry cannot be delivered immediately, if any.
    #[inline]
    fn dispatch_stop_reason(&self, now: u64) -> Option<DispatchStopReason> {
        let Some((head, load_state)) = self.index.head_with_load_state() else {
            return Some(DispatchStopReason::End);
        };
        if head.has_expired(now) {
            return Some(DispatchStopReason::Expired);
        }

        match load_state {
            MessageLoadState::InMemory if self.index.needs_read_ahead() => {
                Some(DispatchStopReason::Fetch { waits: false })
            }
            MessageLoadState::InMemory => {
                if head.durable
                    && self
                        .watermarks
                        .next_watermark_to_journal(head.sequence)
                        .is_some()
                {
                    Some(DispatchStopReason::AdvanceWatermark(head.sequence))
                } else {
                    None
                }
            }
            MessageLoadState::OnDisk => Some(DispatchStopReason::Fetch { waits: true }),
            MessageLoadState::Loading => Some(DispatchStopReason::End),
        }
    }
}

/// A consumer with its connection and channel, borrowed for consecutive deliveries.
struct DeliveryTarget<'a> {
    recipient: ConsumerRef,
    consumer: &'a mut Consumer,
    connection: &'a mut Connection,
    channel: &'a mut Channel,
}

/// The shard state that deliveries update.
struct DeliveryContext<'a> {
    counters: &'a mut Counters,
    pending_ack_timers: &'a mut Vec<ConsumerId>,
    monitoring: &'a mut Monitoring,
    settled: SettleContext<'a>,
}

impl<'a> DeliveryTarget<'a> {
    /// Looks up the consumer and marks it as the most recently served on its connection.
    #[inline]
    fn find(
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
    /// [`ConsumerLookup::can_accept_delivery`].
    #[inline]
    fn can_accept_delivery(&self) -> bool {
        self.consumer.has_prefetch_capacity()
            && self.connection.delivery_credit() > 0
            && self.channel.has_prefetch_capacity()
    }

    /// Delivers the head entry, whose message must be in memory.
    #[inline]
    fn deliver(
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
    fn send_delivery(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut Queue,
        slot: SlotIndex,
        shard: &mut DeliveryContext<'_>,
        item: QueueItem,
        content: Option<Arc<Message>>,
    ) {
        queue.count_delivery(&item, shard.counters);
        // `after` is the journal index that must be committed before the delivery is sent.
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
            let id;
            let consumer_tag = match &self.consumer.id_generator {
                None => &self.consumer.tag,
                Some(ids) => {
                    // Wait for the journal commit, so that after a crash no other message gets the
                    // identifier by which the shovel detects duplicates.
                    if item.is_journaled() {
                        after = after.max(item.origin.index);
                    }
                    // Once in every `SYNC_PERIOD` deliveries, also wait until earlier
                    // acknowledgements are committed. This limits how many messages a crash can
                    // repeat.
                    if tag.0 % SYNC_PERIOD == 1 {
                        after = after.max(shard.settled.settle_batch.last_written_index);
                    }
                    id = ids.message_id_for_queue_entry(&item, message);
                    &id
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
        shard.settled.pool.recycle(content);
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
            queue.delivery_counters.no_ack += 1;
            self.channel.delivery_counters.no_ack += 1;
            shard.counters.manners.no_ack += 1;
            if queue.auto_acknowledge(item.sequence, &mut shard.settled) {
                shard.counters.acknowledged += 1;
            }
            return;
        }

        if self.consumer.record_delivery(tag, cx.now) {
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
}

/// An entry that was taken from its queue for a delivery.
struct TakenEntry {
    item: QueueItem,
    /// The journal index whose commit the delivery must wait for.
    after: u64,
    /// The message, if the entry no longer holds it.
    content: Option<Arc<Message>>,
}

/// The parts of a shard that deliver messages to consumers. It cannot call
/// `Shard::journal_and_apply`, which journals and applies changes.
pub(crate) struct Dispatcher<'a> {
    pub(crate) queues: &'a mut Queues,
    pub(crate) clients: &'a mut Clients,
    pub(crate) monitoring: &'a mut Monitoring,
    pub(crate) settings: &'a ShardSettings,
}

impl Shard {
    /// Delivers until the queue is empty, no consumer has capacity, or the head is not in memory.
    pub(crate) fn dispatch(&mut self, cx: &mut Context<'_>, id: QueueId, slot: SlotIndex) {
        if self.queues.over_limit.is_suspended(id) {
            return;
        }
        loop {
            match self.dispatcher().dispatch_ready_messages(cx, id, slot) {
                DispatchStopReason::End => return,
                DispatchStopReason::Grouped => return self.dispatch_message_groups(cx, id, slot),
                DispatchStopReason::Expired => {
                    if !self.expire_due_entries(cx, id) {
                        return;
                    }
                }
                DispatchStopReason::AdvanceWatermark(sequence) => {
                    self.advance_delivery_watermark(cx, id, sequence);
                }
                DispatchStopReason::Fetch { waits } => {
                    self.queues.fetch_next_messages(cx, id);
                    if waits {
                        return self
                            .clients
                            .reserve_credit_for_next_entry(&self.queues, id, slot);
                    }
                }
            }
        }
    }

    /// Takes an entry from the queue, after recording in the journal that it may have been
    /// delivered. `group_entry` selects an entry of a message group; without it, the head is taken.
    fn take_for_delivery(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        group_entry: Option<(Sequence, MessageGroupKey)>,
    ) -> Option<TakenEntry> {
        let queue = self.queues.by_id.get_by_slot_mut(slot, id)?;
        let item = match group_entry {
            None => queue.index.head().copied(),
            Some((sequence, _)) => queue
                .index
                .ready_entry_with_message(sequence)
                .map(|(item, ..)| item),
        };
        let QueueItem {
            sequence, durable, ..
        } = item?;
        if durable
            && queue
                .watermarks
                .next_watermark_to_journal(sequence)
                .is_some()
        {
            self.advance_delivery_watermark(cx, id, sequence);
        }

        let queue = self.queues.by_id.get_by_slot_mut(slot, id)?;
        let (item, content) = match group_entry {
            None => queue.index.take_head()?,
            Some(_) => queue.index.take_for_delivery(sequence)?,
        };
        if let (Some((_, group)), Some(groups)) = (group_entry, &mut queue.message_groups) {
            groups.record_delivery(sequence, group, None);
        }
        queue.count_delivery(&item, &mut self.queues.counters);
        Some(TakenEntry {
            item,
            after: queue.record_delivery(&item),
            content,
        })
    }

    /// Advances the queue's delivery watermark when `sequence` comes close to it. After a crash,
    /// entries below the watermark are flagged as redelivered.
    pub(crate) fn advance_delivery_watermark(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        sequence: Sequence,
    ) {
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return;
        };
        // Mark as many entries as possible as delivered in advance, so that consumers that keep up
        // do not wait for a disk sync before each of their first messages.
        if !queue.consumers.has_no_consumers() && queue.index.ready_count() <= 1 {
            queue.watermarks.maximize_watermark_lookahead(sequence);
        }
        if let Some(below) = queue.watermarks.next_watermark_to_journal(sequence) {
            self.journal_and_apply(cx, Fact::Delivering { queue: id, below }, true);
        }
    }

    #[inline]
    pub(crate) fn dispatcher(&mut self) -> Dispatcher<'_> {
        Dispatcher {
            queues: &mut self.queues,
            clients: &mut self.clients,
            monitoring: &mut self.monitoring,
            settings: &self.settings,
        }
    }
}

impl Dispatcher<'_> {
    /// Delivers entries and returns the reason for stopping. For consecutive deliveries to a
    /// queue's only consumer, the consumer, channel and connection are looked up once.
    fn dispatch_ready_messages(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> DispatchStopReason {
        let Some(queue) = self
            .queues
            .by_id
            .get_by_slot_mut(slot, id)
            .filter(|queue| !queue.role.is_stream())
        else {
            return DispatchStopReason::End;
        };
        if queue.consumers.needs_special_dispatch() {
            let consumers = &self.clients.consumers;
            queue.consumers.elect_active_consumer(|recipient| {
                let consumer = consumers.get_by_slot(recipient.slot, recipient.consumer);
                consumer.is_some_and(|consumer| consumer.unsettled > 0)
            });
            if queue.message_groups.is_some() {
                return DispatchStopReason::Grouped;
            }
        }

        while !queue.consumers.eligible_consumers().is_empty() {
            // An empty queue or an expired head is reported at once. A disk read or a journal write
            // is only worth starting if a consumer has capacity.
            let stop_reason = queue.dispatch_stop_reason(cx.now);
            if let Some(reason @ (DispatchStopReason::End | DispatchStopReason::Expired)) =
                stop_reason
            {
                return reason;
            }

            let lookup = ConsumerLookup {
                consumers: &self.clients.consumers,
                connections: &self.clients.connections,
                channels: &self.clients.channels,
            };
            let Some(AvailableConsumer {
                position,
                recipient,
                ..
            }) = lookup.find_available_consumer(queue)
            else {
                return DispatchStopReason::End;
            };

            if let Some(stop_reason) = stop_reason {
                // This consumer stays first in the round-robin order.
                queue.consumers.advance_round_robin_to(position);
                return stop_reason;
            }
            queue.consumers.advance_round_robin_past(position);
            let is_only_consumer = queue.consumers.eligible_consumers().len() == 1;
            let Some(mut target) = DeliveryTarget::find(
                recipient,
                &mut self.clients.consumers,
                &mut self.clients.connections,
                &mut self.clients.channels,
            ) else {
                return DispatchStopReason::End;
            };

            let mut shard = DeliveryContext {
                counters: &mut self.queues.counters,
                pending_ack_timers: &mut self.clients.pending_ack_timers,
                monitoring: self.monitoring,
                settled: SettleContext {
                    releases: &mut self.queues.pending_releases,
                    pool: &mut self.queues.message_pool,
                    settle_batch: &mut self.queues.settle_batch,
                },
            };
            loop {
                // Try the fast path first, which delivers several consecutive entries at once.
                let has_sent_run =
                    is_only_consumer && target.deliver_run(cx, queue, slot, &mut shard);
                if !has_sent_run {
                    target.deliver(cx, queue, slot, &mut shard);
                }
                if !is_only_consumer || !target.can_accept_delivery() {
                    break;
                }
                if let Some(stop_reason) = queue.dispatch_stop_reason(cx.now) {
                    return stop_reason;
                }
            }
        }
        DispatchStopReason::End
    }

    /// Delivers an in-memory entry of a message group to a consumer. Returns false if the consumer,
    /// the queue or the entry no longer exists.
    pub(crate) fn deliver_message_of_group(
        &mut self,
        cx: &mut Context<'_>,
        queue_ref: QueueRef,
        sequence: Sequence,
        group: MessageGroupKey,
        recipient: ConsumerRef,
    ) -> bool {
        let Some(mut target) = DeliveryTarget::find(
            recipient,
            &mut self.clients.consumers,
            &mut self.clients.connections,
            &mut self.clients.channels,
        ) else {
            return false;
        };
        let Some(queue) = self.queues.by_id.get_by_ref_mut(queue_ref) else {
            return false;
        };
        let Some((item, content)) = queue.index.take_for_delivery(sequence) else {
            return false;
        };

        if let Some(groups) = &mut queue.message_groups {
            let holder = (!target.consumer.no_ack).then_some(recipient.consumer);
            groups.record_delivery(sequence, group, holder);
        }
        let mut shard = DeliveryContext {
            counters: &mut self.queues.counters,
            pending_ack_timers: &mut self.clients.pending_ack_timers,
            monitoring: self.monitoring,
            settled: SettleContext {
                releases: &mut self.queues.pending_releases,
                pool: &mut self.queues.message_pool,
                settle_batch: &mut self.queues.settle_batch,
            },
        };
        target.send_delivery(cx, queue, queue_ref.slot, &mut shard, item, content);
        true
    }
}

impl Clients {
    /// Whether the consumer has capacity for another delivery.
    pub(crate) fn can_accept_delivery(&self, consumer: &Consumer) -> bool {
        self.consumer_lookup().can_accept_delivery(consumer)
    }

    pub(crate) fn consumer_lookup(&self) -> ConsumerLookup<'_, '_> {
        ConsumerLookup {
            consumers: &self.consumers,
            connections: &self.connections,
            channels: &self.channels,
        }
    }

    /// Deducts a message's size from the connection's flow-control credit.
    pub(crate) fn charge_flow_credit(&mut self, connection: ConnectionId, message: &Message) {
        if let Some(connection) = self.connections.get_mut(&connection) {
            connection.spend_flow_credit(credit_bytes(message));
        }
    }

    /// Reserves flow-control credit and prefetch for the next consumer while the queue's next
    /// message is read from disk.
    fn reserve_credit_for_next_entry(&mut self, queues: &Queues, id: QueueId, slot: SlotIndex) {
        if let Some(queue) = queues.by_id.get_by_slot(slot, id)
            && let Some((head, MessageLoadState::Loading)) = queue.index.head_with_load_state()
            && let Some(AvailableConsumer { recipient, .. }) =
                self.consumer_lookup().find_available_consumer(queue)
        {
            self.reserve_credit_for_consumer(queues, recipient, head.extent.total_bytes);
        }
    }

    /// Registers a delivery as unacknowledged by its consumer.
    pub(crate) fn track_unacked_delivery(
        &mut self,
        queues: &mut Queues,
        now: u64,
        recipient: ConsumerRef,
        delivery: Delivery,
    ) {
        let Some(consumer) = self
            .consumers
            .get_by_slot_mut(recipient.slot, recipient.consumer)
        else {
            return;
        };

        let needs_ack_timer = consumer.record_delivery(delivery.tag, now);
        let slot = consumer.channel_slot;
        let key = consumer.channel;
        if needs_ack_timer {
            self.pending_ack_timers.push(recipient.consumer);
            queues.schedule_queue_at_slot(delivery.queue, delivery.queue_slot);
        }
        if let Some(channel) = self.channels.get_by_slot_mut(slot, key) {
            channel.consumer_unacked += 1;
            channel.deliveries.insert(delivery);
        }
    }
}
