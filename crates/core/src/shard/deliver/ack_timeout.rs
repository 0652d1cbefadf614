//! Acknowledgement timeouts. A consumer that times out is cancelled and its deliveries are
//! requeued. A channel that times out on a `basic.get` is closed.

use menzil_model::{DeliveryTag, QueueId};

use super::settle::DeliverySettler;
use crate::api::{ChannelKey, Context, Output, Refusal};
use crate::delivery::{ChannelMode, Consumer, ConsumerId, Delivery, Settlement};
use crate::shard::clients::method_ids::NO_METHOD;
use crate::shard::timers::EXPIRED_PER_CALL;
use crate::shard::{Clients, Queues, Shard};

/// The maximum number of timed-out deliveries per channel whose late acknowledgement is accepted
/// and ignored. Beyond it, the channel is closed.
const TIMED_OUT_DELIVERIES_MAX: usize = 65_536;

impl Shard {
    /// Cancels a bounded number of consumers whose acknowledgement timeout has passed.
    pub(crate) fn time_out_consumers(&mut self, cx: &mut Context<'_>) {
        let due = self
            .clients
            .consumer_timers
            .iter()
            .take_while(|(at, _)| *at <= cx.now);
        let due: Vec<(u64, ConsumerId)> = due.take(EXPIRED_PER_CALL).copied().collect();
        let mut late: Vec<(ChannelKey, ConsumerId)> = Vec::new();
        for (at, id) in due {
            self.clients.consumer_timers.remove(&(at, id));
            let is_late = self.clients.consumers.get_mut(&id).and_then(|consumer| {
                let ack_timeout = consumer.ack_timeout.as_mut()?;
                ack_timeout.timer = None;
                ack_timeout
                    .deadline()
                    .filter(|at| *at <= cx.now)
                    .map(|_| consumer.channel)
            });
            match is_late {
                Some(channel) => late.push((channel, id)),
                // The delivery for which the timer was set has since been acknowledged or rejected.
                None => self.clients.start_ack_timer(id),
            }
        }
        late.sort_unstable();
        for of_channel in late.chunk_by(|a, b| a.0 == b.0) {
            self.time_out_channel_consumers(cx, of_channel);
        }
    }

    /// Cancels timed-out consumers of one channel and requeues their deliveries. Settling those
    /// later has no effect. If the client lacks cancel notifications, the channel is closed
    /// instead.
    fn time_out_channel_consumers(
        &mut self,
        cx: &mut Context<'_>,
        late: &[(ChannelKey, ConsumerId)],
    ) {
        let Some((key, first)) = late.first().copied() else {
            return;
        };
        let is_late = |delivery: &Delivery| {
            let recipient = delivery.consumer.map(|recipient| (key, recipient.consumer));
            recipient.is_some_and(|recipient| late.binary_search(&recipient).is_ok())
        };
        self.queues.counters.consumers_timed_out += late.len() as u64;
        let can_notify = self
            .clients
            .connections
            .get(&key.connection)
            .is_some_and(|c| c.cancel_notify);
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return;
        };
        let held = channel.deliveries.iter();
        let void = held
            .filter(|held| is_late(held) || held.is_placeholder())
            .count();
        if !can_notify || void > TIMED_OUT_DELIVERIES_MAX {
            let ack_timeout = self
                .clients
                .consumers
                .get(&first)
                .and_then(|late| late.ack_timeout.as_ref());
            let refusal = Refusal::ConsumerTimeout {
                channel: key.channel,
                timeout: ack_timeout.map_or(0, |ack_timeout| ack_timeout.timeout_ms()),
            };
            self.refuse_request(cx, key, refusal, NO_METHOD);
            return;
        }
        let mut back = channel.deliveries.take_leaving_placeholders(is_late);
        if let ChannelMode::Transaction(transaction) = &mut channel.mode {
            let settles = transaction
                .settles
                .iter_mut()
                .map(|held| &mut held.delivery);
            back.extend(
                settles
                    .filter(|held| is_late(held))
                    .map(Delivery::take_leaving_placeholder),
            );
        }
        channel.consumer_unacked -= back.len() as u64;
        for (_, id) in late {
            if let Some(consumer) = self.clients.consumers.get(id) {
                let consumer_tag = consumer.tag.clone();
                let output = Output::Cancelled { consumer_tag };
                cx.send_to_channel(consumer.channel, self.topology_index, output);
                self.remove_consumer(cx, *id);
            }
        }
        for delivery in back {
            self.delivery_settler()
                .apply_settlement(cx, &delivery, Settlement::Requeue);
        }
        self.clients.schedule_channel_queues(&mut self.queues, key);
    }

    /// Closes a bounded number of channels whose `basic.get` deliveries have timed out, since there
    /// is no consumer to cancel.
    pub(crate) fn time_out_unacked_basic_gets(&mut self, cx: &mut Context<'_>) {
        let due = self
            .clients
            .channel_timers
            .iter()
            .take_while(|(at, _)| *at <= cx.now);
        let due: Vec<(u64, ChannelKey)> = due.take(EXPIRED_PER_CALL).copied().collect();
        for (at, key) in due {
            self.clients.channel_timers.remove(&(at, key));
            let channel = self.clients.channels.get_mut(&key);
            let Some(gets) = channel.and_then(|channel| channel.get_timeouts.as_mut()) else {
                continue;
            };
            gets.timer = None;
            gets.retain_queues(|queue| self.queues.by_id.contains_key(queue));
            match gets.deadline() {
                None => {}
                Some((at, timeout)) if at <= cx.now => {
                    self.queues.counters.consumers_timed_out += 1;
                    let channel = key.channel;
                    let refusal = Refusal::ConsumerTimeout { channel, timeout };
                    self.refuse_request(cx, key, refusal, NO_METHOD);
                }
                // The delivery for which the timer was set has since been acknowledged or rejected.
                Some((at, _)) => {
                    gets.timer = Some(at);
                    self.clients.channel_timers.insert((at, key));
                }
            }
        }
    }
}

impl DeliverySettler<'_> {
    /// Removes a consumer and its timer from the shard.
    pub(crate) fn take_consumer(&mut self, id: ConsumerId) -> Option<Consumer> {
        let consumer = self.clients.consumers.remove(&id)?;
        self.monitoring.emit_consumer_event(
            self.queues,
            self.settings,
            "consumer.deleted",
            &consumer,
        );
        self.streams.cancel_stream_consumer(consumer.queue, id);
        if let Some(at) = consumer
            .ack_timeout
            .as_ref()
            .and_then(|ack_timeout| ack_timeout.timer)
        {
            self.clients.consumer_timers.remove(&(at, id));
        }
        Some(consumer)
    }
}

impl Clients {
    /// Starts the acknowledgement timers of the consumers that just got a first delivery.
    pub(crate) fn start_ack_timers(&mut self) {
        while let Some(id) = self.pending_ack_timers.pop() {
            self.start_ack_timer(id);
        }
    }

    fn start_ack_timer(&mut self, id: ConsumerId) {
        let consumer = self.consumers.get_mut(&id);
        let Some(ack_timeout) = consumer.and_then(|consumer| consumer.ack_timeout.as_mut()) else {
            return;
        };
        ack_timeout.timer = ack_timeout.deadline();
        ack_timeout.is_armed = ack_timeout.timer.is_some();
        self.consumer_timers
            .extend(ack_timeout.timer.map(|at| (at, id)));
    }

    /// Starts the acknowledgement timeout for a `basic.get`: that of the queue, or else `usual`.
    pub(crate) fn start_basic_get_ack_timer(
        &mut self,
        queues: &Queues,
        now: u64,
        key: ChannelKey,
        queue: QueueId,
        tag: DeliveryTag,
        usual: Option<u64>,
    ) {
        let limit = queues
            .by_id
            .get(&queue)
            .and_then(|queue| queue.settings.consumer_timeout.or(usual));
        let Some(limit) = limit.filter(|limit| *limit > 0) else {
            return;
        };
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };
        let gets = channel.get_timeouts.get_or_insert_default();
        gets.record_delivery(queue, limit, tag, now);
        if gets.timer.is_none() {
            gets.timer = gets.deadline().map(|(at, _)| at);
            self.channel_timers.extend(gets.timer.map(|at| (at, key)));
        }
    }
}
