//! Errors of connections and settings. Their text never contains a password.

use std::{fmt, io};

/// Why a connection, a channel or a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Error {
    /// The class of the error.
    pub kind: ErrorKind,
    /// The broker's reply code, such as 320 or 403, if it sent one.
    pub reply_code: Option<u16>,
    /// The cause.
    pub text: String,
}

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A URL, an option or a value is wrong.
    Invalid,
    /// The broker is unreachable or silent, or the socket was closed.
    Network,
    /// The TLS handshake was refused by either side.
    Tls,
    /// The broker closed the connection.
    ConnectionClosed,
    /// The broker closed the channel.
    ChannelClosed,
    /// The broker cancelled the consumer, for example because its queue was deleted.
    Cancelled,
    /// A delivery cannot be settled because its channel has ended.
    Stale,
    /// The peer violated the protocol.
    Protocol,
    /// The application closed the client.
    Closed,
    /// The database of an outbox or an inbox failed.
    Database,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, text: impl fmt::Display) -> Self {
        Self {
            kind,
            reply_code: None,
            text: text.to_string(),
        }
    }

    pub(crate) fn invalid(text: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Invalid, text)
    }

    pub(crate) fn protocol(text: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Protocol, format!("protocol error: {text}"))
    }

    pub(crate) fn reply(kind: ErrorKind, code: u16, text: &[u8]) -> Self {
        Self {
            reply_code: Some(code),
            ..Self::new(kind, format_reply(code, text))
        }
    }

    pub(crate) fn context(mut self, context: impl fmt::Display) -> Self {
        self.text = format!("{context}: {}", self.text);
        self
    }

    /// Whether another attempt with the same settings would fail too.
    pub(crate) fn is_permanent(&self) -> bool {
        const CONNECTION_FORCED: u16 = 320;
        const RESOURCE_ERROR: u16 = 506;
        const INTERNAL_ERROR: u16 = 541;
        self.kind != ErrorKind::Network
            && !matches!(
                self.reply_code,
                Some(CONNECTION_FORCED | RESOURCE_ERROR | INTERNAL_ERROR)
            )
    }
}

/// Formats an error followed by its sources. The PostgreSQL driver reports the server's message
/// only as a source.
pub(crate) fn format_with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    const CAUSES_MAX: usize = 16;
    let causes = std::iter::successors(Some(error), |error| error.source());
    let texts: Vec<_> = causes.take(CAUSES_MAX).map(ToString::to_string).collect();
    texts.join(": ")
}

/// Formats a broker's reply on one line.
pub(crate) fn format_reply(code: u16, text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text).replace(char::is_control, " ");
    format!("{code} {text}")
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

/// Converts a socket error, and adds advice to the common TLS errors.
pub(crate) fn from_socket_error(error: &io::Error) -> Error {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
        return Error::new(ErrorKind::Network, error);
    };
    if let Some(reason) = menzil_tls::CaValidityError::from_io_error(error) {
        let text = format!("TLS failed: the broker's certificate is refused: {reason}");
        return Error::new(ErrorKind::Tls, text);
    }
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other errors need no advice"
    )]
    let advice = match tls {
        rustls::Error::InvalidMessage(_) => "; check that this is a TLS port, or use amqp://",
        rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer) => {
            "; add ?cacertfile=FILE to the URL to trust its issuer"
        }
        _ => "",
    };
    Error::new(ErrorKind::Tls, format!("TLS failed: {tls}{advice}"))
}
