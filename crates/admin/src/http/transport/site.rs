//! How the API is published on its listeners: the path prefix, added headers, and CORS.
//!
//! A request passes through [`SiteConfig::prepare_request`] and [`SiteConfig::intercept`] before it
//! is routed, and its response through [`SiteConfig::add_response_headers`].

use axum::http::header::{self, HeaderName};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Uri};
use axum::response::{IntoResponse as _, Redirect, Response};
use menzil_base::config::{Settings, name_value_pairs, normalize_url_path};

use super::browser;

const PREFLIGHT_CACHE_SECONDS: &str = "1800";

/// The settings of an API listener. The default has no prefix, adds no header, and allows no other
/// origin.
#[derive(Default)]
pub(super) struct SiteConfig {
    prefix: String,
    headers: HeaderMap,
    origins: Vec<String>,
}

/// The properties of a request that determine the headers of its response.
pub(super) struct RequestInfo {
    has_prefix: bool,
    /// The value of `Access-Control-Allow-Origin`.
    allowed_origin: Option<HeaderValue>,
}

/// Marks a request from a page that only the origin `*` admits. Any site can send such requests
/// through a local browser, so they are not trusted as coming from a loopback address.
#[derive(Clone, Copy)]
pub(crate) struct WildcardOrigin;

impl SiteConfig {
    pub(super) fn new(settings: &Settings) -> Self {
        let header = |(name, value): (&str, &str)| {
            Some((
                HeaderName::try_from(name).ok()?,
                HeaderValue::try_from(value).ok()?,
            ))
        };
        Self {
            prefix: normalize_url_path(&settings.http_path_prefix),
            headers: name_value_pairs(&settings.http_headers)
                .filter_map(header)
                .collect(),
            origins: settings.http_origins.clone(),
        }
    }

    /// Removes the prefix from the request's path, and looks its origin up.
    pub(super) fn prepare_request<B>(&self, request: &mut Request<B>) -> RequestInfo {
        let uri = self.without_prefix(request.uri());
        let has_prefix = uri.is_some();
        if let Some(uri) = uri {
            *request.uri_mut() = uri;
        }
        let origin = self.allowed_origin(request.headers());
        if origin.as_ref().is_some_and(|origin| origin == "*") {
            request.extensions_mut().insert(WildcardOrigin);
        }
        RequestInfo {
            has_prefix,
            allowed_origin: origin,
        }
    }

    /// Returns `None` if no prefix is configured or the URI is not below it.
    fn without_prefix(&self, uri: &Uri) -> Option<Uri> {
        let rest = uri.path_and_query()?.as_str().strip_prefix(&self.prefix)?;
        if self.prefix.is_empty() || !rest.starts_with('/') {
            return None;
        }
        rest.parse().ok()
    }

    /// Returns the value of `Access-Control-Allow-Origin`, or `None` if the request is not
    /// cross-origin or its origin is not allowed.
    fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let origin = headers.get(header::ORIGIN)?;
        if origin == "null" || origin == "*" || browser::is_same_origin(headers) {
            return None;
        }
        if self.origins.iter().any(|listed| origin == listed) {
            return Some(origin.clone());
        }
        let allows_any = self.origins.iter().any(|listed| listed == "*");
        allows_any.then(|| HeaderValue::from_static("*"))
    }

    /// Returns a response if the request must not reach the router. A request for the bare prefix
    /// is redirected to add the slash that the console's relative links need. A CORS preflight is
    /// answered, and a cross-site request forgery is refused.
    pub(super) fn intercept<B>(
        &self,
        info: &RequestInfo,
        request: &Request<B>,
    ) -> Option<Response> {
        let method = request.method();
        let headers = request.headers();
        if !info.has_prefix && request.uri().path() == self.prefix {
            return Some(Redirect::temporary(&format!("{}/", self.prefix)).into_response());
        }
        if info.allowed_origin.is_some() && method == Method::OPTIONS {
            return Some(preflight_response(headers));
        }
        // A single sign-on portal posts a token to this route from its own origin. That is safe,
        // because the route uses no credentials that the browser remembers.
        if request.uri().path() == "/login" {
            return None;
        }
        // A browser sends a form without a preflight, and adds the password that it remembers. The
        // origin `*` therefore does not exempt a possible form from the forgery check.
        let content_type = headers.get(header::CONTENT_TYPE);
        let is_json = content_type
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/json"));
        let may_be_form = method == Method::POST && !is_json;
        let is_exempt = match &info.allowed_origin {
            Some(origin) if origin == "*" => !may_be_form,
            Some(_) => true,
            None => false,
        };
        if is_exempt {
            return None;
        }
        let refused = browser::refuse_cross_origin_change(method, headers).err()?;
        Some(refused.into_response())
    }

    /// Completes the headers of a response.
    pub(super) fn add_response_headers(&self, info: RequestInfo, headers: &mut HeaderMap) {
        if info.has_prefix
            && let Some(location) = headers.get(header::LOCATION)
            && let Ok(path) = location.to_str()
            && path.starts_with('/')
            && let Ok(prefixed) = HeaderValue::try_from(format!("{}{path}", self.prefix))
        {
            headers.insert(header::LOCATION, prefixed);
        }
        if !self.origins.is_empty() {
            headers.append(header::VARY, HeaderValue::from_static("origin"));
        }
        if let Some(origin) = info.allowed_origin {
            if origin != "*" {
                let allowed = HeaderValue::from_static("true");
                headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, allowed);
            }
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        headers.extend(self.headers.clone());
        browser::add_security_headers(headers);
    }
}

fn preflight_response(request: &HeaderMap) -> Response {
    let methods = "HEAD, GET, POST, PUT, PATCH, DELETE, OPTIONS";
    let mut response = [
        (header::ACCESS_CONTROL_ALLOW_METHODS, methods),
        (header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_CACHE_SECONDS),
    ]
    .into_response();
    if let Some(requested) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response
            .headers_mut()
            .insert(header::ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
    }
    response
}
