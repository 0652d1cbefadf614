//! Inline commands: words on one line, with the quotes and escapes of `redis-cli`.

use crate::request::Argument;

const BELL: u8 = 0x07;
const BACKSPACE: u8 = 0x08;

/// Splits a line into words. Returns `None` if a quote is not closed, or if the closing quote is
/// not followed by a space.
pub(crate) fn split(line: &[u8]) -> Option<Vec<Argument<'static>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let mut word = Vec::new();
        rest = read_word(rest, &mut word)?.trim_ascii_start();
        words.push(word.into());
    }
    Some(words)
}

/// Appends the first word to `word`, and returns the text that follows it.
fn read_word<'a>(mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        match rest {
            [] | [b' ' | b'\t' | b'\r' | b'\n', ..] => return Some(rest),
            [quote @ (b'"' | b'\''), tail @ ..] => return read_quoted(tail, *quote, word),
            [byte, tail @ ..] => {
                word.push(*byte);
                rest = tail;
            }
        }
    }
}

/// Appends the text up to the closing `quote` to `word`, and returns the text that follows it.
fn read_quoted<'a>(mut rest: &'a [u8], quote: u8, word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (byte, tail) = match rest {
            [] => return None,
            [b'\\', escaped, tail @ ..] if quote == b'"' => unescape(*escaped, tail),
            [b'\\', b'\'', tail @ ..] => (b'\'', tail),
            [byte, tail @ ..] if *byte == quote => {
                let ends_word = tail.first().is_none_or(u8::is_ascii_whitespace);
                return ends_word.then_some(tail);
            }
            [byte, tail @ ..] => (*byte, tail),
        };
        word.push(byte);
        rest = tail;
    }
}

/// Decodes the escape sequence after a backslash. Returns its byte and the remaining text.
fn unescape(escaped: u8, rest: &[u8]) -> (u8, &[u8]) {
    match escaped {
        b'x' => read_hex_byte(rest).unwrap_or((escaped, rest)),
        b'n' => (b'\n', rest),
        b'r' => (b'\r', rest),
        b't' => (b'\t', rest),
        b'b' => (BACKSPACE, rest),
        b'a' => (BELL, rest),
        _ => (escaped, rest),
    }
}

/// Decodes two hexadecimal digits. Returns their byte and the remaining text.
fn read_hex_byte(text: &[u8]) -> Option<(u8, &[u8])> {
    let ([high, low], tail) = text.split_first_chunk()?;
    let value = char::from(*high).to_digit(16)? * 16 + char::from(*low).to_digit(16)?;
    Some((u8::try_from(value).ok()?, tail))
}
