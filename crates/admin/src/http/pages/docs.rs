//! The API reference: `/api/openapi.json`, and a self-contained page that displays it.
//!
//! A test in `generate` writes `openapi.json`, so the server contains no code that describes types.

#[cfg(test)]
mod generate;
#[cfg(test)]
mod parameters;

use std::sync::LazyLock;

use axum::http::header;
use axum::response::{IntoResponse as _, Redirect, Response};

/// Stands for the version in `openapi.json`, so that a release need not rewrite the file.
const VERSION_PLACEHOLDER: &str = "$VERSION";

static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    include_str!("docs/openapi.json").replacen(VERSION_PLACEHOLDER, env!("CARGO_PKG_VERSION"), 1)
});

pub(crate) async fn redirect() -> Redirect {
    Redirect::temporary("/api/docs")
}

pub(crate) async fn document() -> Response {
    file("application/json", &DOCUMENT)
}

pub(crate) async fn page() -> Response {
    file("text/html; charset=utf-8", include_str!("docs/page.html"))
}

pub(crate) async fn style() -> Response {
    file("text/css", include_str!("docs/page.css"))
}

pub(crate) async fn script() -> Response {
    file("text/javascript", include_str!("docs/page.js"))
}

fn file(content_type: &'static str, content: &'static str) -> Response {
    ([(header::CONTENT_TYPE, content_type)], content).into_response()
}
