//! Replays captured messages and dead letters.

mod refusal;

use menzil_core::{ReplayOptions, ReplayTarget, Right, Subject};
use menzil_model::Sequence;
use menzil_node::client::{Client, DeadLetterReplay, Replayed, Resume};
use menzil_node::moment::Moment;
use menzil_node::peek::Cursor;
use serde::Serialize;

use self::refusal::RefusedReplay;
use super::cause::DeadLetterCause;
use super::position::numbers_in;
use super::{scan, selection};
use crate::http::access::caller::allowed;
use crate::http::objects::queues;
use crate::http::prelude::*;
use crate::http::request::change::Change;
use crate::http::request::fields::{Count, Short};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Replay {
    /// Number of messages to try, from the head of the queue. Default: all ready messages.
    count: Option<u64>,
    /// Replays dead letters: to the `queue` that dead-lettered them, or through their original
    /// `exchange`. The default is `queue` if `cause`, `ids` or `after` is given.
    to: Option<ReplayTo>,
    /// Only the dead letters of this group.
    cause: Option<DeadLetterCause>,
    /// Only these dead letters; up to 10,000.
    #[cfg_attr(test, schema(value_type = Option<Vec<String>>))]
    ids: Option<Vec<Count>>,
    /// Continues a replay of dead letters: the `next` of the previous response.
    after: Option<String>,
    /// Replay messages that are on disk even if no target is durable.
    allow_transient: Option<bool>,
    /// Leave out full targets, if another keeps the message. That may be a stream at its retention limit.
    allow_full: Option<bool>,
}

impl Replay {
    fn options(&self) -> ReplayOptions {
        ReplayOptions {
            allows_full: self.allow_full == Some(true),
            allows_transient: self.allow_transient == Some(true),
        }
    }
}

#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum ReplayTo {
    Queue,
    Exchange,
}

/// What became of the messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ReplayResult {
    /// Messages that were moved.
    replayed: u64,
    /// Messages that have no route or target queue, or would return to this queue.
    unroutable: u64,
    /// Messages that met a full queue or disk, or that every target would discard at once or take off the disk.
    refused: u64,
    /// Up to 10 different reasons for `refused`. Absent if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    refusals: Option<Vec<RefusedReplay>>,
    /// Messages that the user may not publish.
    denied: u64,
    /// Ready messages in the queue afterwards.
    remaining: u64,
    /// For dead letters: messages of other groups or without `x-death`, and IDs that are not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<u64>,
    /// Messages that were delivered or removed before the replay reached them. Absent if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<u64>,
    /// For dead letters: the `after` that continues the replay. Absent at the end of the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

impl ReplayResult {
    fn new(counts: &Replayed, options: ReplayOptions, shows_clients: bool) -> Self {
        let refusals = counts
            .refusals
            .iter()
            .map(|one| RefusedReplay::new(one, options, shows_clients));
        Self {
            replayed: counts.replayed,
            unroutable: counts.unroutable,
            refused: counts.refused,
            refusals: (counts.refused > 0).then(|| refusals.collect()),
            denied: counts.denied,
            remaining: counts.remaining,
            skipped: None,
            missing: (counts.missing > 0).then_some(counts.missing),
            next: None,
        }
    }
}

/// Replays messages that an alternate exchange captured or, with `to`, dead letters.
///
/// A captured message is routed through its original exchange again. A dead letter goes back to
/// the origin in its `x-death` header, and its header `x-replay-count` is incremented. Each message
/// moves in one journal record, so a crash cannot lose or duplicate it. A message that cannot be
/// moved keeps its position, and a request stops after 100,000 of those.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/replay", tag = "messages", request_body = Replay,
    responses((status = 200, body = ReplayResult))))]
pub(crate) async fn replay(
    change: Change,
    Path((_, name)): Path<(String, Short)>,
    Body(asked): Body<Replay>,
) -> Reply {
    if asked.to.is_some() || asked.cause.is_some() || asked.ids.is_some() || asked.after.is_some() {
        return replay_dead_letters(change, &name, asked).await;
    }
    let may_read = change.may(Subject::Queue(name.as_bytes(), Right::Read));
    allowed(
        may_read.await?,
        "a replay needs read permission on the queue",
    )?;
    let ready = queues::find(&change.shard, &name)?.ready;
    let count = asked.count.map_or(ready, |count| count.min(ready));
    let options = asked.options();
    let shows_clients = change.caller.monitor().is_ok();
    let work =
        move |mut client: Client| async move { client.replay(&name.name(), count, options).await };
    let counts = change.carry_out(work).await?;
    ok(&ReplayResult::new(&counts, options, shows_clients))
}

async fn replay_dead_letters(change: Change, name: &Short, asked: Replay) -> Reply {
    let cursor = scan::open(&change, name).await?;
    let named = selection::resolve(&cursor, asked.ids.as_deref()).await?;
    let absent = named.as_ref().map_or(0, |named| named.absent);
    let options = asked.options();
    let shows_clients = change.caller.monitor().is_ok();
    let cause = asked.cause;
    let replay = DeadLetterReplay {
        queue: name.name(),
        queue_id: cursor.queue,
        target: match asked.to {
            None | Some(ReplayTo::Queue) => ReplayTarget::Queue,
            Some(ReplayTo::Exchange) => ReplayTarget::Exchange,
        },
        options,
        ids: named.map(|named| named.sequences),
        is_wanted: Box::new(move |death| {
            (cause.as_ref()).is_none_or(|cause| *cause == DeadLetterCause::of(death))
        }),
        count: asked.count.unwrap_or(u64::MAX),
        resume: asked
            .after
            .map(|text| resume_of(&text, &cursor))
            .transpose()?,
    };
    let work = move |mut client: Client| async move { client.replay_dead_letters(replay).await };
    let done = change.carry_out(work).await?;
    ok(&ReplayResult {
        skipped: Some(done.skipped + absent),
        next: done
            .next
            .map(|at| format!("{}-{}-{}-{}", at.after.0, at.end, at.unexamined, at.began)),
        ..ReplayResult::new(&done.counts, options, shows_clients)
    })
}

fn resume_of(text: &str, cursor: &Cursor) -> Result<Resume, ApiError> {
    let parse = || {
        let [after, end, unexamined, began @ ..] = <[u64; 7]>::try_from(numbers_in(text)?).ok()?;
        Some(Resume {
            after: Sequence(after),
            end,
            unexamined,
            began: Moment::from_numbers(began),
        })
    };
    parse()
        .filter(|resume| resume.began.is_of(&cursor.shard, cursor.queue))
        .ok_or_else(|| {
            ApiError::bad_request(
                "after: expected the `next` of an earlier replay of this queue; omit it to start again",
            )
        })
}
