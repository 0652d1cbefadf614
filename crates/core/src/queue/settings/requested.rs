//! The settings that a queue's arguments or a policy request, and their resolution with defaults.

use menzil_model::{Name, Table};

use super::arguments::parse_queue_arguments;
use super::{
    AlertThresholds, DeadLetterSettings, Deduplication, DelayedRetry, DeliveryRate, Overflow,
    RetryKind, Settings, StreamRetention,
};
use crate::api::Refusal;

/// The default delivery limit of a quorum queue, as in RabbitMQ.
const QUORUM_DELIVERY_LIMIT: u64 = 20;

/// Requested queue settings; `None` means unspecified. Names and units are those of [`Settings`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct RequestedSettings {
    pub(crate) is_quorum: bool,
    pub(crate) is_stream: bool,
    pub(crate) age_max: Option<u64>,
    pub(crate) length_max: Option<u64>,
    pub(crate) bytes_max: Option<u64>,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) message_ttl: Option<u64>,
    pub(crate) expires: Option<u64>,
    pub(crate) priority_max: u8,
    pub(crate) single_active_consumer: bool,
    pub(crate) is_lazy: bool,
    /// A negative value means no limit.
    pub(crate) delivery_limit: Option<i64>,
    pub(crate) consumer_timeout: Option<u64>,
    pub(crate) retry_kind: Option<RetryKind>,
    pub(crate) retry_min: Option<u64>,
    pub(crate) retry_max: Option<u64>,
    pub(crate) dead_letter_exchange: Option<Name>,
    pub(crate) dead_letter_routing_key: Option<Name>,
    pub(crate) at_least_once: Option<bool>,
    pub(crate) deduplication: Option<Box<Deduplication>>,
    pub(crate) group_header: Option<Name>,
    pub(crate) delivery_rate: Option<DeliveryRate>,
    pub(crate) unacked_max: Option<u64>,
    pub(crate) alert_thresholds: Option<Box<AlertThresholds>>,
}

impl RequestedSettings {
    /// Parses and validates a queue's arguments.
    pub(crate) fn from_arguments(queue: &Name, arguments: &Table) -> Result<Self, Refusal> {
        parse_queue_arguments(queue, arguments)
    }

    /// Parses a dead-letter strategy. Returns true for `at-least-once`.
    pub(crate) fn parse_dead_letter_strategy(name: &[u8]) -> Option<bool> {
        match name {
            b"at-most-once" => Some(false),
            b"at-least-once" => Some(true),
            _ => None,
        }
    }

    pub(crate) fn thresholds_mut(&mut self) -> &mut AlertThresholds {
        self.alert_thresholds.get_or_insert_default()
    }

    /// Returns the effective settings, with defaults for unspecified values.
    pub(crate) fn resolve_defaults(self) -> Settings {
        if self.is_stream {
            return Settings {
                stream: Some(StreamRetention {
                    bytes_max: self.bytes_max,
                    age_max: self.age_max,
                }),
                consumer_timeout: self.consumer_timeout,
                deduplication: self.deduplication,
                ..Settings::default()
            };
        }
        let delayed_retry = self.delayed_retry();
        let delivery_limit = match self.delivery_limit {
            None => self.is_quorum.then_some(QUORUM_DELIVERY_LIMIT),
            // A negative limit fails the conversion, and so means no limit.
            Some(limit) => u64::try_from(limit).ok(),
        };
        Settings {
            is_quorum: self.is_quorum,
            stream: None,
            length_max: self.length_max,
            bytes_max: self.bytes_max,
            counts_payloads: false,
            overflow: self.overflow.unwrap_or_default(),
            message_ttl: self.message_ttl,
            expires: self.expires,
            priority_max: self.priority_max,
            single_active_consumer: self.single_active_consumer,
            is_lazy: self.is_lazy,
            counts_requeues: self.is_quorum
                || delivery_limit.is_some()
                || delayed_retry.kind != RetryKind::Disabled,
            delivery_limit,
            has_explicit_delivery_limit: self.delivery_limit.is_some_and(|limit| limit >= 0),
            consumer_timeout: self.consumer_timeout,
            delayed_retry,
            dead_letters: self.dead_letter_exchange.map(|exchange| {
                Box::new(DeadLetterSettings {
                    exchange,
                    routing_key: self.dead_letter_routing_key,
                    at_least_once: self.at_least_once.unwrap_or_default(),
                })
            }),
            deduplication: self.deduplication,
            group_header: self.group_header,
            delivery_rate: self.delivery_rate,
            unacked_max: self.unacked_max,
            alert_thresholds: self.alert_thresholds,
        }
    }

    /// Returns the effective retry settings. As in RabbitMQ, there is no delay without a minimum,
    /// and the delay does not grow without a maximum.
    fn delayed_retry(&self) -> DelayedRetry {
        let kind = self.retry_kind.unwrap_or_default();
        match self.retry_min {
            Some(min) if min > 0 && kind != RetryKind::Disabled => DelayedRetry {
                kind,
                min,
                max: Some(self.retry_max.unwrap_or(min)),
            },
            _ => DelayedRetry::default(),
        }
    }
}
