//! Which nodes of a cluster answer each route.
//!
//! A pattern is a path below `/api/`, optionally preceded by a method. `*` matches one segment, `{}`
//! captures one, and `**` matches the rest, which may be empty. The first matching pattern applies.

use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;

use crate::http::query::Query;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Route {
    /// This node: the route concerns the catalog or the node itself.
    #[default]
    Local,
    /// The leader of the captured virtual host.
    Leader,
    /// As `Leader`, for a handler that succeeds only after its own commit. Its response must not be
    /// withheld afterwards, because it may hold the only copy of a message.
    Committing,
    /// The leader of the body's `vhost`.
    LeaderOfBody,
    /// The node with the captured name.
    Node,
    All(Merge),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// A list with this default order; see [`crate::http::list::Part`].
    List(&'static [&'static str]),
    /// This node's object, with the first field's list from all leaders, ordered by the second.
    Concatenated(&'static str, &'static str),
    /// This node's overview, with the totals of all nodes.
    Totals,
    /// The doctor's findings on all nodes.
    Findings,
    /// The answer of the node that has the connection.
    Owner,
    /// Every node carries it out.
    Each,
}

impl Merge {
    /// Whether each part covers the virtual hosts that its node leads.
    pub(super) fn is_by_vhost(self) -> bool {
        matches!(self, Self::List(_) | Self::Concatenated(..) | Self::Totals)
    }

    /// Whether a node that leads none of the caller's virtual hosts has a part too.
    pub(super) fn needs_every_node(self) -> bool {
        !matches!(self, Self::List(_) | Self::Concatenated(..))
    }
}

const ROUTES: &[(Route, &[&str])] = &[
    (
        Route::All(Merge::List(&["vhost"])),
        &[
            "GET bindings",
            "GET delayed-exchanges",
            "GET exchanges",
            "GET federation-links",
            "GET ingest-rules",
            "GET mqtt/bridges",
            "GET operator-policies",
            "GET parameters",
            "GET parameters/*",
            "GET policies",
            "GET queues",
            "GET queues/detailed",
            "GET shovels",
        ],
    ),
    (
        Route::All(Merge::List(&["name"])),
        &[
            "GET channels",
            "GET connections",
            "GET connections/username/*",
            "GET stream/connections",
            "GET vhosts",
        ],
    ),
    (
        Route::All(Merge::List(&["queue.vhost"])),
        &[
            "GET consumers",
            "GET stream/consumers",
            "GET stream/publishers",
        ],
    ),
    (
        Route::All(Merge::List(&["client_id", "vhost"])),
        &["GET mqtt/sessions"],
    ),
    (
        Route::All(Merge::List(&["-is_holding", "-messages_ready", "vhost"])),
        &["GET dead-letter-queues"],
    ),
    (
        Route::All(Merge::List(&["-dropped_rate", "-dropped", "vhost"])),
        &["GET unroutable"],
    ),
    (
        Route::All(Merge::Concatenated("virtual_hosts", "name")),
        &["GET stats", "POST control/stats"],
    ),
    (
        Route::All(Merge::Concatenated("policies", "vhost")),
        &["POST control/policies"],
    ),
    (Route::All(Merge::Totals), &["GET overview"]),
    (Route::All(Merge::Findings), &["GET doctor"]),
    (
        Route::All(Merge::Each),
        &["DELETE connections/username/*", "DELETE reset"],
    ),
    (
        Route::All(Merge::Owner),
        &[
            "GET channels/*",
            "GET connections/*",
            "DELETE connections/*",
            "GET connections/*/channels",
            "GET connections/*/sessions",
        ],
    ),
    (
        Route::Node,
        &["auth/attempts/{}", "reset/{}", "vhosts/*/start/{}"],
    ),
    (
        Route::Committing,
        &["POST exchanges/{}/*/publish", "POST queues/{}/*/get"],
    ),
    (Route::Local, &["POST control/import"]),
    (Route::LeaderOfBody, &["POST control/*", "POST explain"]),
    (
        Route::Leader,
        &[
            "aliveness-test/{}",
            "bindings/{}/**",
            "collections/{}/**",
            "consumers/{}",
            "dead-letter-queues/{}",
            "GET definitions/{}",
            "delayed-exchanges/{}",
            "delays/{}/**",
            "exchanges/{}/**",
            "federation-links/{}",
            "federation-links/vhost/{}/**",
            "ingest-rules/{}/**",
            "mqtt/retained/{}/**",
            "mqtt/sessions/{}/**",
            "operator-policies/{}/**",
            "GET parameters/*/{}/**",
            "policies/{}/**",
            "previews/*/{}",
            "GET queues/quorum/{}/*/status",
            "queues/{}/**",
            "shovels/{}",
            "shovels/vhost/{}/**",
            "sql/{}",
            "stats/queues/{}/*",
            "stream/connections/{}/**",
            "stream/consumers/{}",
            "stream/publishers/{}/**",
            "stream/super-streams/{}/*",
            "stream/{}/*/tracking",
            // It checks that the exchange exists.
            "PUT topic-permissions/{}/*",
            "topology/{}",
            "unroutable/{}",
            "GET vhosts/{}",
            "vhosts/{}/channels",
            "vhosts/{}/connections",
        ],
    ),
    (
        Route::Local,
        &[
            "auth/hash_password/*",
            "auth/verify",
            "backup/**",
            "cluster/**",
            "cluster-name",
            "definitions/**",
            "feature-flags/**",
            "global-parameters/**",
            "health/**",
            "live",
            "log-level",
            "login/**",
            "maintenance",
            "nodes/**",
            "parameters/*/*/*/**",
            "permissions/**",
            "rebalance/queues",
            "rights/*",
            "stop",
            "topic-permissions/**",
            "user-limits/**",
            "users/**",
            "version",
            "vhost-limits/**",
            "vhosts/*",
            "vhosts/*/deletion/protection",
            "vhosts/*/permissions",
            "vhosts/*/topic-permissions",
            "watermarks",
            "whoami",
        ],
    ),
];

/// What an operator needs on a node that is cut off from the catalog's leader.
const DIAGNOSTIC: &[&str] = &[
    "GET cluster/**",
    "GET docs/**",
    "GET doctor",
    "GET health/**",
    "GET healthchecks/**",
    "GET live",
    "login/**",
    "GET nodes/**",
    "GET openapi.json",
    "GET whoami",
];

/// The route with its captured name. `None` for what is not in the table, which this node answers.
pub(super) fn classify(method: &Method, uri: &Uri) -> Option<(Route, String)> {
    let Some(path) = uri.path().strip_prefix("/api/") else {
        return Some((Route::Local, String::new()));
    };
    let (route, name) = ROUTES.iter().find_map(|(route, patterns)| {
        let name = patterns
            .iter()
            .find_map(|pattern| capture(pattern, method, path))?;
        Some((*route, name))
    })?;
    let query = || Query::parse(uri.query().unwrap_or_default().as_bytes());
    if route == Route::All(Merge::Totals)
        && let Some(vhost) = query().text("vhost")
    {
        return Some((Route::Leader, vhost.to_owned()));
    }
    if path == "consumers" && query().text("connection").is_some() {
        return Some((Route::All(Merge::Owner), String::new()));
    }
    Some((
        route,
        percent_decode_str(name).decode_utf8_lossy().into_owned(),
    ))
}

/// Whether the last known users and permissions are enough. The console's pages and the metrics are
/// outside `/api/`.
pub(super) fn is_diagnostic(method: &Method, uri: &Uri) -> bool {
    uri.path().strip_prefix("/api/").is_none_or(|path| {
        DIAGNOSTIC
            .iter()
            .any(|pattern| capture(pattern, method, path).is_some())
    })
}

/// `None` unless the pattern matches. The result is empty if it captures nothing.
fn capture<'p>(pattern: &str, method: &Method, path: &'p str) -> Option<&'p str> {
    let method = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    let (wanted, pattern) = pattern.split_once(' ').unwrap_or((method, pattern));
    if wanted != method {
        return None;
    }
    let (mut segments, mut captured) = (path.split('/'), "");
    for part in pattern.split('/') {
        match (part, segments.next()) {
            ("**", _) => return Some(captured),
            ("{}", Some(segment)) => captured = segment,
            (_, Some(segment)) if part == "*" || part == segment => {}
            _ => return None,
        }
    }
    segments.next().is_none().then_some(captured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_classified_and_captures_its_own_parameter() {
        let (_, api) = crate::http::resources().split_for_parts();
        assert!(api.paths.paths.len() > 100);
        for (path, item) in api.paths.paths {
            let uri: Uri = path
                .replace('{', "%7B")
                .replace('}', "%7D")
                .parse()
                .unwrap();
            for (method, operation) in [
                (Method::GET, item.get),
                (Method::PUT, item.put),
                (Method::POST, item.post),
                (Method::PATCH, item.patch),
                (Method::DELETE, item.delete),
            ] {
                if operation.is_none() {
                    continue;
                }
                let found = classify(&method, &uri);
                let (route, name) =
                    found.unwrap_or_else(|| panic!("add {method} {path} to ROUTES"));
                let expected = match route {
                    Route::Leader | Route::Committing => "{vhost}",
                    Route::Node => "{node}",
                    Route::Local | Route::LeaderOfBody | Route::All(_) => "",
                };
                assert_eq!(name, expected, "{method} {path}");
            }
        }
    }

    #[test]
    fn an_unknown_route_is_not_classified() {
        assert_eq!(
            classify(&Method::GET, &Uri::from_static("/api/new/%2F")),
            None
        );
    }
}
