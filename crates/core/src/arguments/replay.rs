//! The binding argument that requests a replay of retained messages.

use menzil_model::fact::ExchangeDefinition;
use menzil_model::{Name, Table, Value};

use super::{interval_to_milliseconds, invalid_argument};
use crate::api::{Object, Refusal};

const ARGUMENT: &str = "x-replay-from";

/// Where a new binding's replay starts among the retained messages that match it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayStart {
    /// At the oldest message.
    First,
    /// This many messages before the end of the retained messages.
    Last(u64),
    /// At this arrival time, in milliseconds since 1970.
    Time(u64),
}

impl ReplayStart {
    /// Parses and validates the arguments of a new binding.
    pub(crate) fn from_arguments(
        arguments: &Table,
        exchange: &ExchangeDefinition,
        retains_messages: bool,
        now: u64,
    ) -> Result<Option<Self>, Refusal> {
        let Some(value) = arguments.find(ARGUMENT.as_bytes()) else {
            return Ok(None);
        };
        let object = || Object::Exchange(exchange.name.clone());
        if !retains_messages {
            return Err(Refusal::InvalidArgument {
                object: object(),
                argument: Name::from(ARGUMENT),
                reason: NO_RETENTION_ERROR.to_owned(),
            });
        }
        let start = match (value, value.as_integer()) {
            (Value::LongString(b"first"), _) => Some(Self::First),
            (Value::LongString(b"last"), _) => Some(Self::Last(1)),
            (Value::LongString(text), _) => {
                interval_to_milliseconds(text).map(|ago| Self::Time(now.saturating_sub(ago)))
            }
            (Value::Timestamp(seconds), _) => Some(Self::Time(seconds.saturating_mul(1000))),
            (_, Some(number)) => u64::try_from(number).ok().map(Self::Last),
            (_, None) => None,
        };
        start
            .map(Some)
            .ok_or_else(|| invalid_argument(object(), ARGUMENT, value, VALID_VALUES))
    }
}

const VALID_VALUES: &str = "first, last, a count, a timestamp, or an interval such as 1h";

const NO_RETENTION_ERROR: &str = "the exchange retains no messages: set x-retain-messages, \
                            x-retain-bytes or x-retain-age, or the matching policy key";

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::fact::ExchangeKind;
    use menzil_model::{ExchangeId, TableBuilder};

    const NOW: u64 = 10_000_000;

    fn parse_replay_start(value: Value<'_>, keeps: bool) -> Result<Option<ReplayStart>, String> {
        let exchange = ExchangeDefinition {
            id: ExchangeId(3),
            name: Name::from("x"),
            kind: ExchangeKind::Fanout,
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: Table::empty(),
        };
        let table = TableBuilder::new().field(ARGUMENT, value).build();
        ReplayStart::from_arguments(&table, &exchange, keeps, NOW).map_err(|refusal| {
            let Refusal::InvalidArgument {
                argument, reason, ..
            } = refusal
            else {
                panic!("{refusal:?}")
            };
            assert_eq!(argument, Name::from(ARGUMENT));
            reason
        })
    }

    #[test]
    fn start_is_a_keyword_count_timestamp_or_interval() {
        for (value, expected) in [
            (Value::LongString(b"first"), ReplayStart::First),
            (Value::LongString(b"last"), ReplayStart::Last(1)),
            (Value::I32(5), ReplayStart::Last(5)),
            (Value::U8(0), ReplayStart::Last(0)),
            (Value::I64(5), ReplayStart::Last(5)),
            (Value::Timestamp(9_000), ReplayStart::Time(9_000_000)),
            (Value::LongString(b"10s"), ReplayStart::Time(NOW - 10_000)),
            (Value::LongString(b"9Y"), ReplayStart::Time(0)),
        ] {
            assert_eq!(
                parse_replay_start(value, true),
                Ok(Some(expected)),
                "{value:?}"
            );
        }
        for (value, given) in [
            (Value::LongString(b"next"), "\"next\""),
            (Value::LongString(b""), "\"\""),
            (Value::LongString(b"5"), "\"5\""),
            (Value::I32(-1), "-1"),
            (Value::Bool(true), "true"),
            (Value::F64(1.0), "1.0"),
        ] {
            let words = format!("must be {VALID_VALUES}, got {given}");
            assert_eq!(parse_replay_start(value, true), Err(words), "{value:?}");
        }
        let nothing = parse_replay_start(Value::LongString(b"first"), false);
        assert_eq!(nothing, Err(NO_RETENTION_ERROR.to_owned()));
    }
}
