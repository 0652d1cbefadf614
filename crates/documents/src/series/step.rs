//! Divides time into the buckets of a query.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

use crate::Error;

const DAY: i64 = 86_400_000;

/// From the longest. A month is given its average length.
const UNITS: [(&str, i64); 8] = [
    ("y", 12 * MONTH),
    ("mo", MONTH),
    ("w", 7 * DAY),
    ("d", DAY),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];
const MONTH: i64 = 2_629_746_000;

/// The steps that are chosen or suggested.
const USUAL: &str = "1s 5s 10s 30s 1m 2m 5m 15m 30m 1h 3h 6h 12h 1d 1w 1mo 1y 10y";

/// The length of a bucket on the local clock. Buckets are counted from 1970, and weeks begin on
/// Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    count: i64,
    unit: (&'static str, i64),
}

/// Parses a length such as `90s` or `2d` into milliseconds. `name` is for the error.
pub fn parse_duration(name: &str, text: &str) -> Result<i64, Error> {
    Step::parse(name, text).map(Step::milliseconds)
}

impl Step {
    /// Parses a length such as `15m`. `name` is for the error.
    pub fn parse(name: &str, text: &str) -> Result<Self, Error> {
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let step = text.split_at_checked(digits).and_then(|(count, unit)| {
            let unit = UNITS.into_iter().find(|(known, _)| *known == unit)?;
            let count = count.parse().ok()?;
            (1..=1200 * MONTH / unit.1)
                .contains(&count)
                .then_some(Self { count, unit })
        });
        step.ok_or_else(|| {
            Error::Invalid(format!(
                "{name}: {text:?} is not a length of time up to 100 years; write a whole number \
                 and one of ms, s, m, h, d, w, mo and y, such as 15m"
            ))
        })
    }

    pub(super) fn usual() -> impl Iterator<Item = Self> {
        USUAL
            .split(' ')
            .filter_map(|text| Self::parse("", text).ok())
    }

    /// Its usual length.
    pub(super) fn milliseconds(self) -> i64 {
        self.count * self.unit.1
    }

    /// The start of each bucket that overlaps `from..to`, and the end of the last.
    pub(super) fn bounds(self, zone: &TimeZone, (from, to): (i64, i64)) -> Option<Vec<i64>> {
        // A bucket is longer than its step if the clock is set back during it.
        let earlier = (1..32).map(|power| self.next(zone, from - (self.milliseconds() << power)));
        let mut bounds = vec![
            earlier
                .map_while(|start| start)
                .find(|start| *start <= from)?,
        ];
        while let Some(&last) = bounds.last().filter(|last| **last < to) {
            let next = self.next(zone, last).filter(|next| *next > last)?;
            if next <= from {
                bounds.clear();
            }
            bounds.push(next);
        }
        Some(bounds)
    }

    /// The first start of a bucket after a time.
    fn next(self, zone: &TimeZone, time: i64) -> Option<i64> {
        let instant = |time| Timestamp::from_millisecond(time).ok();
        let length = self.milliseconds();
        if self.unit.1 >= MONTH {
            let local = zone.to_datetime(instant(time)?);
            let months = length / MONTH;
            let month = i64::from(local.year() - 1970) * 12 + i64::from(local.month() - 1);
            let next = (month.div_euclid(months) + 1) * months;
            let year = next.div_euclid(12) + 1970;
            let month = next.rem_euclid(12) + 1;
            let date = Date::new(year.try_into().ok()?, month.try_into().ok()?, 1).ok()?;
            return Some(zone.to_timestamp(date.into()).ok()?.as_millisecond());
        }
        // 1 January 1970 was a Thursday.
        let origin = if self.unit.0 == "w" { 4 * DAY } else { 0 };
        let offset = |time| Some(i64::from(zone.to_offset(instant(time)?).seconds()) * 1000);
        let past = |time: i64, offset: i64| (time + offset - origin).rem_euclid(length);
        let before = offset(time)?;
        let end = time - past(time, before) + length;
        let after = offset(end)?;
        let moved = end + before - after;
        let is_moved = past(end, after) != 0 && moved > time && offset(moved)? == after;
        Some(if is_moved { moved } else { end })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.count, self.unit.0)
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
            let zone = time::zone(zone).unwrap();
            let range = [from, to].map(|text| time::parse(text, &zone).unwrap());
            let bounds = Step::parse("", step).unwrap().bounds(&zone, range.into());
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
