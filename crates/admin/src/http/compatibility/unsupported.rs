//! Routes for RabbitMQ features that Menzil does not have. Lists are empty, so that monitoring
//! agents keep working; every other route returns 404 with the reason.

use axum::Router;
use axum::routing::any;

use crate::http::prelude::*;

pub(crate) async fn empty_list(query: Query) -> Reply {
    query.list_response(Vec::<Value>::new())
}

/// Adds the paths that refuse every method, after checking the login.
pub(crate) fn add_routes(mut router: Router<Admin>) -> Router<Admin> {
    for (reason, paths) in REASONS {
        for path in paths {
            let refusal = async move |_: Caller| {
                ApiError::new(StatusCode::NOT_FOUND, "not_supported", reason)
            };
            router = router.route(&format!("/api/{path}"), any(refusal));
        }
    }
    router
}

const REASONS: [(&str, &[&str]); 5] = [
    (
        "run `menzil server --print-config` to show the settings",
        &["config/effective"],
    ),
    (
        "replicas belong to a virtual host, and cannot be changed for a single queue",
        &[
            "queues/{vhost}/{name}/actions",
            "queues/quorum/{vhost}/{name}/replicas/{action}",
            "queues/quorum/replicas/on/{node}/{action}",
        ],
    ),
    (
        "Menzil has no Erlang runtime",
        &[
            "top/{*rest}",
            "process/{pid}",
            "nodes/{node}/memory/{*rest}",
        ],
    ),
    (
        "the user who declared a queue is not recorded",
        &["users/{name}/queues"],
    ),
    (
        "trace files are not supported; bind a queue to amq.rabbitmq.trace instead",
        &[
            "traces",
            "traces/{*rest}",
            "trace-files",
            "trace-files/{*rest}",
        ],
    ),
];
