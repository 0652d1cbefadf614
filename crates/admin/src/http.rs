//! The management API: RabbitMQ's paths and bodies, as a thin layer over the rest of this crate.
//!
//! [`routes::ROUTES`] lists every route with its handler, required tag and cluster rule. The login
//! and the tag are checked before a handler's extractors run. Work that may wait for the disk or
//! visit many objects runs in [`reply::blocking`]. The same router is served on the `http` port and
//! on the data directory's socket (ADR 0020).

mod admin;
mod amqp1_sessions;
mod auth;
mod backup;
mod binding_copy;
mod bindings;
mod body;
mod body_memory;
mod browser;
mod caller;
mod capture;
mod catalog;
mod cause;
mod change;
mod channels;
mod client_io;
mod cluster;
mod cluster_operations;
mod collections;
mod connections;
mod console;
mod consumers;
mod control;
mod dead_letters;
mod definitions;
mod delays;
mod delegate;
mod dispatch;
mod docs;
mod doctor;
mod effective;
mod error;
mod exchanges;
mod explain;
mod feature_flags;
mod fields;
mod health;
mod ingest_rules;
mod join_tokens;
mod limits;
mod links;
mod list;
mod live;
mod login;
mod maintenance;
mod message_filter;
mod messages;
mod metrics;
mod mqtt_retained;
mod mqtt_sessions;
mod nodes;
mod oauth2;
mod overview;
mod parameters;
mod payload;
mod peek;
mod permissions;
mod policies;
mod previews;
mod process;
pub(crate) mod properties;
mod query;
mod queue_snapshot;
mod queues;
mod quorum_status;
mod quota;
mod rates;
mod read_request;
mod replay;
mod reply;
mod retained_payloads;
mod rights;
mod routes;
mod scan;
#[cfg(test)]
mod schemas;
mod serve;
mod sessions;
mod slots;
mod socket;
mod stats;
mod streams;
mod topology;
mod unroutable;
mod unsupported;
mod users;
mod verify;
mod vhosts;
mod watermarks;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::on;
use tower_service::Service as _;

pub use admin::Admin;
pub use metrics::metrics_router;
pub use serve::{Peer, Service};
pub use slots::Slot;
pub use socket::{Socket, stats_socket};

use error::ApiError;

/// What every resource needs.
mod prelude {
    pub(super) use std::sync::Arc;

    pub(super) use axum::extract::State;
    pub(super) use axum::http::StatusCode;
    pub(super) use serde::{Deserialize, Serialize};
    pub(super) use serde_json::{Value, json};

    pub(super) use super::Admin;
    pub(super) use super::body::{Body, read_body};
    pub(super) use super::caller::Caller;
    pub(super) use super::error::ApiError;
    pub(super) use super::query::{Path, Query};
    pub(super) use super::reply::{Reply, blocking, created, no_content, ok};
    #[cfg(test)]
    pub(super) use super::{schemas, schemas::Listing};
    pub(super) use menzil_node::driver::Node;
}

/// The whole API of that node. A member of a cluster also begins to answer other nodes.
pub fn router(admin: &Admin) -> Router {
    // Building the routes takes time and memory, so it waits for the first request.
    let (state, built) = (admin.clone(), Arc::new(tokio::sync::OnceCell::new()));
    let router = Router::new().fallback(async move |request: axum::extract::Request| {
        let build = || tokio::task::spawn_blocking(move || handlers(state));
        match built.get_or_try_init(build).await {
            Ok(handlers) => handlers.clone().call(request).await.into_response(),
            Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    });
    let router = dispatch::around(admin, router);
    let watchable = live::Watchable(router.clone());
    router.layer(axum::Extension(watchable))
}

fn handlers(admin: Admin) -> Router {
    let mut router = Router::new();
    for route in routes::ROUTES {
        let serve = move |State(admin), request| route.serve(admin, request);
        router = router.route(route.path, on(route.method, serve));
    }
    unsupported::add_refusals(router)
        .fallback(async || ApiError::not_found())
        .method_not_allowed_fallback(other_method)
        .with_state(admin)
}

/// The router adds the header `Allow`, which is all that `OPTIONS` asks for.
async fn other_method(method: Method) -> reply::Reply {
    if method == Method::OPTIONS {
        return Ok(StatusCode::OK.into_response());
    }
    Err(ApiError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method_not_allowed",
        "the Allow header lists the methods that this path supports",
    ))
}
