//! The URI of the source or destination of a shovel or federation link. Invariant: neither an error
//! nor [`Uri::redacted`] contains a password.

mod parameters;

use std::sync::Arc;

use menzil_base::http_client::HttpClient;
use menzil_base::is_http_url;
use menzil_base::tls::LinkTls;
use menzil_client::ConnectOptions;
use menzil_client::raw::Restrictions as _;
use menzil_model::Name;
use menzil_node::auth::users::GUEST;
use menzil_parse::amqp_url::{AmqpUrl, Syntax};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::restrictions::Restrictions;
use crate::webhook::Webhook;

const SYNTAX_ADVICE: &str =
    "write amqp://USER:PASSWORD@HOST/VHOST, or amqp:///VHOST for this broker";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Amqp091,
    Amqp10,
    Local,
    /// Only the destination of a shovel has this protocol, which its URL selects.
    Http,
}

impl Protocol {
    pub(crate) const NAMES: [(&str, Self); 3] = [
        ("amqp091", Self::Amqp091),
        ("amqp10", Self::Amqp10),
        ("local", Self::Local),
    ];
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Uri {
    /// How the broker is reached. A URI without a host always has [`Protocol::Local`].
    pub(crate) protocol: Protocol,
    pub(crate) vhost: Name,
    /// The URI for logs and listings, without the user, the password and the query.
    pub(crate) redacted: String,
    /// The SASL mechanism of an AMQP 1.0 connection.
    pub(crate) mechanism: &'static str,
    /// The `hostname` field of the AMQP 1.0 `open` frame, if it differs from the URI's host.
    pub(crate) hostname: Option<String>,
    /// The container ID and the idle timeout for the AMQP 1.0 `open` frame, if the URI sets them.
    pub(crate) container_id: Option<String>,
    pub(crate) idle_timeout_ms: Option<u32>,
    pub(crate) restrictions: Restrictions,
    /// The URL and the options, if the protocol is HTTP.
    pub(crate) webhook: Option<Arc<Webhook>>,
    /// The TLS options, if the scheme is `amqps` or the protocol is HTTP.
    tls: Option<Box<LinkTls>>,
    /// The URL for `menzil-client`, with the parameters that it reads.
    url: String,
}

impl Uri {
    pub(crate) fn parse(
        text: &str,
        protocol: Protocol,
        default_vhost: &str,
    ) -> Result<Self, String> {
        let url = AmqpUrl::split(text, Syntax::WithQuery).map_err(|_| SYNTAX_ADVICE)?;
        let vhost = url
            .vhost_or(default_vhost)
            .map_err(|_| "the virtual host is not UTF-8")?;

        let scheme = url.scheme();
        let login = url.login.map_or_default(|login| format!("{login}@"));
        let host = url.address;
        let escaped = utf8_percent_encode(&vhost, NON_ALPHANUMERIC);
        let mut uri = Self {
            protocol,
            vhost: Name::new(vhost.as_bytes()).ok_or("the virtual host has more than 255 bytes")?,
            redacted: format!("{scheme}://{host}{}", url.path),
            mechanism: if login.is_empty() {
                "ANONYMOUS"
            } else {
                "PLAIN"
            },
            hostname: (!url.raw_vhost().is_empty()).then(|| format!("vhost:{vhost}")),
            container_id: None,
            idle_timeout_ms: None,
            restrictions: Restrictions::default(),
            webhook: None,
            tls: url.is_tls.then(Box::default),
            url: format!("{scheme}://{login}{host}/{escaped}?"),
        };

        if host.is_empty() && protocol == Protocol::Amqp10 {
            return Err(
                "an AMQP 1.0 end needs a host; for this broker, use the protocol local".to_owned(),
            );
        }
        if host.is_empty() {
            uri.protocol = Protocol::Local;
            return Ok(uri);
        }
        // Validate the host before the parameters. An unescaped `?` in a password makes the start
        // of the login look like the host, and the rest of the password look like a query.
        uri.parse_options()?;
        if protocol == Protocol::Local {
            // As in RabbitMQ, a local end uses only the virtual host of its URI.
            return Self::parse(&format!("amqp://{}", url.path), protocol, default_vhost);
        }

        for parameter in url.raw_parameters() {
            uri.set_parameter(parameter)?;
        }
        // Validate the URL again, now with the parameters that were passed on to the client.
        uri.parse_options()?;
        Ok(uri)
    }

    pub(crate) fn from_webhook(webhook: Webhook) -> Self {
        Self {
            protocol: Protocol::Http,
            vhost: Name::empty(),
            redacted: webhook.redacted.clone(),
            mechanism: "",
            hostname: None,
            container_id: None,
            idle_timeout_ms: None,
            restrictions: Restrictions::default(),
            tls: Some(Box::new(LinkTls {
                ca: webhook.ca_file.clone(),
                ..LinkTls::default()
            })),
            webhook: Some(Arc::new(webhook)),
            url: String::new(),
        }
    }

    /// Returns the client for an HTTP destination. The trusted CAs are read again at each call.
    pub(crate) async fn load_http_client(&self) -> Result<HttpClient, String> {
        let tls = self.tls.clone().unwrap_or_default();
        let restrictions = self.restrictions.clone();
        let load = move || tls.config(|file| restrictions.read(file));
        let loaded = tokio::task::spawn_blocking(load).await;
        let config = loaded.map_err(|error| error.to_string())??;
        Ok(HttpClient::with_proxy(Arc::unwrap_or_clone(config)))
    }

    /// Returns the options to connect with. The TLS files are read again at each call.
    pub(crate) async fn load_options(&self) -> Result<ConnectOptions, String> {
        let mut options = self.parse_options()?;
        if let Some(tls) = self.tls.clone() {
            let restrictions = self.restrictions.clone();
            let load = move || tls.config(|file| restrictions.read(file));
            let loaded = tokio::task::spawn_blocking(load).await;
            options.tls = Some(loaded.map_err(|error| error.to_string())??);
        }
        Ok(options)
    }

    /// Whether the URI turns off certificate verification with `verify=verify_none`.
    pub(crate) fn skips_tls_verification(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.skips_verification)
    }

    /// Parses the URL into the client's options, without reading any file.
    fn parse_options(&self) -> Result<ConnectOptions, String> {
        let mut options = ConnectOptions::new(&self.url).map_err(|error| error.text)?;
        let (user, is_external) = options.login().unwrap_or_default();
        let mut restrictions = self.restrictions.clone();
        let may_log_in_as_guest = match (self.protocol, self.mechanism) {
            (Protocol::Amqp10, "ANONYMOUS") => true,
            (Protocol::Amqp10, mechanism) => mechanism == "PLAIN" && user == GUEST,
            _ => !is_external && user == GUEST,
        };
        restrictions.refuses_local_guest &= may_log_in_as_guest;
        options.restrict(Arc::new(restrictions));
        Ok(options)
    }

    /// Returns the paths of the certificate and key files that the URI names.
    pub(crate) fn tls_files(&self) -> Vec<String> {
        if let Some(webhook) = &self.webhook {
            return webhook.ca_file.iter().cloned().collect();
        }
        let options = ConnectOptions::new(&self.url);
        options.map_or_default(|options| options.files())
    }
}

/// Whether the `dest-uri` of a shovel's definition has an HTTP URL.
pub(crate) fn has_http_destination(definition: &Value) -> bool {
    match definition.get("dest-uri") {
        Some(Value::Array(uris)) => uris.iter().filter_map(Value::as_str).any(is_http_url),
        uri => uri.and_then(Value::as_str).is_some_and(is_http_url),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_is_shown_without_its_login_and_query() {
        for (text, shown, vhost, is_local) in [
            ("amqp://", "amqp://", "own", true),
            ("amqp:///%2f", "amqp:///%2f", "/", true),
            ("amqp://u:secret@/a%20b", "amqp:///a%20b", "a b", true),
            (
                "amqps://u:se@cret@h:1?heartbeat=5",
                "amqps://h:1",
                "own",
                false,
            ),
        ] {
            let uri = Uri::parse(text, Protocol::Amqp091, "own").unwrap();
            assert_eq!(
                (&*uri.redacted, uri.vhost.as_bytes()),
                (shown, vhost.as_bytes())
            );
            assert_eq!(uri.protocol == Protocol::Local, is_local);
        }
    }

    #[test]
    fn an_error_has_no_password() {
        for text in [
            "u:secret@h",
            "amqp://u:secret",
            "amqp://u:1/secret@h",
            "amqp://h?secret",
            "amqp://u:x?secret=1",
            "amqp://h?depth=secret",
        ] {
            let error = Uri::parse(text, Protocol::Amqp091, "/").err().unwrap();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
