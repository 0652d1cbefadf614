//! The error type of the load generator.

use std::fmt;
use std::io;

/// The reason that a run ended without results.
#[derive(Debug)]
pub enum BenchError {
    /// The command line is invalid. The text names the option and the correction.
    Usage(String),
    /// The TCP connection could not be established.
    Connect {
        /// `HOST:PORT`.
        address: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// The TLS handshake failed.
    Tls {
        /// `HOST:PORT`.
        address: String,
        /// The cause.
        error: io::Error,
    },
    /// The broker closed a new connection without sending anything.
    Refused {
        /// `HOST:PORT`.
        address: String,
    },
    /// There is no such process to measure.
    Process {
        /// The process ID from `--pid`.
        pid: u32,
        /// The operating system's error.
        error: io::Error,
    },
    /// An operation on a socket, a file or `/proc` failed.
    Io(io::Error),
    /// The broker sent malformed or unexpected data.
    Malformed(&'static str),
    /// The broker closed the connection or a channel.
    Closed {
        /// The reply code, or 0 if the protocol has none.
        code: u16,
        /// The reason that the broker gave.
        text: String,
    },
    /// The broker closed the connection without giving a reason.
    HungUp,
    /// The broker refused a request, or closed an MQTT connection with a reason code.
    Denied {
        /// The packet that was refused.
        what: &'static str,
        /// The protocol's code for the refusal.
        code: u8,
    },
    /// The broker cancelled a consumer.
    Cancelled,
    /// The run made no progress although work remained.
    Stalled {
        /// The time without progress.
        seconds: u64,
        /// A description of the remaining work.
        missing: String,
    },
    /// This number of messages arrived out of order or twice.
    Misordered(u64),
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(text) => write!(f, "{text}"),
            Self::Connect { address, error } => write!(
                f,
                "cannot connect to {address}: {error}; start the broker, or set its address with \
                 --uri (AMQP) or --connect (MQTT and streams)"
            ),
            Self::Tls { address, error } => write!(
                f,
                "TLS handshake with {address} failed: {error}; check that the port uses TLS, that \
                 the certificate names this host, and that its issuer is in --ca-file"
            ),
            Self::Refused { address } => write!(
                f,
                "{address} closed a new connection without a reply; check the broker's log and its \
                 connection limit (connections_max in Menzil)"
            ),
            Self::Process { pid, error } => write!(
                f,
                "cannot measure process {pid}: {error}; --pid must be the broker's process ID \
                 on this machine"
            ),
            Self::Io(error) => write!(f, "{error}"),
            Self::Malformed(what) => write!(f, "the broker sent {what}"),
            Self::Closed { code: 0, text } => write!(f, "closed by the broker: {text}"),
            Self::Closed { code, text } => write!(f, "closed by the broker: {code} {text}"),
            Self::HungUp => write!(f, "the broker closed the connection"),
            Self::Denied { what, code } => {
                write!(f, "the broker refused {what} with code 0x{code:02X}")
            }
            Self::Cancelled => write!(f, "the broker cancelled a consumer"),
            Self::Stalled { seconds, missing } => {
                write!(
                    f,
                    "no progress for {seconds} s; still waiting for {missing}"
                )
            }
            Self::Misordered(messages) => {
                write!(f, "{messages} messages arrived out of order or twice")
            }
        }
    }
}

impl std::error::Error for BenchError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io(error)
            | Self::Tls { error, .. }
            | Self::Connect { error, .. }
            | Self::Process { error, .. } => Some(error),
            Self::Usage(_)
            | Self::Refused { .. }
            | Self::Malformed(_)
            | Self::Closed { .. }
            | Self::HungUp
            | Self::Denied { .. }
            | Self::Cancelled
            | Self::Stalled { .. }
            | Self::Misordered(_) => None,
        }
    }
}

impl From<io::Error> for BenchError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<rustix::io::Errno> for BenchError {
    fn from(error: rustix::io::Errno) -> Self {
        Self::Io(error.into())
    }
}
