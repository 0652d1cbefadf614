//! The broker that an `amqp://` or `amqps://` URI names.

use std::path::Path;

use menzil_parse::amqp_url::{AmqpUrl, Syntax, UrlError};

use crate::BenchError;
use crate::cli::usage_error;
use crate::stream::Tls;

/// The broker's address, and the credentials for it.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) virtual_host: String,
    /// Whether the scheme is `amqps`.
    is_tls: bool,
    /// The TLS configuration for `amqps`. It is `None` until [`Self::load_tls`] is called.
    pub(crate) tls: Option<Tls>,
}

impl Target {
    /// Parses a URI. The defaults are `guest:guest` and the scheme's port. As in most clients, an
    /// empty path means the virtual host `/`.
    pub(crate) fn parse(uri: &str) -> Result<Self, String> {
        Self::parse_parts(uri).map_err(|error| match error {
            UrlError::MissingScheme => format!("missing scheme; use --uri amqp://{uri}"),
            UrlError::UnknownScheme => {
                "expected amqp://USER:PASSWORD@HOST:PORT/VHOST or amqps://".to_owned()
            }
            UrlError::MissingHost => "missing host".to_owned(),
            UrlError::InvalidHost => "invalid host".to_owned(),
            UrlError::InvalidPort => "invalid port".to_owned(),
            UrlError::InvalidEscape => "invalid % escape".to_owned(),
        })
    }

    fn parse_parts(uri: &str) -> Result<Self, UrlError> {
        let url = AmqpUrl::split(uri, Syntax::WithoutQuery)?;
        let (host, port) = url.host_and_port()?;
        let (user, password) = url.credentials()?;
        Ok(Self {
            user,
            password,
            host: host.to_owned(),
            port,
            virtual_host: url.vhost_or("/")?,
            is_tls: url.is_tls,
            tls: None,
        })
    }

    /// Reads the trusted certificates for an `amqps` URI.
    pub(crate) fn load_tls(&mut self, ca_file: Option<&Path>) -> Result<(), BenchError> {
        if self.is_tls {
            self.tls = Some(Tls::new(&self.host, ca_file)?);
        } else if ca_file.is_some() {
            return usage_error("--ca-file needs an amqps:// URI");
        }
        Ok(())
    }

    /// Returns `HOST:PORT` for error messages.
    pub(crate) fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(user: &str, password: &str, host: &str, port: u16, virtual_host: &str) -> String {
        format!("{user} {password} {host} {port} {virtual_host}")
    }

    #[test]
    fn full_and_short_forms_are_understood() {
        for (uri, expected) in [
            (
                "amqp://guest:guest@127.0.0.1:5672/%2f",
                target("guest", "guest", "127.0.0.1", 5672, "/"),
            ),
            (
                "amqp://localhost",
                target("guest", "guest", "localhost", 5672, "/"),
            ),
            (
                "amqp://a%40b:p%3Aw@h:1/v%20h",
                target("a@b", "p:w", "h", 1, "v h"),
            ),
            ("amqps://h", target("guest", "guest", "h", 5671, "/")),
            ("amqp://u:p@[::1]:7/x", target("u", "p", "::1", 7, "x")),
        ] {
            let Target {
                user,
                password,
                host,
                port,
                virtual_host,
                ..
            } = Target::parse(uri).unwrap();
            let found = target(&user, &password, &host, port, &virtual_host);
            assert_eq!(found, expected, "{uri}");
        }
    }

    #[test]
    fn malformed_ones_are_refused() {
        for uri in [
            "http://h",
            "amqp://",
            "amqp://h:port",
            "amqp://u:%2@h",
            "amqp://u:%zz@h",
            "amqp://[::1",
        ] {
            assert!(Target::parse(uri).is_err(), "{uri}");
        }
    }
}
