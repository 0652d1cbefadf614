//! Units of size, as rabbitmqctl names them.

/// A unit and its number of bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unit(&'static str, u64);

impl Unit {
    /// Such as `1.5 mb`, cut after four decimals.
    pub(super) fn format(self, bytes: u64) -> String {
        let Self(name, size) = self;
        let decimals = format!("{:04}", bytes % size * 10_000 / size);
        let number = format!("{}.{}", bytes / size, decimals.trim_end_matches('0'));
        format!("{} {name}", number.trim_end_matches('.'))
    }
}

pub(super) fn parse_unit(word: &str) -> Result<Unit, &'static str> {
    Ok(match word.to_lowercase().as_str() {
        "" | "bytes" => Unit("bytes", 1),
        "kb" | "kilobytes" => Unit("kb", 1000),
        "mb" | "megabytes" => Unit("mb", 1_000_000),
        "gb" | "gigabytes" => Unit("gb", 1_000_000_000),
        "tb" | "terabytes" => Unit("tb", 1_000_000_000_000),
        _ => return Err("the units are bytes, kb, mb, gb and tb"),
    })
}

/// Parses a number of bytes, such as `500` or `20gb`.
pub(super) fn parse_size(word: &str) -> Result<u64, &'static str> {
    let unit = word.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let number = word
        .strip_suffix(unit)
        .and_then(|digits| digits.parse().ok());
    let Unit(_, size) = parse_unit(unit.trim())?;
    number
        .and_then(|number| size.checked_mul(number))
        .ok_or("expected a size such as 20gb")
}
