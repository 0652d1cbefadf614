//! Finds the queues that hold dead letters, and groups a queue's dead letters by cause.
//!
//! A dead letter is a message with an `x-death` header. The head of a queue is its first ready
//! message, and its sources are the queues whose dead-letter exchange routes to it.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use menzil_base::log::format_timestamp;
use menzil_core::{LastDeath, QueueHead};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::inspection::peek::{self, Cursor};
use serde::Serialize;

use super::cause::DeadLetterCause;
use super::scan;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Short;
use crate::http::request::read_request::{ReadRequest, text};
use crate::http::response::list::ListItem;

/// The maximum number of groups in one response.
const GROUPS_MAX: usize = 200;

/// The maximum number of queue heads that one request reads from disk, over all virtual hosts.
const HEADS_READ_MAX: usize = 200;

/// A queue that holds or receives dead letters.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct DeadLetterQueue {
    vhost: String,
    name: String,
    messages_ready: u64,
    consumers: u64,
    /// The number of queues whose dead-letter exchange leads here.
    sources: u64,
    /// Whether its first ready message is a dead letter; null if that message was not read.
    has_dead_letters: Option<bool>,
}

impl DeadLetterQueue {
    /// Returns whether the queue may hold dead letters, which is assumed if its head was not read.
    fn may_hold_dead_letters(&self) -> bool {
        self.has_dead_letters != Some(false)
    }
}

impl ListItem for DeadLetterQueue {
    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.name)
    }

    fn json(&self) -> Value {
        json!(self)
    }

    fn field(&self, path: &str) -> Option<Value> {
        Some(match path {
            "name" => json!(self.name),
            "vhost" => json!(self.vhost),
            "messages_ready" => json!(self.messages_ready),
            "consumers" => json!(self.consumers),
            "sources" => json!(self.sources),
            "is_holding" => json!(self.may_hold_dead_letters()),
            _ => return None,
        })
    }
}

/// Dead letters with the same cause.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct DeadLetterGroup {
    cause: DeadLetterCause,
    count: u64,
    /// The earliest `time` in their `x-death` headers.
    oldest_at: Option<String>,
    /// How many were replayed before and have been dead-lettered again.
    failed_again: u64,
    /// How many have an `x-death` header that a client published, which may name any queue.
    from_clients: u64,
}

/// The groups in the scanned part of a queue, the largest first.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct DeadLetterGroups {
    groups: Vec<DeadLetterGroup>,
    /// The number of messages that this request looked at, including those without `x-death`.
    scanned: u64,
    /// The `after` that scans the next part; null if the end of the queue was reached.
    next: Option<String>,
}

/// Lists the queues that a dead-letter exchange leads to, or whose first message is a dead letter.
///
/// Queues with dead letters come first, the longest at the top. A request reads up to 200 first
/// messages from disk, beginning with the targets of dead-letter exchanges.
#[cfg_attr(test, utoipa::path(get, path = "/api/dead-letter-queues", tag = "messages",
    responses((status = 200, body = Listing<DeadLetterQueue>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    let work = |request: &ReadRequest| {
        let mut queues = Vec::new();
        let mut reads_left = HEADS_READ_MAX;
        for shard in &request.shards {
            queues.extend(find_dead_letter_queues(
                &request.node,
                shard,
                &mut reads_left,
            ));
        }
        queues.sort_by_key(|queue| Reverse((queue.may_hold_dead_letters(), queue.messages_ready)));
        request.query.list_response(queues)
    };
    request.respond_with(move |request, _| work(request)).await
}

/// Lists the dead-letter queues of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/dead-letter-queues/{vhost}", tag = "messages",
    responses((status = 200, body = Listing<DeadLetterQueue>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Groups the ready dead letters of a queue by cause.
///
/// Needs read permission on the queue. A request stops after 10,000 messages, 64 MiB or 200 groups.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/dead-letters", tag = "messages", params(
    ("after" = Option<String>, Query, description = "The `next` of the previous response"),
), responses((status = 200, body = DeadLetterGroups))))]
pub(crate) async fn groups(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
) -> Reply {
    let mut cursor = scan::open_cursor(&request, &name).await?;
    // The cause is in the headers, so no bodies are loaded.
    cursor.body_bytes = 0;
    scan::run_with_cursor(cursor, move |cursor| {
        scan::seek(cursor, &query)?;
        ok(&group_by_cause(cursor))
    })
    .await
}

/// Returns the dead-letter queues of a virtual host, ordered by name. Each head that is read from
/// disk decrements `reads_left`.
fn find_dead_letter_queues(
    node: &Node,
    shard: &ShardDriver,
    reads_left: &mut usize,
) -> Vec<DeadLetterQueue> {
    let mut heads = peek::queues_with_dead_letter_sources(shard);
    heads.retain(|(queue, sources)| *sources > 0 || queue.head.is_some());
    // Disk reads are limited, so the likeliest queues come first: those with sources, and then
    // those without consumers.
    heads.sort_unstable_by_key(|(queue, sources)| (*sources == 0, queue.consumers > 0));
    let mut queues = Vec::new();
    for (queue, sources) in heads {
        let has_dead_letters = has_dead_letters(node, shard, &queue, reads_left);
        if sources > 0 || has_dead_letters == Some(true) {
            queues.push(DeadLetterQueue {
                vhost: text(&shard.name),
                name: text(&queue.name),
                messages_ready: queue.ready,
                consumers: queue.consumers,
                sources,
                has_dead_letters,
            });
        }
    }
    queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    queues
}

/// Returns whether the queue's first message is a dead letter, or `None` if it was not read.
fn has_dead_letters(
    node: &Node,
    shard: &ShardDriver,
    queue: &QueueHead,
    reads_left: &mut usize,
) -> Option<bool> {
    let Some(head) = queue.head.as_deref() else {
        return Some(false);
    };
    if let Some(message) = head.content() {
        return Some(LastDeath::of(message).is_some());
    }
    // The message is not in memory. Read it from disk, with 0 bytes of its body.
    *reads_left = reads_left.checked_sub(1)?;
    let message = peek::read(node, shard, vec![head.clone()], 0)
        .pop()?
        .message?;
    Some(LastDeath::of(&message).is_some())
}

/// Scans from the cursor, and counts the dead letters of each cause.
fn group_by_cause(cursor: &mut Cursor) -> DeadLetterGroups {
    #[derive(Default)]
    struct CauseTotals {
        count: u64,
        oldest_seconds: Option<u64>,
        failed_again: u64,
        from_clients: u64,
    }
    let mut totals_by_cause = BTreeMap::<DeadLetterCause, CauseTotals>::new();
    let batch_size = u64::MAX;
    // The scan stops when the closure returns false.
    let progress = scan::visit_messages(cursor, batch_size, |_, message| {
        if let Some(death) = LastDeath::of(message) {
            let totals = totals_by_cause
                .entry(DeadLetterCause::from_death(&death))
                .or_default();
            totals.count += 1;
            if let Some(time) = death.time {
                totals.oldest_seconds = Some(totals.oldest_seconds.unwrap_or(time).min(time));
            }
            if death.replays > 0 {
                totals.failed_again += 1;
            }
            if death.is_from_client {
                totals.from_clients += 1;
            }
        }
        totals_by_cause.len() < GROUPS_MAX
    });
    let groups = totals_by_cause
        .into_iter()
        .map(|(cause, totals)| DeadLetterGroup {
            cause,
            count: totals.count,
            oldest_at: totals
                .oldest_seconds
                .map(|seconds| format_timestamp(seconds.saturating_mul(1000))),
            failed_again: totals.failed_again,
            from_clients: totals.from_clients,
        });
    let mut groups: Vec<_> = groups.collect();
    groups.sort_by_key(|group| Reverse(group.count));
    DeadLetterGroups {
        groups,
        scanned: progress.scanned,
        next: progress
            .next
            .map(|entry| cursor.message_id(&entry).to_string()),
    }
}
