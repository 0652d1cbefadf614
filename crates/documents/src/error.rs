//! The crate's error type, whose variants differ in who must act.

use std::fmt;

/// Why an operation on a collection failed. Each text is for the user and names the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The request is wrong, or exceeds a limit.
    Invalid(String),
    /// The collection or index does not exist.
    NotFound(String),
    /// The user may not read a collection.
    Denied(String),
    /// The database failed or cannot be reached. The operation may work later.
    Unavailable(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Invalid(text)
        | Self::NotFound(text)
        | Self::Denied(text)
        | Self::Unavailable(text)) = self;
        f.write_str(text)
    }
}

impl std::error::Error for Error {}
