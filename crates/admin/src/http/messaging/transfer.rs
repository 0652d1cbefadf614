//! Moves, copies and deletes the messages of a queue, in requests of limited duration.
//!
//! All three actions are called transfers here. The first request fixes the selection, which is the
//! set of messages to act on. Each response has a `Position`, from which the next request
//! continues. The extractor `VhostRequest` holds the caller and the shard, which is the state of the
//! path's virtual host.

use menzil_core::{ActionStep, QueueView, Right, Subject, TransferError, TransferTarget};
use menzil_model::{Escaped, QueueId, Sequence};
use menzil_node::client::{
    Action, Client, ClientError, Destination, Transfer, TransferReport, TransferStop,
};

use super::message_filter::Filter;
use super::position::Position;
use super::replay::{LeftOutTarget, skipped_targets};
use super::selection::{self, MessageConditions, RequeuedMessages};
use crate::http::access::caller::require_allowed;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::{Count, Short};
use crate::http::request::read_request::text;

/// Which ready messages to act on. Without `filter` and `ids`, all of them.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TransferRequest {
    /// The destination queue of a move or copy.
    to: Option<Short>,
    /// Only the source's virtual host is supported.
    to_vhost: Option<String>,
    /// Move messages that are on disk even if the destination is not durable.
    allow_transient: Option<bool>,
    /// Store messages even if a target may discard them or others. It implies `allow_transient`.
    allow_discard: Option<bool>,
    filter: Option<MessageConditions>,
    /// Only the messages with these IDs; up to 10,000.
    #[cfg_attr(test, schema(value_type = Option<Vec<String>>))]
    ids: Option<Vec<Count>>,
    /// The most messages for this request. With 0, it only checks the request and returns `next`.
    count: Option<u64>,
    /// Count the selected messages and check the destination, but change nothing.
    dry_run: Option<bool>,
    /// The `next` of the previous response. Repeat the other fields.
    after: Option<String>,
}

/// What this request did.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TransferResult {
    /// Messages that were moved, copied or deleted.
    affected: u64,
    /// The part of `affected` for which a target may have discarded a message. Absent if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    incomplete: Option<u64>,
    /// Up to 100 of those targets. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<Vec<LeftOutTarget>>,
    /// Messages that were examined.
    scanned: u64,
    /// Messages that were delivered meanwhile, have expired or cannot be read.
    skipped: u64,
    /// The part of `skipped` that left the queue before a request reached it. The last response of
    /// an action without `ids` counts it, whether or not those messages match `filter`. It
    /// includes the work of a request that was repeated.
    missing: u64,
    /// The reasons for `skipped` other than delivery, such as a purge or an unreadable message.
    skipped_details: Vec<String>,
    /// The number of ready messages in the source afterwards. If the first request has a `count` of
    /// 0, the following requests act only on these messages.
    remaining: u64,
    /// Messages of the source that were left because they are unacknowledged or wait for a retry.
    unacknowledged: u64,
    /// The `after` that continues the work; null once it has finished or stopped.
    next: Option<String>,
    /// After a dry run on a queue: the `after` that selects only what it has counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    counted: Option<String>,
    /// Why the work stopped before its end.
    stopped: Option<StopCause>,
    /// A sentence that says why the work stopped and what to do about it.
    reason: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum StopCause {
    SourceDeleted,
    DestinationDeleted,
    DestinationFull,
    DestinationTransient,
    DestinationDiscards,
    DiskFull,
    Denied,
    Unavailable,
}

impl From<TransferError> for StopCause {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::NotReady => Self::SourceDeleted,
            TransferError::TargetDeleted => Self::DestinationDeleted,
            TransferError::TargetFull
            | TransferError::TargetBusy
            | TransferError::StreamFull
            | TransferError::TooLarge => Self::DestinationFull,
            TransferError::DiskFull => Self::DiskFull,
            TransferError::WouldBeTransient | TransferError::UnknownLimits => {
                Self::DestinationTransient
            }
            TransferError::WouldExpire
            | TransferError::ConsumersBusy
            | TransferError::DeadLetterQueueFull
            | TransferError::Unpredictable
            | TransferError::Undeliverable => Self::DestinationDiscards,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Move,
    Copy,
    Delete,
}

/// The work of one request.
struct Prepared {
    work: Transfer,
    position: Position,
    /// The source, at the moment at which the selection was opened.
    source: QueueView,
    /// The number of requested IDs that name no message, or 0 if another request reports them.
    absent: u64,
    /// Whether every ready message of a classic or quorum queue is examined.
    is_whole_queue: bool,
    /// Whether the position lists the counted messages. The dry run of a deletion needs this if the
    /// same request could select other messages later.
    lists_counted: bool,
}

/// Moves ready messages to another queue, in order and unchanged.
///
/// Needs read permission on the source, and write permission on `amq.default` and on each message's
/// exchange. Each message moves in one journal record, so a crash cannot lose or duplicate it.
/// A request works for half a second and
/// responds once that is on disk; repeat it with `after` until `next` is null. Messages that arrive
/// or are requeued after the first request stay.
/// The move stops at the first message that the destination cannot take.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/move", tag = "messages", request_body = TransferRequest,
    responses((status = 200, body = TransferResult))))]
pub(crate) async fn move_messages(
    change: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<TransferRequest>,
) -> Reply {
    transfer(change, &name, body, Kind::Move).await
}

/// Copies the ready messages of a queue, or those of a stream, to a queue.
///
/// It works like `…/move`, but a request that is repeated with the same `after` copies again.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/copy", tag = "messages", request_body = TransferRequest,
    responses((status = 200, body = TransferResult))))]
pub(crate) async fn copy_messages(
    change: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<TransferRequest>,
) -> Reply {
    transfer(change, &name, body, Kind::Copy).await
}

/// Deletes ready messages without dead-lettering them.
///
/// Needs read permission on the queue, as a purge does. It continues like `…/move`.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/delete-messages", tag = "messages", request_body = TransferRequest,
    responses((status = 200, body = TransferResult))))]
pub(crate) async fn delete_messages(
    change: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<TransferRequest>,
) -> Reply {
    transfer(change, &name, body, Kind::Delete).await
}

/// Executes one request of a transfer, and responds with its counts and the next position.
async fn transfer(change: VhostRequest, name: &Short, body: TransferRequest, kind: Kind) -> Reply {
    let resumed = body.after.as_deref().map(Position::parse).transpose()?;
    let Prepared {
        work,
        position,
        source,
        absent,
        is_whole_queue,
        lists_counted,
    } = match prepare(&change, name, &body, kind, resumed).await? {
        Ok(prepared) => prepared,
        Err(stop) => return ok(&stopped_at_once(stop, name, &body)),
    };

    let count_max = work.count_max;
    let shows_clients = change.caller.require_monitoring().is_ok();
    let shard = Arc::clone(&change.shard);
    let work = move |mut client: Client| async move { client.transfer(work).await };
    let mut outcome = change.execute(work).await?;

    outcome.scanned += absent;
    let unexamined = position.unexamined.saturating_sub(outcome.scanned);
    let is_finished = outcome.next_position.is_none() && outcome.stop_reason.is_none();
    // A message that was ready at the start and was never examined has left the queue meanwhile.
    let missing = if is_whole_queue && is_finished {
        unexamined.min(count_max - outcome.affected)
    } else {
        0
    };
    outcome.skipped += absent + missing;

    let is_preview = body.dry_run == Some(true) && count_max > 0 && source.stream.is_none();
    // A request with a count of 0 reports the queue as it was when the selection was fixed.
    let source_after = if body.count == Some(0) {
        Some(source)
    } else {
        shard.inspect(|shard| shard.view_queue(name.as_bytes()))
    };
    let previous = position.after;
    let examined = if lists_counted {
        outcome.affected
    } else {
        outcome.scanned
    };
    let mut reached = Position {
        after: outcome.next_position.unwrap_or(Sequence(u64::MAX)),
        examined: position.examined + examined,
        unexamined,
        added: outcome.totals,
        destination_offset: shard.inspect(|shard| shard.next_stream_offset(position.destination)),
        skipped: position.skipped + outcome.skipped,
        ..position
    };
    if lists_counted {
        reached.restrict_to_counted(previous, &outcome.dry_run_entries)?;
    }
    if kind == Kind::Delete && body.dry_run != Some(true) {
        // The transfer's own deletions must not be reported as messages that something else
        // removed.
        reached.destroyed += outcome.affected;
    }

    let destroyed = reached.destroyed_max(&shard, source_after.as_ref());
    let mut result = TransferResult {
        counted: (is_preview && outcome.stop_reason.is_none())
            .then(|| reached.restart_with_examined().to_string()),
        remaining: source_after.as_ref().map_or(0, |queue| queue.ready),
        unacknowledged: source_after.map_or(0, |queue| queue.unsettled),
        next: outcome.next_position.map(|_| reached.to_string()),
        missing,
        left_out: (outcome.missed.messages > 0)
            .then(|| skipped_targets(&outcome.missed, shows_clients)),
        ..result_of(outcome, name, &body)
    };
    if is_whole_queue && is_finished && result.affected < count_max && destroyed > 0 {
        result.skipped_details.push(format!(
            "a purge, a deletion, a TTL or a limit may have removed up to {destroyed} of the \
             messages"
        ));
    }
    ok(&result)
}

/// Validates a request and prepares its work. The inner error says that a queue of the resumed
/// position no longer exists.
async fn prepare(
    change: &VhostRequest,
    name: &Short,
    body: &TransferRequest,
    kind: Kind,
    mut resumed: Option<Position>,
) -> Result<Result<Prepared, TransferStop>, ApiError> {
    let filter = match &body.filter {
        Some(conditions) => conditions.to_filter()?,
        None => Filter::from_query(&Query::default())?,
    };
    let needs_bodies = kind != Kind::Delete || filter.reads_bodies();
    let needs_messages = kind != Kind::Delete || !filter.is_empty();
    let lists_counted = kind == Kind::Delete
        && body.dry_run == Some(true)
        && (body.ids.is_some() || filter.reads_delivery_counts());

    selection::check_may_read(change, name).await?;
    if let Some(position) = &resumed
        && let Err(stop) = check_queues_exist(change, position, kind)
    {
        return Ok(Err(stop));
    }

    // A resumed position already has the ranges of the messages that were ready at the start.
    let requeued = if resumed.is_some() {
        RequeuedMessages::Include
    } else {
        RequeuedMessages::Exclude
    };
    let (mut selection, queue) = selection::open(change, name, filter, requeued).await?;
    check_source(&queue, body, kind)?;

    let began = resumed
        .as_ref()
        .map_or(selection.start_version, |position| position.initial_state);
    let sent_bytes = match &mut resumed {
        _ if body.dry_run == Some(true) => 0,
        Some(position) => {
            // If a response was lost, the position lacks what that request stored. Everything that
            // a destination stream has gained since is therefore attributed to this transfer.
            position.added.bytes += change.shard.inspect(|shard| {
                shard.stream_bytes_from(position.destination, position.destination_offset)
            });
            position.added.bytes
        }
        None => 0,
    };
    let action = build_action(
        change,
        &queue,
        body,
        kind,
        began.action_step(&change.shard, sent_bytes),
    )
    .await?;
    let destination = action
        .destination()
        .map_or(QueueId(0), |to| to.target.queue);

    let position = match resumed {
        Some(position) => position,
        None => Position::start(&selection, destination, &queue)?,
    };
    if position.source != queue.definition.id || position.destination != destination {
        return Err(ApiError::bad_request(
            "after: it belongs to other queues; omit it to start again",
        ));
    }
    position.restrict(&mut selection);
    // A copy removes nothing, so it can include messages that were delivered meanwhile. A dry run
    // must count them, because consumers may requeue them before the real transfer.
    selection.includes_delivered = kind == Kind::Copy || body.dry_run == Some(true);
    selection.needs_messages = needs_messages;
    selection.cursor.body_bytes = if needs_bodies { u64::MAX } else { 0 };

    let resolved_ids = selection::resolve(&selection.cursor, body.ids.as_deref()).await?;
    let absent = match &resolved_ids {
        Some(resolved_ids) if position.after == Sequence(0) && body.count != Some(0) => {
            resolved_ids.missing_count
        }
        Some(_) | None => 0,
    };
    selection.ids = resolved_ids.map(|resolved_ids| resolved_ids.sequences.into());
    let is_whole_queue = body.ids.is_none() && !selection.is_stream;
    let work = Transfer {
        selection,
        action,
        count_max: body.count.unwrap_or(u64::MAX),
        is_dry_run: body.dry_run == Some(true),
        totals: position.added,
    };
    Ok(Ok(Prepared {
        work,
        position,
        source: queue,
        absent,
        is_whole_queue,
        lists_counted,
    }))
}

/// Fails if the source or the destination of a resumed transfer has been deleted.
fn check_queues_exist(
    change: &VhostRequest,
    position: &Position,
    kind: Kind,
) -> Result<(), TransferStop> {
    let is_gone = |id| {
        change
            .shard
            .inspect(|shard| shard.next_arrival(id).is_none())
    };
    if is_gone(position.source)
        || !position
            .initial_state
            .is_for_queue(&change.shard, position.source)
    {
        return Err(TransferStop::SourceDeleted);
    }
    if kind != Kind::Delete && is_gone(position.destination) {
        return Err(TransferStop::Refused(TransferError::TargetDeleted));
    }
    Ok(())
}

fn check_source(queue: &QueueView, body: &TransferRequest, kind: Kind) -> Result<(), ApiError> {
    let problem = match (queue.stream.is_some(), kind) {
        (true, Kind::Move | Kind::Delete) => {
            "is a stream, whose messages cannot be removed one by one: copy them, or truncate it"
        }
        (true, Kind::Copy) if body.ids.is_some() => "is a stream: use `filter` instead of `ids`",
        (false, Kind::Move | Kind::Delete) if queue.owner.is_some() => {
            "is exclusive, so only its connection can remove messages: copy or export them"
        }
        _ => return Ok(()),
    };
    let name = Escaped(queue.definition.name.as_bytes());
    Err(ApiError::bad_request(format_args!(
        "queue '{name}' {problem}"
    )))
}

/// Validates the destination and the permission to write to it, and returns the action to apply to
/// each message.
async fn build_action(
    change: &VhostRequest,
    source: &QueueView,
    body: &TransferRequest,
    kind: Kind,
    step: ActionStep,
) -> Result<Action, ApiError> {
    let vhost = text(&change.shard.name);
    if body.to_vhost.as_ref().is_some_and(|other| *other != vhost) {
        return Err(ApiError::bad_request(
            "to_vhost: messages cannot leave their virtual host in one journal record; use a shovel",
        ));
    }
    let to = match (kind, &body.to) {
        (Kind::Delete, None) => return Ok(Action::Delete),
        (Kind::Delete, Some(_)) => {
            return Err(ApiError::bad_request(
                "to: a deletion has no destination; use …/move to keep the messages",
            ));
        }
        (_, None) => return Err(ApiError::bad_request("to: name the destination queue")),
        (_, Some(to)) => to,
    };
    let may_write = change
        .has_permission(Subject::exchange(b"", Right::Write))
        .await?;
    require_allowed(
        may_write,
        "this needs write permission on exchange 'amq.default'",
    )?;
    let queue = selection::find_destination(change, to)?;
    if kind == Kind::Move && queue == source.definition.id {
        return Err(ApiError::bad_request(
            "to: the destination is the source; name another queue",
        ));
    }
    let destination = Destination {
        name: to.name(),
        target: TransferTarget {
            queue,
            step: Some(step),
            // The original of a copy stays on disk.
            allows_transient: kind == Kind::Copy || body.allow_transient == Some(true),
            allows_discard: body.allow_discard == Some(true),
            has_waited_for_consumers: false,
        },
    };
    Ok(if kind == Kind::Move {
        Action::Move(destination)
    } else {
        Action::Copy(destination)
    })
}

fn stopped_at_once(stop: TransferStop, name: &Short, body: &TransferRequest) -> TransferResult {
    let outcome = TransferReport {
        stop_reason: Some(stop),
        ..TransferReport::default()
    };
    result_of(outcome, name, body)
}

/// Converts an outcome to a result. The fields that depend on the position or on the source queue
/// are left empty for the caller to fill in.
fn result_of(outcome: TransferReport, name: &Short, body: &TransferRequest) -> TransferResult {
    let to = body.to.as_ref().map(Short::as_bytes).unwrap_or_default();
    let skipped_details = skipped_details(&outcome, to);
    let explained = outcome
        .stop_reason
        .map(|stop| explain(stop, name.as_bytes(), to));
    let (stopped, reason) = explained.unzip();
    TransferResult {
        affected: outcome.affected,
        incomplete: (outcome.missed.messages > 0).then_some(outcome.missed.messages),
        left_out: None,
        scanned: outcome.scanned,
        skipped: outcome.skipped,
        missing: 0,
        skipped_details,
        remaining: 0,
        unacknowledged: 0,
        next: None,
        counted: None,
        stopped,
        reason,
    }
}

fn skipped_details(outcome: &TransferReport, to: &[u8]) -> Vec<String> {
    let mut details = Vec::new();
    if let Some(id) = outcome.first_unreadable {
        details.push(format!("message {id} cannot be read"));
    }
    if outcome.has_oversized {
        details.push(TransferError::TooLarge.describe(to));
    }
    if outcome.has_unverified {
        details.push(
            "transient messages were skipped after a restart or a change of leader".to_owned(),
        );
    }
    if let Some(offsets) = &outcome.removed_offsets {
        details.push(format!(
            "the stream discarded the offsets {} to {}",
            offsets.start,
            offsets.end - 1
        ));
    }
    details
}

fn explain(stop: TransferStop, source: &[u8], to: &[u8]) -> (StopCause, String) {
    match stop {
        TransferStop::SourceDeleted => (
            StopCause::SourceDeleted,
            format!("queue '{}' was deleted", Escaped(source)),
        ),
        TransferStop::Refused(error) => (error.into(), error.describe(to)),
        TransferStop::Failed(ClientError::Unavailable(reason)) => {
            (StopCause::Unavailable, reason.to_owned())
        }
        TransferStop::Failed(refused @ ClientError::Refused(_)) => (
            StopCause::Denied,
            ApiError::from(refused).reason().to_owned(),
        ),
    }
}
