//! Error responses in RabbitMQ's format: a status and `{"error": kind, "reason": text}`.

use std::fmt::Display;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use menzil_base::login::LoginRefused;
use menzil_node::cluster::state::UnavailableReason;
use serde::Serialize;

/// The reason for which a request failed.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    error: &'static str,
    reason: String,
    /// Whether to send `WWW-Authenticate`. Browsers and some libraries send a password only after
    /// that challenge.
    sends_challenge: bool,
    /// The value of [`ErrorBody::lag`].
    lag: Option<u64>,
    /// Whether the request may have had an effect before it failed.
    may_have_acted: bool,
}

/// Marks the response to a request that failed after its work had begun.
#[derive(Clone, Copy)]
pub(crate) struct PossibleEffect;

/// Tells the audit trail how much a failed request had done.
#[derive(Clone, Copy)]
pub(crate) struct PartialCount {
    pub(crate) field: &'static str,
    pub(crate) count: u64,
}

/// Marks a successful response whose request changed nothing, so that it leaves no audit record.
#[derive(Clone, Copy)]
pub(crate) struct NoEffect;

impl ApiError {
    pub(crate) fn new(status: StatusCode, error: &'static str, reason: impl Display) -> Self {
        Self {
            status,
            error,
            reason: reason.to_string(),
            sends_challenge: false,
            lag: None,
            may_have_acted: false,
        }
    }

    /// 400: the request is invalid. The reason should name the field.
    pub(crate) fn bad_request(reason: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", reason)
    }

    /// Changes the status to 400 and keeps the reason.
    pub(crate) fn into_bad_request(self) -> Self {
        Self::bad_request(self.reason)
    }

    /// 404: the object does not exist.
    pub(crate) fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    /// 401: the user is known and lacks a permission.
    pub(crate) fn not_authorised(reason: impl Display) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorised", reason)
    }

    /// 401: the credentials are wrong. RabbitMQ spells the code of this error `not_authorized`, but
    /// uses `not_authorised` for a missing permission.
    pub(crate) fn login_refused() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorized", "Not_Authorized")
    }

    /// 401: there are no credentials.
    pub(crate) fn login_required() -> Self {
        Self {
            sends_challenge: true,
            ..Self::login_refused()
        }
    }

    /// 503: the request may succeed later.
    pub(crate) fn unavailable(reason: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", reason)
    }

    /// 503: `messages` acknowledged messages have not reached their collection yet. A collection is
    /// a database table that stores messages as JSON documents.
    pub(crate) fn ingest_lagging(messages: u64, reason: impl Display) -> Self {
        Self {
            lag: Some(messages),
            ..Self::unavailable(reason)
        }
    }

    /// Marks the request as one that may have had an effect, so that it keeps its audit record.
    pub(crate) fn with_possible_effect(self) -> Self {
        Self {
            may_have_acted: true,
            ..self
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    pub(crate) fn reason(&self) -> &str {
        &self.reason
    }

    /// 500: the server has a bug.
    pub(crate) fn internal(reason: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", reason)
    }
}

impl From<LoginRefused> for ApiError {
    fn from(refused: LoginRefused) -> Self {
        if refused.is_temporary() {
            Self::unavailable(refused.retry_text())
        } else if refused == LoginRefused::NotLoopback {
            Self::not_authorised(
                "User can only log in via localhost: use another user, or open it to all hosts \
                 with RABBITMQ_DEFAULT_USER=guest (for guest) or loopback_users",
            )
        } else {
            Self::login_refused()
        }
    }
}

impl From<UnavailableReason> for ApiError {
    fn from(reason: UnavailableReason) -> Self {
        Self::unavailable(reason)
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ErrorBody {
    /// The kind of error, such as `bad_request` or `not_authorised`.
    error: &'static str,
    reason: String,
    /// The number of acknowledged messages that are not in their collection yet. Only the 503 of a
    /// document query has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = Json(ErrorBody {
            error: self.error,
            reason: self.reason,
            lag: self.lag,
        });
        let mut response = (self.status, body).into_response();
        if self.may_have_acted {
            response.extensions_mut().insert(PossibleEffect);
        }
        if self.sends_challenge {
            let challenge = HeaderValue::from_static("Basic realm=\"RabbitMQ Management\"");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, challenge);
        }
        if self.lag.is_some() {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}
