//! `/metrics`: needs the `monitoring` tag on the API port, and no login on the metrics port.

use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse as _;
use axum::routing::get;
use axum::{Extension, Router};

use crate::http::prelude::*;
use crate::http::transport::quota::{Party, Place, Quota};
use crate::metrics::{self, Detail, Scope};

/// All that the port of metrics serves.
pub fn metrics_router(admin: &Admin) -> Router {
    let summed = async |State(admin)| scrape(admin, Scope::Aggregated).await;
    let of_scope = async |State(admin): State<Admin>,
                          place: Extension<Place>,
                          Path(name): Path<String>,
                          query: Query| {
        place
            .take(&Quota::of(&admin.node, Party::Scrapers), &Method::GET)
            .await;
        scrape(admin, scope(&name, &query)?).await
    };
    Router::new()
        .route("/metrics", get(summed))
        .route("/metrics/{scope}", get(of_scope))
        .fallback(async || ApiError::not_found())
        .with_state(admin.clone())
}

/// Returns Prometheus metrics, aggregated over all objects.
#[cfg_attr(test, utoipa::path(get, path = "/metrics", tag = "health"))]
pub(crate) async fn metrics_summed(State(admin): State<Admin>) -> Reply {
    scrape(admin, Scope::Aggregated).await
}

/// Returns per-object metrics. `scope` is `per-object` or `detailed?family=…&vhost=…&queue=…`.
#[cfg_attr(test, utoipa::path(get, path = "/metrics/{scope}", tag = "health"))]
pub(crate) async fn metrics_of_scope(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    query: Query,
) -> Reply {
    scrape(admin, scope(&name, &query)?).await
}

fn scope(name: &str, query: &Query) -> Result<Scope, ApiError> {
    let all = |key| query.all(key).map(str::to_owned).collect();
    match name {
        "per-object" => Ok(Scope::PerObject),
        "detailed" => Ok(Scope::Detailed(Detail {
            groups: all("family"),
            virtual_hosts: all("vhost"),
            queues: all("queue"),
        })),
        _ => Err(ApiError::not_found()),
    }
}

async fn scrape(admin: Admin, scope: Scope) -> Reply {
    let text = metrics::scrape(admin.node, admin.ingest, admin.links, admin.scrapes, scope)
        .await
        .map_err(ApiError::internal)?;
    Ok((
        [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        text,
    )
        .into_response())
}
