//! The readers of a shard's streams. None of this state is durable.
//!
//! A *reader* is an AMQP consumer or a stream protocol subscription. The readers of a stream are
//! served in round-robin order. A *named* consumer has its offset stored by the broker, so that it
//! can resume there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_model::{ConnectionId, Map, Message, Name, Properties, QueueId, Table, Value};

use super::decompressed::DecompressionCache;
use super::messages::UNKNOWN_FILTER_HEADER;
use super::{
    BatchMetadata, Cursor, DefragmentationBuffers, OFFSET_BEFORE_FIRST, SharedEntries, StartOffset,
    StreamClient, StreamMessages,
};
use crate::memory::READ_BATCH_BYTES_MAX;
use crate::queue::{ConsumerId, ConsumerRef};

/// The minimum size of one disk read, however many readers share the memory budget.
const DISK_READ_BYTES_MIN: u64 = 4 << 10;
const DISK_READ_BYTES_MAX: u64 = 2 * READ_BATCH_BYTES_MAX;

/// The number of disk reads whose results a reader may hold in memory.
const READS_PER_READER: u64 = 2;

/// The total size of the read-ahead entries that may be kept for readers that cannot accept a
/// message.
const IDLE_BYTES_MAX: u64 = 256 << 20;

/// The readers and stream protocol clients of a shard.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    /// The readers of each stream, in order of arrival. No inner map is empty.
    pub(crate) readers: Map<QueueId, BTreeMap<ConsumerId, Reader>>,
    reader_count: u64,
    /// For each stream in `readers`, the readers that wait to be served.
    pub(crate) round_robins: Map<QueueId, ReaderRoundRobin>,
    /// Streams whose readers can accept more messages, and are served again in the next call into
    /// the shard.
    pub(crate) pending_streams: BTreeSet<QueueId>,
    /// The stream whose readers last used up the shard's CPU budget. It is served last next time.
    pub(crate) last_busy_stream: Option<QueueId>,
    pub(crate) decompression_cache: DecompressionCache,
    /// The entries that one reader has loaded, kept for the readers behind it.
    pub(crate) shared_entries: SharedEntries,
    /// The connections of the stream protocol.
    pub(crate) clients: BTreeMap<ConnectionId, StreamClient>,
    /// The newest small entries of each stream, kept to be rewritten as one journal record.
    pub(crate) defragmentation_buffers: DefragmentationBuffers,
}

/// The readers of one stream that may have work, in round-robin order. A reader at the end of the
/// stream is left out until the stream grows.
#[derive(Debug, Default)]
pub(crate) struct ReaderRoundRobin {
    pub(crate) waiting: VecDeque<ConsumerId>,
    /// Named consumers whose acknowledged offset may have to be stored. This does not wait for
    /// their round-robin turn.
    pub(crate) changed_consumers: Vec<ConsumerId>,
    /// The stream's end offset when all of its readers were last scheduled for delivery.
    pub(crate) end_offset: u64,
}

impl ReaderRoundRobin {
    pub(crate) fn enqueue_reader(&mut self, id: ConsumerId, reader: &mut Reader) {
        if !reader.is_scheduled {
            reader.is_scheduled = true;
            self.waiting.push_back(id);
        }
    }
}

impl Streams {
    pub(crate) fn add_reader(&mut self, stream: QueueId, id: ConsumerId, reader: Reader) {
        self.reader_count += 1;
        self.readers.entry(stream).or_default().insert(id, reader);
        self.get_and_schedule_reader(stream, id);
    }

    /// Returns a reader, and schedules it for delivery because the caller may change it.
    pub(crate) fn get_and_schedule_reader(
        &mut self,
        stream: QueueId,
        id: ConsumerId,
    ) -> Option<&mut Reader> {
        let reader = self.readers.get_mut(&stream)?.get_mut(&id)?;
        let is_named = reader.is_named_consumer();
        if is_named || !reader.is_scheduled {
            let round_robin = self.round_robins.entry(stream).or_default();
            round_robin.enqueue_reader(id, reader);
            if is_named && round_robin.changed_consumers.last() != Some(&id) {
                round_robin.changed_consumers.push(id);
            }
        }
        Some(reader)
    }

    /// Takes the streams whose readers can accept more messages, in round-robin order.
    pub(crate) fn take_streams_to_dispatch(&mut self) -> Vec<QueueId> {
        let mut streams = Vec::from_iter(std::mem::take(&mut self.pending_streams));
        let served = streams.partition_point(|stream| Some(*stream) <= self.last_busy_stream);
        streams.rotate_left(served);
        streams
    }

    /// The bytes that a reader may keep in memory while it cannot accept a message.
    pub(crate) fn idle_reader_buffer_bytes_max(&self) -> u64 {
        IDLE_BYTES_MAX / self.reader_count.max(1)
    }

    pub(crate) fn readers_of(
        &self,
        stream: QueueId,
    ) -> impl Iterator<Item = (&ConsumerId, &Reader)> {
        self.readers.get(&stream).into_iter().flatten()
    }

    pub(crate) fn remove_reader(&mut self, stream: QueueId, id: ConsumerId) -> Option<Reader> {
        let readers = self.readers.get_mut(&stream)?;
        let reader = readers.remove(&id)?;
        if readers.is_empty() {
            self.readers.remove(&stream);
            self.round_robins.remove(&stream);
            self.shared_entries.release_stream(stream);
        }
        self.reader_count -= 1;
        Some(reader)
    }

    pub(crate) fn remove_stream_readers(&mut self, stream: QueueId) {
        self.defragmentation_buffers.remove(stream);
        self.shared_entries.release_stream(stream);
        self.round_robins.remove(&stream);
        let readers = self.readers.remove(&stream).unwrap_or_default();
        self.reader_count -= readers.len() as u64;
    }

    /// Returns the size of one disk read. All readers share `budget_bytes`.
    pub(crate) fn disk_read_bytes(&self, budget_bytes: u64) -> u64 {
        let share = budget_bytes / READS_PER_READER / self.reader_count.max(1);
        share.clamp(DISK_READ_BYTES_MIN, DISK_READ_BYTES_MAX)
    }
}

/// An AMQP consumer or stream protocol subscription that reads a stream.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) cursor: Cursor,
    pub(crate) filter: Option<StreamFilter>,
    /// The number of messages that were delivered to the reader.
    pub(crate) delivered: u64,
    pub(crate) protocol: ReaderProtocol,
    /// Whether the reader is in [`ReaderRoundRobin::waiting`].
    pub(crate) is_scheduled: bool,
}

/// How a reader receives messages.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation for each entry"
)]
pub(crate) enum ReaderProtocol {
    /// An AMQP consumer, which receives one message at a time on a channel.
    Consumer {
        /// `None` once the consumer is cancelled. Its later acknowledgements still advance the
        /// stored offset.
        consumer: Option<ConsumerRef>,
        /// The undelivered messages of the entry at the cursor.
        messages: Option<StreamMessages>,
        /// The filter expression, which only an AMQP 1.0 consumer can have.
        selector: menzil_amqp1_codec::Selector,
        /// The acknowledgement state, which only a named consumer has.
        progress: Option<ConsumerOffsetTracker>,
    },
    /// A stream protocol subscription, which receives chunks of messages.
    Subscription(Subscription),
}

impl Reader {
    /// Skips the messages before `offset`, including any that were already read ahead.
    pub(crate) fn skip_to_offset(&mut self, offset: u64) {
        if self.cursor.next_offset < offset {
            self.cursor.next_offset = offset;
            if let ReaderProtocol::Consumer { messages, .. } = &mut self.protocol {
                *messages = None;
            }
        }
    }

    /// Frees the entries that were read ahead. They are read from disk again when needed.
    pub(crate) fn drop_read_ahead(&mut self, end: u64) {
        self.cursor = Cursor::new(self.cursor.next_offset, end);
        if let ReaderProtocol::Consumer { messages, .. } = &mut self.protocol {
            *messages = None;
        }
    }

    fn is_named_consumer(&self) -> bool {
        match &self.protocol {
            ReaderProtocol::Consumer { progress, .. } => progress.is_some(),
            ReaderProtocol::Subscription(_) => false,
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        match &self.protocol {
            ReaderProtocol::Consumer { consumer, .. } => consumer.is_some(),
            ReaderProtocol::Subscription(subscription) => {
                subscription.active_state == ActiveConsumerState::Active
            }
        }
    }

    pub(crate) fn subscription(&self) -> Option<&Subscription> {
        match &self.protocol {
            ReaderProtocol::Consumer { .. } => None,
            ReaderProtocol::Subscription(subscription) => Some(subscription),
        }
    }

    pub(crate) fn subscription_mut(&mut self) -> Option<&mut Subscription> {
        match &mut self.protocol {
            ReaderProtocol::Consumer { .. } => None,
            ReaderProtocol::Subscription(subscription) => Some(subscription),
        }
    }
}

/// The acknowledgement state of a named stream consumer, from which its stored offset is computed.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerOffsetTracker {
    pub(crate) name: Name,
    pub(crate) unacked: BTreeSet<u64>,
    /// The lowest offset that the consumer has requeued. It must be delivered again when the
    /// consumer resumes.
    pub(crate) lowest_requeued: Option<u64>,
    /// The offset at which the consumer would resume after reconnecting, according to its stored
    /// offset.
    pub(crate) resume_offset: u64,
    /// Whether the consumer has settled deliveries since its offset was last stored.
    pub(crate) has_changed: bool,
    /// No offset is stored under the consumer's name yet. Its starting offset must be stored, or a
    /// consumer that starts at `next` would miss messages when it reconnects.
    pub(crate) is_new: bool,
    /// The consumer resumed from a stored offset.
    pub(crate) is_resumed: bool,
}

impl ConsumerOffsetTracker {
    /// Returns the offset to store for the consumer, if it has advanced. All messages up to that
    /// offset are processed. `next` is the next offset to deliver.
    pub(crate) fn next_offset_to_store(&mut self, next: u64) -> Option<u64> {
        if self.is_new {
            self.is_new = false;
            return Some(
                self.resume_offset
                    .checked_sub(1)
                    .unwrap_or(OFFSET_BEFORE_FIRST),
            );
        }
        if !self.has_changed {
            return None;
        }
        self.has_changed = false;

        let first_unprocessed = match (self.unacked.first().copied(), self.lowest_requeued) {
            (Some(unacked), Some(requeued)) => unacked.min(requeued),
            (Some(offset), None) | (None, Some(offset)) => offset,
            (None, None) => next,
        };
        if first_unprocessed <= self.resume_offset {
            return None;
        }
        self.resume_offset = first_unprocessed;
        Some(first_unprocessed - 1)
    }
}

/// A reader of the stream protocol.
#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) connection: ConnectionId,
    /// The subscription ID, which the client chose.
    pub(crate) number: u8,
    /// The number of chunks that may still be sent to the subscription.
    pub(crate) credit: u32,
    /// Where the subscription starts when it becomes active, unless the client then names another
    /// offset.
    pub(crate) start: StartOffset,
    pub(crate) active_state: ActiveConsumerState,
    /// The name of the subscription's single active consumer group.
    pub(crate) group: Option<Name>,
    /// The index of the subscribed stream among the partitions of its super stream, if the client
    /// named one.
    pub(crate) partition: Option<usize>,
    /// The client's properties, kept only for display.
    pub(crate) properties: Table,
}

/// Whether a subscription is the active consumer. `Activating` and `Deactivating` wait for the
/// client's response with that correlation ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ActiveConsumerState {
    Inactive,
    Activating(u32),
    Active,
    Deactivating(u32),
}

/// The filter values that a reader wants.
#[derive(Debug)]
pub(crate) struct StreamFilter {
    values: BTreeSet<Box<[u8]>>,
    /// Whether messages without a filter value pass the filter.
    matches_unfiltered: bool,
}

impl StreamFilter {
    /// Creates a filter; `None` if `values` is empty.
    pub(crate) fn new(values: Vec<&[u8]>, matches_unfiltered: bool) -> Option<Self> {
        let values: BTreeSet<_> = values.into_iter().map(Box::from).collect();
        (!values.is_empty()).then_some(Self {
            values,
            matches_unfiltered,
        })
    }

    /// Whether a stream entry passes the filter. A batch passes if any of its messages does.
    pub(crate) fn matches(&self, entry: &Message) -> bool {
        // As in RabbitMQ, an empty filter value counts as none.
        let is_wanted = |value: &[u8]| {
            self.values.contains(value) || (value.is_empty() && self.matches_unfiltered)
        };
        if let Some(batch) = BatchMetadata::from_message(entry) {
            return (batch.has_unfiltered && self.matches_unfiltered)
                || batch.filter_values().any(is_wanted);
        }
        let mut has_unknown_value = false;
        for (name, value) in Properties::of_stored(entry.properties()).header_fields() {
            if name == b"x-stream-filter-value"
                && let Value::LongString(value) = value
            {
                return is_wanted(value);
            }
            has_unknown_value |= name == UNKNOWN_FILTER_HEADER;
        }
        has_unknown_value || self.matches_unfiltered
    }
}
