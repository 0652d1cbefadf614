//! Errors (AMQP 1.0 §2.8.14), each of which closes a link, a session or the connection.

use std::fmt;

use menzil_amqp1_codec::{Malformed, Value, code, write_list, write_map};

/// The error conditions of the standard that the broker uses.
#[expect(missing_docs, reason = "named as in the standard")]
pub mod condition {
    pub const INTERNAL_ERROR: &str = "amqp:internal-error";
    pub const NOT_FOUND: &str = "amqp:not-found";
    pub const UNAUTHORIZED_ACCESS: &str = "amqp:unauthorized-access";
    pub const DECODE_ERROR: &str = "amqp:decode-error";
    pub const RESOURCE_LIMIT_EXCEEDED: &str = "amqp:resource-limit-exceeded";
    pub const NOT_ALLOWED: &str = "amqp:not-allowed";
    pub const INVALID_FIELD: &str = "amqp:invalid-field";
    pub const NOT_IMPLEMENTED: &str = "amqp:not-implemented";
    pub const RESOURCE_LOCKED: &str = "amqp:resource-locked";
    pub const PRECONDITION_FAILED: &str = "amqp:precondition-failed";
    pub const RESOURCE_DELETED: &str = "amqp:resource-deleted";
    pub const ILLEGAL_STATE: &str = "amqp:illegal-state";
    pub const FRAME_SIZE_TOO_SMALL: &str = "amqp:frame-size-too-small";
    pub const CONNECTION_FORCED: &str = "amqp:connection:forced";
    pub const FRAMING_ERROR: &str = "amqp:connection:framing-error";
    pub const WINDOW_VIOLATION: &str = "amqp:session:window-violation";
    pub const HANDLE_IN_USE: &str = "amqp:session:handle-in-use";
    pub const UNATTACHED_HANDLE: &str = "amqp:session:unattached-handle";
    pub const TRANSFER_LIMIT_EXCEEDED: &str = "amqp:link:transfer-limit-exceeded";
    pub const MESSAGE_SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";
}

/// The reply codes of AMQP 0-9-1 by which [`crate::Terms::describe`] classifies refusals.
pub(crate) mod reply_code {
    pub(crate) const ACCESS_REFUSED: u16 = 403;
    pub(crate) const NOT_FOUND: u16 = 404;
    pub(crate) const RESOURCE_LOCKED: u16 = 405;
    pub(crate) const PRECONDITION_FAILED: u16 = 406;
    pub(crate) const NOT_IMPLEMENTED: u16 = 540;
}

/// The part of a connection that an error closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Link,
    Session,
    Connection,
}

/// An error for the client. It is boxed, so that the `Result` values that are returned for every
/// message stay small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault(Box<Details>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Details {
    scope: Scope,
    condition: &'static str,
    description: String,
    /// The encoded `info` map, which is empty if the error has none.
    info: Vec<u8>,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.0.condition, self.0.description)
    }
}

impl Fault {
    /// Creates an error that closes the connection. The first argument is a constant from the
    /// [`condition`] module.
    #[cold]
    pub fn new(condition: &'static str, description: impl Into<String>) -> Self {
        Self::with_scope(Scope::Connection, condition, description.into())
    }

    fn with_scope(scope: Scope, condition: &'static str, description: String) -> Self {
        Self(Box::new(Details {
            scope,
            condition,
            description,
            info: Vec::new(),
        }))
    }

    /// Whether a connection that is refused with this error may succeed later without a change.
    #[doc(hidden)]
    pub fn is_temporary(&self) -> bool {
        matches!(
            self.condition(),
            condition::CONNECTION_FORCED | condition::RESOURCE_LIMIT_EXCEEDED
        )
    }

    pub(crate) fn scope(&self) -> Scope {
        self.0.scope
    }

    pub(crate) fn condition(&self) -> &'static str {
        self.0.condition
    }

    #[cold]
    pub(crate) fn session(condition: &'static str, description: impl Into<String>) -> Self {
        Self::with_scope(Scope::Session, condition, description.into())
    }

    #[cold]
    pub(crate) fn link(condition: &'static str, description: impl Into<String>) -> Self {
        Self::with_scope(Scope::Link, condition, description.into())
    }

    pub(crate) fn with_info(mut self, entries: &[(&str, Value<'_>)]) -> Self {
        write_map(
            &mut self.0.info,
            entries
                .iter()
                .map(|(key, value)| (Value::symbol(key), *value)),
        );
        self
    }

    /// Encodes the error. Its description is shortened to fit into a frame of `frame_max` bytes.
    pub(crate) fn encode(&self, frame_max: u32) -> Vec<u8> {
        let Details {
            condition,
            description,
            info,
            ..
        } = &*self.0;
        let available_bytes = (frame_max as usize).saturating_sub(info.len() + FRAME_RESERVE_BYTES);
        let end = description.floor_char_boundary(available_bytes.min(DESCRIPTION_BYTES_MAX));
        let description = Value::string(description.get(..end).unwrap_or_default());
        let mut out = Vec::new();
        write_list(
            &mut out,
            code::ERROR,
            &[Value::symbol(condition), description, Value::encoded(info)],
        );
        out
    }
}

impl From<Malformed> for Fault {
    #[cold]
    fn from(_: Malformed) -> Self {
        Self::new(
            condition::DECODE_ERROR,
            "a frame is malformed, lacks a mandatory field, or nests values more than 32 deep",
        )
    }
}

const DESCRIPTION_BYTES_MAX: usize = 1024;

/// The space reserved for an error's condition and for the frame around it.
const FRAME_RESERVE_BYTES: usize = 128;
