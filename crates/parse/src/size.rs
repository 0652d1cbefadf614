//! Sizes, such as `1_000`, `64k`, `20gb` and `1 MiB`.

/// The meaning of `kB`, `MB`, `GB` and `TB`. Units such as `M` and `MiB` are always binary.
#[derive(Clone, Copy, Debug)]
pub enum Kilobyte {
    /// A kilobyte has 1,000 bytes.
    Decimal,
    /// A kilobyte has 1,024 bytes.
    Binary,
}

/// Why a text is not a size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeError {
    /// The text does not begin with a whole number of at most 64 bits.
    InvalidNumber,
    /// The letters after the number are not a unit.
    UnknownUnit,
    /// The number of bytes does not fit in 64 bits.
    TooLarge,
}

/// Parses a whole number with an optional unit, and returns the number of bytes.
pub fn parse(text: &str, kilobyte: Kilobyte) -> Result<u64, SizeError> {
    let unit_start = text.find(char::is_alphabetic).unwrap_or(text.len());
    let (number, unit) = text.split_at(unit_start);
    let unit_bytes = parse_unit(unit.trim(), kilobyte)?;
    let digits = number.trim().replace('_', "");
    let count: u64 = digits.parse().map_err(|_| SizeError::InvalidNumber)?;
    count.checked_mul(unit_bytes).ok_or(SizeError::TooLarge)
}

/// Returns the number of bytes in a unit, whose name may be in any case.
pub fn parse_unit(unit: &str, kilobyte: Kilobyte) -> Result<u64, SizeError> {
    let kilo: u64 = match kilobyte {
        Kilobyte::Decimal => 1000,
        Kilobyte::Binary => 1024,
    };
    match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "bytes" => Ok(1),
        "kb" | "kilobytes" => Ok(kilo),
        "mb" | "megabytes" => Ok(kilo.pow(2)),
        "gb" | "gigabytes" => Ok(kilo.pow(3)),
        "tb" | "terabytes" => Ok(kilo.pow(4)),
        "k" | "ki" | "kib" => Ok(1 << 10),
        "m" | "mi" | "mib" => Ok(1 << 20),
        "g" | "gi" | "gib" => Ok(1 << 30),
        "t" | "ti" | "tib" => Ok(1 << 40),
        _ => Err(SizeError::UnknownUnit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_has_its_value() {
        for (spellings, bytes) in [
            ("17|+17|17 B|17bytes| 17 ", 17),
            ("2_000|2kb|2 kB |2 Kilobytes", 2000),
            ("1MB|1megabytes", 1_000_000),
            ("20gb|20 gigabytes", 20_000_000_000),
            ("1TB|1terabytes", 1_000_000_000_000),
            ("2k|2K|2Ki|2 KiB", 2 << 10),
            ("1m|1M|1Mi|1MiB|1_024k", 1 << 20),
            ("1G|1gi|1GiB", 1 << 30),
            ("1t|1Ti|1 tib", 1 << 40),
        ] {
            for text in spellings.split('|') {
                assert_eq!(parse(text, Kilobyte::Decimal), Ok(bytes), "{text}");
            }
        }
        assert_eq!(parse("1MB", Kilobyte::Binary), Ok(1 << 20));
    }

    #[test]
    fn an_error_names_the_wrong_part() {
        for (text, error) in [
            ("", SizeError::InvalidNumber),
            ("-1", SizeError::InvalidNumber),
            ("1.5 MiB", SizeError::InvalidNumber),
            ("1 mile", SizeError::UnknownUnit),
            ("99999999999 GiB", SizeError::TooLarge),
        ] {
            assert_eq!(parse(text, Kilobyte::Decimal), Err(error), "{text}");
        }
    }
}
