//! The fast path for delivering to a queue's only consumer.
//!
//! A *run* is a series of consecutive entries at the head of the queue that are delivered together.
//! Limits are computed and counters are updated once for the whole run.
//!
//! Invariant: the deliveries and the resulting state are the same as with
//! [`DeliveryTarget::deliver_head`] for each entry. A run therefore ends before any entry that
//! needs extra work, such as expiry or a journal write.

use std::sync::Arc;

use menzil_model::{DeliveryTag, Message, Sequence};
use smallvec::SmallVec;

use super::{DeliveryContext, DeliveryTarget};
use crate::api::{Context, DeliveryRun, credit_bytes};
use crate::delivery::Delivery;
use crate::memory::SlotIndex;
use crate::queue::Queue;

/// The maximum number of messages in a run. It is small enough for the messages to stay in the CPU
/// cache while they are collected, sent and recorded.
const RUN_MESSAGES_MAX: usize = 64;

/// A run ends once it has used this much flow-control credit, which is returned as a whole when the
/// last of its messages has been sent.
const RUN_CREDIT_BYTES: u64 = 16 << 10;

/// The minimum number of deliverable messages for which a run is tried. For fewer messages, setting
/// up a run costs more than it saves.
const RUN_MESSAGES_MIN: u64 = 3;

impl DeliveryTarget<'_> {
    /// Delivers a run of entries from the head. Returns false if it delivered none.
    #[inline]
    pub(super) fn deliver_run(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut Queue,
        slot: SlotIndex,
        shard: &mut DeliveryContext<'_>,
    ) -> bool {
        let count_max = queue
            .index
            .ready_count()
            .min(self.consumer.remaining_prefetch())
            .min(self.channel.remaining_prefetch());
        if count_max < RUN_MESSAGES_MIN || self.needs_separate_deliveries(queue, shard) {
            return false;
        }

        let first_tag = DeliveryTag(self.channel.last_tag + 1);
        let Some((sequence, count)) = self.send_run(cx, queue, first_tag, count_max) else {
            return false;
        };
        let first = Delivery {
            tag: first_tag,
            queue: queue.definition.id,
            queue_slot: slot,
            sequence,
            consumer: Some(self.recipient),
        };
        self.record_run(cx.now, queue, shard, first, count);
        true
    }

    /// Whether each message needs work of its own: a shovel gets message identifiers, an AMQP 1.0
    /// link may limit the size, and monitoring may trace the message.
    #[inline]
    fn needs_separate_deliveries(&self, queue: &Queue, shard: &DeliveryContext<'_>) -> bool {
        if self.consumer.id_generator.is_some() || self.channel.has_size_limit() {
            return true;
        }
        shard.monitoring.observes_deliveries()
            && shard
                .monitoring
                .observes_next_entries(queue, RUN_MESSAGES_MAX as u64)
    }

    /// Sends up to `count_max` entries and leaves them in the queue. Returns the first sequence and
    /// the number of entries, or `None` if it sent none.
    #[inline(never)]
    fn send_run(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut Queue,
        first_tag: DeliveryTag,
        count_max: u64,
    ) -> Option<(Sequence, usize)> {
        let count_max = usize::try_from(count_max).map_or(RUN_MESSAGES_MAX, |count_max| {
            count_max.min(RUN_MESSAGES_MAX)
        });
        let credit = u64::try_from(self.connection.usable_credit())
            .ok()?
            .min(RUN_CREDIT_BYTES);
        // Each message is paired with the journal index that must be committed before it is sent.
        let mut messages = SmallVec::<[(u64, &Arc<Message>); RUN_MESSAGES_MAX]>::new();
        let mut spent_credit = 0;
        for (item, message) in queue.index.next_run().take(count_max) {
            if spent_credit >= credit || item.has_expired(cx.now) {
                break;
            }

            let mut commit_index = queue.commit_wait.commit_index_for_delivery(item);
            if item.durable {
                // Stop if the journal must first record that this entry may have been delivered.
                if queue.must_advance_watermark(item) {
                    break;
                }
                commit_index = commit_index.max(queue.watermarks.record_delivery(item.sequence));
            }
            spent_credit += credit_bytes(message);
            messages.push((commit_index, message));
        }
        if messages.is_empty() {
            return None;
        }

        let first = queue.index.head()?;
        self.connection.spend_flow_credit(spent_credit);
        cx.effects.deliver_run(&DeliveryRun {
            to: self.consumer.channel,
            consumer_tag: &self.consumer.tag,
            first_tag,
            messages: &messages,
        });
        Some((first.sequence, messages.len()))
    }

    /// Takes the sent entries from the queue, and settles them or registers them as unacknowledged.
    #[inline(never)]
    fn record_run(
        &mut self,
        now: u64,
        queue: &mut Queue,
        shard: &mut DeliveryContext<'_>,
        first: Delivery,
        length: usize,
    ) {
        let count = length as u64;
        queue.index.take_run(length, shard.settle_context.pool);
        queue.memory.mark_recently_used();
        queue.counters.delivered += count;
        shard.counters.delivered += count;
        self.channel.last_tag += count;
        if self.consumer.no_ack {
            queue.delivery_counters.no_ack += count;
            self.channel.delivery_counters.no_ack += count;
            // `manners` holds the shard's counts of deliveries by kind.
            shard.counters.manners.no_ack += count;
            let is_automatic = true;
            shard.counters.acknowledged += queue.acknowledge_run(
                first.sequence,
                count,
                is_automatic,
                &mut shard.settle_context,
            );
            return;
        }

        let needs_ack_timer = self.consumer.record_deliveries(first.tag, count, now);
        if needs_ack_timer {
            shard.pending_ack_timers.push(self.recipient.consumer);
        }
        self.channel.consumer_unacked += count;
        self.channel.deliveries.insert_run(first, length);
    }
}
