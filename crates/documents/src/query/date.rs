//! `$dateTrunc`. Dates are milliseconds since 1970 in UTC, and bins are counted from the year 2000.

use super::syntax::{self, needs};
use super::value::{Value, truncate};
use crate::Error;

const DAY: i64 = 86_400_000;
/// 1 January 2000, which was a Saturday.
const ORIGIN: i64 = 946_684_800_000;
/// The days of the week, from the weekday of `ORIGIN`.
const WEEKDAYS: [&str; 7] = [
    "saturday",
    "sunday",
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
];
/// With `DATE_MAX`, this keeps all arithmetic within 64 bits.
const BIN_SIZE_MAX: i64 = 100_000_000_000;
const DATE_MAX: i64 = 8_640_000_000_000_000;

#[derive(Clone, Copy)]
pub(super) enum Bins {
    Fixed { origin: i64, milliseconds: i64 },
    Months(i64),
}

impl Bins {
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        let keys = ["date", "unit", "binSize", "startOfWeek", "timezone"];
        syntax::options("$dateTrunc", options, &keys)?;
        check_time_zone(options.get("timezone"))?;
        let size = options.get("binSize").map_or(Some(1), Value::as_i64);
        let size = size
            .filter(|size| (1..=BIN_SIZE_MAX).contains(size))
            .ok_or_else(|| needs("$dateTrunc", "a binSize that is a positive whole number"))?;
        let fixed = |origin, unit: i64| Self::Fixed {
            origin,
            milliseconds: unit.saturating_mul(size),
        };
        let bins = match options.get("unit").and_then(Value::as_str) {
            Some("millisecond") => fixed(ORIGIN, 1),
            Some("second") => fixed(ORIGIN, 1000),
            Some("minute") => fixed(ORIGIN, 60_000),
            Some("hour") => fixed(ORIGIN, 3_600_000),
            Some("day") => fixed(ORIGIN, DAY),
            Some("week") => fixed(first_week(options.get("startOfWeek"))?, 7 * DAY),
            Some("month") => Self::Months(size),
            Some("quarter") => Self::Months(3 * size),
            Some("year") => Self::Months(12 * size),
            _ => {
                let form = "a unit: millisecond, second, minute, hour, day, week, month, quarter \
                            or year";
                return Err(needs("$dateTrunc", form));
            }
        };
        match bins {
            Self::Fixed { milliseconds, .. } if milliseconds <= DATE_MAX => Ok(bins),
            Self::Months(months) if months <= DATE_MAX / (31 * DAY) => Ok(bins),
            Self::Fixed { .. } | Self::Months(_) => Err(needs("$dateTrunc", "a smaller binSize")),
        }
    }

    /// The start of the bin that contains `date`.
    pub(super) fn start(self, date: i64) -> i64 {
        match self {
            Self::Fixed {
                origin,
                milliseconds,
            } => date - (date - origin).rem_euclid(milliseconds),
            Self::Months(months) => {
                // 400 years have 4,800 months and 146,097 days. The estimate is off by at most one.
                let estimate = ((date - ORIGIN).div_euclid(DAY) * 4800).div_euclid(146_097);
                let month = [estimate + 1, estimate]
                    .into_iter()
                    .find(|month| month_start(*month) <= date)
                    .unwrap_or(estimate - 1);
                month_start(month - month.rem_euclid(months))
            }
        }
    }
}

/// The date that a number stands for.
pub(super) fn of(value: &Value) -> Option<i64> {
    let date = i64::try_from(truncate(value.as_f64()?)).ok();
    date.filter(|date| (-DATE_MAX..=DATE_MAX).contains(date))
}

/// The start of a month, counted from January 2000.
fn month_start(month: i64) -> i64 {
    // In a year that starts in March, the leap day comes last and five months have 153 days.
    let (year, month) = ((month - 2).div_euclid(12), (month - 2).rem_euclid(12));
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    ORIGIN + (60 + 365 * year + leap_days + (153 * month + 2) / 5) * DAY
}

fn first_week(start: Option<&Value>) -> Result<i64, Error> {
    let name = start.map_or(Some("sunday"), Value::as_str).unwrap_or("");
    let name = name.to_ascii_lowercase();
    let named = |day: &str| day == name || name.len() == 3 && day.starts_with(&name);
    let found = (0..).zip(WEEKDAYS).find(|(_, day)| named(day));
    let (days, _) = found.ok_or_else(|| needs("$dateTrunc", "a startOfWeek such as \"monday\""))?;
    Ok(ORIGIN + days * DAY)
}

fn check_time_zone(zone: Option<&Value>) -> Result<(), Error> {
    match zone.map(|zone| zone.as_str().unwrap_or("")) {
        None | Some("UTC" | "Etc/UTC" | "GMT" | "Z" | "+00" | "+0000" | "+00:00") => Ok(()),
        Some(zone) => Err(syntax::invalid(format!(
            "$dateTrunc does not support the timezone {zone:?}; use \"UTC\" or omit it"
        ))),
    }
}
