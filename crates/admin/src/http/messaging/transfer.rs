//! Moves, copies and deletes the messages of a queue, in requests of limited duration.
//!
//! All three actions are called transfers here. The first request fixes the selection, which is the
//! set of messages to act on. Each response has a `Position`, from which the next request
//! continues.
//!
//! A shard is the state of one virtual host.

mod result;

use menzil_core::{ActionStep, QueueView, Right, Subject, TransferError, TransferTarget};
use menzil_model::{Escaped, QueueId, Sequence};
use menzil_node::client::{Action, Client, Destination, Transfer, TransferStop};
use menzil_node::inspection::selection::Selection;

#[cfg(test)]
use self::result::TransferResult;
use self::result::{StartState, build_result, stopped_result};
use super::message_filter::Filter;
use super::position::Position;
use super::replay::left_out_targets;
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

impl TransferRequest {
    fn is_dry_run(&self) -> bool {
        self.dry_run == Some(true)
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
    start: StartState,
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
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<TransferRequest>,
) -> Reply {
    transfer(request, &name, body, Kind::Move).await
}

/// Copies the ready messages of a queue, or those of a stream, to a queue.
///
/// It works like `…/move`, but a request that is repeated with the same `after` copies again.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/copy", tag = "messages", request_body = TransferRequest,
    responses((status = 200, body = TransferResult))))]
pub(crate) async fn copy_messages(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<TransferRequest>,
) -> Reply {
    transfer(request, &name, body, Kind::Copy).await
}

/// Deletes ready messages without dead-lettering them.
///
/// Needs read permission on the queue, as a purge does. It continues like `…/move`.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/delete-messages", tag = "messages", request_body = TransferRequest,
    responses((status = 200, body = TransferResult))))]
pub(crate) async fn delete_messages(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<TransferRequest>,
) -> Reply {
    transfer(request, &name, body, Kind::Delete).await
}

/// Executes one request of a transfer, and responds with its counts and the next position.
async fn transfer(request: VhostRequest, name: &Short, body: TransferRequest, kind: Kind) -> Reply {
    let resumed = body.after.as_deref().map(Position::parse).transpose()?;
    let Prepared { work, start } = match prepare(&request, name, &body, kind, resumed).await? {
        Ok(prepared) => prepared,
        Err(stop) => return ok(&stopped_result(stop, name, &body)),
    };

    let may_see_client_ids = request.caller.require_monitoring().is_ok();
    let shard = Arc::clone(&request.shard);
    let work = move |mut client: Client| async move { client.transfer(work).await };
    let outcome = request.execute(work).await?;

    let left_out = (outcome.missed.messages > 0)
        .then(|| left_out_targets(&outcome.missed, may_see_client_ids));
    let mut result = build_result(&shard, name, &body, kind, start, outcome)?;
    result.left_out = left_out;
    ok(&result)
}

/// Validates a request and prepares its work. The inner error says that a queue of the resumed
/// position no longer exists.
async fn prepare(
    request: &VhostRequest,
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
    // A deletion that follows a dry run must remove only the counted messages. IDs and conditions
    // on delivery counts could select other messages by then, so the position lists the counted
    // ones.
    let records_counted_entries = kind == Kind::Delete
        && body.is_dry_run()
        && (body.ids.is_some() || filter.reads_delivery_counts());

    selection::check_may_read(request, name).await?;
    if let Some(position) = &resumed
        && let Err(stop) = check_queues_exist(request, position, kind)
    {
        return Ok(Err(stop));
    }

    // A resumed position already has the ranges of the messages that were ready at the start.
    let requeued = if resumed.is_some() {
        RequeuedMessages::Include
    } else {
        RequeuedMessages::Exclude
    };
    let (mut selection, queue) = selection::open(request, name, filter, requeued).await?;
    check_source(&queue, body, kind)?;

    let initial_state = resumed
        .as_ref()
        .map_or(selection.start_version, |position| position.initial_state);
    let sent_bytes = match &mut resumed {
        Some(position) if !body.is_dry_run() => update_added_bytes(request, position),
        Some(_) | None => 0,
    };
    let action = build_action(
        request,
        &queue,
        body,
        kind,
        initial_state.action_step(&request.shard, sent_bytes),
    )
    .await?;
    let position = resolve_position(resumed, &selection, &queue, &action)?;

    position.restrict(&mut selection);
    // A copy removes nothing, so it can include messages that were delivered meanwhile. A dry run
    // must count them, because consumers may requeue them before the real transfer.
    selection.includes_delivered = kind == Kind::Copy || body.is_dry_run();
    selection.needs_messages = needs_messages;
    selection.cursor.body_bytes = if needs_bodies { u64::MAX } else { 0 };

    let resolved_ids = selection::resolve_ids(&selection.cursor, body.ids.as_deref()).await?;
    // Unknown IDs are reported only once, by the first request that examines messages.
    let is_first_scan = position.after == Sequence(0) && body.count != Some(0);
    let unknown_id_count = match &resolved_ids {
        Some(resolved_ids) if is_first_scan => resolved_ids.missing_count,
        Some(_) | None => 0,
    };
    selection.ids = resolved_ids.map(|resolved_ids| resolved_ids.sequences.into());
    let is_whole_queue = body.ids.is_none() && !selection.is_stream;
    let work = Transfer {
        selection,
        action,
        count_max: body.count.unwrap_or(u64::MAX),
        is_dry_run: body.is_dry_run(),
        totals: position.added,
    };
    let start = StartState {
        count_max: work.count_max,
        position,
        source: queue,
        unknown_id_count,
        is_whole_queue,
        records_counted_entries,
    };
    Ok(Ok(Prepared { work, start }))
}

/// Returns the resumed position or a new one. Fails if a resumed position belongs to other queues.
fn resolve_position(
    resumed: Option<Position>,
    selection: &Selection,
    queue: &QueueView,
    action: &Action,
) -> Result<Position, ApiError> {
    // A deletion has no destination, which the queue ID 0 expresses.
    let destination = action
        .destination()
        .map_or(QueueId(0), |to| to.target.queue);

    let position = match resumed {
        Some(position) => position,
        None => Position::start(selection, destination, queue)?,
    };
    if position.source != queue.definition.id || position.destination != destination {
        return Err(ApiError::bad_request(
            "after: it belongs to other queues; omit it to start again",
        ));
    }
    Ok(position)
}

/// Updates and returns the number of bytes that a resumed transfer has added to its destination.
fn update_added_bytes(request: &VhostRequest, position: &mut Position) -> u64 {
    // If a response was lost, the position lacks what that request stored. Everything that
    // a destination stream has gained since is therefore attributed to this transfer.
    position.added.bytes += request.shard.inspect(|shard| {
        shard.stream_bytes_from(position.destination, position.destination_offset)
    });
    position.added.bytes
}

/// Fails if the source or the destination of a resumed transfer has been deleted.
fn check_queues_exist(
    request: &VhostRequest,
    position: &Position,
    kind: Kind,
) -> Result<(), TransferStop> {
    let is_deleted = |id| {
        request
            .shard
            .inspect(|shard| shard.next_arrival(id).is_none())
    };
    if is_deleted(position.source)
        || !position
            .initial_state
            .is_for_queue(&request.shard, position.source)
    {
        return Err(TransferStop::SourceDeleted);
    }
    if kind != Kind::Delete && is_deleted(position.destination) {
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
    request: &VhostRequest,
    source: &QueueView,
    body: &TransferRequest,
    kind: Kind,
    step: ActionStep,
) -> Result<Action, ApiError> {
    let vhost = text(&request.shard.name);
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
    let may_write = request
        .has_permission(Subject::exchange(b"", Right::Write))
        .await?;
    require_allowed(
        may_write,
        "this needs write permission on exchange 'amq.default'",
    )?;
    let queue = selection::find_destination(request, to)?;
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
