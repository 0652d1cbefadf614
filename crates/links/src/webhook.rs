//! The definition of a shovel's HTTP destination. Invariant: no error contains the URL's login,
//! path or query, a header's value or the signing secret.

use std::time::Duration;

use base64ct::{Base64, Encoding as _};
use hyper::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue};
use hyper::{HeaderMap, Uri};
use menzil_base::config::Settings;
use menzil_base::{Secret, mask_http_url};
use menzil_parse::amqp_url::split_address;
use percent_encoding::percent_decode_str;
use serde_json::Value;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const HEADERS_MAX: usize = 64;
const SYNTAX_ADVICE: &str =
    "write https://[USER:PASSWORD@]HOST[:PORT]/PATH, and percent-encode special characters";
const PLACEHOLDER_ADVICE: &str = "*** stands for a hidden value: enter that value again";

/// The headers that frame a request or identify its message, which a definition cannot set.
const RESERVED_HEADERS: [&str; 12] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "idempotency-key",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Webhook {
    /// The scheme, the host and the port, which is always given.
    pub(crate) origin: Uri,
    /// The path and the query.
    pub(crate) target: Uri,
    pub(crate) redacted: String,
    /// The headers of every request: the host, the URL's login and `dest-headers`.
    pub(crate) headers: HeaderMap,
    pub(crate) signing_key: Option<Secret>,
    pub(crate) ca_file: Option<String>,
    pub(crate) concurrency: usize,
    pub(crate) timeout: Duration,
}

impl Webhook {
    /// Parses the value of `dest-uri`. The other keys get their defaults.
    pub(crate) fn parse(value: &Value) -> Result<Self, String> {
        match as_list(value) {
            [Value::String(url)] if url.contains("/***") => Err(PLACEHOLDER_ADVICE.to_owned()),
            [Value::String(url)] => Self::from_url(url).ok_or_else(|| SYNTAX_ADVICE.to_owned()),
            _ => Err("an HTTP destination has one URL".to_owned()),
        }
    }

    fn from_url(text: &str) -> Option<Self> {
        let url: Uri = text.parse().ok()?;
        let authority = url.authority()?.as_str();
        let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let scheme = url.scheme_str()?;
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let (_, port) = split_address(address, default_port).ok()?;
        let host = url.host().filter(|host| !host.is_empty())?;
        let target = match url.query() {
            Some(query) => format!("{}?{query}", url.path()),
            None => url.path().to_owned(),
        };

        let mut headers = HeaderMap::new();
        headers.insert(HOST, address.parse().ok()?);
        if !login.is_empty() {
            headers.insert(AUTHORIZATION, basic_authorization(login).parse().ok()?);
        }
        Some(Self {
            origin: format!("{scheme}://{host}:{port}").parse().ok()?,
            target: target.parse().ok()?,
            redacted: mask_http_url(text),
            headers,
            signing_key: None,
            ca_file: None,
            concurrency: 1,
            timeout: DEFAULT_TIMEOUT,
        })
    }

    /// Whether `shovel_http_origins` permits this destination.
    pub(crate) fn is_listed(&self, settings: &Settings) -> bool {
        let mut origins = settings.shovel_http_origins.iter();
        origins.any(|text| parse_origin(text).as_ref() == Some(&self.origin))
    }
}

/// Checks the setting `shovel_http_origins`.
pub(crate) fn check_origins(settings: &Settings) -> Result<(), String> {
    let mut origins = settings.shovel_http_origins.iter();
    match origins.position(|text| parse_origin(text).is_none()) {
        Some(index) => Err(format!(
            "shovel_http_origins: entry {}: write http://HOST[:PORT] or https://HOST[:PORT], \
             without a login, a path or a wildcard",
            index + 1
        )),
        None => Ok(()),
    }
}

fn parse_origin(text: &str) -> Option<Uri> {
    let webhook = Webhook::from_url(text)?;
    (webhook.target == "/" && !text.contains(['@', '*'])).then_some(webhook.origin)
}

fn as_list(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or_else(|| std::slice::from_ref(value), Vec::as_slice)
}

fn basic_authorization(login: &str) -> String {
    let mut credentials: Vec<u8> = percent_decode_str(login).collect();
    if !login.contains(':') {
        credentials.push(b':');
    }
    format!("Basic {}", Base64::encode_string(&credentials))
}

pub(crate) fn read_text(value: &Value) -> Result<&str, String> {
    match value.as_str() {
        Some("***") => Err(PLACEHOLDER_ADVICE.to_owned()),
        Some("") | None => Err("it must be a string that is not empty".to_owned()),
        Some(text) => Ok(text),
    }
}

pub(crate) fn read_headers(value: &Value) -> Result<HeaderMap, String> {
    let fields = value
        .as_object()
        .filter(|fields| fields.len() <= HEADERS_MAX)
        .ok_or_else(|| format!("it must be an object with at most {HEADERS_MAX} headers"))?;
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let name = HeaderName::from_bytes(name.as_bytes())
            .map_err(|_| "a name is not valid in HTTP: use letters, digits and hyphens")?;
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(format!(
                "{name}: the shovel controls this header: remove it"
            ));
        }
        let text = read_text(value).map_err(|reason| format!("{name}: {reason}"))?;
        let value = HeaderValue::from_str(text)
            .map_err(|_| format!("{name}: it must not contain control characters"))?;
        headers.insert(name, value);
    }
    Ok(headers)
}

/// Reads a key as text, or in the form of Standard Webhooks, which is `whsec_` and Base64.
pub(crate) fn read_signing_key(value: &Value) -> Result<Secret, String> {
    let text = read_text(value)?;
    match text.strip_prefix("whsec_").map(Base64::decode_vec) {
        None => Ok(Secret::new(text)),
        Some(Ok(key)) if !key.is_empty() => Ok(Secret::new(key)),
        Some(_) => Err("whsec_ must be followed by a key in Base64".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_origin_matches_only_its_own_scheme_host_and_port() {
        let listed = parse_origin("https://hooks.test").unwrap();
        for (url, matches) in [
            ("https://hooks.test/a?b", true),
            ("HTTPS://user:pw@Hooks.test:443?b", true),
            ("http://hooks.test:443", false),
            ("https://hooks.test:8443", false),
            ("https://hooks.test.other.test", false),
            ("https://hooks.test@other.test", false),
            ("https://other.test/@hooks.test", false),
            ("https://other.test#@hooks.test", false),
            ("https://[::1]", false),
        ] {
            let origin = Webhook::from_url(url).unwrap().origin;
            assert_eq!(origin == listed, matches, "{url}");
        }
        for text in [
            "a.test",
            "https://a.test/b",
            "https://*.test",
            "https://a.test:65536",
        ] {
            assert!(parse_origin(text).is_none(), "{text}");
        }
    }

    #[test]
    fn an_http_destination_needs_every_node_to_be_upgraded() {
        use menzil_core::feature_level::{RELEASE_0_3, RELEASE_0_4};

        let definition = json!({"dest-uri": ["https://hooks.test"]});
        assert!(crate::check_key_levels(&definition, RELEASE_0_3).is_err());
        assert!(crate::check_key_levels(&definition, RELEASE_0_4).is_ok());
    }
}
