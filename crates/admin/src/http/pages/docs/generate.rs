//! Generates the API description from the route table, and compares it with `openapi.json`.

use axum::routing::MethodFilter;
use serde_json::{Value, json};
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{Content, Info, OpenApi, Ref, RefOr, Required, Response};
use utoipa::{PartialSchema as _, ToSchema as _};

use super::{GENERATED, VERSION_PLACEHOLDER};
use crate::http::response::error::ErrorBody;
use crate::http::routes::ROUTES;

/// The depth at which the document has its operations and schemas.
const MULTILINE_LEVELS: usize = 3;

#[test]
fn openapi_document_is_current() {
    let generated = generate();
    if std::env::var_os("UPDATE_OPENAPI").is_some() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/src/http/pages/docs/openapi.json"
        );
        std::fs::write(path, format_json(&generated, MULTILINE_LEVELS) + "\n").unwrap();
        return;
    }
    assert!(
        serde_json::from_str::<Value>(GENERATED).unwrap() == generated,
        "openapi.json is out of date; run `UPDATE_OPENAPI=1 cargo test -p menzil-admin --lib openapi`"
    );
}

/// Builds the API description. Panics if a handler's `utoipa::path` does not have exactly the
/// method and path of its row in the route table.
fn generate() -> Value {
    let mut api = OpenApi::default();
    for route in ROUTES {
        let Some(describe) = route.describe else {
            continue;
        };
        let description = describe();
        assert_eq!(
            operations(&description),
            [(route.method, route.path)],
            "a handler's `utoipa::path` differs from its row in the route table"
        );
        api.merge(description);
    }
    let documented = ROUTES.iter().filter(|route| route.describe.is_some());
    assert_eq!(
        operations(&api).len(),
        documented.count(),
        "a route has two rows"
    );
    let mut document = json!(with_shared_parts(api));
    mark_free_form_objects(&mut document);
    document
}

fn operations(api: &OpenApi) -> Vec<(MethodFilter, &str)> {
    let mut operations = Vec::new();
    for (path, item) in &api.paths.paths {
        for (method, operation) in [
            (MethodFilter::GET, &item.get),
            (MethodFilter::PUT, &item.put),
            (MethodFilter::POST, &item.post),
            (MethodFilter::PATCH, &item.patch),
            (MethodFilter::DELETE, &item.delete),
        ] {
            if operation.is_some() {
                operations.push((method, path.as_str()));
            }
        }
    }
    operations
}

/// Breaks lines in the outer `levels` of objects, so that each operation and schema has one line.
fn format_json(value: &Value, levels: usize) -> String {
    let fields = match value.as_object() {
        Some(fields) if levels > 0 => fields,
        _ => return value.to_string(),
    };
    let lines = fields
        .iter()
        .map(|(key, value)| format!("{}:{}", json!(key), format_json(value, levels - 1)));
    format!("{{\n{}\n}}", lines.collect::<Vec<_>>().join(",\n"))
}

/// Marks objects without listed properties as free-form. Code generators treat them as empty otherwise.
fn mark_free_form_objects(value: &mut Value) {
    if let Value::Object(fields) = value {
        let kind = fields.get("type").map(|kind| kind.get(0).unwrap_or(kind));
        if kind.is_some_and(|kind| kind == "object") && !fields.contains_key("properties") {
            fields
                .entry("additionalProperties")
                .or_insert(Value::Bool(true));
        }
        fields.values_mut().for_each(mark_free_form_objects);
    } else if let Value::Array(items) = value {
        items.iter_mut().for_each(mark_free_form_objects);
    }
}

/// Adds the security schemes, responses and parameters that all operations share.
fn with_shared_parts(mut api: OpenApi) -> OpenApi {
    api.info = Info::new("Menzil HTTP API", VERSION_PLACEHOLDER);
    for (name, scheme) in [
        ("basic", HttpAuthScheme::Basic),
        ("bearer", HttpAuthScheme::Bearer),
    ] {
        let components = api.components.get_or_insert_default();
        components.add_security_scheme(name, SecurityScheme::Http(Http::new(scheme)));
        let scopes: [&str; 0] = [];
        let requirement = SecurityRequirement::new(name, scopes);
        api.security.get_or_insert_default().push(requirement);
    }
    let schemas = &mut api.components.get_or_insert_default().schemas;
    schemas.insert(ErrorBody::name().into(), ErrorBody::schema());
    for (path, item) in &mut api.paths.paths {
        for (operation, default_responses) in [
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
                // The generated IDs are the handlers' names, which are not unique.
                operation.operation_id = None;
                add_responses(operation, default_responses);
                super::parameters::add_common(operation);
                add_path_parameters(operation, path);
            }
        }
    }
    api
}

/// Adds the error response, and the `default_responses` if the operation describes none.
fn add_responses(operation: &mut Operation, default_responses: &[(&str, &str)]) {
    let responses = &mut operation.responses.responses;
    if responses.is_empty() {
        for (status, text) in default_responses {
            responses.insert((*status).to_owned(), Response::new(*text).into());
        }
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
}

fn add_path_parameters(operation: &mut Operation, path: &str) {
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
