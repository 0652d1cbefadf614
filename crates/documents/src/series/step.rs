//! Divides time into buckets, the consecutive periods for which a series query returns results.
//! Times are in milliseconds since 1970.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use menzil_parse::duration::{self, Calendar};

use crate::Error;

const DAY_MS: i64 = 86_400_000;

/// The units with their lengths in milliseconds, from the longest. A month has its average length.
const UNITS: [(&str, i64); 8] = [
    ("y", 12 * MONTH_MS),
    ("mo", MONTH_MS),
    ("w", 7 * DAY_MS),
    ("d", DAY_MS),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];
const MONTH_MS: i64 = 2_629_746_000;

/// The longest step, which is 100 years.
const LENGTH_MS_MAX: i64 = 1200 * MONTH_MS;

/// The steps from which a query's default, or the suggestion in an error, is chosen.
const STANDARD_STEPS: &str = "1s 5s 10s 30s 1m 2m 5m 15m 30m 1h 3h 6h 12h 1d 1w 1mo 1y 10y";

/// The length of a bucket on the local clock. Buckets are counted from 1970, and weeks begin on
/// Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    count: i64,
    unit: &'static str,
    unit_ms: i64,
}

/// Parses a length such as `90s` or `2d` into milliseconds. `parameter_name` appears in the error
/// message.
pub fn parse_duration(parameter_name: &str, text: &str) -> Result<i64, Error> {
    let options = duration::Options::unit_required(Calendar::GREGORIAN);
    let length =
        duration::parse(text, options).map_err(|_| invalid_length(parameter_name, text))?;
    match i64::try_from(length.as_millis()) {
        Ok(milliseconds @ 1..=LENGTH_MS_MAX) => Ok(milliseconds),
        _ => Err(invalid_length(parameter_name, text)),
    }
}

fn invalid_length(parameter_name: &str, text: &str) -> Error {
    Error::Invalid(format!(
        "{parameter_name}: {text:?} is not a length of time up to 100 years; write a whole number and one \
         of ms, s, m, h, d, w, mo and y, such as 15m"
    ))
}

impl Step {
    /// Parses a length such as `15m`. `parameter_name` appears in the error message.
    pub fn parse(parameter_name: &str, text: &str) -> Result<Self, Error> {
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let step = text.split_at_checked(digits).and_then(|(count, unit)| {
            let (unit, unit_ms) = UNITS.into_iter().find(|(known, _)| *known == unit)?;
            let count = count.parse().ok()?;
            (1..=LENGTH_MS_MAX / unit_ms)
                .contains(&count)
                .then_some(Self {
                    count,
                    unit,
                    unit_ms,
                })
        });
        step.ok_or_else(|| invalid_length(parameter_name, text))
    }

    pub(super) fn standard_steps() -> impl Iterator<Item = Self> {
        STANDARD_STEPS
            .split(' ')
            .filter_map(|text| Self::parse("", text).ok())
    }

    /// The nominal length of a bucket. Months and changes of the clock make some buckets differ.
    pub(super) fn milliseconds(self) -> i64 {
        self.count * self.unit_ms
    }

    /// Returns the start of each bucket that overlaps `from..to`, and the end of the last. Returns
    /// `None` if a time is outside the calendar's range.
    pub(super) fn bucket_bounds(self, zone: &TimeZone, from: i64, to: i64) -> Option<Vec<i64>> {
        let mut bounds = vec![self.earlier_start(zone, from)?];
        while let Some(&last) = bounds.last().filter(|last| **last < to) {
            let next = self.next_start(zone, last).filter(|next| *next > last)?;
            // The search can begin several buckets early. Discard those that end by `from`.
            if next <= from {
                bounds.clear();
            }
            bounds.push(next);
        }
        Some(bounds)
    }

    /// Returns the start of some bucket that is not later than `time`.
    fn earlier_start(self, zone: &TimeZone, time: i64) -> Option<i64> {
        // A bucket is longer than its step if the clock is set back during it, so search twice as
        // far back on each attempt.
        for power in 1..32 {
            let start = self.next_start(zone, time - (self.milliseconds() << power))?;
            if start <= time {
                return Some(start);
            }
        }
        None
    }

    /// The first start of a bucket after a time.
    fn next_start(self, zone: &TimeZone, time: i64) -> Option<i64> {
        if self.unit_ms >= MONTH_MS {
            self.next_by_months(zone, time)
        } else {
            self.next_by_length(zone, time)
        }
    }

    fn next_by_months(self, zone: &TimeZone, time: i64) -> Option<i64> {
        let local = zone.to_datetime(Timestamp::from_millisecond(time).ok()?);
        let months = self.milliseconds() / MONTH_MS;
        let current = i64::from(local.year() - 1970) * 12 + i64::from(local.month() - 1);
        let next = (current.div_euclid(months) + 1) * months;
        let year = next.div_euclid(12) + 1970;
        let month = next.rem_euclid(12) + 1;
        let date = Date::new(year.try_into().ok()?, month.try_into().ok()?, 1).ok()?;
        Some(zone.to_timestamp(date.into()).ok()?.as_millisecond())
    }

    fn next_by_length(self, zone: &TimeZone, time: i64) -> Option<i64> {
        let length = self.milliseconds();
        // 1 January 1970 was a Thursday, so the first Monday was four days later.
        let origin = if self.unit == "w" { 4 * DAY_MS } else { 0 };
        let time_in_bucket = |time: i64, offset: i64| (time + offset - origin).rem_euclid(length);
        let offset_before = offset_ms(zone, time)?;
        let end = time - time_in_bucket(time, offset_before) + length;

        // If the zone's offset changes during the bucket, its end moves with the local clock.
        let offset_after = offset_ms(zone, end)?;
        let moved_end = end + offset_before - offset_after;
        // Keep the end if it is still a boundary on the new clock, or if the moved end would fall
        // before `time` or before the change of offset.
        let is_moved = time_in_bucket(end, offset_after) != 0
            && moved_end > time
            && offset_ms(zone, moved_end)? == offset_after;
        Some(if is_moved { moved_end } else { end })
    }
}

/// Returns how far a zone is ahead of UTC at a time.
fn offset_ms(zone: &TimeZone, time: i64) -> Option<i64> {
    let timestamp = Timestamp::from_millisecond(time).ok()?;
    Some(i64::from(zone.to_offset(timestamp).seconds()) * 1000)
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.count, self.unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time;

    #[test]
    fn buckets_follow_the_local_clock() {
        for (zone, step, from, to, expected) in [
            (
                "UTC",
                "1h",
                "2026-12-27T06:10",
                "2026-12-27T08:00",
                "12-27T06:00 12-27T07:00 12-27T08:00",
            ),
            (
                "UTC",
                "1w",
                "2026-12-27",
                "2026-12-28",
                "12-21T00:00 12-28T00:00",
            ),
            (
                "Europe/Istanbul",
                "1d",
                "2026-12-27",
                "2026-12-28",
                "12-26T21:00 12-27T21:00",
            ),
            (
                "Asia/Kathmandu",
                "1h",
                "2026-12-27",
                "2026-12-27T00:01",
                "12-26T18:15 12-26T19:15",
            ),
            (
                "Europe/Berlin",
                "1d",
                "2026-03-29T12:00",
                "2026-03-30T01:00",
                "03-28T23:00 03-29T22:00 03-30T22:00",
            ),
            (
                "Europe/Berlin",
                "1d",
                "2026-10-25T23:30",
                "2026-10-26",
                "10-24T22:00 10-25T23:00",
            ),
            (
                "Europe/Berlin",
                "1h",
                "2026-10-25T01:30",
                "2026-10-25T03:00",
                "10-24T23:00 10-25T00:00 10-25T01:00 10-25T02:00",
            ),
            (
                "Europe/Berlin",
                "3mo",
                "2026-02-11",
                "2026-04-02",
                "12-31T23:00 03-31T22:00 06-30T22:00",
            ),
        ] {
            let zone = time::parse_zone(zone).unwrap();
            let start = time::parse(from, &zone).unwrap();
            let end = time::parse(to, &zone).unwrap();
            let bounds = Step::parse("", step)
                .unwrap()
                .bucket_bounds(&zone, start, end);
            let text = |time| {
                Timestamp::from_millisecond(time)
                    .unwrap()
                    .strftime("%m-%dT%H:%M")
                    .to_string()
            };
            let bounds: Vec<_> = bounds.unwrap().into_iter().map(text).collect();
            assert_eq!(bounds.join(" "), expected, "{step} from {from}");
        }
        for text in ["", "15", "0m", "1.5h", "-1h", "101y", "1H"] {
            assert!(Step::parse("step", text).is_err(), "{text}");
        }
    }
}
