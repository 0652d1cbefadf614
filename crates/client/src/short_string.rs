//! AMQP's short string.

use std::fmt;

use bytes::Bytes;

use crate::Error;

/// A name, routing key or text property: any bytes, usually UTF-8. Clones share the bytes.
///
/// A value of more than 255 bytes is refused when it is sent.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShortString(Bytes);

impl ShortString {
    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The text, if it is UTF-8.
    pub fn as_str(&self) -> Option<&str> {
        std::str::from_utf8(&self.0).ok()
    }

    /// Returns the bytes, or an error if there are more than 255. `what` names the value in the
    /// error.
    #[inline]
    pub(crate) fn validated_bytes(&self, what: &str) -> Result<&[u8], Error> {
        match self.0.len() {
            0..=255 => Ok(&self.0),
            length => Err(Error::invalid(format!(
                "{what} has {length} bytes; the limit is 255"
            ))),
        }
    }
}

impl From<&str> for ShortString {
    fn from(text: &str) -> Self {
        text.as_bytes().into()
    }
}

impl From<&String> for ShortString {
    fn from(text: &String) -> Self {
        text.as_bytes().into()
    }
}

impl From<&[u8]> for ShortString {
    fn from(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }
}

impl From<String> for ShortString {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl From<Bytes> for ShortString {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl PartialEq<&str> for ShortString {
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl fmt::Display for ShortString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(&self.0).fmt(f)
    }
}

impl fmt::Debug for ShortString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(&self.0))
    }
}
