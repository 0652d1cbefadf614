//! Errors that a client gets as ERROR frames.

use std::borrow::Cow;
use std::fmt;

use menzil_model::{Escaped, text_of};

use crate::frame::{put_content_length, put_header};

/// The content of an ERROR frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    message: Cow<'static, str>,
    detail: String,
    /// The name and value of an additional header, either `receipt-id` or `subscription`.
    pub(crate) header: Option<(&'static str, Box<[u8]>)>,
    pub(crate) is_fatal: bool,
    is_limit_exceeded: bool,
}

impl Fault {
    /// An error that closes the connection. `message` is its header, and `detail` its body.
    pub fn fatal(message: impl Into<Cow<'static, str>>, detail: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            detail: detail.into(),
            header: None,
            is_fatal: true,
            is_limit_exceeded: false,
        }
    }

    /// A fatal error for input that is valid, but exceeds a limit of the broker.
    pub(crate) fn limit_exceeded(message: &'static str, detail: String) -> Self {
        Self {
            is_limit_exceeded: true,
            ..Self::fatal(message, detail)
        }
    }

    /// Whether a limit of the broker has caused the error.
    pub fn is_limit_exceeded(&self) -> bool {
        self.is_limit_exceeded
    }

    /// An error after which the connection stays open, as it does in RabbitMQ.
    pub(crate) fn non_fatal(message: &'static str, detail: impl Into<String>) -> Self {
        Self {
            is_fatal: false,
            ..Self::fatal(message, detail)
        }
    }

    /// An error for a header whose value is not what `expected` describes.
    #[cold]
    pub(crate) fn invalid_header(name: &str, expected: &str) -> Self {
        Self::non_fatal("Invalid header", format!("'{name}' must be {expected}.\n"))
    }

    /// An error for a message that was not stored. `note` is appended to the reason.
    #[cold]
    pub(crate) fn message_refused(note: &str) -> Self {
        let detail = format!("A queue has reached its length limit, or the disk is full.{note}\n");
        Self::non_fatal("Message refused", detail)
    }

    /// Adds the `receipt-id` header, if the frame that failed asked for a receipt.
    pub(crate) fn with_receipt(self, receipt: Option<&[u8]>) -> Self {
        Self {
            header: receipt.map(|id| ("receipt-id", id.into())),
            ..self
        }
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"ERROR\n");
        put_header(out, b"message", self.message.as_bytes());
        out.extend_from_slice(b"content-type:text/plain\nversion:1.0,1.1,1.2\n");
        if let Some((name, value)) = &self.header {
            put_header(out, name.as_bytes(), value);
        }
        put_content_length(out, self.detail.len() as u64);
        out.extend_from_slice(self.detail.as_bytes());
    }
}

/// Formats the error for the log.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detail = Escaped(self.detail.trim_end().as_bytes());
        write!(f, "{}: {detail}", self.message)
    }
}

/// Returns the start of a client's text, to be quoted in an error.
pub(crate) fn excerpt(text: &[u8]) -> String {
    text_of(text.get(..EXCERPT_BYTES_MAX).unwrap_or(text))
}

const EXCERPT_BYTES_MAX: usize = 512;
