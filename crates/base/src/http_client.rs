//! An HTTP client for authentication backends, OpenTelemetry collectors, alerts, shovels and the
//! download of a definitions file.
//!
//! The client limits the size of a response. Its callers limit time and concurrency, for which
//! authentication backends use a [`RequestLimiter`].

mod connector;
mod limiter;
mod pool;
mod proxy;
mod urls;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION, USER_AGENT};
use hyper::http::uri::Authority;
use hyper::rt::{Read, Write};
use hyper::{HeaderMap, Method, Request, Response, Uri, http};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::time::timeout;
use tower_service::Service as _;

use self::connector::Connector;
pub use self::limiter::RequestLimiter;
use self::pool::Pool;
use self::proxy::Proxy;
pub use self::urls::{is_https, is_local, parse_url};
use crate::config::Settings;
use crate::tls::ClientOptions;

const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";
const DOWNLOAD_SECONDS: u64 = 120;
const REDIRECTS_MAX: usize = 5;
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The reason that a request failed. Failures are logged, so they never contain the request, which
/// may hold credentials.
pub type RequestError = Box<dyn Error + Send + Sync>;

/// Sends HTTP/1.1 requests, and reads each response into memory.
pub struct HttpClient {
    /// The headers that are sent with every request.
    pub(crate) headers: HeaderMap,
    response_bytes_max: usize,
    connector: Connector,
    pool: Option<Box<Pool>>,
}

impl HttpClient {
    /// Returns a client that opens a direct connection for each request.
    pub fn direct(tls: ClientConfig) -> Self {
        Self {
            headers: HeaderMap::new(),
            response_bytes_max: RESPONSE_BYTES_MAX,
            connector: Connector::new(tls),
            pool: None,
        }
    }

    /// Returns a client that honours `HTTPS_PROXY` and `NO_PROXY`.
    pub fn with_proxy(tls: ClientConfig) -> Self {
        let mut client = Self::direct(tls);
        client.connector.proxy = Proxy::from_environment().map(Arc::new);
        client
    }

    /// Returns a client that keeps its connections open. A request is sent again if its connection
    /// fails before the response, so requests must be idempotent.
    pub fn with_pool(tls: ClientConfig, settings: &Settings) -> Self {
        let mut client = Self::direct(tls);
        client.pool = Some(Box::new(Pool::new(client.connector.clone(), settings)));
        client
    }

    /// Downloads a public document. Redirects are followed to HTTPS URLs and within one origin.
    pub async fn download(&self, url: &Uri) -> Result<Bytes, RequestError> {
        let mut url = url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send(get_request(&url)?).await?;
            let location = match response.headers().get(LOCATION) {
                Some(location) if response.status().is_redirection() => location.to_str()?,
                _ => return body_of_success(response),
            };
            url = urls::resolve_redirect(&url, location)
                .filter(|next| is_https(next) || urls::is_same_origin(next, &url))
                .ok_or("the server redirects to a URL that does not begin with https://")?;
        }
        Err(format!("the server redirects more than {REDIRECTS_MAX} times").into())
    }

    /// Sends a GET, or a POST if there is a form, and returns the body of a successful response.
    /// The request may carry credentials, so no redirect is followed.
    pub async fn fetch(&self, url: &Uri, form: Option<String>) -> Result<Bytes, RequestError> {
        let request = match form {
            Some(form) => post_request(url, FORM_CONTENT_TYPE, form)?,
            None => get_request(url)?,
        };
        body_of_success(self.send(request).await?)
    }

    /// Sends a GET, and returns where the response redirects to, if it does.
    pub async fn redirect_target(&self, url: &Uri) -> Result<Option<String>, RequestError> {
        let response = self.send(get_request(url)?).await?;
        match response.headers().get(LOCATION) {
            Some(location) if response.status().is_redirection() => {
                Ok(Some(location.to_str()?.to_owned()))
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Posts a JSON document, and returns the body of a successful response.
    pub async fn post_json(&self, url: &Uri, json: String) -> Result<Bytes, RequestError> {
        let request = post_request(url, "application/json", json)?;
        body_of_success(self.send(request).await?)
    }

    /// Posts a JSON document, and returns the response whatever its status, without its body.
    pub async fn send_json(&self, url: &Uri, json: String) -> Result<Response<()>, RequestError> {
        let mut request = post_request(url, "application/json", json)?;
        request.headers_mut().extend(self.headers.clone());
        Ok(self.send_on_new_connection(request).await?.map(drop))
    }

    /// Opens a connection to the origin of a URL, on which the caller sends its own requests.
    pub async fn connect(
        &self,
        url: &Uri,
    ) -> Result<impl Read + Write + Send + Unpin + use<>, RequestError> {
        self.connector.clone().call(url.clone()).await
    }

    /// Posts a form, and returns the response whatever its status.
    pub async fn post_form(
        &self,
        url: &Uri,
        form: String,
        authorization: Option<&str>,
    ) -> Result<Response<Bytes>, RequestError> {
        let mut request = post_request(url, FORM_CONTENT_TYPE, form)?;
        if let Some(value) = authorization {
            request.headers_mut().insert(AUTHORIZATION, value.parse()?);
        }
        self.send(request).await
    }

    async fn send(&self, mut request: Request<String>) -> Result<Response<Bytes>, RequestError> {
        request.headers_mut().extend(self.headers.clone());

        if let Some(pool) = &self.pool {
            match Box::pin(pool.send(request.clone())).await {
                Ok((response, release)) => {
                    let response = self.read_body(response).await?;
                    // Wait until the connection is back in the pool, so that the next request can
                    // reuse it.
                    release.wait().await;
                    return Ok(response);
                }
                Err(error) if error.is_connect() => return Err(cause_of(&error)),
                // The server may have closed an idle connection, so a new one is tried.
                Err(_) => {}
            }
        }

        self.read_body(self.send_on_new_connection(request).await?)
            .await
    }

    async fn send_on_new_connection(
        &self,
        request: Request<String>,
    ) -> Result<Response<Incoming>, RequestError> {
        // A client that keeps no idle connections opens a new one for this request alone.
        let pending = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build(self.connector.clone())
            .request(request);
        pending.await.map_err(|error| cause_of(&error))
    }

    async fn read_body(
        &self,
        response: Response<Incoming>,
    ) -> Result<Response<Bytes>, RequestError> {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, self.response_bytes_max)
            .collect()
            .await?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

/// Downloads the URL in the setting `definitions`. Blocks the thread.
pub fn download_definitions(settings: &Settings, bytes_max: usize) -> Result<Bytes, RequestError> {
    let url = parse_url("definitions", &settings.definitions.to_string_lossy())?;
    let files = &settings.definitions_tls;
    let tls = ClientOptions {
        table: "definitions_tls",
        ca: files.ca.as_deref(),
        certificate: files.certificate.as_deref(),
        key: files.key.as_deref(),
        key_password: files.key_password.as_deref(),
    };
    let mut client = HttpClient::with_proxy(tls.config(settings)?);
    client.response_bytes_max = bytes_max;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let time_limit = Duration::from_secs(DOWNLOAD_SECONDS);
    runtime
        .block_on(async { timeout(time_limit, client.download(&url)).await })
        .map_err(|_| format!("the download took more than {DOWNLOAD_SECONDS} seconds"))?
}

fn get_request(url: &Uri) -> http::Result<Request<String>> {
    request_head(Method::GET, url).body(String::new())
}

fn post_request(url: &Uri, content_type: &str, body: String) -> http::Result<Request<String>> {
    request_head(Method::POST, url)
        .header(CONTENT_TYPE, content_type)
        .body(body)
}

fn request_head(method: Method, url: &Uri) -> http::request::Builder {
    Request::builder()
        .method(method)
        .uri(url)
        .header(HOST, url.authority().map_or("", Authority::as_str))
        .header(USER_AGENT, "menzil")
}

fn body_of_success(response: Response<Bytes>) -> Result<Bytes, RequestError> {
    if !response.status().is_success() {
        return Err(format!("the server responded with {}", response.status()).into());
    }
    Ok(response.into_body())
}

/// Returns the cause of an error of `hyper-util`, whose own text names only the step that failed.
fn cause_of(error: &dyn Error) -> RequestError {
    match error.source() {
        Some(cause) => cause.to_string().into(),
        None => error.to_string().into(),
    }
}

#[cfg(test)]
mod tests;
