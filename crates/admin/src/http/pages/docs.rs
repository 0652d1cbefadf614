//! The API reference: `/api/openapi.json`, and a self-contained page that displays it.
//!
//! A test in `generate` writes `openapi.json`, so the server contains no code that describes types.

#[cfg(test)]
mod generate;
#[cfg(test)]
mod parameters;

use std::sync::LazyLock;

use axum::http::{Method, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use serde_json::{Value, json};

use crate::http::routes::Route;

/// Stands for the version in `openapi.json`, so that a release need not rewrite the file.
const VERSION_PLACEHOLDER: &str = "$VERSION";

const GENERATED: &str = include_str!("docs/openapi.json");

static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let text = GENERATED.replacen(VERSION_PLACEHOLDER, env!("CARGO_PKG_VERSION"), 1);
    let mut document: Value = serde_json::from_str(&text).unwrap_or_default();
    let paths = document.get_mut("paths").and_then(Value::as_object_mut);
    for (path, operations) in paths.into_iter().flatten() {
        for (method, operation) in operations.as_object_mut().into_iter().flatten() {
            add_route_properties(operation, method, path);
        }
    }
    document.to_string()
});

/// Adds the route's effect, budget and audit action, so that the document shows what this server
/// enforces.
fn add_route_properties(operation: &mut Value, method: &str, path: &str) {
    if let Ok(method) = method.to_uppercase().parse::<Method>()
        && let Some(route) = Route::find(&method, path)
        && let Some(operation) = operation.as_object_mut()
    {
        operation.insert("x-menzil-effect".to_owned(), route.effect.name().into());
        operation.insert("x-menzil-budget".to_owned(), json!(route.budget));
        if let Some(action) = route.effect.action() {
            operation.insert("x-menzil-audit".to_owned(), action.name.into());
        }
    }
}

pub(crate) async fn redirect() -> Redirect {
    Redirect::temporary("/api/docs")
}

pub(crate) async fn document() -> Response {
    file_response("application/json", &DOCUMENT)
}

pub(crate) async fn page() -> Response {
    file_response("text/html; charset=utf-8", include_str!("docs/page.html"))
}

pub(crate) async fn style() -> Response {
    file_response("text/css", include_str!("docs/page.css"))
}

pub(crate) async fn script() -> Response {
    file_response("text/javascript", include_str!("docs/page.js"))
}

fn file_response(content_type: &'static str, content: &'static str) -> Response {
    ([(header::CONTENT_TYPE, content_type)], content).into_response()
}
