//! The readers of a shard's streams. None of this state is durable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_model::{ConnectionId, Map, Message, Name, Properties, QueueId, Table, Value};

use super::decompressed::Decompressed;
use super::{BEFORE_FIRST, Batch, Client, Cursor, StartOffset, StreamMessages, Tails};
use crate::memory::READ_BATCH_BYTES_MAX;
use crate::queue::{ConsumerId, ConsumerRef};

/// The minimum size of one read, however many readers there are.
const RUN_BYTES_MIN: u64 = 4 << 10;

/// The entries that readers without room for a message may keep in memory, all together.
const IDLE_BYTES_MAX: u64 = 256 << 20;

/// The readers and stream protocol clients of a shard.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    /// The readers of each stream, in order of arrival. No inner map is empty.
    pub(crate) readers: Map<QueueId, BTreeMap<ConsumerId, Reader>>,
    reader_count: u64,
    /// The waiting readers of each stream in `readers`.
    pub(crate) rotations: Map<QueueId, ReaderRotation>,
    /// Streams whose readers can accept more in the next call.
    pub(crate) unfinished: BTreeSet<QueueId>,
    /// The stream that last used up the budget of a call. It is served last in the next.
    pub(crate) last_busy: Option<QueueId>,
    pub(crate) decompressed: Decompressed,
    /// The connections of the stream protocol.
    pub(crate) clients: BTreeMap<ConnectionId, Client>,
    pub(crate) tails: Tails,
}

/// The readers of one stream that may have work, in round-robin order. A reader at the end of the
/// stream is left out until the stream grows.
#[derive(Debug, Default)]
pub(crate) struct ReaderRotation {
    pub(crate) waiting: VecDeque<ConsumerId>,
    /// Named consumers whose offset may have to be stored. That does not wait for their turn.
    pub(crate) changed: Vec<ConsumerId>,
    /// The end of the stream when all readers last joined.
    pub(crate) end: u64,
}

impl ReaderRotation {
    pub(crate) fn join(&mut self, id: ConsumerId, reader: &mut Reader) {
        if !std::mem::replace(&mut reader.is_in_rotation, true) {
            self.waiting.push_back(id);
        }
    }
}

impl Streams {
    pub(crate) fn add(&mut self, stream: QueueId, id: ConsumerId, reader: Reader) {
        self.reader_count += 1;
        self.readers.entry(stream).or_default().insert(id, reader);
        self.get_mut(stream, id);
    }

    /// Returns a reader, and queues it to be served because the caller may change it.
    pub(crate) fn get_mut(&mut self, stream: QueueId, id: ConsumerId) -> Option<&mut Reader> {
        let reader = self.readers.get_mut(&stream)?.get_mut(&id)?;
        let is_named =
            matches!(&reader.role, Role::Consumer { progress, .. } if progress.is_some());
        if is_named || !reader.is_in_rotation {
            let line = self.rotations.entry(stream).or_default();
            line.join(id, reader);
            if is_named && line.changed.last() != Some(&id) {
                line.changed.push(id);
            }
        }
        Some(reader)
    }

    /// The unfinished streams in the order of their turns.
    pub(crate) fn take_unfinished(&mut self) -> Vec<QueueId> {
        let mut all = Vec::from_iter(std::mem::take(&mut self.unfinished));
        let served = all.partition_point(|stream| Some(*stream) <= self.last_busy);
        all.rotate_left(served);
        all
    }

    /// The bytes that a reader may keep in memory while it cannot accept a message.
    pub(crate) fn idle_bytes_max(&self) -> u64 {
        IDLE_BYTES_MAX / self.reader_count.max(1)
    }

    pub(crate) fn of(&self, stream: QueueId) -> impl Iterator<Item = (&ConsumerId, &Reader)> {
        self.readers.get(&stream).into_iter().flatten()
    }

    pub(crate) fn remove(&mut self, stream: QueueId, id: ConsumerId) -> Option<Reader> {
        let readers = self.readers.get_mut(&stream)?;
        let reader = readers.remove(&id)?;
        if readers.is_empty() {
            self.readers.remove(&stream);
            self.rotations.remove(&stream);
        }
        self.reader_count -= 1;
        Some(reader)
    }

    pub(crate) fn remove_all(&mut self, stream: QueueId) {
        self.tails.remove(stream);
        self.rotations.remove(&stream);
        let readers = self.readers.remove(&stream).unwrap_or_default();
        self.reader_count -= readers.len() as u64;
    }

    /// The size of one read. Each reader holds up to two, and all share `budget_bytes`.
    pub(crate) fn run_bytes(&self, budget_bytes: u64) -> u64 {
        (budget_bytes / 2 / self.reader_count.max(1)).clamp(RUN_BYTES_MIN, 2 * READ_BATCH_BYTES_MAX)
    }
}

/// A consumer or a subscription.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) cursor: Cursor,
    pub(crate) filter: Option<Filter>,
    pub(crate) delivered: u64,
    pub(crate) role: Role,
    pub(crate) is_in_rotation: bool,
}

/// How a reader receives messages.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation for each entry"
)]
pub(crate) enum Role {
    /// One at a time, on a channel.
    Consumer {
        /// `None` once it is cancelled, while its acknowledgements still count.
        consumer: Option<ConsumerRef>,
        /// The rest of the entry at the cursor.
        messages: Option<StreamMessages>,
        /// The filter expression, which only the consumer of a link can have.
        selector: menzil_amqp1_codec::Selector,
        progress: Option<Progress>,
    },
    /// In chunks, through the stream protocol.
    Subscription(Subscription),
}

impl Reader {
    /// Omits the messages before an offset, also those that it has read ahead.
    pub(crate) fn skip_to(&mut self, offset: u64) {
        if self.cursor.next < offset {
            self.cursor.next = offset;
            if let Role::Consumer { messages, .. } = &mut self.role {
                *messages = None;
            }
        }
    }

    /// Frees the entries that it has read ahead. It reads them again when it needs them.
    pub(crate) fn drop_read_ahead(&mut self, end: u64) {
        self.cursor = Cursor::new(self.cursor.next, end);
        if let Role::Consumer { messages, .. } = &mut self.role {
            *messages = None;
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        match &self.role {
            Role::Consumer { consumer, .. } => consumer.is_some(),
            Role::Subscription(subscription) => subscription.activity == Activity::Active,
        }
    }

    pub(crate) fn subscription(&self) -> Option<&Subscription> {
        match &self.role {
            Role::Consumer { .. } => None,
            Role::Subscription(subscription) => Some(subscription),
        }
    }

    pub(crate) fn subscription_mut(&mut self) -> Option<&mut Subscription> {
        match &mut self.role {
            Role::Consumer { .. } => None,
            Role::Subscription(subscription) => Some(subscription),
        }
    }
}

/// What a named consumer has acknowledged.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) name: Name,
    pub(crate) unacked: BTreeSet<u64>,
    /// The lowest offset that it has requeued. A consumer that resumes must get it again.
    pub(crate) requeued: Option<u64>,
    /// The offset at which it would resume, as far as that is stored.
    pub(crate) resumes_at: u64,
    /// Whether it has settled deliveries since the offset was last stored.
    pub(crate) has_changed: bool,
    /// Its name has no stored offset yet. Its start is stored, or a consumer that starts at `next`
    /// would miss messages when it reconnects.
    pub(crate) is_new: bool,
    /// It started after a stored offset.
    pub(crate) is_resumed: bool,
}

impl Progress {
    /// The offset to store, if all messages up to a later one are now processed.
    pub(crate) fn advance(&mut self, next: u64) -> Option<u64> {
        if std::mem::take(&mut self.is_new) {
            return Some(self.resumes_at.checked_sub(1).unwrap_or(BEFORE_FIRST));
        }
        std::mem::take(&mut self.has_changed).then_some(())?;
        let open = self
            .unacked
            .first()
            .copied()
            .into_iter()
            .chain(self.requeued);
        let resumes_at = open.min().unwrap_or(next);
        (resumes_at > self.resumes_at).then(|| {
            self.resumes_at = resumes_at;
            resumes_at - 1
        })
    }
}

/// A reader of the stream protocol.
#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) connection: ConnectionId,
    pub(crate) number: u8,
    /// Chunks that it may be sent.
    pub(crate) credit: u32,
    /// Where it starts when it becomes active, unless its client names another offset then.
    pub(crate) start: StartOffset,
    pub(crate) activity: Activity,
    /// The name that it shares with others, of which only one is active.
    pub(crate) group: Option<Name>,
    /// The position of its stream in its super stream.
    pub(crate) partition: usize,
    /// The client's properties, kept only for display.
    pub(crate) properties: Table,
}

/// Whether a subscription gets chunks. A change waits for the client's answer with that number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Inactive,
    Activating(u32),
    Active,
    Deactivating(u32),
}

/// The filter values that a reader wants.
#[derive(Debug)]
pub(crate) struct Filter {
    values: BTreeSet<Box<[u8]>>,
    matches_unfiltered: bool,
}

impl Filter {
    /// `None` without values.
    pub(crate) fn new(values: Vec<&[u8]>, matches_unfiltered: bool) -> Option<Self> {
        let values: BTreeSet<_> = values.into_iter().map(Box::from).collect();
        (!values.is_empty()).then_some(Self {
            values,
            matches_unfiltered,
        })
    }

    /// A batch matches if any of its messages does.
    pub(crate) fn matches(&self, entry: &Message) -> bool {
        if let Some(batch) = Batch::of(entry) {
            return batch.has_unfiltered && self.matches_unfiltered
                || batch
                    .filter_values()
                    .any(|value| self.values.contains(value));
        }
        let mut headers = Properties::of_stored(entry.properties()).header_fields();
        match headers.find(|(name, _)| *name == b"x-stream-filter-value") {
            Some((_, Value::LongString(value))) => self.values.contains(value),
            _ => self.matches_unfiltered,
        }
    }
}
