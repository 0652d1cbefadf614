//! Acknowledgement timeouts. A consumer that times out is cancelled and its deliveries are
//! requeued. A channel that times out on a `basic.get` is closed.
//!
//! A timed-out delivery leaves a *placeholder* on its channel, so that a late acknowledgement of
//! its tag is ignored instead of being an error. Timers are not updated on each acknowledgement;
//! the actual deadline is checked when a timer fires.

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
        let due_timers: Vec<_> = self
            .clients
            .consumer_timers
            .iter()
            .take_while(|(at, _)| *at <= cx.now)
            .take(EXPIRED_PER_CALL)
            .copied()
            .collect();
        let mut timed_out: Vec<(ChannelKey, ConsumerId)> = Vec::new();
        for (at, id) in due_timers {
            self.clients.consumer_timers.remove(&(at, id));
            let Some(consumer) = self.clients.consumers.get_mut(&id) else {
                continue;
            };
            let Some(ack_timeout) = &mut consumer.ack_timeout else {
                continue;
            };
            ack_timeout.registered_deadline = None;
            if ack_timeout.deadline().is_some_and(|at| at <= cx.now) {
                timed_out.push((consumer.channel, id));
            } else {
                // The delivery for which the timer was set has since been acknowledged or rejected.
                self.clients.start_ack_timer(id);
            }
        }
        // Sorting groups the consumers by channel, and allows a binary search within each group.
        timed_out.sort_unstable();
        for consumers in
            timed_out.chunk_by(|(channel, _), (next_channel, _)| channel == next_channel)
        {
            self.time_out_channel_consumers(cx, consumers);
        }
    }

    /// Cancels timed-out consumers of one channel and requeues their deliveries. If the client does
    /// not support cancel notifications, the channel is closed instead. `timed_out` must be sorted.
    fn time_out_channel_consumers(
        &mut self,
        cx: &mut Context<'_>,
        timed_out: &[(ChannelKey, ConsumerId)],
    ) {
        let Some((key, first_consumer)) = timed_out.first().copied() else {
            return;
        };
        let has_timed_out = |delivery: &Delivery| {
            let recipient = delivery.consumer.map(|recipient| (key, recipient.consumer));
            recipient.is_some_and(|recipient| timed_out.binary_search(&recipient).is_ok())
        };
        self.queues.counters.consumers_timed_out += timed_out.len() as u64;
        let can_notify = self
            .clients
            .connections
            .get(&key.connection)
            .is_some_and(|connection| connection.cancel_notify);
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return;
        };

        let placeholder_count = channel
            .deliveries
            .iter()
            .filter(|delivery| has_timed_out(delivery) || delivery.is_placeholder())
            .count();
        if !can_notify || placeholder_count > TIMED_OUT_DELIVERIES_MAX {
            self.close_channel_for_timeout(cx, key, first_consumer);
            return;
        }

        let mut to_requeue = channel.deliveries.take_leaving_placeholders(has_timed_out);
        // A delivery that was settled in an uncommitted transaction still times out.
        if let ChannelMode::Transaction(transaction) = &mut channel.mode {
            for uncommitted in &mut transaction.settlements {
                if has_timed_out(&uncommitted.delivery) {
                    to_requeue.push(uncommitted.delivery.take_leaving_placeholder());
                }
            }
        }
        channel.consumer_unacked -= to_requeue.len() as u64;

        for (_, id) in timed_out {
            self.cancel_and_notify_consumer(cx, *id);
        }

        for delivery in to_requeue {
            self.delivery_settler()
                .apply_settlement(cx, &delivery, Settlement::Requeue);
        }
        // The requeues have freed prefetch, so the channel's other consumers may get deliveries.
        self.clients.schedule_channel_queues(&mut self.queues, key);
    }

    fn close_channel_for_timeout(&mut self, cx: &mut Context<'_>, key: ChannelKey, id: ConsumerId) {
        let consumer = self.clients.consumers.get(&id);
        let ack_timeout = consumer.and_then(|consumer| consumer.ack_timeout.as_ref());
        let refusal = Refusal::ConsumerTimeout {
            channel: key.channel,
            timeout: ack_timeout.map_or(0, |ack_timeout| ack_timeout.timeout_ms()),
        };
        self.refuse_request(cx, key, refusal, NO_METHOD);
    }

    fn cancel_and_notify_consumer(&mut self, cx: &mut Context<'_>, id: ConsumerId) {
        if let Some(consumer) = self.clients.consumers.get(&id) {
            let consumer_tag = consumer.tag.clone();
            let output = Output::Cancelled { consumer_tag };
            cx.send_to_channel(consumer.channel, self.topology_index, output);
            self.remove_consumer(cx, id);
        }
    }

    /// Closes a bounded number of channels whose `basic.get` deliveries have timed out, since there
    /// is no consumer to cancel.
    pub(crate) fn time_out_unacked_basic_gets(&mut self, cx: &mut Context<'_>) {
        let due_timers: Vec<_> = self
            .clients
            .channel_timers
            .iter()
            .take_while(|(at, _)| *at <= cx.now)
            .take(EXPIRED_PER_CALL)
            .copied()
            .collect();
        for (at, key) in due_timers {
            self.clients.channel_timers.remove(&(at, key));
            let channel = self.clients.channels.get_mut(&key);
            let Some(get_timeouts) = channel.and_then(|channel| channel.get_timeouts.as_mut())
            else {
                continue;
            };
            get_timeouts.timer = None;
            // Deliveries from deleted queues do not time out.
            get_timeouts.retain_queues(|queue| self.queues.by_id.contains_key(queue));
            match get_timeouts.deadline() {
                None => {}
                Some((at, timeout)) if at <= cx.now => {
                    self.queues.counters.consumers_timed_out += 1;
                    let channel = key.channel;
                    let refusal = Refusal::ConsumerTimeout { channel, timeout };
                    self.refuse_request(cx, key, refusal, NO_METHOD);
                }
                // The delivery for which the timer was set has since been acknowledged or rejected.
                Some((at, _)) => {
                    get_timeouts.timer = Some(at);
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
        if let Some(ack_timeout) = &consumer.ack_timeout
            && let Some(at) = ack_timeout.registered_deadline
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
        ack_timeout.registered_deadline = ack_timeout.deadline();
        ack_timeout.is_armed = ack_timeout.registered_deadline.is_some();
        if let Some(at) = ack_timeout.registered_deadline {
            self.consumer_timers.insert((at, id));
        }
    }

    /// Starts the acknowledgement timeout for a `basic.get`. It uses the queue's timeout, or
    /// `default_timeout` if the queue has none.
    pub(crate) fn start_basic_get_ack_timer(
        &mut self,
        queues: &Queues,
        now: u64,
        key: ChannelKey,
        queue: QueueId,
        tag: DeliveryTag,
        default_timeout: Option<u64>,
    ) {
        let timeout = queues
            .by_id
            .get(&queue)
            .and_then(|queue| queue.settings.consumer_timeout.or(default_timeout));
        let Some(timeout) = timeout.filter(|timeout| *timeout > 0) else {
            return;
        };
        let Some(channel) = self.channels.get_mut(&key) else {
            return;
        };

        let get_timeouts = channel.get_timeouts.get_or_insert_default();
        get_timeouts.record_delivery(queue, timeout, tag, now);
        if get_timeouts.timer.is_none() {
            get_timeouts.timer = get_timeouts.deadline().map(|(at, _)| at);
            if let Some(at) = get_timeouts.timer {
                self.channel_timers.insert((at, key));
            }
        }
    }
}
