//! AMQP 0-9-1 connections.

mod connection;
mod executor;
pub(crate) mod sasl;

use std::sync::Arc;

use menzil_amqp::SessionConfig;
use menzil_base::config::{Protocol, Settings};
use menzil_node::driver::outbound::Outbound;

use crate::service::{self, Incoming};
use connection::Connection;
pub(crate) use connection::{log_refusal, why_not_opened};

/// The configuration that the connections of an AMQP listener share.
pub(crate) struct Service(Arc<SessionConfig>);

impl service::Service for Service {
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, first: &mut [u8]) {
        let outbound = Outbound::Amqp(menzil_amqp::Outbound::new(incoming.node.clock.now_ms()));
        if let Some(state) = incoming.admit(Protocol::Amqp, outbound, None) {
            crate::connection::spawn(Connection::new(state, &self.0), first);
        }
    }
}

impl Service {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self(Arc::new(SessionConfig {
            product: settings.product.clone(),
            version: menzil_base::host::RABBITMQ_VERSION.to_owned(),
            mechanisms: sasl::offered(settings, false),
            channel_max: settings.channel_max,
            frame_bytes_max: settings.frame_max.as_u32(),
            frame_bytes_max_before_tune: settings.initial_frame_max.as_u32(),
            heartbeat_seconds: settings.heartbeat_seconds,
            message_bytes_max: settings.message_bytes_max.0,
            assembling_bytes_max: settings.assembling_bytes_per_connection.0,
            chunk_bytes: settings.chunk_bytes(),
            handshake_ms: settings.handshake_timeout_seconds.saturating_mul(1000),
            ..SessionConfig::default()
        }))
    }
}
