//! The proxy that `HTTPS_PROXY` names, and the `CONNECT` exchange with it (RFC 9110 §9.3.6).
//!
//! The tunnel of `hyper-util` is not used, because it accepts only status 200 with strictly formed
//! headers, and does not report the status of a refusal.

use base64ct::{Base64, Encoding as _};
use hyper::{StatusCode, Uri};
use menzil_parse::proxy::ProxyRule;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::RequestError;
use super::urls::{host, is_https, is_local, port};
use crate::log;

const RESPONSE_BYTES_MAX: usize = 8192;

/// An HTTP proxy. It has no `Debug`, because it may hold a password.
pub(super) struct Proxy {
    /// The proxy's URL without credentials.
    pub(super) url: Uri,
    /// The header line `Proxy-Authorization`, which is empty without a login.
    authorization: String,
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
            Some((login, address)) => (basic_authorization(login), address),
            None => (String::new(), authority),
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

    /// Returns the request for a tunnel to the host of `url`.
    pub(super) fn connect_request(&self, url: &Uri) -> String {
        let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
        let authorization = &self.authorization;
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n")
    }
}

/// Reads a proxy's response, one byte at a time so that nothing of the tunnel is consumed.
pub(super) async fn read_connect_response(
    socket: &mut (impl AsyncRead + Unpin),
) -> Result<(), RequestError> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == RESPONSE_BYTES_MAX {
            return Err("the response is too long".into());
        }
        head.push(socket.read_u8().await?);
    }

    let status = head.split(|byte| *byte == b' ' || *byte == b'\r').nth(1);
    match status.and_then(|status| StatusCode::from_bytes(status).ok()) {
        Some(status) if status.is_success() => Ok(()),
        Some(status) => Err(format!("it responded with {status}").into()),
        None => Err("the response is not HTTP".into()),
    }
}

/// Encodes the `USER:PASSWORD` of a URL as a header line for basic authentication.
fn basic_authorization(login: &str) -> String {
    let decoded: Vec<u8> = percent_decode_str(login).collect();
    let encoded = Base64::encode_string(&decoded);
    format!("Proxy-Authorization: Basic {encoded}\r\n")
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

    #[tokio::test]
    async fn any_success_opens_the_tunnel_and_a_refusal_names_its_status() {
        let mut input: &[u8] = b"HTTP/1.0 204 OK\r\nProxy-agent : x\r\n\r\nrest";
        read_connect_response(&mut input).await.unwrap();
        assert_eq!(input, b"rest");

        let mut input: &[u8] = b"HTTP/1.1 403 No\r\n\r\n";
        let error = read_connect_response(&mut input).await.unwrap_err();
        assert_eq!(error.to_string(), "it responded with 403 Forbidden");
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
