//! Routes, and the guards that every request passes on the way to its handler (ADR 0046).
//!
//! The guards check the login, the user's tag, the cluster's feature level and the request's
//! options, and write the audit record. A feature level numbers a set of features that all nodes of
//! a cluster support. The catalog is the store of users, permissions, virtual hosts and parameters.

mod control;
pub(super) mod effect;
pub(super) mod fields;
pub(super) mod options;
mod table;

use std::collections::BTreeMap;
use std::pin::Pin;

use axum::body::{Body as RequestBody, HttpBody as _};
use axum::extract::{FromRequestParts as _, Request};
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::MethodFilter;
use percent_encoding::percent_decode_str;

use crate::http::audit::pending::PendingRecord;
use crate::http::audit::recorder;
use crate::http::budget::Budget;
use crate::http::cluster::dispatch::DispatchRule;
use crate::http::prelude::*;
use effect::{AuditMode, Effect};
use options::{OptionCheck, Options};
pub(crate) use table::ROUTES;

/// The largest body that is checked on an async thread. A larger one uses a blocking thread.
const INLINE_BODY_BYTES_MAX: usize = 16 << 10;

/// One row of [`ROUTES`].
pub(crate) struct Route {
    /// The HTTP method. A route for `GET` also serves `HEAD`.
    pub(crate) method: MethodFilter,
    pub(crate) path: &'static str,
    /// The handler is private, so that no request reaches it without passing the guards.
    handler: Handler,
    access: Access,
    /// Which nodes of a cluster answer the request.
    pub(crate) dispatch_rule: DispatchRule,
    /// Whether the route reads, exports, changes or destroys data, and how it is audited.
    pub(crate) effect: Effect,
    /// Which memory limits apply to the response.
    pub(crate) budget: Budget,
    /// The feature level that a cluster needs for this route.
    feature_level: u32,
    /// The feature level that the answering node must support, because earlier releases lack the
    /// route.
    pub(crate) node_level: u32,
    /// Whether a node that is cut off from the catalog's leader still serves the route, with the
    /// users and permissions that it last knew.
    pub(crate) is_diagnostic: bool,
    /// Returns an API description with only this route. `None` for an undocumented route.
    #[cfg(test)]
    pub(crate) describe: Option<fn() -> utoipa::openapi::OpenApi>,
}

/// One type for all handlers, so that axum's generic routing code is compiled only once.
type Handler = fn(Request, Admin) -> Pin<Box<dyn Future<Output = Response> + Send>>;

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
        // `false` sorts first, so the minimum is the path that has a literal where the others have
        // a parameter.
        let parameter_flags =
            |path: &'static str| path.split('/').map(|part| part.starts_with('{'));
        let matching = ROUTES.iter().filter(|route| matches(route.path, path));
        let best = matching.min_by(|a, b| parameter_flags(a.path).cmp(parameter_flags(b.path)))?;
        ROUTES
            .iter()
            .find(|route| route.path == best.path && route.method == method)
    }

    /// Applies the guards, and then runs the handler with its extractors.
    pub(crate) async fn serve(&'static self, admin: Admin, request: Request) -> Reply {
        let (mut parts, body) = request.into_parts();
        let body = self.admit(&admin, &mut parts, body).await?;
        let record = self.audit_record(&admin.node, &parts);
        let request = Request::from_parts(parts, body);
        let serve = self
            .budget
            .serve(&self.effect, self.handler, request, admin.clone());
        let handler = Box::pin(serve);
        Ok(match (&self.effect, record) {
            (Effect::Reads, _) | (Effect::Exports(_), None) => handler.await,
            (Effect::Exports(_), Some(record)) => recorder::run_export(record, handler).await,
            (Effect::Changes(action) | Effect::Destroys(action), record) => {
                let old_catalog = admin.node.catalog.read();
                let response = match record {
                    Some(record) => recorder::run_change(record, action, handler).await,
                    None => handler.await,
                };
                // If the request changed permissions, shovels and other links must obey them before
                // the response is sent.
                admin.links.apply_permission_changes(&old_catalog).await;
                response
            }
        })
    }

    /// Checks the login, the tag, the feature level and the options. Returns the body.
    pub(crate) async fn admit(
        &'static self,
        admin: &Admin,
        parts: &mut Parts,
        body: RequestBody,
    ) -> Result<RequestBody, ApiError> {
        self.check_access(admin, parts).await?;
        check_feature_level(&admin.node, self.feature_level, "to", self.path)?;
        let Some(action) = self.effect.action() else {
            return Ok(body);
        };
        let check = OptionCheck {
            route: self.path,
            effect: &self.effect,
            action,
            options: self.options_in_uri(parts),
        };
        for field in action.fields {
            let is_given = check.options.query.values(field.name).next().is_some();
            if is_given {
                check_feature_level(&admin.node, field.feature_level, "with", field.name)?;
            }
        }

        let declared_bytes = body.size_hint().upper().unwrap_or(u64::MAX);
        // The handler reads a large streamed body itself, so only the URL is checked here.
        if action.is_streamed() && declared_bytes > INLINE_BODY_BYTES_MAX as u64 {
            parts.extensions.insert(check.run(&[])?);
            return Ok(body);
        }
        let request = Request::from_parts(parts.clone(), body);
        let body = read_body(&admin.node, request, action.body_bytes_max).await?;
        let options = if body.len() <= INLINE_BODY_BYTES_MAX {
            check.run(&body)?
        } else {
            let body = body.clone();
            run_blocking(move || check.run(&body)).await?
        };
        parts.extensions.insert(options);
        Ok(body.into())
    }

    async fn check_access(&self, admin: &Admin, parts: &mut Parts) -> Result<(), ApiError> {
        let is_private_docs = ["/api/docs", "/api/openapi.json"].contains(&self.path)
            && admin.node.settings.is_feature_disabled("public_api_docs");
        if self.access == Access::Public && !is_private_docs {
            return Ok(());
        }
        let caller = Caller::from_request_parts(parts, admin).await?;
        match self.access {
            Access::Public | Access::Login => Ok(()),
            Access::Monitoring => caller.require_monitoring(),
            Access::Policymaker => caller.require_policymaker(),
            Access::Administrator => caller.require_administrator(),
        }
    }

    fn options_in_uri(&self, parts: &Parts) -> Options {
        let path = self
            .path
            .split('/')
            .zip(parts.uri.path().split('/'))
            .filter_map(|(part, segment)| {
                let name = part.strip_prefix('{')?.strip_suffix('}')?;
                let value = percent_decode_str(segment).decode_utf8_lossy();
                Some((name, value.into_owned()))
            });
        Options {
            path: path.collect(),
            query: Query::parse(parts.uri.query().unwrap_or_default().as_bytes()),
            body: BTreeMap::new(),
        }
    }

    /// Prepares the audit record of an admitted request. Returns `None` if the request has no
    /// effect or other code records it.
    fn audit_record(&self, node: &Arc<Node>, parts: &Parts) -> Option<PendingRecord> {
        let action = self.effect.action()?;
        let options: &Options = parts.extensions.get()?;
        let has_no_effect = parts.method == Method::HEAD || options.is_dry_run(action);
        if has_no_effect || action.audit_mode == AuditMode::Delegated {
            return None;
        }
        let caller = parts.extensions.get()?;
        recorder::prepare_record(node, caller, action, options)
    }
}

/// Fails unless all nodes support `level`. The last two arguments word the error, as in "requests
/// to PATH" or "requests with OPTION".
fn check_feature_level(
    node: &Node,
    level: u32,
    preposition: &str,
    subject: &str,
) -> Result<(), ApiError> {
    // Every release supports level 1. That level is not looked up, because a node that has not
    // joined its cluster yet knows no level.
    if level == 1 || node.has_feature_level(level) {
        return Ok(());
    }
    Err(ApiError::bad_request(format_args!(
        "requests {preposition} {subject} need feature level {level}: finish upgrading the cluster"
    )))
}

/// Returns whether a path matches a pattern. `{name}` matches one segment, and `**` any number of
/// them.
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
