//! The error type. Invariant: its text contains no control characters.

use std::fmt;
use std::time::Duration;

/// A failed operation. The text names the store and the fix, and never contains a secret.
#[derive(Clone, Debug)]
pub struct Error {
    /// What the caller can do about it.
    pub kind: ErrorKind,
    /// How long the store has asked the client to wait, or zero.
    pub retry_after: Duration,
    /// Whether the store has an object but cannot read it, because it is archived or its disk has
    /// failed. A new object with the same contents may be readable.
    pub is_object_unreadable: bool,
    /// Whether the store cannot use a KMS key. Other objects may have another key.
    pub is_kms_failure: bool,
    /// Whether a download was denied despite valid credentials. Other objects may have another
    /// owner or policy.
    pub is_download_denied: bool,
    /// Whether the endpoint has never answered this process.
    pub(crate) is_first_contact: bool,
    text: String,
}

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The store exists, and the key does not.
    NotFound,
    /// The object is larger than the caller's limit.
    TooLarge,
    /// The network or the store failed, and a later attempt may succeed.
    Unavailable,
    /// The URL, bucket, credentials, permissions, quota or region must be fixed.
    Refused,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, text: impl AsRef<str>) -> Self {
        let text = text.as_ref().replace(char::is_control, "");
        Self {
            kind,
            retry_after: Duration::ZERO,
            is_object_unreadable: false,
            is_kms_failure: false,
            is_download_denied: false,
            is_first_contact: false,
            text,
        }
    }

    pub(crate) fn refused(text: impl AsRef<str>) -> Self {
        Self::new(ErrorKind::Refused, text)
    }

    pub(crate) fn too_large(bytes_max: u64) -> Self {
        let text = format!("the object is larger than {bytes_max} bytes");
        Self::new(ErrorKind::TooLarge, text)
    }

    /// Puts `context` in front of the text.
    pub(crate) fn with_context(self, context: &str) -> Self {
        let text = format!("{context}: {self}").replace(char::is_control, "");
        Self { text, ..self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

impl std::error::Error for Error {}
