//! Types and consistency checks for the TLS and PROXY protocol settings.
//!
//! Invariant: a combination that would silently protect nothing is an error.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Settings;
use super::constraints::SettingError;
use super::listeners::has_tls;
use super::protocols::built_in_listener;

/// The valid values of `tls_versions`, oldest first.
pub(crate) const TLS_VERSIONS: [&str; 2] = ["1.2", "1.3"];

/// The field of a client certificate that gives the user name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginFrom {
    /// The whole subject (RFC 4514).
    #[default]
    DistinguishedName,
    /// The subject's CN; several are joined with commas.
    CommonName,
    /// A subject alternative name.
    SubjectAlternativeName,
}

/// A type of subject alternative name (RFC 5280 §4.2.1.6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SanType {
    /// `dNSName`.
    #[default]
    Dns,
    /// `iPAddress`.
    Ip,
    /// `rfc822Name`.
    Email,
    /// `uniformResourceIdentifier`.
    Uri,
    /// `otherName` with a string value.
    OtherName,
}

/// An IP address, or a network such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

impl Network {
    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let network = text
            .parse()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network.map(Self).map_err(|_| {
            format!("proxy_trusted has {text:?}: write an address or a network, such as 10.0.0.0/8")
        })
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.0.to_string()
    }
}

impl Settings {
    /// Whether a listener, such as `amqp_tls` or `mqtt_listeners.NAME`, uses TLS.
    pub fn is_tls(&self, listener: &str) -> bool {
        match self.listener_table(listener) {
            Some(table) => has_tls(table),
            None => built_in_listener(listener).is_some_and(|listener| listener.is_tls),
        }
    }

    /// Whether any listener uses TLS, so that a certificate is needed.
    pub fn has_tls(&self) -> bool {
        !self.tls_listener_names().is_empty()
    }

    fn listener_table(&self, listener: &str) -> Option<&toml::Table> {
        self.mqtt_listeners
            .get(listener.strip_prefix("mqtt_listeners.")?)
    }

    /// Checks that the lists of listeners name suitable ones, and that the PROXY protocol has
    /// trusted proxies.
    pub(super) fn check_transport(&self) -> Result<(), SettingError> {
        let invalid = |key, message: &str| Err(SettingError::new(key, format!("{key} {message}")));
        let is_listener =
            |name: &str| built_in_listener(name).is_some() || self.listener_table(name).is_some();
        if let Some(name) = self.proxy_listeners.iter().find(|name| !is_listener(name)) {
            let message =
                format!("has {name:?}: use the name of a listener setting, such as \"amqp\"");
            return invalid("proxy_listeners", &message);
        }
        if let Some(name) = self
            .tls_client_optional
            .iter()
            .find(|name| !self.is_tls(name))
        {
            let message =
                format!("has {name:?}: use the name of a TLS listener, such as \"http_tls\"");
            return invalid("tls_client_optional", &message);
        }
        if !self.proxy_listeners.is_empty() && self.proxy_trusted.is_empty() {
            return invalid(
                "proxy_listeners",
                "needs proxy_trusted: list the addresses of the proxies",
            );
        }
        Ok(())
    }
}
