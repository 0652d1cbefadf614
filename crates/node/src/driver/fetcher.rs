//! Threads that read message bodies back from the journal and the pager, so that neither a shard
//! nor a socket waits for a disk read.
//!
//! Large bodies in memory share a budget of half the memory watermark. A read that would exceed it
//! waits while others are served. So that stuck consumers cannot starve the rest, one waiting read
//! is admitted anyway after each [`ADMISSION_TIMEOUT`] without room.

mod replicas;

pub(crate) use replicas::{read_from_replicas, serve_records};

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_core::{Command, Effect, FetchRequest};
use menzil_model::fact::{Origin, read_chunk, read_message, read_parts, read_short_message};
use menzil_model::{FactIndex, Map, Message, Position, QueueId, Sequence, ShardId};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::Node;
use super::chunks::{SharedChunks, move_out_of_heap};
use super::shard_driver::{FlushList, ShardDriver};
use crate::storage::commit_log::FactReader;
use crate::storage::pager::{ReadRecord, shared_bytes};

/// The queue of pending message reads. Shards limit how much they request.
#[derive(Default)]
pub(crate) struct FetchQueue {
    backlog: Mutex<Backlog>,
    arrived: Condvar,
    chunks: SharedChunks,
}

#[derive(Default)]
struct Backlog {
    fetches: VecDeque<Fetch>,
    /// Reads of large bodies that wait for room in the budget.
    waiting: VecDeque<Fetch>,
    /// Since when the oldest waiting read has not been admitted.
    stalled_since: Option<Instant>,
    /// Bytes of the admitted large reads that are not finished.
    reserved_bytes: u64,
    /// The queues for which a thread is reading the journal ahead.
    reading_ahead: Vec<(ShardId, QueueId)>,
    closed: bool,
}

struct Fetch {
    shard: ShardId,
    /// Together with `shard`, identifies the virtual host; see [`ShardDriver::instance_id`].
    serial: u64,
    queue: QueueId,
    wanted: Vec<FetchRequest>,
    spare: Vec<Arc<Message>>,
    /// This read's share of [`Backlog::reserved_bytes`].
    reserved_bytes: u64,
    /// Whether the queue will deliver the messages. Such reads reuse the heap, which is faster.
    is_for_delivery: bool,
}

impl FetchQueue {
    /// Queues the read that an [`Effect::Fetch`] requests. Other effects are ignored.
    pub(crate) fn push(&self, (shard, since): (ShardId, u64), effect: Effect) {
        let Effect::Fetch {
            queue,
            wanted,
            spare,
        } = effect
        else {
            return;
        };
        let fetch = Fetch {
            shard,
            serial: since,
            queue,
            wanted,
            spare,
            reserved_bytes: 0,
            is_for_delivery: true,
        };
        self.enqueue(fetch);
    }

    fn enqueue(&self, fetch: Fetch) {
        self.backlog.lock().fetches.push_back(fetch);
        self.arrived.notify_one();
    }

    /// Stops the reader threads.
    pub(crate) fn close(&self) {
        self.backlog.lock().closed = true;
        self.arrived.notify_all();
    }

    fn next(&self, node: &Node) -> Option<Fetch> {
        let mut backlog = self.backlog.lock();
        loop {
            if backlog.closed {
                return None;
            }
            if let Some(fetch) = self.admit(node, &mut backlog) {
                return Some(fetch);
            }
            match backlog.fetches.pop_front() {
                Some(fetch) if self.is_large(node, &fetch) => backlog.waiting.push_back(fetch),
                Some(fetch) => return Some(fetch),
                None if backlog.waiting.is_empty() => self.arrived.wait(&mut backlog),
                None => _ = self.arrived.wait_for(&mut backlog, POLL_INTERVAL),
            }
        }
    }

    /// Takes the first waiting read that fits the budget, or the oldest one after a timeout.
    fn admit(&self, node: &Node, backlog: &mut Backlog) -> Option<Fetch> {
        backlog.waiting.front()?;
        let used = self.chunks.bytes() + backlog.reserved_bytes;
        let room = budget_bytes(node).saturating_sub(used);
        let fits = |fetch: &Fetch| used == 0 || self.missing_bytes(node, fetch) <= room;
        let since = *backlog.stalled_since.get_or_insert_with(Instant::now);
        let overdue = (since.elapsed() >= ADMISSION_TIMEOUT).then_some(0);
        let at = overdue.or_else(|| backlog.waiting.iter().position(fits))?;
        let mut fetch = backlog.waiting.remove(at)?;
        if at == 0 {
            backlog.stalled_since = None;
        }
        fetch.reserved_bytes = self.missing_bytes(node, &fetch);
        backlog.reserved_bytes += fetch.reserved_bytes;
        Some(fetch)
    }

    fn is_large(&self, node: &Node, fetch: &Fetch) -> bool {
        let bytes = self.missing_bytes(node, fetch);
        bytes > 0 && bytes > budget_bytes(node) / LARGE_SHARE
    }

    /// An upper bound on the bytes of chunks that the read adds to memory.
    fn missing_bytes(&self, node: &Node, fetch: &Fetch) -> u64 {
        let count: u64 = fetch
            .wanted
            .iter()
            .filter(|wanted| {
                let key = ((fetch.shard, fetch.serial), wanted.chunks.first);
                wanted.chunks.count > 0 && !self.chunks.contains(key)
            })
            .map(|wanted| u64::from(wanted.chunks.count))
            .sum();
        let paged = fetch
            .wanted
            .iter()
            .filter(|wanted| wanted.is_paged())
            .filter_map(|FetchRequest { origin, .. }| {
                let key = ((fetch.shard, fetch.serial), origin.index);
                shared_bytes(*origin).filter(|_| !self.chunks.contains(key))
            });
        count * node.shards.settings.chunk_bytes as u64 + paged.sum::<u64>()
    }

    /// Calls `read` unless another thread is reading ahead for the queue. Both would wait for the
    /// same block, and so would the queue's next read.
    fn read_ahead_once(&self, queue: (ShardId, QueueId), read: impl FnOnce()) {
        let mut backlog = self.backlog.lock();
        if !backlog.reading_ahead.contains(&queue) {
            backlog.reading_ahead.push(queue);
            MutexGuard::unlocked(&mut backlog, read);
            backlog.reading_ahead.retain(|other| *other != queue);
        }
    }

    fn release(&self, fetch: &Fetch) {
        if fetch.reserved_bytes > 0 {
            self.backlog.lock().reserved_bytes -= fetch.reserved_bytes;
        }
    }
}

fn budget_bytes(node: &Node) -> u64 {
    (node.alarms.reading().memory_limit / 2).max(BUDGET_BYTES_MIN)
}

/// A watermark of 0 blocks publishers, and must not slow down draining.
const BUDGET_BYTES_MIN: u64 = 128 << 20;
/// Reads below this fraction of the budget never wait.
const LARGE_SHARE: u64 = 16;
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Serves queued reads until the server stops.
pub(crate) fn fetch_loop(node: &Arc<Node>) {
    let mut touched = FlushList::new();
    while let Some(mut fetch) = node.fetches.next(node) {
        let Some(shard) = node
            .shards
            .all()
            .find(|shard| shard.instance_id() == (fetch.shard, fetch.serial))
        else {
            node.fetches.release(&fetch);
            continue;
        };
        let spare = std::mem::take(&mut fetch.spare);
        let last = read_ahead_from(&fetch.wanted);
        let ((messages, unread), wanted) = read_batch(node, &shard, &fetch, spare);
        node.fetches.release(&fetch);
        let queue = fetch.queue;
        if !wanted.is_empty() {
            let spare = Vec::new();
            let reserved_bytes = 0;
            replicas::postpone(
                node,
                Fetch {
                    wanted,
                    spare,
                    reserved_bytes,
                    ..fetch
                },
            );
        }
        let fetched = Command::Fetched { queue, messages };
        let mut batch = shard.batch(node);
        let damaged_before = batch.damaged();
        let is_stream = batch.is_stream(queue);
        batch.execute(fetched, &mut touched);
        // The record of a message that was settled meanwhile may be gone, which is not a loss.
        let is_lost = batch.damaged() > damaged_before;
        drop(batch);
        if is_lost {
            log_unreadable(&shard, &unread);
        }
        node.flush(&mut touched);
        // Read ahead last, so that no delivery waits for it.
        if let Some(last) = last
            && let Ok(facts) = node.log.facts_through(shard.id, &shard.marks, None)
        {
            node.fetches.read_ahead_once((shard.id, queue), || {
                if is_stream {
                    facts.prefetch_for_replay(last);
                } else {
                    facts.prefetch_after(last);
                }
            });
        }
    }
}

/// Reads messages on the calling thread, for a reader other than their queue. A message that is
/// deleted, damaged or only on an unreachable replica is `None`. The flag is false if any is
/// unreachable.
pub(crate) fn read_now(
    node: &Node,
    shard: &ShardDriver,
    wanted: Vec<FetchRequest>,
) -> (Messages, bool) {
    let fetch = Fetch {
        shard: shard.id,
        serial: shard.instance_id().1,
        queue: QueueId(0),
        wanted,
        spare: Vec::new(),
        reserved_bytes: 0,
        is_for_delivery: false,
    };
    let ((mut messages, _), postponed) = read_batch(node, shard, &fetch, Vec::new());
    if !postponed.is_empty() {
        let mut read = messages.into_iter().peekable();
        let all = fetch.wanted.iter().map(|one| {
            read.next_if(|(sequence, _)| *sequence == one.sequence)
                .unwrap_or((one.sequence, None))
        });
        messages = all.collect();
    }
    (messages, postponed.is_empty())
}

/// Returns the messages read, and those postponed because only an unreachable replica may have
/// them.
fn read_batch(
    node: &Node,
    shard: &ShardDriver,
    fetch: &Fetch,
    spare: Vec<Arc<Message>>,
) -> (Read, Vec<FetchRequest>) {
    let marks = &shard.marks;
    let last = fetch
        .wanted
        .iter()
        .filter(|one| !one.is_paged())
        .map(|one| one.origin.fact())
        .max();
    let Ok(facts) = node.log.facts_through(shard.id, marks, last) else {
        return (Read::default(), fetch.wanted.clone());
    };
    let mut all = if fetch.wanted.iter().any(FetchRequest::is_paged) {
        read_with_paged((node, facts), fetch, spare)
    } else {
        read((node, facts), fetch, spare)
    };
    let postponed = marks
        .leadership()
        .filter(|_| !all.1.is_empty())
        .map(|one| replicas::repair((node, facts), one.group, fetch, &mut all));
    (all, postponed.unwrap_or_default())
}

/// A node, and the reader of a shard's facts.
type Source<'a> = (&'a Node, FactReader<'a>);

/// The record after which to read ahead, if the wanted records are close together in the journal.
/// Data after scattered records mostly belongs to other queues, and is not read ahead.
fn read_ahead_from(wanted: &[FetchRequest]) -> Option<FactIndex> {
    let first = wanted.first()?;
    let last = wanted.last()?;
    let span = last.origin.index.checked_sub(first.origin.index)?;
    let records: u64 = wanted
        .iter()
        .map(|one| 1 + u64::from(one.chunks.count))
        .sum();
    (!last.is_paged() && span < 2 * records).then_some(last.origin.fact())
}

fn log_unreadable(shard: &ShardDriver, unread: &[(u64, String)]) {
    for (index, why) in unread {
        let index = *index;
        let shard_id = shard.id;
        let record = Position {
            shard: shard_id,
            index,
        };
        log::error(
            "message cannot be read and is dropped",
            &[
                ("virtual_host", &shard.name),
                ("record", &record),
                ("why", why),
            ],
        );
    }
}

/// The message read for each entry, and the index and error of each unreadable record. A paged
/// message has index 0.
type Read = (Messages, Vec<(u64, String)>);

type Messages = Vec<(Sequence, Option<Arc<Message>>)>;

/// Reads a batch of messages of which some or all are in the pager.
fn read_with_paged((node, facts): Source<'_>, fetch: &Fetch, mut spare: Vec<Arc<Message>>) -> Read {
    let all = &fetch.wanted;
    let (paged, wanted): (Vec<FetchRequest>, _) = all.iter().partition(|wanted| wanted.is_paged());
    let origins: Vec<_> = paged.iter().map(|wanted| wanted.origin).collect();
    let share = |index, read: &ReadRecord<'_>| {
        let key = ((fetch.shard, fetch.serial), index);
        node.fetches.chunks.get_or_read(key, read)
    };
    let mut paged = node.pager.read(&origins, &mut spare, share).into_iter();
    let of_journal = Fetch {
        wanted,
        spare: Vec::new(),
        ..*fetch
    };
    let (journaled, mut unread) = read((node, facts), &of_journal, spare);
    let mut journaled = journaled.into_iter();
    let messages = all.iter().filter_map(|wanted| {
        if !wanted.is_paged() {
            return journaled.next();
        }
        let message = paged.next()?.map_err(|why| unread.push((0, why)));
        Some((wanted.sequence, message.ok()))
    });
    (messages.collect(), unread)
}

/// Reads messages from the journal in one pass, because most of their records are adjacent.
fn read(source: Source<'_>, fetch: &Fetch, spare: Vec<Arc<Message>>) -> Read {
    let mut wanted = fetch.wanted.iter();
    let is_ascending = fetch
        .wanted
        .is_sorted_by(|one, next| one.origin.index < next.origin.index);
    if is_ascending && wanted.all(|wanted| wanted.chunks.count == 0) {
        read_in_order(source, fetch, spare)
    } else {
        read_any(source, fetch)
    }
}

/// The fast path: decodes each message directly from the read buffer, with a single copy.
fn read_in_order((_, facts): Source<'_>, fetch: &Fetch, mut spare: Vec<Arc<Message>>) -> Read {
    let wanted = &fetch.wanted;
    let origins = wanted.iter().map(|one| one.origin.fact());
    let absent = |wanted: &FetchRequest| (wanted.sequence, None);
    let mut messages: Vec<_> = wanted.iter().map(absent).collect();
    let mut unread = Vec::new();
    facts.read_each(origins, &mut |at, record| {
        let (Some(wanted), Some(place)) = (wanted.get(at), messages.get_mut(at)) else {
            return;
        };
        let message = record
            .map_err(|error| error.to_string())
            .and_then(|record| {
                read_short_message(record, wanted.origin.part, spare.pop())
                    .map_err(|error| error.to_string())
            });
        match message {
            Ok(message) => place.1 = Some(message),
            Err(why) => unread.push((wanted.origin.index, why)),
        }
    });
    (messages, unread)
}

/// The general path: handles chunked bodies, and records that hold several messages.
fn read_any((node, facts): Source<'_>, fetch: &Fetch) -> Read {
    let mut indexes: Vec<_> = fetch.wanted.iter().map(|one| one.origin.fact()).collect();
    indexes.sort_unstable();
    indexes.dedup();
    let mut records = Map::default();
    facts.read_each(indexes.iter().copied(), &mut |at, record| {
        records.insert(at, record.map(<[u8]>::to_vec));
    });
    let record = |index: u64| {
        let at = indexes.binary_search(&FactIndex(index)).ok();
        match at.and_then(|at| records.get(&at)) {
            Some(Ok(record)) => Ok(record),
            Some(Err(why)) => Err(why.to_string()),
            None => Err("the read returned no result".to_owned()),
        }
    };
    let mut messages = Vec::with_capacity(fetch.wanted.len());
    let mut unread = Vec::new();
    // The record that was decoded last, and its messages.
    let mut decoded = 0;
    let mut parts = Vec::new();
    for wanted in &fetch.wanted {
        let Origin { index, part } = wanted.origin;
        let is_inline = wanted.chunks.count == 0;
        if is_inline && index != decoded {
            let all = record(index)
                .ok()
                .and_then(|record| read_parts(record).ok());
            decoded = index;
            parts = all.unwrap_or_default();
        }
        let known = parts.get(part as usize).filter(|_| is_inline).cloned();
        let read = || load_message((node, facts), fetch, wanted, record);
        let message = match known.flatten().map_or_else(read, Ok) {
            Ok(message) => Some(message),
            Err(why) => {
                unread.push((wanted.origin.index, why));
                None
            }
        };
        messages.push((wanted.sequence, message));
    }
    (messages, unread)
}

fn load_chunk(
    (node, facts): Source<'_>,
    fetch: &Fetch,
    index: u64,
) -> Result<bytes::Bytes, String> {
    let shard = fetch.shard;
    let key = ((shard, fetch.serial), index);
    node.fetches.chunks.get_or_read(key, || {
        let record = facts.read(FactIndex(index));
        let chunk = read_chunk(&record.map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?;
        Ok(if fetch.is_for_delivery {
            chunk
        } else {
            move_out_of_heap(chunk)
        })
    })
}

fn load_message<'a>(
    source: Source<'_>,
    fetch: &Fetch,
    wanted: &FetchRequest,
    record: impl Fn(u64) -> Result<&'a Vec<u8>, String>,
) -> Result<Arc<Message>, String> {
    let chunks = wanted
        .chunks
        .indexes()
        .map(|index| load_chunk(source, fetch, index))
        .collect::<Result<_, String>>()?;
    let origin = wanted.origin;
    read_message(record(origin.index)?, origin.part, chunks).map_err(|error| error.to_string())
}
