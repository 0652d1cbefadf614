//! The API reference: `/api/openapi.json`, and a self-contained page that displays it.

use axum::Router;
use axum::http::header;
use axum::response::Redirect;
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use utoipa::PartialSchema as _;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{Info, OpenApi, Required, Response};

pub(super) fn routes(described: OpenApi) -> Router<super::Admin> {
    let document = completed(described).to_json().unwrap_or_default();
    let to_the_page = get(async || Redirect::temporary("/api/docs"));
    Router::new()
        .route("/", to_the_page.clone())
        .route("/api", to_the_page)
        .route("/api/openapi.json", file("application/json", document))
        .route(
            "/api/docs",
            file("text/html; charset=utf-8", include_str!("docs/page.html")),
        )
        .route(
            "/api/docs/page.css",
            file("text/css", include_str!("docs/page.css")),
        )
        .route(
            "/api/docs/page.js",
            file("text/javascript", include_str!("docs/page.js")),
        )
}

fn file(content_type: &'static str, content: impl Into<Bytes>) -> MethodRouter<super::Admin> {
    get(([(header::CONTENT_TYPE, content_type)], content.into()))
}

/// Adds what is the same for all handlers, so that none has to say it.
fn completed(mut api: OpenApi) -> OpenApi {
    api.info = Info::new("Menzil HTTP API", env!("CARGO_PKG_VERSION"));
    for (name, scheme) in [
        ("basic", HttpAuthScheme::Basic),
        ("bearer", HttpAuthScheme::Bearer),
    ] {
        let components = api.components.get_or_insert_default();
        components.add_security_scheme(name, SecurityScheme::Http(Http::new(scheme)));
        let needed = SecurityRequirement::new(name, [""; 0]);
        api.security.get_or_insert_default().push(needed);
    }
    for (path, item) in &mut api.paths.paths {
        for (operation, usual) in [
            (&mut item.get, &[("200", "OK")][..]),
            (
                &mut item.put,
                &[("201", "Created"), ("204", "Already existed")],
            ),
            (&mut item.post, &[("2XX", "Success")]),
            (&mut item.patch, &[("204", "Updated")]),
            (&mut item.delete, &[("204", "Deleted")]),
        ] {
            if let Some(operation) = operation {
                complete(operation, path, usual);
            }
        }
    }
    api
}

fn complete(operation: &mut Operation, path: &str, usual: &[(&str, &str)]) {
    // They are the handlers' names, which repeat.
    operation.operation_id = None;
    let responses = &mut operation.responses.responses;
    let usual = if responses.is_empty() { usual } else { &[] };
    for (status, text) in usual
        .iter()
        .chain([&("4XX", "Request rejected; see `error` and `reason`")])
    {
        responses.insert((*status).to_owned(), Response::new(*text).into());
    }
    let names = path
        .split('/')
        .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    for name in names {
        let parameter = ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Path)
            .required(Required::True)
            .schema(Some(String::schema()));
        operation
            .parameters
            .get_or_insert_default()
            .push(parameter.build().into());
    }
}
