//! Builds the router from the route table.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::on;
use tower_service::Service as _;

use super::cluster::dispatch;
use super::compatibility::unsupported;
use super::diagnostics::live;
use super::response::error::ApiError;
use super::response::reply;
use super::{Admin, routes};

/// Returns the router of a node's API. A member of a cluster also starts to answer other nodes.
pub fn router(admin: &Admin) -> Router {
    // Building the routes takes time and memory, so it waits for the first request.
    let state = admin.clone();
    let lazy_router = Arc::new(tokio::sync::OnceCell::new());
    let router = Router::new().fallback(async move |request: axum::extract::Request| {
        let build = || tokio::task::spawn_blocking(move || build_router(state));
        match lazy_router.get_or_try_init(build).await {
            Ok(handlers) => handlers.clone().call(request).await.into_response(),
            Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    });
    let router = dispatch::wrap_router(admin, router);
    // `/api/live` repeats other requests, so it needs a handle to the router itself.
    let live_router = live::WatchRouter(router.clone());
    router.layer(axum::Extension(live_router))
}

fn build_router(admin: Admin) -> Router {
    let mut router = Router::new();
    for route in routes::ROUTES {
        let serve = move |State(admin), request| route.serve(admin, request);
        router = router.route(route.path, on(route.method, serve));
    }
    unsupported::add_routes(router)
        .fallback(async || ApiError::not_found())
        .method_not_allowed_fallback(answer_unsupported_method)
        .with_state(admin)
}

/// Answers a method that the path does not support. The router adds the `Allow` header, which is
/// all that `OPTIONS` needs.
async fn answer_unsupported_method(method: Method) -> reply::Reply {
    if method == Method::OPTIONS {
        return Ok(StatusCode::OK.into_response());
    }
    Err(ApiError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method_not_allowed",
        "the Allow header lists the methods that this path supports",
    ))
}
