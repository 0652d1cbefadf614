//! Tunnels through the proxy that `HTTPS_PROXY` names, except to the hosts in `NO_PROXY`.
//!
//! Invariant: TLS runs inside the tunnel, so the proxy can neither read nor change a response.

use std::net::IpAddr;

use base64ct::{Base64, Encoding as _};
use hyper::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Failure, host, is_https, is_local, port};
use crate::log;

const RESPONSE_BYTES_MAX: usize = 8192;

/// See the module. It has no `Debug`, because it may hold a password.
pub(super) struct Proxy {
    url: Uri,
    /// A header line, or empty.
    authorization: String,
    exceptions: String,
}

impl Proxy {
    pub(super) fn from_environment() -> Option<Self> {
        let variable = |names: [&str; 2]| {
            names
                .into_iter()
                .flat_map(std::env::var)
                .find(|value| !value.trim().is_empty())
        };
        let url = variable(["https_proxy", "HTTPS_PROXY"])?;
        let exceptions = variable(["no_proxy", "NO_PROXY"]).unwrap_or_default();
        let proxy = Self::new(url.trim(), exceptions);
        if proxy.is_none() {
            log::warn(
                "HTTPS_PROXY is ignored: it must be http://[USER:PASSWORD@]HOST:PORT",
                &[],
            );
        }
        proxy
    }

    fn new(url: &str, exceptions: String) -> Option<Self> {
        let rest = url.strip_prefix("http://").unwrap_or(url);
        if rest.contains("://") {
            return None;
        }
        let (authorization, address) = match rest.rsplit_once('@') {
            Some((login, address)) => {
                let login = Base64::encode_string(&percent_decode_str(login).collect::<Vec<_>>());
                (format!("Proxy-Authorization: Basic {login}\r\n"), address)
            }
            None => (String::new(), rest),
        };
        Some(Self {
            url: format!("http://{address}").parse().ok()?,
            authorization,
            exceptions,
        })
    }

    pub(super) fn applies_to(&self, url: &Uri) -> bool {
        let host = host(url).to_ascii_lowercase();
        let port = format!(":{}", port(url));
        let is_excepted = |entry: &str| {
            let entry = entry.strip_suffix(&port).unwrap_or(entry);
            let name = entry
                .trim_matches(['*', '.', '[', ']'])
                .to_ascii_lowercase();
            match host.parse::<IpAddr>() {
                _ if entry == "*" || name == host => true,
                Ok(address) => entry
                    .parse::<IpNet>()
                    .is_ok_and(|net| net.contains(&address)),
                Err(_) => !name.is_empty() && host.ends_with(&format!(".{name}")),
            }
        };
        is_https(url) && !is_local(url) && !self.exceptions.split([',', ' ']).any(is_excepted)
    }

    /// A connection that leads to the host of `url` (RFC 9110 §9.3.6).
    pub(super) async fn tunnel(&self, url: &Uri) -> Result<TcpStream, Failure> {
        let mut socket = TcpStream::connect((host(&self.url), port(&self.url))).await?;
        let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
        let authorization = &self.authorization;
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n");
        socket.write_all(request.as_bytes()).await?;
        // Byte by byte, so that nothing of the tunnel's content is consumed.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            if head.len() == RESPONSE_BYTES_MAX {
                return Err("the response is too long".into());
            }
            head.push(socket.read_u8().await?);
        }
        let status = head.split(|byte| *byte == b' ' || *byte == b'\r').nth(1);
        match status.and_then(|status| hyper::StatusCode::from_bytes(status).ok()) {
            Some(status) if status.is_success() => Ok(socket),
            Some(status) => Err(format!("it responded with {status}").into()),
            None => Err("the response is not HTTP".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_lists_domains_addresses_and_networks() {
        for (exceptions, url, applies) in [
            ("", "https://id.example.org", true),
            ("", "http://id.example.org", false),
            ("", "https://localhost:8443", false),
            ("*", "https://id.example.org", false),
            ("a.test, Example.org", "https://ID.example.org", false),
            (".example.org", "https://example.org", false),
            ("*.example.org", "https://id.example.org", false),
            ("example.org", "https://counterexample.org", true),
            ("example.org:443", "https://example.org", false),
            ("example.org:8443", "https://example.org", true),
            ("192.0.2.0/24", "https://192.0.2.7", false),
            ("2.7", "https://192.0.2.7", true),
            ("2001:db8::1", "https://[2001:db8::1]", false),
        ] {
            let proxy = Proxy::new("proxy.test:3128", exceptions.to_owned()).unwrap();
            let found = proxy.applies_to(&url.parse().unwrap());
            assert_eq!(found, applies, "{exceptions} {url}");
        }
        assert!(Proxy::new("socks5://proxy.test", String::new()).is_none());
    }
}
