//! Parses and validates the arguments of a queue, as RabbitMQ does.
//!
//! The order of the checks decides which of several errors a client sees:
//!
//! 1. The value type of `x-dead-letter-exchange`.
//! 2. The queue type.
//! 3. The values that RabbitMQ validates, in RabbitMQ's order.
//! 4. Arguments that belong to other queue types, in the client's order.
//! 5. The arguments of streams.
//! 6. *Extension arguments*, which RabbitMQ does not validate or does not know.
//!
//! A number that follows an argument's name in a call is its minimum, and a second number is its
//! maximum. Strings such as `invalid_overflow` are RabbitMQ's error tags.

use menzil_model::{Escaped, Name, Table, Value};

use super::{Deduplication, DeliveryRate, Overflow, RequestedSettings, RetryKind};
use crate::api::{Object, Refusal};
use crate::arguments::{ArgumentParser, integer_in_range, interval_to_milliseconds};

/// The default number of keys that a deduplicating queue remembers.
const DEDUPLICATION_SIZE_DEFAULT: u64 = 100_000;

/// The maximum value of `x-deduplication-size`.
const DEDUPLICATION_SIZE_MAX: u64 = 10_000_000;

/// The default time for which keys are remembered: ten minutes.
const DEDUPLICATION_AGE_DEFAULT_MS: u64 = 600_000;

/// Arguments that only streams have.
const STREAM_ARGUMENTS: &[&str] = &[
    "x-max-age",
    "x-stream-max-segment-size-bytes",
    "x-stream-filter-size-bytes",
    "x-initial-cluster-size",
];

/// Arguments of quorum queues that have no meaning on a classic queue. Arguments that Menzil
/// supports on every queue are not listed, although RabbitMQ refuses them.
const QUORUM_ARGUMENTS: &[&str] = &[
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-quorum-initial-group-size",
    "x-member-placement-tag",
    "x-consumer-disconnected-timeout",
];

/// Arguments of classic queues that mean nothing on a quorum one.
const CLASSIC_ARGUMENTS: &[&str] = &["x-queue-mode", "x-queue-version", "x-queue-master-locator"];

/// Arguments of queues that mean nothing on a stream.
const NON_STREAM_ARGUMENTS: &[&str] = &[
    "x-expires",
    "x-message-ttl",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-max-length",
    "x-max-priority",
    "x-overflow",
    "x-single-active-consumer",
    "x-delivery-limit",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
    "x-group-header",
    "x-delivery-rate",
    "x-max-unacked",
];

/// The maximum of `x-stream-max-segment-size-bytes`, as in RabbitMQ.
const SEGMENT_BYTES_MAX: u64 = 3_000_000_000;

/// Reads and checks the arguments of a queue of that name.
pub(super) fn parse_queue_arguments(
    queue: &Name,
    table: &Table,
) -> Result<RequestedSettings, Refusal> {
    let arguments = ArgumentParser::new(Object::Queue(queue.clone()), table);
    arguments.check_dead_letter_exchange()?;
    let kind = arguments.read_queue_type()?;
    let mut requested = RequestedSettings {
        is_quorum: kind == "quorum",
        is_stream: kind == "stream",
        ..RequestedSettings::default()
    };
    arguments.read_common_arguments(&mut requested)?;
    arguments.reject_other_type_arguments(kind)?;
    if requested.is_stream {
        arguments.read_stream_arguments(&mut requested)?;
    }
    arguments.read_extension_arguments(&mut requested)?;
    Ok(requested)
}

impl ArgumentParser<'_> {
    /// Checks the type of `x-dead-letter-exchange`. RabbitMQ checks this argument first, and has a
    /// separate error for it.
    fn check_dead_letter_exchange(&self) -> Result<(), Refusal> {
        let argument = "x-dead-letter-exchange";
        match self.find_argument(argument) {
            None | Some(Value::LongString(_)) => Ok(()),
            Some(other) => Err(Refusal::InvalidType {
                object: self.declared_object(),
                argument: Name::from(argument),
                kind: other.type_name(),
            }),
        }
    }

    fn read_queue_type(&self) -> Result<&'static str, Refusal> {
        let argument = "x-queue-type";
        match self.read_string(argument)? {
            None | Some(b"" | b"undefined" | b"classic") => Ok("classic"),
            Some(b"quorum") => Ok("quorum"),
            Some(b"stream") => Ok("stream"),
            Some(other) => Err(self.invalid_argument_error(
                argument,
                format!("\"unsupported queue type '{}'\"", Escaped(other)),
            )),
        }
    }

    /// Reads the arguments that RabbitMQ validates, in the same order. Tuning and placement hints
    /// are validated and then ignored, because they make no difference on one node.
    fn read_common_arguments(&self, requested: &mut RequestedSettings) -> Result<(), Refusal> {
        requested.expires = self.read_milliseconds("x-expires", 1)?;
        requested.message_ttl = self.read_milliseconds("x-message-ttl", 0)?;
        requested.dead_letter_exchange = self.read_name("x-dead-letter-exchange")?;
        requested.dead_letter_routing_key = self.read_dead_letter_routing_key(requested)?;
        requested.at_least_once = self.read_one_of(
            "x-dead-letter-strategy",
            RequestedSettings::parse_dead_letter_strategy,
            "invalid_dlx_strategy",
        )?;

        requested.length_max = self.read_unsigned("x-max-length", 0)?;
        requested.bytes_max = self.read_unsigned("x-max-length-bytes", 0)?;
        if requested.is_quorum {
            self.read_unsigned("x-max-in-memory-length", 0)?;
            self.read_unsigned("x-max-in-memory-bytes", 0)?;
        }

        let priority_max =
            self.read_bounded_unsigned("x-max-priority", 0, 255, "max_value_exceeded")?;
        requested.priority_max = priority_max
            .and_then(|priority| u8::try_from(priority).ok())
            .unwrap_or_default();
        requested.overflow =
            self.read_one_of("x-overflow", Overflow::from_name, "invalid_overflow")?;
        if !requested.is_quorum {
            self.check_queue_version()?;
        }

        requested.single_active_consumer = self.read_flag("x-single-active-consumer")?;
        requested.consumer_timeout = self.read_unsigned("x-consumer-timeout", 0)?;
        if requested.is_quorum {
            self.read_unsigned("x-consumer-disconnected-timeout", 0)?;
            self.read_unsigned("x-quorum-initial-group-size", 1)?;
        }
        self.check_placement_hints(requested)
    }

    /// Validates the arguments that choose a queue's nodes in RabbitMQ. Their values are not used.
    fn check_placement_hints(&self, requested: &RequestedSettings) -> Result<(), Refusal> {
        self.read_one_of(
            "x-queue-leader-locator",
            |text: &[u8]| LOCATORS.contains(&text).then_some(()),
            "invalid_queue_locator_arg",
        )?;
        if requested.is_quorum {
            self.read_one_of(
                "x-member-placement-tag",
                |text: &[u8]| (!text.is_empty()).then_some(()),
                "invalid_member_placement_tag_arg",
            )?;
        }
        Ok(())
    }

    /// Reads the arguments of a stream. The segment, filter and cluster sizes are validated but
    /// have no effect.
    fn read_stream_arguments(&self, requested: &mut RequestedSettings) -> Result<(), Refusal> {
        requested.age_max = self.read_one_of(
            "x-max-age",
            |text: &[u8]| interval_to_milliseconds(text).filter(|age| *age > 0),
            "invalid_max_age (use an interval such as 7D; units s m h D M Y)",
        )?;
        self.read_bounded_unsigned(
            "x-stream-max-segment-size-bytes",
            0,
            SEGMENT_BYTES_MAX,
            "value_too_large",
        )?;
        let filter_size = |value: Value<'_>| integer_in_range(value, 16, 255);
        self.read_extension_argument(
            "x-stream-filter-size-bytes",
            filter_size,
            "an integer from 16 to 255",
        )?;
        self.read_unsigned("x-initial-cluster-size", 1)?;
        Ok(())
    }

    fn read_dead_letter_routing_key(
        &self,
        requested: &RequestedSettings,
    ) -> Result<Option<Name>, Refusal> {
        let argument = "x-dead-letter-routing-key";
        let routing_key = self.read_name(argument)?;
        if requested.dead_letter_exchange.is_none() && routing_key.is_some() {
            return Err(self.invalid_argument_error(argument, "routing_key_but_no_dlx_defined"));
        }
        Ok(routing_key)
    }

    fn check_queue_version(&self) -> Result<(), Refusal> {
        let argument = "x-queue-version";
        match self.read_unsigned(argument, 0)? {
            None | Some(2) => Ok(()),
            Some(other) => Err(self.invalid_argument_error(
                argument,
                format!("\"unsupported queue version '{other}'\""),
            )),
        }
    }

    /// Refuses arguments that RabbitMQ allows only on another queue type and that would have no
    /// effect.
    fn reject_other_type_arguments(&self, kind: &'static str) -> Result<(), Refusal> {
        let unsupported_lists: &[&[&str]] = match kind {
            "stream" => &[CLASSIC_ARGUMENTS, QUORUM_ARGUMENTS, NON_STREAM_ARGUMENTS],
            "quorum" => &[CLASSIC_ARGUMENTS, STREAM_ARGUMENTS],
            _ => &[QUORUM_ARGUMENTS, STREAM_ARGUMENTS],
        };
        let mut names = self.table.fields().map(|(name, _)| name);
        let is_unsupported = |name: &[u8]| {
            unsupported_lists
                .iter()
                .copied()
                .flatten()
                .any(|unsupported| unsupported.as_bytes() == name)
        };
        match names.find(|name| is_unsupported(name)) {
            None => Ok(()),
            Some(name) => Err(Refusal::ArgumentOfOtherType {
                object: self.declared_object(),
                argument: Name::truncated_from(name),
                kind,
            }),
        }
    }

    /// Reads the arguments that RabbitMQ does not validate or does not know.
    fn read_extension_arguments(&self, requested: &mut RequestedSettings) -> Result<(), Refusal> {
        requested.is_lazy = matches!(
            self.find_argument("x-queue-mode"),
            Some(Value::LongString(b"lazy"))
        );
        requested.delivery_limit = self.read_extension_argument(
            "x-delivery-limit",
            |value| i64::try_from(value.as_integer()?).ok(),
            "an integer (negative for no limit)",
        )?;

        self.read_retry_arguments(requested)?;

        requested.deduplication = self.read_deduplication_settings()?;
        requested.group_header = self.read_extension_header_name("x-group-header")?;
        requested.delivery_rate = self.read_extension_argument(
            "x-delivery-rate",
            DeliveryRate::parse,
            DeliveryRate::EXPECTED,
        )?;
        requested.unacked_max = self.read_positive_count("x-max-unacked")?;
        Ok(())
    }

    fn read_retry_arguments(&self, requested: &mut RequestedSettings) -> Result<(), Refusal> {
        requested.retry_kind = self.read_extension_argument(
            "x-delayed-retry-type",
            |value| {
                if let Value::LongString(text) = value {
                    RetryKind::from_name(text)
                } else {
                    None
                }
            },
            "disabled, all, failed or returned",
        )?;
        requested.retry_min = self.read_extension_milliseconds("x-delayed-retry-min", 0)?;
        let max_argument = "x-delayed-retry-max";
        requested.retry_max = self.read_extension_milliseconds(max_argument, 0)?;
        if let (Some(min), Some(max)) = (requested.retry_min, requested.retry_max)
            && max < min
        {
            let reason = format!("must be at least x-delayed-retry-min ({min}), got {max}");
            return Err(self.invalid_argument_error(max_argument, reason));
        }
        Ok(())
    }

    fn read_deduplication_settings(&self) -> Result<Option<Box<Deduplication>>, Refusal> {
        let is_enabled = self.read_boolean_extension("x-deduplication")?;
        let header = self.read_extension_header_name("x-deduplication-header")?;
        let size = self.read_extension_argument(
            "x-deduplication-size",
            |value| integer_in_range(value, 1, DEDUPLICATION_SIZE_MAX),
            "an integer from 1 to 10000000",
        )?;
        let age = self.read_extension_milliseconds("x-deduplication-age", 1)?;
        Ok(is_enabled.then(|| {
            Box::new(Deduplication {
                header,
                size: size.unwrap_or(DEDUPLICATION_SIZE_DEFAULT),
                age: age.unwrap_or(DEDUPLICATION_AGE_DEFAULT_MS),
            })
        }))
    }
}

/// The values of `x-queue-leader-locator`, the deprecated ones too.
const LOCATORS: &[&[u8]] = &[
    b"client-local",
    b"balanced",
    b"random",
    b"least-leaders",
    b"min-masters",
];
