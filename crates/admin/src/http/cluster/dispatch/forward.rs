//! Carries one request to another node, with streaming bodies.
//!
//! ```text
//! node ── envelope: the caller and the virtual hosts ──► other node
//!      ◄── one byte: whether it leads them all ──
//!      ── HTTP/1.1 request ──►   ◄── response ──
//! ```
//! Invariant: nothing of the request is sent before the other node has agreed, so a refused request
//! can go to the next leader. A response whose node is lost ends with an error, never short.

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
/// Headers that concern one connection, and the credentials.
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
    to: NodeId,
    parts: &Parts,
    vhosts: &[Name],
) -> Option<RemoteNode> {
    let cluster = dispatcher.cluster().ok()?;
    // While the loan exists, the other node can ask this one about the caller's permissions. The
    // connection's task therefore keeps it until the response has ended.
    let (caller, loan) = Delegate::register(&dispatcher.admin, caller_of(parts).ok()?)?;
    let watched = parts.extensions.get::<LiveRequest>();
    let envelope = Envelope {
        caller,
        vhosts: vhosts.iter().map(|name| name.as_bytes().to_vec()).collect(),
        watched_for: watched.map(|watched| watched.stream_opened_at.elapsed()),
    };
    let envelope = serde_json::to_vec(&envelope).ok()?;

    let agreed = Box::pin(async {
        let mut stream = Box::new(cluster.peers.open(to, SERVICE).await.ok()?);
        write_frame(&mut stream, &envelope).await.ok()?;
        let leads = read_frame(&mut stream, 1).await.ok()?;
        (leads.first() == Some(&1)).then_some(stream)
    });
    let stream = TokioIo::new(cluster.while_alive(to, agreed).await?);

    let (sender, connection) = client::conn::http1::Builder::new()
        .max_buf_size(BUFFER_BYTES_MAX)
        .handshake(stream)
        .await
        .ok()?;
    tokio::spawn(cluster.while_alive(to, async move {
        let _loan = loan;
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
                let served = serve_one(&dispatcher, cluster, from, Box::new(stream));
                cluster.while_alive(from, Box::pin(served)).await;
            }
        }
    });
}

/// Reads an envelope, tells the sender whether this node leads its virtual hosts, and serves the
/// request. Returns `None` if the request is declined or the connection fails.
async fn serve_one(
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
    let serving = node.http_connections.subscribe();
    let admitted = here::admit_to_shards(node, &vhosts);
    write_frame(&mut stream, &[u8::from(admitted.is_some())])
        .await
        .ok()?;

    // A transfer of the leadership waits for the request while the admissions are held.
    let (shards, admissions) = admitted?;
    let caller = envelope.caller.resolve_caller(node, cluster, from).ok();
    let admissions: Arc<[_]> = admissions.into();
    let watched = envelope.watched_for.map(|age| LiveRequest {
        snapshots: Arc::clone(&dispatcher.admin.snapshots),
        stream_opened_at: Instant::now().checked_sub(age).unwrap_or_else(Instant::now),
    });

    let dispatcher = dispatcher.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(CachedBody::default());
        if let Some(watched) = &watched {
            parts.extensions.insert(watched.clone());
        }
        let dispatcher = dispatcher.clone();
        let shards = shards.clone();
        let caller = caller.clone();
        let admissions = Arc::clone(&admissions);
        async move {
            let answered = async {
                parts
                    .extensions
                    .insert(caller.ok_or_else(ApiError::login_refused)?);
                dispatcher.check_catalog(&parts).await?;
                Reply::Ok(
                    here::run_request(&dispatcher, shards, &admissions, parts, Content::new(body))
                        .await,
                )
            };
            Ok::<_, Infallible>(answered.await.into_response())
        }
    });
    let served = server::conn::http1::Builder::new()
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(&mut stream), service)
        .await;
    drop(serving);
    // Closing with unread input resets the connection, and the peer could lose the error response.
    let _ = timeout(
        DISCARD_MAX,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await;
    served.ok()
}
