//! Dates, which are milliseconds since 1970 in UTC, and `$dateTrunc`.
//!
//! `$dateTrunc` divides time into intervals, called bins, which are counted from the start of the
//! year 2000 in their time zone. As in MongoDB, bins of days and larger units follow the local
//! calendar, and smaller ones have a fixed length.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::path::Path;
use super::syntax::{self, operand_error};
use super::value::{Value, truncate};
use crate::{Error, time};

const DAY_MS: i64 = 86_400_000;
/// 1 January 2000, which was a Saturday.
const YEAR_2000_MS: i64 = 946_684_800_000;
/// The days of the week, from the weekday of `YEAR_2000_MS`.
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
/// The latest supported date, which is 100 million days after 1970.
const DATE_MAX: i64 = 8_640_000_000_000_000;

/// The intervals to whose start `$dateTrunc` truncates a date.
pub(super) struct Bins {
    length: BinLength,
    /// The zone whose calendar `length` applies to. It is `None` for UTC and for units below a day.
    calendar: Option<TimeZone>,
}

#[derive(Clone, Copy)]
enum BinLength {
    Fixed { origin: i64, milliseconds: i64 },
    Months(i64),
}

impl Bins {
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        let keys = ["date", "unit", "binSize", "startOfWeek", "timezone"];
        syntax::check_options("$dateTrunc", options, &keys)?;
        let zone = parse_timezone("$dateTrunc", options)?;
        let unit = options.get("unit").and_then(Value::as_str);
        let is_calendar_unit = !matches!(unit, Some("millisecond" | "second" | "minute" | "hour"));
        let needs_calendar = is_calendar_unit && zone != TimeZone::UTC;
        Ok(Self {
            length: BinLength::parse(options, from_local(&zone, YEAR_2000_MS))?,
            calendar: needs_calendar.then_some(zone),
        })
    }

    /// The start of the bin that contains `date`.
    pub(super) fn bin_start(&self, date: i64) -> i64 {
        match &self.calendar {
            Some(zone) => from_local(
                zone,
                self.length.bin_start(date + utc_offset_ms(zone, date)),
            ),
            None => self.length.bin_start(date),
        }
    }
}

impl BinLength {
    /// Parses the unit and size of the bins. `local_origin` is the date at which the year 2000
    /// began in the time zone.
    fn parse(options: &Value, local_origin: i64) -> Result<Self, Error> {
        let size = options
            .get("binSize")
            .map_or(Some(1), Value::as_i64)
            .filter(|size| (1..=BIN_SIZE_MAX).contains(size))
            .ok_or_else(|| {
                operand_error("$dateTrunc", "a binSize that is a positive whole number")
            })?;
        let fixed_length = |origin, unit: i64| Self::Fixed {
            origin,
            milliseconds: unit.saturating_mul(size),
        };
        let length = match options.get("unit").and_then(Value::as_str) {
            Some("millisecond") => fixed_length(local_origin, 1),
            Some("second") => fixed_length(local_origin, 1000),
            Some("minute") => fixed_length(local_origin, 60_000),
            Some("hour") => fixed_length(local_origin, 3_600_000),
            // Days and weeks apply to dates that are already shifted to local time.
            Some("day") => fixed_length(YEAR_2000_MS, DAY_MS),
            Some("week") => fixed_length(first_week_start(options.get("startOfWeek"))?, 7 * DAY_MS),
            Some("month") => Self::Months(size),
            Some("quarter") => Self::Months(3 * size),
            Some("year") => Self::Months(12 * size),
            _ => {
                let form = "a unit: millisecond, second, minute, hour, day, week, month, quarter \
                            or year";
                return Err(operand_error("$dateTrunc", form));
            }
        };
        match length {
            Self::Fixed { milliseconds, .. } if milliseconds <= DATE_MAX => Ok(length),
            Self::Months(months) if months <= DATE_MAX / (31 * DAY_MS) => Ok(length),
            Self::Fixed { .. } | Self::Months(_) => {
                Err(operand_error("$dateTrunc", "a smaller binSize"))
            }
        }
    }

    fn bin_start(self, date: i64) -> i64 {
        match self {
            Self::Fixed {
                origin,
                milliseconds,
            } => date - (date - origin).rem_euclid(milliseconds),
            Self::Months(months) => {
                let month = month_containing(date);
                month_start(month - month.rem_euclid(months))
            }
        }
    }
}

/// Returns the month of a date, counted from January 2000.
fn month_containing(date: i64) -> i64 {
    // 400 years have 4,800 months and 146,097 days. The estimate is off by at most one.
    let days = (date - YEAR_2000_MS).div_euclid(DAY_MS);
    let estimate = (days * 4800).div_euclid(146_097);
    [estimate + 1, estimate]
        .into_iter()
        .find(|month| month_start(*month) <= date)
        .unwrap_or(estimate - 1)
}

/// Whether the field holds a date. An ISO string that is compared with it is read as a date too.
pub(super) fn is_time_field(path: &Path) -> bool {
    path.is_field("_received_at") || path.is_field("_time")
}

/// The number that an ISO string stands for.
pub(super) fn parse_iso_to_number(value: &Value) -> Option<Value> {
    let date = time::parse_iso(value.as_str()?, &TimeZone::UTC)?;
    Some(Value::Number(date.into()))
}

/// Parses the operand of `$date`, as MongoDB's Extended JSON writes it.
pub(super) fn parse_literal(operand: &Value) -> Result<Value, Error> {
    let date = match operand.get("$numberLong").and_then(Value::as_str) {
        Some(digits) => digits.parse().ok(),
        None => from_value(operand),
    };
    let form = "an ISO 8601 string such as \"2026-12-27T06:00:00Z\", or milliseconds since 1970";
    let date = date.ok_or_else(|| operand_error("$date", form))?;
    Ok(Value::Number(date.into()))
}

/// The date that a number or an ISO string stands for. A string without an offset is in UTC.
pub(super) fn from_value(value: &Value) -> Option<i64> {
    if let Value::Text(text) = value {
        return time::parse_iso(text, &TimeZone::UTC);
    }
    let date = i64::try_from(truncate(value.as_f64()?)).ok()?;
    (-DATE_MAX..=DATE_MAX).contains(&date).then_some(date)
}

/// The start of a month, counted from January 2000.
fn month_start(month: i64) -> i64 {
    // In a year that starts in March, the leap day comes last and five months have 153 days.
    let year = (month - 2).div_euclid(12);
    let month = (month - 2).rem_euclid(12);
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    let days_before_march_2000 = 31 + 29;
    let days_since_march = (153 * month + 2) / 5;
    YEAR_2000_MS + (days_before_march_2000 + 365 * year + leap_days + days_since_march) * DAY_MS
}

/// Returns the start of the first full week of 2000, for the option `startOfWeek`.
fn first_week_start(start: Option<&Value>) -> Result<i64, Error> {
    let name = start
        .map_or(Some("sunday"), Value::as_str)
        .unwrap_or("")
        .to_ascii_lowercase();
    for (days, weekday) in (0..).zip(WEEKDAYS) {
        let is_abbreviation = name.len() == 3 && weekday.starts_with(&name);
        if weekday == name || is_abbreviation {
            return Ok(YEAR_2000_MS + days * DAY_MS);
        }
    }
    Err(operand_error(
        "$dateTrunc",
        "a startOfWeek such as \"monday\"",
    ))
}

/// The `timezone` among the options of an operator.
pub(super) fn parse_timezone(operator: &str, options: &Value) -> Result<TimeZone, Error> {
    let name = options.get("timezone").map_or(Some("UTC"), Value::as_str);
    time::parse_zone(name.ok_or_else(|| operand_error(operator, "a string as the timezone"))?)
}

/// How many milliseconds a zone is ahead of UTC.
fn utc_offset_ms(zone: &TimeZone, date: i64) -> i64 {
    // A date outside the library's range uses the offset at the nearest end of that range.
    let nearest = if date < 0 {
        Timestamp::MIN
    } else {
        Timestamp::MAX
    };
    let time = Timestamp::from_millisecond(date).unwrap_or(nearest);
    i64::from(zone.to_offset(time).seconds()) * 1000
}

/// Converts a local time, in milliseconds since 1970 on the zone's clocks, to a date. A repeated
/// local time gives its first occurrence, and a skipped one gives a date after the gap.
fn from_local(zone: &TimeZone, local: i64) -> i64 {
    let time = Timestamp::from_millisecond(local)
        .and_then(|time| zone.to_timestamp(TimeZone::UTC.to_datetime(time)));
    time.map_or_else(
        |_| local - utc_offset_ms(zone, local),
        Timestamp::as_millisecond,
    )
}
