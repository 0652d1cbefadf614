//! A protocol-independent view of open connections, for listings and events.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

pub use menzil_amqp1::{LinkView, SessionView};
use menzil_base::host;
use menzil_core::{Notice, NoticeKind};
use menzil_model::{ChannelId, ConnectionId, Name, Table, Value, text_of};

use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::shard_driver::ShardDriver;

/// What is known about a connection once it is open.
pub struct ConnectionInfo {
    pub connected_at_ms: u64,
    /// The server's end of the socket.
    pub local_address: SocketAddr,
    pub user: Name,
    pub handshake: Handshake,
}

/// What the client and the server negotiated.
pub struct Handshake {
    /// The protocol and its version as RabbitMQ writes them, such as `Web MQTT 3-1-1`.
    pub protocol: &'static str,
    /// The heartbeat or keep-alive interval; 0 is none.
    pub timeout_seconds: u64,
    pub client: ClientInfo,
    pub channels: Option<Box<ChannelHandshake>>,
}

/// What a protocol with SASL and channels negotiates in addition.
pub struct ChannelHandshake {
    pub auth_mechanism: &'static str,
    pub channel_max: u16,
    pub frame_max: u32,
}

/// How the client describes itself.
pub enum ClientInfo {
    Properties(Table),
    /// The container identifier and the properties of an AMQP 1.0 client.
    Container(Name, Table),
    /// The client identifier of a protocol without client properties, such as MQTT.
    Id(Bytes),
}

/// An open connection. Do not store it: it keeps the socket open.
#[derive(Clone)]
pub struct ConnectionView {
    pub handle: Arc<ConnectionHandle>,
    pub shard: Arc<ShardDriver>,
    pub info: Arc<ConnectionInfo>,
}

/// All open connections, in no particular order.
pub fn connections(node: &Node) -> impl Iterator<Item = ConnectionView> + use<> {
    let handles: Vec<_> = node.connections.lock().values().cloned().collect();
    let is_open = |handle: &Arc<ConnectionHandle>| {
        !handle.is_closed.load(std::sync::atomic::Ordering::Relaxed)
    };
    handles
        .into_iter()
        .filter(is_open)
        .filter_map(ConnectionView::from_handle)
}

pub fn connection(node: &Node, id: ConnectionId) -> Option<ConnectionView> {
    ConnectionView::from_handle(Arc::clone(node.connections.lock().get(&id)?))
}

impl ConnectionView {
    /// Creates the view of a connection, or returns `None` if its handshake is not complete.
    pub(crate) fn from_handle(handle: Arc<ConnectionHandle>) -> Option<Self> {
        let info = handle.info.lock().clone()?;
        Some(Self {
            shard: Arc::clone(handle.shard()?),
            info,
            handle,
        })
    }

    /// The connection's name in RabbitMQ's format: `127.0.0.1:40000 -> 127.0.0.1:5672`.
    pub fn name(&self) -> String {
        format!("{} -> {}", self.handle.peer, self.info.local_address)
    }

    /// The name that the client chose: its `connection_name` property, or else its identifier.
    pub fn client_name(&self) -> Option<String> {
        let name = match &self.info.handshake.client {
            ClientInfo::Id(client_id) => client_id,
            ClientInfo::Properties(properties) => connection_name_property(properties)?,
            ClientInfo::Container(container, properties) => {
                connection_name_property(properties).unwrap_or(container.as_bytes())
            }
        };
        if name.is_empty() {
            return None;
        }
        Some(text_of(name.get(..Name::BYTES_MAX).unwrap_or(name)))
    }

    /// The name of one of its channels.
    pub fn channel_name(&self, channel: ChannelId) -> String {
        format!("{} ({})", self.name(), channel.number())
    }

    /// The protocol and its version in RabbitMQ's format.
    pub fn protocol(&self) -> &'static str {
        self.info.handshake.protocol
    }

    /// The sessions of an AMQP 1.0 connection; `None` for other protocols.
    pub fn sessions(&self) -> Option<Vec<SessionView>> {
        self.handle
            .outbound()
            .amqp1()
            .map(|endpoint| endpoint.sessions())
    }

    /// Publishes on that channel whose confirms wait for the disk.
    pub fn unconfirmed_count(&self, channel: ChannelId) -> u64 {
        self.handle.outbound().unconfirmed_count(channel)
    }
}

fn connection_name_property(properties: &Table) -> Option<&[u8]> {
    if let Value::LongString(name) = properties.find(b"connection_name")? {
        Some(name)
    } else {
        None
    }
}

impl Node {
    /// Raises an event about a connection, if it has been opened.
    pub fn raise_connection_event(&self, routing_key: &str, handle: &Arc<ConnectionHandle>) {
        if !self.events.is_enabled() {
            return;
        }
        let Some(connection) = ConnectionView::from_handle(Arc::clone(handle)) else {
            return;
        };
        let notice = with_node_and_user(Notice::event(routing_key), &connection)
            .text("name", connection.name().as_bytes())
            .text("protocol", connection.protocol().as_bytes())
            .text("peer_host", handle.peer.ip().to_string().as_bytes())
            .with("peer_port", Value::I32(handle.peer.port().into()))
            .with(
                "connected_at",
                Value::I64(connection.info.connected_at_ms.cast_signed()),
            );
        let notice = match &connection.info.handshake.client {
            ClientInfo::Properties(properties) | ClientInfo::Container(_, properties) => {
                notice.with("client_properties", Value::Table(properties.fields()))
            }
            ClientInfo::Id(client_id) => notice.text("client_id", client_id),
        };
        let shard = &connection.shard;
        // The event depends on no stored fact, so the index that it waits for is 0.
        self.events
            .queue_from_shard(&shard.name, notice, &shard.commit_progress, 0);
    }
}

/// Adds the node's name and the connection's user to an event or trace message.
pub(crate) fn with_node_and_user(notice: Notice, connection: &ConnectionView) -> Notice {
    let user = connection.info.user.as_bytes();
    let notice = notice
        .text("node", host::node_name().as_bytes())
        .text("user", user);
    match notice.kind {
        NoticeKind::Event => notice.text("user_who_performed_action", user),
        NoticeKind::Trace => notice,
    }
}
