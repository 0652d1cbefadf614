//! Reads the time that a device reports, and decides whether it can be right.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::leaves::Leaf;
use crate::time;

/// 1 January 2001. Many clocks restart at the beginning of 2000 after a loss of power.
const SET_CLOCK_TIME_MIN: i64 = 978_307_200_000;

/// What an ingest rule says about its devices' clocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceClock {
    /// The zone of a time without an offset. The default is UTC.
    pub zone: Option<NamedZone>,
    /// How long before its arrival a reading can have been made.
    pub lateness_seconds_max: Option<u64>,
}

/// A time zone that is stored by its name. An unknown name means UTC; rules are checked for those.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct NamedZone {
    name: String,
    zone: TimeZone,
}

impl From<String> for NamedZone {
    fn from(name: String) -> Self {
        let zone = time::parse_zone(&name).unwrap_or(TimeZone::UTC);
        Self { name, zone }
    }
}

impl From<NamedZone> for String {
    fn from(zone: NamedZone) -> Self {
        zone.name
    }
}

impl DeviceClock {
    /// Reads a time, whether or not it can be right.
    pub(crate) fn parse(&self, leaf: Leaf<'_>, received_at: u64) -> Option<i64> {
        match (leaf, &self.zone) {
            (Leaf::Text(text), Some(named)) => parse_local(text, &named.zone, received_at),
            _ => leaf.to_time_ms(),
        }
    }

    /// Whether a time is in an hour that occurs twice, and too late for its arrival to decide which.
    pub(crate) fn is_ambiguous(&self, time: i64, received_at: u64) -> bool {
        const LATENESS_MS_MIN: u64 = 300_000;
        if let Some(NamedZone { zone, .. }) = &self.zone
            && time.abs_diff(received_at.cast_signed()) >= LATENESS_MS_MIN
            && let Ok(time) = Timestamp::from_millisecond(time)
        {
            return zone
                .to_ambiguous_timestamp(zone.to_datetime(time))
                .is_ambiguous();
        }
        false
    }

    /// Reads a time. The error is the text for the document's field `_time_error`.
    pub(crate) fn read(&self, leaf: Leaf<'_>, received_at: u64) -> Result<i64, &'static str> {
        let time = self.parse(leaf, received_at).ok_or("unreadable")?;
        let lateness_seconds = received_at.saturating_sub(time.cast_unsigned()) / 1000;
        let is_late = self.lateness_seconds_max.map(|max| lateness_seconds > max);
        // A rule for historical readings can allow the year 2000.
        let is_reset = time < SET_CLOCK_TIME_MIN && is_late != Some(false);
        if is_reset || !time::is_plausible(time, received_at) {
            return Err("implausible");
        }
        if is_late == Some(true) {
            return Err("late");
        }
        Ok(time)
    }
}

/// Parses a time that may be local to `zone`. When summer time ends, an hour occurs twice. Its
/// second occurrence is chosen if that is nearer to the arrival.
fn parse_local(text: &str, zone: &TimeZone, received_at: u64) -> Option<i64> {
    const DAY_MS: i64 = 86_400_000;
    let offset_at = |time| Some(zone.to_offset(Timestamp::from_millisecond(time).ok()?));
    let first = time::parse(text, zone)?;
    let distance = |time: i64| time.abs_diff(received_at.cast_signed());
    if let Some(next_offset) = offset_at(first.saturating_add(DAY_MS))
        && offset_at(first) != Some(next_offset)
        && let Some(second) = time::parse(text, &next_offset.to_time_zone())
        && offset_at(second) == Some(next_offset)
        && distance(second) < distance(first)
    {
        return Some(second);
    }
    Some(first)
}

/// Whether a text is an ISO 8601 time without an offset.
pub fn is_local_time(text: &str) -> bool {
    let other_zone = jiff::tz::offset(1).to_time_zone();
    time::parse(text, &TimeZone::UTC) != time::parse(text, &other_zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_hour_is_resolved_by_the_arrival() {
        let clock = DeviceClock {
            zone: Some("Europe/Berlin".to_owned().into()),
            lateness_seconds_max: None,
        };
        let utc = |text| time::parse(&format!("2026-10-25T{text}"), &TimeZone::UTC).unwrap();
        for (local, arrival, expected) in [
            ("02:30", "00:31", "00:30"),
            ("02:59", "01:01", "00:59"),
            ("02:30", "01:31", "01:30"),
            ("02:30+02:00", "01:31", "00:30"),
            ("03:30", "02:31", "02:30"),
        ] {
            let text = format!("2026-10-25T{local}");
            let time = clock.read(Leaf::Text(&text), utc(arrival).cast_unsigned());
            assert_eq!(time, Ok(utc(expected)), "{local} at {arrival}");
        }
    }
}
