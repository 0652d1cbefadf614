//! Setting values that are written as text: booleans, listener addresses, log options and MQTT
//! modes.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Parses a boolean in any of its spellings. Returns `None` for other text.
pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" | "1" => Some(true),
        "false" | "off" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// A listener's addresses, separated by commas, or `off`. The host `*` is every address, and `*6`
/// every IPv6 address. A table in `mqtt_listeners` can instead have one `unix:PATH`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(Option<String>);

impl Address {
    /// No listener.
    pub fn off() -> Self {
        Self(None)
    }

    /// A listener at `address`.
    pub fn on(address: &str) -> Self {
        Self(Some(address.to_owned()))
    }

    /// The path of an address `unix:PATH`. It has a slash, unlike the port of a host named `unix`.
    pub fn socket_path(&self) -> Option<&Path> {
        let path = self.0.as_deref()?.strip_prefix("unix:")?;
        path.contains('/').then(|| Path::new(path))
    }

    /// Parses the address of a table in `mqtt_listeners`.
    pub(super) fn parse_with_socket_path(text: &str) -> Result<Self, String> {
        let address = Self::on(text);
        match address.socket_path() {
            Some(_) => Ok(address),
            None => text.parse(),
        }
    }

    /// The first `HOST:PORT`, or `None` where the listener is off.
    pub fn host_and_port(&self) -> Option<&str> {
        self.each().next()
    }

    /// Every `HOST:PORT`.
    pub fn each(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(|_| self.socket_path().is_none())
            .flat_map(|list| list.split(','))
            .map(str::trim)
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }
        let is_valid = |address: &str| {
            let parts = address.trim().rsplit_once(':');
            parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        if text.split(',').all(is_valid) {
            return Ok(Self::on(text));
        }
        Err(format!(
            "{text:?} is not an address: write HOST:PORT, such as 127.0.0.1:5672, or off"
        ))
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_deref().unwrap_or("off"))
    }
}

/// The severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// A failure that needs an operator.
    Error,
    /// A problem that does not stop the server.
    Warn,
    /// A normal event, such as a start, a stop or a recovery.
    Info,
    /// A detail, such as an event of a single connection.
    Debug,
}

impl FromStr for LogLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "error" => Ok(Self::Error),
            "warn" => Ok(Self::Warn),
            "info" => Ok(Self::Info),
            "debug" => Ok(Self::Debug),
            _ => Err(format!("{text:?} is not one of error, warn, info, debug")),
        }
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(format!("{text:?} is not one of text, json")),
        }
    }
}

/// Where MQTT clients may connect from without a user name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Anonymous {
    /// Anonymous clients are refused.
    Never,
    /// Anonymous clients may connect only from loopback addresses.
    #[default]
    Loopback,
    /// Anonymous clients may connect from any address.
    Always,
}

/// Which connected member of a shared subscription gets a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SharedStrategy {
    /// The next member that has capacity.
    #[default]
    RoundRobin,
    /// The member with the fewest unacknowledged messages; ties take turns.
    LeastInFlight,
    /// The longest-standing member, even if the message must wait until it has capacity.
    Sticky,
}

impl From<SharedStrategy> for menzil_model::mqtt::SharedStrategy {
    fn from(strategy: SharedStrategy) -> Self {
        match strategy {
            SharedStrategy::RoundRobin => Self::RoundRobin,
            SharedStrategy::LeastInFlight => Self::LeastInFlight,
            SharedStrategy::Sticky => Self::Sticky,
        }
    }
}

/// The action when an MQTT session's queue is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SessionLimit {
    /// Drop the oldest message.
    #[default]
    DropOldest,
    /// Drop the new message.
    DropNewest,
    /// Drop the new message and close the client's connection.
    Disconnect,
}

impl From<SessionLimit> for menzil_model::mqtt::SessionLimit {
    fn from(limit: SessionLimit) -> Self {
        match limit {
            SessionLimit::DropOldest => Self::DropOldest,
            SessionLimit::DropNewest => Self::DropNewest,
            SessionLimit::Disconnect => Self::Disconnect,
        }
    }
}

/// The response to a refused publish in MQTT versions that have no negative acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unanswered {
    /// Close the connection.
    #[default]
    Close,
    /// Send no acknowledgement.
    Silent,
}

impl From<Unanswered> for menzil_model::mqtt::Denied {
    fn from(setting: Unanswered) -> Self {
        match setting {
            Unanswered::Close => Self::Close,
            Unanswered::Silent => Self::Silent,
        }
    }
}

/// The mapping between topics and routing keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Translation {
    /// Characters that are special in the other protocol are escaped.
    #[default]
    Reversible,
    /// `/` and `.` are swapped, as in RabbitMQ.
    Plain,
}

impl From<Translation> for menzil_model::mqtt::Translation {
    fn from(setting: Translation) -> Self {
        match setting {
            Translation::Reversible => Self::Reversible,
            Translation::Plain => Self::Plain,
        }
    }
}

/// Whether MQTT clients are sent to another server (MQTT 5.0 §4.11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Redirect {
    /// No redirect.
    #[default]
    Off,
    /// Use another server (0x9C).
    Temporary,
    /// Server moved (0x9D).
    Permanent,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_host_and_port_or_off() {
        for text in ["127.0.0.1:5672", "[::1]:0", "localhost:5672", "off"] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
        }
        assert_eq!("off".parse::<Address>().unwrap().host_and_port(), None);
        for text in [
            "",
            "5672",
            ":5672",
            "localhost",
            "localhost:http",
            "h:70000",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
