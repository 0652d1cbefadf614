//! AMQP 0-9-1 connections.

mod connection;
mod executor;
mod sasl;

use std::net::SocketAddr;
use std::sync::Arc;

use menzil_amqp::SessionConfig;
use menzil_base::config::Settings;
use menzil_base::transport::Stream;
use menzil_node::driver::Node;

use crate::service;
use connection::Connection;

/// The configuration that the connections of an AMQP listener share.
pub(crate) struct Service(Arc<SessionConfig>);

impl service::Service for Service {
    fn accept(
        self: Arc<Self>,
        node: &Arc<Node>,
        stream: Stream,
        peer: SocketAddr,
        first: &mut [u8],
    ) {
        if let Some(id) = service::admit(node, None, peer) {
            crate::connection::spawn(Connection::new(node, &self.0, id, stream, peer), first);
        }
    }
}

impl Service {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self(Arc::new(SessionConfig {
            product: settings.product.clone(),
            mechanisms: sasl::offered(settings, false),
            channel_max: settings.channel_max,
            frame_bytes_max: settings.frame_max.as_u32(),
            heartbeat_seconds: settings.heartbeat_seconds,
            message_bytes_max: settings.message_bytes_max.0,
            assembling_bytes_max: settings.assembling_bytes_per_connection.0,
            chunk_bytes: settings.chunk_bytes(),
            handshake_ms: settings.handshake_timeout_seconds.saturating_mul(1000),
            ..SessionConfig::default()
        }))
    }
}
