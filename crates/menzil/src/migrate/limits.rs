//! The queue limits under which an unfinished move could lose messages.
//!
//! A shovel that stops returns the messages that it holds, and a quorum queue of RabbitMQ counts
//! that against its delivery limit.

use serde_json::Value;

use super::source::number;

const DEFAULT_DELIVERY_LIMIT: u64 = 20;

pub(super) fn has_low_delivery_limit(queue: &Value) -> bool {
    limit(queue, "delivery-limit").is_some_and(|limit| limit < DEFAULT_DELIVERY_LIMIT)
}

/// How many more messages the queue takes. `None` without a length limit, or if consumers make room.
pub(super) fn room_of(queue: &Value) -> Option<u64> {
    if number(queue, "consumers") > Some(0) {
        return None;
    }
    let ready = number(queue, "messages_ready").unwrap_or(0);
    Some(limit(queue, "max-length")?.saturating_sub(ready))
}

/// The lower of the argument and the policy's value.
fn limit(queue: &Value, key: &str) -> Option<u64> {
    let argument = queue.pointer(&format!("/arguments/x-{key}"));
    let policy = queue.pointer(&format!("/effective_policy_definition/{key}"));
    argument
        .into_iter()
        .chain(policy)
        .filter_map(Value::as_u64)
        .min()
}
