//! Reads and parses request bodies, with limits on their size and transfer time.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use menzil_node::driver::Node;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::body_memory::Reservation;
use crate::http::Admin;
use crate::http::access::caller::Caller;
use crate::http::response::error::ApiError;

/// Extracts a JSON object of at most 1 MiB. An empty body counts as `{}`. The content type is
/// ignored, because `curl -d` declares a form.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<Admin> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, admin: &Admin) -> Result<Self, ApiError> {
        parse(&read_body(&admin.node, request, JSON_BYTES_MAX).await?).map(Self)
    }
}

/// Keeps a request's body and its memory reservation until the response is ready, because the
/// parsed values use memory for that long.
#[derive(Clone, Default)]
pub(crate) struct CachedBody(Arc<OnceLock<Bytes>>);

/// A body with its memory reservation.
struct ReservedBytes {
    bytes: Vec<u8>,
    _reservation: Option<Reservation>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Parses a JSON object. An error names the invalid field.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let bytes = match bytes.trim_ascii() {
        b"" | b"null" => b"{}",
        [b'{', ..] => bytes,
        _ => {
            return Err(ApiError::bad_request(
                "not_json: the body must be a JSON object",
            ));
        }
    };
    let mut reader = serde_json::Deserializer::from_slice(bytes);
    let parsed = serde_path_to_error::deserialize(&mut reader).map_err(|error| {
        // serde_json reports `null` in place of an enum variant as a syntax error. A second parse
        // therefore checks whether the body really is malformed.
        let is_valid_json = || serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok();
        if error.inner().is_data() || is_valid_json() {
            ApiError::bad_request(error)
        } else {
            not_json(error.inner())
        }
    })?;
    reader.end().map_err(|error| not_json(&error))?;
    Ok(parsed)
}

fn not_json(error: &serde_json::Error) -> ApiError {
    ApiError::bad_request(format_args!("not_json: {error}"))
}

/// Reads a body with [`read_bounded`]. Fails with 401 if the caller lost its login or a user tag
/// while the body arrived.
pub(crate) async fn read_body(
    node: &Node,
    request: Request,
    bytes_max: usize,
) -> Result<Bytes, ApiError> {
    let (parts, body) = request.into_parts();
    let caller = parts
        .extensions
        .get::<Caller>()
        .ok_or_else(ApiError::login_required)?;
    // `http_body_bytes_max` does not apply to a caller on the control socket.
    let limit = if caller.identity.is_data_dir_owner {
        bytes_max
    } else {
        bytes_max.min(node.settings.http_body_bytes_max.as_usize())
    };

    // The check of the route's options may already have read the body and reserved its memory.
    if let Some(CachedBody(cached)) = parts.extensions.get()
        && let Some(bytes) = cached.get().filter(|bytes| bytes.len() <= limit)
    {
        caller.revalidate(node)?;
        return Ok(bytes.clone());
    }

    let bytes = read_bounded(
        body,
        limit,
        Some(Reservation::new(&caller.quota, bytes_max)),
    )
    .await?;
    caller.revalidate(node)?;
    if let Some(CachedBody(cached)) = parts.extensions.get() {
        cached.get_or_init(|| bytes.clone());
    }
    Ok(bytes)
}

/// Reads a whole body. Fails with 413 if it exceeds `bytes_max`, with 408 if it arrives too slowly,
/// or with the error of [`Reservation::grow`].
pub(crate) async fn read_bounded(
    mut body: axum::body::Body,
    bytes_max: usize,
    mut reservation: Option<Reservation>,
) -> Result<Bytes, ApiError> {
    let too_large = || {
        let reason = format!("the request body exceeds the limit of {bytes_max} bytes");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "payload_too_large", reason)
    };
    let too_slow = |_| {
        ApiError::new(
            StatusCode::REQUEST_TIMEOUT,
            "timeout",
            "timed out reading the request body",
        )
    };
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large());
    }

    let started_at = Instant::now();
    let mut bytes = Vec::new();
    loop {
        // The client must keep up a minimum average rate, and must never pause for `TIMEOUT`.
        let time_at_minimum_rate = Duration::from_secs(bytes.len() as u64 / BYTES_PER_SECOND_MIN);
        let rate_deadline = started_at + time_at_minimum_rate + TIMEOUT;
        let pause_deadline = Instant::now() + TIMEOUT;
        let deadline = rate_deadline.min(pause_deadline);
        let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(too_slow)? else {
            return Ok(Bytes::from_owner(ReservedBytes {
                bytes,
                _reservation: reservation,
            }));
        };
        if let Some(data) = frame.map_err(ApiError::bad_request)?.data_ref() {
            if bytes.len() + data.len() > bytes_max {
                return Err(too_large());
            }
            if let Some(reservation) = &mut reservation {
                reservation.grow(data)?;
            }
            bytes.extend_from_slice(data);
        }
    }
}

pub(crate) const JSON_BYTES_MAX: usize = 1 << 20;
/// The longest pause that a client may make while it sends a body.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const BYTES_PER_SECOND_MIN: u64 = 8 << 10;
