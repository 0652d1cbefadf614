//! Converts a message into an HTTP request.
//!
//! Invariant: what a publisher supplies is sent as printable ASCII, and can neither choose the URL
//! nor replace a header that the shovel sets.

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Request};
use menzil_base::json_table::value_to_json;
use menzil_base::{Secret, clock};
use menzil_core::Publish;
use menzil_model::{Name, Properties, Value};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode};
use ring::hmac;

use crate::webhook::Webhook;

/// The most headers that a message may have.
pub(super) const HEADERS_MAX: usize = 1000;

const ESCAPED_IN_VALUE: &AsciiSet = &CONTROLS.add(b'%');
const ESCAPED_IN_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The names that the shovel sets itself, or that servers accept from a proxy.
const RESERVED_NAMES: [&str; 11] = [
    "x-correlation-id",
    "x-exchange",
    "x-http-method",
    "x-http-method-override",
    "x-message-id",
    "x-method-override",
    "x-original-url",
    "x-real-ip",
    "x-rewrite-url",
    "x-routing-key",
    "x-shovel",
];

/// Returns `None` if the message has too many headers.
pub(super) fn build(
    webhook: &Webhook,
    shovel: &Name,
    key: u128,
    message: &Publish,
) -> Option<Request<Full<Bytes>>> {
    let body = match message.body.as_slice() {
        [whole] => whole.clone(),
        parts => parts.concat().into(),
    };
    let properties = Properties::of_stored(&message.properties);
    let key = format!("{key:032x}");
    let mut headers = message_headers(&properties, webhook)?;
    for (name, value) in [
        ("user-agent", Some(b"menzil".as_slice())),
        ("content-type", properties.content_type),
        ("content-encoding", content_coding(&properties)),
        ("idempotency-key", Some(key.as_bytes())),
        ("x-shovel", Some(shovel.as_bytes())),
        ("x-exchange", Some(message.exchange.as_bytes())),
        ("x-routing-key", Some(message.routing_key.as_bytes())),
        ("x-message-id", properties.message_id),
        ("x-correlation-id", properties.correlation_id),
    ] {
        if let Some(value) = value {
            headers.insert(name, escape(value)?);
        }
    }
    if let Some(signing_key) = &webhook.signing_key {
        let now = clock::system_seconds();
        let signature = sign(signing_key, &key, now, &body);
        headers.insert("webhook-id", key.parse().ok()?);
        headers.insert("webhook-timestamp", now.into());
        headers.insert("webhook-signature", signature.parse().ok()?);
    }
    headers.insert(CONTENT_LENGTH, body.len().into());
    headers.extend(webhook.headers.clone());

    let mut request = Request::new(Full::new(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = webhook.target.clone();
    *request.headers_mut() = headers;
    Some(request)
}

/// Returns `content_encoding` if it names a compression. Many clients put a character set there,
/// which HTTP servers refuse as an encoding.
fn content_coding<'a>(properties: &Properties<'a>) -> Option<&'a [u8]> {
    properties
        .content_encoding
        .filter(|name| matches!(*name, b"gzip" | b"deflate" | b"br" | b"zstd"))
}

fn message_headers(properties: &Properties<'_>, webhook: &Webhook) -> Option<HeaderMap> {
    let mut headers = HeaderMap::with_capacity(16);
    for (name, value) in properties.header_fields() {
        if headers.len() == HEADERS_MAX {
            return None;
        }
        let value = match value {
            Value::LongString(bytes) | Value::Binary(bytes) => escape(bytes)?,
            other => escape(value_to_json(other).to_string().as_bytes())?,
        };
        headers
            .try_append(header_name(name, webhook)?, value)
            .ok()?;
    }
    Some(headers)
}

/// Returns `X-NAME`, or `X-Header-NAME` if that has another meaning.
fn header_name(name: &[u8], webhook: &Webhook) -> Option<HeaderName> {
    // Some servers do not distinguish these characters from a hyphen.
    let normalize = |name: &str| name.to_ascii_lowercase().replace(['_', '.'], "-");
    let name = percent_encode(name, ESCAPED_IN_NAME);
    let normalized = normalize(&format!("x-{name}"));
    let mut fixed_names = webhook.headers.keys();
    let is_reserved = RESERVED_NAMES.contains(&normalized.as_str())
        || normalized.starts_with("x-forwarded-")
        || fixed_names.any(|fixed| normalize(fixed.as_str()) == normalized);
    let prefix = if is_reserved { "x-header" } else { "x" };
    format!("{prefix}-{name}").parse().ok()
}

fn escape(value: &[u8]) -> Option<HeaderValue> {
    HeaderValue::try_from(percent_encode(value, ESCAPED_IN_VALUE).to_string()).ok()
}

/// Computes the signature of Standard Webhooks.
fn sign(key: &Secret, id: &str, timestamp: u32, body: &[u8]) -> String {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key.reveal()));
    context.update(format!("{id}.{timestamp}.").as_bytes());
    context.update(body);
    format!("v1,{}", Base64::encode_string(context.sign().as_ref()))
}
