//! `/api/login` and `/api/whoami`: session tokens and the current user.

use axum::extract::Request;
use axum::http::HeaderMap;
use menzil_base::Secret;
use menzil_node::cluster::state::Cluster;

use super::caller::credentials;
use crate::http::prelude::*;

/// Returns the name and tags of the authenticated user.
#[cfg_attr(test, utoipa::path(get, path = "/api/whoami", tag = "login",
    responses((status = 200, body = CurrentUser))))]
pub(crate) async fn whoami(caller: Caller, query: Query) -> Reply {
    query.object_response(json!(current_user(&caller)))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct LoginMethods {
    /// Whether `/api/login/oauth2` is configured.
    oauth2: bool,
    /// Whether an access token is accepted as the password of an empty user name.
    access_token: bool,
    #[serde(flatten)]
    options: super::oauth2::SignOnOptions,
}

/// Returns the ways to log in that there are besides a password.
#[cfg_attr(test, utoipa::path(get, path = "/api/login", tag = "login", security(()),
    responses((status = 200, body = LoginMethods))))]
pub(crate) async fn methods(State(node): State<Arc<Node>>) -> Reply {
    let mut backends = match node.settings.http_auth_backends.as_slice() {
        [] => node.settings.auth_backends.iter(),
        http_backends => http_backends.iter(),
    };
    ok(&LoginMethods {
        options: super::oauth2::SignOnOptions::from_node(&node),
        oauth2: menzil_node::auth::login::authorization_server(&node).is_some(),
        access_token: backends.any(|entry| entry.starts_with("oauth2")),
    })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Login {
    username: String,
    password: String,
}

/// Logs in and creates a session.
///
/// Accepts JSON or a form. `token.value` in the response is a bearer token, valid for `expires_in`
/// seconds or until the user's password changes.
#[cfg_attr(test, utoipa::path(post, path = "/api/login", tag = "login", request_body = Login, security(()),
    responses((status = 200, body = LoginSession))))]
pub(crate) async fn log_in(State(admin): State<Admin>, request: Request) -> Reply {
    let (parts, body) = request.into_parts();
    // The body is small and flat, so an unauthenticated client needs no share of the memory budget.
    let body = crate::http::request::body::read_bounded(body, LOGIN_BYTES_MAX, None).await?;
    let form = Query::parse(&body);
    let is_form = !body.trim_ascii().starts_with(b"{");
    let Login { username, password } = match form.text("username") {
        Some(username) if is_form => Login {
            username: username.to_owned(),
            password: form.text("password").unwrap_or_default().to_owned(),
        },
        _ => crate::http::request::body::parse(&body)?,
    };
    let user = username.as_bytes();
    let password = Secret::new(password);
    let caller = Caller::log_in(&admin.node, &parts, user, password).await?;
    ok(&open_session(&admin, &caller)?)
}

/// Creates a session for the caller. It ends after `http_session_seconds`, or earlier if the
/// caller's credentials expire.
pub(crate) fn open_session(admin: &Admin, caller: &Caller) -> Result<LoginSession, ApiError> {
    let Admin { node, sessions, .. } = admin;
    let now_ms = node.clock.now_ms();
    let credentials_expire_ms = caller.identity.expires_at_ms.unwrap_or(u64::MAX);
    let lifetime_ms = credentials_expire_ms
        .saturating_sub(now_ms)
        .min(node.settings.http_session_seconds * 1000);
    // In a cluster, the token names this node, so that other nodes know where to verify it.
    let issuer = node.cluster.as_ref().map(Cluster::local_id);
    let token = sessions
        .open(caller.identity.clone(), issuer, now_ms, lifetime_ms)
        .ok_or_else(|| ApiError::unavailable("too many sessions are open"))?;
    Ok(LoginSession {
        user: current_user(caller),
        token: SessionToken {
            r#type: "bearer",
            value: token,
        },
        expires_in: lifetime_ms / 1000,
    })
}

/// Logs out and invalidates the bearer token.
#[cfg_attr(test, utoipa::path(delete, path = "/api/login", tag = "login"))]
pub(crate) async fn log_out(State(admin): State<Admin>, headers: HeaderMap) -> Reply {
    if let Some(token) = credentials(&headers, "bearer") {
        admin.sessions.close(token);
        // The session may have been opened on another node of the cluster.
        crate::http::cluster::delegate::log_out(&admin.node, token).await?;
    }
    no_content()
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct LoginSession {
    user: CurrentUser,
    token: SessionToken,
    /// Seconds until the token expires.
    expires_in: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SessionToken {
    r#type: &'static str,
    value: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CurrentUser {
    name: String,
    tags: Vec<String>,
    /// False for a user of an external authentication backend.
    is_internal_user: bool,
}

fn current_user(caller: &Caller) -> CurrentUser {
    CurrentUser {
        name: caller.name(),
        tags: caller.identity.tags.names().to_vec(),
        // Only an account in the broker's own user database has a password fingerprint.
        is_internal_user: caller.identity.password_fingerprint.is_some(),
    }
}

pub(crate) const LOGIN_BYTES_MAX: usize = 16 << 10;
