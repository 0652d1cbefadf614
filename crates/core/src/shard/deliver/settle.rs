//! Settling deliveries: acknowledge, reject and recover.
//!
//! To *settle* a delivery is to end its unacknowledged state. This frees its prefetch capacity, and
//! removes, dead-letters or requeues its *entry*, the message's place in the queue.

use menzil_model::fact::RemovalReason;
use menzil_model::{DeliveryTag, Sequence};

use super::NO_COMMIT_WAIT;
use crate::api::{ChannelKey, Context, Refusal, Rejection, Reply};
use crate::delivery::{Channel, ChannelMode, Delivery, Settlement, UncommittedSettlement};
use crate::headers::DeadLetterReason;
use crate::memory::SlotIndex;
use crate::queue::{Queue, SettleContext};
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::QueueRef;
use crate::shard::{Clients, Queues, Shard, ShardSettings};
use crate::stream::Streams;

/// The parts of a shard that settle deliveries and remove consumers.
pub(crate) struct DeliverySettler<'a> {
    pub(crate) queues: &'a mut Queues,
    pub(crate) clients: &'a mut Clients,
    pub(crate) streams: &'a mut Streams,
    pub(crate) monitoring: &'a mut Monitoring,
    pub(crate) settings: &'a ShardSettings,
}

impl Shard {
    #[inline]
    pub(crate) fn delivery_settler(&mut self) -> DeliverySettler<'_> {
        DeliverySettler {
            queues: &mut self.queues,
            clients: &mut self.clients,
            streams: &mut self.streams,
            monitoring: &mut self.monitoring,
            settings: &self.settings,
        }
    }
}

impl DeliverySettler<'_> {
    /// Acknowledges deliveries in order, stopping at the first unknown tag. The queue and consumer
    /// are usually the same, so they are looked up only when they change. Deliveries that are
    /// acknowledged in the order of their queue are settled together.
    pub(crate) fn acknowledge_delivery_tags(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tags: &[DeliveryTag],
    ) -> Result<(), Refusal> {
        let Some(slot) = self.clients.channel_slot(key) else {
            return Ok(());
        };
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(());
        };
        if !supports_batched_acks(channel) {
            let multiple = false;
            for tag in tags {
                self.settle_delivery_tags(cx, key, *tag, multiple, Settlement::Acknowledge)?;
            }
            return Ok(());
        }

        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.record_acknowledged_tags(channel, tags);
        }
        let mut remaining_tags = tags.iter();
        let mut next = take_next_delivery(channel, &mut remaining_tags)?;
        while let Some(first) = next {
            next = self.acknowledge_consecutive_tags(key, slot, first, &mut remaining_tags)?;
        }
        Ok(())
    }

    /// Acknowledges `first`, and the following tags for as long as they have the same queue and
    /// consumer. Returns the first delivery that differs, which is already taken from the channel.
    #[inline]
    fn acknowledge_consecutive_tags(
        &mut self,
        key: ChannelKey,
        slot: SlotIndex,
        first: Delivery,
        remaining_tags: &mut std::slice::Iter<'_, DeliveryTag>,
    ) -> Result<Option<Delivery>, Refusal> {
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(None);
        };

        let mut queue = self
            .queues
            .by_id
            .get_by_slot_mut(first.queue_slot, first.queue);
        let recipient = first.consumer;
        let mut consumer = recipient.and_then(|recipient| {
            self.clients
                .consumers
                .get_by_slot_mut(recipient.slot, recipient.consumer)
        });
        let mut settle_context = SettleContext {
            releases: &mut self.queues.pending_releases,
            pool: &mut self.queues.message_pool,
            settle_batch: &mut self.queues.settle_batch,
        };

        let mut delivery = first;
        let next = loop {
            channel.acknowledged += 1;
            if recipient.is_some() {
                channel.consumer_unacked -= 1;
            } else if let Some(get_timeouts) = &mut channel.get_timeouts {
                get_timeouts.record_settlement(delivery.queue, delivery.tag);
            }
            if let Some(consumer) = &mut consumer {
                consumer.record_settlement(delivery.tag);
            }
            if let Some(queue) = &mut queue
                && queue.acknowledge(delivery.sequence, &mut settle_context)
            {
                self.queues.counters.acknowledged += 1;
            }

            // The next tags often name the next entries of the same queue. Such a run of
            // consecutive entries is settled in one step.
            if let (Some(consumer), Some(queue)) = (&mut consumer, &mut queue)
                && let Some(run) = take_acknowledged_run(channel, &delivery, remaining_tags)
            {
                consumer.record_settlements(run);
                let run_start = Sequence(delivery.sequence.0 + 1);
                let is_automatic = false;
                self.queues.counters.acknowledged += queue.acknowledge_run(
                    run_start,
                    run.len() as u64,
                    is_automatic,
                    &mut settle_context,
                );
            }

            match take_next_delivery(channel, remaining_tags) {
                Ok(Some(other)) if first.has_same_queue_and_consumer(&other) => {
                    delivery = other;
                }
                next => break next,
            }
        };

        // The queue may be able to deliver again, because prefetch capacity, a message group or
        // room below `max-unacked` was freed.
        if consumer.is_some() || queue.is_some_and(|queue| queue.waits_for_settlements()) {
            self.queues
                .schedule_queue_at_slot(first.queue, first.queue_slot);
        }
        next
    }

    /// Handles `basic.reject` and `basic.nack`. A requeue by `basic.reject` counts as a failed
    /// delivery, toward the delivery limit, but a requeue by `basic.nack` does not.
    pub(crate) fn reject_deliveries(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        multiple: bool,
        requeue: bool,
        method: Rejection,
    ) -> Result<(), Refusal> {
        let settlement = match method {
            _ if !requeue => Settlement::Reject,
            Rejection::Reject => Settlement::Fail,
            Rejection::Nack => match self.clients.channels.get(&key) {
                Some(channel) if channel.link_source.is_some() => Settlement::Release,
                Some(_) | None => Settlement::Requeue,
            },
        };
        self.settle_delivery_tags(cx, key, tag, multiple, settlement)
    }

    /// Settles one delivery or, with `multiple`, all deliveries up to `tag`.
    pub(crate) fn settle_delivery_tags(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        multiple: bool,
        settlement: Settlement,
    ) -> Result<(), Refusal> {
        let Some(slot) = self.clients.channel_slot(key) else {
            return Ok(());
        };
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(());
        };

        let unknown_tag = Refusal::UnknownDeliveryTag(tag);
        if !multiple {
            let delivery = channel.deliveries.take(tag).ok_or(unknown_tag)?;
            self.settle_or_defer_to_commit(cx, key, slot, &delivery, settlement);
            return Ok(());
        }

        // With `multiple`, the tag 0 stands for all deliveries.
        let deliveries = if tag.0 == 0 {
            channel.deliveries.take_all()
        } else if channel.deliveries.contains(tag) {
            channel.deliveries.take_up_to_tag(tag)
        } else {
            return Err(unknown_tag);
        };

        for delivery in &deliveries {
            self.settle_or_defer_to_commit(cx, key, slot, delivery, settlement);
        }
        Ok(())
    }

    /// Settles a delivery or, in a transaction, holds the outcome until the commit.
    fn settle_or_defer_to_commit(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        slot: SlotIndex,
        delivery: &Delivery,
        settlement: Settlement,
    ) {
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return;
        };
        if settlement == Settlement::Acknowledge {
            channel.acknowledged += 1;
        }
        if let ChannelMode::Transaction(transaction) = &mut channel.mode {
            transaction.settlements.push(UncommittedSettlement {
                delivery: *delivery,
                settlement,
            });
            return;
        }
        self.clients
            .release_prefetch(self.queues, key, slot, delivery);
        self.apply_settlement(cx, delivery, settlement);
    }

    /// Acknowledges, rejects, dead-letters or requeues the entry according to `settlement`.
    #[inline]
    pub(crate) fn apply_settlement(
        &mut self,
        cx: &mut Context<'_>,
        delivery: &Delivery,
        settlement: Settlement,
    ) {
        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.record_settlement(self.queues, self.clients, delivery, settlement);
        }
        // A stream keeps its messages, so a delivery from a stream needs nothing further.
        if self
            .streams
            .settle_in_stream(self.queues, delivery, settlement)
        {
            return;
        }

        let queue = delivery.queue_ref();
        match settlement {
            Settlement::Acknowledge => {
                self.queues
                    .settle(queue, delivery.sequence, RemovalReason::Acknowledged);
            }
            Settlement::Reject if self.queues.has_dead_letter_exchange(queue) => {
                self.queues.mark_for_dead_letter(
                    queue,
                    delivery.sequence,
                    DeadLetterReason::Rejected,
                );
            }
            Settlement::Reject => {
                self.queues
                    .settle(queue, delivery.sequence, RemovalReason::Rejected);
            }
            Settlement::Requeue | Settlement::Fail | Settlement::Release => {
                self.queues
                    .requeue(self.monitoring, cx.now, delivery, settlement);
            }
        }
    }

    /// Requeues all unacknowledged deliveries of the channel. `expects_reply` is false for
    /// `basic.recover-async`, which gets no response.
    pub(crate) fn handle_basic_recover(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        requeue: bool,
        expects_reply: bool,
    ) -> Result<(), Refusal> {
        if !requeue {
            return Err(Refusal::RecoverWithoutRequeue);
        }
        let Some(slot) = self.clients.channel_slot(key) else {
            return Ok(());
        };
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(());
        };

        for delivery in channel.deliveries.take_all() {
            self.clients
                .release_prefetch(self.queues, key, slot, &delivery);
            self.apply_settlement(cx, &delivery, Settlement::Requeue);
        }
        let nowait = !expects_reply;
        cx.send_reply(key, nowait, NO_COMMIT_WAIT, Reply::RecoverOk);
        Ok(())
    }
}

impl Clients {
    /// Releases the prefetch capacity that the delivery used.
    #[inline]
    pub(crate) fn release_prefetch(
        &mut self,
        queues: &mut Queues,
        key: ChannelKey,
        slot: SlotIndex,
        delivery: &Delivery,
    ) {
        let Some(channel) = self.channels.get_by_slot_mut(slot, key) else {
            return;
        };
        // A delivery without a consumer comes from `basic.get`, which uses no prefetch.
        let Some(recipient) = delivery.consumer else {
            if let Some(get_timeouts) = &mut channel.get_timeouts {
                get_timeouts.record_settlement(delivery.queue, delivery.tag);
            }
            return;
        };

        let was_prefetch_exhausted = !channel.has_prefetch_capacity();
        channel.consumer_unacked -= 1;
        if was_prefetch_exhausted {
            self.schedule_channel_queues(queues, key);
        }
        if let Some(consumer) = self
            .consumers
            .get_by_slot_mut(recipient.slot, recipient.consumer)
        {
            consumer.record_settlement(delivery.tag);
            queues.schedule_queue_at_slot(delivery.queue, delivery.queue_slot);
        }
    }
}

impl Queues {
    pub(crate) fn has_dead_letter_exchange(&self, queue_ref: QueueRef) -> bool {
        let queue = self.by_id.get_by_ref(queue_ref);
        queue.is_some_and(Queue::has_dead_letter_exchange)
    }
}

/// Whether acknowledgements can be settled together. A channel-wide prefetch limit, a stream or a
/// transaction needs separate work for each delivery.
#[inline]
fn supports_batched_acks(channel: &Channel) -> bool {
    channel.prefetch_channel == 0
        && !channel.reads_streams
        && !matches!(channel.mode, ChannelMode::Transaction(_))
}

/// Takes the leading tags whose entries directly follow `previous` in its queue, and removes their
/// deliveries from the channel as acknowledged. Returns `None` if there are no such tags.
#[inline]
fn take_acknowledged_run<'a>(
    channel: &mut Channel,
    previous: &Delivery,
    tags: &mut std::slice::Iter<'a, DeliveryTag>,
) -> Option<&'a [DeliveryTag]> {
    let count = channel.deliveries.take_run_after(previous, tags.as_slice());
    if count == 0 {
        return None;
    }
    let (run, later_tags) = tags.as_slice().split_at_checked(count)?;
    *tags = later_tags.iter();
    channel.acknowledged += count as u64;
    channel.consumer_unacked -= count as u64;
    Some(run)
}

/// Takes the delivery of the next tag. Returns `None` after the last tag.
#[inline]
fn take_next_delivery(
    channel: &mut Channel,
    tags: &mut std::slice::Iter<'_, DeliveryTag>,
) -> Result<Option<Delivery>, Refusal> {
    let Some(tag) = tags.next() else {
        return Ok(None);
    };
    match channel.deliveries.take(*tag) {
        Some(delivery) => Ok(Some(delivery)),
        None => Err(Refusal::UnknownDeliveryTag(*tag)),
    }
}
