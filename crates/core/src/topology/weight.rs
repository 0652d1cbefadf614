//! Parsing and validation of the arguments and binding keys of hash and random exchanges.

use menzil_model::fact::{Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{Name, Table, Value};

use crate::api::{Object, Refusal};
use crate::arguments::ErlangTerm;
use crate::arguments::invalid_argument;

/// The part of a message that a consistent hash exchange hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HashSource {
    /// The routing key.
    RoutingKey,
    /// The header with this name.
    Header(Box<[u8]>),
    /// A property.
    Property(HashProperty),
}

/// The properties that may be hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HashProperty {
    CorrelationId,
    MessageId,
    Timestamp,
}

impl HashSource {
    /// Parses the exchange arguments. Missing or invalid ones select the routing key.
    pub(crate) fn from_arguments(arguments: &Table) -> Self {
        match (
            arguments.find(HASH_HEADER_ARGUMENT),
            arguments.find(HASH_PROPERTY_ARGUMENT),
        ) {
            (Some(Value::LongString(name)), _) => Self::Header(Box::from(name)),
            (_, Some(Value::LongString(name))) => {
                HashProperty::from_name(name).map_or(Self::RoutingKey, Self::Property)
            }
            _ => Self::RoutingKey,
        }
    }
}

impl HashProperty {
    /// Returns the name used in `hash-property`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::CorrelationId => "correlation_id",
            Self::MessageId => "message_id",
            Self::Timestamp => "timestamp",
        }
    }

    fn from_name(name: &[u8]) -> Option<Self> {
        Some(match name {
            b"correlation_id" => Self::CorrelationId,
            b"message_id" => Self::MessageId,
            b"timestamp" => Self::Timestamp,
            _ => return None,
        })
    }
}

/// Checks the arguments of a new consistent hash exchange, in RabbitMQ's order.
pub(crate) fn check_hash_arguments(arguments: &Table, object: &Object) -> Result<(), Refusal> {
    let find_string = |argument: &'static [u8]| match arguments.find(argument) {
        None => Ok(None),
        Some(Value::LongString(text)) => Ok(Some(text)),
        Some(value) => Err(Refusal::InvalidType {
            object: object.clone(),
            argument: Name::truncated_from(argument),
            kind: value.type_name(),
        }),
    };
    match (
        find_string(HASH_HEADER_ARGUMENT)?,
        find_string(HASH_PROPERTY_ARGUMENT)?,
    ) {
        (Some(_), Some(_)) => return Err(Refusal::HashTwice),
        (None, Some(property)) if HashProperty::from_name(property).is_none() => {
            return Err(Refusal::HashProperty(Name::truncated_from(property)));
        }
        _ => {}
    }
    match arguments.find(MAX_WEIGHT_ARGUMENT.as_bytes()) {
        Some(value) if parse_max_weight(value).is_none() => {
            let wanted = format!("an integer from 1 to {WEIGHT_MAX}");
            Err(invalid_argument(
                object.clone(),
                MAX_WEIGHT_ARGUMENT,
                value,
                &wanted,
            ))
        }
        _ => Ok(()),
    }
}

/// Returns `x-max-weight` or its default. Higher weights are clamped to it.
pub(crate) fn max_binding_weight(arguments: &Table) -> u16 {
    arguments
        .find(MAX_WEIGHT_ARGUMENT.as_bytes())
        .and_then(parse_max_weight)
        .unwrap_or(WEIGHT_MAX)
}

fn parse_max_weight(value: Value<'_>) -> Option<u16> {
    let number = u16::try_from(value.as_integer()?).ok()?;
    (1..=WEIGHT_MAX).contains(&number).then_some(number)
}

/// Validates the key and destination of a new binding, for exchange types that restrict them.
pub(crate) fn check_binding_key(
    exchange: &ExchangeDefinition,
    destination: Destination,
    key: &[u8],
) -> Result<(), Refusal> {
    match (exchange.routes_as(), destination) {
        (ExchangeKind::ConsistentHash, _) => parse_weight(key).map(|_| ()),
        (ExchangeKind::LocalRandom, _) if !key.is_empty() => {
            Err(Refusal::BindingKey(Name::truncated_from(key)))
        }
        (ExchangeKind::LocalRandom, Destination::Exchange(_)) => Err(Refusal::NoQueue),
        _ => Ok(()),
    }
}

/// Parses a binding key as a weight.
pub(crate) fn parse_weight(key: &[u8]) -> Result<u16, Refusal> {
    let (is_negative, digits) = match key {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] | digits => (false, digits),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(Refusal::WeightText {
            key: ErlangTerm(Value::LongString(key)).to_string(),
        });
    }

    let number = digits.iter().fold(0_u32, |number, digit| {
        number
            .saturating_mul(10)
            .saturating_add(u32::from(digit - b'0'))
    });
    match u16::try_from(number) {
        Ok(0) => Err(Refusal::WeightTooLow),
        _ if is_negative => Err(Refusal::WeightTooLow),
        Ok(weight) if weight <= WEIGHT_MAX => Ok(weight),
        _ => Err(Refusal::WeightTooHigh {
            weight_max: WEIGHT_MAX,
        }),
    }
}

/// The highest binding weight in a consistent hash exchange.
const WEIGHT_MAX: u16 = 10_000;

const HASH_HEADER_ARGUMENT: &[u8] = b"hash-header";
const HASH_PROPERTY_ARGUMENT: &[u8] = b"hash-property";
pub(super) const MAX_WEIGHT_ARGUMENT: &str = "x-max-weight";

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::TableBuilder;

    #[test]
    fn a_weight_is_a_number_from_1_to_10000() {
        for (key, weight) in [("1", 1), ("+20", 20), ("007", 7), ("10000", 10_000)] {
            assert_eq!(parse_weight(key.as_bytes()), Ok(weight));
        }
        for key in ["0", "-0", "-1", "-99999999999999999999"] {
            assert_eq!(parse_weight(key.as_bytes()), Err(Refusal::WeightTooLow));
        }
        for key in ["10001", "65536", "4294967296", "99999999999999999999"] {
            let weight_max = 10_000;
            assert_eq!(
                parse_weight(key.as_bytes()),
                Err(Refusal::WeightTooHigh { weight_max })
            );
        }
        for (key, printed) in [
            ("", "<<>>"),
            ("abc", "<<\"abc\">>"),
            ("1.5", "<<\"1.5\">>"),
            (" 1", "<<\" 1\">>"),
            ("-", "<<\"-\">>"),
            ("+-1", "<<\"+-1\">>"),
            ("1\0", "<<49,0>>"),
        ] {
            let key_printed = printed.to_owned();
            let refusal = Refusal::WeightText { key: key_printed };
            assert_eq!(parse_weight(key.as_bytes()), Err(refusal));
        }
    }

    fn check_arguments(table: TableBuilder) -> Result<(), Refusal> {
        check_hash_arguments(&table.build(), &Object::Exchange(Name::from("x")))
    }

    #[test]
    fn a_hash_exchange_accepts_one_header_or_known_property() {
        let text = |name: &str, value: &'static str| {
            TableBuilder::new().field(name, Value::LongString(value.as_bytes()))
        };
        assert_eq!(check_arguments(TableBuilder::new()), Ok(()));
        assert_eq!(check_arguments(text("hash-header", "h")), Ok(()));
        for property in ["message_id", "correlation_id", "timestamp"] {
            assert_eq!(check_arguments(text("hash-property", property)), Ok(()));
        }
        assert_eq!(
            check_arguments(text("hash-property", "app_id")),
            Err(Refusal::HashProperty(Name::from("app_id")))
        );
        let both = text("hash-header", "h").field("hash-property", Value::LongString(b"app_id"));
        assert_eq!(check_arguments(both), Err(Refusal::HashTwice));
        let number = TableBuilder::new().field("hash-header", Value::I32(1));
        assert!(matches!(
            check_arguments(number),
            Err(Refusal::InvalidType {
                kind: "signedint",
                ..
            })
        ));
    }

    #[test]
    fn the_highest_weight_may_be_lowered() {
        let with = |value| TableBuilder::new().field("x-max-weight", value);
        assert_eq!(max_binding_weight(&Table::empty()), 10_000);
        assert_eq!(max_binding_weight(&with(Value::I8(20)).build()), 20);
        assert_eq!(check_arguments(with(Value::I64(10_000))), Ok(()));
        for value in [
            Value::I32(0),
            Value::I64(-1),
            Value::I64(10_001),
            Value::LongString(b"20"),
        ] {
            assert!(matches!(
                check_arguments(with(value)),
                Err(Refusal::InvalidArgument { .. })
            ));
        }
    }
}
