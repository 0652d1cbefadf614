//! An HTTP client for authentication backends and the log collector. Concurrency, time and
//! response size are limited.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use crate::config::Settings;
use crate::log;
use crate::login::LoginRefused;
use crate::rate_limit::RateLimiter;
use crate::tls::{self, PemFile};

/// Why there is no answer. For the log, so it never has the question in it.
pub type Failure = Box<dyn Error + Send + Sync>;

/// See the module.
pub struct Remote {
    backend: &'static str,
    pub tls: Arc<ClientConfig>,
    pub patience: Duration,
    turns: Semaphore,
    lines: RateLimiter,
    since: Instant,
}

impl Remote {
    pub fn new(backend: &'static str, settings: &Settings) -> Result<Self, String> {
        let roots = match PemFile::read("auth_ca", &settings.auth_ca)? {
            Some(file) => file.roots()?,
            None => roots_of_the_system(),
        };
        let tls = ClientConfig::builder_with_provider(tls::provider().into())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            backend,
            tls: Arc::new(tls),
            patience: Duration::from_secs(settings.auth_timeout_seconds),
            turns: Semaphore::new(QUESTIONS_MAX),
            lines: RateLimiter::default(),
            since: Instant::now(),
        })
    }

    /// Gives a question its turn and its time, and logs why it failed.
    pub async fn ask<T>(
        &self,
        question: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, LoginRefused> {
        let in_turn = Box::pin(async {
            let _turn = self.turns.acquire().await?;
            question.await
        });
        let why = match tokio::time::timeout(self.patience, in_turn).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => "no response within auth_timeout_seconds".to_owned(),
        };
        if self.lines.take(self.since.elapsed().as_secs() * 1000) {
            log::warn(
                "authentication backend unavailable",
                &[("backend", &self.backend), ("why", &why)],
            );
        }
        Err(LoginRefused::Unreachable)
    }

    /// The body that a GET gets, or a POST of that form. No redirection is followed.
    pub async fn fetch(&self, url: &Uri, form: Option<String>) -> Result<Bytes, Failure> {
        self.send(url, "application/x-www-form-urlencoded", form)
            .await
    }

    /// As [`Remote::fetch`], with a body of any type.
    pub(crate) async fn send(
        &self,
        url: &Uri,
        content_type: &str,
        body: Option<String>,
    ) -> Result<Bytes, Failure> {
        let target = url.path_and_query().map_or("/", |target| target.as_str());
        let request = match body {
            Some(_) => Request::post(target).header(CONTENT_TYPE, content_type),
            None => Request::get(target),
        };
        let request = request
            .header(
                HOST,
                url.authority().map_or("", |authority| authority.as_str()),
            )
            .header(USER_AGENT, "menzil")
            .body(body.unwrap_or_default())?;
        let port = url
            .port_u16()
            .unwrap_or_else(|| if is_https(url) { 443 } else { 80 });
        let socket = TcpStream::connect((host(url), port)).await?;
        socket.set_nodelay(true)?;
        if !is_https(url) {
            return exchange(socket, request).await;
        }
        let name = host(url).to_owned().try_into()?;
        let stream = TlsConnector::from(Arc::clone(&self.tls))
            .connect(name, socket)
            .await?;
        exchange(Box::new(stream), request).await
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<String>,
) -> Result<Bytes, Failure> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let answer = async {
        let response = sender.send_request(request).await?;
        if !response.status().is_success() {
            return Err(format!("the server responded with {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX);
        Ok(body.collect().await?.to_bytes())
    };
    let driven = async {
        // However it ends, the answer hears of it.
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        answer = answer => answer,
        never = driven => never,
    }
}

/// The URL that a setting has. The complaint does not show it: it may have a password.
pub fn url(setting: &str, text: &str) -> Result<Uri, String> {
    let url = text.parse::<Uri>().ok();
    url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")))
        .filter(|url| {
            url.authority()
                .is_some_and(|one| !one.as_str().contains('@'))
        })
        .ok_or_else(|| {
            format!("{setting} must be a URL such as https://HOST/PATH, without credentials")
        })
}

pub fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

pub fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

fn roots_of_the_system() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

const QUESTIONS_MAX: usize = 32;
const ANSWER_BYTES_MAX: usize = 1 << 20;
