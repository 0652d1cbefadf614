//! The `x-delay` header: how long a delayed exchange holds a message, in milliseconds.
//!
//! The value is negated on release, so that the next delayed exchange does not hold the message
//! again and consumers can see that it was delayed.

use menzil_model::fact::ExchangeKind;
use menzil_model::table::{Fields, write_value};
use menzil_model::wire::Writer;
use menzil_model::{Name, Properties, Table, Value};

use super::rewrite::rewrite_headers;
use crate::api::{Object, Refusal};
use crate::arguments::invalid_argument;

const HEADER: &[u8] = b"x-delay";

/// The longest delay that RabbitMQ's delayed message plugin accepts, about 49 days.
const DELAY_MAX: i128 = 4_294_967_295;

/// Returns the delay, or `None` if the message has no valid positive `x-delay`.
pub(crate) fn message_delay_ms(properties: &Properties<'_>) -> Option<u64> {
    let delay = parse_delay_header(properties.headers?)?;
    if !(1..=DELAY_MAX).contains(&delay) {
        return None;
    }
    u64::try_from(delay).ok()
}

fn parse_delay_header(headers: &[u8]) -> Option<i128> {
    let (_, value) = Fields::of(headers).find(|(name, _)| *name == HEADER)?;
    if let Value::LongString(text) = value {
        return std::str::from_utf8(text).ok()?.parse().ok();
    }
    if let Value::F32(number) = value {
        return truncate_float(number.into());
    }
    if let Value::F64(number) = value {
        return truncate_float(number);
    }
    value.as_integer()
}

fn truncate_float(number: f64) -> Option<i128> {
    // NaN, infinite and out-of-range values mean no delay.
    let is_in_range = number.is_finite() && number.abs() < 1e15;
    #[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
    is_in_range.then_some(number as i128)
}

/// Returns the properties with `x-delay` negated, for a message whose delay has ended. Returns
/// `None` if there is nothing to change.
pub(crate) fn negate_delay_header(properties: &[u8]) -> Option<Vec<u8>> {
    let headers = Properties::of_stored(properties).headers?;
    let delay = i64::try_from(-parse_delay_header(headers)?).ok()?;
    rewrite_headers(properties, |name, field, out| {
        if name == HEADER {
            out.put_short_string(name);
            let as_i32 = i32::try_from(delay).map(Value::I32);
            write_value(out, as_i32.unwrap_or(Value::I64(delay)));
        } else {
            out.put(field);
        }
    })
}

/// Validates the delay arguments of a new exchange. Returns the exchange type that it routes as.
pub(crate) fn check_delayed_exchange(
    kind: ExchangeKind,
    arguments: &Table,
    object: &Object,
) -> Result<ExchangeKind, Refusal> {
    match arguments.find(b"x-delayed") {
        None | Some(Value::Bool(_)) => {}
        Some(value) => {
            let expected = "true or false";
            return Err(invalid_argument(
                object.clone(),
                "x-delayed",
                value,
                expected,
            ));
        }
    }
    if kind != ExchangeKind::Delayed {
        return Ok(kind);
    }
    let Some(Value::LongString(name)) = arguments.find(b"x-delayed-type") else {
        return Err(Refusal::DelayedType);
    };
    match ExchangeKind::from_name(name) {
        Some(ExchangeKind::Delayed) => Err(Refusal::DelayedTwice),
        Some(ExchangeKind::RecentHistory | ExchangeKind::FederationUpstream) => {
            Err(Refusal::UnsupportedExchangeType(Name::truncated_from(name)))
        }
        Some(kind) => Ok(kind),
        None => Err(Refusal::UnknownExchangeType(Name::truncated_from(name))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::TableBuilder;

    fn properties_with_headers(fields: &[(&str, Value<'_>)]) -> Vec<u8> {
        let mut table = TableBuilder::new();
        for (name, value) in fields {
            table = table.field(name, *value);
        }
        let table = table.build();
        let mut bytes = Vec::new();
        Properties {
            content_type: Some(b"text/plain"),
            headers: Some(table.as_bytes()),
            delivery_mode: Some(2),
            ..Properties::default()
        }
        .write(&mut bytes);
        bytes
    }

    fn delay_for_header_value(value: Value<'_>) -> Option<u64> {
        let bytes = properties_with_headers(&[("x-delay", value)]);
        message_delay_ms(&Properties::parse(&bytes).unwrap())
    }

    #[test]
    fn a_delay_is_milliseconds_up_to_the_plugin_limit() {
        for (value, expected) in [
            (Value::I8(5), Some(5)),
            (Value::U16(600), Some(600)),
            (Value::I32(3000), Some(3000)),
            (Value::U32(u32::MAX), Some(4_294_967_295)),
            (Value::I64(4_294_967_295), Some(4_294_967_295)),
            (Value::I64(4_294_967_296), None),
            (Value::I32(0), None),
            (Value::I32(-5), None),
            (Value::LongString(b"250"), Some(250)),
            (Value::LongString(b"soon"), None),
            (Value::F64(12.9), Some(12)),
            (Value::F64(f64::NAN), None),
            (Value::F32(0.5), None),
            (Value::Bool(true), None),
            (Value::Void, None),
        ] {
            assert_eq!(delay_for_header_value(value), expected, "{value:?}");
        }
        assert_eq!(message_delay_ms(&Properties::default()), None);
    }

    #[test]
    fn release_negates_the_delay_and_keeps_other_headers() {
        let before = properties_with_headers(&[
            ("a", Value::Bool(true)),
            ("x-delay", Value::LongString(b"3000")),
            ("b", Value::I32(7)),
        ]);
        let after = properties_with_headers(&[
            ("a", Value::Bool(true)),
            ("x-delay", Value::I32(-3000)),
            ("b", Value::I32(7)),
        ]);
        assert_eq!(negate_delay_header(&before).unwrap(), after);
        assert_eq!(message_delay_ms(&Properties::parse(&after).unwrap()), None);
        let long = properties_with_headers(&[("x-delay", Value::I64(4_000_000_000))]);
        let after = properties_with_headers(&[("x-delay", Value::I64(-4_000_000_000))]);
        assert_eq!(negate_delay_header(&long).unwrap(), after);
    }
}
