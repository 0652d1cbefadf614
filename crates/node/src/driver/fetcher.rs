//! Threads that read message bodies back from the journal and the pager, so that neither a shard
//! nor a socket waits for a disk read. The *pager* stores transient messages that do not fit in
//! memory. A large body is stored as several *chunks*, which the queues share.
//!
//! Large bodies in memory share a budget of half the memory watermark. A read that would exceed it
//! waits while others are served. So that stuck consumers cannot starve the rest, one waiting read
//! is admitted anyway after each [`ADMISSION_TIMEOUT`] in which the budget stayed exhausted.

mod journal;
mod kept_records;
mod replicas;

pub(crate) use replicas::{read_from_replicas, serve_records};

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_core::{Command, Effect, FetchRequest};
use menzil_model::{FactIndex, Message, Position, QueueId, Sequence, ShardId};
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::journal::read_from_journal;
use self::kept_records::KeptRecords;
use super::Node;
use super::chunks::SharedChunks;
use super::shard_driver::{FlushList, InstanceId, ShardDriver};
use crate::storage::commit_log::FactReader;
use crate::storage::pager::{ReadRecord, shared_bytes};

/// The queue of pending message reads. Shards limit how much they request.
#[derive(Default)]
pub(crate) struct FetchQueue {
    backlog: Mutex<Backlog>,
    arrived: Condvar,
    chunks: SharedChunks,
    kept_records: KeptRecords,
}

#[derive(Default)]
struct Backlog {
    /// The waiting reads of each shard. The shards take turns, so that one with thousands of reading
    /// queues does not delay the others. No list is empty.
    by_shard: VecDeque<VecDeque<Fetch>>,
    /// Reads of large bodies that wait for room in the budget.
    awaiting_budget: VecDeque<Fetch>,
    /// The time from which [`ADMISSION_TIMEOUT`] is measured for the oldest waiting read.
    stalled_since: Option<Instant>,
    /// Bytes of the admitted large reads that are not finished.
    reserved_bytes: u64,
    /// The queues for which a thread is reading the journal ahead.
    reading_ahead: Vec<(ShardId, QueueId)>,
    is_closed: bool,
}

impl Backlog {
    fn push(&mut self, fetch: Fetch) {
        let is_own = |list: &&mut VecDeque<Fetch>| {
            list.front()
                .is_some_and(|other| other.instance == fetch.instance)
        };
        match self.by_shard.iter_mut().find(is_own) {
            Some(list) => list.push_back(fetch),
            None => self.by_shard.push_back(VecDeque::from([fetch])),
        }
    }

    fn pop(&mut self) -> Option<Fetch> {
        let mut list = self.by_shard.pop_front()?;
        let fetch = list.pop_front();
        if !list.is_empty() {
            self.by_shard.push_back(list);
        }
        fetch
    }
}

/// One queue's request to read a batch of messages.
struct Fetch {
    instance: InstanceId,
    queue: QueueId,
    wanted: Vec<FetchRequest>,
    /// Used messages whose allocations the read can reuse.
    spare: Vec<Arc<Message>>,
    /// This read's share of [`Backlog::reserved_bytes`].
    reserved_bytes: u64,
    /// Whether the queue will deliver the messages. The chunks of such reads stay on the heap,
    /// which is faster than giving them memory mappings of their own.
    is_for_delivery: bool,
}

impl FetchQueue {
    /// Queues the read that an [`Effect::Fetch`] requests. Other effects are ignored.
    pub(crate) fn push(&self, instance: InstanceId, effect: Effect) {
        let Effect::Fetch {
            queue,
            wanted,
            spare,
        } = effect
        else {
            return;
        };
        let fetch = Fetch {
            instance,
            queue,
            wanted,
            spare,
            reserved_bytes: 0,
            is_for_delivery: true,
        };
        self.enqueue(fetch);
    }

    fn enqueue(&self, fetch: Fetch) {
        self.backlog.lock().push(fetch);
        self.arrived.notify_one();
    }

    /// Stops the reader threads.
    pub(crate) fn close(&self) {
        self.backlog.lock().is_closed = true;
        self.arrived.notify_all();
    }

    /// Waits for the next read that may run. Returns `None` once the queue is closed.
    fn next(&self, node: &Node) -> Option<Fetch> {
        let mut backlog = self.backlog.lock();
        loop {
            if backlog.is_closed {
                return None;
            }
            if let Some(fetch) = self.admit(node, &mut backlog) {
                return Some(fetch);
            }
            let keeps_records = self.kept_records.drop_idle();
            match backlog.pop() {
                Some(fetch) if self.is_large(node, &fetch) => {
                    backlog.awaiting_budget.push_back(fetch);
                }
                Some(fetch) => return Some(fetch),
                None if backlog.awaiting_budget.is_empty() && keeps_records => {
                    self.arrived
                        .wait_for(&mut backlog, kept_records::IDLE_TIME_MAX);
                }
                None if backlog.awaiting_budget.is_empty() => self.arrived.wait(&mut backlog),
                None => {
                    // Freeing a chunk sends no notification, so the budget is polled.
                    self.arrived.wait_for(&mut backlog, POLL_INTERVAL);
                }
            }
        }
    }

    /// Takes the first waiting read that fits the budget, or the oldest one after a timeout.
    fn admit(&self, node: &Node, backlog: &mut Backlog) -> Option<Fetch> {
        if backlog.awaiting_budget.is_empty() {
            return None;
        }
        // An unused budget admits any read, even a read that is larger than the whole budget.
        let used_bytes = self.chunks.bytes() + backlog.reserved_bytes;
        let available_bytes = budget_bytes(node).saturating_sub(used_bytes);
        let fits =
            |fetch: &Fetch| used_bytes == 0 || self.missing_bytes(node, fetch) <= available_bytes;
        let since = *backlog.stalled_since.get_or_insert_with(Instant::now);
        let position = if since.elapsed() >= ADMISSION_TIMEOUT {
            0
        } else {
            backlog.awaiting_budget.iter().position(fits)?
        };
        let mut fetch = backlog.awaiting_budget.remove(position)?;
        if position == 0 {
            backlog.stalled_since = None;
        }
        fetch.reserved_bytes = self.missing_bytes(node, &fetch);
        backlog.reserved_bytes += fetch.reserved_bytes;
        Some(fetch)
    }

    fn is_large(&self, node: &Node, fetch: &Fetch) -> bool {
        let bytes = self.missing_bytes(node, fetch);
        bytes > 0 && bytes > budget_bytes(node) / LARGE_READ_DIVISOR
    }

    /// An upper bound on the bytes of chunks that the read adds to memory.
    fn missing_bytes(&self, node: &Node, fetch: &Fetch) -> u64 {
        let is_missing = |index| !self.chunks.contains((fetch.instance, index));
        let mut chunk_count = 0;
        let mut paged_bytes = 0;
        for request in &fetch.wanted {
            if request.chunks.count > 0 && is_missing(request.chunks.first) {
                chunk_count += u64::from(request.chunks.count);
            }
            if request.is_paged()
                && let Some(bytes) = shared_bytes(request.origin)
                && is_missing(request.origin.index)
            {
                paged_bytes += bytes;
            }
        }
        chunk_count * node.shards.settings.chunk_bytes as u64 + paged_bytes
    }

    /// Calls `read` unless another thread is reading ahead for the queue. Otherwise both threads
    /// would wait for the same disk block, and so would the queue's next read.
    fn read_ahead_once(&self, shard: ShardId, queue: QueueId, read: impl FnOnce()) {
        let key = (shard, queue);
        let mut backlog = self.backlog.lock();
        if !backlog.reading_ahead.contains(&key) {
            backlog.reading_ahead.push(key);
            MutexGuard::unlocked(&mut backlog, read);
            backlog.reading_ahead.retain(|other| *other != key);
        }
    }

    /// Returns a finished read's reservation to the budget.
    fn release(&self, fetch: &Fetch) {
        if fetch.reserved_bytes > 0 {
            self.backlog.lock().reserved_bytes -= fetch.reserved_bytes;
        }
    }
}

fn budget_bytes(node: &Node) -> u64 {
    (node.alarms.usage().memory_limit / 2).max(BUDGET_BYTES_MIN)
}

/// The smallest budget. Operators block publishers with a watermark of 0, which must not slow down
/// consumers.
const BUDGET_BYTES_MIN: u64 = 128 << 20;
/// A read is large, and may have to wait, if it exceeds the budget divided by this.
const LARGE_READ_DIVISOR: u64 = 16;
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Serves queued reads until the server stops.
pub(crate) fn fetch_loop(node: &Arc<Node>) {
    let mut flush_list = FlushList::new();
    while let Some(fetch) = node.fetch_queue.next(node) {
        let Some(shard) = node
            .shards
            .all()
            .find(|shard| shard.instance_id() == fetch.instance)
        else {
            node.fetch_queue.release(&fetch);
            continue;
        };

        serve_fetch(node, &shard, fetch, &mut flush_list);
    }
}

/// Reads the messages that a queue has requested, and passes them to its shard.
fn serve_fetch(
    node: &Arc<Node>,
    shard: &ShardDriver,
    mut fetch: Fetch,
    flush_list: &mut FlushList,
) {
    let spare = std::mem::take(&mut fetch.spare);
    let last = read_ahead_from(&fetch.wanted);
    let (result, postponed) = read_batch(node, shard, &fetch, spare);
    node.fetch_queue.release(&fetch);
    let queue = fetch.queue;
    if !postponed.is_empty() {
        replicas::retry_later(
            node,
            Fetch {
                wanted: postponed,
                spare: Vec::new(),
                reserved_bytes: 0,
                ..fetch
            },
        );
    }

    let messages = result.messages;
    let fetched = Command::Fetched { queue, messages };
    let mut batch = shard.batch(node);
    let damaged_before = batch.damaged_count();
    let is_stream = batch.is_stream(queue);
    batch.execute(fetched, flush_list);
    // The record of a message that was settled meanwhile may be gone, which is not a loss.
    let is_lost = batch.damaged_count() > damaged_before;
    drop(batch);
    if is_lost {
        log_unreadable(shard, &result.unreadable);
    }
    node.flush(flush_list);

    // Read ahead last, so that no delivery waits for it.
    if let Some(last) = last
        && let Ok(facts) = node.log.fact_reader(shard.id, &shard.commit_progress, None)
    {
        node.fetch_queue.read_ahead_once(shard.id, queue, || {
            if is_stream {
                facts.prefetch_for_replay(last);
            } else {
                facts.prefetch_after(last);
            }
        });
    }
}

/// The result of [`read_direct`].
pub(crate) struct DirectRead {
    pub(crate) messages: Messages,
    /// Whether the result is definite. It is false if a read was postponed, for example because
    /// only an unreachable replica may have the message.
    pub(crate) is_final: bool,
}

/// Reads messages on the calling thread, for a reader other than their queue. A message that is
/// deleted, damaged or only on an unreachable replica is `None`.
pub(crate) fn read_direct(
    node: &Node,
    shard: &ShardDriver,
    wanted: Vec<FetchRequest>,
) -> DirectRead {
    let fetch = Fetch {
        instance: shard.instance_id(),
        // The queue ID is a placeholder, because the result goes to no queue.
        queue: QueueId(0),
        wanted,
        spare: Vec::new(),
        reserved_bytes: 0,
        is_for_delivery: false,
    };
    let (ReadResult { mut messages, .. }, postponed) = read_batch(node, shard, &fetch, Vec::new());
    if !postponed.is_empty() {
        // Postponed messages are missing from the result, so insert `None` for them.
        let mut read = messages.into_iter().peekable();
        let with_gaps = fetch.wanted.iter().map(|request| {
            read.next_if(|(sequence, _)| *sequence == request.sequence)
                .unwrap_or((request.sequence, None))
        });
        messages = with_gaps.collect();
    }
    DirectRead {
        messages,
        is_final: postponed.is_empty(),
    }
}

/// Returns the messages read, and those postponed because only an unreachable replica may have
/// them.
fn read_batch(
    node: &Node,
    shard: &ShardDriver,
    fetch: &Fetch,
    spare: Vec<Arc<Message>>,
) -> (ReadResult, Vec<FetchRequest>) {
    let commit_progress = &shard.commit_progress;
    let last = fetch
        .wanted
        .iter()
        .filter(|request| !request.is_paged())
        .map(|request| request.origin.fact())
        .max();
    // The records can be read only after their commit. If that fails, all reads are postponed.
    let Ok(facts) = node.log.fact_reader(shard.id, commit_progress, last) else {
        return (ReadResult::default(), fetch.wanted.clone());
    };
    let mut result = if fetch.wanted.iter().any(FetchRequest::is_paged) {
        read_with_paged(node, facts, fetch, spare)
    } else {
        read_from_journal(node, facts, fetch, spare)
    };
    let postponed = match commit_progress.leadership() {
        Some(leadership) if !result.unreadable.is_empty() => {
            replicas::repair(node, facts, leadership.group, fetch, &mut result)
        }
        _ => Vec::new(),
    };
    (result, postponed)
}

/// The record after which to read ahead, if the wanted records are close together in the journal.
/// Data after scattered records mostly belongs to other queues, and is not read ahead.
fn read_ahead_from(wanted: &[FetchRequest]) -> Option<FactIndex> {
    let first = wanted.first()?;
    let last = wanted.last()?;
    let span = last.origin.index.checked_sub(first.origin.index)?;
    let records: u64 = wanted
        .iter()
        .map(|request| 1 + u64::from(request.chunks.count))
        .sum();
    let is_dense = span < 2 * records;
    (!last.is_paged() && is_dense).then_some(last.origin.fact())
}

fn log_unreadable(shard: &ShardDriver, unreadable: &[(u64, String)]) {
    for (index, error) in unreadable {
        let record = Position {
            shard: shard.id,
            index: *index,
        };
        log::error(
            "message cannot be read and is dropped",
            &[
                ("virtual_host", &shard.name),
                ("record", &record),
                ("why", error),
            ],
        );
    }
}

#[derive(Default)]
struct ReadResult {
    /// The message of each entry, or `None` if it cannot be read.
    messages: Messages,
    /// The index and the error of each unreadable record. A paged message has index 0.
    unreadable: Vec<(u64, String)>,
}

type Messages = Vec<(Sequence, Option<Arc<Message>>)>;

/// Reads a batch of messages of which some or all are in the pager.
fn read_with_paged(
    node: &Node,
    facts: FactReader<'_>,
    fetch: &Fetch,
    mut spare: Vec<Arc<Message>>,
) -> ReadResult {
    let (paged, wanted): (Vec<FetchRequest>, _) =
        fetch.wanted.iter().partition(|request| request.is_paged());
    let origins: Vec<_> = paged.iter().map(|request| request.origin).collect();
    let read_shared = |index, read: &ReadRecord<'_>| {
        let key = (fetch.instance, index);
        node.fetch_queue.chunks.get_or_read(key, read)
    };
    let mut paged = node
        .pager
        .read(&origins, &mut spare, read_shared)
        .into_iter();
    let journal_fetch = Fetch {
        wanted,
        spare: Vec::new(),
        ..*fetch
    };
    let ReadResult {
        messages: journaled,
        mut unreadable,
    } = read_from_journal(node, facts, &journal_fetch, spare);

    // Merge both results in the order of the requests.
    let mut journaled = journaled.into_iter();
    let mut messages = Vec::new();
    for request in &fetch.wanted {
        if !request.is_paged() {
            messages.extend(journaled.next());
            continue;
        }
        match paged.next() {
            Some(Ok(message)) => messages.push((request.sequence, Some(message))),
            Some(Err(error)) => {
                unreadable.push((0, error));
                messages.push((request.sequence, None));
            }
            None => {}
        }
    }
    ReadResult {
        messages,
        unreadable,
    }
}
