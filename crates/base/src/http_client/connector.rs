//! Opens the connections of `hyper-util`'s client: TCP, then a proxy's tunnel and TLS as needed.
//!
//! Invariant: TLS runs inside the tunnel, so the proxy can neither read nor change a response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use super::RequestError;
use super::limiter::TIMED_OUT;
use super::proxy::{Proxy, read_connect_response};
use super::urls::{host, is_https, port};

/// Connects to the origin of a URL.
#[derive(Clone)]
pub(super) struct Connector {
    tls: TlsConnector,
    pub(super) proxy: Option<Arc<Proxy>>,
    /// The time limit for connecting. By default, only the time limit of the whole request applies.
    pub(super) timeout: Duration,
}

impl Connector {
    pub(super) fn new(tls: ClientConfig) -> Self {
        Self {
            tls: TlsConnector::from(Arc::new(tls)),
            proxy: None,
            timeout: Duration::MAX,
        }
    }

    async fn connect(self, url: Uri) -> Result<TokioIo<Box<dyn Stream>>, RequestError> {
        let socket = match &self.proxy {
            Some(proxy) if proxy.applies_to(&url) => open_tunnel(proxy, &url)
                .await
                .map_err(|error| format!("cannot connect through HTTPS_PROXY: {error}"))?,
            _ => open_socket(&url).await?,
        };
        if !is_https(&url) {
            return Ok(TokioIo::new(Box::new(socket)));
        }
        let server_name = host(&url).to_owned().try_into()?;
        let stream = self
            .tls
            .connect(server_name, socket)
            .await
            .map_err(|error| crate::tls::describe_https_failure(&error))?;
        Ok(TokioIo::new(Box::new(stream)))
    }
}

type Connecting<T> = Pin<Box<dyn Future<Output = Result<T, RequestError>> + Send>>;

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = RequestError;
    type Future = Connecting<Self::Response>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), RequestError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connecting = timeout(self.timeout, self.clone().connect(url));
        Box::pin(async { connecting.await.map_err(|_| TIMED_OUT)? })
    }
}

/// A connection with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl Stream for TcpStream {}
impl Stream for TlsStream<TcpStream> {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

async fn open_socket(url: &Uri) -> Result<TcpStream, RequestError> {
    crate::trial::check_outgoing()?;
    let socket = TcpStream::connect((host(url), port(url))).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Returns a connection to the proxy that leads to the host of `url`.
async fn open_tunnel(proxy: &Proxy, url: &Uri) -> Result<TcpStream, RequestError> {
    let mut socket = open_socket(&proxy.url).await?;
    socket
        .write_all(proxy.connect_request(url).as_bytes())
        .await?;
    read_connect_response(&mut socket).await?;
    Ok(socket)
}
