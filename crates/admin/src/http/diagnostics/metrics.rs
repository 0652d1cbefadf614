//! `/metrics`: serves Prometheus metrics on the API port and on the separate metrics port.
//!
//! The API port requires the `monitoring` tag. The metrics port requires it only if the setting
//! `metrics_login` is on.

use axum::extract::FromRequestParts;
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::IntoResponse as _;
use axum::routing::get;
use axum::{Extension, Router};
use menzil_base::config::normalize_url_path;

use crate::http::prelude::*;
use crate::http::transport::quota::{Quota, QuotaKey, RequestPermit};
use crate::metrics::{self, DetailFilter, Scope};

/// Returns the router of the metrics port.
pub fn metrics_router(admin: &Admin) -> Router {
    let mut router = Router::new()
        .route("/metrics", get(default_metrics))
        .route("/metrics/{scope}", get(scoped_metrics));
    let configured_path = &admin.node.settings.metrics_path;
    let path = normalize_url_path(configured_path);
    if !configured_path.is_empty() && path != "/metrics" {
        router = router
            .route(
                if path.is_empty() { "/" } else { &path },
                get(default_metrics),
            )
            .route(&format!("{path}/{{scope}}"), get(scoped_metrics));
    }
    router
        .fallback(async || ApiError::not_found())
        .with_state(admin.clone())
}

async fn default_metrics(_: Scraper, State(admin): State<Admin>) -> Reply {
    let scope = if admin.node.settings.metrics_per_object {
        Scope::PerObject
    } else {
        Scope::Aggregated
    };
    scrape(admin, scope).await
}

async fn scoped_metrics(
    _: Scraper,
    State(admin): State<Admin>,
    permit: Extension<RequestPermit>,
    Path(name): Path<String>,
    query: Query,
) -> Reply {
    // Per-object responses can be large, so all scrapers share one limit on concurrent requests.
    permit
        .acquire(
            &Quota::get_or_create(&admin.node, QuotaKey::Scrapers),
            &Method::GET,
        )
        .await;
    scrape(admin, parse_scope(&name, &query)?).await
}

/// A request that may read the metrics port.
struct Scraper;

impl FromRequestParts<Admin> for Scraper {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        if admin.node.settings.metrics_login {
            Caller::from_request_parts(parts, admin)
                .await?
                .require_monitoring()?;
        }
        Ok(Self)
    }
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
    scrape(admin, parse_scope(&name, &query)?).await
}

fn parse_scope(name: &str, query: &Query) -> Result<Scope, ApiError> {
    let values = |key| query.values(key).map(str::to_owned).collect();
    match name {
        "per-object" => Ok(Scope::PerObject),
        "detailed" => Ok(Scope::Detailed(DetailFilter {
            groups: values("family"),
            virtual_hosts: values("vhost"),
            queues: values("queue"),
        })),
        _ => Err(ApiError::not_found()),
    }
}

async fn scrape(admin: Admin, scope: Scope) -> Reply {
    let monitor = Arc::clone(&admin.backups.monitor);
    let lock = admin.scrape_lock;
    let text = metrics::scrape(admin.node, admin.ingest, admin.links, monitor, lock, scope)
        .await
        .map_err(ApiError::internal)?;
    Ok((
        [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        text,
    )
        .into_response())
}
