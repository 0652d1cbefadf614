//! The arguments that make an exchange retain messages.

use menzil_model::fact::{ExchangeDefinition, ExchangeKind};
use menzil_model::{Table, Value};

use super::{ArgumentParser, ErlangTerm};
use crate::api::{Object, Refusal};

/// The default length of a recent-history exchange, as in RabbitMQ.
const DEFAULT_HISTORY_LENGTH: u64 = 20;

/// The limits on the messages that an exchange retains. Without any limit, it retains all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention {
    /// `x-retain-messages`, or `x-recent-history-length`.
    pub(crate) length_max: Option<u64>,
    /// `x-retain-bytes`: the maximum total size of the retained message bodies.
    pub(crate) bytes_max: Option<u64>,
    /// `x-retain-age` in milliseconds.
    pub(crate) age_max: Option<u64>,
    /// The exchange is a recent-history exchange: every new binding receives the messages, and
    /// their TTL starts at that time.
    pub(crate) is_recent_history: bool,
}

impl Retention {
    /// Retains all messages; used until the limits from arguments and policies are known.
    pub(crate) const ALL: Self = Self {
        length_max: None,
        bytes_max: None,
        age_max: None,
        is_recent_history: false,
    };

    /// Retains no messages.
    pub(crate) const NOTHING: Self = Self {
        length_max: Some(0),
        ..Self::ALL
    };

    /// Returns a declared exchange's retention from its arguments; `None` if it retains nothing.
    pub(crate) fn for_exchange(exchange: &ExchangeDefinition) -> Option<Self> {
        // The arguments were validated when the exchange was declared.
        Self::from_arguments(exchange.kind, &exchange.arguments, || {
            Object::Exchange(exchange.name.clone())
        })
        .unwrap_or_default()
    }

    /// Reads and checks the arguments of a new exchange.
    pub(crate) fn from_arguments(
        kind: ExchangeKind,
        table: &Table,
        object: impl FnOnce() -> Object,
    ) -> Result<Option<Self>, Refusal> {
        let is_history = kind == ExchangeKind::RecentHistory;
        if !is_history && table.as_bytes().is_empty() {
            return Ok(None);
        }
        let arguments = ArgumentParser::new(object(), table);
        let mut retention = Self {
            length_max: arguments.read_positive_count("x-retain-messages")?,
            bytes_max: arguments.read_positive_count("x-retain-bytes")?,
            age_max: arguments.read_extension_interval("x-retain-age")?,
            is_recent_history: is_history,
        };
        if is_history {
            let length = recent_history_length(table)?;
            let retained = retention.length_max.unwrap_or(length);
            retention.length_max = Some(retained.min(length));
        }
        let limits = [retention.length_max, retention.bytes_max, retention.age_max];
        Ok(limits.iter().any(Option::is_some).then_some(retention))
    }
}

/// Reads `x-recent-history-length`. As in RabbitMQ, it must be positive and of a signed integer
/// type.
fn recent_history_length(table: &Table) -> Result<u64, Refusal> {
    let Some(value) = table.find(b"x-recent-history-length") else {
        return Ok(DEFAULT_HISTORY_LENGTH);
    };
    let is_signed = matches!(
        value,
        Value::I8(_) | Value::I16(_) | Value::I32(_) | Value::I64(_)
    );
    match value.as_integer().map(u64::try_from) {
        Some(Ok(length)) if is_signed && length > 0 => Ok(length),
        _ => Err(Refusal::InvalidHistoryLength {
            value: ErlangTerm(value).to_string(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::{Name, TableBuilder};

    fn parse_retention(
        kind: ExchangeKind,
        name: &str,
        value: Value<'_>,
    ) -> Result<Option<Retention>, Refusal> {
        let table = TableBuilder::new().field(name, value).build();
        Retention::from_arguments(kind, &table, || Object::Exchange(Name::from("x")))
    }

    #[test]
    fn retention_is_parsed_from_arguments() {
        use ExchangeKind::{Fanout, RecentHistory};
        let nothing = parse_retention(Fanout, "x-other", Value::I32(5));
        assert_eq!(nothing, Ok(None));
        let ignored = parse_retention(Fanout, "x-recent-history-length", Value::LongString(b"5"));
        assert_eq!(ignored, Ok(None));
        let history = parse_retention(RecentHistory, "x-other", Value::I32(5))
            .unwrap()
            .unwrap();
        assert_eq!(
            (history.length_max, history.is_recent_history),
            (Some(20), true)
        );
        let history = parse_retention(RecentHistory, "x-recent-history-length", Value::I8(5));
        assert_eq!(history.unwrap().unwrap().length_max, Some(5));
        let lower = parse_retention(RecentHistory, "x-retain-messages", Value::I8(5));
        assert_eq!(lower.unwrap().unwrap().length_max, Some(5));
        for age in [Value::I64(7_200_000), Value::LongString(b"2h")] {
            let aged = parse_retention(Fanout, "x-retain-age", age)
                .unwrap()
                .unwrap();
            assert_eq!(aged.age_max, Some(7_200_000));
        }
    }

    #[test]
    fn invalid_retention_errors_name_the_argument() {
        use ExchangeKind::{Fanout, RecentHistory};
        const COUNT: &str = "a positive integer";
        const AGE: &str = "milliseconds from 1 to 315360000000, or an interval such as 30s, 12h \
                           or 7D (units s m h D M Y)";
        for (argument, value, wanted, got) in [
            ("x-retain-messages", Value::I32(0), COUNT, "0"),
            ("x-retain-messages", Value::I32(-1), COUNT, "-1"),
            ("x-retain-bytes", Value::Bool(true), COUNT, "true"),
            ("x-retain-age", Value::I32(0), AGE, "0"),
            ("x-retain-age", Value::LongString(b"0h"), AGE, "\"0h\""),
            ("x-retain-age", Value::LongString(b"soon"), AGE, "\"soon\""),
            ("x-retain-age", Value::LongString(b"11Y"), AGE, "\"11Y\""),
        ] {
            let Err(Refusal::InvalidArgument {
                argument: named,
                reason,
                ..
            }) = parse_retention(Fanout, argument, value)
            else {
                panic!("{argument} {value:?}")
            };
            assert_eq!(named, Name::from(argument));
            assert_eq!(reason, format!("must be {wanted}, got {got}"));
        }
        for (value, text) in [
            (Value::I32(0), "0"),
            (Value::I64(-3), "-3"),
            (Value::U8(5), "5"),
            (Value::LongString(b"5"), "<<\"5\">>"),
        ] {
            let refused = parse_retention(RecentHistory, "x-recent-history-length", value);
            let value = text.to_owned();
            assert_eq!(refused, Err(Refusal::InvalidHistoryLength { value }));
        }
    }
}
