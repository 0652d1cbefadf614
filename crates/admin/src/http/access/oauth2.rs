//! `/api/login/oauth2`: browser login by the authorization code flow (RFC 6749 §4.1) with PKCE
//! (RFC 7636).
//!
//! The server keeps no state between the two steps. It calls the token endpoint itself, so the
//! console contacts no other origin, and it checks the access token as it would any other.

use axum::Extension;
use axum::extract::Request;
use axum::http::Uri;
use axum::response::{IntoResponse as _, Redirect};
use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_base::{Secret, log};
use menzil_node::auth::login::{AuthorizationServer, Grant, TokenError};
use sha2::{Digest as _, Sha256};

use super::login::{LOGIN_BYTES_MAX, LoginSession, open_session};
use super::sessions::random_token;
use crate::http::Peer;
use crate::http::node::process::{SOCKET_ONLY_ERROR, require_socket};
use crate::http::prelude::*;

/// What the console's login page offers.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SignOnOptions {
    /// The resource servers that have single sign-on.
    sign_on: Vec<SignOn>,
    /// Whether the page has a password form.
    password_form: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SignOn {
    resource_server: String,
    label: Option<String>,
    /// The URL of an external portal that starts the login. If it is set, the browser goes there
    /// instead of to `/api/login/oauth2`.
    portal_url: Option<String>,
}

impl SignOnOptions {
    pub(crate) fn from_node(node: &Node) -> Self {
        let settings = &node.settings.oauth2;
        let sign_on: Vec<_> = settings
            .resource_server_settings()
            .filter(|server| server.client_id.is_some() || server.portal_url.is_some())
            .map(|server| SignOn {
                resource_server: server.resource_server_id.unwrap_or_default(),
                label: server.login_label,
                portal_url: server.portal_url,
            })
            .collect();
        Self {
            password_form: sign_on.is_empty() || settings.password_login != Some(false),
            sign_on,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Authorization {
    /// Where to send the browser.
    url: String,
    /// The value of `state` that the browser must return with.
    state: String,
    /// The PKCE verifier, which the client must send together with the authorization code.
    code_verifier: String,
}

/// Begins an OAuth 2 login.
#[cfg_attr(test, utoipa::path(get, path = "/api/login/oauth2", tag = "login", security(()), params(
    ("redirect_uri" = String, Query, description = "Where the authorization server sends the browser back to"),
    ("resource_server" = Option<String>, Query, description = "The first by default"),
), responses((status = 200, body = Authorization))))]
pub(crate) async fn begin(State(node): State<Arc<Node>>, query: Query) -> Reply {
    let redirect_uri = query
        .text("redirect_uri")
        .ok_or_else(|| ApiError::bad_request("redirect_uri: missing"))?;
    let random = || random_token().ok_or_else(|| ApiError::unavailable("no random numbers"));
    let state = random()?;
    let code_verifier = random()?;
    let challenge = Base64UrlUnpadded::encode_string(&Sha256::digest(&code_verifier));
    let server = find_authorization_server(&node, query.text("resource_server"))?;
    let redirect_uri = server.redirect_uri(redirect_uri).await;
    let url = server
        .authorization_url(&redirect_uri, &state, &challenge)
        .await?;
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
        resource_server: Option<String>,
    },
    Refresh {
        refresh_token: String,
        resource_server: Option<String>,
    },
}

impl OAuth2Login {
    fn resource_server(&self) -> Option<&str> {
        match self {
            Self::Code {
                resource_server, ..
            }
            | Self::Refresh {
                resource_server, ..
            } => resource_server.as_deref(),
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct OAuth2Session {
    #[serde(flatten)]
    session: LoginSession,
    /// The token with which the client obtains its next session, if the authorization server issued
    /// one.
    refresh_token: Option<String>,
    /// Where a browser logs out at the authorization server, if that is configured.
    logout_url: Option<String>,
}

/// Creates a session from an authorization code or a refresh token.
///
/// The status is 401 if the authorization server refuses, and 503 if a later attempt may succeed.
#[cfg_attr(test, utoipa::path(post, path = "/api/login/oauth2", tag = "login", security(()), request_body = OAuth2Login,
    responses((status = 200, body = OAuth2Session))))]
pub(crate) async fn finish(State(admin): State<Admin>, request: Request) -> Reply {
    let (parts, body) = request.into_parts();
    // The client is not authenticated yet, so the small body is charged to no user's memory.
    let body = crate::http::request::body::read_bounded(body, LOGIN_BYTES_MAX, None).await?;
    let login: OAuth2Login = crate::http::request::body::parse(&body)?;
    let server = find_authorization_server(&admin.node, login.resource_server())?;

    let tokens = match &login {
        OAuth2Login::Code {
            code,
            code_verifier,
            redirect_uri,
            ..
        } => {
            let redirect_uri = &server.redirect_uri(redirect_uri).await;
            let grant = Grant::Code {
                code,
                code_verifier,
                redirect_uri,
            };
            server.exchange_grant(grant).await
        }
        OAuth2Login::Refresh { refresh_token, .. } => {
            server.exchange_grant(Grant::Refresh(refresh_token)).await
        }
    };
    let tokens = tokens.map_err(token_error_response)?;

    let logout_url = server.logout_url(&tokens);
    // An empty user name means that the password is an access token.
    let caller = Caller::log_in(&admin.node, &parts, b"", Secret::new(tokens.access_token)).await?;
    ok(&OAuth2Session {
        session: open_session(&admin, &caller)?,
        refresh_token: tokens.refresh_token,
        logout_url,
    })
}

fn token_error_response(error: TokenError) -> ApiError {
    match error {
        TokenError::Refused(code) => ApiError::not_authorised(format_args!(
            "the authorization server refused the login with the error '{code}'; see the broker's log"
        )),
        TokenError::Unavailable => {
            ApiError::unavailable("the authorization server is unavailable; see the broker's log")
        }
    }
}

/// Serves the redirect URI that RabbitMQ uses, and passes the authorization server's response on to
/// the console.
pub(crate) async fn callback(uri: Uri) -> Reply {
    let console_url = format!("../../?{}", uri.query().unwrap_or_default());
    Ok(Redirect::to(&console_url).into_response())
}

/// Logs in with the access token that an external portal has posted, and redirects to the console.
/// The session is passed in the URL's fragment, which browsers send to no server.
pub(crate) async fn log_in_from_portal(State(admin): State<Admin>, request: Request) -> Reply {
    let has_portal = admin
        .node
        .settings
        .oauth2
        .resource_server_settings()
        .any(|server| server.portal_url.is_some());
    if !has_portal {
        return Err(ApiError::not_found());
    }
    let (parts, body) = request.into_parts();
    let body = crate::http::request::body::read_bounded(body, LOGIN_BYTES_MAX, None).await?;
    let token = Query::parse(&body)
        .text("access_token")
        .map(Secret::new)
        .ok_or_else(|| ApiError::bad_request("access_token: missing"))?;
    let caller = Caller::log_in(&admin.node, &parts, b"", token).await?;
    let fragment = form_urlencoded::Serializer::new(String::new())
        .append_pair(
            "session",
            &json!(open_session(&admin, &caller)?).to_string(),
        )
        .finish();
    Ok(Redirect::to(&format!("./#{fragment}")).into_response())
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct SigningKey {
    /// A public key or certificate in PEM, or a JWK as text.
    key: String,
}

/// Trusts a key for the tokens with that `kid`, until the node restarts.
///
/// Available only on the socket in the data directory.
#[cfg_attr(test, utoipa::path(put, path = "/api/auth/signing-keys/{id}", tag = "users", request_body = SigningKey))]
pub(crate) async fn add_signing_key(
    State(node): State<Arc<Node>>,
    Extension(peer): Extension<Peer>,
    Path(id): Path<String>,
    Body(body): Body<SigningKey>,
) -> Reply {
    require_socket(&peer, SOCKET_ONLY_ERROR)?;
    menzil_node::auth::login::add_signing_key(&node, &id, &body.key)
        .map_err(|error| ApiError::bad_request(format_args!("the key is not added: {error}")))?;
    log::warn("signing key added", &[("kid", &id)]);
    no_content()
}

/// Returns the authorization server for a resource server ID, or the first one if `id` is `None`.
fn find_authorization_server<'n>(
    node: &'n Node,
    id: Option<&str>,
) -> Result<&'n AuthorizationServer, ApiError> {
    menzil_node::auth::login::authorization_servers(node)
        .iter()
        .find(|server| id.is_none() || server.settings.resource_server_id.as_deref() == id)
        .ok_or_else(|| {
            ApiError::bad_request("OAuth 2 login is not configured; set oauth2.client_id")
        })
}
