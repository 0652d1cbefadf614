//! Serves the web console's bundle, which `scripts/console build` makes from `console/`.
//!
//! Optimised builds embed the files. Debug builds read them from the source tree on each request.

use std::collections::BTreeMap;
use std::io::Write as _;

use axum::http::{HeaderMap, header};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use parking_lot::Mutex;
use rust_embed::EmbeddedFile;

use crate::http::prelude::*;

#[derive(rust_embed::Embed)]
#[folder = "console"]
struct Bundle;

pub(crate) async fn page() -> Reply {
    let file = Bundle::get("index.html").ok_or_else(ApiError::not_found)?;
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
    ];
    Ok((headers, file.data).into_response())
}

/// Serves an asset. Its name contains a hash of its content, so browsers may cache it.
pub(crate) async fn asset(Path(name): Path<String>, request_headers: HeaderMap) -> Reply {
    let path = format!("assets/{name}");
    // Only listed names are looked up, because a debug build would open the path on disk.
    if !Bundle::iter().any(|listed| listed == path) {
        return Err(ApiError::not_found());
    }
    let file = Bundle::get(&path).ok_or_else(ApiError::not_found)?;
    let content_type = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "max-age=31536000, immutable"),
        (header::VARY, "Accept-Encoding"),
    ];
    if !accepts_gzip(&request_headers) {
        return Ok((headers, file.data).into_response());
    }
    let compressed = run_blocking(move || compress_cached(path, &file)).await?;
    Ok((headers, [(header::CONTENT_ENCODING, "gzip")], compressed).into_response())
}

fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    let accepted = request_headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok());
    accepted.is_some_and(|encodings| {
        encodings
            .split(',')
            .any(|encoding| encoding.trim() == "gzip")
    })
}

/// Compresses a file when it is first requested, and caches the result.
fn compress_cached(path: String, file: &EmbeddedFile) -> Result<Bytes, ApiError> {
    static COMPRESSED: Mutex<BTreeMap<String, Bytes>> = Mutex::new(BTreeMap::new());
    let mut cache = COMPRESSED.lock();
    if let Some(cached) = cache.get(&path) {
        return Ok(cached.clone());
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(&file.data).map_err(ApiError::internal)?;
    let bytes = Bytes::from(encoder.finish().map_err(ApiError::internal)?);
    cache.insert(path, bytes.clone());
    Ok(bytes)
}

/// The page's Content Security Policy. It allows no inline script or style, no other origin, and no
/// markup from strings except Svelte's templates.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types svelte-trusted-html";
