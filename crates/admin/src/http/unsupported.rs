//! What RabbitMQ has and Menzil has not. Lists of such things are empty, so that agents which ask
//! for all go on; everything else says why it is not there.

use axum::routing::{any, get};

use super::prelude::*;

pub(super) fn routes() -> Routes {
    let mut routes = Routes::default();
    for path in EMPTY {
        let empty = async |_: Caller, query: Query| query.list(Vec::<Value>::new());
        routes = routes.route(&format!("/api/{path}"), get(empty));
    }
    for (reason, paths) in REASONS {
        for path in paths {
            let refusal = async move |_: Caller| {
                ApiError::new(StatusCode::NOT_FOUND, "not_supported", reason)
            };
            routes = routes.route(&format!("/api/{path}"), any(refusal));
        }
    }
    routes
}

const EMPTY: [&str; 14] = [
    "extensions",
    "feature-flags",
    "deprecated-features",
    "deprecated-features/used",
    "federation-links",
    "federation-links/{vhost}",
    "shovels",
    "shovels/{vhost}",
    "stream/connections",
    "stream/connections/{vhost}",
    "stream/publishers",
    "stream/publishers/{vhost}",
    "stream/consumers",
    "stream/consumers/{vhost}",
];

const REASONS: [(&str, &[&str]); 10] = [
    (
        "logins are counted by protocol; the log has the address of each refused one",
        &["auth/attempts/{node}/source"],
    ),
    (
        "settings are shown by `menzil server --print-config`",
        &["config/effective"],
    ),
    (
        "this is a single node, and queues have no replicas",
        &[
            "queues/{vhost}/{name}/actions",
            "queues/quorum/{vhost}/{name}/status",
            "queues/quorum/{vhost}/{name}/replicas/{action}",
            "queues/quorum/replicas/on/{node}/{action}",
        ],
    ),
    (
        "there are no feature flags",
        &["feature-flags/{name}/enable"],
    ),
    ("there are no streams", &["stream/{*rest}"]),
    (
        "there are no shovels and no federation",
        &["shovels/vhost/{*rest}", "federation-links/vhost/{*rest}"],
    ),
    ("there is no AMQP 1.0", &["connections/{name}/sessions"]),
    (
        "there is no Erlang runtime",
        &[
            "top/{*rest}",
            "process/{pid}",
            "nodes/{node}/memory/{*rest}",
        ],
    ),
    ("who declared a queue is not kept", &["users/{name}/queues"]),
    (
        "traces are not written to files: consume from amq.rabbitmq.trace",
        &[
            "traces",
            "traces/{*rest}",
            "trace-files",
            "trace-files/{*rest}",
        ],
    ),
];
