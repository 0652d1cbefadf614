//! The address and credentials of the proxy that `HTTPS_PROXY` names.

use base64ct::{Base64, Encoding as _};
use hyper::Uri;
use hyper::header::HeaderValue;
use menzil_parse::proxy::ProxyRule;
use percent_encoding::percent_decode_str;

use super::urls::{host, is_https, is_local, port};
use crate::log;

/// An HTTP proxy. It has no `Debug`, because it may hold a password.
pub(super) struct Proxy {
    /// The proxy's URL without credentials.
    pub(super) url: Uri,
    /// The value of `Proxy-Authorization`.
    pub(super) authorization: Option<HeaderValue>,
    rule: ProxyRule,
}

impl Proxy {
    /// Returns `None` if no proxy is set, or after a warning if its URL is unusable.
    pub(super) fn from_environment() -> Option<Self> {
        let rule = ProxyRule::from_variables(&|name| std::env::var(name).ok())?;
        let proxy = Self::new(rule);
        if proxy.is_none() {
            log::warn(
                "HTTPS_PROXY is ignored: it must be http://[USER:PASSWORD@]HOST:PORT",
                &[],
            );
        }
        proxy
    }

    fn new(rule: ProxyRule) -> Option<Self> {
        let authority = rule.url.strip_prefix("http://").unwrap_or(&rule.url);
        if authority.contains("://") {
            return None;
        }
        let (authorization, address) = match authority.rsplit_once('@') {
            Some((login, address)) => (Some(basic_authorization(login)?), address),
            None => (None, authority),
        };
        Some(Self {
            url: format!("http://{address}").parse().ok()?,
            authorization,
            rule,
        })
    }

    /// Whether a request goes through the proxy. Plain HTTP and loopback requests never do.
    pub(super) fn applies_to(&self, url: &Uri) -> bool {
        is_https(url) && !is_local(url) && self.rule.applies_to(host(url), port(url))
    }
}

/// Encodes the `USER:PASSWORD` of a URL for basic authentication.
fn basic_authorization(login: &str) -> Option<HeaderValue> {
    let decoded: Vec<u8> = percent_decode_str(login).collect();
    format!("Basic {}", Base64::encode_string(&decoded))
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_at(url: &str) -> Option<Proxy> {
        let lookup = |name: &str| match name {
            "HTTPS_PROXY" => Some(url.to_owned()),
            "NO_PROXY" => Some("direct.test:443".to_owned()),
            _ => None,
        };
        Proxy::new(ProxyRule::from_variables(&lookup)?)
    }

    #[test]
    fn only_remote_https_requests_use_an_http_proxy() {
        let proxy = proxy_at("proxy.test:3128").unwrap();
        for (url, applies) in [
            ("https://id.example.org", true),
            ("http://id.example.org", false),
            ("https://localhost:8443", false),
            ("https://direct.test", false),
        ] {
            assert_eq!(proxy.applies_to(&url.parse().unwrap()), applies, "{url}");
        }
        assert!(proxy_at("socks5://proxy.test").is_none());
    }
}
