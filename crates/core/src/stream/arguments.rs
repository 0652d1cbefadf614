//! Parses the arguments of stream consumers, and those of the stream protocol's `Create` command.

use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Table, TableBuilder, Value};

use super::{Pairs, StartOffset, StreamError, StreamFilter};
use crate::api::{Object, Refusal, forwarding};
use crate::arguments::{as_string, interval_to_milliseconds, invalid_argument};

/// The arguments of `basic.consume` that only streams have.
pub(crate) struct StreamConsumerArguments {
    pub(crate) start: StartOffset,
    pub(crate) filter: Option<StreamFilter>,
    /// The name under which acknowledged offsets are stored.
    pub(crate) name: Option<Name>,
}

impl StreamConsumerArguments {
    /// Parses the arguments. `now` is the wall-clock time, from which an interval counts back.
    pub(crate) fn parse(stream: &Name, table: &Table, now: u64) -> Result<Self, Refusal> {
        let reader = StreamArgumentReader { stream, table };
        let start = reader.get("x-stream-offset", OFFSET_FORMS, |value| {
            parse_start_offset(value, now)
        })?;
        let filter_values = reader.get(
            "x-stream-filter",
            "a string or an array of strings",
            as_string_list,
        )?;
        let match_unfiltered = reader.get("x-stream-match-unfiltered", "true or false", as_bool)?;
        let read_name = |argument| {
            reader.get(argument, "a name of 1 to 255 bytes", |value| {
                Name::new(as_string(value)?).filter(|name| !name.is_empty())
            })
        };
        // This lookup only validates the argument. Shovels and federation links pass their reserved
        // names in `forwarding::ARGUMENT` instead.
        reader.get(CONSUMER_NAME, UNRESERVED_NAME, |value| {
            let is_reserved = as_string(value).is_some_and(forwarding::is_link_name);
            if is_reserved { None } else { Some(value) }
        })?;
        let name = read_name(CONSUMER_NAME)?.or(read_name(forwarding::ARGUMENT)?);
        Ok(Self {
            start: start.unwrap_or(StartOffset::Next),
            filter: filter_values.and_then(|filter_values| {
                StreamFilter::new(filter_values, match_unfiltered == Some(true))
            }),
            name,
        })
    }
}

const CONSUMER_NAME: &str = "x-stream-consumer-name";
const UNRESERVED_NAME: &str = "a name that is not reserved for a shovel or a federation link";

const OFFSET_FORMS: &str = "first, last, next, an offset, a timestamp, or an interval such as \
                            30s, 12h or 7D (units s m h D M Y)";

struct StreamArgumentReader<'a> {
    stream: &'a Name,
    table: &'a Table,
}

impl<'a> StreamArgumentReader<'a> {
    /// Parses the argument `name` with `parse`. Returns `Ok(None)` if the argument is absent. If
    /// `parse` rejects the value, the error quotes `expected` as the expected form.
    fn get<T>(
        &self,
        name: &'static str,
        expected: &str,
        parse: impl FnOnce(Value<'a>) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let Some(value) = self.table.find(name.as_bytes()) else {
            return Ok(None);
        };
        let Some(parsed) = parse(value) else {
            return Err(invalid_argument(
                Object::Queue(self.stream.clone()),
                name,
                value,
                expected,
            ));
        };
        Ok(Some(parsed))
    }
}

fn parse_start_offset(value: Value<'_>, now: u64) -> Option<StartOffset> {
    if let Value::Timestamp(seconds) = value {
        return Some(StartOffset::Time(seconds.saturating_mul(1000)));
    }
    Some(match as_string(value) {
        Some(b"first") => StartOffset::First,
        Some(b"last") => StartOffset::Last,
        Some(b"next") => StartOffset::Next,
        Some(interval) => {
            let age = interval_to_milliseconds(interval).filter(|age| *age > 0)?;
            StartOffset::Time(now.saturating_sub(age))
        }
        // A negative offset is treated as 0.
        None => StartOffset::Offset(u64::try_from(value.as_integer()?).unwrap_or_default()),
    })
}

fn as_bool(value: Value<'_>) -> Option<bool> {
    if let Value::Bool(flag) = value {
        Some(flag)
    } else {
        None
    }
}

fn as_string_list(value: Value<'_>) -> Option<Vec<&[u8]>> {
    if let Value::Array(items) = value {
        items.map(as_string).collect()
    } else {
        Some(vec![as_string(value)?])
    }
}

/// Converts the arguments of a `Create` command to queue arguments. Unknown ones are ignored, as in
/// RabbitMQ.
pub(crate) fn to_queue_arguments(arguments: &Pairs<'_>) -> Result<Table, StreamError> {
    let mut table = TableBuilder::new().field("x-queue-type", Value::LongString(b"stream"));
    for (argument, kind) in CREATE_ARGUMENTS {
        let names_argument = |key: &[u8]| argument.as_bytes().strip_prefix(b"x-") == Some(key);
        let Some((_, text)) = arguments.iter().find(|(key, _)| names_argument(key)) else {
            continue;
        };
        // Clients round an age below a second down to 0s. RabbitMQ then sets no limit.
        if argument == "x-max-age" && interval_to_milliseconds(text) == Some(0) {
            continue;
        }
        let value = match kind {
            ArgumentKind::Integer => parse_integer(text).map(Value::I64),
            ArgumentKind::Text => Some(Value::LongString(text)),
        };
        let invalid = StreamError::Invalid("a size or count among the arguments is not an integer");
        table = table.field(argument, value.ok_or(invalid)?);
    }
    Ok(table.build())
}

fn parse_integer(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

enum ArgumentKind {
    Integer,
    Text,
}

/// The queue arguments that `Create` supports. The command names them without the prefix `x-`.
const CREATE_ARGUMENTS: [(&str, ArgumentKind); 6] = [
    ("x-max-length-bytes", ArgumentKind::Integer),
    ("x-max-age", ArgumentKind::Text),
    ("x-stream-max-segment-size-bytes", ArgumentKind::Integer),
    ("x-stream-filter-size-bytes", ArgumentKind::Integer),
    ("x-initial-cluster-size", ArgumentKind::Integer),
    ("x-queue-leader-locator", ArgumentKind::Text),
];

/// Converts stream protocol properties to an AMQP table of strings. Keys are truncated to 255
/// bytes.
pub fn table_of(properties: &Pairs<'_>) -> Table {
    let mut content = Vec::new();
    for (key, value) in properties {
        content.put_short_string(key);
        write_value(&mut content, Value::LongString(value));
    }
    Table::new(content.into()).unwrap_or_default()
}
