//! Success responses, and running blocking work for a handler.
#![expect(clippy::unnecessary_wraps, reason = "each is a handler's last line")]

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::body::Frame;
use menzil_node::inspection::reader::spawn_blocking;
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use super::error::ApiError;
use crate::http::budget;

/// What a handler returns.
pub(crate) type Reply = Result<Response, ApiError>;

/// Responds with 200 and a JSON body.
pub(crate) fn ok(body: &impl Serialize) -> Reply {
    let bytes = serde_json::to_vec(body).map_err(ApiError::internal)?;
    Ok(([(header::CONTENT_TYPE, "application/json")], bytes).into_response())
}

/// Responds to a `PUT` with 201 if the object is new, and with 204 if it existed.
pub(crate) fn created(is_new: bool) -> Reply {
    if is_new {
        Ok(StatusCode::CREATED.into_response())
    } else {
        no_content()
    }
}

/// Responds with 204.
pub(crate) fn no_content() -> Reply {
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Responds with 200 and a body that is sent as `poll` yields its chunks.
pub(crate) fn streaming_response(
    content_type: &'static str,
    poll: impl FnMut(&mut Context<'_>) -> Poll<Option<Vec<u8>>> + Send + Unpin + 'static,
) -> Reply {
    let body = axum::body::Body::new(Chunks(poll));
    Ok(([(header::CONTENT_TYPE, content_type)], body).into_response())
}

/// A response body that gets its chunks from a polling function.
struct Chunks<F>(F);

impl<F: FnMut(&mut Context<'_>) -> Poll<Option<Vec<u8>>> + Unpin> hyper::body::Body for Chunks<F> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Self(poll) = &mut *self;
        poll(cx).map(|chunk| chunk.map(|bytes| Ok(Frame::data(bytes.into()))))
    }
}

/// Runs slow or disk-bound work on a blocking thread. The work completes even if the client
/// disconnects.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    run_and_count_cpu_time(Box::new(move || {
        let _ = sender.send(work());
    }))
    .await;
    // The sender is dropped without a result if the work panics.
    receiver.await.map_err(|_| {
        ApiError::internal("internal error while handling the request; please report this as a bug")
    })?
}

/// Runs the work and adds its processor time to the request's total. This function is not generic,
/// so that the code which spawns the task is compiled only once.
async fn run_and_count_cpu_time(work: Box<dyn FnOnce() + Send>) {
    let timed = || {
        let cpu_time_before = thread_cpu_time();
        work();
        thread_cpu_time().saturating_sub(cpu_time_before)
    };
    if let Ok(cpu_time) = spawn_blocking(budget::current_reader().ok(), timed).await {
        add_cpu_time(cpu_time);
    }
}

/// Adds processor time to the total of the enclosing [`measure_cpu_time`] call, if there is one.
pub(crate) fn add_cpu_time(cpu_time: Duration) {
    let _ = REQUEST_CPU_TIME.try_with(|sum| sum.set(sum.get() + cpu_time));
}

/// Runs a request, and returns with its result the processor time that it used in [`run_blocking`].
pub(crate) async fn measure_cpu_time<T>(request: impl Future<Output = T>) -> (T, Duration) {
    let measured = async { (request.await, REQUEST_CPU_TIME.with(Cell::get)) };
    REQUEST_CPU_TIME.scope(Cell::default(), measured).await
}

tokio::task_local! {
    static REQUEST_CPU_TIME: Cell<Duration>;
}

/// Returns the processor time that the current thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
