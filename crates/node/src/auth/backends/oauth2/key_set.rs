//! The signing keys that an issuer publishes (JWKS).
//!
//! One task, started by the first token, fetches them periodically and when a token names an
//! unknown key. Invariant: fetches are spaced out, so forged tokens cannot flood the issuer, and a
//! token with a known key never waits for a fetch. While the issuer is unreachable, the last keys
//! stay in use.

use std::sync::{Arc, Once};
use std::time::Duration;

use hyper::Uri;
use menzil_base::config::{OAuth2Settings, Settings};
use menzil_base::http_client::{self, HttpClient, RequestError, RequestLimiter};
use menzil_base::login::LoginRefused;
use serde_json::Value;
use tokio::sync::{Notify, watch};

use super::key::Key;

/// A cache of the issuer's signing keys.
pub(super) struct KeySet {
    source: Source,
    http: HttpClient,
    limiter: RequestLimiter,
    refresh_interval: Duration,
    fetches: watch::Sender<FetchState>,
    fetch_requested: Notify,
    /// Ensures that the fetching task is started only once.
    started: Once,
}

#[derive(Default)]
struct FetchState {
    /// The number of fetches that have begun.
    started_count: u64,
    /// The number of fetches that have ended, with or without success.
    finished_count: u64,
    has_last_failed: bool,
    /// The latest keys; `None` until a fetch has succeeded.
    keys: Option<Arc<[Key]>>,
}

enum Source {
    Keys(Uri),
    /// The URL of a discovery document that names the key set's URL (RFC 8414).
    Discovery(Uri),
}

impl KeySet {
    /// Creates an empty cache. Returns `None` if all keys are in the settings.
    pub(super) fn new(
        settings: &Settings,
        config: &OAuth2Settings,
    ) -> Result<Option<Self>, String> {
        let source = match &config.jwks_uri {
            Some(url) => Source::Keys(parse_secure_url("oauth2.jwks_uri", url)?),
            None if !config.signing_keys.is_empty() || !config.signing_key_texts.is_empty() => {
                return Ok(None);
            }
            None => Source::Discovery(
                discovery_url(config)?
                    .ok_or("[oauth2] has no keys: set issuer, jwks_uri or signing_keys")?,
            ),
        };
        Ok(Some(Self {
            source,
            limiter: RequestLimiter::new("oauth2", settings),
            http: super::http_client(settings, config)?,
            refresh_interval: Duration::from_secs(
                config
                    .jwks_refresh_seconds
                    .unwrap_or(REFRESH_SECONDS_DEFAULT)
                    .into(),
            ),
            fetches: watch::Sender::default(),
            fetch_requested: Notify::new(),
            started: Once::new(),
        }))
    }

    /// Returns all keys. If none matches the predicate, waits for the next fetch first.
    pub(super) async fn keys_including(
        self: &Arc<Self>,
        is_selected: impl Fn(&Key) -> bool,
    ) -> Result<Arc<[Key]>, LoginRefused> {
        let has_selected_key = |state: &FetchState| {
            state
                .keys
                .as_ref()
                .is_some_and(|keys| keys.iter().any(&is_selected))
        };

        let mut fetches = self.fetches.subscribe();
        // A fetch in progress may have been answered before the key was published, so wait for the
        // one after it.
        let next_fetch = fetches.borrow().started_count + 1;
        if !has_selected_key(&fetches.borrow()) {
            self.started.call_once(|| {
                tokio::spawn(Arc::clone(self).refresh_loop());
            });
            self.fetch_requested.notify_one();
            let _ = fetches
                .wait_for(|state| state.finished_count >= next_fetch || has_selected_key(state))
                .await;
        }

        let state = fetches.borrow();
        // The issuer may have published the key since the last successful fetch.
        if state.has_last_failed && !has_selected_key(&state) {
            return Err(LoginRefused::Unreachable);
        }
        state.keys.clone().ok_or(LoginRefused::Unreachable)
    }

    async fn refresh_loop(self: Arc<Self>) {
        loop {
            let until_refresh = self.refresh_interval.saturating_sub(FETCH_INTERVAL_MIN);
            let _ = tokio::time::timeout(until_refresh, self.fetch_requested.notified()).await;
            self.fetches.send_modify(|state| state.started_count += 1);
            let fetched = self.limiter.run(self.fetch()).await.ok();
            self.fetches.send_modify(|state| {
                state.finished_count += 1;
                state.has_last_failed = fetched.is_none();
                if fetched.is_some() {
                    state.keys = fetched;
                }
            });
            tokio::time::sleep(FETCH_INTERVAL_MIN).await;
        }
    }

    async fn fetch(&self) -> Result<Arc<[Key]>, RequestError> {
        let url = match &self.source {
            Source::Keys(url) => url.clone(),
            Source::Discovery(url) => {
                let document = self.download_json(url).await?;
                let found = document.get("jwks_uri").and_then(Value::as_str);
                parse_secure_url("the issuer's jwks_uri", found.unwrap_or_default())?
            }
        };

        let document = self.download_json(&url).await?;
        let keys = document
            .get("keys")
            .and_then(Value::as_array)
            .ok_or("the JWKS response has no keys")?;
        // A shared secret is ignored, because anyone who reads the key set could sign with it.
        Ok(keys
            .iter()
            .filter_map(Key::from_jwk)
            .filter(Key::is_public)
            .collect())
    }

    async fn download_json(&self, url: &Uri) -> Result<Value, RequestError> {
        Ok(serde_json::from_slice(&self.http.download(url).await?)?)
    }
}

pub(super) fn discovery_url(config: &OAuth2Settings) -> Result<Option<Uri>, String> {
    match (&config.discovery_url, &config.issuer) {
        (Some(url), _) => parse_secure_url("oauth2.discovery_url", url).map(Some),
        (None, Some(issuer)) => {
            let issuer = issuer.trim_end_matches('/');
            let url = format!("{issuer}/.well-known/openid-configuration");
            parse_secure_url("oauth2.issuer", &url).map(Some)
        }
        (None, None) => Ok(None),
    }
}

/// Parses a URL, and requires TLS unless the host is local. Anyone who could alter keys or read
/// tokens in transit could log in.
pub(super) fn parse_secure_url(setting: &str, text: &str) -> Result<Uri, String> {
    let url = http_client::parse_url(setting, text)?;
    if http_client::is_https(&url) || http_client::is_local(&url) {
        return Ok(url);
    }
    Err(format!(
        "{setting} must begin with https://, unless the host is a loopback address"
    ))
}

const REFRESH_SECONDS_DEFAULT: u32 = 300;
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(2);
