//! The AMQP address of the broker that is migrated (the source). Shovels on the Menzil server (the
//! target) connect to it to move messages.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::Arguments;
use super::source::{Source, array_field, number_field, text_field};
use crate::Failure;

/// The default heartbeat timeout of a shovel's connection.
const HEARTBEAT_SECONDS: u16 = 15;

/// The source's AMQP listener with its login, as the parts before and after a virtual host.
pub(super) struct Address {
    /// The scheme, login, host and port.
    pub(super) base: String,
    /// The query with its `?`, or an empty string.
    query: String,
}

impl Address {
    /// Uses `--from-amqp`, or else derives the address from the management `url` and the source's
    /// listeners.
    pub(super) fn resolve(
        url: &str,
        arguments: &Arguments,
        source: &Source,
    ) -> Result<Self, Failure> {
        let UrlParts {
            scheme,
            login,
            host,
        } = split_url(url);
        let is_tls = scheme.eq_ignore_ascii_case("https");
        if let Some(given) = &arguments.from_amqp {
            let (given, query) = given.split_at(given.find('?').unwrap_or(given.len()));
            let amqp = split_url(given);
            let login = if amqp.login.is_empty() {
                login
            } else {
                amqp.login
            };
            return Ok(Self {
                base: format!("{}://{login}{}", amqp.scheme, amqp.host),
                query: query.to_owned(),
            });
        }

        let (scheme, protocol) = if is_tls {
            ("amqps", "amqp/ssl")
        } else {
            ("amqp", "amqp")
        };
        let port = array_field(&source.overview, "listeners")
            .iter()
            .find(|listener| text_field(listener, "protocol") == protocol)
            .and_then(|listener| number_field(listener, "port"))
            .ok_or_else(|| {
                Failure::usage(format!(
                    "the source lists no {scheme} listener: pass --from-amqp"
                ))
            })?;
        // Remove the management port. A colon inside an IPv6 address in brackets is not a
        // separator.
        let host = host
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .map_or(host, |(host, _)| host);
        let query = if is_tls
            && let Some(file) = &arguments.from_ca_file
            && let Ok(path) = std::path::absolute(file)
        {
            format!("?cacertfile={}", percent_encode(&path.to_string_lossy()))
        } else {
            String::new()
        };
        Ok(Self {
            base: format!("{scheme}://{login}{host}:{port}"),
            query,
        })
    }

    /// The URI of a virtual host on the source.
    pub(super) fn uri(&self, vhost: &str) -> String {
        format!("{}/{}{}", self.base, percent_encode(vhost), self.query)
    }

    /// Returns how long a shovel waits for other consumers to leave the source queue. Such a
    /// consumer may be the shovel's own dead connection, which RabbitMQ can take three heartbeat
    /// timeouts to close. The wait is one timeout longer than that.
    pub(super) fn consumer_wait_seconds(&self) -> u64 {
        let heartbeat = self
            .query
            .split(['?', '&'])
            .filter_map(|parameter| parameter.strip_prefix("heartbeat=")?.parse::<u16>().ok())
            .fold(HEARTBEAT_SECONDS, u16::max);
        4 * u64::from(heartbeat)
    }
}

/// The parts of a URL before its path.
pub(super) struct UrlParts<'a> {
    pub(super) scheme: &'a str,
    /// The user and password with their `@`, or an empty string.
    login: &'a str,
    /// The host with its port.
    pub(super) host: &'a str,
}

pub(super) fn split_url(url: &str) -> UrlParts<'_> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (login, rest) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
    UrlParts {
        scheme,
        login,
        host: rest.split('/').next().unwrap_or(rest),
    }
}

pub(super) fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
