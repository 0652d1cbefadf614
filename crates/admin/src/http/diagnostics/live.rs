//! `/api/live`: repeats `GET` requests for a client and sends the responses that changed.
//!
//! Each repeated request is called a watch, and the response that carries the results of a client's
//! watches is a live stream.
//!
//! Every repetition goes through the router with the caller's current rights, so a stream shows
//! exactly what separate requests would.

mod pace;

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Uri, header};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tower_service::Service as _;

use crate::http::cluster::dispatch::MISSING_VHOSTS_HEADER;
use crate::http::objects::queue_snapshot::LiveRequest;
use crate::http::prelude::*;
use crate::http::response::reply::{measure_cpu_time, streaming_response};
use crate::http::routes::Route;
use crate::http::routes::effect::Effect;
pub(crate) use pace::Throttle;
use pace::{INTERVAL_MIN, ThrottleEntry};

/// The router that serves watched requests.
#[derive(Clone)]
pub(crate) struct WatchRouter(pub(crate) Router);

/// The `data` of an event.
#[cfg(test)]
#[derive(utoipa::ToSchema)]
#[expect(dead_code, reason = "describes what `format_event` writes")]
struct LiveEvent {
    /// The position of the `watch` parameter, from 0.
    watch: usize,
    /// The status of the response.
    status: u16,
    /// The response's header `Menzil-Missing-Vhosts`, if it has one.
    missing_vhosts: Option<String>,
    /// The JSON body of the response.
    body: Value,
}

/// Streams the responses of `GET` routes as server-sent events.
///
/// Each route's response is sent at once, and again when it changes. Routes are checked every
/// second, or less often if all streams together would use more than 2 % of a core. A comment is
/// sent every second. The stream ends when the login does.
#[cfg_attr(test, utoipa::path(get, path = "/api/live", tag = "node", params(
    ("watch" = Vec<String>, Query, description = "A path with its query, such as `/api/queues?page=1`; up to 16"),
), responses(
    (status = 200, description = "An event stream", body = LiveEvent, content_type = "text/event-stream"),
)))]
pub(crate) async fn live(
    State(admin): State<Admin>,
    caller: Caller,
    query: Query,
    request: Request,
) -> Reply {
    let (mut parts, _) = request.into_parts();
    // Streams have their own limit, and must not keep the user's other requests waiting.
    parts
        .extensions
        .remove::<crate::http::transport::quota::RequestPermit>();
    let uris = parse_watches(&query)?;

    let permit = Arc::clone(&caller.quota.streams)
        .try_acquire_owned()
        .map_err(|_| {
            ApiError::unavailable("this user has too many live streams; close some console tabs")
        })?;
    let WatchRouter(router) = parts
        .extensions
        .get()
        .cloned()
        .ok_or_else(ApiError::not_found)?;
    let (events, mut receiver) = mpsc::channel(1);
    let watches = uris.into_iter().map(|uri| Watch {
        uri,
        throttle: admin.live_throttle.register(),
        checked_at: None,
        sent_hash: None,
    });
    let stream = LiveStream {
        watches: watches.collect(),
        admin,
        router,
        parts,
        caller,
        events,
    };

    tokio::spawn(async move {
        stream.run_until_shutdown().await;
        drop(permit);
    });
    let mut response = streaming_response("text/event-stream", move |cx| receiver.poll_recv(cx))?;
    // nginx would otherwise hold the events back.
    response
        .headers_mut()
        .insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

fn parse_watches(query: &Query) -> Result<Vec<Uri>, ApiError> {
    let uris = query
        .values("watch")
        .map(parse_watch)
        .collect::<Result<Vec<_>, _>>()?;
    if !(1..=WATCHES_MAX).contains(&uris.len()) {
        return Err(ApiError::bad_request(format_args!(
            "watch: give 1 to {WATCHES_MAX} paths, such as watch=/api/overview"
        )));
    }

    Ok(uris)
}

/// Parses the path of a watch. Fails if its route must not be repeated.
fn parse_watch(path: &str) -> Result<Uri, ApiError> {
    if let Some(rest) = path.strip_prefix("/api/")
        && !UNWATCHABLE.iter().any(|prefix| rest.starts_with(prefix))
        && let Ok(uri) = path.parse()
        && only_reads(&uri)
    {
        return Ok(uri);
    }
    Err(ApiError::bad_request(format_args!(
        "watch: expected a percent-encoded path under /api/, except exports, downloads, {}",
        UNWATCHABLE.join(", ")
    )))
}

fn only_reads(uri: &Uri) -> bool {
    Route::find(&Method::GET, uri.path()).is_none_or(|route| matches!(route.effect, Effect::Reads))
}

/// The state of the task that serves one live stream.
struct LiveStream {
    admin: Admin,
    router: Router,
    /// The head of the original request, whose credentials are checked again every second.
    parts: Parts,
    caller: Caller,
    watches: Vec<Watch>,
    events: mpsc::Sender<Vec<u8>>,
}

struct Watch {
    uri: Uri,
    /// The watch's share of the processor time for all streams, which sets how often it is
    /// repeated.
    throttle: ThrottleEntry,
    checked_at: Option<Instant>,
    /// The hash of the last response that was sent.
    sent_hash: Option<u64>,
}

impl Watch {
    fn is_due(&self, now: Instant) -> bool {
        self.checked_at
            .is_none_or(|checked_at| now >= checked_at + self.throttle.interval())
    }
}

#[derive(Hash)]
struct WatchResponse {
    status: StatusCode,
    missing_vhosts: Option<HeaderValue>,
    body: Bytes,
}

impl LiveStream {
    async fn run_until_shutdown(self) {
        let mut stopping = self.admin.node.stopping.subscribe();
        tokio::select! {
            () = self.run() => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    /// Repeats the watches until the client disconnects or its login ends.
    async fn run(mut self) {
        let live_request = LiveRequest {
            snapshots: Arc::clone(&self.admin.snapshots),
            stream_opened_at: std::time::Instant::now(),
        };
        let hasher = RandomState::new();
        loop {
            let now = Instant::now();
            for (index, watch) in self.watches.iter_mut().enumerate() {
                if !watch.is_due(now) {
                    continue;
                }
                // No response is built while a slow client has not read the previous one.
                let Ok(permit) = self.events.reserve().await else {
                    return;
                };
                let response = run_watch(&mut self.router, &self.caller, &live_request, &watch.uri);
                let (response, cost) = measure_cpu_time(response).await;
                // The first request cannot reuse the snapshots of queues that streams share, so its
                // cost is not typical and is not recorded.
                if watch.checked_at.is_some() {
                    watch.throttle.record_cost(cost + UNMEASURED_COST);
                }
                watch.checked_at = Some(now);

                let hash = hasher.hash_one(&response);
                if watch.sent_hash != Some(hash) {
                    watch.sent_hash = Some(hash);
                    permit.send(format_event(index, &response));
                }
            }
            sleep(INTERVAL_MIN).await;
            // Send an empty comment, because only a failed write shows that a client has gone.
            if self.events.send(b":\n\n".to_vec()).await.is_err() {
                return;
            }
            match self
                .caller
                .with_current_rights(&self.parts, &self.admin)
                .await
            {
                Ok(caller) => self.caller = caller,
                Err(_) => return,
            }
        }
    }
}

/// Runs one watch through the router. A response that is too large or is not JSON becomes a 400.
async fn run_watch(
    router: &mut Router,
    caller: &Caller,
    live_request: &LiveRequest,
    uri: &Uri,
) -> WatchResponse {
    let mut request = Request::new(axum::body::Body::empty());
    uri.clone_into(request.uri_mut());
    request.extensions_mut().insert(caller.clone());
    request.extensions_mut().insert(live_request.clone());
    let Ok(response) = router.call(request).await;
    let (head, body) = response.into_parts();
    let is_json = head
        .headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind == "application/json");
    if is_json && let Ok(body) = axum::body::to_bytes(body, BODY_BYTES_MAX).await {
        return WatchResponse {
            status: head.status,
            missing_vhosts: head.headers.get(MISSING_VHOSTS_HEADER).cloned(),
            body,
        };
    }
    let reason = "watch: the response is not JSON or is larger than 1 MiB; request a smaller page";
    let (head, body) = ApiError::bad_request(reason).into_response().into_parts();
    let body = axum::body::to_bytes(body, BODY_BYTES_MAX).await;
    WatchResponse {
        status: head.status,
        missing_vhosts: None,
        body: body.unwrap_or_default(),
    }
}

/// Formats a server-sent event. Compact JSON has no line breaks, so it fits in one `data` line.
fn format_event(watch: usize, response: &WatchResponse) -> Vec<u8> {
    let status = response.status.as_u16();
    let missing = response
        .missing_vhosts
        .as_ref()
        .map_or_else(String::new, |names| {
            format!(r#""missing_vhosts":{},"#, json!(names.to_str().ok()))
        });
    let head = format!(r#"data: {{"watch":{watch},"status":{status},{missing}"body":"#);
    [head.as_bytes(), &response.body, b"}\n\n"].concat()
}

/// The estimated processor time for routing a request and waking threads, which is not measured.
const UNMEASURED_COST: Duration = Duration::from_micros(100);
const WATCHES_MAX: usize = 16;
const BODY_BYTES_MAX: usize = 1 << 20;
/// The path prefixes that cannot be watched, because their routes do more than read or have a cost
/// that is not measured.
const UNWATCHABLE: [&str; 5] = ["aliveness-test", "auth/", "backup", "login", "live"];
