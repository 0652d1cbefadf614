//! Reads the messages of a queue without consuming them.
//!
//! The shard is locked only to copy entries. Index pages and bodies are read afterwards, so these
//! functions block and async tasks must not call them.
//!
//! A *run* is a bounded group of consecutive entries that are read together. An entry's *arrival
//! number* counts the entries that the queue has received. Its *sequence* combines that number with
//! its priority, and is its position in the queue.

use std::sync::Arc;

use menzil_core::{
    BatchFilter, EntryState, FetchRequest, Holder, PeekedEntry, QueueHead, StartOffset,
    StreamMessages, StreamRun, Targets,
};
use menzil_model::fact::{read_chunk, read_without_chunks};
use menzil_model::{Map, Message, Name, Properties, QueueId, Sequence};

use crate::driver::shard_driver::ShardDriver;
use crate::driver::{Node, fetcher};
use crate::monitoring::views;

/// The most entries of one state that are copied each time the shard is locked.
const RUN_MESSAGES_MAX: usize = 256;

/// The most message bytes read at once, unless a single message is larger.
const RUN_BYTES_MAX: u64 = 4 << 20;

/// The most dead-letter routes that are resolved each time the shard is locked.
const ROUTES_PER_LOCK: usize = 64;

/// A position in a queue, from which messages are read in order.
#[derive(Clone)]
pub struct Cursor {
    pub node: Arc<Node>,
    pub shard: Arc<ShardDriver>,
    pub queue: QueueId,
    pub state: EntryState,
    /// The last entry that was read; 0 before the first.
    pub after: Sequence,
    /// How much of each body is needed. The rest of a large one may be missing from its message.
    pub body_bytes: u64,
}

/// An entry, and its message unless that has expired, was consumed meanwhile or cannot be read.
pub struct PeekedItem {
    pub entry: PeekedEntry,
    pub message: Option<Arc<Message>>,
}

impl Cursor {
    /// Reads at most `count` further entries, and advances the cursor. The result is empty only at
    /// the end of the queue.
    pub fn next_batch(&mut self, count: usize) -> Vec<PeekedItem> {
        let mut entries = self.entries(count.min(RUN_MESSAGES_MAX));
        truncate_to_run(&mut entries);
        self.after = entries.last().map_or(self.after, PeekedEntry::sequence);
        self.read(entries)
    }

    /// The entries of the next run, without their messages.
    pub(crate) fn next_entries(&self) -> Vec<PeekedEntry> {
        let mut entries = self.entries(RUN_MESSAGES_MAX);
        truncate_to_run(&mut entries);
        entries
    }

    /// As [`Cursor::next_entries`], whatever their state is.
    pub(crate) fn next_entries_of_all_states(&self) -> Vec<PeekedEntry> {
        let Some(first) = self.after.0.checked_add(1) else {
            return Vec::new();
        };
        run_of_all_states(&self.shard, self.queue, Sequence(first)).unwrap_or_default()
    }

    /// Pairs the entries with empty placeholder messages instead of reading them. An expired entry
    /// gets no message.
    pub(crate) fn with_placeholders(&self, entries: Vec<PeekedEntry>) -> Vec<PeekedItem> {
        // Two zero bytes are the AMQP encoding of no properties.
        let empty = Arc::new(Message::copied(b"", b"", &[0, 0], b""));
        let now = self.shard.now_ms(&self.node);
        entries
            .into_iter()
            .map(|entry| PeekedItem {
                message: (!entry.has_expired(now)).then(|| Arc::clone(&empty)),
                entry,
            })
            .collect()
    }

    /// Reads the entry at a position, if it is in the cursor's state.
    pub fn find(&mut self, sequence: Sequence) -> Option<PeekedItem> {
        self.after = Sequence(sequence.0.checked_sub(1)?);
        let mut entries = self.entries(1);
        entries.retain(|entry| entry.sequence() == sequence);
        self.read(entries).pop()
    }

    /// The channels that hold these unacknowledged entries. `sequences` must be ascending.
    pub fn holding_channels(&self, sequences: &[Sequence]) -> Vec<Holder> {
        let mut holders = Vec::new();
        // The shard searches in parts, so that it is locked only briefly each time.
        let mut from = 0;
        while holders.len() < sequences.len()
            && let Some((found, next)) = self
                .shard
                .inspect(|shard| shard.holders(self.queue, sequences, from))
        {
            holders.extend(found);
            from = next;
        }
        holders
    }

    pub(crate) fn entries(&self, count: usize) -> Vec<PeekedEntry> {
        let Some(first) = self.after.0.checked_add(1).map(Sequence) else {
            return Vec::new();
        };
        let slice = self
            .shard
            .inspect(|shard| shard.peek(self.queue, self.state, first, count));
        slice.map_or_default(menzil_core::QueueSlice::open)
    }

    /// Reads the messages of the entries. Expired messages are left out, unless they are
    /// unacknowledged.
    pub(crate) fn read(&self, entries: Vec<PeekedEntry>) -> Vec<PeekedItem> {
        let mut run = read(&self.node, &self.shard, entries, self.body_bytes);
        if self.state != EntryState::Unacknowledged {
            let now = self.shard.now_ms(&self.node);
            for peeked in run
                .iter_mut()
                .filter(|peeked| peeked.entry.has_expired(now))
            {
                peeked.message = None;
            }
        }
        run
    }
}

/// Keeps as many entries as fit into one run, and at least one.
fn truncate_to_run(entries: &mut Vec<PeekedEntry>) {
    let mut bytes = 0;
    let fitting = entries
        .iter()
        .take(RUN_MESSAGES_MAX)
        .take_while(|entry| {
            bytes += entry.total_bytes();
            bytes <= RUN_BYTES_MAX
        })
        .count();
    entries.truncate(fitting.max(1));
}

/// Returns the earlier `timestamp` property of a queue's first ready and first unacknowledged
/// message, if either has one.
pub fn head_timestamp(node: &Node, shard: &ShardDriver, queue: QueueId) -> Option<u64> {
    let slices = shard.inspect(|shard| {
        [EntryState::Ready, EntryState::Unacknowledged]
            .map(|state| shard.peek(queue, state, Sequence(0), 1))
    });
    let heads = slices.into_iter().flatten();
    heads
        .flat_map(|slice| read(node, shard, slice.open(), 0))
        .filter_map(|peeked| {
            Properties::parse(peeked.message?.properties())
                .ok()?
                .timestamp
        })
        .min()
}

/// A message of a stream.
pub struct StreamMessage {
    pub offset: u64,
    /// When it was appended.
    pub time_ms: u64,
    /// The message, or `None` if it cannot be read. In that case, this item stands for all offsets
    /// since the previous item.
    pub message: Option<Arc<Message>>,
    /// Whether a read that starts after this message would decompress its batch again.
    pub is_within_batch: bool,
    /// The filter values of its stream protocol batch.
    pub filter: Option<BatchFilter>,
}

/// Returns the offset at which reading a stream starts, and the messages from there. Runs are sized
/// for `count` messages.
pub fn stream_messages<'a>(
    node: &'a Node,
    shard: &'a ShardDriver,
    name: Name,
    start: StartOffset,
    count: u64,
) -> Option<(u64, impl Iterator<Item = StreamMessage> + 'a)> {
    let stream = name.clone();
    let run_from =
        move |start| shard.inspect(|shard| shard.browse_stream(stream.as_bytes(), start, count));
    let first = run_from(start)?;
    let from = first.from;
    let runs = std::iter::successors(Some(first), move |run: &StreamRun| {
        let (last, _) = run.entries.last()?;
        // The sequence of a stream's entry is the offset after its last message.
        run_from(StartOffset::Offset(last.sequence.0))
    });
    let messages = runs
        .flat_map(move |run| read_stream_run(node, shard, run))
        .flat_map(move |entry| entry.into_messages(&name));
    Some((from, messages))
}

/// An entry of a stream, which holds one message or a batch.
struct StreamEntry {
    /// The offset at which the read began.
    start_offset: u64,
    /// The offset after the entry's last message.
    end_offset: u64,
    time_ms: u64,
    /// `None` if the entry cannot be read.
    content: Option<Arc<Message>>,
}

fn read_stream_run(
    node: &Node,
    shard: &ShardDriver,
    run: StreamRun,
) -> impl Iterator<Item = StreamEntry> + use<> {
    let (requests, times): (Vec<_>, Vec<_>) = run.entries.into_iter().unzip();
    fetcher::read_direct(node, shard, requests)
        .messages
        .into_iter()
        .zip(times)
        .map(move |((sequence, content), time_ms)| StreamEntry {
            start_offset: run.from,
            end_offset: sequence.0,
            time_ms,
            content,
        })
}

impl StreamEntry {
    /// Unpacks the messages. An unreadable entry yields one item, which has its last offset.
    fn into_messages(self, stream: &Name) -> impl Iterator<Item = StreamMessage> + use<> {
        let Self {
            start_offset,
            end_offset,
            time_ms,
            content,
        } = self;
        let mut unreadable_offset = content.is_none().then(|| end_offset - 1);
        let filter = content.as_deref().and_then(BatchFilter::from_entry);
        let mut messages =
            content.map(|content| StreamMessages::new(stream, &content, start_offset, end_offset));
        std::iter::from_fn(move || {
            let (offset, message) = match &mut messages {
                Some(messages) => messages.next()?,
                None => (unreadable_offset.take()?, None),
            };
            Some(StreamMessage {
                offset,
                time_ms,
                message,
                filter: filter.clone(),
                is_within_batch: messages
                    .as_ref()
                    .is_some_and(StreamMessages::is_within_compressed_batch),
            })
        })
    }
}

/// The durable messages of a queue in its order, including unacknowledged ones, with at least
/// `body_bytes` of each body. Expired messages, and those that arrive after the call, are skipped.
/// It ends early if this node stops leading, so the caller must sync before it reports the end.
pub fn durable_messages<'a>(
    node: &'a Node,
    shard: &'a ShardDriver,
    queue: QueueId,
    body_bytes: u64,
) -> impl Iterator<Item = (PeekedEntry, Arc<Message>)> + 'a {
    let first_new_arrival = shard
        .inspect(|shard| shard.next_arrival(queue))
        .unwrap_or(0);
    let mut first = Sequence(0);
    let runs = std::iter::from_fn(move || {
        let mut run = run_of_all_states(shard, queue, first)?;
        let head = run.first()?;
        // Stop at the first new entry, unless older entries of a lower priority may follow it.
        if head.arrival() >= first_new_arrival && !head.has_priority() {
            return None;
        }
        first = Sequence(run.last()?.sequence().0.checked_add(1)?);
        let now = shard.now_ms(node);
        run.retain(|entry| {
            entry.is_durable() && entry.arrival() < first_new_arrival && !entry.has_expired(now)
        });
        if run.iter().any(|entry| entry.content().is_none()) {
            // Only committed records can be read.
            node.log.sync_blocking(&shard.commit_progress).ok()?;
        }
        Some(read(node, shard, run, body_bytes))
    });
    runs.flatten()
        .filter_map(|peeked| Some((peeked.entry, peeked.message?)))
}

/// Returns the next run of entries, whatever their state. The states are copied under one lock, so
/// an entry that changes its state is seen exactly once.
fn run_of_all_states(
    shard: &ShardDriver,
    queue: QueueId,
    first: Sequence,
) -> Option<Vec<PeekedEntry>> {
    use EntryState::{Ready, Retrying, Unacknowledged};
    let slices = shard.inspect(|shard| {
        [Ready, Unacknowledged, Retrying]
            .map(|state| shard.peek(queue, state, first, RUN_MESSAGES_MAX))
    });
    let mut entries = Vec::new();
    for slice in slices {
        entries.extend(slice?.open());
    }
    entries.sort_by_key(PeekedEntry::sequence);
    // `behind` counts the later entries of one state. Raise it to cover those of other states, so
    // that the caller does not take an entry for the last one.
    for (behind, entry) in (0..).zip(entries.iter_mut().rev()) {
        entry.behind = entry.behind.max(behind);
    }
    truncate_to_run(&mut entries);
    Some(entries)
}

/// Reads the messages of entries of one queue, with at least `body_bytes` of each body.
pub fn read(
    node: &Node,
    shard: &ShardDriver,
    entries: Vec<PeekedEntry>,
    body_bytes: u64,
) -> Vec<PeekedItem> {
    read_messages(node, shard, entries, body_bytes).items
}

/// Reads whole messages; only damaged ones are missing from the result. `None` if this node no
/// longer leads, or if only an offline replica may have one of them.
pub fn read_all(
    node: &Node,
    shard: &ShardDriver,
    entries: Vec<PeekedEntry>,
) -> Option<Vec<PeekedItem>> {
    let outcome = read_messages(node, shard, entries, u64::MAX);
    if !outcome.is_final || shard.commit_progress.has_ended() {
        return None;
    }
    Some(outcome.items)
}

struct ReadOutcome {
    items: Vec<PeekedItem>,
    /// This is false if an offline replica may have a message that could not be read.
    is_final: bool,
}

fn read_messages(
    node: &Node,
    shard: &ShardDriver,
    entries: Vec<PeekedEntry>,
    body_bytes: u64,
) -> ReadOutcome {
    let mut whole_message_requests = Vec::new();
    let mut loaded = Map::default();
    let mut is_final = true;
    for entry in entries.iter().filter(|entry| entry.content().is_none()) {
        let Some(request) = entry.stored() else {
            continue;
        };
        // If a large body is stored in chunks and only its start is needed, skip the other chunks.
        let has_journal_chunks = request.chunks.count > 0 && !request.is_paged();
        if has_journal_chunks && body_bytes < entry.body_bytes() {
            let prefix = read_body_prefix(node, shard, &request, body_bytes);
            loaded.insert(request.sequence, prefix);
        } else {
            whole_message_requests.push(request);
        }
    }
    if !whole_message_requests.is_empty() {
        let read = fetcher::read_direct(node, shard, whole_message_requests);
        loaded.extend(read.messages);
        is_final = read.is_final;
    }

    let items = entries.into_iter().map(|entry| PeekedItem {
        message: entry
            .content()
            .cloned()
            .or_else(|| loaded.remove(&entry.sequence())?),
        entry,
    });
    ReadOutcome {
        items: items.collect(),
        is_final,
    }
}

/// A large message with only the chunks that hold the first `body_bytes` of its body.
fn read_body_prefix(
    node: &Node,
    shard: &ShardDriver,
    request: &FetchRequest,
    body_bytes: u64,
) -> Option<Arc<Message>> {
    let origin = request.origin.fact();
    let facts = node
        .log
        .fact_reader(shard.id, &shard.commit_progress, Some(origin))
        .ok()?;
    let read_fact = |fact| facts.read(fact).ok();
    let head = read_without_chunks(&read_fact(origin)?, request.origin.part).ok()?;
    let mut chunks = Vec::new();
    let mut bytes = 0;
    for fact in request.chunks.facts() {
        if bytes >= body_bytes {
            break;
        }
        let chunk = read_chunk(&read_fact(fact)?).ok()?;
        bytes += chunk.len() as u64;
        chunks.push(chunk);
    }

    let exchange = Name::truncated_from(head.exchange());
    let key = Name::truncated_from(head.routing_key());
    // An inline limit of 0 keeps the chunks instead of copying them.
    let prefix = Message::new(&exchange, &key, head.properties(), chunks, 0);
    Some(Arc::new(prefix.with_notes(head.notes())))
}

/// The queues of a virtual host, each with the number of queues that dead-letter to it.
pub fn queues_with_dead_letter_sources(shard: &ShardDriver) -> Vec<(QueueHead, u64)> {
    let heads: Vec<_> = views::queue_heads(shard).collect();
    let mut queues_per_route = Map::<_, u64>::default();
    for route in heads
        .iter()
        .filter_map(|head| head.dead_letter_route.as_ref())
    {
        *queues_per_route.entry(route).or_default() += 1;
    }

    let queues_per_route: Vec<_> = queues_per_route.into_iter().collect();
    let mut source_counts = Map::<QueueId, u64>::default();
    let mut scratch = Targets::new();
    for chunk in queues_per_route.chunks(ROUTES_PER_LOCK) {
        shard.inspect(|shard| {
            for ((exchange, key), count) in chunk {
                let mut targets = shard.dead_letter_targets(exchange, key.as_ref(), &mut scratch);
                targets.sort_unstable();
                targets.dedup();
                for target in targets {
                    *source_counts.entry(target).or_default() += count;
                }
            }
        });
    }

    let counted = heads.into_iter().map(|head| {
        let count = source_counts.get(&head.id).copied().unwrap_or_default();
        (head, count)
    });
    counted.collect()
}
