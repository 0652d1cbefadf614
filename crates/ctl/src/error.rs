//! The errors of commands. The exit codes are those of rabbitmqctl, which follows `sysexits.h`.

use std::{fmt, io};

use rustix::io::Errno;

/// The exit code of a failed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Wrong arguments.
    Usage = 64,
    /// A named object does not exist, or a file cannot be read.
    Data = 65,
    /// There is no such user.
    NoUser = 67,
    /// The server is unreachable or refused the request, or a health check failed.
    Unavailable = 69,
    /// The user already exists, or the command cannot be carried out.
    Exists = 70,
    /// The command timed out.
    Timeout = 75,
    /// The login failed, or the user lacks a permission.
    Denied = 77,
}

/// A failure, with its message and exit code.
#[derive(Debug)]
pub struct Error {
    /// The exit code.
    pub exit: Exit,
    /// Whether the request failed without a response from the server.
    pub is_unanswered: bool,
    /// The HTTP status, if this is the server's refusal.
    pub status: Option<u16>,
    pub(crate) cause: Cause,
    text: String,
}

/// The cause of a failure, for cases that the exit code and the HTTP status do not distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    NoQuorum,
    NoManagementTag,
    /// A 404 that does not say what is missing.
    UnexplainedNotFound,
    /// The operating system denied access to a socket or file that leads to the server.
    PermissionDenied,
    /// No Menzil server listens on the socket or port.
    NoServer,
    Other,
}

impl Cause {
    pub(crate) fn from_io_error(error: &io::Error) -> Self {
        if Errno::from_io_error(error) == Some(Errno::ACCESS) {
            Self::PermissionDenied
        } else if matches!(
            error.kind(),
            io::ErrorKind::ConnectionRefused
                | io::ErrorKind::NotFound
                | io::ErrorKind::NotADirectory
        ) {
            Self::NoServer
        } else {
            Self::Other
        }
    }

    /// Classifies a response by its status and its fields `error` and `reason`. RabbitMQ and
    /// existing releases of Menzil distinguish these cases only by the reason.
    pub(crate) fn from_response(status: u16, error: Option<&str>, reason: &str) -> Self {
        // A reason that names the missing object has several words.
        let is_sentence = reason.contains(' ');
        match status {
            503 if reason.starts_with("no quorum") => Self::NoQuorum,
            401 if reason == "Not management user" => Self::NoManagementTag,
            404 if error != Some("not_found") || !is_sentence => Self::UnexplainedNotFound,
            _ => Self::Other,
        }
    }
}

impl Error {
    /// Whether the error shows that no server is running. After any other failure, such as a denied
    /// access or a failed TLS handshake, a server may be running that this command cannot reach.
    pub(crate) fn is_server_not_running(&self) -> bool {
        self.cause == Cause::NoServer
    }

    /// Whether the same request may succeed later. The server may have executed the failed request,
    /// so the caller must decide whether it is safe to repeat.
    pub(crate) fn is_temporary(&self) -> bool {
        self.is_unanswered
            || self.exit == Exit::Timeout
            || matches!(self.status, Some(408 | 502..=504))
    }

    pub(crate) fn with_cause(mut self, cause: Cause) -> Self {
        self.cause = cause;
        self
    }

    pub(crate) fn unanswered(text: String) -> Self {
        Self {
            exit: Exit::Unavailable,
            is_unanswered: true,
            status: None,
            cause: Cause::Other,
            text,
        }
    }
}

impl Exit {
    /// The general failure code `EX_SOFTWARE` (70). It is an alias, because rabbitmqctl uses the
    /// same code for a user that already exists.
    pub const SOFTWARE: Self = Self::Exists;

    /// Creates an error with this exit code and the message `text`.
    pub(crate) fn with_message(self, text: impl fmt::Display) -> Error {
        Error {
            exit: self,
            is_unanswered: false,
            status: None,
            cause: Cause::Other,
            text: text.to_string(),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

/// Handles a request's failure to find an object.
pub trait NotFoundExt<T>: Sized {
    /// Turns the error for a missing object into `None`.
    fn optional(self) -> Result<Option<T>, Error>;

    /// Replaces the error for a missing object with one that names the object.
    fn or_not_found(self, exit: Exit, object: &str) -> Result<T, Error> {
        self.optional()?
            .ok_or_else(|| exit.with_message(format!("there is no {object}")))
    }
}

impl<T> NotFoundExt<T> for Result<T, Error> {
    fn optional(self) -> Result<Option<T>, Error> {
        match self {
            Err(error) if error.exit == Exit::Data => Ok(None),
            other => other.map(Some),
        }
    }
}
