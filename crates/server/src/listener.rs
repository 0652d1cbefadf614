//! Accepts connections, and survives what accepting can fail of.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_admin::http;
use menzil_base::config::Address;
use menzil_base::log;
use menzil_base::transport::Stream;
use menzil_model::ConnectionId;
use menzil_node::driver::Node;
use menzil_node::driver::link::Protocol;
use menzil_protocols::amqp;
use menzil_protocols::mqtt;
use menzil_protocols::preamble::Preamble;
use tokio::net::{TcpListener, TcpStream};

/// What is spoken where a listener listens.
#[derive(Clone)]
pub(crate) enum Speaks {
    /// AMQP 0-9-1.
    Amqp(Arc<menzil_amqp::SessionConfig>),
    /// MQTT, over TCP or over WebSocket.
    Mqtt(Arc<mqtt::Service>, Protocol),
    /// HTTP, and maybe MQTT over WebSocket at `/mqtt`.
    Http(http::Service, Option<Arc<mqtt::Service>>),
}

impl Speaks {
    /// As in RabbitMQ's list of listeners.
    pub(crate) fn name(&self, is_tls: bool) -> &'static str {
        let (plain, secured) = match self {
            Self::Amqp(_) => ("amqp", "amqp/ssl"),
            Self::Mqtt(_, Protocol::MqttWs) => ("http/web-mqtt", "https/web-mqtt"),
            Self::Mqtt(..) => ("mqtt", "mqtt/ssl"),
            Self::Http(..) => ("http", "https"),
        };
        if is_tls { secured } else { plain }
    }
}

/// Binds the address of that setting, where it has one; the error names what to do.
pub(crate) async fn bind(setting: &str, address: &Address) -> Result<Option<TcpListener>, String> {
    let Some(address) = address.host_and_port() else {
        return Ok(None);
    };
    let error = match TcpListener::bind(address).await {
        Ok(listener) => {
            // If this fails, the standard library's backlog of 128 stays.
            let _ = rustix::net::listen(&listener, BACKLOG);
            return Ok(Some(listener));
        }
        Err(error) => error,
    };
    let means = if setting.contains('.') {
        format!("address in [{setting}]")
    } else if setting.ends_with("_tls") || setting.ends_with("_wss") {
        format!("--set {setting}=ADDR")
    } else {
        let (flag, variable) = (setting.replace('_', "-"), setting.to_ascii_uppercase());
        format!("--{flag} ADDR or MENZIL_{variable}")
    };
    let advice = if error.kind() == io::ErrorKind::AddrInUse {
        let next = address.rsplit_once(':').and_then(|(host, port)| {
            let next = port.parse::<u16>().ok()?.checked_add(1)?;
            Some(format!(", such as {host}:{next}"))
        });
        format!(
            "another program listens there: stop it, or choose another port with {means}{} \
             (port 0 picks a free one, off listens nowhere)",
            next.unwrap_or_default()
        )
    } else {
        format!("choose an address of this machine and a port that may be used with {means}")
    };
    Err(format!("cannot listen on {address}: {error}; {advice}"))
}

/// Accepts until the server stops.
pub(crate) async fn accept_loop(
    node: Arc<Node>,
    listener: TcpListener,
    preamble: Option<Arc<Preamble>>,
    speaks: Speaks,
) {
    let mut stopping = node.stopping.subscribe();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopping.wait_for(|stopping| *stopping) => return,
        };
        match accepted {
            Ok((stream, peer)) => admit(&node, preamble.as_ref(), &speaks, stream, peer),
            Err(error) => {
                // Mostly the process has too many files open: connections wait in the
                // kernel's list meanwhile. One that was reset before it was accepted is normal.
                if error.kind() != io::ErrorKind::ConnectionAborted {
                    log::warn("cannot accept a connection", &[("why", &error)]);
                    tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                }
            }
        }
    }
}

fn admit(
    node: &Arc<Node>,
    preamble: Option<&Arc<Preamble>>,
    speaks: &Speaks,
    stream: TcpStream,
    peer: SocketAddr,
) {
    // Frames are written as batches already; waiting for more would only delay them.
    if let Err(error) = stream.set_nodelay(true) {
        log::debug(
            "connection lost at once",
            &[("peer", &peer), ("why", &error)],
        );
        return;
    }
    let Some(preamble) = preamble.cloned() else {
        return begin(node, speaks, Stream::Plain(stream), peer);
    };
    // A task of its own, so that the connection's has no room for a handshake.
    let (node, speaks) = (Arc::clone(node), speaks.clone());
    tokio::spawn(async move {
        if let Some((stream, client)) = preamble.pass(&node, stream, peer).await {
            begin(&node, &speaks, stream, client);
        }
    });
}

fn begin(node: &Arc<Node>, speaks: &Speaks, stream: Stream, peer: SocketAddr) {
    match speaks {
        Speaks::Amqp(config) => {
            if let Some(id) = number(node, None, peer) {
                amqp::Connection::new(node, config, id, stream, peer).spawn();
            }
        }
        Speaks::Mqtt(service, protocol) => {
            if let Some(id) = number(node, Some(service), peer) {
                let connection =
                    mqtt::Connection::new(node, service, (id, *protocol), stream, peer);
                connection.spawn(&mut []);
            }
        }
        Speaks::Http(service, mqtt) => {
            let Some(slot) = service.slot(peer.ip()) else {
                node.connections_accepted.fetch_add(1, Ordering::Relaxed);
                node.connections_refused.fetch_add(1, Ordering::Relaxed);
                return;
            };
            let (node, service, mqtt) = (Arc::clone(node), service.clone(), mqtt.clone());
            tokio::spawn(async move {
                slot.hold(serve_http(node, service, mqtt, stream, (peer, &slot)))
                    .await;
            });
        }
    }
}

/// Requests do not count against `connections_max`: a node that is full can still be managed.
async fn serve_http(
    node: Arc<Node>,
    service: http::Service,
    mqtt: Option<Arc<mqtt::Service>>,
    mut stream: Stream,
    (peer, slot): (SocketAddr, &Arc<http::Slot>),
) {
    let Some(mut first) = http::opening(&node, &mut stream).await else {
        return;
    };
    let Some(mqtt) = mqtt.filter(|_| http::is_mqtt(&first)) else {
        return service
            .serve(&node, stream, (http::Peer::Tcp(peer), slot), first)
            .await;
    };
    if let Some(id) = number(&node, Some(&mqtt), peer) {
        let connection = mqtt::Connection::new(&node, &mqtt, (id, Protocol::MqttWs), stream, peer);
        connection.spawn(&mut first);
    }
}

/// Counts a connection. `None` where it is one too many.
fn number(node: &Node, service: Option<&mqtt::Service>, peer: SocketAddr) -> Option<ConnectionId> {
    let number = node.connections_accepted.fetch_add(1, Ordering::Relaxed) + 1;
    if let Some(most) = limit_reached(node, service) {
        let refused = node.connections_refused.fetch_add(1, Ordering::Relaxed);
        if refused.is_multiple_of(LOG_EVERY) {
            log::warn(
                "connection refused: there are as many as connections_max allows; raise it, or \
                 see who opens so many",
                &[("peer", &peer), ("connections_max", &most)],
            );
        }
        return None;
    }
    Some(ConnectionId(number))
}

/// The node's or the listener's `connections_max`, where there are so many.
fn limit_reached(node: &Node, service: Option<&mqtt::Service>) -> Option<usize> {
    if let Some(service) = service
        && service.open.load(Ordering::Relaxed) >= service.connections_max
    {
        return Some(service.connections_max);
    }
    Some(node.settings.connections_max).filter(|most| node.links.lock().len() >= *most)
}

/// Connections that may wait to be accepted, as when a fleet reconnects. The kernel lowers it to
/// `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);
const LOG_EVERY: u64 = 1000;
