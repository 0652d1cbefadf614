//! Decodes text files that users write, in the encodings that common editors and shells produce.
//!
//! UTF-8 and UTF-16 are accepted, with or without a byte order mark and with any line ending.
//!
//! Invariant: no other encoding is guessed. Undecodable bytes are tolerated only in comments.

use std::borrow::Cow;
use std::fmt;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The content of a file, with `\n` as its only line ending and without byte order marks.
pub struct Text<'a> {
    text: Cow<'a, str>,
    /// Whether U+FFFD stands for bytes that could not be decoded.
    is_lossy: bool,
}

/// A line that is neither UTF-8 nor UTF-16. It is displayed without its number.
#[derive(Debug, PartialEq, Eq)]
pub struct EncodingError {
    /// The line number, starting at 1.
    pub line: usize,
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the line is not valid UTF-8 text; save the whole file as UTF-8")
    }
}

impl<'a> Text<'a> {
    /// Detects the encoding and decodes `bytes`. Nothing is copied for UTF-8 with Unix line
    /// endings.
    pub fn decode(bytes: &'a [u8]) -> Self {
        // UTF-16 starts with a byte order mark, or with an ASCII character whose high byte is zero.
        let (text, is_lossy) = match bytes {
            [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => decode_utf_16(bytes, u16::from_le_bytes),
            [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => decode_utf_16(bytes, u16::from_be_bytes),
            _ => {
                let text = String::from_utf8_lossy(bytes);
                let is_lossy = matches!(text, Cow::Owned(_));
                (text, is_lossy)
            }
        };
        if !text.contains('\r') && !text.contains(BYTE_ORDER_MARK) {
            return Self { text, is_lossy };
        }

        // Files that were joined with `cat` have a byte order mark at the start of each part.
        let unix = text.replace("\r\n", "\n").replace('\r', "\n");
        let lines = unix.split_inclusive('\n');
        let text = lines.map(|line| line.trim_start_matches(BYTE_ORDER_MARK));
        Self {
            text: Cow::Owned(text.collect()),
            is_lossy,
        }
    }

    /// The text, with U+FFFD in place of what could not be decoded.
    pub fn as_str_lossy(&self) -> &str {
        &self.text
    }

    /// Returns the text, or an error if any of it could not be decoded. Use it for formats without
    /// comments.
    pub fn into_valid_text(self) -> Result<Cow<'a, str>, EncodingError> {
        if !self.is_intact(&self.text) {
            let before = self.text.lines().take_while(|line| self.is_intact(line));
            let line = before.count() + 1;
            return Err(EncodingError { line });
        }
        Ok(self.text)
    }

    /// Whether `part` of the text was decoded correctly. NUL results from mixed encodings, as when
    /// PowerShell's `>>` appends UTF-16 to a UTF-8 file.
    pub fn is_intact(&self, part: &str) -> bool {
        let has_replacement = self.is_lossy && part.contains(char::REPLACEMENT_CHARACTER);
        !has_replacement && !part.contains('\0')
    }

    /// The trimmed lines that are neither empty nor `#` comments, each with its number.
    ///
    /// An undecodable line is an error. So is a comment that contains NUL, because that indicates
    /// mixed encodings, which could hide an entry.
    pub fn content_lines(&self) -> impl Iterator<Item = Result<(usize, &str), EncodingError>> {
        (1..)
            .zip(self.text.lines().map(str::trim_ascii))
            .filter(|(_, text)| {
                let is_plain_comment = text.starts_with('#') && !text.contains('\0');
                !text.is_empty() && !is_plain_comment
            })
            .map(|(line, text)| {
                if self.is_intact(text) {
                    Ok((line, text))
                } else {
                    Err(EncodingError { line })
                }
            })
    }
}

/// Decodes UTF-16. Returns the text, and whether any bytes could not be decoded.
fn decode_utf_16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> (Cow<'static, str>, bool) {
    let (pairs, rest) = bytes.as_chunks();
    let mut units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    if !rest.is_empty() {
        // A leftover byte becomes an unpaired surrogate, which cannot be decoded.
        units.push(0xd800);
    }
    let mut text = String::from_utf16_lossy(&units);
    let mut is_lossy = String::from_utf16(&units).is_err();
    if ends_in_utf_8(bytes) {
        text.push(char::REPLACEMENT_CHARACTER);
        is_lossy = true;
    }
    (Cow::Owned(text), is_lossy)
}

/// Whether a line of ASCII follows the UTF-16, as after `echo LINE >> FILE` in a Unix shell.
fn ends_in_utf_8(bytes: &[u8]) -> bool {
    matches!(bytes, [.., 1..=0x7f, b'\n'])
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "# Küche\nuser åda\n\ntopic a/#\n";

    fn encode_utf_16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    fn entries(bytes: &[u8]) -> Result<Vec<(usize, String)>, EncodingError> {
        let text = Text::decode(bytes);
        let owned = |(line, entry): (usize, &str)| (line, entry.to_owned());
        text.content_lines().map(|entry| entry.map(owned)).collect()
    }

    #[test]
    fn encodings_and_line_endings_give_the_same_text() {
        for ending in ["\n", "\r\n", "\r"] {
            for mark in ["", "\u{feff}"] {
                let text = format!("{mark}{}", CLEAN.replace('\n', ending));
                let little = encode_utf_16(&text, u16::to_le_bytes);
                for bytes in [
                    little,
                    encode_utf_16(&text, u16::to_be_bytes),
                    text.into_bytes(),
                ] {
                    assert_eq!(Text::decode(&bytes).into_valid_text().unwrap(), CLEAN);
                }
            }
        }
    }

    #[test]
    fn latin_1_is_tolerated_only_in_comments() {
        let expected = vec![(2, "user ada".to_owned())];
        assert_eq!(entries(b"# K\xfcche\n user ada \n"), Ok(expected));
        assert_eq!(
            entries(b"#\n\nuser \xe5da\n"),
            Err(EncodingError { line: 3 })
        );
        assert_eq!(
            Text::decode(b"\n# \xfc").into_valid_text(),
            Err(EncodingError { line: 2 })
        );
    }

    #[test]
    fn mixed_encodings_are_refused() {
        let wide = encode_utf_16("user bob\r\n", u16::to_le_bytes);
        let appended = [b"user ada\n", &wide[..]].concat();
        assert_eq!(entries(&appended), Err(EncodingError { line: 2 }));
        for narrow in ["user ada\n", "user adam\n"] {
            let appended = [&wide[..], narrow.as_bytes()].concat();
            assert_eq!(entries(&appended), Err(EncodingError { line: 2 }));
        }
    }
}
