//! Formats times, which are milliseconds since 1970, in a time zone, and chooses the ticks of a
//! chart's time axis.

use jiff::tz::{Offset, TimeZone};
use jiff::{Span, Timestamp, ZonedDateTime};
use menzil_parse::time::parse_zone;

const SECOND: i64 = 1000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const MONTH: i64 = 30 * DAY;

/// The intervals between the ticks of a time axis, as a unit and its multiples.
const TICK_INTERVALS: [(i64, &[i64]); 5] = [
    (SECOND, &[1, 2, 5, 10, 15, 30]),
    (MINUTE, &[1, 2, 5, 10, 15, 30]),
    (HOUR, &[1, 2, 3, 6, 12]),
    (DAY, &[1, 2, 7, 14]),
    (MONTH, &[1, 2, 3, 6, 12, 24, 60, 120]),
];

/// A time zone, with the name by which the user selected it.
#[derive(Clone, Debug)]
pub(super) struct DisplayZone {
    name: String,
    zone: TimeZone,
}

impl Default for DisplayZone {
    fn default() -> Self {
        Self {
            name: "UTC".to_owned(),
            zone: TimeZone::UTC,
        }
    }
}

impl DisplayZone {
    pub(super) fn parse(name: &str) -> Result<Self, &'static str> {
        let zone = parse_zone(name)
            .map_err(|_| "expected a name such as Europe/Istanbul, or an offset such as +03:00")?;
        Ok(Self {
            name: name.to_owned(),
            zone,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// ISO 8601, with a fraction only if the time has one.
    pub(super) fn format_iso(&self, time: i64) -> String {
        let local = self.to_local(time);
        if local.offset() == Offset::UTC {
            return local.timestamp().to_string();
        }
        local.strftime("%Y-%m-%dT%H:%M:%S%.f%:z").to_string()
    }

    /// Formats the date and the time of day. It omits zero seconds, and the whole time at midnight.
    pub(super) fn format_short(&self, time: i64) -> String {
        let local = self.to_local(time);
        match time_of_day(&local) {
            Some(time) => format!("{} {time}", local.date()),
            None => local.date().to_string(),
        }
    }

    /// Returns the end of the chart interval (bucket) that starts at `time`. `step` is its length,
    /// such as `15m` or `1mo`. An invalid step counts as one millisecond.
    pub(super) fn bucket_end(&self, time: i64, step: &str) -> i64 {
        let end = step
            .parse::<Span>()
            .and_then(|span| self.to_local(time).checked_add(span));
        end.map_or(time + 1, |end| end.timestamp().as_millisecond())
    }

    /// Returns the time and label of each tick of an axis from `start` to just before `end`. Ticks
    /// fall on round local times, about `spacing_min_ms` milliseconds or more apart.
    pub(super) fn axis_ticks(
        &self,
        start: i64,
        end: i64,
        spacing_min_ms: i64,
    ) -> Vec<(i64, String)> {
        let interval = TICK_INTERVALS
            .iter()
            .flat_map(|(unit, counts)| counts.iter().map(move |count| (*unit, *count)))
            .find(|(unit, count)| unit * count >= spacing_min_ms);
        // If every listed interval is too short, use a century.
        let (unit, count) = interval.unwrap_or((MONTH, 1200));
        // Count from the start of the day or year, so that the ticks fall on round times.
        let day = self.to_local(start).date();
        let (first, span) = match unit {
            MONTH => (day.first_of_year(), Span::new().months(count)),
            DAY => (day, Span::new().days(count)),
            _ => (day, Span::new().milliseconds(unit * count)),
        };
        let labelled = |local: ZonedDateTime| {
            let date = if unit == MONTH { "%b %Y" } else { "%b %-d" };
            let label = time_of_day(&local).unwrap_or_else(|| local.strftime(date).to_string());
            (local.timestamp().as_millisecond(), label)
        };
        let earliest = self.to_local(start).datetime();
        first
            .at(0, 0, 0, 0)
            .series(span)
            .skip_while(|time| *time < earliest)
            .filter_map(|time| self.zone.to_zoned_datetime(time).ok())
            .map(labelled)
            .take_while(|(time, _)| *time < end)
            .filter(|(time, _)| *time >= start)
            .collect()
    }

    fn to_local(&self, time: i64) -> ZonedDateTime {
        let time = Timestamp::from_millisecond(time).unwrap_or_default();
        time.to_zoned_datetime(self.zone.clone())
    }
}

/// Formats the time of day, or returns `None` at midnight.
fn time_of_day(local: &ZonedDateTime) -> Option<String> {
    let format = match (local.hour(), local.minute(), local.second()) {
        (0, 0, 0) => return None,
        (_, _, 0) => "%H:%M",
        _ => "%H:%M:%S",
    };
    Some(local.strftime(format).to_string())
}

/// Formats an age, such as `45s` or `2h05m`. It is negative for a time in the future.
pub(super) fn format_age(milliseconds: i64) -> String {
    let sign = if milliseconds <= -SECOND { "-" } else { "" };
    let age = milliseconds.saturating_abs();
    match age {
        ..MINUTE => format!("{sign}{}s", age / SECOND),
        MINUTE..HOUR => format!("{sign}{}m{:02}s", age / MINUTE, age % MINUTE / SECOND),
        HOUR..DAY => format!("{sign}{}h{:02}m", age / HOUR, age % HOUR / MINUTE),
        _ => format!("{sign}{}d{:02}h", age / DAY, age % DAY / HOUR),
    }
}
