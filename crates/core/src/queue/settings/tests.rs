//! Tests of the validation of queue arguments.
//!
//! Each expected error was observed on RabbitMQ 4.3.6, unless a comment says otherwise.

use menzil_model::{Name, Table, TableBuilder, Value};

use super::arguments::parse_queue_arguments;
use super::{DelayedRetry, Overflow, RetryKind};
use crate::api::Refusal;

fn build_table(fields: &[(&str, Value<'_>)]) -> Table {
    let mut table = TableBuilder::new();
    for (name, value) in fields {
        table = table.field(name, *value);
    }
    table.build()
}

fn string_value(text: &str) -> Value<'_> {
    Value::LongString(text.as_bytes())
}

const QUORUM: (&str, Value<'static>) = ("x-queue-type", Value::LongString(b"quorum"));

fn refusal_for_arguments(fields: &[(&str, Value<'_>)]) -> Refusal {
    match parse_queue_arguments(&Name::from("q"), &build_table(fields)) {
        Err(refusal) => refusal,
        Ok(requested) => panic!("{fields:?}: {requested:?}"),
    }
}

#[track_caller]
fn assert_invalid_argument(fields: &[(&str, Value<'_>)], expected_argument: &str, term: &str) {
    let refusal = refusal_for_arguments(fields);
    let Refusal::InvalidArgument {
        argument, reason, ..
    } = &refusal
    else {
        panic!("{refusal:?}")
    };
    assert_eq!(
        (argument.to_string().as_str(), reason.as_str()),
        (expected_argument, term)
    );
}

#[track_caller]
fn assert_wrong_queue_type(
    fields: &[(&str, Value<'_>)],
    expected_argument: &str,
    queue_type: &str,
) {
    let refusal = refusal_for_arguments(fields);
    let Refusal::ArgumentOfOtherType { argument, kind, .. } = &refusal else {
        panic!("{refusal:?}")
    };
    assert_eq!(
        (argument.to_string().as_str(), *kind),
        (expected_argument, queue_type)
    );
}

#[test]
fn values_are_refused_with_rabbitmqs_terms() {
    let int = Value::I32;
    let cases: [(&str, Value<'_>, &str); 24] = [
        ("x-expires", int(0), "{value_zero,0}"),
        ("x-expires", int(-1), "{value_negative,-1}"),
        (
            "x-expires",
            Value::I64(315_360_000_001),
            "{value_too_large,315360000001}",
        ),
        ("x-message-ttl", int(-1), "{value_negative,-1}"),
        (
            "x-message-ttl",
            Value::I64(315_360_000_001),
            "{value_too_large,315360000001}",
        ),
        (
            "x-message-ttl",
            string_value("5"),
            "\"expected integer, got longstr\"",
        ),
        (
            "x-message-ttl",
            Value::F64(5.0),
            "\"expected integer, got double\"",
        ),
        (
            "x-dead-letter-routing-key",
            string_value("k"),
            "routing_key_but_no_dlx_defined",
        ),
        (
            "x-dead-letter-routing-key",
            int(5),
            "{unacceptable_type,signedint}",
        ),
        (
            "x-dead-letter-strategy",
            string_value("twice"),
            "invalid_dlx_strategy",
        ),
        ("x-max-length", int(-5), "{value_negative,-5}"),
        (
            "x-max-length-bytes",
            Value::Bool(true),
            "\"expected integer, got bool\"",
        ),
        ("x-max-priority", int(256), "{max_value_exceeded,256}"),
        ("x-max-priority", int(-1), "{value_negative,-1}"),
        ("x-overflow", string_value("spill"), "invalid_overflow"),
        ("x-overflow", int(1), "{unacceptable_type,signedint}"),
        (
            "x-queue-version",
            int(1),
            "\"unsupported queue version '1'\"",
        ),
        ("x-queue-version", int(-1), "{value_negative,-1}"),
        (
            "x-single-active-consumer",
            string_value("yes"),
            "{unacceptable_type,longstr}",
        ),
        ("x-consumer-timeout", int(-5), "{value_negative,-5}"),
        (
            "x-queue-leader-locator",
            string_value("here"),
            "invalid_queue_locator_arg",
        ),
        (
            "x-queue-leader-locator",
            int(1),
            "{unacceptable_type,signedint}",
        ),
        (
            "x-queue-type",
            string_value("odd"),
            "\"unsupported queue type 'odd'\"",
        ),
        ("x-queue-type", int(1), "{unacceptable_type,signedint}"),
    ];
    for (argument, value, term) in cases {
        assert_invalid_argument(&[(argument, value)], argument, term);
    }
    let cases: [(&str, Value<'_>, &str); 8] = [
        ("x-max-in-memory-length", int(-5), "{value_negative,-5}"),
        (
            "x-max-in-memory-bytes",
            string_value("5"),
            "\"expected integer, got longstr\"",
        ),
        (
            "x-consumer-disconnected-timeout",
            int(-5),
            "{value_negative,-5}",
        ),
        ("x-quorum-initial-group-size", int(0), "{value_zero,0}"),
        (
            "x-quorum-initial-group-size",
            int(-1),
            "{value_negative,-1}",
        ),
        // The next two cases come from RabbitMQ's source code only: 4.3.6 does not know the
        // argument.
        (
            "x-member-placement-tag",
            string_value(""),
            "invalid_member_placement_tag_arg",
        ),
        (
            "x-member-placement-tag",
            int(5),
            "{unacceptable_type,signedint}",
        ),
        (
            "x-dead-letter-strategy",
            string_value("twice"),
            "invalid_dlx_strategy",
        ),
    ];
    for (argument, value, term) in cases {
        assert_invalid_argument(&[QUORUM, (argument, value)], argument, term);
    }
}

#[test]
fn the_first_error_in_rabbitmqs_order_is_reported() {
    let zero = Value::I32(0);
    let minus = Value::I32(-1);
    assert_invalid_argument(
        &[("x-expires", zero), ("x-queue-type", string_value("odd"))],
        "x-queue-type",
        "\"unsupported queue type 'odd'\"",
    );
    assert_invalid_argument(
        &[
            ("x-overflow", string_value("spill")),
            ("x-max-length", minus),
        ],
        "x-max-length",
        "{value_negative,-1}",
    );
    // Arguments of other queue types are checked after all values, in the order the client sent
    // them.
    assert_invalid_argument(
        &[("x-max-age", string_value("odd")), ("x-max-length", minus)],
        "x-max-length",
        "{value_negative,-1}",
    );
    assert_wrong_queue_type(
        &[
            ("x-max-age", string_value("odd")),
            ("x-max-in-memory-length", minus),
        ],
        "x-max-age",
        "classic",
    );
    let dead_letters = [
        ("x-queue-type", string_value("odd")),
        ("x-dead-letter-exchange", Value::I32(5)),
    ];
    let Refusal::InvalidType { argument, kind, .. } = refusal_for_arguments(&dead_letters) else {
        panic!("{:?}", refusal_for_arguments(&dead_letters))
    };
    assert_eq!(
        (argument, kind),
        (Name::from("x-dead-letter-exchange"), "signedint")
    );
}

#[test]
fn inapplicable_arguments_of_other_queue_types_are_refused() {
    let five = Value::I32(5);
    for argument in [
        "x-max-in-memory-length",
        "x-max-in-memory-bytes",
        "x-quorum-initial-group-size",
        "x-member-placement-tag",
        "x-consumer-disconnected-timeout",
        "x-max-age",
        "x-stream-max-segment-size-bytes",
        "x-stream-filter-size-bytes",
        "x-initial-cluster-size",
    ] {
        assert_wrong_queue_type(&[(argument, five)], argument, "classic");
    }
    for argument in [
        "x-queue-mode",
        "x-queue-version",
        "x-queue-master-locator",
        "x-max-age",
        "x-stream-max-segment-size-bytes",
        "x-stream-filter-size-bytes",
        "x-initial-cluster-size",
    ] {
        assert_wrong_queue_type(&[QUORUM, (argument, five)], argument, "quorum");
    }
}

#[test]
fn hints_are_accepted() {
    let hints = [
        ("x-queue-type", string_value("undefined")),
        ("x-queue-mode", string_value("lazy")),
        ("x-queue-version", Value::I8(2)),
        ("x-queue-master-locator", Value::I32(5)),
        ("x-queue-leader-locator", string_value("min-masters")),
        ("x-unknown", Value::Void),
    ];
    assert!(parse_queue_arguments(&Name::from("q"), &build_table(&hints)).is_ok());
    let hints = [
        QUORUM,
        ("x-max-in-memory-length", Value::I32(0)),
        ("x-max-in-memory-bytes", Value::I64(1 << 40)),
        ("x-quorum-initial-group-size", Value::I32(5)),
        ("x-member-placement-tag", string_value("ssd")),
        ("x-consumer-disconnected-timeout", Value::I32(0)),
        ("x-queue-leader-locator", string_value("balanced")),
    ];
    assert!(parse_queue_arguments(&Name::from("q"), &build_table(&hints)).is_ok());
}

#[test]
fn shared_arguments_work_on_classic_and_quorum_queues() {
    let shared = [
        ("x-max-priority", Value::I32(9)),
        ("x-delivery-limit", Value::I32(-1)),
        ("x-dead-letter-exchange", string_value("")),
        ("x-dead-letter-strategy", string_value("at-least-once")),
        ("x-consumer-timeout", Value::I64(400_000_000_000)),
        ("x-delayed-retry-type", string_value("failed")),
        ("x-delayed-retry-min", Value::I32(10)),
        ("x-overflow", string_value("reject-publish-dlx")),
    ];
    let mut of_quorum = shared.to_vec();
    of_quorum.push(QUORUM);
    for fields in [shared.to_vec(), of_quorum] {
        let settings = parse_queue_arguments(&Name::from("q"), &build_table(&fields))
            .unwrap()
            .resolve_defaults();
        assert_eq!(settings.priority_max, 9);
        assert_eq!(settings.delivery_limit, None);
        assert!(settings.dead_letters.unwrap().at_least_once);
        assert_eq!(settings.consumer_timeout, Some(400_000_000_000));
        assert_eq!(settings.overflow, Overflow::RejectPublishDeadLetter);
        let retry = DelayedRetry {
            kind: RetryKind::Failed,
            min: 10,
            max: Some(10),
        };
        assert_eq!(settings.delayed_retry, retry);
    }
}

#[test]
fn the_delivery_limit_is_off_on_classic_and_20_on_quorum() {
    let limit = |fields: &[_]| {
        let requested = parse_queue_arguments(&Name::from("q"), &build_table(fields)).unwrap();
        requested.resolve_defaults().delivery_limit
    };
    assert_eq!(limit(&[]), None);
    assert_eq!(limit(&[QUORUM]), Some(20));
    assert_eq!(
        limit(&[QUORUM, ("x-delivery-limit", Value::I8(3))]),
        Some(3)
    );
}

#[test]
fn retries_are_not_delayed_without_a_minimum() {
    let fields = [
        ("x-delayed-retry-type", string_value("all")),
        ("x-delayed-retry-max", Value::I32(5)),
    ];
    let requested = parse_queue_arguments(&Name::from("q"), &build_table(&fields)).unwrap();
    assert_eq!(
        requested.resolve_defaults().delayed_retry,
        DelayedRetry::default()
    );
}

#[test]
fn retry_maximum_below_the_minimum_is_refused() {
    let delayed = [
        ("x-delayed-retry-min", Value::I32(5)),
        ("x-delayed-retry-max", Value::I32(4)),
    ];
    let max = "x-delayed-retry-max";
    let below = "must be at least x-delayed-retry-min (5), got 4";
    assert_invalid_argument(&delayed, max, below);
}

#[test]
fn invalid_extension_arguments_get_descriptive_errors() {
    for (argument, value, message) in [
        (
            "x-delayed-retry-type",
            string_value("odd"),
            "must be disabled, all, failed or returned, got \"odd\"",
        ),
        (
            "x-delayed-retry-min",
            Value::I32(-1),
            "must be milliseconds from 0 to 315360000000, got -1",
        ),
        (
            "x-delivery-limit",
            string_value("3"),
            "must be an integer (negative for no limit), got \"3\"",
        ),
        (
            "x-deduplication",
            string_value("yes"),
            "must be true or false, got \"yes\"",
        ),
        (
            "x-deduplication-header",
            Value::Void,
            "must be a header name of 1 to 255 bytes, got void",
        ),
        (
            "x-deduplication-size",
            Value::I32(0),
            "must be an integer from 1 to 10000000, got 0",
        ),
        (
            "x-deduplication-age",
            Value::F64(1.5),
            "must be milliseconds from 1 to 315360000000, got 1.5",
        ),
        (
            "x-group-header",
            string_value(""),
            "must be a header name of 1 to 255 bytes, got \"\"",
        ),
    ] {
        assert_invalid_argument(&[(argument, value)], argument, message);
    }
}

#[test]
fn every_queue_argument_has_a_feature_level() {
    let lists = [
        super::COMPARED_CLASSIC_ARGUMENTS,
        super::COMPARED_QUORUM_ARGUMENTS,
        super::COMPARED_STREAM_ARGUMENTS,
    ];
    for name in lists.concat() {
        assert!(
            crate::arguments::has_level(name),
            "add {name} to ARGUMENT_LEVELS"
        );
    }
}
