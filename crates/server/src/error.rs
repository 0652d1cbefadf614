//! The reasons for which the start of a server ends early.

use std::fmt;

/// The content of a `StartError`.
#[derive(Debug)]
pub(crate) enum StartErrorKind {
    /// A signal has stopped a standby.
    StoppedAsStandby,
    /// A signal has stopped a node that was joining or forming a cluster.
    StoppedWhileJoining,
    /// A step has failed, with this message for the operator.
    Failed(String),
}

impl fmt::Display for StartErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StoppedAsStandby => f.write_str("the standby has stopped"),
            Self::StoppedWhileJoining => {
                f.write_str("stopped while waiting for other cluster nodes")
            }
            Self::Failed(message) => f.write_str(message),
        }
    }
}

impl From<String> for StartErrorKind {
    fn from(error: String) -> Self {
        Self::Failed(error)
    }
}
