//! Carries one request to another node, with streaming bodies.
//!
//! ```text
//! node ── envelope: the caller and the virtual hosts ──► other node
//!      ◄── one byte: whether it leads them all ──
//!      ── HTTP/1.1 request ──►   ◄── response ──
//! ```
//! Invariant: nothing of the request is sent before the other node has agreed, so a refused request
//! can go to the next leader. A response whose node is lost ends with an error, so that it cannot
//! be mistaken for a complete one.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, header};
use axum::response::{IntoResponse as _, Response};
use hyper::body::Incoming;
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use menzil_cluster::NodeId;
use menzil_model::Name;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::shard_driver::{AdmissionGuard, ShardDriver};
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::time::timeout;

use super::{Content, Dispatcher, caller_of, here};
use crate::http::cluster::delegate::Delegate;
use crate::http::objects::queue_snapshot::LiveRequest;
use crate::http::prelude::*;
use crate::http::request::body::CachedBody;

const SERVICE: &str = "http";
/// Leaves room for two lists of all virtual host names, each name encoded as an array of numbers.
const ENVELOPE_BYTES_MAX: usize = 16 << 20;
/// Limits how much of a response each node buffers for a slow client. It is large enough for the
/// head of a request.
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// How long unread input is discarded before a connection is closed.
const DISCARD_MAX: Duration = Duration::from_secs(1);
/// The headers that are not forwarded, because they concern one connection or hold credentials.
static NOT_FORWARDED: [HeaderName; 7] = [
    header::AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::DATE,
    header::EXPECT,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// The first frame on a connection, which says who asks and for which virtual hosts.
#[derive(Deserialize, Serialize)]
struct Envelope {
    caller: Delegate,
    vhosts: Vec<Vec<u8>>,
    /// If the request is repeated for an event stream of `/api/live`, the age of that stream.
    watched_for: Option<Duration>,
}

/// A node that has agreed to answer.
pub(super) struct RemoteNode(client::conn::http1::SendRequest<Content>);

/// Connects to a node and sends the envelope. Returns `None` if the node is unreachable or does not
/// lead all of `vhosts`.
pub(super) async fn open(
    dispatcher: &Dispatcher,
    target: NodeId,
    parts: &Parts,
    vhosts: &[Name],
) -> Option<RemoteNode> {
    let cluster = dispatcher.cluster().ok()?;
    // While the guard exists, the other node can ask this one about the caller's permissions. The
    // connection's task therefore keeps it until the response has ended.
    let (caller, identity_guard) = Delegate::register(&dispatcher.admin, caller_of(parts).ok()?)?;
    let live_request = parts.extensions.get::<LiveRequest>();
    let envelope = Envelope {
        caller,
        vhosts: vhosts.iter().map(|name| name.as_bytes().to_vec()).collect(),
        watched_for: live_request.map(|live_request| live_request.stream_opened_at.elapsed()),
    };
    let envelope = serde_json::to_vec(&envelope).ok()?;

    let negotiation = Box::pin(async {
        let mut stream = Box::new(cluster.peers.open(target, SERVICE).await.ok()?);
        write_frame(&mut stream, &envelope).await.ok()?;
        let reply = read_frame(&mut stream, 1).await.ok()?;
        let leads_all_vhosts = reply.first() == Some(&1);
        leads_all_vhosts.then_some(stream)
    });
    let stream = TokioIo::new(cluster.while_alive(target, negotiation).await?);

    let (sender, connection) = client::conn::http1::Builder::new()
        .max_buf_size(BUFFER_BYTES_MAX)
        .handshake(stream)
        .await
        .ok()?;
    tokio::spawn(cluster.while_alive(target, async move {
        let _identity_guard = identity_guard;
        connection.await.ok()
    }));
    Some(RemoteNode(sender))
}

impl RemoteNode {
    /// Sends the request. Returns `None` if the node is lost before it responds.
    pub(super) async fn send(mut self, parts: &Parts, body: Content) -> Option<Response> {
        let mut request = Request::new(body);
        // `HEAD` is forwarded as `GET`, and this node's router removes the response's body.
        if parts.method != Method::HEAD {
            request.method_mut().clone_from(&parts.method);
        }
        request.uri_mut().clone_from(&parts.uri);
        request.headers_mut().clone_from(&parts.headers);
        for name in &NOT_FORWARDED {
            request.headers_mut().remove(name);
        }
        self.0.ready().await.ok()?;
        let (head, body) = self.0.send_request(request).await.ok()?.into_parts();
        let mut response = Response::new(Content::new(body));
        *response.status_mut() = head.status;
        *response.headers_mut() = head.headers;
        for name in &NOT_FORWARDED {
            response.headers_mut().remove(name);
        }
        Some(response)
    }
}

/// Registers the service that answers forwarded requests. It applies no limit on concurrent
/// requests, because the forwarding node has applied the caller's limits.
pub(super) fn register_service(dispatcher: &Dispatcher, cluster: &Cluster) {
    let dispatcher = dispatcher.clone();
    cluster.peers.serve(SERVICE, move |from, stream| {
        let dispatcher = dispatcher.clone();
        async move {
            if let Some(cluster) = &dispatcher.admin.node.cluster {
                let served = serve_connection(&dispatcher, cluster, from, Box::new(stream));
                cluster.while_alive(from, Box::pin(served)).await;
            }
        }
    });
}

/// Reads an envelope, tells the sender whether this node leads its virtual hosts, and serves the
/// request. Returns `None` if the request is declined or the connection fails.
async fn serve_connection(
    dispatcher: &Dispatcher,
    cluster: &Cluster,
    from: NodeId,
    mut stream: Box<PeerStream>,
) -> Option<()> {
    let node = &dispatcher.admin.node;
    let envelope = read_frame(&mut stream, ENVELOPE_BYTES_MAX).await.ok()?;
    let envelope: Envelope = serde_json::from_slice(&envelope).ok()?;
    let vhosts: Vec<_> = envelope
        .vhosts
        .iter()
        .map(|name| Name::truncated_from(name))
        .collect();
    // This subscription counts the request as an open HTTP connection until it is dropped.
    let connection_guard = node.http_connections.subscribe();
    let admitted = here::admit_to_shards(node, &vhosts);
    write_frame(&mut stream, &[u8::from(admitted.is_some())])
        .await
        .ok()?;

    // An admission registers the request with a shard, which is the state of a virtual host. A
    // transfer of the leadership waits for the request while the admissions are held.
    let (shards, admissions) = admitted?;
    let caller = envelope.caller.resolve_caller(node, cluster, from).ok();
    let admissions: Arc<[_]> = admissions.into();
    let live_request = envelope.watched_for.map(|age| LiveRequest {
        snapshots: Arc::clone(&dispatcher.admin.snapshots),
        stream_opened_at: Instant::now().checked_sub(age).unwrap_or_else(Instant::now),
    });

    let context = RequestContext {
        dispatcher: dispatcher.clone(),
        shards,
        caller,
        admissions,
        live_request,
    };
    let service = hyper::service::service_fn(move |request| {
        let context = context.clone();
        async move { Ok::<_, Infallible>(context.run(request).await.into_response()) }
    });
    let served = server::conn::http1::Builder::new()
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(&mut stream), service)
        .await;
    drop(connection_guard);
    // Closing with unread input resets the connection, and the peer could lose the error response.
    let _ = timeout(
        DISCARD_MAX,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await;
    served.ok()
}

/// The state that a connection's envelope establishes for its request.
#[derive(Clone)]
struct RequestContext {
    dispatcher: Dispatcher,
    shards: Vec<Arc<ShardDriver>>,
    /// The caller, or `None` if its account does not exist on this node.
    caller: Option<Caller>,
    admissions: Arc<[AdmissionGuard]>,
    live_request: Option<LiveRequest>,
}

impl RequestContext {
    async fn run(self, request: Request<Incoming>) -> Reply {
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(CachedBody::default());
        if let Some(live_request) = self.live_request {
            parts.extensions.insert(live_request);
        }
        let caller = self.caller.ok_or_else(ApiError::login_refused)?;
        parts.extensions.insert(caller);

        self.dispatcher.check_catalog(&parts).await?;
        let body = Content::new(body);
        Ok(here::run_request(&self.dispatcher, self.shards, &self.admissions, parts, body).await)
    }
}
