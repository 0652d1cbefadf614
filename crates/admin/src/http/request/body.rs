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

/// A JSON object of at most 1 MiB. No body is `{}`. The content type is not looked at, for
/// `curl -d` says that it sends a form.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<Admin> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, admin: &Admin) -> Result<Self, ApiError> {
        parse(&read_body(&admin.node, request, JSON_BYTES_MAX).await?).map(Self)
    }
}

/// Holds a request's body until the answer, for what was parsed of it takes memory as long.
#[derive(Clone, Default)]
pub(crate) struct Kept(Arc<OnceLock<Bytes>>);

/// A body with its share of memory.
struct Counted {
    bytes: Vec<u8>,
    _reservation: Option<Reservation>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The error names the field.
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
        // `null` in the place of a word is told as an error of syntax.
        if error.inner().is_data() || serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok()
        {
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

/// [`read_bounded`], and 401 where the caller has lost its rights while it took its time.
pub(crate) async fn read_body(
    node: &Node,
    request: Request,
    bytes_max: usize,
) -> Result<Bytes, ApiError> {
    let (parts, body) = request.into_parts();
    let caller = parts
        .extensions
        .get::<Caller>()
        .ok_or_else(ApiError::login_needed)?;
    let limit = if caller.identity.is_owner {
        bytes_max
    } else {
        bytes_max.min(node.settings.http_body_bytes_max.as_usize())
    };
    // The guards have read it, and have reserved its memory.
    if let Some(Kept(kept)) = parts.extensions.get()
        && let Some(bytes) = kept.get().filter(|bytes| bytes.len() <= limit)
    {
        caller.confirm(node)?;
        return Ok(bytes.clone());
    }
    let bytes = read_bounded(
        body,
        limit,
        Some(Reservation::new(&caller.quota, bytes_max)),
    )
    .await?;
    caller.confirm(node)?;
    if let Some(Kept(kept)) = parts.extensions.get() {
        kept.get_or_init(|| bytes.clone());
    }
    Ok(bytes)
}

/// A whole body: 413 where it has more bytes than that, 408 where it trickles. See [`Reservation`] too.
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
    let began = Instant::now();
    let mut bytes = Vec::new();
    loop {
        let earned = Duration::from_secs(bytes.len() as u64 / BYTES_A_SECOND_MIN);
        let deadline = (began + earned).min(Instant::now()) + TIMEOUT;
        let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(too_slow)? else {
            return Ok(Bytes::from_owner(Counted {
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
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const BYTES_A_SECOND_MIN: u64 = 8 << 10;
