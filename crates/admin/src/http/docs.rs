//! The API reference: `/api/openapi.json`, and a self-contained page that displays it.

use std::sync::OnceLock;

use axum::http::header;
use axum::response::{IntoResponse as _, Redirect};
use serde_json::{Value, json};
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{Content, Info, OpenApi, Ref, RefOr, Required, Response};
use utoipa::{PartialSchema as _, ToSchema as _};

use super::error::ErrorBody;
use super::reply::{Reply, blocking};
use super::routes::ROUTES;

mod parameters;

pub(crate) async fn redirect() -> Redirect {
    Redirect::temporary("/api/docs")
}

pub(crate) async fn document() -> Reply {
    static DOCUMENT: OnceLock<String> = OnceLock::new();
    let text = blocking(|| Ok(DOCUMENT.get_or_init(generate).as_str())).await?;
    Ok(file("application/json", text))
}

pub(crate) async fn page() -> axum::response::Response {
    file("text/html; charset=utf-8", include_str!("docs/page.html"))
}

pub(crate) async fn style() -> axum::response::Response {
    file("text/css", include_str!("docs/page.css"))
}

pub(crate) async fn script() -> axum::response::Response {
    file("text/javascript", include_str!("docs/page.js"))
}

fn file(content_type: &'static str, content: &'static str) -> axum::response::Response {
    ([(header::CONTENT_TYPE, content_type)], content).into_response()
}

fn generate() -> String {
    let mut described = OpenApi::default();
    for describe in ROUTES.iter().filter_map(|route| route.describe) {
        described.merge(describe());
    }
    let mut document = json!(completed(described));
    open_tables(&mut document);
    document.to_string()
}

/// Marks objects without listed properties as free-form. Code generators treat them as empty otherwise.
fn open_tables(value: &mut Value) {
    if let Value::Object(fields) = value {
        let kind = fields.get("type").map(|kind| kind.get(0).unwrap_or(kind));
        if kind.is_some_and(|kind| kind == "object") && !fields.contains_key("properties") {
            fields
                .entry("additionalProperties")
                .or_insert(Value::Bool(true));
        }
        fields.values_mut().for_each(open_tables);
    } else if let Value::Array(items) = value {
        items.iter_mut().for_each(open_tables);
    }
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
    let schemas = &mut api.components.get_or_insert_default().schemas;
    schemas.insert(ErrorBody::name().into(), ErrorBody::schema());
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
    for (status, text) in usual {
        responses.insert((*status).to_owned(), Response::new(*text).into());
    }
    for (status, response) in responses.iter_mut() {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            let is_success = status.starts_with('2');
            response
                .description
                .push_str(if is_success { "OK" } else { "Failed" });
        }
    }
    let mut rejected = Response::new("Request rejected; see `error` and `reason`");
    let body = Content::new(Some(Ref::from_schema_name(ErrorBody::name())));
    rejected
        .content
        .insert("application/json".to_owned(), body.into());
    responses.insert("4XX".to_owned(), rejected.into());
    parameters::add_common(operation);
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
