//! The arguments of `queue.declare` that this broker acts on.

mod arguments;
mod requested;
#[cfg(test)]
mod tests;

use menzil_model::{Name, Table, Value};

use super::rate::DeliveryRate;
use crate::api::Refusal;

pub(crate) use requested::RequestedSettings;

/// What happens when a length limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum Overflow {
    /// The oldest ready entries are dropped.
    #[default]
    DropHead,
    /// The new message is refused.
    RejectPublish,
    /// The new message is refused and goes to the dead-letter exchange.
    RejectPublishDeadLetter,
}

impl Overflow {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        match name {
            b"drop-head" => Some(Self::DropHead),
            b"reject-publish" => Some(Self::RejectPublish),
            b"reject-publish-dlx" => Some(Self::RejectPublishDeadLetter),
            _ => None,
        }
    }
}

/// The dead-letter settings of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeadLetterSettings {
    /// `x-dead-letter-exchange`.
    pub(crate) exchange: Name,
    /// `x-dead-letter-routing-key`. If it is not set, a dead letter keeps its own routing keys.
    pub(crate) routing_key: Option<Name>,
    /// `x-dead-letter-strategy=at-least-once`.
    pub(crate) at_least_once: bool,
}

/// Which requeued messages wait before they are delivered again: `x-delayed-retry-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum RetryKind {
    /// No message is delayed.
    #[default]
    Disabled,
    /// All requeued messages.
    All,
    /// Messages whose requeue counts as a failed delivery.
    Failed,
    /// Messages whose requeue does not count as a failed delivery.
    Returned,
}

impl RetryKind {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        match name {
            b"disabled" => Some(Self::Disabled),
            b"all" => Some(Self::All),
            b"failed" => Some(Self::Failed),
            b"returned" => Some(Self::Returned),
            _ => None,
        }
    }
}

/// Delayed retry: a requeued message waits `min` times its delivery count, at most `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct DelayedRetry {
    pub(crate) kind: RetryKind,
    /// `x-delayed-retry-min` in milliseconds.
    pub(crate) min: u64,
    /// `x-delayed-retry-max` in milliseconds.
    pub(crate) max: Option<u64>,
}

/// `x-deduplication`: a message whose key was stored here before is not stored again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deduplication {
    /// `x-deduplication-header`; without one the key is the `message_id` property.
    pub(crate) header: Option<Name>,
    /// `x-deduplication-size`: the number of keys to remember.
    pub(crate) size: u64,
    /// `x-deduplication-age`: how long keys are remembered, in milliseconds.
    pub(crate) age: u64,
}

/// The limits on the messages that a stream retains. A stream without limits retains all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamRetention {
    /// `x-max-length-bytes`.
    pub(crate) bytes_max: Option<u64>,
    /// `x-max-age` in milliseconds.
    pub(crate) age_max: Option<u64>,
}

/// The thresholds beyond which a queue is reported. The queue itself does not act on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct AlertThresholds {
    /// `alert-max-length`, for ready and unsettled messages together.
    pub length_max: Option<u64>,
    /// `alert-max-age`.
    pub age_ms_max: Option<u64>,
    /// `alert-min-consumers`.
    pub consumers_min: Option<u64>,
    /// `alert-after`: how long the queue must stay beyond a threshold.
    pub after_ms: Option<u64>,
}

/// A queue's settings, from its arguments.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct Settings {
    /// `x-queue-type=quorum`: every message is written to the journal, whatever its delivery mode.
    pub(crate) is_quorum: bool,
    /// `x-queue-type=stream`.
    pub(crate) stream: Option<StreamRetention>,
    /// `x-max-length`: the maximum number of ready messages.
    pub(crate) length_max: Option<u64>,
    /// `x-max-length-bytes`: the maximum total body size of the ready messages.
    pub(crate) bytes_max: Option<u64>,
    /// For an MQTT session: `bytes_max` counts only payloads, and admits the message that exceeds it.
    pub(crate) counts_payloads: bool,
    /// `x-overflow`.
    pub(crate) overflow: Overflow,
    /// `x-message-ttl` in milliseconds.
    pub(crate) message_ttl: Option<u64>,
    /// `x-expires` in milliseconds.
    pub(crate) expires: Option<u64>,
    /// `x-max-priority`: the highest priority, or 0 if the argument is not set.
    pub(crate) priority_max: u8,
    /// `x-single-active-consumer`.
    pub(crate) single_active_consumer: bool,
    /// `x-queue-mode=lazy`: only the next message stays in memory.
    pub(crate) is_lazy: bool,
    /// The queue counts the requeues of each entry and reports the count to consumers.
    pub(crate) counts_requeues: bool,
    /// `x-delivery-limit`: failed deliveries after which a message is dead-lettered.
    pub(crate) delivery_limit: Option<u64>,
    /// Whether `delivery_limit` comes from an argument or a policy, and is not the default of a
    /// quorum queue.
    pub(crate) has_explicit_delivery_limit: bool,
    /// `x-consumer-timeout` in milliseconds: how long a delivery may stay unsettled.
    pub(crate) consumer_timeout: Option<u64>,
    /// `x-delayed-retry-*`.
    pub(crate) delayed_retry: DelayedRetry,
    /// `x-dead-letter-*`.
    pub(crate) dead_letters: Option<Box<DeadLetterSettings>>,
    /// `x-deduplication*`.
    pub(crate) deduplication: Option<Box<Deduplication>>,
    /// `x-group-header`: messages with the same value go to one consumer at a time, in order.
    pub(crate) group_header: Option<Name>,
    /// `x-delivery-rate`, for all consumers together.
    pub(crate) delivery_rate: Option<DeliveryRate>,
    /// `x-max-unacked`: the most unacknowledged deliveries of all consumers together.
    pub(crate) unacked_max: Option<u64>,
    /// The policy keys `alert-*`, which have no arguments.
    pub(crate) alert_thresholds: Option<Box<AlertThresholds>>,
}

impl Settings {
    /// Whether every message is written to the journal, whatever its delivery mode.
    pub(crate) fn persists_all_messages(&self) -> bool {
        self.is_quorum || self.stream.is_some()
    }

    pub(crate) fn limits_deliveries(&self) -> bool {
        self.delivery_rate.is_some() || self.unacked_max.is_some()
    }

    /// Returns the room that a message of `bytes` needs below `bytes_max`.
    #[inline]
    pub(crate) fn bytes_to_admit(&self, bytes: u64) -> u64 {
        if self.counts_payloads { 1 } else { bytes }
    }

    /// Whether this count or size of ready entries exceeds a length limit.
    pub(crate) fn exceeds_length_limit(&self, count: u64, bytes: u64) -> bool {
        self.length_max.is_some_and(|max| count > max)
            || self.bytes_max.is_some_and(|max| bytes > max)
    }
}

/// Arguments that take part in redeclare equivalence, in the order in which RabbitMQ compares
/// them on queues of that type.
pub(crate) fn arguments_compared_on_redeclare(queue_type: &str) -> &'static [&'static str] {
    match queue_type {
        "stream" => COMPARED_STREAM_ARGUMENTS,
        "quorum" => COMPARED_QUORUM_ARGUMENTS,
        _ => COMPARED_CLASSIC_ARGUMENTS,
    }
}

const COMPARED_STREAM_ARGUMENTS: &[&str] = &[
    "x-max-length-bytes",
    "x-queue-type",
    "x-max-age",
    "x-stream-max-segment-size-bytes",
    "x-stream-filter-size-bytes",
    "x-initial-cluster-size",
    "x-queue-leader-locator",
    "x-deduplication",
    "x-deduplication-header",
    "x-deduplication-size",
    "x-deduplication-age",
];

const COMPARED_QUORUM_ARGUMENTS: &[&str] = &[
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-overflow",
    "x-single-active-consumer",
    "x-queue-type",
    "x-quorum-initial-group-size",
    "x-member-placement-tag",
    "x-delivery-limit",
    "x-message-ttl",
    "x-queue-leader-locator",
    "x-consumer-disconnected-timeout",
    "x-consumer-timeout",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
    "x-max-priority",
    "x-deduplication",
    "x-deduplication-header",
    "x-deduplication-size",
    "x-deduplication-age",
    "x-group-header",
    "x-delivery-rate",
    "x-max-unacked",
];

const COMPARED_CLASSIC_ARGUMENTS: &[&str] = &[
    "x-expires",
    "x-message-ttl",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-overflow",
    "x-queue-mode",
    "x-queue-version",
    "x-single-active-consumer",
    "x-queue-type",
    "x-queue-master-locator",
    "x-queue-leader-locator",
    "x-dead-letter-strategy",
    "x-delivery-limit",
    "x-consumer-timeout",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
    "x-deduplication",
    "x-deduplication-header",
    "x-deduplication-size",
    "x-deduplication-age",
    "x-group-header",
    "x-delivery-rate",
    "x-max-unacked",
];

impl Settings {
    /// Reads and checks the arguments of a queue of that name.
    pub(crate) fn parse(queue: &Name, table: &Table) -> Result<Self, Refusal> {
        let requested = RequestedSettings::from_arguments(queue, table)?;
        Ok(requested.resolve_defaults())
    }
}

/// Returns the type of a queue with these arguments, as RabbitMQ names it.
pub(crate) fn queue_type(arguments: &Table) -> &'static str {
    match arguments.find(b"x-queue-type") {
        Some(Value::LongString(b"quorum")) => "quorum",
        Some(Value::LongString(b"stream")) => "stream",
        _ => "classic",
    }
}
