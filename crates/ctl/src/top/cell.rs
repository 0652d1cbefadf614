//! Formats values for the terminal. The text contains no control or text direction characters.

use serde_json::Value;
use unicode_width::UnicodeWidthStr as _;

use crate::output::{escape_for_terminal, value_text};

const MISSING: &str = "-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// An object's name, which is empty for the default exchange.
    Name,
    Text,
    Count,
    Rate,
    /// A rate with its sign.
    SignedRate,
    /// Bytes per second.
    ByteRate,
    /// An age, which the API gives in seconds.
    Age,
}

impl Format {
    pub(super) fn is_number(self) -> bool {
        !matches!(self, Self::Name | Self::Text)
    }

    /// Formats a value. A missing value is shown as a dash.
    pub(super) fn format_value(self, value: &Value) -> String {
        match (self, value.as_f64()) {
            (Self::Name, _) if value == "" => "(AMQP default)".to_owned(),
            (Self::Name | Self::Text, _) if !value.is_null() => {
                escape_for_terminal(&value_text(value))
            }
            (Self::Count, Some(number)) => format_count(number),
            (Self::Rate, Some(number)) => format_rate(number),
            (Self::SignedRate, Some(number)) if number > 0.0 => format!("+{}", format_rate(number)),
            (Self::SignedRate, Some(number)) if number < 0.0 => {
                format!("-{}", format_rate(-number))
            }
            (Self::SignedRate, Some(_)) => format_rate(0.0),
            (Self::ByteRate, Some(number)) => format_byte_rate(number),
            (Self::Age, Some(seconds)) => format_age(seconds),
            _ => MISSING.to_owned(),
        }
    }
}

/// The number of terminal cells that the text takes.
pub(crate) fn display_width(text: &str) -> usize {
    text.width()
}

/// Cuts the text to a width of `cells` terminal cells, and ends it with an ellipsis if it was cut.
pub(crate) fn truncate_to_width(text: &str, cells: usize) -> String {
    if display_width(text) <= cells {
        return text.to_owned();
    }
    let mut used = 0;
    let fits = |character: &char| {
        used += display_width(character.encode_utf8(&mut [0; 4]));
        used < cells
    };
    text.chars().take_while(fits).chain(['…']).collect()
}

/// A whole number with thousands separators.
fn format_count(number: f64) -> String {
    let mut digits = format!("{:.0}", number.max(0.0));
    for index in (1..=digits.len().saturating_sub(3)).rev().step_by(3) {
        digits.insert(index, ',');
    }
    digits
}

fn format_rate(number: f64) -> String {
    match number {
        ..0.05 => "0".to_owned(),
        ..100.0 => format!("{number:.1}"),
        ..999_999.5 => format_count(number),
        _ => format!("{:.2}M", number / 1e6),
    }
}

/// Formats an age in the largest unit that gives a number of at least 2, or else in seconds.
fn format_age(seconds: f64) -> String {
    let (unit_seconds, unit) = match seconds {
        ..120.0 => (1.0, "s"),
        ..7200.0 => (60.0, "m"),
        ..172_800.0 => (3600.0, "h"),
        _ => (86_400.0, "d"),
    };
    format!("{:.0}{unit}", (seconds / unit_seconds).floor())
}

fn format_byte_rate(number: f64) -> String {
    format!("{}/s", format_bytes(number))
}

/// A number of bytes, such as `1.5 MiB`.
pub(crate) fn format_bytes(number: f64) -> String {
    let mut scaled = number;
    let mut unit = "B";
    for larger in ["KiB", "MiB", "GiB"] {
        // Change the unit at 1000 instead of 1024, to keep the number short.
        if scaled >= 1000.0 {
            scaled /= 1024.0;
            unit = larger;
        }
    }
    let precision = match unit {
        "B" => 0,
        _ => 1,
    };
    format!("{scaled:.precision$} {unit}")
}
