//! `/api/login/oauth2`: browser login by the authorization code flow (RFC 6749 §4.1) with PKCE
//! (RFC 7636).
//!
//! The server keeps no state between the two steps. It calls the token endpoint itself, so the
//! console contacts no other origin, and it checks the access token as it would any other.

use axum::extract::Request;
use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_base::Secret;
use menzil_node::login::{AuthorizationServer, Grant};
use sha2::{Digest as _, Sha256};

use super::login::{LOGIN_BYTES_MAX, LoginSession, open_session};
use super::sessions::random_text;
use crate::http::prelude::*;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Authorization {
    /// Where to send the browser.
    url: String,
    /// The value of `state` that the browser must return with.
    state: String,
    /// To be sent with the code.
    code_verifier: String,
}

/// Begins an OAuth 2 login.
#[cfg_attr(test, utoipa::path(get, path = "/api/login/oauth2", tag = "login", security(()), params(
    ("redirect_uri" = String, Query, description = "Where the authorization server sends the browser back to"),
), responses((status = 200, body = Authorization))))]
pub(crate) async fn begin(State(node): State<Arc<Node>>, query: Query) -> Reply {
    let redirect_uri = query.text("redirect_uri");
    let redirect_uri =
        redirect_uri.ok_or_else(|| ApiError::bad_request("redirect_uri: missing"))?;
    let random = || random_text().ok_or_else(|| ApiError::unavailable("no random numbers"));
    let (state, code_verifier) = (random()?, random()?);
    let challenge = Base64UrlUnpadded::encode_string(&Sha256::digest(&code_verifier));
    let url = (server(&node)?.authorization_url(redirect_uri, &state, &challenge)).await?;
    ok(&Authorization {
        url,
        state,
        code_verifier,
    })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "code, code_verifier and redirect_uri, or refresh_token")]
enum OAuth2Login {
    Code {
        code: String,
        code_verifier: String,
        redirect_uri: String,
    },
    Refresh {
        refresh_token: String,
    },
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct OAuth2Session {
    #[serde(flatten)]
    session: LoginSession,
    /// Obtains the next session, if the authorization server issued one.
    refresh_token: Option<String>,
}

/// Creates a session from an authorization code or a refresh token.
#[cfg_attr(test, utoipa::path(post, path = "/api/login/oauth2", tag = "login", security(()), request_body = OAuth2Login,
    responses((status = 200, body = OAuth2Session))))]
pub(crate) async fn finish(State(admin): State<Admin>, request: Request) -> Reply {
    let (parts, body) = request.into_parts();
    let body = crate::http::request::body::read_bounded(body, LOGIN_BYTES_MAX, None).await?;
    let login: OAuth2Login = crate::http::request::body::parse(&body)?;
    let grant = match &login {
        OAuth2Login::Code {
            code,
            code_verifier,
            redirect_uri,
        } => Grant::Code {
            code,
            code_verifier,
            redirect_uri,
        },
        OAuth2Login::Refresh { refresh_token } => Grant::Refresh(refresh_token),
    };
    let tokens = server(&admin.node)?.tokens(grant).await;
    let tokens = tokens.ok_or_else(|| {
        ApiError::unavailable("the authorization server issued no token; see the broker's log")
    })?;
    let caller = Caller::log_in(&admin.node, &parts, b"", Secret::new(tokens.access_token)).await?;
    ok(&OAuth2Session {
        session: open_session(&admin, &caller)?,
        refresh_token: tokens.refresh_token,
    })
}

fn server(node: &Node) -> Result<&AuthorizationServer, ApiError> {
    menzil_node::login::authorization_server(node).ok_or_else(|| {
        ApiError::bad_request("OAuth 2 login is not configured; set oauth2.client_id")
    })
}
