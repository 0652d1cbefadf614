//! The OAuth 2.0 backend: the password is an access token, a signed JWT (RFC 7519, RFC 8725).
//!
//! Invariant: before the signature is verified, `aud` only selects the resource server, and no
//! other claim is read. A token selects one of that server's keys and cannot supply its own (`jwk`,
//! `jku` and `x5u` are ignored).

mod authorization_server;
mod claims;
mod details;
mod key;
mod key_set;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_base::clock::Clock;
use menzil_base::config::{OAuth2Settings, Settings};
use menzil_base::http_client::HttpClient;
use menzil_base::login::LoginRefused::{self, Credentials, Unproved};
use menzil_base::tls::ClientOptions;
use parking_lot::RwLock;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

pub use authorization_server::{AuthorizationServer, Grant, TokenError, Tokens};
use claims::ClaimRules;
use key::{ALGORITHMS, Key};
use key_set::KeySet;

use super::{Backend, Credential, LoginFuture, LoginRequest, scopes};
use crate::auth::access::{Authority, AuthorityKind};

/// The backend that verifies access tokens.
pub(super) struct OAuth2Backend {
    servers: Vec<ResourceServer>,
}

/// An audience, with the keys and rules for its tokens.
struct ResourceServer {
    claim_rules: ClaimRules,
    algorithms: Vec<String>,
    default_key: Option<String>,
    configured_keys: Arc<[Key]>,
    /// Keys from `add_signing_key`, by `kid`. They replace others with that `kid`.
    added_keys: RwLock<BTreeMap<String, Arc<[Key]>>>,
    /// The keys that the issuer publishes (JWKS). It is `None` if all keys come from files.
    published_keys: Option<Arc<KeySet>>,
}

/// A JWS in compact form (RFC 7515 §7.1).
struct SignedToken<'a> {
    header: Header,
    payload: &'a str,
    /// The signed input: the header and payload as received.
    input: &'a str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

impl OAuth2Backend {
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let servers = settings
            .oauth2
            .resource_server_settings()
            .map(|config| ResourceServer::new(settings, &config));
        Ok(Self {
            servers: servers.collect::<Result<_, _>>()?,
        })
    }

    /// Selects the resource server that the token's `aud` names, or else the one that accepts any
    /// audience. Fails unless exactly one qualifies.
    fn server_for(&self, token: &SignedToken<'_>) -> Result<&ResourceServer, LoginRefused> {
        if let [only] = self.servers.as_slice() {
            return Ok(only);
        }
        let claims = decode_json(token.payload).unwrap_or_default();

        let mut candidates: Vec<_> = self
            .servers
            .iter()
            .filter(|server| server.claim_rules.matches_audience(&claims))
            .collect();
        if candidates.is_empty() {
            candidates.extend(
                self.servers
                    .iter()
                    .filter(|server| !server.claim_rules.verifies_audience()),
            );
        }

        match candidates.as_slice() {
            [server] => Ok(server),
            _ => Err(Unproved(
                "the token's aud must name exactly one of the resource servers",
            )),
        }
    }
}

impl ResourceServer {
    fn new(settings: &Settings, config: &OAuth2Settings) -> Result<Self, String> {
        if !config.resource_servers.is_empty() {
            return Err("oauth2.resource_servers cannot be nested".into());
        }
        if let Some(name) = config
            .algorithms
            .iter()
            .find(|name| !ALGORITHMS.contains(&name.as_str()))
        {
            return Err(format!(
                "oauth2.algorithms has {name:?}: valid values are {}",
                ALGORITHMS.join(", ")
            ));
        }

        let keys = config
            .signing_keys
            .iter()
            .map(|(id, path)| Key::load(id, path));
        let keys = keys.chain(config.signing_key_texts.iter().map(|(id, text)| {
            Key::parse(id, text).map_err(|error| format!("oauth2.signing_key_texts.{id}: {error}"))
        }));
        Ok(Self {
            claim_rules: ClaimRules::new(config)?,
            algorithms: config.algorithms.clone(),
            default_key: config.default_key.clone(),
            configured_keys: keys.collect::<Result<_, _>>()?,
            added_keys: RwLock::default(),
            published_keys: KeySet::new(settings, config)?.map(Arc::new),
        })
    }

    /// Checks that the header names an accepted algorithm, and requires no extensions.
    fn check_header(&self, header: &Header) -> Result<(), LoginRefused> {
        let Header { alg, crit, .. } = header;
        if alg == "ES512" {
            return Err(Unproved(
                "the token's alg is ES512, which is not supported: have the issuer sign with \
                 ES256, ES384 or RS256",
            ));
        }
        if !ALGORITHMS.contains(&alg.as_str()) {
            return Err(Unproved(
                "the token's alg is not supported: have the issuer sign with RS256 or ES256",
            ));
        }
        if !self.algorithms.is_empty() && !self.algorithms.contains(alg) {
            return Err(Unproved("the token's alg is not in oauth2.algorithms"));
        }
        if crit.is_some() {
            return Err(Unproved(
                "the token's crit header requires unsupported extensions",
            ));
        }
        Ok(())
    }

    /// Verifies the token's signature with the key that its header selects.
    async fn verify(&self, token: &SignedToken<'_>) -> Result<(), LoginRefused> {
        self.check_header(&token.header)?;

        let Header { alg, kid, .. } = &token.header;
        let id = kid.as_ref().or(self.default_key.as_ref());
        let is_selected = |key: &Key| key.id.as_ref() == id;
        let added = id.and_then(|id| self.added_keys.read().get(id).cloned());
        // Added keys take precedence over configured keys, and those over published keys.
        let keys = match (added, &self.published_keys) {
            (Some(added), _) => added,
            (None, Some(published_keys)) if !self.configured_keys.iter().any(is_selected) => {
                published_keys.keys_including(is_selected).await?
            }
            _ => Arc::clone(&self.configured_keys),
        };
        if !keys.iter().any(is_selected) {
            return Err(Unproved(
                "no signing key matches the token's kid (or oauth2.default_key, for a token \
                 without a kid)",
            ));
        }

        let has_signed = |key: &Key| {
            is_selected(key)
                && key.is_valid_signature(alg, token.input.as_bytes(), &token.signature)
        };
        if !keys.iter().any(has_signed) {
            return Err(Unproved("the token's signature is invalid"));
        }
        Ok(())
    }
}

impl Backend for OAuth2Backend {
    fn identify<'a>(&'a self, clock: &'a Clock, request: LoginRequest<'a>) -> LoginFuture<'a> {
        Box::pin(async move {
            let Credential::Password(password) = request.credential else {
                return Err(Credentials);
            };
            // A password that is no token gets the generic refusal `Credentials`. An invalid token
            // gets `Unproved`, with the reason.
            let token = SignedToken::parse(password.reveal()).ok_or(Credentials)?;
            let server = self.server_for(&token)?;
            server.verify(&token).await?;
            let claims = decode_json(token.payload)
                .ok_or(Unproved("the token's claims are not valid JSON"))?;
            let mut identity = server
                .claim_rules
                .identity(&claims, menzil_base::clock::system_ms())
                .map_err(Unproved)?;
            // The token uses system time, whereas an identity expires by the node's clock.
            identity.expires_at_ms = identity
                .expires_at_ms
                .map(|at_ms| clock.system_to_clock_ms(at_ms));
            Ok(identity)
        })
    }

    fn restore(&self, kind: AuthorityKind, encoded: &[u8]) -> Option<Arc<dyn Authority>> {
        scopes::restore(kind, encoded)
    }

    fn add_signing_key(&self, id: &str, text: &str) -> Option<Result<(), &'static str>> {
        let mut added = self.servers.first()?.added_keys.write();
        if added.len() >= ADDED_KEYS_MAX && !added.contains_key(id) {
            return Some(Err("100 keys were added already; restart the server"));
        }
        Some(Key::parse(id, text).map(|key| {
            added.insert(id.to_owned(), Arc::new([key]));
        }))
    }
}

impl<'a> SignedToken<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(bytes)
            .ok()
            .filter(|text| text.len() <= TOKEN_BYTES_MAX)?;
        let (input, signature) = text.rsplit_once('.')?;
        let (header, payload) = input.split_once('.')?;
        Some(Self {
            header: decode_json(header)?,
            payload,
            input,
            signature: decode_base64(signature)?,
        })
    }
}

/// The HTTP client for the issuer's endpoints.
fn http_client(settings: &Settings, config: &OAuth2Settings) -> Result<HttpClient, String> {
    let tls = ClientOptions {
        table: "oauth2",
        ca: config.ca.as_deref(),
        ..ClientOptions::default()
    };
    Ok(HttpClient::with_proxy(tls.config(settings)?))
}

fn decode_json<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&decode_base64(part)?).ok()
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    Base64UrlUnpadded::decode_vec(text.trim_end_matches('=')).ok()
}

const ADDED_KEYS_MAX: usize = 100;
const TOKEN_BYTES_MAX: usize = 64 * 1024;
