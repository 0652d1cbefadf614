//! Units of size, as rabbitmqctl names them.

use menzil_parse::size::{self, Kilobyte, SizeError};

const UNIT_NAMES: [&str; 5] = ["bytes", "kb", "mb", "gb", "tb"];
const UNKNOWN_UNIT: &str = "the units are bytes, kb, mb, gb and tb";

/// A unit in which sizes are printed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unit {
    name: &'static str,
    bytes: u64,
}

impl Unit {
    /// Formats a size, such as `1.5 mb`, cut after four decimals.
    pub(super) fn format(self, bytes: u64) -> String {
        let decimals = format!("{:04}", bytes % self.bytes * 10_000 / self.bytes);
        let number = format!("{}.{}", bytes / self.bytes, decimals.trim_end_matches('0'));
        format!("{} {}", number.trim_end_matches('.'), self.name)
    }
}

/// Parses any spelling of one of the [`UNIT_NAMES`].
pub(super) fn parse_unit(word: &str) -> Result<Unit, &'static str> {
    let bytes = size::parse_unit(word, Kilobyte::Decimal).map_err(|_| UNKNOWN_UNIT)?;
    let name = UNIT_NAMES
        .into_iter()
        .find(|name| size::parse_unit(name, Kilobyte::Decimal) == Ok(bytes))
        .ok_or(UNKNOWN_UNIT)?;
    Ok(Unit { name, bytes })
}

/// Parses a number of bytes, such as `500`, `20gb` or `1GiB`.
pub(super) fn parse_size(word: &str) -> Result<u64, &'static str> {
    size::parse(word, Kilobyte::Decimal).map_err(|error| match error {
        SizeError::UnknownUnit => UNKNOWN_UNIT,
        SizeError::InvalidNumber | SizeError::TooLarge => "expected a size such as 20gb",
    })
}
