//! Browser protections: cross-site request forgery, DNS rebinding and security headers.

use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use menzil_base::host;
use menzil_base::transport::PROXY_HEADERS;

use crate::http::response::error::ApiError;

/// Refuses a change that a browser asks for on behalf of another origin: it would add the
/// password that it remembers. Programs send neither of the headers that are looked at.
pub(crate) fn refuse_forgery(method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
    if is_same_origin(headers) || method.is_safe() {
        return Ok(());
    }
    let reason = "Origin: cross-origin requests cannot make changes";
    Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", reason))
}

/// Whether the request comes from one of the server's own pages, or from no page.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    match (text(headers, "sec-fetch-site"), text(headers, "origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin
            .split_once("://")
            .is_some_and(|(_, host)| Some(host) == text(headers, "host")),
        (None, None) => true,
    }
}

/// Whether the request is for a name that anybody may have pointed at 127.0.0.1 (DNS rebinding),
/// or came through a proxy: that it came over loopback then says nothing of who sent it.
pub(crate) fn is_from_elsewhere(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
        || text(headers, "host").is_some_and(|host| !host::is_own_host(host))
}

/// Forbids framing, type sniffing, caching and scripts of other origins, unless the response has
/// its own header for that.
pub(crate) fn protect(headers: &mut HeaderMap) {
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

fn text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    Some(headers.get(name)?.to_str().unwrap_or_default())
}
