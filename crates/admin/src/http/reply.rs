//! Answers that say yes.
#![expect(clippy::unnecessary_wraps, reason = "each is a handler's last line")]

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;

use super::error::ApiError;

/// What a handler returns.
pub(crate) type Reply = Result<Response, ApiError>;

/// 200 with that as JSON.
pub(crate) fn ok(body: &impl Serialize) -> Reply {
    let bytes = serde_json::to_vec(body).map_err(ApiError::internal)?;
    Ok(([(header::CONTENT_TYPE, "application/json")], bytes).into_response())
}

/// Of a `PUT`: 201 for what is new, 204 for what was there.
pub(crate) fn created(is_new: bool) -> Reply {
    if is_new {
        Ok(StatusCode::CREATED.into_response())
    } else {
        no_content()
    }
}

/// 204.
pub(crate) fn no_content() -> Reply {
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Runs what may wait for the disk or take long, away from the threads that serve connections.
/// It runs to its end even if the client goes away.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| ApiError::internal("the request failed: this is a bug, please report it"))?
}
