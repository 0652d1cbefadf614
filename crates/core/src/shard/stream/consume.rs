//! AMQP consumers of streams, and the stored offsets of named consumers.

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
use crate::topology::Topology;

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
            consumer: taker,
            progress: Some(progress),
            ..
        } = &mut reader.role
        else {
            return false;
        };
        if let Some(offset) = progress.next_offset_to_store(reader.cursor.next) {
            self.store_offset(id, progress.name.clone(), Some(offset), log);
        }
        if let Some(taker) = *taker {
            self.set_forwarder_offset_owner(log, id, &progress.name, taker);
        }
        taker.is_none() && progress.unacked.is_empty()
    }
}

impl Queues {
    /// The offset after a new consumer's stored one, or else the one that its arguments select.
    pub(super) fn consumer_start(
        &self,
        settings: &ShardSettings,
        id: QueueId,
        arguments: &StreamConsumerArguments,
    ) -> u64 {
        let name = arguments.name.as_ref();
        match name.and_then(|name| self.stream(id)?.1.consumers.get(name)) {
            Some(last) => last.wrapping_add(1),
            None => self.resolve_start_offset(settings, id, arguments.start),
        }
    }

    /// Checks a `basic.consume` for a stream.
    pub(crate) fn check_stream_consumer(
        &self,
        topology: &Topology,
        settings: &ShardSettings,
        cx: &Context<'_>,
        channel: &Channel,
        (stream, no_ack): (&Name, bool),
        arguments: &Table,
    ) -> Result<StreamConsumerArguments, Refusal> {
        let arguments =
            StreamConsumerArguments::parse(stream, arguments, settings.to_wall_clock(cx.now))?;
        if let Some(name) = &arguments.name {
            self.check_forwarder_offset_limit(topology, stream, name)?;
        }
        if channel.link.is_some() {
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
        let stored = arguments
            .name
            .as_ref()
            .and_then(|name| stream.consumers.get(name));
        let next = queues.consumer_start(settings, id, &arguments);
        let progress = arguments.name.map(|name| ConsumerOffsetTracker {
            name,
            unacked: BTreeSet::new(),
            requeued: None,
            resumes_at: next,
            has_changed: false,
            is_new: stored.is_none(),
            is_resumed: stored.is_some(),
        });
        let reader = Reader {
            cursor: Cursor::new(next, queue.stream_end_offset()),
            filter: arguments.filter,
            delivered: 0,
            is_in_rotation: false,
            role: ReaderProtocol::Consumer {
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
            consumer: taker,
            messages,
            progress: Some(_),
            ..
        } = &mut reader.role
        {
            *taker = None;
            *messages = None;
            reader.cursor = Cursor::new(reader.cursor.next, 0);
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
        clients.consumers.get(consumer)?.ids.as_ref()?;
        let next = self.readers.get(&id)?.get(consumer)?.cursor.next;
        Some(
            queue
                .stream_end_offset()
                .saturating_sub(next.max(stream.first)),
        )
    }

    /// Settles a stream delivery, which removes and redelivers nothing. Returns false if the queue
    /// is not a stream.
    #[inline]
    pub(crate) fn settle_in_stream(
        &mut self,
        queues: &mut Queues,
        delivery: &Delivery,
        verdict: Settlement,
    ) -> bool {
        let queue = queues
            .by_id
            .get_by_slot_mut(delivery.queue_slot, delivery.queue);
        let Some(queue) = queue.filter(|queue| queue.role.is_stream()) else {
            return false;
        };
        let acknowledged = u64::from(verdict == Settlement::Acknowledge);
        queue.counters.acknowledged += acknowledged;
        queues.counters.acknowledged += acknowledged;
        let reader = delivery
            .consumer
            .and_then(|one| self.get_and_schedule_reader(delivery.queue, one.consumer));
        if let Some(ReaderProtocol::Consumer {
            progress: Some(progress),
            ..
        }) = reader.map(|one| &mut one.role)
        {
            let offset = delivery.sequence.0;
            progress.unacked.remove(&offset);
            if matches!(verdict, Settlement::Requeue | Settlement::Fail) {
                progress.requeued =
                    Some(progress.requeued.map_or(offset, |other| other.min(offset)));
            } else {
                progress.has_changed = true;
            }
            queues.schedule_queue_at_slot(delivery.queue, delivery.queue_slot);
        }
        true
    }
}
