//! Accepts the connections of one listener and passes them to its protocol.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_admin::http;
use menzil_base::config::Protocol;
use menzil_base::host::is_loopback;
use menzil_base::log;
use menzil_base::transport::Stream;
use menzil_node::driver::{Endpoint, Node};
use menzil_protocols::preamble::Preamble;
use menzil_protocols::{Incoming, Service};
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;

use crate::bind::Socket;

/// The open files that are reserved for journal segments and the server's own sockets.
pub(crate) const RESERVED_FILES: u64 = 128;

/// Where the connections of one listener go.
pub(crate) struct Acceptor {
    pub(crate) node: Arc<Node>,
    /// The listener's name.
    pub(crate) name: String,
    /// The PROXY header and TLS handshake that precede the protocol, if the listener uses either.
    pub(crate) preamble: Option<Preamble>,
    /// The HTTP service, which gets every connection except WebSocket upgrades, which go to
    /// `messaging`.
    pub(crate) http: Option<http::Service>,
    /// The service of the listener's messaging protocol, such as AMQP or MQTT.
    pub(crate) messaging: Option<Arc<dyn Service>>,
}

impl Acceptor {
    /// Accepts connections until the server stops.
    pub(crate) async fn run(self: Arc<Self>, socket: Socket) {
        let mut stopping = self.node.stopping.subscribe();
        loop {
            let accepted = tokio::select! {
                accepted = socket.accept() => accepted,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            };
            match accepted {
                Ok((stream, peer)) => self.prepare(&socket, stream, peer),
                // A reset before the accept is normal.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    // The usual cause is too many open files. Connections wait in the kernel's
                    // listen queue meanwhile.
                    log::warn("cannot accept a connection", &[("why", &error)]);
                    tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                }
            }
        }
    }

    /// Sets up an accepted socket and runs its preamble, before it is dispatched.
    fn prepare(self: &Arc<Self>, socket: &Socket, stream: TcpStream, peer: SocketAddr) {
        if self.takes_reserved_file(&stream) {
            return self.count_refusal();
        }
        // Output is already batched, so Nagle's algorithm would only delay it.
        if let Socket::Tcp(_) = socket
            && let Err(error) = stream.set_nodelay(true)
        {
            log::debug(
                "connection lost right after accept",
                &[("peer", &peer), ("why", &error)],
            );
            return;
        }
        if self.preamble.is_none() {
            return self.dispatch(Stream::Plain(stream), peer);
        }
        // The PROXY and TLS handshakes run in a task of their own, so that their state does not
        // enlarge the long-lived task of the connection.
        let acceptor = Arc::clone(self);
        tokio::spawn(async move {
            if let Some(preamble) = &acceptor.preamble
                && let Some((stream, client)) = preamble.accept(&acceptor.node, stream, peer).await
            {
                acceptor.dispatch(stream, client);
            }
        });
    }

    /// Whether a socket has one of the last file descriptors, which the journal needs. The system
    /// assigns the lowest free number. HTTP may use half of them, so that the node can be managed.
    fn takes_reserved_file(&self, stream: &TcpStream) -> bool {
        let Some(limit) = getrlimit(Resource::Nofile).current else {
            return false;
        };
        let mut reserved = (limit / 10).min(RESERVED_FILES);
        if self.http.is_some() {
            reserved /= 2;
        }
        u64::from(stream.as_raw_fd().cast_unsigned()) >= limit - reserved
    }

    /// The counter of accepted connections counts TCP accepts, so it includes the refused ones.
    fn count_refusal(&self) {
        self.node
            .connections_accepted
            .fetch_add(1, Ordering::Relaxed);
        self.node
            .connections_refused
            .fetch_add(1, Ordering::Relaxed);
    }

    /// Passes a connection to the HTTP service if the listener has one, and otherwise to its
    /// messaging protocol.
    fn dispatch(self: &Arc<Self>, stream: Stream, peer: SocketAddr) {
        let Some(http) = self.http.clone() else {
            return self.start_messaging(stream, peer, &mut []);
        };
        // Each HTTP connection occupies one of a limited number of slots.
        let Some(slot) = http.reserve_slot(peer.ip()) else {
            return self.count_refusal();
        };
        let acceptor = Arc::clone(self);
        tokio::spawn(async move {
            // The service can evict this connection to give its slot to a new one.
            slot.run_until_evicted(acceptor.serve_http(http, stream, peer, &slot))
                .await;
        });
    }

    /// Serves HTTP, and passes a WebSocket upgrade on to MQTT. HTTP requests do not count against
    /// `connections_max`, so a full node can still be managed.
    async fn serve_http(
        &self,
        http: http::Service,
        mut stream: Stream,
        peer: SocketAddr,
        slot: &Arc<http::Slot>,
    ) {
        // MQTT over WebSocket is the only messaging protocol that shares a port with HTTP.
        let has_mqtt = self.messaging.is_some() && may_use_mqtt_on_http(&self.node, peer);
        limit_unsent(&stream, HTTP_UNSENT_BYTES_MAX);
        let upgrade_request = http
            .serve(
                &self.node,
                &mut stream,
                http::Peer::Tcp(peer),
                slot,
                has_mqtt,
            )
            .await;
        // A reload may have closed the MQTT listeners since this connection was accepted.
        if let Some(mut upgrade) = upgrade_request
            && may_use_mqtt_on_http(&self.node, peer)
        {
            // The client has asked for a WebSocket. MQTT gets the upgrade request as its first
            // input.
            limit_unsent(&stream, SYSTEM_UNSENT_LIMIT);
            self.start_messaging(stream, peer, &mut upgrade);
        }
    }

    fn start_messaging(&self, stream: Stream, peer: SocketAddr, input_already_read: &mut [u8]) {
        if let Some(service) = self.messaging.clone() {
            let incoming = Incoming {
                node: &self.node,
                stream,
                peer,
                listener: &self.name,
                // The client has connected directly, and not through another cluster node.
                entry_node: None,
            };
            service.accept(incoming, input_already_read);
        }
    }
}

/// Whether the HTTP port may serve MQTT to a client, who might have no other way to reach it.
pub(crate) fn may_use_mqtt_on_http(node: &Node, peer: SocketAddr) -> bool {
    let is_public_mqtt = |endpoint: &Endpoint| {
        matches!(endpoint.protocol, Protocol::Mqtt | Protocol::MqttWs)
            && !endpoint.is_tls
            && endpoint.address.ip().is_unspecified()
    };
    node.settings.http_mqtt_always
        || is_loopback(peer.ip())
        || node.endpoints.lock().iter().any(is_public_mqtt)
}

/// Limits the unsent bytes in the socket's buffer.
#[cfg(target_os = "linux")]
fn limit_unsent(stream: &Stream, bytes: u32) {
    let socket = match stream {
        Stream::Plain(socket) => socket,
        Stream::Tls(session, _) => session.get_ref().0,
        Stream::Tunnel(_) => return,
    };
    // The connection also works without the limit.
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes);
}

#[cfg(not(target_os = "linux"))]
fn limit_unsent(_: &Stream, _: u32) {}

/// The most unsent bytes in an HTTP socket's buffer. Without this limit, Linux reports a socket as
/// writable only after megabytes have drained, and a client that reads steadily would count as
/// stalled.
const HTTP_UNSENT_BYTES_MAX: u32 = 128 << 10;
/// The value of `TCP_NOTSENT_LOWAT` that restores the system's default.
const SYSTEM_UNSENT_LIMIT: u32 = 0;

const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);
