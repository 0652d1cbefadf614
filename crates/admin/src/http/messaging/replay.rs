//! Replays captured messages and dead letters.
//!
//! A replay moves messages out of a queue and back to where they were meant to go. A captured
//! message is an unroutable one that an alternate exchange kept. A target is a queue, stream or
//! session that receives a replayed message.
//!
//! A shard is the state of one virtual host.
//!
//! A selection is the set of messages that a replay works on. A `Position` records the progress
//! through the selection, so that a later request can continue.

mod refusal;

use axum::response::IntoResponse as _;
use menzil_core::{QueueView, ReplayOptions, ReplayTarget, Right, Subject};
use menzil_model::QueueId;
use menzil_node::client::{Client, MissedTargets, ReplayKind, ReplayReport, ReplayTask};
use menzil_node::inspection::selection::Selection;
use serde::Serialize;

use self::refusal::{RefusedReplay, describe_target};
use super::cause::DeadLetterCause;
use super::message_filter::Filter;
use super::position::Position;
use super::scan;
use super::selection::{self, RequeuedMessages};
use crate::http::access::caller::require_allowed;
use crate::http::objects::queues;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::{Count, Short};
use crate::http::response::error::PartialCount;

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
    /// Replay messages that are on disk even if no target is durable, and count on offline MQTT
    /// clients whose limits are unknown.
    allow_transient: Option<bool>,
    /// Leave out full targets, if another keeps the message, and let a stream discard messages of
    /// this replay.
    allow_full: Option<bool>,
    /// A replay has no dry run. The route's check of options has already refused every value but
    /// false.
    #[serde(rename = "dry_run")]
    #[cfg_attr(test, schema(ignore))]
    _dry_run: Option<bool>,
    /// Store messages even if a target may discard them or others. It implies `allow_transient`.
    allow_discard: Option<bool>,
}

impl Replay {
    fn replays_dead_letters(&self) -> bool {
        self.to.is_some() || self.cause.is_some() || self.ids.is_some() || self.after.is_some()
    }

    fn target(&self) -> ReplayTarget {
        if self.replays_dead_letters() && !matches!(self.to, Some(ReplayTo::Exchange)) {
            ReplayTarget::Queue
        } else {
            ReplayTarget::Exchange
        }
    }

    fn into_kind(self) -> ReplayKind {
        if !self.replays_dead_letters() {
            return ReplayKind::Captured;
        }
        let cause = self.cause;
        ReplayKind::DeadLetters(Box::new(move |death| {
            cause
                .as_ref()
                .is_none_or(|cause| *cause == DeadLetterCause::from_death(death))
        }))
    }

    fn options(&self) -> ReplayOptions {
        ReplayOptions {
            allows_full: self.allow_full == Some(true),
            allows_transient: self.allow_transient == Some(true),
            allows_discard: self.allow_discard == Some(true),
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
    /// The part of `replayed` for which a target was left out, or which one may have dropped.
    /// Absent if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    incomplete: Option<u64>,
    /// Up to 100 of those targets. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<Vec<LeftOutTarget>>,
    /// Messages that have no route or target queue, or would return to this queue.
    unroutable: u64,
    /// Messages that met a full queue or disk, or that could have been lost or displaced others.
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

/// A target that a replay left out, or that may have dropped messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct LeftOutTarget {
    /// Its kind and name. Client identifiers need the `monitoring` tag.
    target: String,
    /// The messages that it may have missed, or for which it may have dropped others.
    missed: u64,
}

/// Replays messages that an alternate exchange captured or, with `to`, dead letters.
///
/// A captured message is routed through its original exchange again. A dead letter goes back to
/// the origin in its `x-death` header, and its header `x-replay-count` is incremented. Each message
/// moves in one journal record, so a crash cannot lose or duplicate it. A message that cannot be
/// moved keeps its position, and a request stops after 100,000 of those. A target that was full
/// refuses all later messages of the replay.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/replay", tag = "messages", request_body = Replay,
    responses((status = 200, body = ReplayResult))))]
pub(crate) async fn replay(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<Replay>,
) -> Reply {
    let replays_dead_letters = body.replays_dead_letters();
    if !replays_dead_letters {
        check_capture_queue(&request, &name).await?;
    }
    let (mut selection, mut position) = open_selection(&request, &name, &body).await?;
    let resolved_ids = selection::resolve_ids(&selection.cursor, body.ids.as_deref()).await?;
    let unknown_id_count = resolved_ids
        .as_ref()
        .map_or(0, |resolved_ids| resolved_ids.missing_count);
    let is_whole_queue = resolved_ids.is_none();
    selection.ids = resolved_ids.map(|resolved_ids| resolved_ids.sequences.into());

    let target = body.target();
    let options = body.options();
    let count_max = body.count.unwrap_or(u64::MAX);
    let may_see_client_ids = request.caller.require_monitoring().is_ok();
    let VhostRequest { node, caller, .. } = request.clone();
    let selected_count = selection
        .ids
        .as_ref()
        .map_or(position.unexamined, |ids| ids.len() as u64);
    let task = ReplayTask {
        selection,
        kind: body.into_kind(),
        target,
        options,
        count_max,
        full_targets: std::mem::take(&mut position.full_targets),
        is_administrator: caller.require_administrator().is_ok(),
        // A replay can run for long, so it calls this to get the caller's current identity. `None`
        // means that the login is no longer valid.
        current_identity: Box::new(move || {
            caller.revalidate(&node).ok()?;
            caller.identity.with_current_tags(&node.users, &node.clock)
        }),
    };
    let work = move |mut client: Client| async move { client.replay(task).await };
    let mut outcome = request.execute(work).await?;

    if let Err(error) = check_not_interrupted(&outcome) {
        let mut response = error.into_response();
        // The audit trail must still learn how many messages were replayed.
        response.extensions_mut().insert(PartialCount {
            field: "replayed",
            count: outcome.replayed,
        });
        return Ok(response);
    }

    if outcome.is_revoked {
        // The caller lost access, so the messages that were not tried count as denied.
        outcome.denied += selected_count
            .saturating_sub(outcome.scanned())
            .min(count_max - outcome.attempted());
        outcome.next_position = None;
    }
    let plan = ReplayPlan {
        target,
        options,
        count_max,
        unknown_id_count,
        is_whole_queue,
        replays_dead_letters,
    };
    ok(&build_result(&plan, outcome, position, may_see_client_ids))
}

/// The parameters of a replay that determine how its outcome is reported.
struct ReplayPlan {
    target: ReplayTarget,
    options: ReplayOptions,
    count_max: u64,
    /// The number of requested IDs that name no message.
    unknown_id_count: u64,
    is_whole_queue: bool,
    replays_dead_letters: bool,
}

fn build_result(
    plan: &ReplayPlan,
    outcome: ReplayReport,
    position: Position,
    may_see_client_ids: bool,
) -> ReplayResult {
    let ReplayPlan {
        target,
        options,
        count_max,
        unknown_id_count,
        is_whole_queue,
        replays_dead_letters,
    } = *plan;
    let left_out = left_out_targets(&outcome.missed, may_see_client_ids);
    let unexamined = position.unexamined.saturating_sub(outcome.scanned());
    // A message that was no longer ready counts as skipped if the request named its ID, and as
    // missing if the request covers the whole queue.
    let skipped = if is_whole_queue {
        outcome.filtered_out
    } else {
        outcome.skipped + unknown_id_count
    };
    let mut missing = outcome.skipped + unknown_id_count - skipped;
    if is_whole_queue && outcome.next_position.is_none() {
        missing += unexamined;
    }
    missing = missing.min(count_max - outcome.attempted());

    let next = match outcome.next_position {
        Some(after) if replays_dead_letters && is_whole_queue => Some(Position {
            after,
            unexamined,
            full_targets: outcome.full_targets,
            ..position
        }),
        Some(_) | None => None,
    };

    let mut refusals: Vec<_> = outcome
        .refusals
        .iter()
        .map(|refusal| RefusedReplay::new(refusal, options, target, may_see_client_ids))
        .collect();
    refusals.dedup();
    ReplayResult {
        replayed: outcome.replayed,
        incomplete: (outcome.missed.messages > 0).then_some(outcome.missed.messages),
        left_out: (outcome.missed.messages > 0).then_some(left_out),
        unroutable: outcome.unroutable,
        refused: outcome.refused,
        refusals: (outcome.refused > 0).then_some(refusals),
        denied: outcome.denied,
        remaining: outcome.remaining,
        skipped: replays_dead_letters.then_some(skipped),
        missing: (missing > 0).then_some(missing),
        next: next.as_ref().map(Position::to_string),
    }
}

/// Fails if the replay was interrupted. This must be an error, because clients of earlier releases
/// treat every successful response as a complete replay.
fn check_not_interrupted(outcome: &ReplayReport) -> Result<(), ApiError> {
    let Some(cause) = &outcome.interruption else {
        return Ok(());
    };
    let missed = match outcome.missed.messages {
        0 => String::new(),
        count => format!(" (some targets missed up to {count})"),
    };
    let reason = format!(
        "{cause}; {} replayed{missed}, {} remain",
        outcome.replayed, outcome.remaining
    );
    Err(ApiError::unavailable(reason).with_possible_effect())
}

pub(super) fn left_out_targets(
    missed: &MissedTargets,
    may_see_client_ids: bool,
) -> Vec<LeftOutTarget> {
    missed
        .targets
        .iter()
        .map(|(target, &missed)| LeftOutTarget {
            target: describe_target(target, may_see_client_ids),
            missed,
        })
        .collect()
}

async fn check_capture_queue(request: &VhostRequest, name: &Short) -> Result<(), ApiError> {
    let may_read = request.has_permission(Subject::Queue(name.as_bytes(), Right::Read));
    require_allowed(
        may_read.await?,
        "a replay needs read permission on the queue",
    )?;
    check_not_exclusive(&queues::find(&request.shard, name)?)
}

fn check_not_exclusive(queue: &QueueView) -> Result<(), ApiError> {
    let is_exclusive = queue.owner.is_some();
    if is_exclusive && queue.ready > 0 {
        return Err(ApiError::bad_request(
            "the queue is exclusive, so only its connection can remove messages: copy or export them",
        ));
    }
    Ok(())
}

/// Opens the selection of a replay, at its start or where an earlier request ended.
async fn open_selection(
    request: &VhostRequest,
    name: &Short,
    body: &Replay,
) -> Result<(Selection, Position), ApiError> {
    // The cursor is opened only for its checks, which refuse a stream.
    scan::open_cursor(request, name).await?;
    let resumed = body.after.as_deref().map(Position::parse).transpose()?;
    // A resumed position already has the ranges of the messages that were ready at the start.
    let requeued = if resumed.is_some() {
        RequeuedMessages::Include
    } else {
        RequeuedMessages::Exclude
    };
    let empty_filter = Filter::from_query(&Query::default())?;
    let (mut selection, queue) = selection::open(request, name, empty_filter, requeued).await?;
    check_not_exclusive(&queue)?;
    let position = match resumed {
        Some(position) => position,
        // A replay has no single destination, which the queue ID 0 expresses.
        None => Position::start(&selection, QueueId(0), &queue)?,
    };
    if !position
        .initial_state
        .is_for_queue(&request.shard, queue.definition.id)
    {
        return Err(ApiError::bad_request(
            "after: expected the `next` of an earlier replay of this queue; omit it to start again",
        ));
    }
    if body.ids.is_none() {
        position.restrict(&mut selection);
    }
    selection.includes_delivered = false;
    Ok((selection, position))
}
