//! Starting and cancelling consumers, and their prefetch limits: `basic.consume`, `basic.cancel`
//! and `basic.qos`.
//!
//! A *link* is a shovel or a federation link. A queue that is *on hold* is neither expired nor
//! auto-deleted, for example while the broker refuses access to its consumers.
//!
//! A queue's *delivery watermark* records in the journal which messages may have been delivered, so
//! that they are flagged as redelivered after a crash.

use menzil_model::{Name, QueueId};

use super::NO_COMMIT_WAIT;
use super::settle::DeliverySettler;
use crate::api::resume::RelayNotice;
use crate::api::{
    ChannelKey, Consume, Context, DIRECT_REPLY_TO, Object, Output, Refusal, Reply, forwarding,
    generated_name,
};
use crate::arguments::{ArgumentTarget, check_argument_levels};
use crate::delivery::{AckTimeout, Consumer, ConsumerId, ConsumerRef, LinkSource};
use crate::queue::{ConsumeArguments, Queue};
use crate::shard::clients::direct_reply::reply_address;
use crate::shard::{Clients, Queues, Shard};
use crate::stream::StreamConsumerArguments;

impl Shard {
    /// Sets the prefetch limit of the consumers that the channel starts later; 0 means no limit.
    /// Unlike `basic.qos`, this never raises the limits of running consumers.
    #[doc(hidden)]
    pub fn set_next_prefetch(&mut self, key: ChannelKey, prefetch: u64) {
        if let Some(channel) = self.clients.channel_mut(key) {
            channel.prefetch_next = prefetch;
        }
    }

    pub(crate) fn handle_basic_consume(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        consume: Consume,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.clients.channels.get(&key) else {
            return Ok(());
        };
        let queue = self.clients.resolve_queue_name(key, &consume.queue)?;
        let consumer_tag = &consume.consumer_tag;
        if !consumer_tag.is_empty() && channel.consumers.contains_key(consumer_tag) {
            return Err(Refusal::ConsumerTagInUse(consumer_tag.clone()));
        }
        if channel.consumers.len() >= self.settings.consumers_per_channel_max {
            let limit = self.settings.consumers_per_channel_max as u64;
            return Err(Refusal::ConsumerLimit(limit));
        }

        // A crash loses the `no-ack` deliveries in transit. A client that can continue on the next
        // leader would not notice the loss, so these deliveries count as transient messages.
        self.queues.has_transient_messages |=
            consume.no_ack && self.resumable_client_id(key.connection).is_some();
        if queue.as_bytes() == DIRECT_REPLY_TO {
            // Replicate the reply address, so that the next leader can restore it.
            self.record_channel_extras(cx.log, key, Some(reply_address(&consume)));
            return self
                .clients
                .add_direct_reply_consumer(cx, self.topology_index, key, consume);
        }
        if self.clients.has_reply_consumer(&queue) {
            return Err(Refusal::ReplyQueueConsumer(queue));
        }
        self.add_queue_consumer(cx, key, &queue, consume)
    }

    /// Validates a `basic.consume` of a queue or stream, starts the consumer and sends the reply.
    fn add_queue_consumer(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        queue_name: &Name,
        consume: Consume,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.clients.channels.get(&key) else {
            return Ok(());
        };

        let (queue_id, name) = self.find_accessible_queue(key, queue_name)?;
        let prefetch = channel.prefetch_next;
        let Some(queue) = self.queues.by_id.get(&queue_id) else {
            return Ok(());
        };
        check_argument_levels(&consume.arguments, self.queues.feature_level)
            .map_err(|error| error.into_refusal(Object::Queue(name.clone())))?;
        let options = ConsumeArguments::parse(&name, &consume.arguments, queue.type_name())?;
        let stream_options = if queue.role.is_stream() {
            Some(self.check_stream_consumer(
                cx,
                channel,
                &name,
                consume.no_ack,
                &consume.arguments,
            )?)
        } else {
            None
        };

        let exclusive = consume.exclusive && supports_exclusive_consumer(queue);
        if queue.has_exclusive_consumer || (exclusive && !can_become_exclusive(queue)) {
            return Err(Refusal::ExclusiveUse(name));
        }

        let timeout = if consume.no_ack {
            None
        } else {
            self.resolve_ack_timeout_ms(queue, options.timeout)
        };
        let consumer_id = ConsumerId(self.clients.next_consumer);
        self.clients.next_consumer += 1;
        let durable = queue.definition.durable;
        let next_sequence = queue.next_delivery_sequence();
        let (Some(channel_slot), Some(connection_slot)) = (
            self.clients.channels.slot_of(&key),
            self.clients.connections.slot_of(&key.connection),
        ) else {
            return Ok(());
        };

        self.monitoring.warn_of_misplaced_arguments(
            ArgumentTarget::Consumer,
            &consume.arguments,
            &Object::Queue(name),
        );
        let (tag, tag_index) =
            self.choose_consumer_tag(cx, queue_id, &consume, stream_options.as_ref());

        let link_hash = forwarding::consumer_link_hash(&consume.arguments);
        let stream_consumer_name = stream_options
            .as_ref()
            .and_then(|options| options.name.as_ref());
        // A link gets an identifier with each message, by which its destination detects duplicates.
        let id_generator = if link_hash.is_some() {
            Some(Box::new(self.create_message_id_generator(
                cx,
                queue_id,
                stream_consumer_name,
                consume.entropy,
            )))
        } else {
            None
        };

        let allowance = self.clients.initial_allowance(key, consume.no_ack);
        let consumer = Consumer {
            channel: key,
            channel_slot,
            connection_slot,
            tag: tag.clone(),
            queue: queue_id,
            no_ack: consume.no_ack,
            exclusive,
            priority: options.priority,
            prefetch,
            unsettled_max: Consumer::unsettled_limit(prefetch, allowance),
            unsettled: 0,
            last_served: 0,
            ack_timeout: timeout.map(|timeout| Box::new(AckTimeout::new(timeout))),
            id_generator,
            arguments: consume.arguments,
        };
        let recipient = self.register_consumer(consumer_id, consumer);
        if let Some(channel) = self.clients.channels.get_mut(&key) {
            channel.consumers.insert(tag.clone(), consumer_id);
            if let Some(link_hash) = link_hash {
                channel.link_source = Some(LinkSource::new(queue_id, link_hash));
            }
            channel.reads_streams |= stream_options.is_some();
        }

        // The next leader must know whether an auto-delete queue has had a consumer. A link is never resumed,
        // so its source waits for it as if it were new.
        if link_hash.is_none() {
            self.record_queue_consumer(cx.log, queue_id);
        }
        self.update_hold_for_consumer(key, queue_id, cx.log);
        self.record_channel_user_as_reader(cx, key, queue_id);
        if let Some(arguments) = stream_options {
            self.streams.add_stream_consumer(
                &self.queues,
                &self.settings,
                queue_id,
                recipient,
                arguments,
            );
        } else if durable {
            // Write the watermark now, so that its commit is under way before the first delivery.
            self.advance_delivery_watermark(cx, queue_id, next_sequence);
        }

        let offset_index = self
            .commit_offset(cx.log, queue_id, consumer_id)
            .unwrap_or(NO_COMMIT_WAIT);
        let after = self.topology_index.max(offset_index).max(tag_index);
        cx.send_reply(
            key,
            consume.nowait,
            after,
            Reply::ConsumeOk { consumer_tag: tag },
        );
        self.queues.schedule_queue(queue_id);
        Ok(())
    }

    /// Returns the client's consumer tag, or a generated one, and the journal index that the reply
    /// must wait for. A generated tag can encode the position at which a stream consumer starts,
    /// and only such a tag needs a wait.
    fn choose_consumer_tag(
        &mut self,
        cx: &mut Context<'_>,
        queue_id: QueueId,
        consume: &Consume,
        stream_options: Option<&StreamConsumerArguments>,
    ) -> (Name, u64) {
        if !consume.consumer_tag.is_empty() {
            return (consume.consumer_tag.clone(), NO_COMMIT_WAIT);
        }
        self.stream_position_tag(
            cx,
            queue_id,
            &consume.arguments,
            stream_options,
            consume.entropy,
        )
        .unwrap_or_else(|| (generated_name("amq.ctag-", consume.entropy), NO_COMMIT_WAIT))
    }

    /// Returns the acknowledgement timeout that the consumer requested, or else the queue's
    /// timeout, or else the server's default, which does not apply to streams. A value of 0
    /// disables the timeout.
    fn resolve_ack_timeout_ms(&self, queue: &Queue, requested: Option<u64>) -> Option<u64> {
        let server_default = if queue.role.is_stream() {
            None
        } else {
            self.settings.rules.consumer_timeout_ms
        };
        requested
            .or(queue.settings.consumer_timeout)
            .or(server_default)
            .filter(|timeout| *timeout > 0)
    }

    /// Records that the channel's user reads the queue, so that the queue is put on hold if the
    /// user loses access.
    pub(super) fn record_channel_user_as_reader(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        queue: QueueId,
    ) {
        let is_reader = true;
        self.record_queue_user(key, queue, is_reader, cx.log);
    }

    /// Adds a new consumer to the shard and to its queue.
    fn register_consumer(&mut self, id: ConsumerId, consumer: Consumer) -> ConsumerRef {
        self.monitoring.emit_consumer_event(
            &self.queues,
            &self.settings,
            "consumer.created",
            &consumer,
        );
        let Consumer {
            queue: queue_id,
            priority,
            exclusive,
            ..
        } = consumer;
        let recipient = ConsumerRef {
            consumer: id,
            slot: self.clients.consumers.insert(id, consumer),
        };
        if let Some(queue) = self.queues.by_id.get_mut(&queue_id) {
            queue.consumers.add(recipient, priority);
            queue.has_exclusive_consumer = exclusive;
        }
        recipient
    }

    pub(crate) fn handle_basic_cancel(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        consumer_tag: Name,
        nowait: bool,
    ) {
        if let Some(notice) = RelayNotice::from_tag(consumer_tag.as_bytes())
            && nowait
        {
            return self.handle_relay_notice(cx, key, notice);
        }
        // A link that was deleted cancels this special tag to report that it no longer needs its
        // queue.
        if consumer_tag.as_bytes() == forwarding::RELEASE_TAG.as_bytes()
            && let Some(channel) = self.clients.channels.get_mut(&key)
            && let Some(source) = &mut channel.link_source
        {
            source.is_link_deleted = true;
        }

        let channel = self.clients.channels.get(&key);
        let consumer = channel.and_then(|channel| channel.consumers.get(&consumer_tag).copied());
        let was_reply_consumer = self.clients.cancel_reply_consumer(key, &consumer_tag);
        if !was_reply_consumer && let Some(consumer) = consumer {
            self.remove_consumer(cx, consumer);
        }
        cx.send_reply(
            key,
            nowait,
            self.topology_index,
            Reply::CancelOk { consumer_tag },
        );
    }

    /// Removes a consumer. An auto-delete queue is deleted with its last consumer.
    pub(crate) fn remove_consumer(&mut self, cx: &mut Context<'_>, id: ConsumerId) {
        let Some(consumer) = self.delivery_settler().take_consumer(id) else {
            return;
        };
        if let Some(channel) = self.clients.channels.get_mut(&consumer.channel) {
            channel.consumers.remove(&consumer.tag);
        }
        if !self.lockout.is_on_hold(consumer.queue) {
            // A queue remembers only a few users, so this reader may have been displaced since the
            // consumer began. Record it again.
            self.record_channel_user_as_reader(cx, consumer.channel, consumer.queue);
        }

        self.hold_link_source(consumer.channel, cx.log);
        self.fence_queue(cx.log, consumer.channel.connection, consumer.queue);
        let is_closed_by_broker = self
            .clients
            .is_closed_by_broker(consumer.channel.connection);
        let is_source_in_cluster = self
            .queues
            .by_id
            .get(&consumer.queue)
            .is_some_and(|queue| self.is_source_in_cluster(queue));
        let link_returns = self.queues.is_replicated
            && (is_closed_by_broker || self.lockout.is_active)
            && self.link_source(consumer.channel).is_some();
        let Some(queue) = self.queues.by_id.get_mut(&consumer.queue) else {
            return;
        };
        queue.consumers.remove(id);
        if let Some(groups) = &mut queue.message_groups {
            groups.remove_consumer(id);
        }

        if consumer.exclusive {
            queue.has_exclusive_consumer = false;
        }
        if queue.consumers.has_no_consumers() {
            queue.unused_since = cx.now;
            let awaits_reconnection = (is_closed_by_broker && queue.is_durable())
                || link_returns
                || self.lockout.is_on_hold(consumer.queue)
                || queue.is_paused();
            if queue.definition.auto_delete && !awaits_reconnection {
                if !self.lockout.prevents_deletion(queue) && !is_source_in_cluster {
                    self.delete_queue(cx, consumer.queue);
                    return;
                }
                // A link still needs the queue, so its deletion is postponed.
                self.lockout.preserved_link_sources.insert(consumer.queue);
            }
            // The journaled watermark runs ahead of deliveries. Record the exact position now, so
            // that a crash does not flag undelivered messages as redelivered.
            let is_watermark_ahead = queue
                .watermarks
                .actual_watermarks_if_lower()
                .next()
                .is_some();
            if is_watermark_ahead && cx.log.has_room(0) {
                self.journal_delivery_watermarks(consumer.queue, cx.log);
            }
        }
        self.queues.schedule_queue(consumer.queue);
    }
}

impl DeliverySettler<'_> {
    /// Removes the consumers of a queue that is about to be deleted. Returns the consumers whose
    /// connections support `basic.cancel` notifications.
    pub(crate) fn take_consumers(&mut self, id: QueueId) -> Vec<Consumer> {
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return Vec::new();
        };
        let mut cancelled = Vec::new();
        for recipient in queue.consumers.take_all() {
            let Some(consumer) = self.take_consumer(recipient.consumer) else {
                continue;
            };

            let key = consumer.channel;
            let Some(channel) = self.clients.channels.get_mut(&key) else {
                continue;
            };
            channel.consumers.remove(&consumer.tag);
            if self
                .clients
                .connections
                .get(&key.connection)
                .is_some_and(|connection| connection.cancel_notify)
            {
                cancelled.push(consumer);
            }
        }
        cancelled
    }
}

impl Clients {
    pub(crate) fn set_qos(
        &mut self,
        cx: &mut Context<'_>,
        queues: &mut Queues,
        key: ChannelKey,
        prefetch_size: u32,
        prefetch_count: u16,
        global: bool,
    ) -> Result<(), Refusal> {
        if prefetch_size != 0 {
            return Err(Refusal::PrefetchSize(prefetch_size));
        }
        let Some(channel) = self.channels.get_mut(&key) else {
            return Ok(());
        };
        if global {
            channel.prefetch_channel = u64::from(prefetch_count);
            self.schedule_channel_queues(queues, key);
        } else {
            let prefetch = u64::from(prefetch_count);
            let previous = std::mem::replace(&mut channel.prefetch_next, prefetch);

            // Only an increase matters: no running consumer has a lower prefetch limit than
            // `previous`.
            if is_higher_prefetch(prefetch, previous) {
                self.raise_prefetch(queues, key, prefetch);
            }
        }
        cx.send_to_channel(key, NO_COMMIT_WAIT, Output::Reply(Reply::QosOk));
        Ok(())
    }

    /// Raises the prefetch limits of a channel's running consumers. The Celery task queue relies on
    /// this to receive more tasks while it keeps scheduled tasks unacknowledged.
    fn raise_prefetch(&mut self, queues: &mut Queues, key: ChannelKey, prefetch: u64) {
        let channel = self.channels.get(&key).into_iter();
        for id in channel.flat_map(|channel| channel.consumers.values()) {
            if let Some(consumer) = self.consumers.get_mut(id)
                && is_higher_prefetch(prefetch, consumer.prefetch)
            {
                consumer.raise_prefetch(prefetch);
            }
        }
        self.schedule_channel_queues(queues, key);
    }
}

/// Streams, and quorum queues with a single active consumer, ignore the exclusive flag.
fn supports_exclusive_consumer(queue: &Queue) -> bool {
    !queue.is_single_active_quorum() && !queue.role.is_stream()
}

fn can_become_exclusive(queue: &Queue) -> bool {
    !queue.consumers.is_single_active_consumer() && queue.consumers.has_no_consumers()
}

/// Compares two prefetch limits, of which 0 means no limit.
fn is_higher_prefetch(limit: u64, other: u64) -> bool {
    other != 0 && (limit == 0 || limit > other)
}

/// Sends `basic.cancel` to the consumers of a deleted queue, once the deletion is committed.
pub(crate) fn send_cancel_notifications(
    cx: &mut Context<'_>,
    topology_index: u64,
    cancelled: Vec<Consumer>,
) {
    for consumer in cancelled {
        let output = Output::Cancelled {
            consumer_tag: consumer.tag,
        };
        cx.send_to_channel(consumer.channel, topology_index, output);
    }
}
