//! Formats dates for `$dateToString`.

use std::fmt::Write as _;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::date;
use super::syntax::{self, operand_error};
use super::value::Value;
use crate::Error;

const FORMAT_BYTES_MAX: usize = 1024;

pub(super) struct DateFormat {
    format: String,
    zone: TimeZone,
}

impl DateFormat {
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        let name = "$dateToString";
        syntax::check_options(name, options, &["date", "format", "timezone", "onNull"])?;
        let zone = date::parse_timezone(name, options)?;
        let is_utc = zone
            .to_fixed_offset()
            .is_ok_and(|offset| offset.seconds() == 0);
        let default = if is_utc {
            "%Y-%m-%dT%H:%M:%S.%LZ"
        } else {
            "%Y-%m-%dT%H:%M:%S.%L"
        };
        let format = options.get("format").map_or(Some(default), Value::as_str);
        if let Some(format) = format
            && format.len() <= FORMAT_BYTES_MAX
        {
            let parsed = Self {
                format: format.to_owned(),
                zone,
            };
            // Formatting any date shows whether all specifiers are known.
            if parsed.format(0).is_some() {
                return Ok(parsed);
            }
        }
        Err(operand_error(
            name,
            "a format of at most 1024 bytes, with the specifiers %Y %m %d %H %M %S %L \
             %b %B %j %u %w %U %V %G %z %Z and %%",
        ))
    }

    /// Formats a date. Returns `None` if the year is outside 0 to 9999, or a specifier is unknown.
    pub(super) fn format(&self, date: i64) -> Option<String> {
        let time = Timestamp::from_millisecond(date).ok()?;
        let offset = self.zone.to_offset(time);
        let local = offset.to_datetime(time);
        if local.year() < 0 {
            return None;
        }
        let mut text = String::new();
        let mut format = self.format.chars();
        while let Some(character) = format.next() {
            if character == '%' {
                push_specifier(&mut text, format.next()?, local, offset.seconds())?;
            } else {
                text.push(character);
            }
        }
        Some(text)
    }
}

/// Appends the value of one of MongoDB's format specifiers. Returns `None` if it is unknown.
fn push_specifier(
    text: &mut String,
    specifier: char,
    local: DateTime,
    offset_seconds: i32,
) -> Option<()> {
    let minutes = offset_seconds / 60;
    let written = match specifier {
        'Y' => write!(text, "{:04}", local.year()),
        'G' => write!(text, "{:04}", local.iso_week_date().year()),
        'L' => write!(text, "{:03}", local.millisecond()),
        'w' => write!(text, "{}", local.weekday().to_sunday_one_offset()),
        'z' => {
            let sign = if offset_seconds < 0 { '-' } else { '+' };
            let minutes = minutes.abs();
            write!(text, "{sign}{:02}{:02}", minutes / 60, minutes % 60)
        }
        'Z' => write!(text, "{minutes}"),
        'm' | 'd' | 'H' | 'M' | 'S' | 'b' | 'B' | 'j' | 'u' | 'U' | 'V' | '%' => {
            write!(text, "{}", local.strftime(&format!("%{specifier}")))
        }
        _ => return None,
    };
    written.ok()
}
