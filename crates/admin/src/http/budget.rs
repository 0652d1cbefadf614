//! Limits the memory of the responses that contain messages ([`menzil_node::inspection::reader`]).
//!
//! All such requests share one budget, in which each has an account that is called a reader. A read
//! permit is the budget's permission to load messages into memory. To charge a response is to count
//! its size against the budget.
//!
//! Invariant: the handler starts with a read permit, and its response is charged until it is sent
//! or dropped.

mod charged;
pub(crate) mod removal;

use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use menzil_node::inspection::reader::{Reader, ShutdownError};
use tokio::time::timeout;

use self::charged::BudgetedBody;
use self::removal::PendingRemoval;
use crate::http::prelude::*;
use crate::http::request::body::JSON_BYTES_MAX;
use crate::http::response::answer::ResponseMemoryBytes;
use crate::http::routes::effect::Effect;
use crate::http::transport::quota::RequestPermit;

/// How long a request waits for its first read permit.
const WAIT_MAX: Duration = Duration::from_secs(30);

tokio::task_local! {
    static READER: Arc<Reader>;
}

/// Marks a response that has the only copy of its messages. Its connection is never closed to free
/// memory for other requests.
#[derive(Clone, Copy)]
pub(crate) struct NonEvictable;

/// Which limits apply to the work and the response of a route.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Budget {
    /// Only the caller's limits on requests and their bodies.
    Plain,
    /// The route returns or scans messages.
    Messages,
    /// The route returns documents. A query has its own limits while it runs, which may be long, so
    /// it gives its read permit back at once.
    Documents,
}

impl Budget {
    /// Runs a handler within this budget.
    pub(crate) async fn serve<F: Future<Output = Response>>(
        self,
        effect: &'static Effect,
        handler: fn(Request, Admin) -> F,
        request: Request,
        admin: Admin,
    ) -> Response {
        if self == Self::Plain {
            return handler(request, admin).await;
        }
        let node = Arc::clone(&admin.node);
        let run = move |request| async move {
            if self == Self::Documents {
                READER.with(|reader| reader.release_permit());
            }
            handler(request, admin).await
        };
        run_and_charge(&node, effect, request, run)
            .await
            .into_response()
    }
}

/// Runs a handler with a read permit, and charges its response.
async fn run_and_charge<F: Future<Output = Response>>(
    node: &Arc<Node>,
    effect: &Effect,
    request: Request,
    handler: impl FnOnce(Request) -> F,
) -> Reply {
    // The body is read first, so that a client that sends it slowly does not hold a read permit.
    let (parts, body) = request.into_parts();
    let request = Request::from_parts(parts.clone(), body);
    let body = read_body(node, request, JSON_BYTES_MAX).await?;
    // Note the queue's state before the wait, so that a request that removes messages can be
    // refused if the queue changes during the wait.
    let removal = if matches!(effect, Effect::Destroys(_)) {
        PendingRemoval::from_request(node, &parts, &body)
    } else {
        None
    };

    let caller = parts.extensions.get::<Caller>();
    let reader = open_reader(node, caller.ok_or_else(ApiError::login_required)?).await?;
    if let Some(removal) = removal {
        removal.check_queue_unchanged(&reader)?;
    }

    let request_permit = parts.extensions.get::<RequestPermit>();
    let slot = request_permit.map(|request_permit| Arc::downgrade(&request_permit.slot));
    let request = Request::from_parts(parts, body.into());
    let response = READER.scope(Arc::clone(&reader), handler(request)).await;
    reader.finish_read(response_memory_bytes(&response));

    let (head, body) = response.into_parts();
    let body = BudgetedBody::new(body, reader);
    if head.extensions.get::<NonEvictable>().is_none() {
        // The slot is the server's handle for this connection. The budget uses it to close the
        // connection if other requests need the memory.
        body.allow_eviction(slot.unwrap_or_default());
    }
    Ok(Response::from_parts(head, axum::body::Body::new(body)))
}

/// Returns the reader of the running handler. It fails if the route is declared without this
/// budget.
pub(crate) fn current_reader() -> Result<Arc<Reader>, ApiError> {
    READER.try_with(Arc::clone).map_err(|_| {
        ApiError::internal("this route has no budget for messages; please report this as a bug")
    })
}

/// Waits until the budget has room, if the running handler has a reader.
pub(crate) async fn wait_for_capacity() -> Result<(), ShutdownError> {
    if let Ok(reader) = READER.try_with(Arc::clone) {
        reader.acquire_permit().await?;
        reader.release_permit();
    }
    Ok(())
}

/// Returns the memory that a response keeps until it is sent.
pub(crate) fn response_memory_bytes(response: &Response) -> u64 {
    match response.extensions().get() {
        Some(ResponseMemoryBytes(bytes)) => *bytes,
        None => response.body().size_hint().lower(),
    }
}

/// Creates the caller's reader and waits for its first read permit.
async fn open_reader(node: &Arc<Node>, caller: &Caller) -> Result<Arc<Reader>, ApiError> {
    let reader = Arc::new(Reader::new(node, &caller.identity));
    timeout(WAIT_MAX, reader.acquire_permit())
        .await
        .map_err(|_| {
            ApiError::unavailable(
                "the memory limit for responses with messages is reached; read or close the \
             responses that are open, and try again",
            )
        })??;
    caller.revalidate(node)?;
    Ok(reader)
}

impl From<ShutdownError> for ApiError {
    fn from(_: ShutdownError) -> Self {
        Self::unavailable("the server is shutting down")
    }
}
