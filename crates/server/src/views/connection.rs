//! Connections of clients that were let in, of every protocol.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use menzil_amqp::Negotiated;
use menzil_model::{ChannelId, ConnectionId, Name};
use menzil_mqtt::codec::Version;

use crate::driver::Node;
use crate::driver::link::{Link, Protocol};
use crate::driver::shard_driver::ShardDriver;

/// What is known of a connection once its handshake is through, and stays.
pub(crate) struct Opened {
    pub(crate) at_ms: u64,
    /// Our end.
    pub(crate) local: SocketAddr,
    pub(crate) user: Name,
    pub(crate) terms: Terms,
}

/// What the handshake came to.
pub(crate) enum Terms {
    Amqp(Negotiated),
    Mqtt {
        version: Version,
        client_id: Bytes,
        keep_alive_seconds: u64,
    },
}

/// See the module. It keeps the socket open: not to be kept.
#[derive(Clone)]
pub(crate) struct ConnectionView {
    pub(crate) link: Arc<Link>,
    pub(crate) shard: Arc<ShardDriver>,
    pub(crate) opened: Arc<Opened>,
}

/// All, in no order.
pub(crate) fn connections(node: &Node) -> impl Iterator<Item = ConnectionView> + use<> {
    let links: Vec<_> = node.links.lock().values().cloned().collect();
    links.into_iter().filter_map(ConnectionView::of)
}

pub(crate) fn connection(node: &Node, id: ConnectionId) -> Option<ConnectionView> {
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
    pub(crate) fn name(&self) -> String {
        format!("{} -> {}", self.link.peer, self.opened.local)
    }

    /// The name of one of its channels.
    pub(crate) fn channel_name(&self, channel: ChannelId) -> String {
        format!("{} ({})", self.name(), channel.number())
    }

    /// As RabbitMQ writes it.
    pub(crate) fn protocol(&self) -> String {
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
    pub(crate) fn unconfirmed(&self, channel: ChannelId) -> u64 {
        let mut outbound = self.link.outbound();
        outbound
            .amqp()
            .map_or(0, |outbound| outbound.unconfirmed(channel))
    }
}
