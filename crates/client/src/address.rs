//! Parses AMQP URLs, including the query parameters that RabbitMQ defines.
//!
//! Invariant: no error quotes the URL, because any part of a malformed URL may be the password.

use std::fmt;
use std::time::Duration;

use menzil_parse::amqp_url::{AmqpUrl, Syntax, UrlError};

use crate::Error;
use crate::tls::TlsFiles;

#[derive(Clone, Default)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) user: String,
    pub(crate) password: String,
    /// The virtual host, which is `/` if the URL has no path.
    pub(crate) virtual_host: String,
    /// The TLS settings, which are present for `amqps`.
    pub(crate) tls: Option<TlsFiles>,
    mechanisms: Vec<Mechanism>,
    pub(crate) heartbeat: Option<Duration>,
    pub(crate) connect_timeout: Option<Duration>,
}

/// A SASL mechanism.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mechanism {
    Plain,
    AmqPlain,
    /// The broker identifies the user by the client certificate.
    External,
}

impl Mechanism {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::AmqPlain => "AMQPLAIN",
            Self::External => "EXTERNAL",
        }
    }
}

const SYNTAX_ADVICE: &str = "expected amqp://USER:PASSWORD@HOST:PORT/VHOST or amqps://...";
const ESCAPING_ADVICE: &str =
    "write / ? # @ % in a password or virtual host as %2F %3F %23 %40 %25";

impl Address {
    pub(crate) fn parse(url: &str) -> Result<Self, Error> {
        Self::parse_parts(url).map_err(|reason| Error::invalid(format!("invalid URL: {reason}")))
    }

    /// The mechanisms to log in with, the preferred one first.
    pub(crate) fn mechanisms(&self) -> &[Mechanism] {
        if self.mechanisms.is_empty() {
            &[Mechanism::Plain, Mechanism::AmqPlain]
        } else {
            &self.mechanisms
        }
    }

    fn parse_parts(text: &str) -> Result<Self, String> {
        let url = AmqpUrl::split(text, Syntax::WithQuery).map_err(describe_error)?;
        let (user, password) = url.credentials().map_err(describe_error)?;
        let (host, port) = url.host_and_port().map_err(describe_error)?;
        let mut address = Self {
            host: host.to_owned(),
            port,
            user,
            password,
            virtual_host: url.vhost_or("/").map_err(describe_error)?,
            tls: url.is_tls.then(TlsFiles::default),
            ..Self::default()
        };
        if address.virtual_host.len() > 255 {
            return Err("the virtual host has more than 255 bytes".into());
        }
        for (name, value) in url.parameters().map_err(describe_error)? {
            address.apply_parameter(name, value)?;
        }
        Ok(address)
    }

    /// Applies one query parameter.
    fn apply_parameter(&mut self, name: &str, value: String) -> Result<(), String> {
        // The errors in `number` and `tls` are deferred. An error is returned only if the parameter
        // needs a number or TLS.
        let number = value.parse::<u32>().map(u64::from);
        let number = number.map_err(|_| format!("{name} must be a whole number"));
        let tls = self
            .tls
            .as_mut()
            .ok_or_else(|| format!("{name} needs amqps://"));
        match name {
            "heartbeat" => self.heartbeat = Some(Duration::from_secs(number?)),
            "connection_timeout" => self.connect_timeout = Some(Duration::from_millis(number?)),
            "cacertfile" => tls?.roots = Some(value),
            "certfile" => tls?.certificate = Some(value),
            "keyfile" => tls?.key = Some(value),
            "server_name_indication" => tls?.server_name = Some(value),
            "verify" if value == "verify_peer" => {}
            "verify" => return Err("the broker is always verified: set cacertfile instead".into()),
            "auth_mechanism" => {
                let found = [Mechanism::Plain, Mechanism::AmqPlain, Mechanism::External]
                    .into_iter()
                    .find(|mechanism| mechanism.name().eq_ignore_ascii_case(&value));
                self.mechanisms
                    .push(found.ok_or("auth_mechanism must be plain, amqplain or external")?);
            }
            _ => {
                return Err(
                    "unknown parameter; use heartbeat, connection_timeout, cacertfile, \
                            certfile, keyfile, server_name_indication or auth_mechanism"
                        .into(),
                );
            }
        }
        Ok(())
    }
}

fn describe_error(error: UrlError) -> String {
    match error {
        UrlError::MissingScheme | UrlError::UnknownScheme => SYNTAX_ADVICE.to_owned(),
        UrlError::MissingHost | UrlError::InvalidHost => {
            format!("the host is missing or malformed; {SYNTAX_ADVICE}")
        }
        UrlError::InvalidPort => format!("the port must be from 1 to 65535; {SYNTAX_ADVICE}"),
        UrlError::InvalidEscape => ESCAPING_ADVICE.to_owned(),
    }
}

/// `HOST:PORT`.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_decoded_and_have_defaults() {
        for (url, expected) in [
            ("amqp://h", "guest guest h:5672 /"),
            ("amqp://h//", "guest guest h:5672 /"),
            ("AMQPS://h/", "guest guest h:5671 /"),
            ("amqp://a%3Ab:p%2F:@x@[::1]:1/%2f", "a:b p/:@x [::1]:1 /"),
            ("amqp://u@h:2/v%20w?heartbeat=5", "u  h:2 v w"),
        ] {
            let address = Address::parse(url).unwrap();
            let found = format!(
                "{} {} {address} {}",
                address.user, address.password, address.virtual_host
            );
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn an_error_names_the_fix_and_never_the_password() {
        for (url, named) in [
            ("u:secret@h", "amqp://"),
            ("http://u:secret@h", "amqp://"),
            ("amqp://u:secret", "port"),
            ("amqp://u:secret@", "host"),
            ("amqp://u:secret@h:0", "port"),
            ("amqp://u:secret@[::1", "host"),
            ("amqp://u:1/secret@h", "%2F"),
            ("amqp://u:1?secret@h", "%3F"),
            ("amqp://u:secret#@h", "%23"),
            ("amqp://u:secret%@h", "%25"),
            ("amqp://h?secret=1", "heartbeat"),
            ("amqp://h?heartbeat=secret", "number"),
            ("amqp://h?cacertfile=secret", "amqps://"),
            ("amqps://h?verify=verify_none", "cacertfile"),
        ] {
            let text = Address::parse(url).unwrap_err().text;
            assert!(text.contains(named) && !text.contains("secret"), "{text}");
        }
    }
}
