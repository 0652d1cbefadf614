//! The LDAP backend (RFC 4511): a bind checks the password, and group membership grants *scopes*,
//! which are permissions and tags in RabbitMQ's OAuth 2.0 notation.
//!
//! Invariant: all queries happen at login, so no message waits for the directory.

mod connection;
mod pattern;
mod queries;

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::clock::Clock;
use menzil_base::config::Settings;
use menzil_base::http_client::{RequestError, RequestLimiter};
use menzil_base::log;
use menzil_base::login::LoginRefused::Credentials;
use menzil_base::tls::ClientOptions;
use menzil_model::Name;
use parking_lot::Mutex;
use rustls::ClientConfig;

use super::{Backend, Credential, LoginFuture, LoginRequest, scopes};
use crate::auth::access::{Authority, AuthorityKind};
use connection::Connection;
use queries::Queries;

/// For this long after a failure, a server is tried only after the other servers.
const FAILURE_PENALTY_PERIOD: Duration = Duration::from_mins(1);

/// The LDAP servers and the settings for querying them.
pub(super) struct LdapBackend {
    servers: Vec<Server>,
    use_starttls: bool,
    queries: Queries,
    tls: Arc<ClientConfig>,
    limiter: RequestLimiter,
}

struct Server {
    url: String,
    failed_at: Mutex<Option<Instant>>,
}

impl LdapBackend {
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let config = &settings.ldap;

        if config.servers.is_empty() || !config.servers.iter().all(|url| is_ldap_url(url)) {
            return Err("ldap.servers must be a list such as [\"ldaps://HOST\"]".into());
        }
        let server = |url: &String| Server {
            url: url.clone(),
            failed_at: Mutex::default(),
        };

        let tls = ClientOptions {
            table: "ldap",
            ca: config.ca.as_deref(),
            certificate: config.certificate.as_deref(),
            key: config.key.as_deref(),
            key_password: config.key_password.as_deref(),
        };
        Ok(Self {
            servers: config.servers.iter().map(server).collect(),
            use_starttls: config.use_starttls,
            queries: Queries::new(config)?,
            tls: Arc::new(tls.config(settings)?),
            limiter: RequestLimiter::new("ldap", settings),
        })
    }

    /// Returns the user's scopes from the first server that answers, or `None` if the login is
    /// refused. A scope grants a permission or a tag, as in `read:VHOST/NAME`.
    async fn query_servers(
        &self,
        user: &str,
        credential: Credential<'_>,
    ) -> Result<Option<Vec<&str>>, RequestError> {
        let mut servers: Vec<&Server> = self.servers.iter().collect();
        // Servers without a recent failure come first, because `None` sorts before `Some`.
        servers.sort_by_cached_key(|server| server.recent_failure());
        let start = Instant::now();
        let mut failures = Vec::new();
        for server in servers {
            // The servers that have not been tried share the remaining time.
            let untried_count = u32::try_from(self.servers.len() - failures.len())?;
            let time_limit = self.limiter.timeout.saturating_sub(start.elapsed()) / untried_count;
            let query = Box::pin(self.query_server(server, user, credential));
            let reason = match tokio::time::timeout(time_limit, query).await {
                Ok(Ok(scopes)) => return Ok(scopes),
                Ok(Err(failure)) => failure.to_string(),
                Err(_) => "no response within its share of auth_timeout_seconds".to_owned(),
            };
            if server.recent_failure().is_none() && untried_count > 1 {
                log::warn(
                    "an LDAP server failed, trying the next",
                    &[("server", &server.url), ("why", &reason)],
                );
            }
            *server.failed_at.lock() = Some(Instant::now());
            failures.push(format!("{}: {reason}", server.url));
        }
        Err(failures.join("; ").into())
    }

    async fn query_server(
        &self,
        server: &Server,
        user: &str,
        credential: Credential<'_>,
    ) -> Result<Option<Vec<&str>>, RequestError> {
        let tls = Arc::clone(&self.tls);
        let mut connection = Connection::open(&server.url, self.use_starttls, tls).await?;
        self.queries
            .resolve_scopes(&mut connection, user, credential)
            .await
    }
}

fn is_ldap_url(url: &str) -> bool {
    match url.split_once("://") {
        Some(("ldap" | "ldaps", host)) => !host.is_empty(),
        _ => false,
    }
}

impl Server {
    fn recent_failure(&self) -> Option<Instant> {
        self.failed_at
            .lock()
            .filter(|at| at.elapsed() < FAILURE_PENALTY_PERIOD)
    }
}

impl Backend for LdapBackend {
    fn restore(&self, kind: AuthorityKind, encoded: &[u8]) -> Option<Arc<dyn Authority>> {
        scopes::restore(kind, encoded)
    }

    fn identify<'a>(&'a self, _: &'a Clock, request: LoginRequest<'a>) -> LoginFuture<'a> {
        Box::pin(async move {
            let user = str::from_utf8(request.user).map_err(|_| Credentials)?;
            if user.is_empty() {
                return Err(Credentials);
            }
            let name = Name::new(request.user).ok_or(Credentials)?;
            let granted_scopes = self
                .limiter
                .run(self.query_servers(user, request.credential))
                .await?
                .ok_or(Credentials)?;
            // `{username}` is the only variable that this backend supplies to scopes.
            Ok(scopes::identity(name, &granted_scopes, &|variable| {
                (variable == "username").then(|| user.to_owned())
            }))
        })
    }
}
