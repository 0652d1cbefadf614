//! Short strings: names of exchanges and queues, routing and binding keys, consumer tags.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

/// A short string of AMQP 0-9-1 (§4.2.5.3), which has at most 255 bytes and need not be UTF-8. It
/// is cheap to clone.
///
/// Names come from clients, so `Display` escapes control characters and invalid UTF-8. Use
/// [`Name::as_bytes`] for the unchanged bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<[u8]>);

impl Name {
    /// Maximum length of a short string.
    pub const BYTES_MAX: usize = 255;

    /// Creates a name. Returns `None` if `bytes` is longer than 255.
    pub fn new(bytes: &[u8]) -> Option<Self> {
        (bytes.len() <= Self::BYTES_MAX).then(|| Self(Arc::from(bytes)))
    }

    /// Creates a name from the first 255 bytes. Intended for text that is known to fit.
    pub fn truncated_from(bytes: &[u8]) -> Self {
        Self(Arc::from(bytes.get(..Self::BYTES_MAX).unwrap_or(bytes)))
    }

    /// The empty name.
    pub fn empty() -> Self {
        Self(Arc::default())
    }

    /// The bytes as on the wire.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether both names share one allocation. This implies equality and is cheaper to test.
    pub fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// True for the empty name.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<&'static str> for Name {
    /// For string literals. Longer ones are truncated to 255 bytes.
    fn from(text: &'static str) -> Self {
        Self::truncated_from(text.as_bytes())
    }
}

impl Borrow<[u8]> for Name {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Name {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Escaped(&self.0).fmt(f)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", Escaped(&self.0))
    }
}

/// Displays client-supplied bytes safely in a log line. Control characters, line breaks and
/// backslashes are escaped, and invalid UTF-8 is shown as `\xNN`.
pub struct Escaped<'a>(pub &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for character in chunk.valid().chars() {
                // U+2028 and U+2029 are Unicode's line and paragraph separators.
                if character.is_control() || matches!(character, '\\' | '\u{2028}' | '\u{2029}') {
                    write!(f, "{}", character.escape_default())?;
                } else {
                    write!(f, "{character}")?;
                }
            }
            for byte in chunk.invalid() {
                write!(f, "\\x{byte:02x}")?;
            }
        }
        Ok(())
    }
}

/// Converts client-supplied bytes to a string for formats that do their own escaping, such as JSON.
/// Input that is not valid UTF-8 is escaped as by [`Escaped`].
pub fn text_of(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| Escaped(bytes).to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_keeps_valid_utf8_and_escapes_invalid_input() {
        assert_eq!(text_of(b"a\\d\tb"), "a\\d\tb");
        assert_eq!(text_of(b"a\\\xff"), "a\\\\\\xff");
    }

    #[test]
    fn no_line_break_is_shown() {
        assert_eq!(
            Escaped("ş\n\u{2028}".as_bytes()).to_string(),
            r"ş\n\u{2028}"
        );
    }

    #[test]
    fn a_name_has_at_most_255_bytes() {
        assert!(Name::new(&[b'a'; 255]).is_some());
        assert!(Name::new(&[b'a'; 256]).is_none());
    }

    #[test]
    fn client_bytes_cannot_forge_a_log_line() {
        let name = Name::new(b"q\r\n\xffINFO \x1b[2J").unwrap();
        assert_eq!(name.to_string(), "q\\r\\n\\xffINFO \\u{1b}[2J");
    }
}
