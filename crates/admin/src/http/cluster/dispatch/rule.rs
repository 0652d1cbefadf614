//! Determines which nodes of a cluster answer a request.
//!
//! The catalog is the store of users, permissions, virtual hosts and parameters. Every node has a
//! copy of it, but only the leader of a virtual host can answer for its queues.

use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;

use super::unmatched;
use crate::http::request::query::Query;
use crate::http::routes::Route;

/// The nodes that answer the requests of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DispatchRule {
    /// This node: the route concerns the catalog or the node itself.
    Local,
    /// The leader of the path's `{vhost}`.
    Leader,
    /// As `Leader`, for a handler that succeeds only after its own commit. The response is sent
    /// even if the leadership ends afterwards, because the response may hold the only copy of a
    /// message.
    Committing,
    /// The leader of the body's `vhost`.
    LeaderOfBody,
    /// The node that the path's `{node}` names.
    Node,
    /// Several nodes, whose responses are merged.
    All(MergeStrategy),
}

/// How the responses of several nodes, called parts, are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MergeStrategy {
    /// The parts are lists, which are sorted by these fields by default; see
    /// [`crate::http::response::list::ListPart`].
    List(&'static [&'static str]),
    /// The response is this node's object, in which one list has the items of all leaders. The
    /// first string names that list, and the second names the field by which its items are sorted.
    Concatenated(&'static str, &'static str),
    /// This node's overview, with the totals of all nodes.
    Totals,
    /// The problems that the self-diagnosis of each node has found.
    Findings,
    /// The alerts for which each node is responsible.
    Alerts,
    /// The request concerns one client connection, and the node that has it supplies the response.
    Owner,
    /// Every node executes the request.
    Each,
}

impl MergeStrategy {
    /// Returns whether each part covers the virtual hosts that its node leads.
    pub(super) fn is_by_vhost(self) -> bool {
        matches!(self, Self::List(_) | Self::Concatenated(..) | Self::Totals)
    }

    /// Returns whether a node that leads none of the caller's virtual hosts has a part too.
    pub(super) fn needs_every_node(self) -> bool {
        !matches!(self, Self::List(_) | Self::Concatenated(..))
    }
}

/// Returns a request's rule, and the name of the virtual host or node that the rule refers to. The
/// name is empty if the rule needs none.
pub(super) fn classify(method: &Method, uri: &Uri) -> (DispatchRule, String) {
    let path = uri.path();
    let (rule, pattern) = match Route::find(method, path) {
        Some(route) => (route.dispatch_rule, route.path),
        None => unmatched::rule(method, path),
    };
    let query = || Query::parse(uri.query().unwrap_or_default().as_bytes());
    let parameter = |name| {
        let (_, value) = pattern
            .split('/')
            .zip(path.split('/'))
            .find(|(part, _)| *part == name)
            .unwrap_or_default();
        percent_decode_str(value).decode_utf8_lossy().into_owned()
    };
    let rule = match (rule, path) {
        (DispatchRule::Leader | DispatchRule::Committing, _) => {
            return (rule, parameter("{vhost}"));
        }
        (DispatchRule::Node, _) => return (rule, parameter("{node}")),
        // The overview of a single virtual host needs only its leader.
        (DispatchRule::All(MergeStrategy::Totals), _) => match query().text("vhost") {
            Some(vhost) => return (DispatchRule::Leader, vhost.to_owned()),
            None => rule,
        },
        // Only the node that has a connection knows the consumers of that connection.
        (DispatchRule::All(_), "/api/consumers") if query().text("connection").is_some() => {
            DispatchRule::All(MergeStrategy::Owner)
        }
        // The commands under `/api/control` share a route, but these three do not concern a single
        // virtual host.
        (DispatchRule::LeaderOfBody, "/api/control/import") => DispatchRule::Local,
        (DispatchRule::LeaderOfBody, "/api/control/policies") => {
            DispatchRule::All(MergeStrategy::Concatenated("policies", "vhost"))
        }
        (DispatchRule::LeaderOfBody, "/api/control/stats") => {
            DispatchRule::All(MergeStrategy::Concatenated("virtual_hosts", "name"))
        }
        _ => rule,
    };
    (rule, String::new())
}

/// Returns whether a request is served even if this node's copy of the users and permissions may be
/// out of date, so that an operator can diagnose a cluster without a quorum.
pub(super) fn is_diagnostic(method: &Method, uri: &Uri) -> bool {
    match Route::find(method, uri.path()) {
        Some(route) => route.is_diagnostic,
        None => unmatched::is_diagnostic(method, uri.path()),
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::MethodFilter;

    use super::*;
    use crate::http::routes::ROUTES;

    #[test]
    fn every_route_is_classified_and_captures_its_own_parameter() {
        assert!(ROUTES.len() > 100);
        for route in ROUTES {
            let method = [
                Method::GET,
                Method::PUT,
                Method::POST,
                Method::PATCH,
                Method::DELETE,
            ]
            .into_iter()
            .find(|method| MethodFilter::try_from(method.clone()).unwrap() == route.method)
            .unwrap();
            let uri = route.path.replace('{', "%7B").replace('}', "%7D");
            let name = match route.dispatch_rule {
                DispatchRule::Leader | DispatchRule::Committing => "{vhost}",
                DispatchRule::Node => "{node}",
                DispatchRule::Local | DispatchRule::LeaderOfBody | DispatchRule::All(_) => "",
            };
            assert_eq!(
                classify(&method, &uri.parse().unwrap()),
                (route.dispatch_rule, name.to_owned()),
                "{method} {}",
                route.path
            );
        }
    }

    #[test]
    fn an_unknown_path_has_no_route_and_is_answered_locally() {
        let uri = Uri::from_static("/api/new/%2F");
        assert!(Route::find(&Method::GET, uri.path()).is_none());
        assert_eq!(
            classify(&Method::GET, &uri),
            (DispatchRule::Local, String::new())
        );
    }

    #[test]
    fn a_literal_segment_takes_precedence_over_a_parameter() {
        let find = |method, path| Route::find(&method, path).map(|route| route.path);
        let path = "/api/queues/detailed";
        assert_eq!(find(Method::HEAD, path), Some(path));
        assert_eq!(
            find(Method::GET, "/api/queues/a"),
            Some("/api/queues/{vhost}")
        );
        assert_eq!(find(Method::PUT, "/api/users/bulk-delete"), None);
    }
}
