//! Selects the messages of a queue or stream that a request moves, copies, exports or deletes.
//!
//! A selection is a cursor with a filter and a fixed end, so it excludes messages that arrive
//! later.
//!
//! A shard is the state of one virtual host.

use std::collections::BTreeSet;

use menzil_core::{EntryState, QueueView, Right, Subject};
use menzil_model::{Escaped, Message, QueueId, Sequence};
use menzil_node::inspection::moment::QueueVersion;
use menzil_node::inspection::peek::Cursor;
use menzil_node::inspection::selection::Selection;

use super::cause::DeadLetterCause;
use super::message_filter::Filter;
use super::scan;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, object_not_found};
use crate::http::request::fields::{Count, Short};
use crate::http::request::read_request::text;

/// The maximum number of message IDs in one request.
const IDS_MAX: usize = 10_000;

/// The options of `…/scan`. A message must meet all that are given.
#[derive(Default, Deserialize, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct MessageConditions {
    key: Option<String>,
    header: Vec<String>,
    property: Vec<String>,
    contains: Option<String>,
    size_min: Option<u64>,
    size_max: Option<u64>,
    cause: Option<DeadLetterCause>,
}

impl MessageConditions {
    /// Converts the conditions to a filter. An empty condition is refused, because ignoring it, as
    /// a search does, would select every message.
    pub(super) fn to_filter(&self) -> Result<Filter, ApiError> {
        // The conditions are encoded as a query string, so that they share the parser of `…/scan`.
        let conditions = json!(self);
        let mut pairs = Vec::new();
        for (name, value) in conditions.as_object().into_iter().flatten() {
            let values = value
                .as_array()
                .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
            for value in values.iter().filter(|value| !value.is_null()) {
                let text = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                if text.is_empty() {
                    return Err(ApiError::bad_request(format_args!(
                        "filter.{name}: must not be empty; omit it to select every message"
                    )));
                }
                pairs.push((name, text));
            }
        }
        let mut query = form_urlencoded::Serializer::new(String::new());
        Filter::from_query(&Query::parse(query.extend_pairs(pairs).finish().as_bytes()))
    }
}

/// The messages that a list of IDs names.
pub(super) struct ResolvedIds {
    /// The positions of the messages in their queue, in ascending order.
    pub(super) sequences: Vec<Sequence>,
    /// The number of IDs that name no message of the queue.
    pub(super) missing_count: u64,
}

/// Looks up message IDs in the cursor's queue. Returns `None` if no IDs are given.
pub(super) async fn resolve_ids(
    cursor: &Cursor,
    ids: Option<&[Count]>,
) -> Result<Option<ResolvedIds>, ApiError> {
    let Some(ids) = ids else { return Ok(None) };
    if ids.len() > IDS_MAX {
        return Err(ApiError::bad_request(format_args!(
            "ids: at most {IDS_MAX} can be given at once"
        )));
    }
    let ids: BTreeSet<_> = ids.iter().map(|id| id.0).collect();
    let cursor = cursor.clone();
    run_blocking(move || {
        let mut sequences: Vec<_> = ids
            .iter()
            .filter_map(|id| cursor.find_sequence(*id))
            .collect();
        sequences.sort_unstable();
        let missing_count = (ids.len() - sequences.len()) as u64;
        Ok(Some(ResolvedIds {
            sequences,
            missing_count,
        }))
    })
    .await
}

/// What a selection does with a message that a consumer has now and returns later.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequeuedMessages {
    Include,
    Exclude,
}

/// Selects the messages that are ready now and match the filter. Returns the selection with the
/// state of the queue at the same moment. Requires read permission.
pub(super) async fn open(
    request: &VhostRequest,
    name: &Short,
    filter: Filter,
    requeued: RequeuedMessages,
) -> Result<(Selection, QueueView), ApiError> {
    check_may_read(request, name).await?;
    let found = request.shard.inspect(|shard| {
        let queue = shard.view_queue(name.as_bytes())?;
        let ready_ranges = match requeued {
            RequeuedMessages::Include => None,
            RequeuedMessages::Exclude => shard.ready_ranges(queue.definition.id),
        };
        Some((
            shard.next_arrival(queue.definition.id)?,
            ready_ranges,
            queue,
        ))
    });
    let (next_arrival, ready_ranges, queue) = found
        .ok_or_else(|| object_not_found("queue", name.as_bytes(), &text(&request.shard.name)))?;
    let is_exclusive = queue.owner.is_some();
    if is_exclusive {
        // A cursor is opened only for its check that the queue belongs to a connection of the
        // caller.
        scan::open_cursor(request, name).await?;
    }
    let is_wanted = move |message: &Message, properties_with_counts: Option<&[u8]>, size: u64| {
        filter.matches(message, properties_with_counts, size)
    };
    let stream = queue.stream.as_ref();
    let selection = Selection {
        name: name.name(),
        is_stream: stream.is_some(),
        cursor: Cursor {
            node: Arc::clone(&request.node),
            shard: Arc::clone(&request.shard),
            queue: queue.definition.id,
            state: EntryState::Ready,
            after: Sequence(stream.map_or(0, |stream| stream.first_offset)),
            body_bytes: u64::MAX,
        },
        end: stream.map_or(next_arrival, |stream| stream.next_offset),
        start_version: QueueVersion::current(&request.node, &request.shard, queue.definition.id),
        ready_ranges: ready_ranges.as_deref().map(Arc::from),
        includes_delivered: true,
        needs_messages: true,
        ids: None,
        predicate: Arc::new(is_wanted),
    };
    Ok((selection, queue))
}

pub(super) async fn check_may_read(request: &VhostRequest, name: &Short) -> Result<(), ApiError> {
    let subject = Subject::Queue(name.as_bytes(), Right::Read);
    if request.has_permission(subject).await? {
        return Ok(());
    }
    Err(ApiError::not_authorised(format_args!(
        "this needs read permission on queue '{}'{}",
        Escaped(name.as_bytes()),
        menzil_core::shared_queue_hint(name.as_bytes())
    )))
}

/// Returns the queue that is to receive moved, copied or imported messages.
pub(super) fn find_destination(request: &VhostRequest, name: &Short) -> Result<QueueId, ApiError> {
    let name = name.as_bytes();
    match request.shard.inspect(|shard| shard.topology().queue(name)) {
        Some(queue) => Ok(queue),
        None if name.starts_with(b"mqtt.share/") => Err(ApiError::bad_request(
            "a shared subscription receives messages only through its topic filter; choose \
             another queue, or replay the messages through their exchange",
        )),
        None => Err(object_not_found("queue", name, &text(&request.shard.name))),
    }
}
