//! Copies of the state of streams, for operators. A *reader* is an AMQP consumer or a stream
//! protocol subscription. The stored offset `OFFSET_BEFORE_FIRST` marks a named consumer that has
//! processed no message yet.

use menzil_model::{ConnectionId, Name, QueueId, Sequence};

use super::Shard;
use crate::delivery::ConsumerId;
use crate::memory::READ_BATCH_BYTES_MAX;
use crate::queue::Queue;
use crate::shard::ShardSettings;
use crate::shard::clients::Clients;
use crate::stream::{
    OFFSET_BEFORE_FIRST, PublisherView, Reader, ReaderKind, ReaderProtocol, ReaderView,
    StartOffset, StreamRun, StreamSummary, StreamView, Streams,
};

impl Shard {
    /// Returns a view of the named stream.
    pub fn view_stream(&self, name: &[u8]) -> Option<StreamView> {
        let id = self.queues.stream_id(&self.topology, name)?;
        let (queue, stream) = self.queues.stream(id)?;
        Some(StreamView {
            summary: self.streams.stream_summary(&self.settings, queue)?,
            readers: self
                .streams
                .readers_of(id)
                .filter_map(|(_, reader)| self.clients.reader_view(queue, reader))
                .collect(),
            offsets: stream
                .consumer_offsets
                .clone()
                .into_iter()
                .filter(|(_, offset)| *offset != OFFSET_BEFORE_FIRST)
                .collect(),
            sequences: stream
                .publishers
                .iter()
                .map(|(name, last)| (name.clone(), last.id))
                .collect(),
        })
    }

    /// The stored offset of a named consumer.
    pub fn stored_offset(&self, stream: QueueId, name: &Name) -> Option<u64> {
        self.queues
            .stream_state(stream)?
            .consumer_offsets
            .get(name)
            .copied()
    }

    /// The offset that follows the stored offset of each named consumer, ordered by name. Unlike
    /// [`StreamView::offsets`], this includes the consumers that resume at offset 0.
    #[doc(hidden)]
    pub fn resume_offsets(&self, name: &[u8]) -> Option<Vec<(Name, u64)>> {
        let stream = self.queues.stream_state(self.stream_id(name)?)?;
        // `OFFSET_BEFORE_FIRST` wraps around to offset 0.
        let next = |(name, last): (&Name, &u64)| (name.clone(), last.wrapping_add(1));
        Some(stream.consumer_offsets.iter().map(next).collect())
    }

    /// The publishers and subscriptions of a connection of the stream protocol.
    pub fn view_stream_client(
        &self,
        connection: ConnectionId,
    ) -> Option<(Vec<PublisherView>, Vec<ReaderView>)> {
        let client = self.streams.clients.get(&connection)?;
        let publishers = client.publishers.iter().filter_map(|(number, publisher)| {
            Some(PublisherView {
                number: *number,
                stream: client.streams.get(&publisher.stream)?.clone(),
                name: publisher.name.clone(),
                confirmed: publisher.confirmed,
                errored: publisher.errored,
            })
        });
        let readers = client.subscriptions.values().filter_map(|(stream, id)| {
            self.clients.reader_view(
                self.queues.by_id.get(stream)?,
                self.streams.readers.get(stream)?.get(id)?,
            )
        });
        Some((publishers.collect(), readers.collect()))
    }

    /// Returns a stream's entries from `start` on: enough for `count` messages, but no more than
    /// one batch of disk reads.
    pub fn browse_stream(&self, name: &[u8], start: StartOffset, count: u64) -> Option<StreamRun> {
        let id = self.queues.stream_id(&self.topology, name)?;
        let from = self.queues.resolve_start_offset(&self.settings, id, start);
        let mut entries = Vec::new();
        let mut bytes = 0;
        let queue = self.queues.by_id.get(&id)?;
        for item in queue.index.ready_items_after(Sequence(from)) {
            // In a stream, `expires_at` holds the time at which the entry was appended.
            let appended_at = self
                .settings
                .to_wall_clock(item.expires_at.unwrap_or_default());
            entries.push((item.disk_read_request(), appended_at));
            bytes += item.message_memory_bytes();
            // An entry's sequence is the offset after its last message.
            if item.sequence.0 - from >= count || bytes >= READ_BATCH_BYTES_MAX {
                break;
            }
        }
        Some(StreamRun { from, entries })
    }
}

impl Streams {
    /// Returns a stream's statistics; `None` if the queue is not a stream.
    pub(crate) fn stream_summary(
        &self,
        settings: &ShardSettings,
        queue: &Queue,
    ) -> Option<StreamSummary> {
        let first_offset = queue.role.stream()?.first_offset;
        let lags = self
            .readers_of(queue.definition.id)
            .map(|(_, reader)| reader_lag(queue, reader));
        Some(StreamSummary {
            first_offset,
            next_offset: queue.stream_end_offset(),
            bytes: queue.index.ready_total_bytes(),
            first_time_ms: queue
                .index
                .head()
                .and_then(|head| Some(settings.to_wall_clock(head.expires_at?))),
            lag_max: lags.max().unwrap_or(0),
        })
    }

    /// Counts a queue's consumers, including subscriptions of the stream protocol.
    pub(crate) fn consumer_count(&self, queue: &Queue) -> u64 {
        let mut count = queue.consumers.count();
        if queue.role.stream().is_some() {
            count += self.subscription_count_of(queue.definition.id);
        }
        count as u64
    }

    /// Returns the number of messages that wait for a consumer.
    pub(crate) fn backlog_of(&self, queue: &Queue, consumer: ConsumerId) -> u64 {
        let reader = self
            .readers
            .get(&queue.definition.id)
            .and_then(|readers| readers.get(&consumer));
        match reader {
            Some(reader) => reader_lag(queue, reader),
            None => queue.index.ready_count(),
        }
    }

    fn subscription_count_of(&self, id: QueueId) -> usize {
        self.readers_of(id)
            .filter(|(_, reader)| reader.subscription().is_some())
            .count()
    }
}

impl Clients {
    fn reader_view(&self, queue: &Queue, reader: &Reader) -> Option<ReaderView> {
        let (kind, name) = match &reader.protocol {
            ReaderProtocol::Consumer {
                consumer: consumer_ref,
                progress,
                ..
            } => {
                let consumer = self.consumers.get(&(*consumer_ref)?.consumer)?;
                let channel = consumer.channel;
                let tag = consumer.tag.clone();
                (
                    ReaderKind::Consumer { channel, tag },
                    progress.as_ref().map(|progress| progress.name.clone()),
                )
            }
            ReaderProtocol::Subscription(subscription) => {
                let kind = ReaderKind::Subscription {
                    connection: subscription.connection,
                    number: subscription.number,
                    credit: subscription.credit,
                    is_grouped: subscription.group.is_some(),
                    properties: subscription.properties.clone(),
                };
                (kind, subscription.group.clone())
            }
        };
        Some(ReaderView {
            stream: queue.definition.name.clone(),
            kind,
            name,
            next_offset: reader.cursor.next_offset,
            lag: reader_lag(queue, reader),
            delivered: reader.delivered,
            is_active: reader.is_active(),
        })
    }
}

/// Returns the number of messages that a reader has yet to receive, or 0 if it is inactive.
fn reader_lag(queue: &Queue, reader: &Reader) -> u64 {
    if reader.is_active() {
        queue
            .stream_end_offset()
            .saturating_sub(reader.cursor.next_offset)
    } else {
        0
    }
}
