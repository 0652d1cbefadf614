//! Opens the messages of a queue or stream that a request moves, copies, exports or deletes.

use menzil_core::{EntryState, QueueView, Right, Subject};
use menzil_model::{Escaped, Message, Sequence};
use menzil_node::peek::Cursor;
use menzil_node::selection::Selection;

use super::cause::DeadLetterCause;
use super::message_filter::Filter;
use super::scan;
use crate::http::prelude::*;
use crate::http::request::change::{Change, missing_object};
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;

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
    /// A search ignores an empty condition. Here that would select every message, so it is refused.
    pub(super) fn filter(&self) -> Result<Filter, ApiError> {
        let (given, mut pairs) = (json!(self), Vec::new());
        for (name, value) in given.as_object().into_iter().flatten() {
            let values =
                (value.as_array()).map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
            for value in values.iter().filter(|value| !value.is_null()) {
                let text = (value.as_str()).map_or_else(|| value.to_string(), str::to_owned);
                if text.is_empty() {
                    return Err(ApiError::bad_request(format_args!(
                        "filter.{name}: must not be empty; omit it to select every message"
                    )));
                }
                pairs.push((name, text));
            }
        }
        let mut query = form_urlencoded::Serializer::new(String::new());
        Filter::of(&Query::parse(query.extend_pairs(pairs).finish().as_bytes()))
    }
}

/// The messages that are ready now and match the filter, if the caller may read the queue.
pub(super) async fn open(
    change: &Change,
    name: &Short,
    filter: Filter,
) -> Result<(Selection, QueueView), ApiError> {
    check_may_read(change, name).await?;
    let found = change.shard.inspect(|shard| {
        let queue = shard.view_queue(name.as_bytes())?;
        Some((shard.next_arrival(queue.definition.id)?, queue))
    });
    let (next_arrival, queue) =
        found.ok_or_else(|| missing_object("queue", name.as_bytes(), &text(&change.shard.name)))?;
    if queue.owner.is_some() {
        scan::open(change, name).await?;
    }
    let is_wanted = move |message: &Message, counted: Option<&[u8]>, size: u64| {
        filter.matches(message, counted, size)
    };
    let stream = queue.stream.as_ref();
    let selection = Selection {
        name: name.name(),
        is_stream: stream.is_some(),
        cursor: Cursor {
            node: Arc::clone(&change.node),
            shard: Arc::clone(&change.shard),
            queue: queue.definition.id,
            state: EntryState::Ready,
            after: Sequence(0),
            body_bytes: u64::MAX,
        },
        end: stream.map_or(next_arrival, |stream| stream.next_offset),
        ids: None,
        is_wanted: Arc::new(is_wanted),
    };
    Ok((selection, queue))
}

pub(super) async fn check_may_read(change: &Change, name: &Short) -> Result<(), ApiError> {
    let subject = Subject::Queue(name.as_bytes(), Right::Read);
    if change.may(subject).await? {
        return Ok(());
    }
    Err(ApiError::not_authorised(format_args!(
        "this needs read permission on queue '{}'{}",
        Escaped(name.as_bytes()),
        menzil_core::shared_queue_hint(name.as_bytes())
    )))
}
