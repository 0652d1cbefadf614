//! AMQP consumers of streams, and the stored offsets of named consumers.
//!
//! A *named* consumer has the offset of its last processed message stored by the broker, and
//! resumes after it. A *reader* holds a consumer's position in the stream. A *forwarder* is a
//! shovel or a federation link.

use std::collections::BTreeSet;

use menzil_amqp1_codec::Selector;
use menzil_model::{Name, QueueId, Table};

use super::Shard;
use crate::api::{ChannelKey, Context, Log, Refusal};
use crate::delivery::{Channel, ConsumerId, ConsumerRef, Delivery, Settlement};
use crate::shard::ShardSettings;
use crate::shard::clients::Clients;
use crate::shard::queues::Queues;
use crate::stream::{
    ConsumerOffsetTracker, Cursor, Reader, ReaderProtocol, StreamConsumerArguments, Streams,
};

impl Shard {
    /// Stores the offset up to which a named consumer has acknowledged. Returns true if its reader
    /// can be removed, because the consumer is cancelled and all its deliveries are settled.
    pub(super) fn store_acknowledged_offset(
        &mut self,
        log: &mut dyn Log,
        id: QueueId,
        reader: &mut Reader,
    ) -> bool {
        let ReaderProtocol::Consumer {
            consumer,
            progress: Some(progress),
            ..
        } = &mut reader.protocol
        else {
            return false;
        };
        if let Some(offset) = progress.next_offset_to_store(reader.cursor.next_offset) {
            self.store_offset(id, progress.name.clone(), Some(offset), log);
        }
        if let Some(consumer) = *consumer {
            self.set_forwarder_offset_owner(log, id, &progress.name, consumer);
        }
        let is_cancelled = consumer.is_none();
        is_cancelled && progress.unacked.is_empty()
    }

    /// Checks a `basic.consume` for a stream, and returns its parsed arguments.
    pub(crate) fn check_stream_consumer(
        &self,
        cx: &Context<'_>,
        channel: &Channel,
        stream: &Name,
        no_ack: bool,
        arguments: &Table,
    ) -> Result<StreamConsumerArguments, Refusal> {
        let arguments =
            StreamConsumerArguments::parse(stream, arguments, self.settings.to_wall_clock(cx.now))?;
        if let Some(name) = &arguments.name {
            self.queues
                .check_forwarder_offset_limit(&self.topology, stream, name)?;
        }
        // An AMQP 1.0 link has its own flow control. Other consumers need a prefetch limit and
        // manual acknowledgements.
        if channel.amqp1_link.is_some() {
            Ok(arguments)
        } else if channel.prefetch_next == 0 {
            Err(Refusal::StreamPrefetch(stream.clone()))
        } else if no_ack {
            Err(Refusal::StreamNoAck(stream.clone()))
        } else {
            Ok(arguments)
        }
    }
}

impl Queues {
    /// Returns the offset at which a new consumer starts: after its stored offset if it has one,
    /// and otherwise where its arguments say.
    pub(super) fn consumer_start_offset(
        &self,
        settings: &ShardSettings,
        id: QueueId,
        arguments: &StreamConsumerArguments,
    ) -> u64 {
        let name = arguments.name.as_ref();
        match name.and_then(|name| self.stream_state(id)?.consumer_offsets.get(name)) {
            // The marker `OFFSET_BEFORE_FIRST` wraps around to offset 0.
            Some(last) => last.wrapping_add(1),
            None => self.resolve_start_offset(settings, id, arguments.start),
        }
    }
}

impl Streams {
    /// Starts a consumer after its stored offset, or else where its arguments say.
    pub(crate) fn add_stream_consumer(
        &mut self,
        queues: &Queues,
        settings: &ShardSettings,
        id: QueueId,
        consumer_ref: ConsumerRef,
        arguments: StreamConsumerArguments,
    ) {
        let Some((queue, stream)) = queues.stream(id) else {
            return;
        };
        let stored_offset = arguments
            .name
            .as_ref()
            .and_then(|name| stream.consumer_offsets.get(name));
        let next_offset = queues.consumer_start_offset(settings, id, &arguments);
        let progress = arguments.name.map(|name| ConsumerOffsetTracker {
            name,
            unacked: BTreeSet::new(),
            lowest_requeued: None,
            resume_offset: next_offset,
            has_changed: false,
            is_new: stored_offset.is_none(),
            is_resumed: stored_offset.is_some(),
        });
        let reader = Reader {
            cursor: Cursor::new(next_offset, queue.stream_end_offset()),
            filter: arguments.filter,
            delivered: 0,
            is_scheduled: false,
            protocol: ReaderProtocol::Consumer {
                consumer: Some(consumer_ref),
                messages: None,
                selector: Selector::default(),
                progress,
            },
        };
        self.add_reader(id, consumer_ref.consumer, reader);
    }

    /// Cancels a stream consumer. A named consumer keeps its reader until its deliveries are
    /// settled, so that late acknowledgements still advance its stored offset.
    pub(crate) fn cancel_stream_consumer(&mut self, stream: QueueId, id: ConsumerId) {
        let Some(reader) = self.get_and_schedule_reader(stream, id) else {
            return;
        };
        if let ReaderProtocol::Consumer {
            consumer,
            messages,
            progress: Some(_),
            ..
        } = &mut reader.protocol
        {
            *consumer = None;
            *messages = None;
            // A new cursor at the same position frees the entries that were read ahead.
            reader.cursor = Cursor::new(reader.cursor.next_offset, 0);
        } else {
            self.remove_reader(stream, id);
        }
    }

    /// If the channel belongs to a shovel that reads this stream, returns the number of messages
    /// not yet delivered to the shovel.
    pub(crate) fn shovel_stream_backlog(
        &self,
        queues: &Queues,
        clients: &Clients,
        key: ChannelKey,
        id: QueueId,
    ) -> Option<u64> {
        let (queue, stream) = queues.stream(id)?;
        let consumer = clients.channels.get(&key)?.consumers.values().next()?;
        // Only the consumer of a shovel or a federation link has message identifiers.
        clients.consumers.get(consumer)?.id_generator.as_ref()?;
        let next_offset = self.readers.get(&id)?.get(consumer)?.cursor.next_offset;
        Some(
            queue
                .stream_end_offset()
                .saturating_sub(next_offset.max(stream.first_offset)),
        )
    }

    /// Settles a stream delivery, which removes and redelivers nothing. Returns false if the queue
    /// is not a stream.
    #[inline]
    pub(crate) fn settle_in_stream(
        &mut self,
        queues: &mut Queues,
        delivery: &Delivery,
        settlement: Settlement,
    ) -> bool {
        let queue = queues
            .by_id
            .get_by_slot_mut(delivery.queue_slot, delivery.queue);
        let Some(queue) = queue.filter(|queue| queue.role.is_stream()) else {
            return false;
        };
        if settlement == Settlement::Acknowledge {
            queue.counters.acknowledged += 1;
            queues.counters.acknowledged += 1;
        }

        if let Some(recipient) = delivery.consumer
            && let Some(reader) = self.get_and_schedule_reader(delivery.queue, recipient.consumer)
            && let ReaderProtocol::Consumer {
                progress: Some(progress),
                ..
            } = &mut reader.protocol
        {
            let offset = delivery.sequence.0;
            progress.unacked.remove(&offset);
            if matches!(
                settlement,
                Settlement::Requeue | Settlement::Fail | Settlement::Release
            ) {
                let lowest = progress.lowest_requeued.unwrap_or(offset);
                progress.lowest_requeued = Some(lowest.min(offset));
            } else {
                progress.has_changed = true;
            }
            queues.schedule_queue_at_slot(delivery.queue, delivery.queue_slot);
        }
        true
    }
}
