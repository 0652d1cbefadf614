//! The ages of the oldest messages, as the API, the metrics and the doctor report them.
//!
//! The *doctor* is the node's periodic check for problems.

use menzil_core::{Arrival, OldestArrivals};
use menzil_model::text_of;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::queue_totals::OldestEntry;
use serde::Serialize;
use serde_json::Value;

/// The ages of the oldest messages. They count from the arrival in this queue or session.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct MessageAges {
    /// The age of the oldest ready message. Null if there is none, and for a stream.
    oldest_ready_seconds: Option<u64>,
    /// Whether that message may be older, because its arrival time is unknown.
    oldest_ready_is_lower_bound: bool,
    /// The age of the oldest message that is unacknowledged or waits for a retry.
    oldest_unacknowledged_seconds: Option<u64>,
    oldest_unacknowledged_is_lower_bound: bool,
}

impl MessageAges {
    pub(crate) fn new(oldest: OldestArrivals, now_ms: u64) -> Self {
        let age = |arrival: Arrival| arrival.age_seconds(now_ms);
        let is_bound = |arrival: Arrival| arrival.is_lower_bound(now_ms);
        Self {
            oldest_ready_seconds: oldest.ready.map(age),
            oldest_ready_is_lower_bound: oldest.ready.is_some_and(is_bound),
            oldest_unacknowledged_seconds: oldest.unacknowledged.map(age),
            oldest_unacknowledged_is_lower_bound: oldest.unacknowledged.is_some_and(is_bound),
        }
    }

    /// Returns the age in the JSON field `path`, for sorting a list, or `None` for any other field.
    /// `ages` is called only if the value is needed.
    pub(crate) fn field(path: &str, ages: impl FnOnce() -> Self) -> Option<Value> {
        match path {
            "oldest_ready_seconds" => Some(ages().oldest_ready_seconds.into()),
            "oldest_unacknowledged_seconds" => Some(ages().oldest_unacknowledged_seconds.into()),
            _ => None,
        }
    }
}

/// The message that has been in its queue the longest. Streams and MQTT sessions do not count.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct OldestMessage {
    vhost: String,
    queue: String,
    /// `ready` or `unacknowledged`.
    state: &'static str,
    pub(crate) seconds: u64,
    /// Whether it may be older, because its arrival time is unknown.
    is_lower_bound: bool,
}

impl OldestMessage {
    /// Describes the message for the API. Returns `None` if its queue has been deleted.
    pub(crate) fn new(entry: OldestEntry, shard: &ShardDriver, now_ms: u64) -> Option<Self> {
        let queue = shard.inspect(|shard| shard.view_queue_by_id(entry.queue))?;
        Some(Self {
            vhost: text_of(shard.name.as_bytes()),
            queue: text_of(queue.definition.name.as_bytes()),
            state: if entry.is_ready {
                "ready"
            } else {
                "unacknowledged"
            },
            seconds: entry.arrival.age_seconds(now_ms),
            is_lower_bound: entry.arrival.is_lower_bound(now_ms),
        })
    }
}
