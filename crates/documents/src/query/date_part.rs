//! The operators that return one part of a date, such as `$hour`.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

type ReadPart = fn(DateTime) -> i16;

const PARTS: [(&str, ReadPart); 13] = [
    ("$year", DateTime::year),
    ("$month", |time| time.month().into()),
    ("$dayOfMonth", |time| time.day().into()),
    ("$hour", |time| time.hour().into()),
    ("$minute", |time| time.minute().into()),
    ("$second", |time| time.second().into()),
    ("$millisecond", DateTime::millisecond),
    ("$dayOfYear", DateTime::day_of_year),
    ("$dayOfWeek", |time| {
        time.weekday().to_sunday_one_offset().into()
    }),
    // Week 1 begins on the first Sunday of the year.
    ("$week", |time| {
        (time.day_of_year() + 6 - i16::from(time.weekday().to_sunday_zero_offset())) / 7
    }),
    ("$isoDayOfWeek", |time| {
        time.weekday().to_monday_one_offset().into()
    }),
    ("$isoWeek", |time| time.iso_week_date().week().into()),
    ("$isoWeekYear", |time| time.iso_week_date().year()),
];

pub(super) struct DatePart {
    pub(super) operator: &'static str,
    pub(super) zone: TimeZone,
    read: ReadPart,
}

impl DatePart {
    /// The operator of this name, in UTC.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        let (operator, read) = PARTS.into_iter().find(|(operator, _)| *operator == name)?;
        Some(Self {
            operator,
            zone: TimeZone::UTC,
            read,
        })
    }

    pub(super) fn names() -> String {
        PARTS.map(|(name, _)| name).join(", ")
    }

    /// Returns `None` if the year is outside -9999 to 9999.
    pub(super) fn of(&self, date: i64) -> Option<i16> {
        let time = Timestamp::from_millisecond(date).ok()?;
        Some((self.read)(self.zone.to_datetime(time)))
    }
}
