//! Browser protections: cross-site request forgery, DNS rebinding and security headers.

use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use menzil_base::host;
use menzil_base::transport::PROXY_HEADERS;

use crate::http::response::error::ApiError;

/// Refuses a cross-origin change from a browser, which would add the saved password to it. Other
/// clients send neither `Sec-Fetch-Site` nor `Origin`.
pub(crate) fn refuse_cross_origin_change(
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    if is_same_origin(headers) || method.is_safe() {
        return Ok(());
    }
    let reason = "Origin: cross-origin requests cannot make changes";
    Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", reason))
}

/// Returns whether the request comes from one of the server's own pages, or from no page.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    match (
        header_text(headers, "sec-fetch-site"),
        header_text(headers, "origin"),
    ) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin
            .split_once("://")
            .is_some_and(|(_, host)| Some(host) == header_text(headers, "host")),
        (None, None) => true,
    }
}

/// Returns whether the request came through a proxy, or names a foreign host that could resolve to
/// 127.0.0.1 (DNS rebinding). A loopback address then does not identify the sender.
pub(crate) fn is_proxied_or_foreign_host(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
        || header_text(headers, "host").is_some_and(|host| !host::is_own_host(host))
}

/// Forbids framing, type sniffing, caching and scripts of other origins, unless the response has
/// its own header for that.
pub(crate) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'self'; frame-ancestors 'none'",
        ),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers
            .entry(name)
            .or_insert_with(|| HeaderValue::from_static(value));
    }
}

fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    Some(headers.get(name)?.to_str().unwrap_or_default())
}
