//! `/api/standby` on a normal server, which refuses these routes.
//!
//! A standby is a server that keeps restoring a continuous backup until it is promoted. It has its
//! own handlers for these routes, and serves no others.

use crate::http::prelude::*;

/// Returns the state of a standby. A normal server answers 409.
///
/// A standby answers only on the socket in its data directory, with `url`, `backup`, `is_ready`,
/// `lag_seconds`, `restored_until`, `error` and `warnings`.
#[cfg_attr(test, utoipa::path(get, path = "/api/standby", tag = "service"))]
pub(crate) async fn show() -> Reply {
    Err(not_a_standby())
}

/// Turns a standby into a normal server. A normal server answers 409.
///
/// A standby answers only on the socket in its data directory. It returns `restored_until` and
/// `warnings` once its data is final, or 409 if it has no complete copy yet or could lose data.
/// The body accepts such a loss with `"allow_lag": true` if the copy may be behind, with
/// `"partial": true` if it lacks virtual hosts or is damaged, and with the copy's ID in `from` if another backup
/// has other writes.
#[cfg_attr(
    test,
    utoipa::path(post, path = "/api/standby/promote", tag = "service")
)]
pub(crate) async fn promote() -> Reply {
    Err(not_a_standby())
}

fn not_a_standby() -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        "not_a_standby",
        "this server is not a standby",
    )
}
