//! Parses times and time zones. A parsed time is a number of milliseconds since 1970 in UTC.
//!
//! A time can also be written as an *age*, which is a duration before now: `12h` means 12 hours
//! ago.

use std::time::UNIX_EPOCH;

use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};

use crate::duration::{self, Calendar, DurationError};

/// How to interpret relative and ambiguous times.
#[derive(Clone, Debug)]
pub struct Options {
    /// The time from which an age is subtracted.
    pub now_ms: i64,
    /// The zone of a time that has no offset.
    pub zone: TimeZone,
    /// Whether a bare number is a Unix timestamp. Otherwise it is refused, so that the caller can
    /// give it another meaning, such as a stream offset.
    pub number_is_time: bool,
    /// Whether `01:30:00` is an age. Otherwise it is refused, because it looks like a time of day.
    pub clock_is_age: bool,
}

impl Options {
    /// Returns the usual options, with the system's current time and the zone UTC.
    pub fn now() -> Self {
        Self {
            now_ms: Timestamp::now().as_millisecond(),
            zone: TimeZone::UTC,
            number_is_time: true,
            clock_is_age: false,
        }
    }
}

/// Why a text is not a time or a time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeError {
    /// The text has none of the forms that the options allow.
    Malformed,
    /// The time cannot be represented.
    OutOfRange,
    /// The text is neither the name of a zone nor an offset.
    UnknownZone,
}

/// Parses an ISO 8601 time, a number since 1970, `now`, or an age such as `12h` or `now-12h`.
pub fn parse(text: &str, options: &Options) -> Result<i64, TimeError> {
    if text == "now" {
        return Ok(options.now_ms);
    }
    if let Some(age) = text.strip_prefix("now-") {
        return subtract_age(options.now_ms, age);
    }
    if let Ok(number) = text.parse() {
        if !options.number_is_time {
            return Err(TimeError::Malformed);
        }
        return from_epoch(number);
    }
    let zone = zone_of(text, &options.zone)?;
    if let Ok(time) = parse_iso(text, &zone).or_else(|_| parse_rfc3339(text)) {
        return Ok(time);
    }
    if text.contains(':') && !options.clock_is_age {
        return Err(TimeError::Malformed);
    }
    subtract_age(options.now_ms, text)
}

/// Returns the zone in brackets, as in `2026-01-01T12:00[Europe/Istanbul]`. Returns `default` if
/// the text names no zone, has an offset from UTC, or is not an ISO 8601 time.
fn zone_of(text: &str, default: &TimeZone) -> Result<TimeZone, TimeError> {
    match Pieces::parse(text) {
        Ok(pieces) if pieces.offset().is_none() => {
            let named = pieces.to_time_zone().map_err(|_| TimeError::UnknownZone)?;
            Ok(named.unwrap_or_else(|| default.clone()))
        }
        Ok(_) | Err(_) => Ok(default.clone()),
    }
}

/// Parses an ISO 8601 date, with or without a time. Without an offset, it is local to `zone`.
pub fn parse_iso(text: &str, zone: &TimeZone) -> Result<i64, TimeError> {
    let pieces = Pieces::parse(text).map_err(|_| TimeError::Malformed)?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let time = match pieces.to_numeric_offset() {
        Some(offset) => offset.to_timestamp(local),
        None => zone.to_timestamp(local),
    };
    time.map(Timestamp::as_millisecond)
        .map_err(|_| TimeError::OutOfRange)
}

/// Converts a Unix timestamp to milliseconds. The unit is inferred from the magnitude: seconds
/// below 1e11, milliseconds below 1e14, microseconds below 1e17, and otherwise nanoseconds.
pub fn from_epoch(number: f64) -> Result<i64, TimeError> {
    if !number.is_finite() {
        return Err(TimeError::OutOfRange);
    }
    let milliseconds = match number.abs() {
        ..1e11 => (number * 1e3).round(),
        1e11..1e14 => number,
        1e14..1e17 => number / 1e3,
        _ => number / 1e6,
    };
    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    Ok(milliseconds.floor() as i64)
}

/// Formats a time as ISO 8601 in UTC. One that cannot be represented becomes the nearest that can.
pub fn format(time_ms: i64) -> String {
    let nearest = if time_ms < 0 {
        Timestamp::MIN
    } else {
        Timestamp::MAX
    };
    Timestamp::from_millisecond(time_ms)
        .unwrap_or(nearest)
        .to_string()
}

/// Parses a name such as `Europe/Istanbul`, or an offset such as `+03:00`, `+0300` or `+03`.
pub fn parse_zone(name: &str) -> Result<TimeZone, TimeError> {
    let zone = match name {
        "Z" | "UTC" => Some(TimeZone::UTC),
        _ if name.starts_with(['+', '-']) => parse_offset(name).map(Offset::to_time_zone),
        _ => TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()),
    };
    zone.ok_or(TimeError::UnknownZone)
}

/// Parses an offset from UTC. It is appended to an arbitrary time, so that the parser for times can
/// read it.
fn parse_offset(offset: &str) -> Option<Offset> {
    let time = format!("2000-01-01T00:00{offset}");
    Pieces::parse(&time).ok()?.to_numeric_offset()
}

/// Parses the UTC times that `jiff` refuses: those on 9999-12-31 or with more than nine decimals.
fn parse_rfc3339(text: &str) -> Result<i64, TimeError> {
    let time = humantime::parse_rfc3339(text).map_err(|_| TimeError::Malformed)?;
    let elapsed = time
        .duration_since(UNIX_EPOCH)
        .map_err(|_| TimeError::OutOfRange)?;
    i64::try_from(elapsed.as_millis()).map_err(|_| TimeError::OutOfRange)
}

fn subtract_age(now_ms: i64, text: &str) -> Result<i64, TimeError> {
    let options = duration::Options::unit_required(Calendar::GREGORIAN);
    let age_ms = match duration::parse(text, options) {
        Ok(age) => i64::try_from(age.as_millis()).unwrap_or(i64::MAX),
        Err(DurationError::TooLong) => i64::MAX,
        Err(_) => return Err(TimeError::Malformed),
    };
    Ok(now_ms.saturating_sub(age_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-27T00:00:00Z.
    const MIDNIGHT: i64 = 1_798_329_600_000;

    fn two_hours_later() -> Options {
        Options {
            now_ms: MIDNIGHT + 7_200_000,
            ..Options::now()
        }
    }

    #[test]
    fn every_spelling_has_its_value() {
        let options = two_hours_later();
        for text in [
            "2026-12-27T00:00:00Z",
            "2026-12-27T00:00:00.0000000001Z",
            "2026-12-27 03:00:00+03:00",
            "2026-12-27T03:00+0300",
            "2026-12-27T03:00+03:00[Europe/Istanbul]",
            "2026-12-27T03:00[Europe/Istanbul]",
            "2026-12-27T00:00",
            "2026-12-27",
            "1798329600",
            "1798329600000",
            "1798329600000000",
            "1798329600000000000",
            "2h",
            "1h 60m",
            "PT2H",
            "now-2h",
            "now-02:00:00",
        ] {
            assert_eq!(parse(text, &options), Ok(MIDNIGHT), "{text}");
        }
        assert!(parse("999999999999999999d", &options).unwrap() < 0);
        assert_eq!(parse("now", &options), Ok(options.now_ms));
        assert_eq!(
            parse("9999-12-31T23:59:59Z", &options),
            Ok(253_402_300_799_000)
        );
    }

    #[test]
    fn options_select_the_meaning() {
        let options = Options {
            zone: parse_zone("+03").unwrap(),
            number_is_time: false,
            clock_is_age: true,
            ..two_hours_later()
        };
        assert_eq!(parse("2026-12-27T03:00", &options), Ok(MIDNIGHT));
        assert_eq!(parse("02:00:00", &options), Ok(MIDNIGHT));
        assert_eq!(parse("-1", &options), Err(TimeError::Malformed));
    }

    #[test]
    fn malformed_times_are_refused() {
        assert_eq!(
            parse("2026-12-27T00:00[No/Where]", &two_hours_later()),
            Err(TimeError::UnknownZone)
        );
        for text in [
            "",
            "yesterday",
            "2026-02-30",
            "09:59:00",
            "-2h",
            "now+2h",
            "now-5",
        ] {
            assert_eq!(
                parse(text, &two_hours_later()),
                Err(TimeError::Malformed),
                "{text}"
            );
        }
    }
}
