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
            (Self::Count, Some(number)) => grouped(number),
            (Self::Rate, Some(number)) => rate(number),
            (Self::SignedRate, Some(number)) if number > 0.0 => format!("+{}", rate(number)),
            (Self::SignedRate, Some(number)) if number < 0.0 => format!("-{}", rate(-number)),
            (Self::SignedRate, Some(_)) => rate(0.0),
            (Self::ByteRate, Some(number)) => bytes(number),
            (Self::Age, Some(seconds)) => age(seconds),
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
fn grouped(number: f64) -> String {
    let mut digits = format!("{:.0}", number.max(0.0));
    for at in (1..=digits.len().saturating_sub(3)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

fn rate(number: f64) -> String {
    match number {
        ..0.05 => "0".to_owned(),
        ..100.0 => format!("{number:.1}"),
        ..999_999.5 => grouped(number),
        _ => format!("{:.2}M", number / 1e6),
    }
}

fn age(seconds: f64) -> String {
    let (length, unit) = match seconds {
        ..120.0 => (1.0, "s"),
        ..7200.0 => (60.0, "m"),
        ..172_800.0 => (3600.0, "h"),
        _ => (86_400.0, "d"),
    };
    format!("{:.0}{unit}", (seconds / length).floor())
}

fn bytes(number: f64) -> String {
    format!("{}/s", format_bytes(number))
}

/// A number of bytes, such as `1.5 MiB`.
pub(crate) fn format_bytes(number: f64) -> String {
    let mut scaled = number;
    let mut unit = "B";
    for larger in ["KiB", "MiB", "GiB"] {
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
