//! The client side of the authorization code flow, which the web console uses to log in.

use hyper::Uri;
use menzil_base::Secret;
use menzil_base::config::Settings;
use menzil_base::http_client::{Failure, Remote};
use menzil_base::login::LoginRefused;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::OnceCell;

use super::key_set::{discovery_url, safe_url};
use crate::backends::secret;

/// The endpoints that issue tokens, and how this broker identifies itself to them.
pub struct AuthorizationServer {
    client_id: String,
    client_secret: Option<Secret>,
    scope: String,
    discovery: Option<Uri>,
    endpoints: OnceCell<Endpoints>,
    remote: Remote,
}

struct Endpoints {
    authorization: Uri,
    token: Uri,
}

/// What is exchanged for tokens.
#[derive(Clone, Copy)]
pub enum Grant<'a> {
    /// An authorization code, with the values that it was requested with.
    Code {
        code: &'a str,
        code_verifier: &'a str,
        redirect_uri: &'a str,
    },
    /// A refresh token.
    Refresh(&'a str),
}

/// The token endpoint's response. The access token has not been verified.
#[derive(Deserialize)]
pub struct Tokens {
    pub access_token: String,
    pub refresh_token: Option<String>,
}

impl AuthorizationServer {
    /// `None` without `oauth2.client_id`.
    pub(crate) fn new(settings: &Settings) -> Result<Option<Self>, String> {
        let own = &settings.oauth2;
        let Some(client_id) = own.client_id.clone() else {
            return Ok(None);
        };
        if !(settings.auth_backends.iter()).any(|entry| entry.starts_with("oauth2")) {
            return Err("oauth2.client_id is set: add \"oauth2\" to auth_backends".into());
        }
        let (endpoints, discovery) = match (
            &own.authorization_endpoint,
            &own.token_endpoint,
            &own.issuer,
        ) {
            (Some(authorization), Some(token), _) => {
                (Some(Endpoints::new(authorization, token)?), None)
            }
            (None, None, Some(issuer)) => (None, Some(discovery_url(issuer)?)),
            _ => {
                return Err("oauth2.client_id needs both authorization_endpoint and \
                                token_endpoint, or issuer and neither"
                    .into());
            }
        };
        let client_secret = secret::read(
            "oauth2.client_secret",
            own.client_secret.as_deref(),
            own.client_secret_file.as_deref(),
        )?;
        Ok(Some(Self {
            client_id,
            client_secret: client_secret.map(|text| Secret::new(text.trim())),
            scope: (own.login_scopes.as_deref().unwrap_or("openid profile")).to_owned(),
            discovery,
            endpoints: OnceCell::new_with(endpoints),
            remote: super::remote(settings)?,
        }))
    }

    /// Where a browser goes to log in. `challenge` is the S256 hash of the code verifier.
    pub async fn authorization_url(
        &self,
        redirect_uri: &str,
        state: &str,
        challenge: &str,
    ) -> Result<String, LoginRefused> {
        let url = &self.remote.ask(self.endpoints()).await?.authorization;
        let query = self.form(&[
            ("response_type", "code"),
            ("scope", &self.scope),
            ("redirect_uri", redirect_uri),
            ("state", state),
            ("code_challenge", challenge),
            ("code_challenge_method", "S256"),
        ]);
        let separator = if url.query().is_some() { '&' } else { '?' };
        Ok(format!("{url}{separator}{query}"))
    }

    /// `None` if the token endpoint is unreachable or refuses the grant; the log says which.
    pub async fn tokens(&self, grant: Grant<'_>) -> Option<Tokens> {
        let mut fields = match grant {
            Grant::Code {
                code,
                code_verifier,
                redirect_uri,
            } => vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("code_verifier", code_verifier),
                ("redirect_uri", redirect_uri),
            ],
            Grant::Refresh(token) => {
                vec![("grant_type", "refresh_token"), ("refresh_token", token)]
            }
        };
        let secret = self.client_secret.as_ref();
        let secret = secret.and_then(|secret| str::from_utf8(secret.reveal()).ok());
        fields.extend(secret.map(|secret| ("client_secret", secret)));
        let request = async {
            let url = &self.endpoints().await?.token;
            let body = self.remote.fetch(url, Some(self.form(&fields))).await?;
            serde_json::from_slice(&body).map_err(|_| "the response has no access_token".into())
        };
        self.remote.ask(request).await.ok()
    }

    fn form(&self, fields: &[(&str, &str)]) -> String {
        form_urlencoded::Serializer::new(String::new())
            .append_pair("client_id", &self.client_id)
            .extend_pairs(fields)
            .finish()
    }

    async fn endpoints(&self) -> Result<&Endpoints, Failure> {
        let discover = || async {
            let url = self.discovery.as_ref().ok_or("oauth2.issuer is not set")?;
            let document: Value = serde_json::from_slice(&self.remote.document(url).await?)?;
            let text = |name| (document.get(name).and_then(Value::as_str)).unwrap_or_default();
            let found = Endpoints::new(text("authorization_endpoint"), text("token_endpoint"));
            found.map_err(|why| format!("in the issuer's discovery document, {why}").into())
        };
        self.endpoints.get_or_try_init(discover).await
    }
}

impl Endpoints {
    fn new(authorization: &str, token: &str) -> Result<Self, String> {
        Ok(Self {
            authorization: safe_url("oauth2.authorization_endpoint", authorization)?,
            token: safe_url("oauth2.token_endpoint", token)?,
        })
    }
}
