//! Refuses a request that would remove messages after a long wait for the memory budget.
//!
//! Such a request runs to its end even if its client has disconnected during the wait. It could
//! then remove messages that arrived after the client gave up.
//!
//! The memory budget limits the size of all responses that contain messages. A [`Reader`] is one
//! request's share of it.

use std::time::Duration;

use axum::http::request::Parts;
use menzil_model::QueueId;
use menzil_node::inspection::reader::Reader;
use serde::de::IgnoredAny;

use crate::http::prelude::*;
use crate::http::routes::options::Options;

/// The wait after which a client may have given up on its request.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A move, deletion or replay that selects its messages only when its handler starts.
pub(super) struct PendingRemoval<'a> {
    node: &'a Node,
    options: &'a Options,
    /// The state of the queue when the request arrived, or `None` if it did not exist.
    at_arrival: Option<QueueState>,
}

#[derive(PartialEq, Eq)]
struct QueueState {
    id: QueueId,
    /// The number that the queue gives to its next message, which shows whether any have arrived.
    next_arrival: u64,
    unsettled: u64,
}

/// The fields of a request body that show whether the request has already fixed its set of
/// messages, or removes none. Such a request cannot remove messages that arrived while it waited.
#[derive(Default, Deserialize)]
struct SelectionFields {
    after: Option<IgnoredAny>,
    ids: Option<IgnoredAny>,
    count: Option<u64>,
    dry_run: Option<bool>,
    /// Only a request to get messages has this field. [`admit_get`] checks those requests instead.
    ackmode: Option<IgnoredAny>,
}

impl<'a> PendingRemoval<'a> {
    /// Records the state of the request's queue. Returns `None` if no check is needed, because the
    /// request has already selected its messages or removes none.
    pub(super) fn from_request(node: &'a Node, parts: &'a Parts, body: &[u8]) -> Option<Self> {
        let scope: SelectionFields = serde_json::from_slice(body).unwrap_or_default();
        let has_selected = scope.after.is_some() || scope.ids.is_some();
        let only_counts = scope.count == Some(0) || scope.dry_run == Some(true);
        if has_selected || only_counts || scope.ackmode.is_some() {
            return None;
        }
        let options = parts.extensions.get()?;
        Some(Self {
            node,
            options,
            at_arrival: QueueState::read(node, options),
        })
    }

    /// Refuses the request if its queue was replaced, or has changed during a long wait.
    pub(super) fn check_queue_unchanged(&self, reader: &Reader) -> Result<(), ApiError> {
        let Some(current) = QueueState::read(self.node, self.options) else {
            return Ok(());
        };
        let before = self.at_arrival.as_ref();
        let is_replaced = before.is_some_and(|before| before.id != current.id);
        let has_changed = before != Some(&current);
        let has_waited_long = reader.age() > WAIT_MAX;
        if is_replaced || (has_waited_long && has_changed) {
            return Err(refusal(
                "the queue changed while the request waited at the memory limit for responses with messages",
            ));
        }
        Ok(())
    }
}

impl QueueState {
    fn read(node: &Node, options: &Options) -> Option<Self> {
        let name = options.parameter("name")?;
        let shard = node.shards.get(options.parameter("vhost")?.as_bytes())?;
        shard.inspect(|shard| {
            let queue = shard.view_queue(name.as_bytes())?;
            Some(Self {
                id: queue.definition.id,
                next_arrival: shard.next_arrival(queue.definition.id)?,
                unsettled: queue.unsettled,
            })
        })
    }
}

/// Admits a `get` whose response will have the only copy of its messages.
pub(crate) fn admit_get(reader: &Reader) -> Result<(), ApiError> {
    if reader.age() > WAIT_MAX {
        return Err(refusal(
            "the request waited too long at the memory limit for responses with messages",
        ));
    }
    if !reader.admit_as_sole_copy() {
        return Err(refusal(
            "the memory limit for responses with removed messages is reached",
        ));
    }
    Ok(())
}

fn refusal(reason: &str) -> ApiError {
    ApiError::unavailable(format_args!("{reason}; nothing was removed, so try again"))
}
