//! An HTTP client for authentication backends, the log collector and definitions. Concurrency, time
//! and response size are limited.

mod pool;
mod proxy;

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION, USER_AGENT};
use hyper::{HeaderMap, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::config::Settings;
use crate::host::is_loopback;
use crate::log;
use crate::login::LoginRefused;
use crate::rate_limit::RateLimiter;
use crate::tls::ClientOptions;
use pool::Pool;
use proxy::Proxy;

/// Why there is no answer. For the log, so it never has the question in it.
pub type Failure = Box<dyn Error + Send + Sync>;

/// See the module.
pub struct Remote {
    backend: &'static str,
    pub tls: Arc<ClientConfig>,
    pub patience: Duration,
    /// Sent with every request.
    pub(crate) headers: HeaderMap,
    answer_bytes_max: usize,
    proxy: Option<Proxy>,
    pool: Option<Pool>,
    turns: Semaphore,
    answer_count: AtomicUsize,
    lines: RateLimiter,
    since: Instant,
}

impl Remote {
    pub fn new(
        backend: &'static str,
        settings: &Settings,
        tls: ClientOptions<'_>,
    ) -> Result<Self, String> {
        Ok(Self::with_tls(backend, settings, tls.config(settings)?))
    }

    pub(crate) fn with_tls(backend: &'static str, settings: &Settings, tls: ClientConfig) -> Self {
        Self {
            backend,
            tls: Arc::new(tls),
            patience: Duration::from_secs(settings.auth_timeout_seconds),
            headers: HeaderMap::new(),
            answer_bytes_max: ANSWER_BYTES_MAX,
            proxy: None,
            pool: None,
            turns: Semaphore::new(QUESTIONS_MAX),
            answer_count: AtomicUsize::new(0),
            lines: RateLimiter::default(),
            since: Instant::now(),
        }
    }

    /// Honours `HTTPS_PROXY` and `NO_PROXY`.
    #[must_use]
    pub fn with_proxy(mut self) -> Self {
        self.proxy = Proxy::from_environment();
        self
    }

    /// Keeps connections open. A request is sent again if the server has closed its connection, so
    /// requests must be idempotent.
    #[must_use]
    pub fn with_pool(mut self) -> Self {
        self.pool = Some(Pool::default());
        self
    }

    /// Runs a request when its turn comes, and logs why it failed.
    pub async fn ask<T>(
        &self,
        question: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, LoginRefused> {
        let in_turn = Box::pin(async {
            let (_turn, time_left) = self.await_turn().await?;
            let outcome = timeout(time_left, question).await.ok()?;
            self.answer_count
                .fetch_add(outcome.is_ok().into(), Ordering::Relaxed);
            Some(outcome)
        });
        let why = match in_turn.await {
            Some(Ok(answer)) => return Ok(answer),
            Some(Err(failure)) => failure.to_string(),
            None => "no response within auth_timeout_seconds".to_owned(),
        };
        if self.lines.take(self.since.elapsed().as_secs() * 1000) {
            log::warn(
                "authentication backend unavailable",
                &[("backend", &self.backend), ("why", &why)],
            );
        }
        Err(LoginRefused::Unreachable)
    }

    /// Returns a turn and the time left for the request. The wait counts against the timeout only
    /// if the server answers no other request meanwhile.
    async fn await_turn(&self) -> Option<(SemaphorePermit<'_>, Duration)> {
        let mut turn = pin!(self.turns.acquire());
        for _ in 0..WAIT_TIMEOUTS_MAX {
            let start = Instant::now();
            let count = self.answer_count.load(Ordering::Relaxed);
            let outcome = timeout(self.patience, turn.as_mut()).await;
            if count == self.answer_count.load(Ordering::Relaxed) {
                return Some((
                    outcome.ok()?.ok()?,
                    self.patience.checked_sub(start.elapsed())?,
                ));
            }
            if let Ok(turn) = outcome {
                return Some((turn.ok()?, self.patience));
            }
        }
        None
    }

    /// The body of a public document. Redirects are followed to HTTPS URLs and within one origin.
    pub async fn document(&self, url: &Uri) -> Result<Bytes, Failure> {
        let mut url = url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.exchange(&url, FORM, None, None).await?;
            let location = response.headers().get(LOCATION);
            let Some(location) = location.filter(|_| response.status().is_redirection()) else {
                return body_of_success(response);
            };
            url = resolve(&url, location.to_str()?)
                .filter(|next| is_https(next) || is_same_origin(next, &url))
                .ok_or("the server redirects to a URL that does not begin with https://")?;
        }
        Err(format!("the server redirects more than {REDIRECTS_MAX} times").into())
    }

    /// The body that a GET gets, or a POST of that form. Either may carry credentials, so no
    /// redirect is followed.
    pub async fn fetch(&self, url: &Uri, form: Option<String>) -> Result<Bytes, Failure> {
        self.send(url, FORM, form).await
    }

    /// As [`Remote::fetch`], with a body of any type.
    pub(crate) async fn send(
        &self,
        url: &Uri,
        content_type: &str,
        body: Option<String>,
    ) -> Result<Bytes, Failure> {
        body_of_success(self.exchange(url, content_type, body, None).await?)
    }

    /// The response to a POST of that form, whatever its status.
    pub async fn post(
        &self,
        url: &Uri,
        form: String,
        authorization: Option<&str>,
    ) -> Result<Response<Bytes>, Failure> {
        self.exchange(url, FORM, Some(form), authorization).await
    }

    async fn exchange(
        &self,
        url: &Uri,
        content_type: &str,
        body: Option<String>,
        authorization: Option<&str>,
    ) -> Result<Response<Bytes>, Failure> {
        let target = url.path_and_query().map_or("/", |target| target.as_str());
        let request = match body {
            Some(_) => Request::post(target).header(CONTENT_TYPE, content_type),
            None => Request::get(target),
        };
        let mut request = request
            .header(HOST, url.authority().map_or("", |one| one.as_str()))
            .header(USER_AGENT, "menzil")
            .body(body.unwrap_or_default())?;
        request.headers_mut().extend(self.headers.clone());
        if let Some(value) = authorization {
            request.headers_mut().insert(AUTHORIZATION, value.parse()?);
        }
        if let Some(mut sender) = self.pool.as_ref().and_then(|pool| pool.take(url))
            && sender.ready().await.is_ok()
            && let Ok(response) = sender.send_request(request.clone()).await
        {
            return self.finish(url, sender, response).await;
        }
        let mut sender = Box::pin(self.connect(url)).await?;
        let response = sender.send_request(request).await?;
        self.finish(url, sender, response).await
    }

    /// Reads the body, after which the connection can take another request.
    async fn finish(
        &self,
        url: &Uri,
        sender: SendRequest<String>,
        response: Response<Incoming>,
    ) -> Result<Response<Bytes>, Failure> {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, self.answer_bytes_max).collect().await?;
        if let Some(pool) = &self.pool {
            pool.put(url, sender);
        }
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn connect(&self, url: &Uri) -> Result<SendRequest<String>, Failure> {
        let socket = match self.proxy.as_ref().filter(|proxy| proxy.applies_to(url)) {
            Some(proxy) => proxy
                .tunnel(url)
                .await
                .map_err(|why| format!("cannot connect through HTTPS_PROXY: {why}"))?,
            None => TcpStream::connect((host(url), port(url))).await?,
        };
        socket.set_nodelay(true)?;
        if !is_https(url) {
            return start(socket).await;
        }
        let name = host(url).to_owned().try_into()?;
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        start(Box::new(connector.connect(name, socket).await?)).await
    }
}

/// Downloads the URL in the setting `definitions`. Blocks the thread.
pub fn download_definitions(settings: &Settings, bytes_max: usize) -> Result<Bytes, Failure> {
    let url = url("definitions", &settings.definitions.to_string_lossy())?;
    let own = &settings.definitions_tls;
    let tls = ClientOptions {
        table: "definitions_tls",
        ca: own.ca.as_deref(),
        certificate: own.certificate.as_deref(),
        key: own.key.as_deref(),
        key_password: own.key_password.as_deref(),
    };
    let mut remote = Remote::new("definitions", settings, tls)?.with_proxy();
    remote.answer_bytes_max = bytes_max;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime
        .block_on(async {
            timeout(Duration::from_secs(DOWNLOAD_SECONDS), remote.document(&url)).await
        })
        .map_err(|_| format!("the download took more than {DOWNLOAD_SECONDS} seconds"))?
}

/// The connection's task ends when the sender and its response are dropped.
async fn start(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<String>, Failure> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

fn body_of_success(response: Response<Bytes>) -> Result<Bytes, Failure> {
    if !response.status().is_success() {
        return Err(format!("the server responded with {}", response.status()).into());
    }
    Ok(response.into_body())
}

/// The URL that a `Location` header refers to (RFC 3986 §5.2). Dot segments are left to the server.
fn resolve(base: &Uri, location: &str) -> Option<Uri> {
    let scheme = base.scheme_str()?;
    let authority = base.authority()?;
    let path = base.path();
    let first_segment = location.split(['/', '?']).next()?;
    let text = match location.as_bytes() {
        _ if first_segment.contains(':') => location.to_owned(),
        [b'/', b'/', ..] => format!("{scheme}:{location}"),
        [b'/', ..] => format!("{scheme}://{authority}{location}"),
        [b'?', ..] => format!("{scheme}://{authority}{path}{location}"),
        _ => format!(
            "{scheme}://{authority}{}/{location}",
            path.rsplit_once('/')?.0
        ),
    };
    url("Location", &text).ok()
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

/// Whether the host is `localhost` or a loopback address.
pub fn is_local(url: &Uri) -> bool {
    host(url) == "localhost" || host(url).parse().is_ok_and(is_loopback)
}

fn port(url: &Uri) -> u16 {
    let default = if is_https(url) { 443 } else { 80 };
    url.port_u16().unwrap_or(default)
}

fn is_same_origin(one: &Uri, other: &Uri) -> bool {
    one.scheme() == other.scheme() && one.authority() == other.authority()
}

const FORM: &str = "application/x-www-form-urlencoded";
const DOWNLOAD_SECONDS: u64 = 120;
const REDIRECTS_MAX: usize = 5;
/// The longest wait for a turn, in multiples of the timeout.
const WAIT_TIMEOUTS_MAX: usize = 6;
const QUESTIONS_MAX: usize = 32;
const ANSWER_BYTES_MAX: usize = 1 << 20;
