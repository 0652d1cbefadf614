//! `/api/auth`: login attempt counters, cached permissions and password hashing.

use menzil_base::Secret;
use menzil_base::password::StoredPassword;

use crate::http::diagnostics::overview::check_node;
use crate::http::prelude::*;
use crate::http::request::catalog::change_catalog;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AuthAttempts {
    protocol: &'static str,
    auth_attempts: u64,
    auth_attempts_succeeded: u64,
    auth_attempts_failed: u64,
}

impl AuthAttempts {
    fn new(protocol: &'static str, succeeded: u64, failed: u64) -> Self {
        Self {
            protocol,
            auth_attempts: succeeded + failed,
            auth_attempts_succeeded: succeeded,
            auth_attempts_failed: failed,
        }
    }
}

/// Lists the number of login attempts since the node started, by protocol.
#[cfg_attr(test, utoipa::path(get, path = "/api/auth/attempts/{node}", tag = "users",
    responses((status = 200, body = Listing<AuthAttempts>))))]
pub(crate) async fn attempts(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
    query: Query,
) -> Reply {
    check_node(&caller, &name)?;
    let counts = node
        .logins
        .counts()
        .into_iter()
        .map(|(protocol, succeeded, failed)| json!(AuthAttempts::new(protocol, succeeded, failed)));
    query.list_response(counts.collect())
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AuthAttemptsOfSource {
    remote_address: String,
    username: String,
    #[serde(flatten)]
    attempts: AuthAttempts,
}

/// Lists login attempts by address, user and protocol, for up to 10,000 of them.
///
/// Attempts are counted by source only after a `PUT` to this path has enabled the counting.
#[cfg_attr(test, utoipa::path(get, path = "/api/auth/attempts/{node}/source", tag = "users",
    responses((status = 200, body = Listing<AuthAttemptsOfSource>))))]
pub(crate) async fn attempts_by_source(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
    query: Query,
) -> Reply {
    check_node(&caller, &name)?;
    let counts = node.logins.source_counts().into_iter();
    let counts = counts.map(|((address, username, protocol), (succeeded, failed))| {
        json!(AuthAttemptsOfSource {
            remote_address: address.to_string(),
            username,
            attempts: AuthAttempts::new(protocol.names().label, succeeded, failed),
        })
    });
    query.list_response(counts.collect())
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct SourceTracking {
    enabled: bool,
}

/// Starts or stops counting login attempts by source, until the node restarts.
#[cfg_attr(test, utoipa::path(put, path = "/api/auth/attempts/{node}/source", tag = "users", request_body = SourceTracking))]
pub(crate) async fn track_sources(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
    Body(body): Body<SourceTracking>,
) -> Reply {
    check_node(&caller, &name)?;
    node.logins.track_sources(body.enabled);
    no_content()
}

/// Resets the login attempt counters and clears the delays imposed after failed logins.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/auth/attempts/{node}", tag = "users")
)]
pub(crate) async fn reset_attempts(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(name): Path<String>,
) -> Reply {
    check_node(&caller, &name)?;
    node.logins.reset();
    no_content()
}

/// Hashes a password for use as `password_hash`, with the `password_hashing` setting's algorithm.
#[cfg_attr(
    test,
    utoipa::path(get, path = "/api/auth/hash_password/{password}", tag = "users")
)]
pub(crate) async fn hash_password(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(password): Path<String>,
) -> Reply {
    // A hash can need much memory, so only one may be computed at a time. `change_catalog` is
    // called only because its lock ensures this; no user is changed.
    let hash = change_catalog(node, caller, move |draft| {
        Ok(StoredPassword::from_password(
            &Secret::new(password),
            draft.settings.password_hashing,
        )?)
    })
    .await?;
    ok(&json!({ "ok": hash }))
}

/// Makes all open connections ask their authentication backend for permissions again.
#[cfg_attr(test, utoipa::path(delete, path = "/api/auth/cache", tag = "service"))]
pub(crate) async fn clear_cache(State(node): State<Arc<Node>>) -> Reply {
    for connection in node.connections.lock().values() {
        connection.request_permission_check();
    }
    no_content()
}
