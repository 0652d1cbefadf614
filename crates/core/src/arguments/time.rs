//! Durations in arguments and properties: milliseconds, intervals such as `7D`, and `expiration`.

use menzil_model::{Escaped, Name, Value};

use crate::api::Refusal;

/// Ten years in milliseconds: the longest TTL that RabbitMQ accepts.
pub(crate) const TTL_MAX: u64 = 315_360_000_000;

/// Returns the value if it is an integer in `min..=max`.
pub(crate) fn integer_in_range(value: Value<'_>, min: u64, max: u64) -> Option<u64> {
    let number = u64::try_from(value.as_integer()?).ok()?;
    (min..=max).contains(&number).then_some(number)
}

/// Parses a positive duration, given in milliseconds or as an interval such as `7D`.
pub(crate) fn parse_duration_value(value: Value<'_>) -> Option<u64> {
    if let Value::LongString(text) = value {
        return interval_to_milliseconds(text).filter(|time| (1..=TTL_MAX).contains(time));
    }
    integer_in_range(value, 1, TTL_MAX)
}

/// Converts an interval such as `1h` to milliseconds. The units are those of RabbitMQ's
/// `x-max-age`.
pub(crate) fn interval_to_milliseconds(interval: &[u8]) -> Option<u64> {
    let (unit, digits) = interval.split_last()?;
    let seconds: u64 = match unit {
        b's' => 1,
        b'm' => 60,
        b'h' => 3600,
        b'D' => SECONDS_PER_DAY,
        b'M' => 30 * SECONDS_PER_DAY,
        b'Y' => 365 * SECONDS_PER_DAY,
        _ => return None,
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    number.checked_mul(seconds)?.checked_mul(1000)
}

const SECONDS_PER_DAY: u64 = 24 * 3600;

/// Parses the `expiration` property, which must be a whole number of milliseconds from 0 to
/// [`TTL_MAX`]. The reasons for a refusal are the Erlang terms that RabbitMQ reports.
pub(crate) fn parse_expiration(value: &[u8]) -> Result<u64, Refusal> {
    let refuse = |reason: String| Refusal::InvalidExpiration {
        value: Name::truncated_from(value),
        reason,
    };
    let text = std::str::from_utf8(value).map_err(|_| refuse("no_integer".to_owned()))?;
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        let digit_count = digits.bytes().take_while(u8::is_ascii_digit).count();
        return Err(refuse(if digit_count == 0 {
            "no_integer".to_owned()
        } else {
            format!(
                "{{leftover_string,\"{}\"}}",
                Escaped(digits.as_bytes().get(digit_count..).unwrap_or_default())
            )
        }));
    }
    let number: i128 = text
        .parse()
        .map_err(|_| refuse("{value_too_large}".to_owned()))?;
    if number < 0 {
        return Err(refuse(format!("{{value_negative,{number}}}")));
    }
    match u64::try_from(number) {
        Ok(number) if number <= TTL_MAX => Ok(number),
        _ => Err(refuse(format!("{{value_too_large,{number}}}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_have_rabbitmqs_units() {
        let table = [
            (&b"1s"[..], Some(1000)),
            (b"2m", Some(120_000)),
            (b"1h", Some(3_600_000)),
            (b"7D", Some(7 * 86_400_000)),
            (b"1M", Some(30 * 86_400_000)),
            (b"1Y", Some(365 * 86_400_000)),
            (b"0s", Some(0)),
            (b"", None),
            (b"h", None),
            (b"10", None),
            (b"1d", None),
            (b"-1h", None),
            (b"+1h", None),
            (b"1.5h", None),
            (b"1hh", None),
            (b"99999999999999999999s", None),
            (b"18446744073709551615Y", None),
        ];
        for (text, expected) in table {
            assert_eq!(interval_to_milliseconds(text), expected, "{text:?}");
        }
    }

    #[test]
    fn expirations_are_digits_in_range() {
        assert_eq!(parse_expiration(b"60000").unwrap(), 60_000);
        for bad in [
            &b"abc"[..],
            b"-1",
            b"",
            b"1 ",
            b"99999999999999999999",
            b"\xff",
        ] {
            assert!(parse_expiration(bad).is_err(), "{bad:?}");
        }
    }
}
