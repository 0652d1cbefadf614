//! One request to `alert_url`. The URL's path is a secret, so no error contains it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::RETRY_AFTER;
use hyper::{StatusCode, Uri};
use menzil_base::config::Settings;
use menzil_base::host::node_name;
use menzil_base::http_client::{HttpClient, parse_url};
use menzil_base::tls;
use menzil_node::driver::Node;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::chat;
use super::key::Key;

const TIMEOUT_SECONDS: u64 = 10;
const RETRY_AFTER_SECONDS_MAX: u64 = 300;

pub(super) struct Webhook {
    url: Uri,
    client: HttpClient,
}

/// A setting of alerts is invalid. Each variant has a message that names its setting.
#[derive(Debug)]
pub enum SettingsError {
    /// `alert_url` is not a valid URL.
    Url(String),
    /// The trusted CAs cannot be read.
    TrustedCas(String),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Failure {
    Unreachable(String),
    Refused { status: u16, retry_after: Duration },
}

impl Webhook {
    /// Reads the trusted CAs, which blocks the thread.
    pub(super) fn new(settings: &Settings) -> Result<Self, SettingsError> {
        Ok(Self {
            url: parse_url("alert_url", &settings.alert_url).map_err(SettingsError::Url)?,
            client: HttpClient::with_proxy(
                tls::alert_config(settings).map_err(SettingsError::TrustedCas)?,
            ),
        })
    }
}

/// Posts a body to this node's own `alert_url`.
pub(super) async fn post(node: &Arc<Node>, body: &Value) -> Result<(), Failure> {
    let node = Arc::clone(node);
    let request = async {
        let webhook = spawn_blocking(move || Webhook::new(&node.settings)).await??;
        webhook
            .client
            .send_json(&webhook.url, body.to_string())
            .await
    };
    let response = timeout(Duration::from_secs(TIMEOUT_SECONDS), request)
        .await
        .map_err(|_| Failure::Unreachable(format!("no response within {TIMEOUT_SECONDS} s")))?
        .map_err(|error| Failure::Unreachable(error.to_string()))?;
    if response.status().is_success() {
        return Ok(());
    }
    let seconds: u64 = response
        .headers()
        .get(RETRY_AFTER)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .unwrap_or(0);
    Err(Failure::Refused {
        status: response.status().as_u16(),
        retry_after: Duration::from_secs(seconds.min(RETRY_AFTER_SECONDS_MAX)),
    })
}

/// Returns the body of a request without alerts, such as a test or a heartbeat.
pub(crate) fn notice(status: &str, text: &str) -> Value {
    json!({
        "status": status,
        "key": Key::new(&["node", node_name(), status]),
        "text": chat::escape(text),
        "node": node_name(),
        "alerts": [],
    })
}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Url(message) | Self::TrustedCas(message)) = self;
        f.write_str(message)
    }
}

impl std::error::Error for SettingsError {}

impl Failure {
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Unreachable(_) => None,
            Self::Refused { status, .. } => StatusCode::from_u16(*status).ok(),
        }
    }

    pub(super) fn retry_after(&self) -> Duration {
        match self {
            Self::Unreachable(_) => Duration::ZERO,
            Self::Refused { retry_after, .. } => *retry_after,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Unreachable(reason) = self {
            return f.write_str(reason);
        }
        let status = self.status().unwrap_or(StatusCode::BAD_GATEWAY);
        write!(f, "the receiver responded with {status}")?;
        if status.is_redirection() {
            f.write_str(", and redirects are not followed")?;
        }
        Ok(())
    }
}
