//! The routes whose successful requests are recorded in the audit trail.
//!
//! A row is `METHOD "path" => "action", fields;`. The record keeps the path's parameters and the
//! listed fields. Never list a value that may hold a secret or a part of a message. Each route
//! needs `{vhost}`, and must run on that virtual host's leader.
//!
//! Changes of the catalog, and purges and deletions of queues and exchanges, have no rows: they are
//! recorded where they are committed.

use axum::routing::MethodFilter;

use Field::{DryRun, Presence, Value};
use Source::{Query, Request, Response};

pub(crate) struct Action {
    pub(super) method: MethodFilter,
    pub(super) path: &'static str,
    pub(super) name: &'static str,
    pub(super) fields: &'static [(Source, &'static str, Field)],
}

/// Where the handler reads or writes a field. The same name elsewhere has no effect, so it must
/// not reach the record.
#[derive(Clone, Copy)]
pub(super) enum Source {
    Query,
    Request,
    Response,
}

#[derive(Clone, Copy)]
pub(super) enum Field {
    /// The value is recorded; of an array, the length.
    Value,
    /// Only `true` is recorded, if the field is given and not empty.
    Presence,
    /// If the field is true, the request changes nothing and is not recorded.
    DryRun,
}

macro_rules! actions {
    ($($method:ident $path:literal => $name:literal, $fields:expr;)*) => {
        pub(super) static ACTIONS: &[Action] = &[$(Action {
            method: MethodFilter::$method,
            path: $path,
            name: $name,
            fields: $fields,
        },)*];
    };
}

const POLICY: &[(Source, &str, Field)] = &[
    (Request, "pattern", Value),
    (Request, "apply-to", Value),
    (Request, "priority", Value),
    (Request, "definition", Value),
];

const TRANSFER: &[(Source, &str, Field)] = &[
    (Request, "dry_run", DryRun),
    (Request, "to", Value),
    (Request, "filter", Presence),
    (Request, "ids", Value),
    (Response, "affected", Value),
    (Response, "stopped", Value),
];

const OFFSET_RESET: &[(Source, &str, Field)] = &[
    (Query, "dry_run", DryRun),
    (Response, "resume_offset", Value),
    (Response, "skipped", Value),
    (Response, "repeated", Value),
];

actions! {
    PUT "/api/policies/{vhost}/{name}" => "policy.set", POLICY;
    DELETE "/api/policies/{vhost}/{name}" => "policy.cleared", &[];
    PUT "/api/operator-policies/{vhost}/{name}" => "policy.operator.set", POLICY;
    DELETE "/api/operator-policies/{vhost}/{name}" => "policy.operator.cleared", &[];
    DELETE "/api/shovels/vhost/{vhost}/{name}/restart" => "link.restarted", &[];
    DELETE "/api/federation-links/vhost/{vhost}/{id}/{node}/restart" => "link.restarted", &[];

    POST "/api/queues/{vhost}/{name}/move" => "messages.moved", TRANSFER;
    POST "/api/queues/{vhost}/{name}/copy" => "messages.copied", TRANSFER;
    POST "/api/queues/{vhost}/{name}/delete-messages" => "messages.deleted", TRANSFER;
    GET "/api/queues/{vhost}/{name}/export" => "messages.exported", &[(Query, "count", Value)];
    POST "/api/queues/{vhost}/{name}/replay"
        => "messages.replayed", &[(Request, "to", Value), (Response, "replayed", Value)];
    POST "/api/delays/{vhost}/{exchange}/cancel"
        => "delayed.deleted", &[(Response, "cancelled", Value)];
    PUT "/api/exchanges/{vhost}/{name}/capture" => "capture.started", &[];
    DELETE "/api/exchanges/{vhost}/{name}/capture" => "capture.stopped", &[];
    POST "/api/message-traces/{vhost}" => "trace.started",
        &[(Request, "kind", Value), (Request, "name", Value), (Request, "seconds", Value)];
    DELETE "/api/message-traces/{vhost}"
        => "trace.stopped", &[(Query, "kind", Value), (Query, "name", Value)];

    POST "/api/queues/{vhost}/{name}/stream/truncate"
        => "stream.truncated", &[(Request, "before", Value), (Response, "removed", Value)];
    PUT "/api/queues/{vhost}/{name}/stream/offsets/{consumer}"
        => "stream.offset.set", &[(Request, "offset", Value)];
    POST "/api/queues/{vhost}/{name}/stream/offsets/{consumer}/reset"
        => "stream.offset.reset", OFFSET_RESET;
    DELETE "/api/queues/{vhost}/{name}/stream/offsets/{consumer}" => "stream.offset.deleted", &[];
    DELETE "/api/stream/super-streams/{vhost}/{name}" => "stream.super.deleted", &[];

    DELETE "/api/mqtt/sessions/{vhost}"
        => "session.deleted", &[(Query, "away_seconds", Value), (Response, "deleted", Value)];
    DELETE "/api/mqtt/sessions/{vhost}/{client_id}" => "session.deleted", &[];
    DELETE "/api/mqtt/retained/{vhost}"
        => "retained.deleted", &[(Query, "filter", Value), (Response, "deleted", Value)];
    POST "/api/mqtt/import/{vhost}" => "session.imported", &[];

    DELETE "/api/collections/{vhost}/{name}" => "collection.deleted", &[];
    DELETE "/api/collections/{vhost}/{name}/indexes/{path}" => "collection.index.deleted", &[];
    PUT "/api/collections/{vhost}/_owner" => "collection.owner.changed", &[];
}

#[cfg(test)]
mod tests {
    use super::ACTIONS;
    use crate::http::cluster::dispatch::Rule;
    use crate::http::routes::ROUTES;

    #[test]
    fn every_action_is_a_route_of_a_virtual_hosts_leader() {
        for action in ACTIONS {
            let mut routes = ROUTES.iter();
            let route = routes.find(|one| (one.method, one.path) == (action.method, action.path));
            let is_on_leader = route.is_some_and(|route| route.rule == Rule::Leader);
            assert!(
                is_on_leader && action.path.contains("{vhost}"),
                "{}",
                action.path
            );
        }
    }
}
