//! Inline commands: words on one line, with the quotes and escapes of `redis-cli`.

use crate::request::Argument;

/// `None` if a quote is not closed, or is not followed by a space.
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

/// Returns the text that follows the word.
fn read_word<'a>(mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let mut quote = None;
    loop {
        let byte;
        (byte, rest) = match (quote, rest) {
            (None, [] | [b' ' | b'\t' | b'\r' | b'\n', ..]) => return Some(rest),
            (None, [opening @ (b'"' | b'\''), tail @ ..]) => {
                quote = Some(*opening);
                rest = tail;
                continue;
            }
            (Some(_), []) => return None,
            (Some(b'"'), [b'\\', escaped, tail @ ..]) => unescape(*escaped, tail),
            (Some(b'\''), [b'\\', b'\'', tail @ ..]) => (b'\'', tail),
            (Some(opening), [closing, tail @ ..]) if opening == *closing => {
                let ends = tail.first().is_none_or(u8::is_ascii_whitespace);
                return ends.then_some(tail);
            }
            (_, [other, tail @ ..]) => (*other, tail),
        };
        word.push(byte);
    }
}

fn unescape(escaped: u8, rest: &[u8]) -> (u8, &[u8]) {
    let hexadecimal = || {
        let ([high, low], tail) = rest.split_first_chunk()?;
        let value = char::from(*high).to_digit(16)? * 16 + char::from(*low).to_digit(16)?;
        Some((u8::try_from(value).ok()?, tail))
    };
    match escaped {
        b'x' => hexadecimal().unwrap_or((escaped, rest)),
        b'n' => (b'\n', rest),
        b'r' => (b'\r', rest),
        b't' => (b'\t', rest),
        b'b' => (8, rest),
        b'a' => (7, rest),
        _ => (escaped, rest),
    }
}
