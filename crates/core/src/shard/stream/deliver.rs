//! Delivery to the *readers* of a stream, which are AMQP consumers and stream protocol
//! subscriptions. Each reader has its own cursor, so it never waits for another reader. Readers
//! share the shard's CPU budget in a round-robin order, the *rotation*, and one that uses up the
//! budget goes to the end of that order.
//!
//! Invariant: a delivery waits for the commit of its entry, so no reader sees an offset that a
//! crash could give to another message.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_amqp1_codec::Selector;
use menzil_model::{Message, Name, QueueId, Sequence};

use super::Shard;
use crate::api::forwarding::{SYNC_PERIOD, redeliveries_after_crash_max};
use crate::api::{Context, DELIVERY_OVERHEAD_BYTES, DeliveryContent, DeliveryRef};
use crate::budget::CpuBudget;
use crate::delivery::{ConsumerId, ConsumerRef, Delivery};
use crate::shard::clients::Clients;
use crate::shard::monitoring::{DeliveryRecipient, Monitoring};
use crate::shard::queues::Queues;
use crate::shard::{DiscardReason, ShardSettings};
use crate::stream::{
    BatchMetadata, Chunk, Cursor, EntryAtCursor, Reader, ReaderProtocol, ReaderRoundRobin,
    StreamFilter, StreamMessages, StreamOutput, Streams, Subscription, properties_with_offset,
};

/// The protocol counts the entries of a chunk in 16 bits.
const CHUNK_ENTRIES_MAX: u64 = 65_535;

/// A chunk has one timestamp, which clients show for each of its messages. So its entries were
/// appended within this many milliseconds.
const CHUNK_SPAN_MS: u64 = 100;

/// The CPU cost of checking a reader or an entry without delivering, in steps of [`crate::budget`].
const VISIT_STEPS: u64 = 32;

/// The CPU cost of converting a message that is then not delivered, in steps of [`crate::budget`].
/// A cost for its bytes is added if a filter expression rejects it.
const CONVERSION_STEPS: u64 = 256;

/// The CPU cost of taking an entry that another reader has loaded, and of adding it to a chunk, in
/// steps of [`crate::budget`].
const SHARED_ENTRY_STEPS: u64 = 64;

/// Why delivery to a reader stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopReason {
    /// The reader can accept more, but its next entry is not in memory.
    NotInMemory,
    /// The reader has no credit or prefetch capacity left.
    Full,
    /// The shard's CPU budget is used up; delivery continues in a later call.
    Postponed,
}

/// A snapshot of the stream's state, used while its readers are served.
struct StreamSnapshot {
    id: QueueId,
    name: Name,
    /// The first retained offset.
    first: u64,
    /// The offset that the next appended message gets.
    end: u64,
    /// A journal index that every delivery waits for, in addition to that of its own entry.
    copied_index: u64,
    /// The first offset of the newest entry, and the stream's last journal index.
    last_entry: (u64, u64),
}

/// The position of a consumer's next message in the stream and in the journal.
#[derive(Clone, Copy)]
struct DeliveryPosition {
    offset: u64,
    /// The journal index of the message's record.
    index: u64,
    /// The journal index that must be committed before the message is delivered.
    after: u64,
    /// The number of messages delivered since the consumer resumed from its stored offset; `None`
    /// if it did not resume from one.
    since_resume: Option<u64>,
}

/// The parts of a shard that delivery to the readers of a stream uses.
struct StreamDispatcher<'a> {
    streams: &'a mut Streams,
    queues: &'a mut Queues,
    clients: &'a mut Clients,
    budget: &'a mut CpuBudget,
    monitoring: &'a mut Monitoring,
    settings: &'a ShardSettings,
    has_other_readers: bool,
}

impl Shard {
    /// Delivers the entries that are in memory, and requests those that the readers need next.
    pub(super) fn deliver_to_stream_readers(&mut self, cx: &mut Context<'_>, id: QueueId) {
        // The readers and their order are taken out temporarily, because serving them borrows the
        // whole shard.
        let Some(mut readers) = self.streams.readers.get_mut(&id).map(std::mem::take) else {
            return;
        };
        let mut rotation = self
            .streams
            .round_robins
            .get_mut(&id)
            .map(std::mem::take)
            .unwrap_or_default();
        let mut ended = Vec::new();
        for consumer in rotation.changed_consumers.drain(..) {
            if let Some(reader) = readers.get_mut(&consumer)
                && self.store_acknowledged_offset(cx.log, id, reader)
            {
                ended.push(consumer);
            }
        }

        if self.budget.is_exhausted() {
            self.streams.pending_streams.insert(id);
        } else if let Some(source) = self.queues.stream_snapshot(id) {
            self.deliver_to_waiting_readers(cx, &source, &mut rotation, &mut readers);
        }
        self.streams.round_robins.insert(id, rotation);
        self.streams.readers.insert(id, readers);
        for consumer in ended {
            self.streams.remove_reader(id, consumer);
        }
    }

    /// Serves each waiting reader once, as long as the shard's CPU budget lasts.
    fn deliver_to_waiting_readers(
        &mut self,
        cx: &mut Context<'_>,
        source: &StreamSnapshot,
        rotation: &mut ReaderRoundRobin,
        readers: &mut BTreeMap<ConsumerId, Reader>,
    ) {
        if rotation.end_offset != source.end {
            // The stream has new entries, so every reader is waiting again.
            rotation.end_offset = source.end;
            for (consumer, reader) in readers.iter_mut() {
                rotation.enqueue_reader(*consumer, reader);
            }
        }

        self.streams
            .decompression_cache
            .resume_decompression(&mut self.budget);
        let mut idle_visits = 0;
        let has_other_readers = readers.len() > 1;
        for _ in 0..rotation.waiting.len() {
            let Some(consumer) = rotation.waiting.pop_front() else {
                break;
            };
            let Some(reader) = readers.get_mut(&consumer) else {
                continue;
            };
            reader.is_scheduled = false;
            if reader.is_active() {
                let delivered = reader.delivered;
                let mut dispatcher = StreamDispatcher {
                    streams: &mut self.streams,
                    queues: &mut self.queues,
                    clients: &mut self.clients,
                    budget: &mut self.budget,
                    monitoring: &mut self.monitoring,
                    settings: &self.settings,
                    has_other_readers,
                };
                dispatcher.deliver_to_reader(cx, source, reader);
                if reader.delivered == delivered {
                    idle_visits += 1;
                }
                self.store_acknowledged_offset(cx.log, source.id, reader);
                if reader.cursor.next_offset < source.end {
                    rotation.enqueue_reader(consumer, reader);
                }
            }
            if self.budget.is_exhausted() {
                self.streams.pending_streams.insert(source.id);
                break;
            }
        }

        if rotation.waiting.is_empty() {
            // Every reader is at the end of the stream.
            self.streams.shared_entries.release_stream(source.id);
        }
        // The CPU time for readers that got nothing is charged after the loop. Otherwise many
        // readers without credit would use up the budget in every call.
        self.budget.spend(idle_visits * VISIT_STEPS);
        if self.budget.is_exhausted() {
            self.streams.last_busy_stream = Some(source.id);
        }
    }
}

impl StreamDispatcher<'_> {
    fn deliver_to_reader(
        &mut self,
        cx: &mut Context<'_>,
        source: &StreamSnapshot,
        reader: &mut Reader,
    ) {
        while self.deliver_and_read_ahead(cx, source, reader) {
            if self.budget.is_exhausted() {
                self.streams.pending_streams.insert(source.id);
                break;
            }
        }
        reader.cursor.shrink();
    }

    /// Delivers the entries in a reader's cursor, and then refills the cursor. Returns true if the
    /// reader ran out of entries and more may now be in memory.
    fn deliver_and_read_ahead(
        &mut self,
        cx: &mut Context<'_>,
        source: &StreamSnapshot,
        reader: &mut Reader,
    ) -> bool {
        let stop = match reader.protocol {
            ReaderProtocol::Consumer {
                consumer: Some(consumer_ref),
                ..
            } => self.deliver_to_amqp_consumer(cx, source, reader, consumer_ref),
            ReaderProtocol::Consumer { consumer: None, .. } => StopReason::Full,
            ReaderProtocol::Subscription(_) => self.deliver_to_subscription(cx, source, reader),
        };
        if stop == StopReason::Postponed {
            self.streams.pending_streams.insert(source.id);
        } else if stop == StopReason::Full && reader.cursor.next_offset >= source.end {
            // Delivery to this reader pauses here, so free the entries that it has consumed.
            reader.cursor.peek(source.first);
        }

        let missed = std::mem::take(&mut reader.cursor.missed_count);
        if missed > 0 {
            self.monitoring.record_discard(
                self.queues,
                source.id,
                DiscardReason::StreamRetention,
                missed,
            );
        }

        let idle_bytes_max = self.streams.idle_reader_buffer_bytes_max();
        if stop == StopReason::Full && reader.cursor.read_ahead_bytes() > idle_bytes_max {
            reader.drop_read_ahead(source.end);
        }
        // A reader that has just been served will soon want more, so its next entries are read
        // ahead.
        let may_read_ahead = reader.delivered > 0 && reader.cursor.read_ahead_bytes() > 0;
        if stop != StopReason::NotInMemory && !may_read_ahead {
            return false;
        }

        let shared_count = self.streams.read_ahead(
            self.queues,
            self.settings,
            cx,
            source.id,
            self.has_other_readers,
            &mut reader.cursor,
        );
        self.budget.spend(shared_count * SHARED_ENTRY_STEPS);
        stop == StopReason::NotInMemory && shared_count > 0
    }

    fn deliver_to_amqp_consumer(
        &mut self,
        cx: &mut Context<'_>,
        source: &StreamSnapshot,
        reader: &mut Reader,
        consumer_ref: ConsumerRef,
    ) -> StopReason {
        let Reader {
            cursor,
            filter,
            delivered,
            protocol:
                ReaderProtocol::Consumer {
                    messages,
                    selector,
                    progress,
                    ..
                },
            ..
        } = reader
        else {
            return StopReason::Full;
        };

        let no_ack = self
            .clients
            .consumers
            .get_by_slot(consumer_ref.slot, consumer_ref.consumer)
            .is_some_and(|consumer| consumer.no_ack);
        let stop = loop {
            let consumer = self
                .clients
                .consumers
                .get_by_slot(consumer_ref.slot, consumer_ref.consumer);
            if !consumer.is_some_and(|consumer| self.clients.can_accept_delivery(consumer)) {
                break StopReason::Full;
            }
            if self.budget.is_exhausted() {
                break StopReason::Postponed;
            }
            if messages.is_none() {
                skip_filtered_out_entries(cursor, filter.as_ref(), source.first, self.budget);
            }
            let from = cursor.next_offset;
            let Some(entry) = cursor.peek(source.first) else {
                break StopReason::NotInMemory;
            };
            let index = entry.index;
            let end = entry.end_offset;
            let unread = messages.get_or_insert_with(|| {
                StreamMessages::new(&source.name, &entry.loaded.message, from, end)
            });
            if !unread.prepare_decompressed_batch(
                source.id,
                &mut self.streams.decompression_cache,
                self.budget,
            ) {
                // This return skips the release below, so the batch stays in the cache while the
                // reader waits.
                return StopReason::Postponed;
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
                self.monitoring.record_discard(
                    self.queues,
                    source.id,
                    DiscardReason::StreamUndecodable,
                    count,
                );
                self.budget.spend(CONVERSION_STEPS);
                continue;
            };
            if !selector.is_empty() && !self.matches_selector(cx.now, selector, &message) {
                continue;
            }

            match progress {
                Some(progress) if no_ack => progress.has_changed = true,
                Some(progress) => {
                    progress.unacked.insert(offset);
                }
                None => {}
            }
            let is_resumed = progress
                .as_ref()
                .is_some_and(|progress| progress.is_resumed);
            let position = DeliveryPosition {
                offset,
                index,
                after: index.max(source.copied_index),
                since_resume: is_resumed.then_some(*delivered),
            };
            *delivered += 1;
            self.deliver_from_stream(cx, source.id, consumer_ref, position, &message);
        };
        if let Some(messages) = messages {
            messages.release_decompressed_batch();
        }
        stop
    }

    /// Evaluates a consumer's filter expression, and charges the work to the CPU budget.
    fn matches_selector(&mut self, now: u64, selector: &Selector, message: &Message) -> bool {
        let subject = (message.exchange(), message.properties());
        let mut steps = 0;
        let matches = selector.matches(subject, self.settings.to_wall_clock(now), &mut steps);
        self.budget.spend(steps);
        if !matches {
            self.budget
                .spend(CONVERSION_STEPS + message.body_bytes() / 8);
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
        let consumer = self
            .clients
            .consumers
            .get_by_slot(consumer_ref.slot, consumer_ref.consumer)?;
        let to = consumer.channel;
        let no_ack = consumer.no_ack;
        let slot = self.queues.by_id.slot_of(&id)?;
        let channel_slot = consumer.channel_slot;
        let tag = self
            .clients
            .channels
            .get_by_slot_mut(channel_slot, to)?
            .next_delivery_tag();
        let queue = self.queues.by_id.get_by_slot_mut(slot, id)?;
        let offset = position.offset;
        let message_id;
        let mut delivering = DeliveryRef {
            to,
            after: position.after,
            consumer_tag: &consumer.tag,
            delivery_tag: tag,
            redelivered: false,
            content: DeliveryContent::Stored(message),
            properties: Some(&properties_with_offset(message, offset)),
        };

        // A shovel or federation link gets the message's identifier in place of the consumer tag.
        if let Some(ids) = &consumer.id_generator
            && let Some(stream) = queue.role.stream_mut()
        {
            message_id = ids.message_id_for_stream_offset(offset, position.index, message);
            delivering.consumer_tag = &message_id;
            // The credit of an AMQP 1.0 link is not known in advance, so assume the largest
            // prefetch.
            let prefetch = u16::try_from(consumer.prefetch)
                .ok()
                .filter(|count| *count > 0);
            let count_max = redeliveries_after_crash_max(prefetch.unwrap_or(u16::MAX)).into();
            // Only the first messages after a resumption can have been forwarded before.
            delivering.redelivered = offset < stream.forwarded_below
                && position.since_resume.is_some_and(|count| count < count_max);
            stream.forwarded_below = stream.forwarded_below.max(offset + 1);
            // Periodically, a delivery waits until the stored offset is committed. This limits how
            // many messages a crash can cause to be repeated.
            if tag.0 % SYNC_PERIOD == 1 {
                delivering.after = delivering.after.max(stream.last_change_index);
            }
        }

        cx.effects.deliver(&delivering);
        if self.monitoring.observes_deliveries() {
            if self.monitoring.is_tracing() {
                self.monitoring
                    .trace_delivery(to, &queue.definition.name, message, false);
            }
            if let Some(recorder) = self.monitoring.recorder_mut() {
                recorder.record_stream_delivery(id, offset..offset + 1, || {
                    let connection = self.clients.connections.get(&to.connection)?;
                    Some(DeliveryRecipient::for_consumer(consumer, &connection.user))
                });
            }
        }

        self.clients.charge_flow_credit(to.connection, message);
        if no_ack {
            self.queues.count_auto_acked_deliveries(id, 1);
            let channel = self.clients.channels.get_by_slot_mut(channel_slot, to)?;
            if channel.has_size_limit() {
                channel.revoke_credit_if_ended(to, cx.effects);
            }
            return Some(());
        }

        self.queues
            .by_id
            .get_by_slot_mut(slot, id)?
            .counters
            .delivered += 1;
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

    fn deliver_to_subscription(
        &mut self,
        cx: &mut Context<'_>,
        source: &StreamSnapshot,
        reader: &mut Reader,
    ) -> StopReason {
        let Reader {
            cursor,
            filter,
            delivered,
            protocol: ReaderProtocol::Subscription(subscription),
            ..
        } = reader
        else {
            return StopReason::Full;
        };

        let to = subscription.connection;
        while subscription.credit > 0
            && self
                .clients
                .connections
                .get(&to)
                .is_some_and(|connection| connection.delivery_credit() > 0)
        {
            skip_filtered_out_entries(cursor, filter.as_ref(), source.first, self.budget);
            let Some((chunk, after)) = self.streams.next_chunk(
                self.settings,
                source,
                subscription,
                cursor,
                filter.as_ref(),
            ) else {
                return StopReason::NotInMemory;
            };
            let count = cursor.next_offset - chunk.requested_offset;
            if let Some(recorder) = self.monitoring.recorder_mut() {
                recorder.record_stream_delivery(
                    source.id,
                    chunk.requested_offset..cursor.next_offset,
                    || {
                        Some(DeliveryRecipient::for_subscription(
                            to,
                            &self.clients.connections.get(&to)?.user,
                        ))
                    },
                );
            }
            subscription.credit -= 1;
            *delivered += count;
            self.queues.count_auto_acked_deliveries(source.id, count);
            if let Some(connection) = self.clients.connections.get_mut(&to) {
                connection.spend_flow_credit(chunk.credit_bytes);
            }
            cx.send_to_stream_client(to, after, StreamOutput::Chunk(chunk));
        }
        StopReason::Full
    }
}

impl Queues {
    fn stream_snapshot(&self, id: QueueId) -> Option<StreamSnapshot> {
        let (queue, stream) = self.stream(id)?;
        Some(StreamSnapshot {
            id,
            name: queue.definition.name.clone(),
            first: stream.first_offset,
            end: queue.stream_end_offset(),
            copied_index: stream.last_copy_index,
            last_entry: (stream.last_entry_offset, stream.last_change_index),
        })
    }

    /// Counts `count` messages of a stream as delivered with automatic acknowledgement.
    fn count_auto_acked_deliveries(&mut self, id: QueueId, count: u64) {
        if let Some(queue) = self.by_id.get_mut(&id) {
            queue.counters.delivered += count;
            queue.counters.acknowledged += count;
            queue.delivery_counters.no_ack += count;
        }
        self.counters.delivered += count;
        self.counters.acknowledged += count;
        self.counters.manners.no_ack += count;
    }
}

impl Streams {
    /// Builds a chunk of consecutive entries from the cursor. Also returns the journal index that
    /// must be committed before the chunk is sent.
    fn next_chunk(
        &self,
        settings: &ShardSettings,
        source: &StreamSnapshot,
        subscription: &Subscription,
        cursor: &mut Cursor,
        filter: Option<&StreamFilter>,
    ) -> Option<(Chunk, u64)> {
        let bytes_max = self.clients.get(&subscription.connection)?.chunk_bytes;
        let EntryAtCursor {
            start_offset: start,
            appended_at: time,
            ..
        } = cursor.peek(source.first)?;
        let mut chunk = Chunk {
            subscription: subscription.number,
            time_ms: settings.to_wall_clock(time),
            last_entry: source.last_entry,
            credit_bytes: 0,
            entries: Vec::new(),
            first_offset: start,
            requested_offset: cursor.next_offset,
        };
        let mut after = source.copied_index;
        let mut entries = 0;
        let mut end = start;
        while let Some(entry) = cursor
            .peek(source.first)
            .filter(|entry| entry.start_offset == end)
        {
            let message = &entry.loaded.message;
            let bytes = chunk.credit_bytes + message.total_bytes() + 2 * DELIVERY_OVERHEAD_BYTES;
            entries += BatchMetadata::from_message(message).map_or(1, |batch| batch.entries);
            let fits = bytes <= bytes_max
                && entries <= CHUNK_ENTRIES_MAX
                && entry.appended_at.saturating_sub(time) <= CHUNK_SPAN_MS;
            // The first entry is always included, whatever its size.
            let is_included = chunk.entries.is_empty()
                || fits && filter.is_none_or(|filter| filter.matches(message));
            if !is_included {
                break;
            }
            chunk.entries.push(entry.loaded.clone());
            chunk.credit_bytes = bytes;
            after = after.max(entry.index);
            end = entry.end_offset;
            cursor.next_offset = end;
        }
        Some((chunk, after))
    }
}

/// Moves the cursor to the next entry that the filter matches, among the entries in memory.
fn skip_filtered_out_entries(
    cursor: &mut Cursor,
    filter: Option<&StreamFilter>,
    first: u64,
    budget: &mut CpuBudget,
) {
    while let Some(filter) = filter
        && let Some(entry) = cursor
            .peek(first)
            .filter(|entry| !filter.matches(&entry.loaded.message))
    {
        let message = &entry.loaded.message;
        let filtered_bytes = message.notes().len() + message.properties().len();
        budget.spend(VISIT_STEPS + filtered_bytes as u64);
        cursor.next_offset = entry.end_offset;
    }
}
