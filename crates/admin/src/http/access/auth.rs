//! `/api/auth`: login attempt counters and password hashing.

use menzil_base::Secret;
use menzil_base::password::StoredPassword;

use crate::http::diagnostics::overview::check_node;
use crate::http::prelude::*;
use crate::http::request::catalog::change;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AuthAttempts {
    protocol: &'static str,
    auth_attempts: u64,
    auth_attempts_succeeded: u64,
    auth_attempts_failed: u64,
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
        .map(|(protocol, succeeded, failed)| {
            json!(AuthAttempts {
                protocol,
                auth_attempts: succeeded + failed,
                auth_attempts_succeeded: succeeded,
                auth_attempts_failed: failed,
            })
        });
    query.list(counts.collect())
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
    // Nothing is changed; the catalog's turn sees to it that one is made at a time.
    let hash = change(node, caller, move |draft| {
        Ok(StoredPassword::of(
            &Secret::new(password),
            draft.settings.password_hashing,
        )?)
    })
    .await?;
    ok(&json!({ "ok": hash }))
}
