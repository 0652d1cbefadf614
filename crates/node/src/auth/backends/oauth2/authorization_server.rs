//! The client side of the authorization code flow, which the web console uses to log in.

use std::collections::BTreeSet;
use std::time::Duration;

use base64ct::{Base64, Encoding as _};
use hyper::{StatusCode, Uri};
use menzil_base::config::{OAuth2Settings, Settings};
use menzil_base::http_client::{HttpClient, RequestError, RequestLimiter};
use menzil_base::login::LoginRefused;
use menzil_base::rate_limit::RateLimiter;
use menzil_base::{Secret, clock, log};
use menzil_model::Name;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::key_set::{discovery_url, parse_secure_url};
use crate::auth::backends::secret;

/// How long the check of a redirect URI may delay a login.
const REDIRECT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPTED_URIS_MAX: usize = 16;

/// The endpoints that issue tokens, and how this broker identifies itself to them.
pub struct AuthorizationServer {
    /// The settings of the resource server.
    pub settings: OAuth2Settings,
    client_id: String,
    client_secret: Option<Secret>,
    discovery: Option<Uri>,
    endpoints: OnceCell<Endpoints>,
    /// The redirect URIs that the server has accepted.
    accepted_uris: Mutex<BTreeSet<String>>,
    http: HttpClient,
    limiter: RequestLimiter,
    log_limiter: RateLimiter,
}

struct Endpoints {
    authorization: Uri,
    token: Uri,
    end_session: Option<Uri>,
    /// The ways to send the secret, in the order in which they are tried. A client is registered
    /// for only one of them.
    secret_locations: &'static [SecretLocation],
}

/// Where a token request carries the client's secret (RFC 6749 §2.3.1).
#[derive(Clone, Copy)]
enum SecretLocation {
    Header,
    Body,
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

/// The token endpoint's response. No token has been verified.
#[derive(Deserialize)]
pub struct Tokens {
    pub access_token: String,
    pub refresh_token: Option<String>,
    id_token: Option<String>,
}

/// Why no token was issued. The log has the details.
pub enum TokenError {
    /// The grant or the client was refused, with this `error` code.
    Refused(Name),
    /// The request may succeed later.
    Unavailable,
}

/// An error response (RFC 6749 §5.2).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Refusal {
    error: String,
    error_description: Option<String>,
}

impl AuthorizationServer {
    /// Creates an authorization server for each resource server that has a `client_id`.
    pub(crate) fn all_from_settings(settings: &Settings) -> Result<Vec<Self>, String> {
        let mut servers = Vec::new();
        for config in settings.oauth2.resource_server_settings() {
            if let Some(client_id) = config.client_id.clone() {
                servers.push(Self::new(settings, client_id, config)?);
            }
        }
        Ok(servers)
    }

    fn new(settings: &Settings, client_id: String, config: OAuth2Settings) -> Result<Self, String> {
        let mut backends = settings
            .auth_backends
            .iter()
            .chain(&settings.http_auth_backends);
        if !backends.any(|entry| entry.starts_with("oauth2")) {
            return Err("oauth2.client_id is set: add \"oauth2\" to auth_backends".into());
        }

        let mut endpoints = None;
        let mut discovery = None;
        if config.authorization_endpoint.is_some() && config.token_endpoint.is_some() {
            // Both endpoints are configured, so there is no discovery document.
            endpoints = Some(Endpoints::new(&config, &Value::Null)?);
        } else if let Some(url) = &config.login_discovery_url {
            discovery = Some(parse_secure_url("oauth2.login_discovery_url", url)?);
        } else {
            discovery = Some(discovery_url(&config)?.ok_or(
                "oauth2.client_id needs issuer, or both authorization_endpoint and token_endpoint",
            )?);
        }

        let client_secret = secret::read(
            "oauth2.client_secret",
            config.client_secret.as_deref(),
            config.client_secret_file.as_deref(),
        )?;
        Ok(Self {
            client_id,
            client_secret: client_secret.map(|text| Secret::new(text.trim())),
            discovery,
            endpoints: OnceCell::new_with(endpoints),
            accepted_uris: Mutex::default(),
            limiter: RequestLimiter::new("oauth2", settings),
            http: super::http_client(settings, &config)?,
            log_limiter: RateLimiter::default(),
            settings: config,
        })
    }

    /// Returns the redirect URI for the console at `console_url`.
    ///
    /// With `rabbitmq_callback`, it has the path that RabbitMQ uses, so that a registration for
    /// RabbitMQ stays valid. Release 0.2.0 used the console's URL, which is therefore returned if
    /// the server accepts only that.
    pub async fn redirect_uri(&self, console_url: &str) -> String {
        if self.settings.rabbitmq_callback != Some(true) || !console_url.ends_with('/') {
            return console_url.to_owned();
        }
        let callback = format!("{console_url}js/oidc-oauth/login-callback.html");
        let candidates = [callback.as_str(), console_url];
        // Only browsers may be able to reach the authorization endpoint.
        let accepted = timeout(REDIRECT_CHECK_TIMEOUT, self.first_accepted(candidates)).await;
        accepted.ok().flatten().unwrap_or(&callback).to_owned()
    }

    async fn first_accepted<'a>(&self, uris: [&'a str; 2]) -> Option<&'a str> {
        let is_known = |uri: &&str| self.accepted_uris.lock().contains(*uri);
        if let Some(uri) = uris.into_iter().find(is_known) {
            return Some(uri);
        }
        for uri in uris {
            if self.accepts_redirect_uri(uri).await {
                let mut accepted = self.accepted_uris.lock();
                if accepted.len() >= ACCEPTED_URIS_MAX {
                    accepted.clear();
                }
                accepted.insert(uri.to_owned());
                return Some(uri);
            }
        }
        None
    }

    /// Begins a login that must not ask the user. The server then redirects with an error, but
    /// only to a URI that is registered (RFC 6749 §4.1.2.1).
    async fn accepts_redirect_uri(&self, uri: &str) -> bool {
        let fields = [
            ("client_id", self.client_id.as_str()),
            ("response_type", "code"),
            ("scope", "openid"),
            ("prompt", "none"),
            ("redirect_uri", uri),
        ];
        let request = async {
            let endpoint = &self.endpoints().await?.authorization;
            let url = with_query(endpoint, &encode_form(&fields, [])).parse()?;
            // A failure here must not count as an outage of the token endpoint.
            Ok(self.http.redirect_target(&url).await.ok().flatten())
        };
        let target = self.limiter.run(request).await.ok().flatten();
        target.is_some_and(|target| target.split(['?', '#']).next() == Some(uri))
    }

    /// Returns the URL at which a browser logs in. `challenge` is the S256 hash of the code
    /// verifier.
    pub async fn authorization_url(
        &self,
        redirect_uri: &str,
        state: &str,
        challenge: &str,
    ) -> Result<String, LoginRefused> {
        let url = &self.limiter.run(self.endpoints()).await?.authorization;
        let scope = self.settings.login_scopes.as_deref();
        let fields = [
            ("client_id", self.client_id.as_str()),
            ("response_type", "code"),
            ("scope", scope.unwrap_or("openid profile")),
            ("redirect_uri", redirect_uri),
            ("state", state),
            ("code_challenge", challenge),
            ("code_challenge_method", "S256"),
        ];
        let query = encode_form(&fields, &self.settings.authorization_params);
        Ok(with_query(url, &query))
    }

    /// Returns the URL at which a browser ends the session of `tokens`, if that is configured.
    pub fn logout_url(&self, tokens: &Tokens) -> Option<String> {
        let url = self.endpoints.get()?.end_session.as_ref()?;
        let mut fields = vec![("client_id", self.client_id.as_str())];
        if let Some(id_token) = &tokens.id_token {
            fields.push(("id_token_hint", id_token));
        }
        Some(with_query(url, &encode_form(&fields, [])))
    }

    /// Exchanges a grant for tokens.
    pub async fn exchange_grant(&self, grant: Grant<'_>) -> Result<Tokens, TokenError> {
        let refusal = match self.limiter.run(self.request_tokens(grant)).await {
            Ok(Ok(tokens)) => return Ok(tokens),
            Ok(Err(refusal)) => refusal,
            Err(_) => return Err(TokenError::Unavailable),
        };
        // `Name::truncated_from` limits the length of text from the server before it is logged.
        let error = Name::truncated_from(refusal.error.as_bytes());
        let description =
            Name::truncated_from(refusal.error_description.unwrap_or_default().as_bytes());
        if self.log_limiter.try_acquire(clock::system_ms()) {
            log::warn(
                "the authorization server refused a token request",
                &[("error", &error), ("error_description", &description)],
            );
        }
        Err(TokenError::Refused(error))
    }

    /// Sends the token request. The outer error means that the server is unavailable, and the inner
    /// one that it refused the request.
    async fn request_tokens(
        &self,
        grant: Grant<'_>,
    ) -> Result<Result<Tokens, Refusal>, RequestError> {
        let endpoints = self.endpoints().await?;
        let mut refusal = Refusal::default();
        for secret_location in endpoints.secret_locations {
            let (body, header) = self.build_token_request(grant, *secret_location);
            let response = self
                .http
                .post_form(&endpoints.token, body, header.as_deref())
                .await?;
            let status = response.status();
            if status.is_success() {
                let tokens = serde_json::from_slice(response.body());
                return Ok(Ok(tokens.map_err(|_| "the response has no access_token")?));
            }
            refusal = serde_json::from_slice(response.body()).unwrap_or_default();
            let is_temporary =
                matches!(&*refusal.error, "server_error" | "temporarily_unavailable");
            let is_refusal = matches!(
                status,
                StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
            );
            if is_temporary || !is_refusal {
                let description = refusal.error_description.unwrap_or_default();
                let details = Name::truncated_from(
                    format!("{} {description}", refusal.error).trim().as_bytes(),
                );
                return Err(format!("the server responded with {status} {details}").into());
            }
            // If the client's authentication failed, try the next way to send the secret.
            let is_client_rejected =
                status == StatusCode::UNAUTHORIZED || refusal.error == "invalid_client";
            if !is_client_rejected || self.client_secret.is_none() {
                break;
            }
        }
        Ok(Err(refusal))
    }

    /// Builds the body and the `Authorization` header of a token request.
    fn build_token_request(
        &self,
        grant: Grant<'_>,
        secret_location: SecretLocation,
    ) -> (String, Option<String>) {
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

        let secret = self
            .client_secret
            .as_ref()
            .and_then(|secret| str::from_utf8(secret.reveal()).ok());
        let mut header = None;
        if let (Some(secret), SecretLocation::Header) = (secret, secret_location) {
            let parts = [self.client_id.as_str(), secret]
                .map(|part| form_urlencoded::byte_serialize(part.as_bytes()).collect::<String>());
            let encoded = Base64::encode_string(parts.join(":").as_bytes());
            header = Some(format!("Basic {encoded}"));
        } else {
            fields.push(("client_id", &self.client_id));
            fields.extend(secret.map(|secret| ("client_secret", secret)));
        }
        (encode_form(&fields, &self.settings.token_params), header)
    }

    async fn endpoints(&self) -> Result<&Endpoints, RequestError> {
        let discover = || async {
            let url = self.discovery.as_ref().ok_or("oauth2.issuer is not set")?;
            let document: Value = serde_json::from_slice(&self.http.download(url).await?)?;
            Endpoints::new(&self.settings, &document)
                .map_err(|error| format!("in the issuer's discovery document, {error}").into())
        };
        self.endpoints.get_or_try_init(discover).await
    }
}

impl Endpoints {
    /// Determines the endpoints. Settings take precedence over the discovery document, which may be
    /// null.
    fn new(config: &OAuth2Settings, document: &Value) -> Result<Self, String> {
        let url = |name: &str, setting: Option<&str>| {
            let text = setting.or_else(|| document.get(name)?.as_str());
            parse_secure_url(&format!("oauth2.{name}"), text.unwrap_or_default())
        };

        // `end_session = true` uses the discovered logout endpoint, if there is one. A configured
        // endpoint is used unless `end_session` is false.
        let end_session = match (config.end_session, config.end_session_endpoint.as_deref()) {
            (Some(false), _) | (None, None) => None,
            (Some(true), None) => url("end_session_endpoint", None).ok(),
            (_, configured) => Some(url("end_session_endpoint", configured)?),
        };

        let secret_locations = supported_secret_locations(document);
        Ok(Self {
            authorization: url(
                "authorization_endpoint",
                config.authorization_endpoint.as_deref(),
            )?,
            token: url("token_endpoint", config.token_endpoint.as_deref())?,
            end_session,
            secret_locations,
        })
    }
}

fn supported_secret_locations(document: &Value) -> &'static [SecretLocation] {
    let methods = document
        .get("token_endpoint_auth_methods_supported")
        .and_then(Value::as_array);
    let supports = |name: &str| methods.into_iter().flatten().any(|method| method == name);

    match (
        supports("client_secret_post"),
        supports("client_secret_basic"),
    ) {
        (true, false) => &[SecretLocation::Body],
        (false, true) => &[SecretLocation::Header],
        // In a discovery document, the default is the header (RFC 8414 §2).
        (false, false) if !document.is_null() => &[SecretLocation::Header, SecretLocation::Body],
        _ => &[SecretLocation::Body, SecretLocation::Header],
    }
}

/// Encodes `fields`, and those of `extra` that have other names.
fn encode_form<'a>(
    fields: &[(&str, &str)],
    extra: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> String {
    let is_new = |name: &str| fields.iter().all(|(existing, _)| *existing != name);
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .extend_pairs(extra.into_iter().filter(|(name, _)| is_new(name)))
        .finish()
}

fn with_query(url: &Uri, query: &str) -> String {
    let separator = if url.query().is_some() { '&' } else { '?' };
    format!("{url}{separator}{query}")
}
