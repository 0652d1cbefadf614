//! Serves HTTP/1.1 on one TCP, TLS or Unix socket connection.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::{Method, Request, Uri};
use axum::response::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use menzil_base::config::Settings;
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::audit::SystemUser;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tower_service::Service as _;

use super::access_log::AccessEntry;
use super::client_io::ClientIo;
use super::quota::RequestPermit;
use super::site::{RequestInfo, SiteConfig};
use super::slots::{Slot, Slots};
use crate::http::request::body::CachedBody;

/// Where requests come from.
#[derive(Clone, Copy, Debug)]
pub enum Peer {
    /// The network.
    Tcp(SocketAddr),
    /// The socket in the data directory, which only its owner can open.
    ControlSocket,
}

/// What the connections of an HTTP listener have in common.
#[derive(Clone)]
pub struct Service {
    router: Router,
    /// Limits the number of open connections. Each holds one slot.
    slots: Arc<Slots>,
    /// The path prefix, the added headers and the CORS origins of the listener.
    site: Arc<SiteConfig>,
    /// The operating system user who connected to the control socket, for the audit trail.
    system_user: Option<Arc<SystemUser>>,
}

impl Service {
    pub fn new(router: Router) -> Self {
        Self {
            router,
            slots: Arc::default(),
            site: Arc::default(),
            system_user: None,
        }
    }

    /// Serves the API with the prefix, headers and origins of the settings.
    pub fn for_api(router: Router, settings: &Settings) -> Self {
        Self {
            site: Arc::new(SiteConfig::new(settings)),
            ..Self::new(router)
        }
    }

    /// Returns the service for one connection of the socket in the data directory.
    pub(super) fn for_system_user(self, user: Option<SystemUser>) -> Self {
        Self {
            system_user: user.map(Arc::new),
            ..self
        }
    }

    /// Reserves a slot for a newly accepted connection. Returns `None` if there are too many
    /// connections.
    pub fn reserve_slot(&self, peer: IpAddr) -> Option<Arc<Slot>> {
        self.slots.reserve(peer)
    }

    /// Answers requests until the client leaves or stalls, or the server stops.
    ///
    /// If `has_mqtt` is true, a request may ask for an upgrade to MQTT over WebSocket (RFC 9110
    /// §7.8). It need not be the first request, because proxies reuse connections. The function
    /// then returns the bytes of that unanswered request and of the input after it, and otherwise
    /// `None`.
    pub async fn serve(
        &self,
        node: &Node,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin + Send),
        peer: Peer,
        slot: &Arc<Slot>,
        has_mqtt: bool,
    ) -> Option<Vec<u8>> {
        let is_query = AtomicBool::new(false);
        let write_timeout = 3 * handshake_timeout(node);
        let client_io = ClientIo::new(stream, write_timeout, &is_query);
        let upgrade = self
            .serve_requests(node, client_io, peer, Arc::clone(slot), has_mqtt, &is_query)
            .await;
        if upgrade.is_none() {
            // Closing with unread input resets the connection, and the client could lose the error
            // response.
            let _ = timeout(
                DISCARD_TIME_MAX,
                tokio::io::copy(stream, &mut tokio::io::sink()),
            )
            .await;
        }
        upgrade
    }

    /// Starts the request's entry in the access log, attaches the system user, and removes the path
    /// prefix.
    fn prepare_request(
        &self,
        peer: Peer,
        slot: &Arc<Slot>,
        request: &mut Request<Incoming>,
    ) -> RequestContext {
        let log_entry = match peer {
            Peer::Tcp(address) => AccessEntry::start(address.ip(), request),
            Peer::ControlSocket => None,
        };
        if let Some(user) = &self.system_user {
            request.extensions_mut().insert(Arc::clone(user));
        }
        RequestContext {
            site: Arc::clone(&self.site),
            request_info: self.site.prepare_request(request),
            router: self.router.clone(),
            permit: RequestPermit::new(slot),
            peer,
            log_entry,
        }
    }

    /// Runs hyper on the connection. Returns the bytes of an MQTT upgrade request, as
    /// [`Service::serve`] describes.
    async fn serve_requests(
        &self,
        node: &Node,
        stream: ClientIo<'_>,
        peer: Peer,
        slot: Arc<Slot>,
        has_mqtt: bool,
        is_query: &AtomicBool,
    ) -> Option<Vec<u8>> {
        // This subscription counts the connection as open until it is dropped.
        let _open_connection = node.http_connections.subscribe();
        let (upgrade_sender, mut upgrades) = mpsc::channel(1);
        let has_request = &AtomicBool::new(false);
        let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
            has_request.store(true, Ordering::Relaxed);
            let context = self.prepare_request(peer, &slot, &mut request);
            is_query.store(queries_documents(&request), Ordering::Relaxed);
            let wants_upgrade = has_mqtt && is_mqtt_upgrade(&request);
            let is_upgrade = wants_upgrade
                && upgrade_sender
                    .try_send(encode_request_head(&request))
                    .is_ok();

            async move {
                if is_upgrade {
                    // The `select!` below takes over the socket, so this request gets no response.
                    std::future::pending::<()>().await;
                }
                answer(context, request).await
            }
        });

        let mut connection =
            connection_builder(node).serve_connection(TokioIo::new(stream), service);
        let mut stopping = node.stopping.subscribe();
        // Connection errors are caused by the client, and hyper reports them to it where possible.
        tokio::select! {
            biased;
            _ = &mut connection => return None,
            Some(mut head) = upgrades.recv() => {
                head.extend_from_slice(&connection.into_parts().read_buf);
                return Some(head);
            }
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }

        // The server is stopping. A connection without a request is closed at once, because a
        // graceful shutdown would wait for the rest of its first request head.
        if !has_request.load(Ordering::Relaxed) {
            return None;
        }
        Pin::new(&mut connection).graceful_shutdown();
        tokio::select! {
            _ = connection => None,
            Some(_) = upgrades.recv() => None,
        }
    }
}

/// The state that is needed to answer one request.
struct RequestContext {
    router: Router,
    site: Arc<SiteConfig>,
    request_info: RequestInfo,
    peer: Peer,
    permit: RequestPermit,
    log_entry: Option<Box<AccessEntry>>,
}

/// Answers a request, and writes its entry in the access log.
async fn answer(
    mut context: RequestContext,
    request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let log_entry = context.log_entry.take();
    let response = route(context, request).await?;
    if let Some(log_entry) = log_entry {
        log_entry.finish(&response);
    }
    Ok(response)
}

/// Normalizes a request's path, routes the request, and completes the headers of its response.
async fn route(
    context: RequestContext,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let RequestContext {
        mut router,
        site,
        request_info,
        peer,
        permit,
        ..
    } = context;
    let intercepted = site.intercept(&request_info, &request);
    request.extensions_mut().insert(peer);
    // This handle keeps the body's memory reserved until the response is ready.
    let cached_body = CachedBody::default();
    request.extensions_mut().insert(permit.clone());
    request.extensions_mut().insert(cached_body.clone());
    if let Some(uri) = without_trailing_slash(request.uri()) {
        *request.uri_mut() = uri;
    }
    if let Some(uri) = without_double_escaping(request.uri()) {
        *request.uri_mut() = uri;
    }
    let mut response = match intercepted {
        Some(response) => response,
        None => router.call(request).await?,
    };
    site.add_response_headers(request_info, response.headers_mut());
    Ok(response.map(|body| permit.hold_until_sent(body)))
}

/// Removes a trailing slash, because clients also request paths such as `/api/queues/`.
fn without_trailing_slash(uri: &Uri) -> Option<Uri> {
    let path = uri
        .path()
        .strip_suffix('/')
        .filter(|path| !path.is_empty())?;
    format!("{path}?{}", uri.query().unwrap_or_default())
        .parse()
        .ok()
}

/// Corrects the path with which Prometheus requests `/api/series/…/metrics`. Returns `None` for any
/// other request.
///
/// Prometheus escapes the path of a scrape again, so the virtual host `/` arrives as `%252F`.
fn without_double_escaping(uri: &Uri) -> Option<Uri> {
    let path = uri.path();
    let is_scrape = path.starts_with("/api/series/") && path.ends_with("/metrics");
    if !is_scrape {
        return None;
    }
    let path = path.replace("%252F", "%2F").replace("%252f", "%2F");
    format!("{path}?{}", uri.query().unwrap_or_default())
        .parse()
        .ok()
}

/// Returns whether the request is a query on messages that are stored as JSON documents. A query
/// changes nothing, so it can be cancelled when its client disconnects.
fn queries_documents(request: &Request<Incoming>) -> bool {
    let path = request.uri().path();
    if path.starts_with("/api/series/") {
        return true;
    }
    let is_query_path = path.starts_with("/api/collections/") || path.starts_with("/api/sql/");
    is_query_path && request.method() == Method::POST
}

fn is_mqtt_upgrade(request: &Request<Incoming>) -> bool {
    let path = request.uri().path();
    request.method() == Method::GET && MQTT_PATHS.contains(&path.strip_suffix('/').unwrap_or(path))
}

/// Returns the request line and headers, for the WebSocket handshake to parse.
fn encode_request_head(request: &Request<Incoming>) -> Vec<u8> {
    let mut head = format!("GET {} {:?}\r\n", request.uri().path(), request.version()).into_bytes();
    for (name, value) in request.headers() {
        head.extend([name.as_str().as_bytes(), b":", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend_from_slice(b"\r\n");
    head
}

fn connection_builder(node: &Node) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(handshake_timeout(node))
        .max_buf_size(HEAD_BYTES_MAX)
        .half_close(true);
    builder
}

fn handshake_timeout(node: &Node) -> Duration {
    Duration::from_secs(node.settings.handshake_timeout_seconds)
}

/// The paths of MQTT over WebSocket. `/ws` is RabbitMQ's default.
const MQTT_PATHS: [&str; 2] = ["/mqtt", "/ws"];
const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long unread input is discarded before a connection is closed.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(1);
