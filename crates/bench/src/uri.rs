//! Parses `amqp://user:password@host:port/vhost` and `amqps://` URIs, with percent escapes.

use crate::BenchError;
use crate::cli::refuse;
use crate::stream::Tls;
use std::path::Path;

/// The broker's address, and the credentials for it.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) virtual_host: String,
    /// Whether the scheme is `amqps`.
    secure: bool,
    /// Set by [`Self::load_tls`].
    pub(crate) tls: Option<Tls>,
}

impl Target {
    /// Parses a URI. The defaults are `guest:guest` and the scheme's port. As in most clients, an
    /// empty path means the virtual host `/`.
    pub(crate) fn parse(uri: &str) -> Result<Self, String> {
        let (rest, secure) = match uri.split_once("://") {
            Some(("amqp", rest)) => (rest, false),
            Some(("amqps", rest)) => (rest, true),
            Some(_) => {
                return Err("expected amqp://USER:PASSWORD@HOST:PORT/VHOST or amqps://".to_owned());
            }
            None => return Err(format!("missing scheme; use --uri amqp://{uri}")),
        };
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, address) = authority
            .rsplit_once('@')
            .unwrap_or(("guest:guest", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let default_port = if secure { 5671 } else { 5672 };
        let (host, port) = split_port(address, default_port).ok_or("invalid port")?;
        if host.is_empty() {
            return Err("missing host".to_owned());
        }

        let decoded = |part: &str| unescape(part).ok_or("invalid % escape");
        let virtual_host = if path.is_empty() {
            "/".to_owned()
        } else {
            decoded(path)?
        };
        Ok(Self {
            user: decoded(user)?,
            password: decoded(password)?,
            host: host.to_owned(),
            port,
            virtual_host,
            secure,
            tls: None,
        })
    }

    /// Reads the trusted certificates for an `amqps` URI.
    pub(crate) fn load_tls(&mut self, ca_file: Option<&Path>) -> Result<(), BenchError> {
        if self.secure {
            self.tls = Some(Tls::new(&self.host, ca_file)?);
        } else if ca_file.is_some() {
            return refuse("--ca-file needs an amqps:// URI");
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

/// Splits `HOST`, `HOST:PORT` or `[IPV6]:PORT`.
pub(crate) fn split_port(address: &str, default_port: u16) -> Option<(&str, u16)> {
    if let Some(inside) = address.strip_prefix('[') {
        let (host, rest) = inside.split_once(']')?;
        let port = rest
            .strip_prefix(':')
            .map_or(Some(default_port), |text| text.parse().ok())?;
        return Some((host, port));
    }
    match address.split_once(':') {
        Some((host, port)) => Some((host, port.parse().ok()?)),
        None => Some((address, default_port)),
    }
}

fn unescape(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        rest = tail;
        if first == b'%' {
            let (digits, tail) = rest.split_at_checked(2)?;
            bytes.push(u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?);
            rest = tail;
        } else {
            bytes.push(first);
        }
    }
    String::from_utf8(bytes).ok()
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
            "amqp://h/%2",
            "amqp://h/%zz",
            "amqp://[::1",
        ] {
            assert!(Target::parse(uri).is_err(), "{uri}");
        }
    }
}
