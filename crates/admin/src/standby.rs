//! The HTTP interface of a *standby*: a process that keeps a copy of a backup up to date until it
//! is *promoted* to a normal server. It has no user accounts.
//!
//! Invariant: only a client of the Unix socket in the data directory can promote the standby. The
//! TCP port serves only metrics.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use menzil_backup::{PromotionOptions, RestoreOutcome, Standby, format_time};
use menzil_node::auth::access::Identity;
use menzil_node::metadata::catalog::audit::{Actor, LOCAL_SOCKET, SystemUser};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::http::request::body::{parse, read_bounded};
use crate::http::{Socket, system_user};

const CONNECTIONS_MAX: usize = 64;
const BODY_BYTES_MAX: usize = 64 << 10;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);
const METRICS_HEADERS: [(&str, &str); 1] = [("content-type", "text/plain; version=0.0.4")];

/// A request for a promotion.
pub struct PromotionRequest {
    /// The user who requests the promotion, for the audit trail.
    pub requested_by: Actor,
    pub options: PromotionOptions,
    pub outcome: oneshot::Sender<Result<RestoreOutcome, String>>,
}

#[derive(Clone)]
enum Access {
    /// A client of the Unix socket, with the channel for promotions and its operating system user.
    ControlSocket(mpsc::Sender<PromotionRequest>, Option<SystemUser>),
    /// A client of the TCP port, with the path at which metrics are served.
    Metrics(Arc<str>),
}

/// Answers commands until the future is dropped.
pub async fn serve_socket(
    socket: Socket,
    standby: Arc<Standby>,
    promotions: mpsc::Sender<PromotionRequest>,
) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, _)) = socket.listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
            continue;
        };
        let user = system_user::from_socket(&stream).await;
        let access = Access::ControlSocket(promotions.clone(), user);
        spawn_connection(stream, slot, &standby, access);
    }
}

/// Answers scrapes at `path` until the future is dropped, which frees the port.
pub async fn serve_metrics(listener: TcpListener, standby: Arc<Standby>, path: Arc<str>) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
            continue;
        };
        spawn_connection(stream, slot, &standby, Access::Metrics(Arc::clone(&path)));
    }
}

/// Spawns a task that serves one request and closes the connection, so that no connection outlives
/// the standby.
fn spawn_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    slot: OwnedSemaphorePermit,
    standby: &Arc<Standby>,
    access: Access,
) {
    let standby = Arc::clone(standby);
    let service = service_fn(move |request| answer(request, Arc::clone(&standby), access.clone()));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    tokio::spawn(async move {
        // A failure concerns only the client.
        let _ = connection.await;
        drop(slot);
    });
}

async fn answer(
    request: Request<Incoming>,
    standby: Arc<Standby>,
    access: Access,
) -> Result<Response, Infallible> {
    let (head, body) = request.into_parts();
    // Read the body on every route, because a client fails if the connection closes while it sends.
    let body = match read_bounded(Body::new(body), BODY_BYTES_MAX, None).await {
        Ok(body) => body,
        Err(error) => return Ok(error.into_response()),
    };
    let path = head.uri.path();
    let status = standby.status();
    Ok(match (access, head.method, path) {
        (Access::Metrics(metrics_path), Method::GET, _)
            if *metrics_path == *path || path == "/metrics" =>
        {
            metrics_response(status.lag, status.is_ready)
        }
        // A standby has no detailed metrics, but an error would make Prometheus report it as down.
        (Access::Metrics(_), Method::GET, _) if path.ends_with("/detailed") => {
            (METRICS_HEADERS, "").into_response()
        }
        (Access::ControlSocket(..), Method::GET, "/api/standby") => axum::Json(json!({
            "url": status.url,
            "backup": status.backup,
            "is_ready": status.is_ready,
            "lag_seconds": (status.lag.as_secs_f64() * 1000.0).round() / 1000.0,
            "restored_until": status.time_ms.map(format_time),
            "error": status.error,
            "warnings": status.warnings,
        }))
        .into_response(),
        (Access::ControlSocket(promotions, user), Method::POST, "/api/standby/promote") => {
            let is_query_empty = head.uri.query().is_none_or(str::is_empty);
            match parse(&body) {
                Ok(options) if is_query_empty => promote(&promotions, options, user).await,
                Ok(_) | Err(_) => refusal(
                    StatusCode::BAD_REQUEST,
                    "a promotion has no options other than these fields of its body: allow_lag \
                     and partial (true or false), and from (a backup's ID)",
                ),
            }
        }
        _ => refusal(
            StatusCode::SERVICE_UNAVAILABLE,
            "this server is a standby, and serves nothing until `menzil ctl promote`",
        ),
    })
}

fn metrics_response(lag: Duration, is_ready: bool) -> Response {
    let text = format!(
        "# HELP menzil_standby_lag_seconds Time since the standby last had everything in the backup\n\
         # TYPE menzil_standby_lag_seconds gauge\nmenzil_standby_lag_seconds {:.3}\n\
         # HELP menzil_standby_ready Whether the standby can be promoted\n\
         # TYPE menzil_standby_ready gauge\nmenzil_standby_ready {}\n",
        lag.as_secs_f64(),
        u8::from(is_ready)
    );
    (METRICS_HEADERS, text).into_response()
}

async fn promote(
    promotions: &mpsc::Sender<PromotionRequest>,
    options: PromotionOptions,
    system_user: Option<SystemUser>,
) -> Response {
    let requested_by = Actor {
        user: Identity::data_dir_owner().name,
        protocol: Some(LOCAL_SOCKET),
        address: None,
        system_user,
    };
    let (sender, outcome) = oneshot::channel();
    let promotion = PromotionRequest {
        requested_by,
        options,
        outcome: sender,
    };
    // If sending fails, `sender` is dropped, which the last arm below reports.
    let _ = promotions.send(promotion).await;
    match outcome.await {
        Ok(Ok(restored)) => {
            let time = format_time(restored.time_ms);
            axum::Json(json!({"restored_until": time, "warnings": restored.warnings}))
                .into_response()
        }
        Ok(Err(reason)) => refusal(StatusCode::CONFLICT, &reason),
        Err(_) => refusal(
            StatusCode::CONFLICT,
            "the standby has been promoted or is stopping",
        ),
    }
}

fn refusal(status: StatusCode, reason: &str) -> Response {
    let error = status
        .canonical_reason()
        .unwrap_or_default()
        .to_lowercase()
        .replace(' ', "_");
    (
        status,
        axum::Json(json!({"error": error, "reason": reason})),
    )
        .into_response()
}
