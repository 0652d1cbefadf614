//! Times as users and devices write them. A time is a number of milliseconds since 1970 in UTC.
//!
//! The time zone database is part of the program, so all nodes give the same results.

use jiff::tz::TimeZone;
use menzil_parse::time;

use crate::Error;

/// Parses a name such as `Europe/Istanbul`, or an offset such as `+03:00`, `+0300` or `+03`.
pub fn parse_zone(name: &str) -> Result<TimeZone, Error> {
    time::parse_zone(name).map_err(|_| {
        Error::Invalid(format!(
            "the timezone {name:?} is unknown: use a name such as \"Europe/Istanbul\", or an offset \
             such as \"+03:00\""
        ))
    })
}

/// Parses an ISO 8601 date, with or without a time. Without an offset, it is local to `zone`.
pub fn parse_iso(text: &str, zone: &TimeZone) -> Option<i64> {
    time::parse_iso(text, zone).ok()
}

/// 1 January 2000. A device whose clock was never set reports this time or an earlier one.
const PLAUSIBLE_TIME_MIN: i64 = 946_684_800_000;

/// How far a device's clock may be ahead. It allows for local time that is sent as UTC.
const CLOCK_AHEAD_MS_MAX: i64 = 86_400_000;

/// Converts a number of seconds, milliseconds, microseconds or nanoseconds since 1970 to a time.
/// The unit is inferred from the number's magnitude.
pub fn from_epoch(number: f64) -> Option<i64> {
    time::from_epoch(number).ok()
}

/// Parses a number as [`from_epoch`] reads it, or a time in ISO 8601.
pub fn parse(text: &str, zone: &TimeZone) -> Option<i64> {
    match text.parse() {
        Ok(number) => from_epoch(number),
        Err(_) => parse_iso(text, zone),
    }
}

/// Whether a device can have made a reading at `time`, which arrived at `received_at`.
pub(crate) fn is_plausible(time: i64, received_at: u64) -> bool {
    time > PLAUSIBLE_TIME_MIN
        && time <= received_at.cast_signed().saturating_add(CLOCK_AHEAD_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_iso_time_is_read_in_its_usual_forms() {
        let six = 1_798_351_200_000;
        for (text, time) in [
            ("2026-12-27T06:00:00Z", Some(six)),
            ("2026-12-27T06:00:00.250999Z", Some(six + 250)),
            ("2026-12-27 09:00:00+03:00", Some(six)),
            ("2026-12-27T09:00+0300", Some(six)),
            ("2026-12-27T06:00:00", Some(six)),
            ("2026-12-27", Some(six - 6 * 3_600_000)),
            ("2026-02-30T06:00:00Z", None),
            ("27.12.2026", None),
        ] {
            assert_eq!(parse_iso(text, &TimeZone::UTC), time, "{text}");
        }
        for name in ["Europe/Istanbul", "+03:00", "+0300", "+03"] {
            let zone = parse_zone(name).unwrap();
            assert_eq!(parse_iso("2026-12-27T09:00", &zone), Some(six), "{name}");
        }
        assert!(parse_zone("Mars/Olympus").is_err() && parse_zone("+3 hours").is_err());
    }
}
