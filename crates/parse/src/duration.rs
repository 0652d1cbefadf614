//! Durations, such as `90s`, `1h 30m`, `1.5 days`, `01:30:00` and `PT10M`.
//!
//! The argument `x-max-age` is parsed in `menzil-core`, which must refuse what RabbitMQ refuses.

use std::time::Duration;

use jiff::Span;

const MINUTE_SECONDS: i64 = 60;
const HOUR_SECONDS: i64 = 60 * MINUTE_SECONDS;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

/// How to interpret a number without a unit, and units whose length varies.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether a number without a unit counts seconds. Otherwise it is refused.
    pub number_is_seconds: bool,
    /// The lengths of a month and a year.
    pub calendar: Calendar,
}

impl Options {
    /// The options of a flag that takes seconds.
    pub const SECONDS: Self = Self {
        number_is_seconds: true,
        ..Self::unit_required(Calendar::JULIAN)
    };

    /// Returns options that refuse a number without a unit.
    pub const fn unit_required(calendar: Calendar) -> Self {
        Self {
            number_is_seconds: false,
            calendar,
        }
    }
}

/// The lengths of a month and a year.
#[derive(Clone, Copy, Debug)]
pub struct Calendar {
    month_seconds: i64,
    year_seconds: i64,
}

impl Calendar {
    /// A month has 30.44 days, and a year 365.25.
    pub const JULIAN: Self = Self {
        month_seconds: 2_630_016,
        year_seconds: 31_557_600,
    };

    /// A year has 365.2425 days, and a month is a twelfth of it.
    pub const GREGORIAN: Self = Self {
        month_seconds: 2_629_746,
        year_seconds: 31_556_952,
    };

    /// A month has 30 days and a year 365, as in RabbitMQ.
    pub const WHOLE_DAYS: Self = Self {
        month_seconds: 30 * DAY_SECONDS,
        year_seconds: 365 * DAY_SECONDS,
    };

    /// Returns the length of a span without its sign. The limits of `Span` rule out an overflow.
    fn length_of(self, span: &Span) -> Duration {
        let seconds = i64::from(span.get_years()) * self.year_seconds
            + i64::from(span.get_months()) * self.month_seconds
            + i64::from(span.get_weeks()) * 7 * DAY_SECONDS
            + i64::from(span.get_days()) * DAY_SECONDS
            + i64::from(span.get_hours()) * HOUR_SECONDS
            + span.get_minutes() * MINUTE_SECONDS
            + span.get_seconds();
        Duration::from_secs(seconds.unsigned_abs())
            + Duration::from_millis(span.get_milliseconds().unsigned_abs())
            + Duration::from_micros(span.get_microseconds().unsigned_abs())
            + Duration::from_nanos(span.get_nanoseconds().unsigned_abs())
    }
}

/// Why a text is not a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurationError {
    /// The text is a number, and the options require a unit.
    MissingUnit,
    /// The duration is negative, or the number of seconds is too large.
    OutOfRange,
    /// The sum of the units exceeds 64 bits of seconds.
    TooLong,
    /// The text has none of the known forms.
    Malformed,
}

/// Parses a duration, which may be zero.
pub fn parse(text: &str, options: Options) -> Result<Duration, DurationError> {
    if let Ok(number) = text.parse::<f64>() {
        if !options.number_is_seconds {
            return Err(DurationError::MissingUnit);
        }
        return Duration::try_from_secs_f64(number).map_err(|_| DurationError::OutOfRange);
    }

    let text = spell_out_units(text);
    match text.parse::<Span>() {
        Ok(span) if span.is_negative() => Err(DurationError::OutOfRange),
        Ok(span) => Ok(options.calendar.length_of(&span)),
        // `humantime` is the fallback for what `jiff` refuses: units in any order, and fractions of
        // days and longer units. It always uses the Julian calendar.
        Err(_) => humantime::parse_duration(&text).map_err(|error| {
            // `humantime` also reports an overflow for a fraction with too many digits.
            let has_fraction = text.contains('.');
            if error == humantime::DurationError::NumberOverflow && !has_fraction {
                DurationError::TooLong
            } else {
                DurationError::Malformed
            }
        }),
    }
}

/// Replaces the one-letter units of RabbitMQ by words that `jiff` and `humantime` accept.
fn spell_out_units(text: &str) -> String {
    let is_iso_8601 = text.contains(['P', 'p']);
    if is_iso_8601 {
        return text.to_owned();
    }
    text.replace('D', "days")
        .replace('M', "months")
        .replace('Y', "years")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_has_its_value() {
        for (spellings, milliseconds) in [
            ("0|0s", 0),
            ("0.5|5e-1|500ms|500msec|500000us|0.5s|PT0.5S", 500),
            ("90|90s|+90s|90 seconds|1m30s|30s 1min", 90_000),
            ("90m|1.5h|1h 30m|1 hour, 30 minutes", 5_400_000),
            ("01:30:00|PT1H30M|pt90m", 5_400_000),
            ("36h|1.5d|P1DT12H", 129_600_000),
            ("7d|7D|1w|1 week|P1W", 604_800_000),
            ("1M|1mo|1month|P1M", 2_630_016_000),
            ("1y|1Y|1 year", 31_557_600_000),
        ] {
            let expected = Duration::from_millis(milliseconds);
            for text in spellings.split('|') {
                assert_eq!(parse(text, Options::SECONDS), Ok(expected), "{text}");
            }
        }
    }

    #[test]
    fn options_select_the_meaning() {
        let gregorian = Options::unit_required(Calendar::GREGORIAN);
        let rabbitmq = Options::unit_required(Calendar::WHOLE_DAYS);
        for (text, options, seconds) in [
            ("1mo", gregorian, 2_629_746),
            ("1y", gregorian, 12 * 2_629_746),
            ("P1Y1M", rabbitmq, 395 * 86_400),
            ("2m", rabbitmq, 120),
        ] {
            assert_eq!(
                parse(text, options),
                Ok(Duration::from_secs(seconds)),
                "{text}"
            );
        }
        assert_eq!(parse("15", gregorian), Err(DurationError::MissingUnit));
    }

    #[test]
    fn negative_and_malformed_durations_are_refused() {
        for text in ["-1", "-1h", "1h ago", "inf", "nan"] {
            assert_eq!(
                parse(text, Options::SECONDS),
                Err(DurationError::OutOfRange),
                "{text}"
            );
        }
        for text in ["", "h", "soon", "5MS", "1 mile"] {
            assert_eq!(
                parse(text, Options::SECONDS),
                Err(DurationError::Malformed),
                "{text}"
            );
        }
    }
}
