//! Serves HTTP/1.1 on one TCP, TLS or Unix socket connection.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{Request, Uri};
use axum::response::{IntoResponse as _, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use menzil_node::driver::Node;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::timeout;
use tower_service::Service as _;

use super::body::Kept;
use super::browser;
use super::client_io::ClientIo;
use super::quota::Place;
use super::slots::{Slot, Slots};

/// Where requests come from.
#[derive(Clone, Copy, Debug)]
pub enum Peer {
    /// The network.
    Tcp(SocketAddr),
    /// The socket in the data folder, which only its owner can open.
    Owner,
}

/// What the connections of an HTTP listener have in common.
#[derive(Clone)]
pub struct Service {
    router: Router,
    slots: Arc<Slots>,
}

impl Service {
    pub fn new(router: Router) -> Self {
        let slots = Arc::default();
        Self { router, slots }
    }

    /// To be held for a connection from its accept on. `None` where there are too many.
    pub fn slot(&self, peer: IpAddr) -> Option<Arc<Slot>> {
        self.slots.take(peer)
    }

    /// Answers requests until the client goes, stalls, or the server stops. `first` is what was
    /// read of the stream already.
    pub async fn serve(
        &self,
        node: &Node,
        mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        (peer, slot): (Peer, &Arc<Slot>),
        first: Vec<u8>,
    ) {
        let lent = ClientIo::new(&mut stream, first.into(), 3 * patience(node));
        self.converse(node, lent, peer, Arc::clone(slot)).await;
        // Closing with a refused body unread would take the refusal back.
        let _ = timeout(
            DISCARD_MAX,
            tokio::io::copy(&mut stream, &mut tokio::io::sink()),
        )
        .await;
    }

    async fn converse(&self, node: &Node, stream: ClientIo<'_>, peer: Peer, slot: Arc<Slot>) {
        let router = self.router.clone();
        let service = hyper::service::service_fn(move |request| {
            answer(router.clone(), peer, Place::new(&slot), request)
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(patience(node))
            .max_buf_size(HEAD_BYTES_MAX)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        let mut stopping = node.stopping.subscribe();
        // What fails here is the client's own doing, and it was told where it can be.
        tokio::select! {
            _ = connection.as_mut() => return,
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

async fn answer(
    mut router: Router,
    peer: Peer,
    place: Place,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    request.extensions_mut().insert(peer);
    let kept = Kept::default();
    request.extensions_mut().insert(place.clone());
    request.extensions_mut().insert(kept.clone());
    if let Some(uri) = without_last_slash(request.uri()) {
        *request.uri_mut() = uri;
    }
    let mut response = match browser::refuse_forgery(request.method(), request.headers()) {
        Ok(()) => router.call(request).await?,
        Err(refused) => refused.into_response(),
    };
    browser::protect(response.headers_mut());
    Ok(response.map(|answer| place.keep_for(answer)))
}

/// Clients ask for `/api/queues/` too.
fn without_last_slash(uri: &Uri) -> Option<Uri> {
    let path = uri
        .path()
        .strip_suffix('/')
        .filter(|path| !path.is_empty())?;
    format!("{path}?{}", uri.query().unwrap_or_default())
        .parse()
        .ok()
}

/// The first bytes of a stream: enough for [`is_mqtt`]. `None` where they do not come in time.
pub async fn opening(node: &Node, stream: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
    let mut first = vec![0; MQTT.len() + 1];
    let read = timeout(patience(node), stream.read_exact(&mut first)).await;
    read.ok()?.ok().map(|_| first)
}

/// Whether a connection that opens so asks for MQTT over WebSocket.
pub fn is_mqtt(first: &[u8]) -> bool {
    matches!(first.strip_prefix(MQTT), Some([b' ' | b'?', ..]))
}

fn patience(node: &Node) -> Duration {
    Duration::from_secs(node.settings.handshake_timeout_seconds)
}

const MQTT: &[u8] = b"GET /mqtt";
const HEAD_BYTES_MAX: usize = 64 << 10;
const DISCARD_MAX: Duration = Duration::from_secs(1);
