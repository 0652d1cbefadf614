//! Delivery of ready entries to consumers.
//!
//! This module chooses a consumer for the head of a queue, and `target` sends the delivery.
//! `consume` and `get` handle the requests for messages. `settle`, `requeue` and `ack_timeout`
//! handle what follows a delivery. `pause` and `unacked_memory` stop deliveries.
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
pub(crate) mod pause;
pub(crate) mod requeue;
mod retry_memory;
mod run;
pub(crate) mod settle;
mod target;
pub(crate) mod unacked_limits;
mod unacked_memory;

use std::sync::Arc;

use menzil_model::{ConnectionId, Fact, Message, QueueId, Sequence};

use self::target::{DeliveryContext, DeliveryTarget};
use super::monitoring::Monitoring;
use super::queues::QueueRef;
use super::{Clients, Connection, NO_COMMIT_WAIT, Queues, Shard, ShardSettings};
use crate::api::{ChannelKey, Context, credit_bytes};
use crate::delivery::{Channel, Consumer, ConsumerId, ConsumerRef, Delivery};
use crate::memory::{SlotIndex, SlotMap};
use crate::queue::{MessageGroupKey, MessageLoadState, Queue, QueueItem, SettleContext};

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
    CannotDeliver,
    /// The queue uses message groups, which have their own dispatch.
    HasMessageGroups,
    /// The head entry has expired.
    Expired,
    /// The journal must first record that entries up to this sequence may have been delivered.
    AdvanceWatermark(Sequence),
    /// The head's message must be read from disk.
    ReadHead,
    /// The head's message is in memory, but a disk read of the following ones must be started.
    ReadAhead,
}

impl Queue {
    /// Returns the reason why the head entry cannot be delivered immediately, if any.
    #[inline]
    fn dispatch_stop_reason(&self, now: u64) -> Option<DispatchStopReason> {
        let Some((head, load_state)) = self.index.head_with_load_state() else {
            return Some(DispatchStopReason::CannotDeliver);
        };
        if head.has_expired(now) {
            return Some(DispatchStopReason::Expired);
        }

        match load_state {
            MessageLoadState::InMemory if self.index.needs_read_ahead() => {
                Some(DispatchStopReason::ReadAhead)
            }
            MessageLoadState::InMemory if self.must_advance_watermark(head) => {
                Some(DispatchStopReason::AdvanceWatermark(head.sequence))
            }
            MessageLoadState::InMemory => None,
            MessageLoadState::OnDisk => Some(DispatchStopReason::ReadHead),
            MessageLoadState::Loading => Some(DispatchStopReason::CannotDeliver),
        }
    }

    /// Whether a new delivery watermark must be journaled before the entry is delivered.
    #[inline]
    fn must_advance_watermark(&self, item: &QueueItem) -> bool {
        item.durable
            && self
                .watermarks
                .next_watermark_to_journal(item.sequence)
                .is_some()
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

/// The parts of a shard that deliver messages to consumers. For work that needs the whole shard,
/// such as expiring entries, a dispatcher stops and returns a [`DispatchStopReason`].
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
                DispatchStopReason::CannotDeliver => return,
                DispatchStopReason::HasMessageGroups => {
                    return self.dispatch_message_groups(cx, id, slot);
                }
                DispatchStopReason::Expired => {
                    if !self.expire_due_entries(cx, id) {
                        return;
                    }
                }
                DispatchStopReason::AdvanceWatermark(sequence) => {
                    self.advance_delivery_watermark(cx, id, sequence);
                }
                DispatchStopReason::ReadAhead => {
                    self.queues.fetch_next_messages(cx, id);
                }
                DispatchStopReason::ReadHead => {
                    self.queues.fetch_next_messages(cx, id);
                    self.clients
                        .reserve_credit_for_next_entry(&self.queues, id, slot);
                    return;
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
        }?;
        let sequence = item.sequence;
        if queue.must_advance_watermark(&item) {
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
        queue.charge_delivery_rate(cx.now);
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
        // Move the watermark ahead by the maximum distance, so that consumers that keep up do not
        // wait for a disk sync before each of their first messages.
        let consumers_keep_up =
            !queue.consumers.has_no_consumers() && queue.index.ready_count() <= 1;
        if consumers_keep_up {
            queue.watermarks.maximize_watermark_lookahead(sequence);
        }
        if let Some(below) = queue.watermarks.next_watermark_to_journal(sequence) {
            let durable = true;
            self.journal_and_apply(cx, Fact::Delivering { queue: id, below }, durable);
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
            return DispatchStopReason::CannotDeliver;
        };
        if queue.consumers.needs_special_dispatch() {
            queue.consumers.elect_active_consumer(|recipient| {
                has_unacked_deliveries(self.clients, recipient.slot, recipient.consumer)
            });
            if queue.message_groups.is_some() {
                return DispatchStopReason::HasMessageGroups;
            }
        }

        while !queue.consumers.eligible_consumers().is_empty() {
            // An empty queue, or a head that is expired or being read, is reported at once. A disk
            // read or a journal write is only worth starting if a consumer has capacity.
            let stop_reason = queue.dispatch_stop_reason(cx.now);
            if let Some(
                reason @ (DispatchStopReason::CannotDeliver | DispatchStopReason::Expired),
            ) = stop_reason
            {
                return reason;
            }

            if !queue.allows_delivery() {
                return DispatchStopReason::CannotDeliver;
            }
            let lookup = self.clients.consumer_lookup();
            let Some(AvailableConsumer {
                position,
                recipient,
                ..
            }) = lookup.find_available_consumer(queue)
            else {
                return DispatchStopReason::CannotDeliver;
            };

            if let Some(stop_reason) = stop_reason {
                // This consumer stays first in the round-robin order.
                queue.consumers.advance_round_robin_to(position);
                return stop_reason;
            }

            queue.consumers.advance_round_robin_past(position);
            queue.charge_delivery_rate(cx.now);
            // Delivery controls are checked again before each delivery.
            let delivers_repeatedly =
                queue.consumers.eligible_consumers().len() == 1 && !queue.has_controls();
            let Some(mut target) = DeliveryTarget::find(
                recipient,
                &mut self.clients.consumers,
                &mut self.clients.connections,
                &mut self.clients.channels,
            ) else {
                return DispatchStopReason::CannotDeliver;
            };

            let mut shard = DeliveryContext {
                counters: &mut self.queues.counters,
                pending_ack_timers: &mut self.clients.pending_ack_timers,
                monitoring: self.monitoring,
                settle_context: SettleContext {
                    releases: &mut self.queues.pending_releases,
                    pool: &mut self.queues.message_pool,
                    settle_batch: &mut self.queues.settle_batch,
                },
            };
            loop {
                // Try the fast path first, which delivers several consecutive entries at once.
                let has_sent_run =
                    delivers_repeatedly && target.deliver_run(cx, queue, slot, &mut shard);
                if !has_sent_run {
                    target.deliver_head(cx, queue, slot, &mut shard);
                }
                if !delivers_repeatedly || !target.can_accept_delivery() {
                    break;
                }
                if let Some(stop_reason) = queue.dispatch_stop_reason(cx.now) {
                    return stop_reason;
                }
            }
        }
        DispatchStopReason::CannotDeliver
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
            // The holder is the consumer to which the message group is assigned. An automatically
            // acknowledged delivery assigns the group to no consumer.
            let holder = (!target.consumer.no_ack).then_some(recipient.consumer);
            groups.record_delivery(sequence, group, holder);
        }
        let mut shard = DeliveryContext {
            counters: &mut self.queues.counters,
            pending_ack_timers: &mut self.clients.pending_ack_timers,
            monitoring: self.monitoring,
            settle_context: SettleContext {
                releases: &mut self.queues.pending_releases,
                pool: &mut self.queues.message_pool,
                settle_batch: &mut self.queues.settle_batch,
            },
        };
        queue.charge_delivery_rate(cx.now);
        target.send_delivery(cx, queue, queue_ref.slot, &mut shard, item, content);
        true
    }
}

impl Clients {
    /// Whether the consumer has capacity for another delivery.
    pub(crate) fn can_accept_delivery(&self, consumer: &Consumer) -> bool {
        self.consumer_lookup().can_accept_delivery(consumer)
    }

    #[inline]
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

fn has_unacked_deliveries(clients: &Clients, slot: SlotIndex, id: ConsumerId) -> bool {
    let consumer = clients.consumers.get_by_slot(slot, id);
    consumer.is_some_and(|consumer| consumer.unsettled > 0)
}
