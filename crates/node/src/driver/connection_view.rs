//! Connections of clients that were let in, of every protocol.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use menzil_amqp::Negotiated;
use menzil_base::host;
use menzil_core::{Notice, NoticeKind};
use menzil_model::Value;
use menzil_model::{ChannelId, ConnectionId, Name};
use menzil_mqtt::codec::Version;

use crate::driver::Node;
use crate::driver::link::{Link, Protocol};
use crate::driver::shard_driver::ShardDriver;

/// What is known of a connection once its handshake is through, and stays.
pub struct Opened {
    pub at_ms: u64,
    /// Our end.
    pub local: SocketAddr,
    pub user: Name,
    pub terms: Terms,
}

/// What the handshake came to.
pub enum Terms {
    Amqp(Negotiated),
    Mqtt {
        version: Version,
        client_id: Bytes,
        keep_alive_seconds: u64,
    },
}

/// See the module. It keeps the socket open: not to be kept.
#[derive(Clone)]
pub struct ConnectionView {
    pub link: Arc<Link>,
    pub shard: Arc<ShardDriver>,
    pub opened: Arc<Opened>,
}

/// All, in no order.
pub fn connections(node: &Node) -> impl Iterator<Item = ConnectionView> + use<> {
    let links: Vec<_> = node.links.lock().values().cloned().collect();
    links.into_iter().filter_map(ConnectionView::of)
}

pub fn connection(node: &Node, id: ConnectionId) -> Option<ConnectionView> {
    ConnectionView::of(Arc::clone(node.links.lock().get(&id)?))
}

impl ConnectionView {
    pub(crate) fn of(link: Arc<Link>) -> Option<Self> {
        Some(Self {
            shard: Arc::clone(link.shard()?),
            opened: Arc::clone(link.opened.get()?),
            link,
        })
    }

    /// As RabbitMQ names it: `127.0.0.1:40000 -> 127.0.0.1:5672`.
    pub fn name(&self) -> String {
        format!("{} -> {}", self.link.peer, self.opened.local)
    }

    /// The name of one of its channels.
    pub fn channel_name(&self, channel: ChannelId) -> String {
        format!("{} ({})", self.name(), channel.number())
    }

    /// As RabbitMQ writes it.
    pub fn protocol(&self) -> String {
        let Terms::Mqtt { version, .. } = &self.opened.terms else {
            return "AMQP 0-9-1".to_owned();
        };
        let web = if self.link.protocol == Protocol::MqttWs {
            "Web "
        } else {
            ""
        };
        let version = match version {
            Version::V3_1 => "3-1",
            Version::V3_1_1 => "3-1-1",
            Version::V5 => "5-0",
        };
        format!("{web}MQTT {version}")
    }

    /// Publishes on that channel whose confirms wait for the disk.
    pub fn unconfirmed(&self, channel: ChannelId) -> u64 {
        let mut outbound = self.link.outbound();
        outbound
            .amqp()
            .map_or(0, |outbound| outbound.unconfirmed(channel))
    }
}

impl Node {
    /// Tells of a connection, if it was let in.
    pub fn raise_of_connection(&self, routing_key: &str, link: &Arc<Link>) {
        let wanted = self.events.are_wanted().then(|| Arc::clone(link));
        let Some(connection) = wanted.and_then(ConnectionView::of) else {
            return;
        };
        let notice = signed(Notice::event(routing_key), &connection)
            .text("name", connection.name().as_bytes())
            .text("protocol", connection.protocol().as_bytes())
            .text("peer_host", link.peer.ip().to_string().as_bytes())
            .with("peer_port", Value::I32(link.peer.port().into()))
            .with(
                "connected_at",
                Value::I64(connection.opened.at_ms.cast_signed()),
            );
        let notice = match &connection.opened.terms {
            Terms::Amqp(terms) => notice.with(
                "client_properties",
                Value::Table(terms.client_properties.fields()),
            ),
            Terms::Mqtt { client_id, .. } => notice.text("client_id", client_id),
        };
        let shard = &connection.shard;
        self.events.pass_on(&shard.name, notice, (&shard.marks, 0));
    }
}

/// With the node and the user of that connection.
pub(crate) fn signed(notice: Notice, connection: &ConnectionView) -> Notice {
    let user = connection.opened.user.as_bytes();
    let notice = notice
        .text("node", host::node_name().as_bytes())
        .text("user", user);
    match notice.kind {
        NoticeKind::Event => notice.text("user_who_performed_action", user),
        NoticeKind::Trace => notice,
    }
}
