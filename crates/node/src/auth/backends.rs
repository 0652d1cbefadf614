//! The chain of `auth_backends`. The first backend that accepts a login decides it.
//!
//! Invariant: an unavailable backend never counts as accepting.

#[cfg(feature = "auth-http")]
mod http;
mod internal;
#[cfg(feature = "auth-ldap")]
mod ldap;
mod oauth2;
pub(crate) mod rehash;
pub(crate) mod scopes;
mod secret;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use menzil_base::Secret;
use menzil_base::clock::Clock;
use menzil_base::config::plugins::LOGIN_PLUGINS;
use menzil_base::config::{Protocol, Settings};
use menzil_base::login::LoginRefused;
use parking_lot::Mutex;

use crate::auth::access::{Authority, AuthorityKind, Identity};
use crate::auth::users::Users;
use internal::InternalBackend;
pub use oauth2::{AuthorizationServer, Grant, TokenError, Tokens};
use rehash::RehashQueue;

/// The configured authentication and authorization backends, in order.
pub(crate) struct Backends {
    steps: Vec<Step>,
    /// The chain of `http_auth_backends`. If it is empty, HTTP logins use `steps`.
    http_steps: Vec<Step>,
    /// The current value of `auth_disabled`.
    disabled: Mutex<Vec<String>>,
    internal: InternalBackend,
    pub(crate) authorization_servers: Vec<AuthorizationServer>,
}

/// An entry of `auth_backends`: `ldap`, or `ldap+internal`.
struct Step {
    entry: String,
    authentication: Box<dyn Backend>,
    /// The backend that provides tags and permissions, if it is a different one.
    authorization: Option<Box<dyn Backend>>,
}

/// The user name and credentials that a client presents. They are not verified yet.
#[derive(Clone, Copy)]
pub(crate) struct LoginRequest<'a> {
    pub(crate) user: &'a [u8],
    pub(crate) credential: Credential<'a>,
    pub(crate) peer: IpAddr,
    pub(crate) protocol: Protocol,
    #[cfg_attr(
        not(feature = "auth-http"),
        expect(dead_code, reason = "only the HTTP backend reads it")
    )]
    pub(crate) mqtt: Option<MqttLoginContext<'a>>,
}

/// What an MQTT client names along with its credentials. The HTTP backend passes it on.
#[derive(Clone, Copy)]
pub struct MqttLoginContext<'a> {
    pub client_id: &'a [u8],
    pub vhost: &'a [u8],
}

/// The credentials of a login.
#[derive(Clone, Copy)]
pub(crate) enum Credential<'a> {
    /// A password or a token.
    Password(&'a Secret),
    /// The user was authenticated by a certificate or another backend, and only has to exist.
    Preauthenticated,
}

/// The future result of a login at one backend.
type LoginFuture<'a> = Pin<Box<dyn Future<Output = Result<Identity, LoginRefused>> + Send + 'a>>;

trait Backend: Send + Sync {
    /// Verifies the credentials, and returns the user's identity.
    fn identify<'a>(&'a self, clock: &'a Clock, request: LoginRequest<'a>) -> LoginFuture<'a>;

    /// The inverse of [`Authority::encode`]. `None` unless the backend grants that kind.
    fn restore(&self, _kind: AuthorityKind, _encoded: &[u8]) -> Option<Arc<dyn Authority>> {
        None
    }

    /// Adds a key for verifying tokens. Returns `None` if the backend verifies no signatures.
    fn add_signing_key(&self, _id: &str, _text: &str) -> Option<Result<(), &'static str>> {
        None
    }
}

impl Backends {
    /// Builds the chain and reads key files, without contacting any server. An error names the
    /// setting.
    pub(crate) fn new(settings: &Settings, users: &Arc<Users>) -> Result<Self, String> {
        if settings.auth_backends.is_empty() {
            return Err("auth_backends is empty: name at least one, such as [\"internal\"]".into());
        }
        let internal = InternalBackend {
            users: Arc::clone(users),
            rehash_queue: Arc::new(RehashQueue::new(settings)),
        };

        let chain = |entries: &[String]| -> Result<Vec<Step>, String> {
            entries
                .iter()
                .map(|entry| Step::new(entry, settings, &internal))
                .collect()
        };

        let steps = chain(&settings.auth_backends)?;
        let http_steps = chain(&settings.http_auth_backends)
            .map_err(|error| format!("http_auth_backends: {error}"))?;
        Ok(Self {
            steps,
            http_steps,
            disabled: Mutex::new(disabled_logins(settings).map_err(|error| error.to_string())?),
            internal,
            authorization_servers: AuthorizationServer::all_from_settings(settings)?,
        })
    }

    pub(crate) fn set_disabled(&self, names: Vec<String>) {
        *self.disabled.lock() = names;
    }

    pub(crate) fn is_disabled(&self, name: &str) -> bool {
        self.disabled.lock().iter().any(|disabled| disabled == name)
    }

    pub(crate) fn rehash_queue(&self) -> &RehashQueue {
        &self.internal.rehash_queue
    }

    /// Adds a key for verifying tokens to every OAuth 2.0 backend. Fails if there is no such
    /// backend, or if one rejects the key.
    pub(crate) fn add_signing_key(&self, id: &str, text: &str) -> Result<(), &'static str> {
        let outcomes = self
            .steps
            .iter()
            .chain(&self.http_steps)
            .filter_map(|step| step.authentication.add_signing_key(id, text));
        outcomes
            .reduce(Result::and)
            .unwrap_or(Err("auth_backends does not list oauth2"))
    }

    /// Rebuilds the permissions that another node's backend granted. `None` if no backend in
    /// `auth_backends` grants that kind.
    pub(crate) fn restore_authority(
        &self,
        kind: AuthorityKind,
        encoded: &[u8],
    ) -> Option<Arc<dyn Authority>> {
        self.steps.iter().find_map(|step| {
            let backend = step.authorization.as_ref().unwrap_or(&step.authentication);
            backend.restore(kind, encoded)
        })
    }

    /// Tries the backends in order. If all of them refuse and one refusal is temporary, that
    /// refusal is returned, because the unavailable backend might have accepted the login.
    /// Otherwise the first specific reason is returned.
    pub(crate) async fn authenticate(
        &self,
        clock: &Clock,
        request: LoginRequest<'_>,
    ) -> Result<Identity, LoginRefused> {
        let mut refusal = LoginRefused::Credentials;
        let uses_http_chain = request.protocol == Protocol::Http && !self.http_steps.is_empty();
        let steps = if uses_http_chain {
            &self.http_steps
        } else {
            &self.steps
        };

        for step in steps {
            if step.entry.split('+').any(|name| self.is_disabled(name)) {
                continue;
            }
            match step.identify(clock, request).await {
                Ok(identity) => {
                    self.internal
                        .users
                        .check_source_address(identity.name.as_bytes(), request.peer)?;
                    return Ok(identity);
                }
                // `Credentials` is the generic refusal, which any other reason replaces.
                Err(error) if refusal == LoginRefused::Credentials || error.is_temporary() => {
                    refusal = error;
                }
                Err(_) => {}
            }
        }
        Err(refusal)
    }
}

impl Step {
    fn new(entry: &str, settings: &Settings, internal: &InternalBackend) -> Result<Self, String> {
        let (authentication, authorization) = match entry.split_once('+') {
            Some((_, "oauth2")) => {
                return Err(format!(
                    "auth_backends has {entry:?}: oauth2 takes permissions only from a token, so \
                     it cannot follow +"
                ));
            }
            Some((authentication, authorization)) => (authentication, Some(authorization)),
            None => (entry, None),
        };
        Ok(Self {
            entry: entry.to_owned(),
            authentication: new_backend(authentication, settings, internal)?,
            authorization: authorization
                .map(|name| new_backend(name, settings, internal))
                .transpose()?,
        })
    }

    async fn identify(
        &self,
        clock: &Clock,
        request: LoginRequest<'_>,
    ) -> Result<Identity, LoginRefused> {
        let authenticated = self.authentication.identify(clock, request).await?;
        let Some(authorization) = &self.authorization else {
            return Ok(authenticated);
        };
        let request = LoginRequest {
            user: authenticated.name.as_bytes(),
            credential: Credential::Preauthenticated,
            ..request
        };
        let mut identity = authorization.identify(clock, request).await?;
        // The login still ends when its token expires or its password changes.
        identity.expires_at_ms = authenticated.expires_at_ms;
        identity.password_fingerprint = identity
            .password_fingerprint
            .or(authenticated.password_fingerprint);
        Ok(identity)
    }
}

/// An entry of `auth_disabled` that names no backend or mechanism.
#[derive(Debug)]
pub struct UnknownLogin(String);

impl std::fmt::Display for UnknownLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = &self.0;
        write!(
            f,
            "auth_disabled has {name:?}: valid values are oauth2, http, ldap and EXTERNAL"
        )
    }
}

/// Returns `auth_disabled`. A misspelled name is an error, because its logins would continue.
pub fn disabled_logins(settings: &Settings) -> Result<Vec<String>, UnknownLogin> {
    for name in &settings.auth_disabled {
        if !LOGIN_PLUGINS.iter().any(|(_, known)| known == name) {
            return Err(UnknownLogin(name.clone()));
        }
    }
    Ok(settings.auth_disabled.clone())
}

fn new_backend(
    name: &str,
    settings: &Settings,
    internal: &InternalBackend,
) -> Result<Box<dyn Backend>, String> {
    match name {
        "internal" => Ok(Box::new(internal.clone())),
        "oauth2" => Ok(Box::new(oauth2::OAuth2Backend::new(settings)?)),
        #[cfg(feature = "auth-http")]
        "http" => Ok(Box::new(http::HttpBackend::new(settings)?)),
        #[cfg(feature = "auth-ldap")]
        "ldap" => Ok(Box::new(ldap::LdapBackend::new(settings)?)),
        _ if ["http", "ldap"].contains(&name) => Err(format!(
            "auth_backends has {name:?}, but this build does not include it: build with \
             `--features auth-{name}`"
        )),
        _ => Err(format!(
            "auth_backends has {name:?}: valid values are internal, oauth2, http and ldap"
        )),
    }
}
