//! Client errors that close the connection.

use std::fmt;

use crate::codec::{ReasonCode, Violation};

/// An error that closes the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The reason code.
    pub reason: ReasonCode,
    /// A readable description, with the violated clause.
    pub text: String,
    /// Whether the error is sent in DISCONNECT or CONNACK before the socket closes.
    pub is_told: bool,
}

impl Fault {
    /// Creates an error that is reported to the client.
    pub(super) fn new(reason: ReasonCode, text: &str) -> Self {
        Self {
            reason,
            text: text.to_owned(),
            is_told: true,
        }
    }

    /// Creates a Protocol Error (§4.13).
    pub(super) fn protocol(text: &str) -> Self {
        Self::new(ReasonCode::ProtocolError, text)
    }
}

impl From<Violation> for Fault {
    fn from(violation: Violation) -> Self {
        Self {
            reason: violation.reason(),
            text: violation.to_string(),
            is_told: violation.wants_answer(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "0x{:02X} {}", self.reason.number(), self.text)
    }
}
