//! The fast path for publishes that every target queue accepts without dropping an entry.
//!
//! The message stays in the caller's buffer. It is written to the journal from there, and a waiting
//! consumer receives it from there without the entry being enqueued. It is copied only when it must
//! be kept: in a queue or, for a transient message, among the unacknowledged entries. The result is
//! the same as enqueueing and then delivering it.
//!
//! An *entry* is a message's place in a queue. A *route* holds the target queues of a publish, and
//! a channel caches its last route.

use std::sync::Arc;

use menzil_model::fact::{Chunks, Entries, Entry, Extent, Origin, PublishedRef};
use menzil_model::{DeliveryTag, Message, QueueId, Sequence};

use super::NO_COMMIT_WAIT;
use crate::api::{
    Body, ChannelKey, Context, DELIVERY_OVERHEAD_BYTES, DeliveryContent, DeliveryRef, PublishRef,
};
use crate::delivery::{ChannelMode, ConsumerRef, Delivery};
use crate::memory::{MessagePool, SlotIndex};
use crate::publish_rules as rules;
use crate::queue::{Queue, QueueItem};
use crate::routing::Route;
use crate::shard::deliver::{AvailableConsumer, ConsumerLookup, Dispatcher};
use crate::shard::queues::NewlyRetainedMessage;
use crate::shard::{Queues, Shard};

/// A publish on the fast path.
struct FastPathPublish<'a> {
    publish: &'a PublishRef<'a>,
    route: &'a Route,
    body: &'a [u8],
    extent: Extent,
    /// The message's journal record; the index is 0 if it is not written.
    origin: Origin,
    /// An owned copy of the message, created when a queue first needs to keep it.
    message: Option<Arc<Message>>,
}

impl<'a> FastPathPublish<'a> {
    /// Returns `None` if the body is not contiguous, or is too large for one record or for its recipients to copy.
    #[inline]
    fn try_new(publish: &'a PublishRef<'a>, route: &'a Route, chunk_bytes: usize) -> Option<Self> {
        let body = match publish.body {
            Body::Whole(body) if body.len() <= chunk_bytes => body,
            Body::Whole(_) | Body::Parts(_) => return None,
        };
        if rules::must_share_body(body.len() as u64, route.targets.len()) {
            return None;
        }
        let extent = Extent {
            body_bytes: body.len() as u64,
            total_bytes: publish.total_bytes(),
            chunks: Chunks::default(),
        };
        Some(Self {
            publish,
            route,
            body,
            extent,
            origin: Origin::default(),
            message: None,
        })
    }

    /// Returns an owned copy of the message. All target queues share the same copy.
    fn shared_message(&mut self, pool: &mut MessagePool) -> Arc<Message> {
        // With a single target queue, caching the message would only add a reference count update.
        if self.route.targets.len() == 1 {
            return pool.build_message(self.publish);
        }
        Arc::clone(
            self.message
                .get_or_insert_with(|| pool.build_message(self.publish)),
        )
    }

    #[inline]
    fn is_journaled(&self) -> bool {
        self.origin.index != 0
    }

    #[inline]
    fn queue_item(&self, entry: &Entry) -> QueueItem {
        QueueItem::from_entry(entry, self.origin, self.extent)
    }
}

impl Shard {
    /// Publishes on the fast path if the channel's last route can be reused. Returns false, without
    /// publishing, if the fast path does not apply.
    #[inline]
    pub(crate) fn try_publish_via_cached_route(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        slot: SlotIndex,
        publish: &PublishRef<'_>,
    ) -> bool {
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return false;
        };
        let confirm_sequence = match &channel.mode {
            ChannelMode::Plain => None,
            ChannelMode::Confirm { last } => Some(last + 1),
            ChannelMode::Transaction(_) => return false,
        };
        // A blocked channel must queue the publish, and messages with identifiers from a shovel
        // need duplicate detection.
        if channel.blocked_requests.is_some() || channel.publish_ids.is_some() {
            return false;
        }
        // The route is taken out of the channel so that the shard can be borrowed. It is put back
        // below.
        let Some(mut route) = channel.route.take() else {
            return false;
        };

        let is_published = self.reuse_route(key, publish, &mut route)
            && route.is_fast_path
            && self.dispatcher().try_publish_on_fast_path(
                cx,
                key,
                publish,
                &route,
                confirm_sequence,
            );
        if is_published {
            self.queues.counters.published += 1;
            self.budget.spend_on_recipients(route.targets.len());
        }
        if let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) {
            if is_published {
                // The internal queues in which exchanges retain messages are not recipients.
                let recipient_count = route.targets.len() - route.retention_store_count;
                // The flag matters only for an unroutable message, which never takes this path.
                let mandatory = false;
                channel.publishes.count_publish(recipient_count, mandatory);
                self.topology
                    .count_publish(route.exchange, recipient_count, mandatory);
                if let ChannelMode::Confirm { last } = &mut channel.mode {
                    *last += 1;
                }
            }
            channel.route = Some(route);
        }
        is_published
    }
}

impl Dispatcher<'_> {
    /// Publishes an unmodified message to queues that have room for it. Returns false, without
    /// publishing, if the general path must decide.
    #[inline]
    pub(crate) fn try_publish_on_fast_path(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        route: &Route,
        confirm_sequence: Option<u64>,
    ) -> bool {
        let Some(mut incoming) =
            FastPathPublish::try_new(publish, route, self.settings.chunk_bytes)
        else {
            return false;
        };
        if route.summary.has_limit
            && !self
                .queues
                .is_within_limits(&route.targets, &incoming.extent)
        {
            return false;
        }
        if !route.is_durable {
            self.queues.has_transient_messages = true;
        } else if !self.queues.journal_fast_path_publish(
            cx,
            &mut incoming,
            confirm_sequence.is_some(),
        ) {
            return false;
        }

        // The message is not a duplicate, so its confirm waits for no earlier message's record.
        let after = rules::confirm_commit_index(incoming.origin.index, NO_COMMIT_WAIT);
        self.queues
            .send_publish_ack(cx, key, confirm_sequence, after);
        if !route.is_unroutable() {
            self.queues.counters.routed += 1;
        }
        for &(id, slot) in &route.targets {
            self.deliver_or_enqueue(cx, &mut incoming, id, slot);
        }
        true
    }

    /// Delivers or enqueues the message for one target queue.
    #[inline]
    fn deliver_or_enqueue(
        &mut self,
        cx: &mut Context<'_>,
        incoming: &mut FastPathPublish<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) {
        if !self.deliver_directly(cx, incoming, id, slot)
            && let Some(entry) = self
                .queues
                .queue_entry_for_route(cx, id, slot, incoming.route)
        {
            self.queues
                .enqueue_on_fast_path(cx.now, incoming, id, slot, &entry);
        }
    }

    /// Delivers the message directly to the next consumer if no entry is ready or being requeued.
    /// Returns whether it did.
    fn deliver_directly(
        &mut self,
        cx: &mut Context<'_>,
        incoming: &mut FastPathPublish<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> bool {
        let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) else {
            return false;
        };
        if !allows_direct_delivery(queue) {
            return false;
        }

        let sequence = if incoming.route.has_ttl_or_order {
            sequence_for_route(queue, incoming.route, cx.now)
        } else {
            queue.default_sequence()
        };
        let durable = rules::is_entry_durable(queue, incoming.is_journaled());
        // If the journal must first record that the entry may be delivered, enqueue the message and
        // dispatch it normally.
        if durable
            && queue
                .watermarks
                .next_watermark_to_journal(sequence)
                .is_some()
        {
            return false;
        }

        let lookup = ConsumerLookup {
            consumers: &self.clients.consumers,
            connections: &self.clients.connections,
            channels: &self.clients.channels,
        };
        let Some(AvailableConsumer {
            position,
            recipient,
            consumer,
        }) = lookup.find_available_consumer(queue)
        else {
            return false;
        };
        // A shovel or federation link needs a message identifier, which only normal dispatch adds.
        if consumer.id_generator.is_some() {
            return false;
        }

        queue.consumers.advance_round_robin_past(position);
        let to = consumer.channel;
        let Some(channel) = self
            .clients
            .channels
            .get_by_slot_mut(consumer.channel_slot, to)
        else {
            return false;
        };

        let delivery_tag = channel.next_delivery_tag();
        let watermark_index = if durable {
            queue.watermarks.record_delivery(sequence)
        } else {
            NO_COMMIT_WAIT
        };

        let queue_index = queue.commit_wait.commit_index_for_transient();
        let after = rules::delivery_commit_index(
            incoming.origin.index.max(queue_index),
            watermark_index,
            self.queues.is_replicated,
        );

        // Update the queue as if the entry had been enqueued and then delivered.
        if incoming.route.has_ttl_or_order {
            queue.order.record_sequence(sequence);
        }
        queue.record_arrival(self.queues.arrival_second);
        queue.next_sequence += 1;
        queue.counters.entered += 1;
        queue.counters.delivered += 1;
        self.queues.counters.delivered += 1;
        if let Some(connection) = self
            .clients
            .connections
            .get_by_slot_mut(consumer.connection_slot, to.connection)
        {
            connection.spend_flow_credit(incoming.extent.total_bytes + DELIVERY_OVERHEAD_BYTES);
        }

        let redelivered = false;
        if self.monitoring.is_tracing() {
            let message = incoming.publish.message(self.settings.chunk_bytes);
            self.monitoring
                .trace_delivery(to, &queue.definition.name, &message, redelivered);
        }
        cx.effects.deliver(&DeliveryRef {
            to,
            after,
            consumer_tag: &consumer.tag,
            delivery_tag,
            redelivered,
            properties: None,
            content: DeliveryContent::Passing {
                publish: incoming.publish,
                envelope: incoming.route.envelope_id,
            },
        });
        // A message over an AMQP 1.0 link's size limit ends the link, which must get no further
        // deliveries.
        if channel.has_size_limit() {
            channel.revoke_credit_if_ended(to, cx.effects);
        }

        if consumer.no_ack {
            queue.counters.acknowledged += 1;
            self.queues.counters.acknowledged += 1;
            queue.delivery_counters.no_ack += 1;
            channel.delivery_counters.no_ack += 1;
            // `manners` holds the shard's counts of deliveries by kind.
            self.queues.counters.manners.no_ack += 1;
            // The message is acknowledged and was never written, so nothing remains to be recorded.
            if !incoming.is_journaled() {
                return true;
            }
        }

        let entry = Entry {
            queue: id,
            sequence,
            expires_at: queue.expires_at(cx.now, incoming.route.ttl),
            durable,
        };
        if consumer.no_ack {
            // Release the entry's reference to the journal record.
            self.queues
                .pending_releases
                .add_removed_entry(&incoming.queue_item(&entry));
            if durable {
                self.queues.settle_batch.add_auto_ack(id, sequence);
            }
        } else {
            self.track_direct_delivery(cx.now, incoming, slot, &entry, recipient, delivery_tag);
        }
        true
    }

    /// Registers a directly delivered entry as unacknowledged.
    #[expect(
        clippy::inline_always,
        reason = "a call adds 1 % to a persistent message"
    )]
    #[inline(always)]
    fn track_direct_delivery(
        &mut self,
        now: u64,
        incoming: &mut FastPathPublish<'_>,
        slot: SlotIndex,
        entry: &Entry,
        recipient: ConsumerRef,
        tag: DeliveryTag,
    ) {
        let id = entry.queue;
        let item = incoming.queue_item(entry);
        // A message that is on disk is not kept in memory; it is read again if it is requeued.
        let message =
            (!item.is_on_disk()).then(|| incoming.shared_message(&mut self.queues.message_pool));
        if let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) {
            queue.memory.mark_recently_used();
            queue.index.insert_unacked(item, message);
            if queue.memory.is_usage_stale(&queue.index) {
                self.queues.update_message_memory_usage(id, slot);
            }
        }

        let delivery = Delivery {
            tag,
            queue: id,
            queue_slot: slot,
            sequence: entry.sequence,
            consumer: Some(recipient),
        };
        self.clients
            .track_unacked_delivery(self.queues, now, recipient, delivery);
    }
}

impl Queues {
    /// Whether every queue stays within its length limits with a message of this size, and is not
    /// being trimmed after a requeue.
    #[inline]
    pub(crate) fn is_within_limits(&self, targets: &[(QueueId, SlotIndex)], size: &Extent) -> bool {
        targets.iter().all(|&(id, slot)| {
            let Some(queue) = self.by_id.get_by_slot(slot, id) else {
                return false;
            };
            let bytes = queue.size_for_byte_limit(size.body_bytes, size.total_bytes);
            !rules::exceeds_limit(queue, rules::PendingTotals::NONE, bytes)
                && !self.over_limit.has_not_resumed_deliveries(id)
        })
    }

    /// Writes the message to the journal. Returns false if the disk is full.
    fn journal_fast_path_publish(
        &mut self,
        cx: &mut Context<'_>,
        incoming: &mut FastPathPublish<'_>,
        is_confirmed: bool,
    ) -> bool {
        let is_persistent = true;
        if !rules::fits_on_disk(cx.log, is_persistent, incoming.extent.total_bytes) {
            return false;
        }
        let publish = incoming.publish;
        let route = incoming.route;
        let mut entries = Entries::new();
        for &(id, slot) in &route.targets {
            if let Some(entry) = self.queue_entry_for_route(cx, id, slot, route) {
                entries.push(entry);
            }
        }

        let published = PublishedRef {
            exchange: publish.exchange,
            routing_key: publish.routing_key,
            properties: publish.properties,
            notes: &[],
            body: incoming.body,
            extent: incoming.extent,
            entries: &entries,
        };
        let references = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        // Buffered acknowledgements go first, because a confirm also guarantees that they are on
        // disk.
        rules::flush_settlements(&mut self.settle_batch, cx.log, is_confirmed);
        incoming.origin.index = cx.log.append_published(&published, references);
        true
    }

    /// Adds the entry to its queue, and schedules the queue only if the entry may cause a delivery
    /// or needs an earlier timer.
    fn enqueue_on_fast_path(
        &mut self,
        now: u64,
        incoming: &mut FastPathPublish<'_>,
        id: QueueId,
        slot: SlotIndex,
        entry: &Entry,
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        queue.record_arrival(self.arrival_second);
        let had_ready_entries = queue.index.ready_count() > 0;
        if incoming.route.has_ttl_or_order {
            queue.advance_sequence_past(entry.sequence);
        } else {
            queue.next_sequence += 1;
        }

        queue.counters.entered += 1;
        let item = incoming.queue_item(entry);
        let memory_limit = self.content_memory.memory_limit_for_entry(
            queue,
            &item,
            !queue.consumers.has_no_consumers(),
        );
        queue
            .index
            .insert_with_lazy_message(item, memory_limit, || {
                Some(incoming.shared_message(&mut self.message_pool))
            });
        // A replay of an exchange's retained messages must also see those that arrive meanwhile.
        if queue.is_being_replayed() {
            let message = incoming.shared_message(&mut self.message_pool);
            self.newly_retained.push(NewlyRetainedMessage {
                store: id,
                item,
                message,
            });
        }

        // A message with a higher priority may overtake the messages that are being read from disk.
        let is_behind_head = had_ready_entries && !queue.may_be_new_head(entry.sequence);
        let is_covered_by_timer = |at| queue.timer_covers_expiry(now, at);
        let can_skip_scheduling = is_behind_head
            && entry.expires_at.is_none_or(is_covered_by_timer)
            && !queue.role.is_delay_or_retention_queue();
        if can_skip_scheduling {
            // No dispatch is needed: a consumer with capacity would already have emptied the queue.
            if item.is_on_disk() || queue.memory.is_usage_stale(&queue.index) {
                self.update_message_memory_usage(id, slot);
            }
        } else {
            self.schedule_queue_at_slot(id, slot);
        }
    }

    /// Builds the entry for appending a message with this route to the queue.
    #[inline]
    fn queue_entry_for_route(
        &self,
        cx: &Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        route: &Route,
    ) -> Option<Entry> {
        let queue = self.by_id.get_by_slot(slot, id)?;
        let (sequence, expires_at) = if route.has_ttl_or_order {
            let expires_at = queue.expires_at(cx.now, route.ttl);
            (sequence_for_route(queue, route, cx.now), expires_at)
        } else {
            (queue.default_sequence(), None)
        };
        Some(Entry {
            queue: id,
            sequence,
            expires_at,
            durable: rules::is_entry_durable(queue, route.is_durable),
        })
    }
}

/// Whether the queue has a consumer, and no entry that a new message would overtake.
#[inline]
fn allows_direct_delivery(queue: &Queue) -> bool {
    queue.index.ready_count() == 0
        && !queue.consumers.eligible_consumers().is_empty()
        && queue.deferred_requeues.is_none()
}

/// Returns the sequence that a message with this route gets in the queue.
#[inline]
fn sequence_for_route(queue: &Queue, route: &Route, now: u64) -> Sequence {
    if !route.has_priority && queue.order.uses_default_sequence() {
        return queue.default_sequence();
    }
    let priority = queue
        .order
        .effective_priority(route.priority, || route.has_priority);
    let pending_count = 0;
    queue.sequence_for_new_message(priority, now, pending_count)
}
