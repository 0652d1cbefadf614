//! Policy keys: their valid values, and precedence when two sources set the same key.
//!
//! The rules and error messages are those of RabbitMQ 4.3 (`rabbit_policies`,
//! `rabbit_quorum_queue`).

use menzil_model::fact::PolicyDefinition;
use menzil_model::{Name, Value};

use super::ObjectKind;
use crate::arguments::{as_string, interval_to_milliseconds, parse_duration_value};
use crate::feature_level::{self, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, Unsupported};
use crate::queue::{DeliveryRate, Overflow, RequestedSettings, RetryKind};

/// A policy key and its rules.
#[derive(Debug)]
pub(crate) struct PolicyKey {
    /// The name in a policy. The corresponding queue argument has an `x-` prefix.
    pub(crate) name: &'static str,
    /// The feature level from which every member of a cluster applies the key.
    feature_level: u32,
    /// Returns whether a value is valid for this key.
    pub(super) accepts: fn(Value<'_>) -> bool,
    /// RabbitMQ's error message for an invalid value.
    pub(super) rabbitmq_error: &'static str,
    /// A description of the valid values, which follows "must be" in error messages.
    pub(super) expected: &'static str,
    /// Precedence between a policy and an operator policy. `None` if operator policies cannot set
    /// the key.
    pub(super) operator_merge_rule: Option<MergeRule>,
    /// Precedence between a queue argument and a policy.
    argument_merge_rule: MergeRule,
}

/// Decides which value wins when two sources set the same key.
///
/// One value is the *base* and the other is the *overriding* value. A policy overrides a queue
/// argument, and an operator policy overrides a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MergeRule {
    /// The lower value wins.
    Lower,
    /// The higher value wins.
    Higher,
    /// The lower value wins, but a negative value means unlimited and loses to a higher one.
    StricterLimit,
    /// The policy wins over an argument, and the operator policy over a policy.
    Override,
    /// The argument wins over a policy, and the policy over an operator policy.
    Fallback,
    /// On a classic queue the argument wins over a policy; on a quorum queue the policy wins.
    ByQueueType,
}

impl MergeRule {
    /// Whether `base` wins over `overriding`: an argument over a policy, or a policy over an
    /// operator policy.
    pub(crate) fn base_value_wins_over_override(
        self,
        base: Value<'_>,
        overriding: Value<'_>,
        kind: ObjectKind,
    ) -> bool {
        match (self, numeric_value(base), numeric_value(overriding)) {
            (Self::Fallback, _, _) => true,
            (Self::ByQueueType, _, _) => kind != ObjectKind::QuorumQueue,
            (Self::Override, _, _) | (_, None, _) | (_, _, None) => false,
            (Self::Higher, Some(base), Some(overriding)) => base >= overriding,
            (Self::StricterLimit, Some(base), Some(overriding)) if base < 0 || overriding < 0 => {
                base >= overriding
            }
            (Self::Lower | Self::StricterLimit, Some(base), Some(overriding)) => base <= overriding,
        }
    }
}

impl PolicyKey {
    pub(crate) fn find_by_name(name: &[u8]) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.name.as_bytes() == name)
    }

    /// Whether a queue's argument takes precedence over a policy's value for this key. For a
    /// stream, the policy always wins.
    pub(crate) fn argument_wins_over_policy(
        &self,
        argument: Value<'_>,
        policy: Value<'_>,
        kind: ObjectKind,
    ) -> bool {
        kind != ObjectKind::Stream
            && self
                .argument_merge_rule
                .base_value_wins_over_override(argument, policy, kind)
    }

    /// Whether this kind of queue or exchange supports the key. As in RabbitMQ, a policy with an
    /// unsupported key does not apply to the object at all.
    pub(super) fn is_supported_by(&self, kind: ObjectKind) -> bool {
        let unsupported: &[&str] = match kind {
            ObjectKind::Exchange => &[],
            ObjectKind::ClassicQueue => &[
                "max-age",
                "stream-max-segment-size-bytes",
                "initial-cluster-size",
                "max-in-memory-length",
                "max-in-memory-bytes",
                "target-group-size",
            ],
            ObjectKind::QuorumQueue | ObjectKind::Stream if self.name.starts_with("ha-") => {
                return false;
            }
            ObjectKind::QuorumQueue => &[
                "queue-mode",
                "queue-master-locator",
                "max-age",
                "stream-max-segment-size-bytes",
                "initial-cluster-size",
            ],
            ObjectKind::Stream if self.is_ignored_by_streams() => return false,
            ObjectKind::Stream => &[
                "expires",
                "message-ttl",
                "dead-letter-exchange",
                "dead-letter-routing-key",
                "dead-letter-strategy",
                "max-length",
                "max-in-memory-length",
                "max-in-memory-bytes",
                "overflow",
                "queue-mode",
                "queue-master-locator",
                "delivery-limit",
                "target-group-size",
            ],
        };
        !unsupported.contains(&self.name)
    }

    pub(super) fn is_ignored_by_streams(&self) -> bool {
        KEYS_IGNORED_BY_STREAMS.contains(&self.name)
    }

    /// Returns the equivalent exchange argument, if the key affects exchanges.
    pub(crate) fn exchange_argument_name(&self) -> Option<&'static str> {
        match self.name {
            "alternate-exchange" => Some("alternate-exchange"),
            RETAIN_MESSAGES => Some("x-retain-messages"),
            RETAIN_BYTES => Some("x-retain-bytes"),
            RETAIN_AGE => Some("x-retain-age"),
            "empty-matches-any" => Some("x-empty-matches-any"),
            "max-weight" => Some("x-max-weight"),
            _ => None,
        }
    }

    /// Stores this key's value in a queue's requested settings. Keys that do not affect a queue's
    /// behaviour are ignored.
    pub(crate) fn apply_to_settings(&self, value: Value<'_>, requested: &mut RequestedSettings) {
        match self.name {
            "max-length" => requested.length_max = as_unsigned(value),
            "max-length-bytes" => requested.bytes_max = as_unsigned(value),
            "max-age" => requested.age_max = as_string(value).and_then(interval_to_milliseconds),
            "message-ttl" => requested.message_ttl = as_unsigned(value),
            "expires" => requested.expires = as_unsigned(value),
            "consumer-timeout" => requested.consumer_timeout = as_unsigned(value),
            "delayed-retry-min" => requested.retry_min = as_unsigned(value),
            "delayed-retry-max" => requested.retry_max = as_unsigned(value),
            "delivery-limit" => {
                let limit = value.as_integer();
                requested.delivery_limit = limit.and_then(|limit| i64::try_from(limit).ok());
            }
            DELIVERY_RATE => requested.delivery_rate = DeliveryRate::parse(value),
            MAX_UNACKED => requested.unacked_max = as_unsigned(value),
            ALERT_MAX_LENGTH => requested.thresholds_mut().length_max = as_unsigned(value),
            ALERT_MAX_AGE => requested.thresholds_mut().age_ms_max = parse_duration_value(value),
            ALERT_MIN_CONSUMERS => requested.thresholds_mut().consumers_min = as_unsigned(value),
            ALERT_AFTER => requested.thresholds_mut().after_ms = as_duration_or_zero(value),
            "queue-mode" => requested.is_lazy = as_string(value) == Some(b"lazy"),
            "overflow" => requested.overflow = as_string(value).and_then(Overflow::from_name),
            "delayed-retry-type" => {
                requested.retry_kind = as_string(value).and_then(RetryKind::from_name);
            }
            "dead-letter-strategy" => {
                requested.at_least_once =
                    as_string(value).and_then(RequestedSettings::parse_dead_letter_strategy);
            }
            "dead-letter-exchange" => {
                requested.dead_letter_exchange = as_string(value).and_then(Name::new);
            }
            "dead-letter-routing-key" => {
                requested.dead_letter_routing_key = as_string(value).and_then(Name::new);
            }
            _ => {}
        }
    }
}

/// Fails if the policy has a key that needs a higher feature level than `cluster_level`.
pub fn check_policy_level(
    policy: &PolicyDefinition,
    cluster_level: u32,
) -> Result<(), Unsupported> {
    let keys = policy
        .definition
        .fields()
        .filter_map(|(name, _)| PolicyKey::find_by_name(name));
    feature_level::check(keys.map(|key| (key.name, key.feature_level)), cluster_level)
}

/// Whether a policy can have a key of this name.
#[doc(hidden)]
pub fn is_policy_key(name: &[u8]) -> bool {
    PolicyKey::find_by_name(name).is_some()
}

pub(super) fn is_federation_key(key: &[u8]) -> bool {
    key.starts_with(b"federation-upstream")
}

fn as_unsigned(value: Value<'_>) -> Option<u64> {
    u64::try_from(value.as_integer()?).ok()
}

fn as_duration_or_zero(value: Value<'_>) -> Option<u64> {
    as_unsigned(value).or_else(|| parse_duration_value(value))
}

/// Returns an integer value, an interval such as `7D` in milliseconds, or a rate per hour.
fn numeric_value(value: Value<'_>) -> Option<i128> {
    let interval = || parse_duration_value(value).map(i128::from);
    let rate = || DeliveryRate::parse(value).map(|rate| i128::from(rate.per_hour()));
    value.as_integer().or_else(interval).or_else(rate)
}

fn is_valid_name(value: Value<'_>) -> bool {
    as_string(value).is_some_and(|text| text.len() <= Name::BYTES_MAX)
}

fn is_non_negative(value: Value<'_>) -> bool {
    as_unsigned(value).is_some()
}

fn is_positive(value: Value<'_>) -> bool {
    as_unsigned(value).is_some_and(|number| number > 0)
}

fn is_one_of(value: Value<'_>, known: &[&str]) -> bool {
    as_string(value).is_some_and(|text| known.iter().any(|known| known.as_bytes() == text))
}

/// Whether the value is a positive integer followed by a time unit.
fn is_valid_max_age(value: Value<'_>) -> bool {
    let Some(text) = as_string(value) else {
        return false;
    };
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (number, unit) = text.split_at(digits);
    number.iter().any(|digit| *digit != b'0')
        && matches!(unit, b"Y" | b"M" | b"D" | b"h" | b"m" | b"s")
}

/// The policy keys that RabbitMQ validates together after all others, which determines the error
/// that is reported first.
pub(super) const KEYS_VALIDATED_LAST: &[&str] = &[
    "target-group-size",
    "member-placement-tag",
    "delayed-retry-type",
    "delayed-retry-min",
    "delayed-retry-max",
];

/// The keys that configure message retention in an exchange.
pub(crate) const RETAIN_MESSAGES: &str = "retain-messages";
pub(crate) const RETAIN_BYTES: &str = "retain-bytes";
pub(crate) const RETAIN_AGE: &str = "retain-age";

/// The keys that limit the deliveries of a queue.
const DELIVERY_RATE: &str = "delivery-rate";
const MAX_UNACKED: &str = "max-unacked";

/// The keys that set a queue's alert thresholds.
const ALERT_MAX_LENGTH: &str = "alert-max-length";
const ALERT_MAX_AGE: &str = "alert-max-age";
const ALERT_MIN_CONSUMERS: &str = "alert-min-consumers";
const ALERT_AFTER: &str = "alert-after";

/// The keys that streams do not support, but that leave the rest of their policy in force.
pub(super) const KEYS_IGNORED_BY_STREAMS: [&str; 6] = [
    DELIVERY_RATE,
    MAX_UNACKED,
    ALERT_MAX_LENGTH,
    ALERT_MAX_AGE,
    ALERT_MIN_CONSUMERS,
    ALERT_AFTER,
];

/// The key that makes a policy inherit unset keys from the next matching policy.
pub(super) const LAYERED_KEY: &str = "layered";

/// All policy keys.
pub(super) static KEYS: &[PolicyKey] = {
    use MergeRule::{ByQueueType, Fallback, Higher, Lower, Override, StricterLimit};
    const MEMORY_LIMIT_ERROR: &str = "is not a valid maximum memory in bytes";
    const NAME: &str = "a string of at most 255 bytes";
    const DURATION: &str = "milliseconds or an interval such as \"30s\" or \"5m\"";
    const COUNT: &str = "a non-negative integer";
    const POSITIVE: &str = "a positive integer";
    const MILLISECONDS: &str = "a non-negative integer (milliseconds)";
    const POSITIVE_MILLISECONDS: &str = "a positive integer (milliseconds)";
    &[
        PolicyKey {
            name: LAYERED_KEY,
            feature_level: RELEASE_0_2,
            accepts: |value| matches!(value, Value::Bool(_)),
            rabbitmq_error: "is not a valid layered value",
            expected: "true or false",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "alternate-exchange",
            feature_level: RELEASE_0_2,
            accepts: is_valid_name,
            rabbitmq_error: "is not a valid alternate exchange name",
            expected: NAME,
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "consumer-disconnected-timeout",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid consumer disconnected timeout",
            expected: MILLISECONDS,
            operator_merge_rule: None,
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "consumer-timeout",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid consumer timeout",
            expected: MILLISECONDS,
            operator_merge_rule: None,
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "dead-letter-exchange",
            feature_level: RELEASE_0_2,
            accepts: is_valid_name,
            rabbitmq_error: "is not a valid dead letter exchange name",
            expected: NAME,
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "dead-letter-routing-key",
            feature_level: RELEASE_0_2,
            accepts: is_valid_name,
            rabbitmq_error: "is not a valid dead letter routing key",
            expected: NAME,
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "dead-letter-strategy",
            feature_level: RELEASE_0_2,
            accepts: |value| {
                as_string(value)
                    .and_then(RequestedSettings::parse_dead_letter_strategy)
                    .is_some()
            },
            rabbitmq_error: "is not a valid dead letter strategy",
            expected: "\"at-most-once\" or \"at-least-once\"",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: RETAIN_MESSAGES,
            feature_level: RELEASE_0_2,
            accepts: is_positive,
            rabbitmq_error: "is not a valid number of messages to retain: must be a positive integer",
            expected: POSITIVE,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: RETAIN_BYTES,
            feature_level: RELEASE_0_2,
            accepts: is_positive,
            rabbitmq_error: "is not a valid number of bytes to retain: must be a positive integer",
            expected: POSITIVE,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: RETAIN_AGE,
            feature_level: RELEASE_0_2,
            accepts: |value| parse_duration_value(value).is_some(),
            rabbitmq_error: "is not a valid age to retain: must be milliseconds or an interval such as 12h or 7D",
            expected: "milliseconds or an interval such as \"12h\" or \"7D\"",
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "empty-matches-any",
            feature_level: RELEASE_0_3,
            accepts: |value| matches!(value, Value::Bool(_)),
            rabbitmq_error: "is not a valid empty-matches-any value",
            expected: "true or false",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "max-weight",
            feature_level: RELEASE_0_3,
            accepts: |value| {
                as_unsigned(value).is_some_and(|weight| (1..=10_000).contains(&weight))
            },
            rabbitmq_error: "is not a valid maximum binding weight",
            expected: "an integer from 1 to 10000",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "message-ttl",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid message TTL",
            expected: MILLISECONDS,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "expires",
            feature_level: RELEASE_0_2,
            accepts: is_positive,
            rabbitmq_error: "is not a valid queue expiry",
            expected: POSITIVE_MILLISECONDS,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "max-length",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid maximum length",
            expected: COUNT,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "max-length-bytes",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid maximum length in bytes",
            expected: COUNT,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "max-in-memory-length",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: MEMORY_LIMIT_ERROR,
            expected: COUNT,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "max-in-memory-bytes",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: MEMORY_LIMIT_ERROR,
            expected: COUNT,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "queue-mode",
            feature_level: RELEASE_0_2,
            accepts: |value| is_one_of(value, &["default", "lazy"]),
            rabbitmq_error: "is not a valid queue-mode value",
            expected: "\"default\" or \"lazy\"",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "queue-version",
            feature_level: RELEASE_0_2,
            accepts: |value| matches!(value.as_integer(), Some(1 | 2)),
            rabbitmq_error: "is not a valid queue-version value",
            expected: "1 or 2",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "overflow",
            feature_level: RELEASE_0_2,
            accepts: |value| as_string(value).and_then(Overflow::from_name).is_some(),
            rabbitmq_error: "is not a valid overflow value",
            expected: "\"drop-head\", \"reject-publish\" or \"reject-publish-dlx\"",
            operator_merge_rule: Some(Override),
            argument_merge_rule: ByQueueType,
        },
        PolicyKey {
            name: "delivery-limit",
            feature_level: RELEASE_0_2,
            accepts: |value| value.as_integer().is_some(),
            rabbitmq_error: "is not a valid delivery limit",
            expected: "an integer (-1 for no limit)",
            operator_merge_rule: Some(StricterLimit),
            argument_merge_rule: StricterLimit,
        },
        PolicyKey {
            name: DELIVERY_RATE,
            feature_level: RELEASE_0_4,
            accepts: |value| DeliveryRate::parse(value).is_some(),
            rabbitmq_error: "",
            expected: DeliveryRate::EXPECTED,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: MAX_UNACKED,
            feature_level: RELEASE_0_4,
            accepts: is_positive,
            rabbitmq_error: "",
            expected: "a positive integer, such as 10",
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: ALERT_MAX_LENGTH,
            feature_level: RELEASE_0_4,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid alert-max-length value: must be a non-negative integer",
            expected: COUNT,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: ALERT_MAX_AGE,
            feature_level: RELEASE_0_4,
            accepts: |value| parse_duration_value(value).is_some(),
            rabbitmq_error: "is not a valid alert-max-age value: must be milliseconds or an interval such as 30s or 5m",
            expected: DURATION,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: ALERT_MIN_CONSUMERS,
            feature_level: RELEASE_0_4,
            accepts: is_positive,
            rabbitmq_error: "is not a valid alert-min-consumers value: must be a positive integer",
            expected: POSITIVE,
            operator_merge_rule: Some(Higher),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: ALERT_AFTER,
            feature_level: RELEASE_0_4,
            accepts: |value| as_duration_or_zero(value).is_some(),
            rabbitmq_error: "is not a valid alert-after value: must be milliseconds or an interval such as 30s or 5m",
            expected: DURATION,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "max-age",
            feature_level: RELEASE_0_2,
            accepts: is_valid_max_age,
            rabbitmq_error: "is not a valid max age",
            expected: "a positive integer with a unit (Y, M, D, h, m or s), such as \"7D\"",
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "queue-leader-locator",
            feature_level: RELEASE_0_2,
            accepts: |value| {
                is_one_of(
                    value,
                    &["client-local", "balanced", "random", "least-leaders"],
                )
            },
            rabbitmq_error: "is not a valid queue leader locator value",
            expected: "\"client-local\" or \"balanced\"",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "queue-master-locator",
            feature_level: RELEASE_0_2,
            accepts: |value| {
                is_one_of(
                    value,
                    &[
                        "client-local",
                        "balanced",
                        "random",
                        "least-leaders",
                        "min-masters",
                    ],
                )
            },
            rabbitmq_error: "is not a valid master locator",
            expected: "\"client-local\" or \"balanced\"",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        // RabbitMQ 3's keys for mirrored queues have no effect.
        PolicyKey {
            name: "ha-mode",
            feature_level: RELEASE_0_4,
            accepts: |value| is_one_of(value, &["all", "exactly", "nodes"]),
            rabbitmq_error: "is not a valid ha-mode value",
            expected: "\"all\", \"exactly\" or \"nodes\"",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "ha-params",
            feature_level: RELEASE_0_4,
            accepts: |value| is_positive(value) || matches!(value, Value::Array(_)),
            rabbitmq_error: "is not a valid ha-params value",
            expected: "a positive integer or a list of nodes",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "ha-sync-mode",
            feature_level: RELEASE_0_4,
            accepts: |value| is_one_of(value, &["automatic", "manual"]),
            rabbitmq_error: "is not a valid ha-sync-mode value",
            expected: "\"automatic\" or \"manual\"",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "ha-sync-batch-size",
            feature_level: RELEASE_0_4,
            accepts: is_positive,
            rabbitmq_error: "is not a valid ha-sync-batch-size value",
            expected: POSITIVE,
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "ha-promote-on-shutdown",
            feature_level: RELEASE_0_4,
            accepts: |value| is_one_of(value, &["always", "when-synced"]),
            rabbitmq_error: "is not a valid ha-promote-on-shutdown value",
            expected: "\"always\" or \"when-synced\"",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "ha-promote-on-failure",
            feature_level: RELEASE_0_4,
            accepts: |value| is_one_of(value, &["always", "when-synced"]),
            rabbitmq_error: "is not a valid ha-promote-on-failure value",
            expected: "\"always\" or \"when-synced\"",
            operator_merge_rule: None,
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "federation-upstream",
            feature_level: RELEASE_0_2,
            accepts: |value| as_string(value).is_some(),
            rabbitmq_error: "is not a valid federation upstream name",
            expected: "a string",
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "federation-upstream-set",
            feature_level: RELEASE_0_2,
            accepts: |value| as_string(value).is_some(),
            rabbitmq_error: "is not a valid federation upstream set name",
            expected: "a string",
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "federation-upstream-pattern",
            feature_level: RELEASE_0_2,
            accepts: |value| as_string(value).is_some(),
            rabbitmq_error: "is not a valid federation upstream pattern name",
            expected: "a string",
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "initial-cluster-size",
            feature_level: RELEASE_0_2,
            accepts: is_non_negative,
            rabbitmq_error: "is not a valid cluster size",
            expected: COUNT,
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "stream-max-segment-size-bytes",
            feature_level: RELEASE_0_2,
            accepts: |value| as_unsigned(value).is_some_and(|bytes| bytes <= 3_000_000_000),
            rabbitmq_error: "is not a valid segment size",
            expected: "an integer from 0 to 3000000000",
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "stream-filter-size-bytes",
            feature_level: RELEASE_0_2,
            accepts: |value| as_unsigned(value).is_some_and(|bytes| (16..=255).contains(&bytes)),
            rabbitmq_error: "is not a valid filter size. Valid range is 16-255",
            expected: "an integer from 16 to 255",
            operator_merge_rule: None,
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "target-group-size",
            feature_level: RELEASE_0_2,
            accepts: is_positive,
            rabbitmq_error: "is not a valid qq target count value",
            expected: POSITIVE,
            operator_merge_rule: Some(Higher),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "member-placement-tag",
            feature_level: RELEASE_0_2,
            accepts: |value| as_string(value).is_some_and(|tag| !tag.is_empty()),
            rabbitmq_error: "is not a valid member-placement-tag value. Must be a non-empty string",
            expected: "a non-empty string",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Fallback,
        },
        PolicyKey {
            name: "delayed-retry-type",
            feature_level: RELEASE_0_2,
            accepts: |value| as_string(value).and_then(RetryKind::from_name).is_some(),
            rabbitmq_error: "is not a valid delayed retry type. Must be one of: all, failed, returned, disabled",
            expected: "\"all\", \"failed\", \"returned\" or \"disabled\"",
            operator_merge_rule: Some(Override),
            argument_merge_rule: Override,
        },
        PolicyKey {
            name: "delayed-retry-min",
            feature_level: RELEASE_0_2,
            accepts: is_positive,
            rabbitmq_error: "is not a valid delayed retry minimum delay. Must be a positive integer",
            expected: POSITIVE_MILLISECONDS,
            operator_merge_rule: Some(Higher),
            argument_merge_rule: Lower,
        },
        PolicyKey {
            name: "delayed-retry-max",
            feature_level: RELEASE_0_2,
            accepts: is_positive,
            rabbitmq_error: "is not a valid delayed retry maximum delay. Must be a positive integer",
            expected: POSITIVE_MILLISECONDS,
            operator_merge_rule: Some(Lower),
            argument_merge_rule: Lower,
        },
    ]
};
