//! A memory or disk alarm threshold, in bytes or as a fraction of total memory.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Size;

/// A size, such as `50000000`, `"50 MB"` or `"2 GiB"`, or a fraction of memory, such as `0.6`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub enum Watermark {
    /// A multiple of the memory available to the process.
    Relative(f64),
    /// A number of bytes.
    Absolute(u64),
}

impl Watermark {
    /// The threshold in bytes, given the total memory.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::cast_sign_loss,
        reason = "the fraction is not negative, and rounding is harmless"
    )]
    pub fn bytes(self, memory_bytes: u64) -> u64 {
        match self {
            Self::Relative(fraction) => (memory_bytes as f64 * fraction) as u64,
            Self::Absolute(bytes) => bytes,
        }
    }

    /// Checks that this value is valid as a memory watermark: a fraction must not exceed 1.
    pub fn check_of_memory(self) -> Result<(), String> {
        match self {
            Self::Relative(fraction) if fraction > 1.0 => Err(format!(
                "memory_high_watermark is {self}: a fraction must be from 0.0 to 1.0"
            )),
            Self::Relative(_) | Self::Absolute(_) => Ok(()),
        }
    }
}

impl FromStr for Watermark {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // `1` is the fraction 1.0, because a threshold of one byte would be useless.
        let parsed = if text.contains('.') || text == "1" {
            text.parse()
                .ok()
                .filter(|fraction| (0.0..=FRACTION_MAX).contains(fraction))
                .map(Self::Relative)
        } else {
            text.parse().ok().map(|Size(bytes)| Self::Absolute(bytes))
        };
        parsed.ok_or_else(|| format!("{text:?} is not {SYNTAX_HINT}"))
    }
}

impl TryFrom<Value> for Watermark {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        // RabbitMQ writes a relative disk limit as `{"mem_relative": 1.5}`. Fractions are formatted
        // with a decimal point, so that they are not parsed as sizes.
        if let Some(fraction) = value.get("mem_relative").and_then(Value::as_f64) {
            return format!("{fraction:.12}").parse();
        }
        if value.is_f64()
            && let Some(fraction) = value.as_f64()
        {
            return format!("{fraction:.12}").parse();
        }
        match value.as_str() {
            Some(text) => text.parse(),
            None => value.to_string().parse(),
        }
    }
}

impl fmt::Display for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Relative(fraction) if fraction.fract() == 0.0 => write!(f, "{fraction:.1}"),
            Self::Relative(fraction) => write!(f, "{fraction}"),
            Self::Absolute(bytes) => Size(*bytes).fmt(f),
        }
    }
}

impl From<Watermark> for String {
    fn from(watermark: Watermark) -> Self {
        watermark.to_string()
    }
}

pub(super) const SYNTAX_HINT: &str =
    "a size such as \"50 MB\" or \"2 GiB\", or a fraction of total memory such as 0.6";
/// The largest fraction. It exceeds 1, because a disk limit can be a multiple of the memory.
const FRACTION_MAX: f64 = 1000.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermarks_read_back_as_they_print() {
        for (text, bytes) in [
            ("0", 0),
            ("1", 1000),
            ("0.5", 500),
            ("2.0", 2000),
            ("50MB", 50_000_000),
            ("2 GiB", 2 << 30),
        ] {
            let parsed: Watermark = text.parse().unwrap();
            assert_eq!(parsed.bytes(1000), bytes, "{text}");
            assert_eq!(parsed.to_string().parse(), Ok(parsed));
        }
        for text in ["", "-0.1", "NaN", "1.5 GB", "3 miles", "99999999999 TiB"] {
            assert!(text.parse::<Watermark>().is_err(), "{text}");
        }
    }
}
