//! Channel and connection errors: the reply code, the reply text and the failing method (AMQP 0-9-1
//! §1.5.2.10, §1.4.2.10).

use menzil_model::wire::Writer;

use crate::frame::{METHOD, write_frame};
use crate::method::MethodId;
use crate::methods::{ChannelClose, ConnectionClose};

/// The reply codes that the broker uses. Codes 312 and 403 to 406 are channel errors; all others
/// are connection errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// A mandatory message reached no queue.
    NoRoute,
    /// An operator or a shutdown closed the connection.
    ConnectionForced,
    /// Access is denied by permissions, a reserved name or an exclusive consumer.
    AccessRefused,
    /// No such queue or exchange.
    NotFound,
    /// The queue is exclusive to another connection.
    ResourceLocked,
    /// A condition of the request does not hold.
    PreconditionFailed,
    /// A frame is malformed.
    FrameError,
    /// A frame has invalid field values.
    SyntaxError,
    /// The method is not valid in this context.
    CommandInvalid,
    /// A method on a channel in the wrong state.
    ChannelError,
    /// A frame out of order.
    UnexpectedFrame,
    /// A resource limit of the broker was exceeded.
    ResourceError,
    /// The configuration or a negotiated limit forbids the request.
    NotAllowed,
    /// The broker does not implement the feature.
    NotImplemented,
    /// The broker failed for an internal reason.
    InternalError,
}

impl Code {
    /// The number on the wire.
    pub fn number(self) -> u16 {
        match self {
            Self::NoRoute => 312,
            Self::ConnectionForced => 320,
            Self::AccessRefused => 403,
            Self::NotFound => 404,
            Self::ResourceLocked => 405,
            Self::PreconditionFailed => 406,
            Self::FrameError => 501,
            Self::SyntaxError => 502,
            Self::CommandInvalid => 503,
            Self::ChannelError => 504,
            Self::UnexpectedFrame => 505,
            Self::ResourceError => 506,
            Self::NotAllowed => 530,
            Self::NotImplemented => 540,
            Self::InternalError => 541,
        }
    }

    /// Returns the name that starts the reply text, such as `NOT_FOUND`.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoRoute => "NO_ROUTE",
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::SyntaxError => "SYNTAX_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::ResourceError => "RESOURCE_ERROR",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }

    /// Whether the error closes the connection instead of only the channel.
    pub fn is_hard(self) -> bool {
        match self {
            Self::NoRoute
            | Self::AccessRefused
            | Self::NotFound
            | Self::ResourceLocked
            | Self::PreconditionFailed => false,
            Self::ConnectionForced
            | Self::FrameError
            | Self::SyntaxError
            | Self::CommandInvalid
            | Self::ChannelError
            | Self::UnexpectedFrame
            | Self::ResourceError
            | Self::NotAllowed
            | Self::NotImplemented
            | Self::InternalError => true,
        }
    }
}

/// An error that closes a channel or a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Reply code.
    pub code: Code,
    /// Reply text without the code's name.
    pub detail: Vec<u8>,
    /// The method that failed.
    pub method: MethodId,
}

impl Violation {
    /// Creates a violation that is not attributed to a method.
    pub fn new(code: Code, detail: impl Into<Vec<u8>>) -> Self {
        Self {
            code,
            detail: detail.into(),
            method: MethodId::NONE,
        }
    }

    /// Sets the method that caused the violation.
    #[must_use]
    pub fn by(mut self, method: MethodId) -> Self {
        self.method = method;
        self
    }

    /// Returns the reply text, `NAME - detail`, truncated to fit in a short string.
    pub fn text(&self) -> Vec<u8> {
        // Released versions of `menzil-client` and `menzil migrate` depend on this format.
        let mut text = self.code.name().as_bytes().to_vec();
        if !self.detail.is_empty() {
            text.extend_from_slice(b" - ");
            text.extend_from_slice(&self.detail);
        }
        truncate_text(text)
    }

    /// Appends `channel.close`.
    pub fn write_channel_close(&self, channel: u16, out: &mut Vec<u8>) {
        let close = ChannelClose {
            reply_code: self.code.number(),
            reply_text: &self.text(),
            class_id: self.method.class,
            method_id: self.method.method,
        };
        write_frame(out, METHOD, channel, |out| close.write(out));
    }

    /// Appends `connection.close`.
    pub fn write_connection_close(&self, out: &mut Vec<u8>) {
        let close = ConnectionClose {
            reply_code: self.code.number(),
            reply_text: &self.text(),
            class_id: self.method.class,
            method_id: self.method.method,
        };
        write_frame(out, METHOD, 0, |out| close.write(out));
    }
}

/// Truncates a text to 255 bytes at a character boundary, ending it with `...`.
fn truncate_text(mut text: Vec<u8>) -> Vec<u8> {
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let mut end = TEXT_BYTES_MAX - ELLIPSIS.len();
    // Step back over UTF-8 continuation bytes, which have the form 10xxxxxx.
    while end > 0 && text.get(end).is_some_and(|byte| byte & 0xC0 == 0x80) {
        end -= 1;
    }
    text.truncate(end);
    text.put(ELLIPSIS);
    text
}

const TEXT_BYTES_MAX: usize = 255;
const ELLIPSIS: &[u8] = b"...";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let violation = Violation::new(Code::NotFound, "a".to_owned() + &"ü".repeat(200));
        let text = violation.text();
        assert_eq!(text.len(), 254);
        let text = String::from_utf8(text).unwrap();
        assert!(text.starts_with("NOT_FOUND - aü") && text.ends_with("ü..."));
    }

    #[test]
    fn short_text_is_not_truncated() {
        let violation = Violation::new(Code::NotFound, "no queue 'q' in vhost '/'");
        assert_eq!(violation.text(), b"NOT_FOUND - no queue 'q' in vhost '/'");
        let bare = Violation::new(Code::InternalError, "");
        assert_eq!(bare.text(), b"INTERNAL_ERROR");
    }
}
