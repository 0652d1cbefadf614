//! The arguments of `basic.consume` that this broker acts on.

use menzil_model::{Name, Table};

use crate::api::{Object, Refusal};
use crate::arguments::{ArgumentParser, ArgumentTarget, check_extension_arguments};

/// The parsed arguments of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct ConsumeArguments {
    /// `x-priority`: consumers with a higher priority are served first while they have capacity.
    pub(crate) priority: i64,
    /// `x-consumer-timeout` in milliseconds; 0 disables the timeout, whatever the queue's setting.
    pub(crate) timeout: Option<u64>,
}

/// Arguments that only consumers of streams have.
const STREAM_ARGUMENTS: &[&str] = &[
    "x-stream-consumer-name",
    "x-stream-offset",
    "x-stream-filter",
    "x-stream-match-unfiltered",
];

impl ConsumeArguments {
    /// Reads and checks the arguments for a queue of that name and type.
    pub(crate) fn parse(
        queue: &Name,
        table: &Table,
        queue_type: &'static str,
    ) -> Result<Self, Refusal> {
        let arguments = ArgumentParser::new(Object::Queue(queue.clone()), table);
        let priority = arguments.read_integer("x-priority")?.unwrap_or_default();
        let saturated_priority = if priority < 0 { i64::MIN } else { i64::MAX };
        let timeout = arguments.read_unsigned("x-consumer-timeout", 0)?;

        let is_stream_argument = |name: &[u8]| {
            STREAM_ARGUMENTS
                .iter()
                .any(|other| other.as_bytes() == name)
        };
        if queue_type != "stream"
            && let Some((argument, _)) = table.fields().find(|(name, _)| is_stream_argument(name))
        {
            return Err(Refusal::ArgumentOfOtherType {
                object: Object::Queue(queue.clone()),
                argument: Name::truncated_from(argument),
                kind: queue_type,
            });
        }

        check_extension_arguments(
            ArgumentTarget::Consumer,
            table,
            &Object::Queue(queue.clone()),
        )?;
        Ok(Self {
            priority: i64::try_from(priority).unwrap_or(saturated_priority),
            timeout,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::{TableBuilder, Value};

    fn parse(name: &str, value: Value<'_>) -> Result<ConsumeArguments, Refusal> {
        let table = TableBuilder::new().field(name, value).build();
        ConsumeArguments::parse(&Name::from("q"), &table, "classic")
    }

    fn refusal_reason(result: Result<ConsumeArguments, Refusal>) -> String {
        match result {
            Err(Refusal::InvalidArgument { reason, .. }) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_priority_is_any_signed_integer() {
        let integers = [
            (Value::I8(-5), -5),
            (Value::U8(255), 255),
            (Value::I64(i64::MIN), i64::MIN),
            (Value::I64(i64::MAX), i64::MAX),
        ];
        for (value, priority) in integers {
            assert_eq!(parse("x-priority", value).unwrap().priority, priority);
        }
        for (value, text) in [
            (Value::LongString(b"7"), "\"expected integer, got longstr\""),
            (Value::Bool(true), "\"expected integer, got bool\""),
            (Value::F64(1.0), "\"expected integer, got double\""),
            (Value::Void, "\"expected integer, got void\""),
        ] {
            assert_eq!(refusal_reason(parse("x-priority", value)), text);
        }
    }

    #[test]
    fn a_timeout_is_not_negative() {
        let name = "x-consumer-timeout";
        assert_eq!(parse(name, Value::I32(0)).unwrap().timeout, Some(0));
        assert_eq!(
            refusal_reason(parse(name, Value::I32(-1))),
            "{value_negative,-1}"
        );
    }

    #[test]
    fn refuses_stream_arguments_and_ignores_unknown_ones() {
        for &name in STREAM_ARGUMENTS {
            let Err(Refusal::ArgumentOfOtherType { argument, kind, .. }) =
                parse(name, Value::LongString(b"first"))
            else {
                panic!("{name}")
            };
            assert_eq!((argument, kind), (Name::from(name), "classic"));
        }
        assert!(parse("x-whatever", Value::Void).is_ok());
    }
}
