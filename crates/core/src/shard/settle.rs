//! Settling deliveries: acknowledge, reject and recover.

use menzil_model::fact::Why;
use menzil_model::{DeliveryTag, QueueId};

use super::Shard;
use crate::api::{ChannelKey, Context, Refusal, Rejection, Reply};
use crate::delivery::{Channel, Delivery, HeldSettle, Mode, Verdict};
use crate::headers::Reason;
use crate::memory::Place;
use crate::queue::{Queue, Settled};

impl Shard {
    pub(super) fn acknowledge(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        multiple: bool,
    ) -> Result<(), Refusal> {
        self.settle_tags(cx, key, tag, multiple, Verdict::Acknowledge)
    }

    /// Acknowledges deliveries in order, stopping at the first unknown tag. The queue and consumer
    /// are usually the same, so they are looked up only when they change.
    pub(super) fn acknowledge_run(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tags: &[DeliveryTag],
    ) -> Result<(), Refusal> {
        let Some(place) = self.channel_place(key) else {
            return Ok(());
        };
        let Some(channel) = self.channels.at_mut(place, key) else {
            return Ok(());
        };
        if channel.prefetch_channel != 0
            || channel.reads_streams
            || matches!(channel.mode, Mode::Transaction(_))
        {
            for tag in tags {
                self.acknowledge(cx, key, *tag, false)?;
            }
            return Ok(());
        }
        let mut rest = tags.iter();
        let mut next = take_next(channel, &mut rest)?;
        while let Some(first) = next {
            let Some(channel) = self.channels.at_mut(place, key) else {
                return Ok(());
            };
            let mut queue = self.queues.at_mut(first.queue_place, first.queue);
            let recipient = first.consumer;
            let mut consumer = recipient
                .and_then(|recipient| self.consumers.at_mut(recipient.place, recipient.consumer));
            let mut settled = Settled {
                releases: &mut self.releases,
                pool: &mut self.pool,
                settle_batch: &mut self.settle_batch,
            };
            let mut delivery = first;
            let refusal = loop {
                channel.acknowledged += 1;
                if recipient.is_some() {
                    channel.consumed_unsettled -= 1;
                } else if let Some(gets) = &mut channel.get_timeouts {
                    gets.settled(delivery.queue, delivery.tag);
                }
                if let Some(consumer) = &mut consumer {
                    consumer.came_back(delivery.tag);
                }
                if let Some(queue) = &mut queue
                    && queue.acknowledge(delivery.sequence, &mut settled)
                {
                    self.counters.acknowledged += 1;
                }
                match take_next(channel, &mut rest) {
                    Ok(Some(other)) if first.is_like(&other) => delivery = other,
                    Ok(other) => {
                        next = other;
                        break None;
                    }
                    Err(refusal) => break Some(refusal),
                }
            };
            let frees_group = queue.is_some_and(|queue| queue.groups.is_some());
            if consumer.is_some() || frees_group {
                self.touch_at(first.queue, first.queue_place);
            }
            if let Some(refusal) = refusal {
                return Err(refusal);
            }
        }
        Ok(())
    }

    pub(super) fn reject(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        multiple: bool,
        requeue: bool,
        method: Rejection,
    ) -> Result<(), Refusal> {
        let verdict = match method {
            _ if !requeue => Verdict::Reject,
            Rejection::Reject => Verdict::Fail,
            Rejection::Nack => Verdict::Requeue,
        };
        self.settle_tags(cx, key, tag, multiple, verdict)
    }

    fn settle_tags(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        tag: DeliveryTag,
        multiple: bool,
        verdict: Verdict,
    ) -> Result<(), Refusal> {
        let Some(place) = self.channel_place(key) else {
            return Ok(());
        };
        let Some(channel) = self.channels.at_mut(place, key) else {
            return Ok(());
        };
        let unknown = Refusal::UnknownDeliveryTag(tag);
        if !multiple {
            let delivery = channel.deliveries.take(tag).ok_or(unknown)?;
            return {
                self.settle_or_hold(cx, (key, place), &delivery, verdict);
                Ok(())
            };
        }
        let deliveries = if tag.0 == 0 {
            channel.deliveries.take_all()
        } else if channel.deliveries.contains(tag) {
            channel.deliveries.take_up_to(tag)
        } else {
            return Err(unknown);
        };
        for delivery in &deliveries {
            self.settle_or_hold(cx, (key, place), delivery, verdict);
        }
        Ok(())
    }

    /// Settles a delivery or, in a transaction, holds the outcome until the commit.
    fn settle_or_hold(
        &mut self,
        cx: &mut Context<'_>,
        (key, place): (ChannelKey, Place),
        delivery: &Delivery,
        verdict: Verdict,
    ) {
        let Some(channel) = self.channels.at_mut(place, key) else {
            return;
        };
        channel.acknowledged += u64::from(verdict == Verdict::Acknowledge);
        if let Mode::Transaction(transaction) = &mut channel.mode {
            transaction.settles.push(HeldSettle {
                delivery: *delivery,
                verdict,
            });
            return;
        }
        self.give_back_room((key, place), delivery);
        self.carry_out(cx, delivery, verdict);
    }

    /// Releases the prefetch capacity that the delivery used.
    #[inline]
    pub(super) fn give_back_room(
        &mut self,
        (key, place): (ChannelKey, Place),
        delivery: &Delivery,
    ) {
        let Some(channel) = self.channels.at_mut(place, key) else {
            return;
        };
        let Some(recipient) = delivery.consumer else {
            if let Some(gets) = &mut channel.get_timeouts {
                gets.settled(delivery.queue, delivery.tag);
            }
            return;
        };
        let was_full = !channel.has_room();
        channel.consumed_unsettled -= 1;
        if was_full {
            self.touch_queues_of(key);
        }
        if let Some(consumer) = self.consumers.at_mut(recipient.place, recipient.consumer) {
            consumer.came_back(delivery.tag);
            self.touch_at(delivery.queue, delivery.queue_place);
        }
    }

    /// Acknowledges, rejects, dead-letters or requeues the entry according to `verdict`.
    #[inline]
    pub(super) fn carry_out(
        &mut self,
        cx: &mut Context<'_>,
        delivery: &Delivery,
        verdict: Verdict,
    ) {
        if self.settle_in_stream(delivery, verdict) {
            return;
        }
        let place = (delivery.queue, delivery.queue_place);
        match verdict {
            Verdict::Acknowledge => self.settle(place, delivery.sequence, Why::Acknowledged),
            Verdict::Reject if self.dead_letters(place) => {
                self.doom(place, delivery.sequence, Reason::Rejected);
            }
            Verdict::Reject => self.settle(place, delivery.sequence, Why::Rejected),
            Verdict::Requeue => self.requeue(cx.now, delivery, false),
            Verdict::Fail => self.requeue(cx.now, delivery, true),
        }
    }

    pub(super) fn dead_letters(&self, (id, place): (QueueId, Place)) -> bool {
        let queue = self.queues.at(place, id);
        queue.is_some_and(Queue::dead_letters)
    }

    pub(super) fn recover(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        requeue: bool,
        reply: bool,
    ) -> Result<(), Refusal> {
        if !requeue {
            return Err(Refusal::RecoverWithoutRequeue);
        }
        let Some(place) = self.channel_place(key) else {
            return Ok(());
        };
        let Some(channel) = self.channels.at_mut(place, key) else {
            return Ok(());
        };
        for delivery in channel.deliveries.take_all() {
            self.give_back_room((key, place), &delivery);
            self.carry_out(cx, &delivery, Verdict::Requeue);
        }
        cx.reply(key, !reply, 0, Reply::RecoverOk);
        Ok(())
    }
}

/// Takes the delivery of the next tag. Returns `None` after the last tag.
#[inline]
fn take_next(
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
