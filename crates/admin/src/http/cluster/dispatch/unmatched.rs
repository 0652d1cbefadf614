//! Cluster rules for requests that match no route: `OPTIONS`, a wrong method, an unknown path, or
//! a path of an unsupported feature. A new route needs no entry here.
//!
//! Such a request is treated like the routes with a similar path. If those routes need a login and
//! a leader, the request needs them too before it gets its 404 or 405.

use axum::http::Method;

use super::DispatchRule;
use crate::http::routes::matches;

/// Returns the rule that says which node answers, and the first pattern that matches the path. The
/// pattern is empty if none does.
pub(super) fn rule(method: &Method, path: &str) -> (DispatchRule, &'static str) {
    let find = |patterns: &[&'static str]| {
        patterns
            .iter()
            .copied()
            .find(|pattern| matches(pattern, path))
    };
    if let Some(pattern) = find(NODE_PATTERNS) {
        return (DispatchRule::Node, pattern);
    }
    if let Some(pattern) = find(LEADER_PATTERNS) {
        return (DispatchRule::Leader, pattern);
    }
    if is_read(method)
        && let Some(pattern) = find(LEADER_READ_PATTERNS)
    {
        return (DispatchRule::Leader, pattern);
    }
    (DispatchRule::Local, "")
}

/// Returns whether the request is served even if this node's users and permissions may be stale.
pub(super) fn is_diagnostic(method: &Method, path: &str) -> bool {
    match path
        .strip_prefix("/api/")
        .and_then(|rest| rest.split('/').next())
    {
        None | Some("login") => true,
        Some("cluster" | "docs" | "health" | "healthchecks" | "nodes") => is_read(method),
        Some(_) => false,
    }
}

fn is_read(method: &Method) -> bool {
    method == Method::GET || method == Method::HEAD
}

const NODE_PATTERNS: &[&str] = &[
    "/api/auth/attempts/{node}",
    "/api/reset/{node}",
    "/api/vhosts/{vhost}/start/{node}",
];

const LEADER_READ_PATTERNS: &[&str] = &["/api/parameters/{component}/{vhost}/**"];

const LEADER_PATTERNS: &[&str] = &[
    "/api/aliveness-test/{vhost}",
    "/api/bindings/{vhost}/**",
    "/api/collections/{vhost}/**",
    "/api/consumers/{vhost}",
    "/api/dead-letter-queues/{vhost}",
    "/api/delayed-exchanges/{vhost}",
    "/api/delays/{vhost}/**",
    "/api/exchanges/{vhost}/**",
    "/api/federation-links/{vhost}",
    "/api/federation-links/vhost/{vhost}/**",
    "/api/ingest-rules/{vhost}/**",
    "/api/mqtt/retained/{vhost}/**",
    "/api/mqtt/sessions/{vhost}/**",
    "/api/operator-policies/{vhost}/**",
    "/api/policies/{vhost}/**",
    "/api/previews/{name}/{vhost}",
    "/api/queues/{vhost}/**",
    "/api/shovels/{vhost}",
    "/api/shovels/vhost/{vhost}/**",
    "/api/sql/{vhost}",
    "/api/stats/queues/{vhost}/{name}",
    "/api/stream/connections/{vhost}/**",
    "/api/stream/consumers/{vhost}",
    "/api/stream/publishers/{vhost}/**",
    "/api/stream/super-streams/{vhost}/{name}",
    "/api/stream/{vhost}/{name}/tracking",
    "/api/topology/{vhost}",
    "/api/unroutable/{vhost}",
    "/api/vhosts/{vhost}/channels",
    "/api/vhosts/{vhost}/connections",
];
