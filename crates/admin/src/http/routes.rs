//! Routes: each has a method, a path, a handler, a required tag and a cluster rule.

mod table;

use std::pin::Pin;

use axum::extract::{FromRequestParts as _, Request};
use axum::http::Method;
use axum::response::Response;
use axum::routing::MethodFilter;

use super::Admin;
use crate::http::access::caller::Caller;
use crate::http::audit::recorder;
use crate::http::cluster::dispatch::Rule;
use crate::http::response::reply::Reply;
pub(crate) use table::ROUTES;

/// One row of [`ROUTES`].
pub(crate) struct Route {
    /// `GET` also serves `HEAD`.
    pub(crate) method: MethodFilter,
    pub(crate) path: &'static str,
    /// Private, so that no request reaches the handler without the check of `access`.
    handler: Handler,
    access: Access,
    pub(crate) rule: Rule,
    /// Whether a node that is cut off from the catalog's leader still serves the route, with the
    /// users and permissions that it last knew.
    pub(crate) is_diagnostic: bool,
    /// Returns an API description with only this route. `None` for an undocumented route.
    #[cfg(test)]
    pub(crate) describe: Option<fn() -> utoipa::openapi::OpenApi>,
}

/// One type for all handlers, so that axum's generic routing code is compiled only once.
pub(super) type Handler = fn(Request, Admin) -> Pin<Box<dyn Future<Output = Response> + Send>>;

/// What a request needs before its handler runs. The handler may require more, such as permissions
/// in a virtual host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Public,
    /// A login with any tag that allows the API.
    Login,
    Monitoring,
    Policymaker,
    Administrator,
}

impl Route {
    /// Returns the route that the router chooses for a request. As in the router, the path is
    /// matched before the method, and a literal segment takes precedence over a parameter.
    pub(crate) fn find(method: &Method, path: &str) -> Option<&'static Self> {
        let method = match MethodFilter::try_from(method.clone()).ok()? {
            MethodFilter::HEAD => MethodFilter::GET,
            other => other,
        };
        let parameters = |path: &'static str| path.split('/').map(|part| part.starts_with('{'));
        let matching = ROUTES.iter().filter(|route| matches(route.path, path));
        let best = matching.min_by(|a, b| parameters(a.path).cmp(parameters(b.path)))?;
        ROUTES
            .iter()
            .find(|route| route.path == best.path && route.method == method)
    }

    /// Checks the login and the tag, and then runs the handler with its extractors.
    pub(crate) async fn serve(&self, admin: Admin, request: Request) -> Reply {
        let (mut parts, body) = request.into_parts();
        let is_private_docs = ["/api/docs", "/api/openapi.json"].contains(&self.path)
            && admin.node.settings.disables("public_api_docs");
        if self.access != Access::Public || is_private_docs {
            let caller = Caller::from_request_parts(&mut parts, &admin).await?;
            match self.access {
                Access::Public | Access::Login => {}
                Access::Monitoring => caller.monitor()?,
                Access::Policymaker => caller.policymaker()?,
                Access::Administrator => caller.administrator()?,
            }
        }
        let request = Request::from_parts(parts, body);
        match recorder::action_of(self.method, self.path) {
            Some(action) => recorder::serve(action, self.handler, admin, request).await,
            None => Ok((self.handler)(request, admin).await),
        }
    }
}

/// Whether a path matches a pattern. `{name}` matches one segment, and `**` any number of them.
pub(crate) fn matches(pattern: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for part in pattern.split('/') {
        match (part, segments.next()) {
            ("**", _) => return true,
            (_, Some(segment)) if part.starts_with('{') || part == segment => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}
