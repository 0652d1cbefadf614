//! Delivery from a stream to AMQP consumers, one message at a time.
//!
//! A *reader* holds a consumer's position in the stream. An *entry* of the stream holds one message
//! or a batch. A *named* consumer has its offset stored by the broker, and resumes after it.

use std::sync::Arc;

use menzil_amqp1_codec::Selector;
use menzil_model::fact::QueueDefinition;
use menzil_model::{DeliveryTag, Message, QueueId, Sequence};

use super::{StopReason, StreamDispatcher, StreamSnapshot, skip_filtered_out_entries};
use crate::api::forwarding::{SYNC_PERIOD, redeliveries_after_crash_max};
use crate::api::{Context, DeliveryContent, DeliveryRef};
use crate::delivery::{Consumer, ConsumerRef, Delivery};
use crate::queue::Queue;
use crate::shard::DiscardReason;
use crate::shard::clients::Clients;
use crate::shard::monitoring::{DeliveryRecipient, Monitoring};
use crate::stream::{Reader, ReaderProtocol, Stream, StreamMessages, properties_with_offset};

/// The CPU cost of converting a message that is then not delivered, in steps of [`crate::budget`].
/// A cost for its bytes is added if a filter expression rejects it.
const CONVERSION_STEPS: u64 = 256;
const CONVERTED_BYTES_PER_STEP: u64 = 8;

/// The result of reading at a consumer's cursor.
enum NextMessage {
    Ready {
        offset: u64,
        /// The journal index of the message's record.
        index: u64,
        message: Arc<Message>,
    },
    /// The message cannot be decoded, or the consumer's filter expression rejects it.
    Skipped,
    NotInMemory,
    /// The message is in a batch that is not decompressed yet.
    Decompressing,
}

/// The position of a consumer's next message in the stream and in the journal.
#[derive(Clone, Copy)]
struct DeliveryPosition {
    offset: u64,
    /// The journal index of the message's record.
    index: u64,
    /// The journal index that must be committed before the message is delivered.
    commit_index: u64,
    /// The number of messages delivered since the consumer resumed from its stored offset; `None`
    /// if it did not resume from one.
    delivered_since_resume: Option<u64>,
}

impl DeliveryPosition {
    /// Whether the message is among the first after the consumer resumed. Only those can have been
    /// forwarded before a crash.
    fn may_repeat_after_crash(&self, consumer: &Consumer) -> bool {
        // A prefetch of 0 belongs to an AMQP 1.0 link, whose credit is not known in advance, so
        // assume the largest prefetch.
        let prefetch = match u16::try_from(consumer.prefetch) {
            Ok(0) | Err(_) => u16::MAX,
            Ok(prefetch) => prefetch,
        };
        let count_max = u64::from(redeliveries_after_crash_max(prefetch));
        self.delivered_since_resume
            .is_some_and(|count| count < count_max)
    }
}

impl StreamDispatcher<'_> {
    pub(super) fn deliver_to_amqp_consumer(
        &mut self,
        cx: &mut Context<'_>,
        snapshot: &StreamSnapshot,
        reader: &mut Reader,
        consumer_ref: ConsumerRef,
    ) -> StopReason {
        let stop = loop {
            let consumer = self
                .clients
                .consumers
                .get_by_slot(consumer_ref.slot, consumer_ref.consumer);
            let no_ack = match consumer {
                Some(consumer) if self.clients.can_accept_delivery(consumer) => consumer.no_ack,
                Some(_) | None => break StopReason::NoCredit,
            };
            if self.budget.is_exhausted() {
                break StopReason::BudgetExhausted;
            }

            match self.read_next_message(cx.now, snapshot, reader) {
                NextMessage::Ready {
                    offset,
                    index,
                    message,
                } => {
                    let delivered_since_resume = track_delivered_offset(reader, offset, no_ack);
                    let position = DeliveryPosition {
                        offset,
                        index,
                        commit_index: index.max(snapshot.commit_index_min),
                        delivered_since_resume,
                    };
                    reader.delivered += 1;
                    self.deliver_from_stream(cx, snapshot.id, consumer_ref, position, &message);
                }
                NextMessage::Skipped => {}
                NextMessage::NotInMemory => break StopReason::NotInMemory,
                // This return skips the release below, so the batch stays in the cache while the
                // reader waits.
                NextMessage::Decompressing => return StopReason::BudgetExhausted,
            }
        };
        if let ReaderProtocol::Consumer {
            messages: Some(messages),
            ..
        } = &mut reader.protocol
        {
            messages.release_decompressed_batch();
        }
        stop
    }

    /// Decodes the next message for an AMQP consumer, and moves the cursor past it.
    fn read_next_message(
        &mut self,
        now: u64,
        snapshot: &StreamSnapshot,
        reader: &mut Reader,
    ) -> NextMessage {
        let ReaderProtocol::Consumer {
            messages, selector, ..
        } = &mut reader.protocol
        else {
            return NextMessage::NotInMemory;
        };
        let cursor = &mut reader.cursor;
        let is_between_entries = messages.is_none();
        if is_between_entries {
            let filter = reader.filter.as_ref();
            skip_filtered_out_entries(cursor, filter, snapshot.first_offset, self.budget);
        }
        let start = cursor.next_offset;
        let Some(entry) = cursor.peek(snapshot.first_offset) else {
            return NextMessage::NotInMemory;
        };
        let index = entry.index;
        let end = entry.end_offset;
        let unread = messages.get_or_insert_with(|| {
            StreamMessages::new(&snapshot.name, &entry.loaded.message, start, end)
        });
        let cache = &mut self.streams.decompression_cache;
        if !unread.prepare_decompressed_batch(snapshot.id, cache, self.budget) {
            return NextMessage::Decompressing;
        }

        // If the entry yields fewer messages than it should, the rest count as undecodable.
        let (offset, message) = unread.next().unwrap_or((end - 1, None));
        self.budget.spend(std::mem::take(&mut unread.cost_steps));
        let count = (offset + 1).saturating_sub(cursor.next_offset);
        cursor.next_offset = offset + 1;
        if cursor.next_offset >= end {
            *messages = None;
        }

        let Some(message) = message else {
            let reason = DiscardReason::StreamUndecodable;
            self.monitoring
                .record_discard(self.queues, snapshot.id, reason, count);
            self.budget.spend(CONVERSION_STEPS);
            return NextMessage::Skipped;
        };
        if !selector.is_empty() && !self.matches_selector(now, selector, &message) {
            return NextMessage::Skipped;
        }
        NextMessage::Ready {
            offset,
            index,
            message,
        }
    }

    /// Evaluates a consumer's filter expression, and charges the work to the CPU budget.
    fn matches_selector(&mut self, now: u64, selector: &Selector, message: &Message) -> bool {
        let subject = (message.exchange(), message.properties());
        let mut steps = 0;
        let matches = selector.matches(subject, self.settings.to_wall_clock(now), &mut steps);
        self.budget.spend(steps);
        if !matches {
            self.budget
                .spend(CONVERSION_STEPS + message.body_bytes() / CONVERTED_BYTES_PER_STEP);
        }
        matches
    }

    /// Sends one message to an AMQP consumer, and tracks it if it must be acknowledged. Returns
    /// `None` if the consumer, its channel or the stream no longer exists.
    fn deliver_from_stream(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        consumer_ref: ConsumerRef,
        position: DeliveryPosition,
        message: &Arc<Message>,
    ) -> Option<()> {
        let consumers = &self.clients.consumers;
        let consumer = consumers.get_by_slot(consumer_ref.slot, consumer_ref.consumer)?;
        let to = consumer.channel;
        let no_ack = consumer.no_ack;
        let slot = self.queues.by_id.slot_of(&id)?;
        let channel_slot = consumer.channel_slot;
        let channel = self.clients.channels.get_by_slot_mut(channel_slot, to)?;
        let tag = channel.next_delivery_tag();
        let queue = self.queues.by_id.get_by_slot_mut(slot, id)?;

        let offset = position.offset;
        let properties = properties_with_offset(message, offset);
        emit_delivery(cx, queue, consumer, tag, position, message, &properties);
        if self.monitoring.observes_deliveries() {
            let stream = &queue.definition;
            self.monitoring.observe_stream_delivery(
                self.clients,
                consumer,
                stream,
                offset,
                message,
            );
        }

        self.clients.charge_flow_credit(to.connection, message);
        if no_ack {
            self.queues.count_auto_acked_deliveries(id, 1);
            let channel = self.clients.channels.get_by_slot_mut(channel_slot, to)?;
            // An AMQP 1.0 link with a size limit may have been ended because this message was too
            // large. It must then get no further deliveries.
            if channel.has_size_limit() {
                channel.revoke_credit_if_ended(to, cx.effects);
            }
            return Some(());
        }

        queue.counters.delivered += 1;
        self.queues.counters.delivered += 1;
        let delivery = Delivery {
            tag,
            queue: id,
            queue_slot: slot,
            sequence: Sequence(offset),
            consumer: Some(consumer_ref),
        };
        self.clients
            .track_unacked_delivery(self.queues, cx.now, consumer_ref, delivery);
        Some(())
    }
}

impl Monitoring {
    /// Reports a delivery to the message traces that are running.
    fn observe_stream_delivery(
        &mut self,
        clients: &Clients,
        consumer: &Consumer,
        stream: &QueueDefinition,
        offset: u64,
        message: &Message,
    ) {
        if self.is_tracing() {
            let redelivered = false;
            self.trace_delivery(consumer.channel, &stream.name, message, redelivered);
        }
        if let Some(recorder) = self.recorder_mut() {
            recorder.record_stream_delivery(stream.id, offset..offset + 1, || {
                let connection = clients.connections.get(&consumer.channel.connection)?;
                Some(DeliveryRecipient::for_consumer(consumer, &connection.user))
            });
        }
    }
}

/// Passes a message to the consumer's connection, with `properties` in place of its own.
fn emit_delivery(
    cx: &mut Context<'_>,
    queue: &mut Queue,
    consumer: &Consumer,
    tag: DeliveryTag,
    position: DeliveryPosition,
    message: &Arc<Message>,
    properties: &[u8],
) {
    let offset = position.offset;
    let message_id;
    let mut delivery = DeliveryRef {
        to: consumer.channel,
        after: position.commit_index,
        consumer_tag: &consumer.tag,
        delivery_tag: tag,
        redelivered: false,
        content: DeliveryContent::Stored(message),
        properties: Some(properties),
    };

    // A shovel or federation link gets the message's identifier in place of the consumer tag.
    if let Some(ids) = &consumer.id_generator
        && let Some(stream) = queue.role.stream_mut()
    {
        message_id = ids.message_id_for_stream_offset(offset, position.index, message);
        delivery.consumer_tag = &message_id;
        track_forwarded_delivery(stream, consumer, position, &mut delivery);
    }

    cx.effects.deliver(&delivery);
}

/// Records a delivery in a named consumer's offset tracker. If the consumer resumed from a stored
/// offset, returns the number of earlier deliveries since then.
fn track_delivered_offset(reader: &mut Reader, offset: u64, no_ack: bool) -> Option<u64> {
    let ReaderProtocol::Consumer {
        progress: Some(tracker),
        ..
    } = &mut reader.protocol
    else {
        return None;
    };
    if no_ack {
        tracker.has_changed = true;
    } else {
        tracker.unacked.insert(offset);
    }
    tracker.is_resumed.then_some(reader.delivered)
}

/// Records a delivery to a shovel or federation link, and marks it as redelivered if the message
/// may have been forwarded before.
fn track_forwarded_delivery(
    stream: &mut Stream,
    consumer: &Consumer,
    position: DeliveryPosition,
    delivery: &mut DeliveryRef<'_>,
) {
    let offset = position.offset;
    delivery.redelivered =
        offset < stream.forwarded_below && position.may_repeat_after_crash(consumer);
    stream.forwarded_below = stream.forwarded_below.max(offset + 1);
    // Periodically, a delivery waits until the stored offset is committed. This limits how
    // many messages a crash can cause to be repeated.
    if delivery.delivery_tag.0 % SYNC_PERIOD == 1 {
        delivery.after = delivery.after.max(stream.last_change_index);
    }
}
