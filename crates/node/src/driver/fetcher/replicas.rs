//! Reads from other replicas what a leader cannot read from its own disk.
//!
//! Invariant: a message is dropped as damaged only if no replica can read it.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::{GroupId, NodeId, RecordCopy};
use menzil_core::FetchRequest;
use menzil_model::fact::{read_chunk, read_message};
use menzil_model::{Message, RecordIndex};
use menzil_peers::{PeerStream, Peers, read_frame, write_frame};

use super::{Fetch, ReadResult};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::storage::commit_log::FactReader;

const SERVICE: &str = "record";
const RECORD_BYTES_MAX: usize = 600 << 20;
/// A request is a group and a fact index, each as a big-endian `u64`.
const REQUEST_BYTES: usize = 16;
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The first byte of an answer.
const FOUND: u8 = 1;
const DAMAGED: u8 = 2;

/// Reads from other replicas the messages that failed locally. Those that only an unreachable
/// replica may have are removed from `result` and returned.
pub(super) fn repair(
    node: &Node,
    facts: FactReader<'_>,
    group: GroupId,
    fetch: &Fetch,
    result: &mut ReadResult,
) -> Vec<FetchRequest> {
    let mut postponed = Vec::new();
    let mut requests = fetch.wanted.iter();
    result.messages.retain_mut(|(_, message)| {
        let Some(request) = requests.next() else {
            return true;
        };
        if message.is_some() || request.is_paged() {
            return true;
        }
        match read_from_any(node, facts, group, request) {
            Ok(found) => *message = found,
            Err(Postponed) => postponed.push(*request),
        }
        // Keep the entry unless it was postponed just now.
        postponed
            .last()
            .is_none_or(|last| last.sequence != request.sequence)
    });
    postponed
}

/// A read must be retried later, because a replica that may have the record did not provide it.
struct Postponed;

/// Reads each record of a message from this node, or else from another replica. Returns `None` if
/// the message is damaged everywhere.
fn read_from_any(
    node: &Node,
    facts: FactReader<'_>,
    group: GroupId,
    request: &FetchRequest,
) -> Result<Option<Arc<Message>>, Postponed> {
    let mut records = Vec::new();
    for fact in request.chunks.facts().chain([request.origin.fact()]) {
        let copy = match facts.read(fact) {
            Ok(record) => RecordCopy::Found(record),
            Err(_) => read_from_replicas(node, group, fact.0),
        };
        match copy {
            RecordCopy::Found(record) => records.push(record),
            RecordCopy::Damaged => return Ok(None),
            RecordCopy::Unknown => return Err(Postponed),
        }
    }
    // The last record is the message itself, and the earlier ones are the chunks of its body.
    let record = records.pop().unwrap_or_default();
    let chunks: Result<_, _> = records.iter().map(|chunk| read_chunk(chunk)).collect();
    Ok(chunks
        .and_then(|chunks| read_message(&record, request.origin.part, chunks))
        .ok())
}

/// Retries the read after a delay.
pub(super) fn retry_later(node: &Arc<Node>, fetch: Fetch) {
    if let Some(cluster) = &node.cluster {
        let node = Arc::clone(node);
        cluster.runtime.spawn(async move {
            tokio::time::sleep(RETRY_AFTER).await;
            node.fetch_queue.enqueue(fetch);
        });
    }
}

/// Asks the group's other members for a record. Blocks the thread.
pub(crate) fn read_from_replicas(node: &Node, group: GroupId, fact: u64) -> RecordCopy {
    let Some(cluster) = &node.cluster else {
        return RecordCopy::Damaged;
    };
    let Some(status) = cluster.engine().status(group) else {
        return RecordCopy::Unknown;
    };
    let view = cluster.view();
    let voters = status.members.voters.into_iter();
    let answers = voters.filter(|id| *id != cluster.local_id()).map(|peer| {
        if !view.live_nodes.contains(&peer) {
            return RecordCopy::Unknown;
        }
        let request = request_record(Arc::clone(&cluster.peers), peer, group, fact);
        match cluster.block_on(async { tokio::time::timeout(REPLY_TIMEOUT, request).await }) {
            Some(Ok(Some(copy))) => copy,
            _ => RecordCopy::Unknown,
        }
    });
    let copy = RecordCopy::combine(answers);
    if matches!(copy, RecordCopy::Found(_))
        && node.alarms.log_limiter.try_acquire(node.clock.uptime_ms())
    {
        log::error(
            "a record is damaged on this node and was read from another; check the disk, and \
             replace this node",
            &[("group", &group.0), ("fact", &fact)],
        );
    }
    copy
}

/// Asks one node for a record. Returns `None` if it gives no valid answer.
async fn request_record(
    peers: Arc<Peers>,
    peer: NodeId,
    group: GroupId,
    fact: u64,
) -> Option<RecordCopy> {
    let mut stream = peers.open(peer, SERVICE).await.ok()?;
    let request = [group.0.to_be_bytes(), fact.to_be_bytes()].concat();
    write_frame(&mut stream, &request).await.ok()?;
    match &*read_frame(&mut stream, RECORD_BYTES_MAX).await.ok()? {
        [FOUND, record @ ..] => Some(RecordCopy::Found(record.to_vec())),
        [DAMAGED] => Some(RecordCopy::Damaged),
        _ => None,
    }
}

/// Registers the service with which other nodes read records from this node's replicas.
pub(crate) fn serve_records(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.serve(SERVICE, move |_, stream| {
        let node = Arc::clone(&node);
        async move {
            serve_record(node, stream).await;
        }
    });
}

/// Answers one request. Returns `None`, which closes the stream, after an I/O error or if this
/// replica has not applied the fact.
async fn serve_record(node: Arc<Node>, mut stream: PeerStream) -> Option<()> {
    let request = read_frame(&mut stream, REQUEST_BYTES).await.ok()?;
    let group = GroupId(u64::from_be_bytes(*request.first_chunk()?));
    let fact = u64::from_be_bytes(*request.last_chunk()?);
    let read = tokio::task::spawn_blocking(move || {
        let position = node.cluster.as_ref()?.engine().locate_fact(group, fact)?;
        let record = RecordIndex(position.index);
        Some(match node.journal.payload(position.shard, record) {
            Ok(record) => [&[FOUND], record.as_slice()].concat(),
            Err(_) => vec![DAMAGED],
        })
    });
    write_frame(&mut stream, &read.await.ok()??).await.ok()
}
