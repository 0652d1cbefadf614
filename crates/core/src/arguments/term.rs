//! Field values in error messages. RabbitMQ's reply texts print them as Erlang terms.

use std::fmt;

use menzil_model::Value;
use menzil_model::table::NESTING_MAX;

/// Displays a value as RabbitMQ does with Erlang's `~tp` format, except that long lists stay on one
/// line and large floats have no exponent.
pub(crate) struct ErlangTerm<'a>(pub(crate) Value<'a>);

impl fmt::Display for ErlangTerm<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_erlang_term(f, self.0, 0)
    }
}

/// A value as error messages show it, truncated if it is long.
pub(crate) fn display_value(value: Value<'_>) -> String {
    let text = if let Value::LongString(bytes) | Value::Binary(bytes) = value {
        format!("\"{}\"", menzil_model::Escaped(bytes))
    } else if matches!(value, Value::Void) {
        "void".to_owned()
    } else {
        ErlangTerm(value).to_string()
    };
    match text.char_indices().nth(DISPLAY_CHARS_MAX) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text,
    }
}

const DISPLAY_CHARS_MAX: usize = 80;

fn write_erlang_term(f: &mut fmt::Formatter<'_>, value: Value<'_>, depth: usize) -> fmt::Result {
    match value {
        Value::Bool(flag) => write!(f, "{flag}"),
        // `Debug` prints `1.0` rather than `1`, as Erlang does.
        Value::F32(number) => write!(f, "{:?}", f64::from(number)),
        Value::F64(number) => write!(f, "{number:?}"),
        Value::Decimal(places, number) => write!(f, "{{{places},{number}}}"),
        Value::LongString(bytes) | Value::Binary(bytes) => write_erlang_binary(f, bytes),
        Value::Timestamp(seconds) => write!(f, "{seconds}"),
        Value::Void => f.write_str("undefined"),
        Value::Array(_) | Value::Table(_) if depth >= NESTING_MAX => f.write_str("[]"),
        Value::Array(items) => write_erlang_list(f, items, |f, item| {
            write!(f, "{{{},", item.type_name())?;
            write_erlang_term(f, item, depth + 1)?;
            f.write_str("}")
        }),
        Value::Table(fields) => write_erlang_list(f, fields, |f, (name, value)| {
            f.write_str("{")?;
            write_erlang_binary(f, name)?;
            write!(f, ",{},", value.type_name())?;
            write_erlang_term(f, value, depth + 1)?;
            f.write_str("}")
        }),
        Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_) => write!(f, "{}", value.as_integer().unwrap_or_default()),
    }
}

fn write_erlang_list<T>(
    f: &mut fmt::Formatter<'_>,
    items: impl Iterator<Item = T>,
    mut write: impl FnMut(&mut fmt::Formatter<'_>, T) -> fmt::Result,
) -> fmt::Result {
    f.write_str("[")?;
    for (position, item) in items.enumerate() {
        if position > 0 {
            f.write_str(",")?;
        }
        write(f, item)?;
    }
    f.write_str("]")
}

/// Writes a binary as a string if all of it is printable, and as byte values otherwise.
fn write_erlang_binary(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    if bytes.is_empty() {
        return f.write_str("<<>>");
    }
    match std::str::from_utf8(bytes) {
        Ok(text) if text.chars().all(is_printable) => {
            f.write_str("<<\"")?;
            for character in text.chars() {
                match character {
                    '"' | '\\' => write!(f, "\\{character}")?,
                    '\u{8}' => f.write_str("\\b")?,
                    '\t' => f.write_str("\\t")?,
                    '\n' => f.write_str("\\n")?,
                    '\u{b}' => f.write_str("\\v")?,
                    '\u{c}' => f.write_str("\\f")?,
                    '\r' => f.write_str("\\r")?,
                    '\u{1b}' => f.write_str("\\e")?,
                    _ => write!(f, "{character}")?,
                }
            }
            f.write_str(if text.is_ascii() { "\">>" } else { "\"/utf8>>" })
        }
        _ => {
            f.write_str("<<")?;
            for (position, byte) in bytes.iter().enumerate() {
                let comma = if position > 0 { "," } else { "" };
                write!(f, "{comma}{byte}")?;
            }
            f.write_str(">>")
        }
    }
}

/// Whether Erlang's shell treats the character as printable by default (Latin-1 only).
fn is_printable(character: char) -> bool {
    matches!(character, ' '..='~' | '\u{a0}'..='\u{ff}' | '\u{8}'..='\r' | '\u{1b}')
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::TableBuilder;

    #[test]
    fn values_print_as_erlang_prints_them() {
        let table = TableBuilder::new()
            .field("n", Value::I8(1))
            .field("s", Value::LongString(b"a\"b"))
            .build();
        for (value, text) in [
            (Value::LongString(b"q2"), "<<\"q2\">>"),
            (Value::LongString(b""), "<<>>"),
            (Value::LongString(b"\xff\0"), "<<255,0>>"),
            (Value::LongString("é".as_bytes()), "<<\"é\"/utf8>>"),
            (Value::LongString(b"a\n\t\x08\x1b"), "<<\"a\\n\\t\\b\\e\">>"),
            (Value::LongString("日".as_bytes()), "<<230,151,165>>"),
            (Value::LongString(b"\x7f"), "<<127>>"),
            (Value::I64(-5), "-5"),
            (Value::F64(1.0), "1.0"),
            (Value::Bool(false), "false"),
            (Value::Void, "undefined"),
            (Value::Decimal(2, 314), "{2,314}"),
            (
                Value::Table(table.fields()),
                "[{<<\"n\">>,byte,1},{<<\"s\">>,longstr,<<\"a\\\"b\">>}]",
            ),
        ] {
            assert_eq!(ErlangTerm(value).to_string(), text);
        }
    }
}
