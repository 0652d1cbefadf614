//! The queue limits that matter while `menzil migrate` moves messages with a shovel from another
//! broker (the source) to Menzil (the target).
//!
//! When a shovel stops, its unacknowledged messages are requeued, and a RabbitMQ quorum queue
//! counts that towards its delivery limit. The remaining attempts of a message are unknown, because
//! reading its count would use up an attempt. Even a dead-letter exchange may lose the message, if
//! no binding matches or its queues are full.

use serde_json::{Value, json};

use super::source::{Source, number_field, text_field};

/// The default delivery limit of RabbitMQ 4 and Menzil. RabbitMQ 3 has no default limit.
const DEFAULT_DELIVERY_LIMIT: u64 = 20;

/// How often the shovel of a queue with a delivery limit may lose its connection. Each loss
/// requeues the unacknowledged messages.
pub(super) const DISCONNECTS_MAX: u64 = 3;

/// The maximum prefetch count of a shovel.
const PREFETCH_COUNT_MAX: u64 = 1000;
/// The maximum prefetch count for a queue with a delivery limit.
const LIMITED_PREFETCH_COUNT_MAX: u64 = 100;
const PREFETCH_BYTES: u64 = 4 << 20;

/// The delivery limit of a quorum queue on the source.
#[derive(Clone, Copy)]
pub(super) struct DeliveryLimit {
    pub(super) count: u64,
}

impl DeliveryLimit {
    /// Returns the queue's delivery limit, or `None` if it has none.
    ///
    /// `definition` is the queue in the source's definitions, and `list_entry` is its entry in the
    /// source's list of queues. `target_queue` is the queue on the target, whose policy is used if
    /// the source reports none.
    pub(super) fn from_queue(
        source: &Source,
        definition: &Value,
        list_entry: &Value,
        target_queue: &Value,
    ) -> Option<Self> {
        const POLICY: &str = "effective_policy_definition";
        let policy = list_entry.get(POLICY).or_else(|| target_queue.get(POLICY));
        let queue = json!({"arguments": definition.get("arguments"), POLICY: policy});
        let has_default_limit =
            source.is_menzil || !text_field(&source.overview, "rabbitmq_version").starts_with("3.");
        let has_explicit_limit = argument_and_policy_values(&queue, "delivery-limit")
            .next()
            .is_some();
        let count = if has_explicit_limit {
            effective_limit(&queue, "delivery-limit")?
        } else if has_default_limit {
            DEFAULT_DELIVERY_LIMIT
        } else {
            return None;
        };
        Some(Self { count })
    }

    /// Whether the lost connections of one shovel could make the source discard a message that had
    /// never been delivered before.
    pub(super) fn is_too_low(self) -> bool {
        self.count < DISCONNECTS_MAX
    }
}

/// Returns the prefetch count at which messages of the queue's average size fill `PREFETCH_BYTES`.
pub(super) fn prefetch_count(list_entry: &Value, has_delivery_limit: bool) -> u64 {
    let count_max = if has_delivery_limit {
        LIMITED_PREFETCH_COUNT_MAX
    } else {
        PREFETCH_COUNT_MAX
    };
    PREFETCH_BYTES
        .saturating_mul(number_field(list_entry, "messages").unwrap_or(0))
        .checked_div(number_field(list_entry, "message_bytes").unwrap_or(0))
        .unwrap_or(count_max)
        .clamp(1, count_max)
}

/// Returns how many more messages fit into the queue. Returns `None` if it has no length limit, or
/// has consumers that will free space.
pub(super) fn free_capacity(queue: &Value) -> Option<u64> {
    if number_field(queue, "consumers") > Some(0) {
        return None;
    }
    let ready = number_field(queue, "messages_ready").unwrap_or(0);
    Some(effective_limit(queue, "max-length")?.saturating_sub(ready))
}

/// Returns the lower of the queue argument and the policy value. Negative values mean no limit.
fn effective_limit(queue: &Value, key: &str) -> Option<u64> {
    argument_and_policy_values(queue, key)
        .filter_map(Value::as_u64)
        .min()
}

fn argument_and_policy_values<'a>(
    queue: &'a Value,
    key: &str,
) -> impl Iterator<Item = &'a Value> + use<'a> {
    let argument = queue.pointer(&format!("/arguments/x-{key}"));
    let policy = queue.pointer(&format!("/effective_policy_definition/{key}"));
    argument.into_iter().chain(policy)
}
