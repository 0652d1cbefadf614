//! An AMQP listener, which chooses AMQP 0-9-1 or 1.0 by each client's protocol header.

use std::sync::Arc;

use menzil_amqp::SessionConfig;
use menzil_base::config::{Protocol, Settings};
use menzil_node::driver::outbound::Outbound;

use crate::amqp::{Connection, Listener};
use crate::connection::{ResumingClient, spawn};
use crate::sasl;
use crate::service::{self, Incoming};

const PROTOCOL_HEADER_BYTES: usize = 8;

/// The service of an AMQP listener.
pub(crate) struct Service {
    listener: Arc<Listener>,
}

impl service::Service for Service {
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, initial_input: &mut [u8]) {
        let outbound = Outbound::Amqp(Box::new(menzil_amqp::Outbound::new(
            incoming.node.clock.now_ms(),
        )));
        let Some(mut state) = incoming.admit(Protocol::Amqp, outbound, None) else {
            return;
        };
        let mut input = initial_input.to_vec();
        let accepted_at_ms = state.now_ms();
        tokio::spawn(async move {
            let deadline_ms = accepted_at_ms.saturating_add(self.listener.config.handshake_ms);
            state
                .read_ahead(&mut input, PROTOCOL_HEADER_BYTES, deadline_ms)
                .await;
            if menzil_amqp1::is_protocol_header(&input) {
                spawn(
                    crate::amqp1::Connection::new(state, accepted_at_ms),
                    &mut input,
                );
            } else {
                let listener = Arc::clone(&self.listener);
                spawn(Connection::new(state, listener, accepted_at_ms), &mut input);
            }
        });
    }

    fn restore(self: Arc<Self>, client: ResumingClient) -> Result<(), String> {
        Connection::restore(Arc::clone(&self.listener), client)
    }
}

impl Service {
    pub(crate) fn new(settings: &Settings, name: &str) -> Self {
        let offers_external = false;
        let config = Arc::new(SessionConfig {
            product: settings.product.clone(),
            version: menzil_base::host::RABBITMQ_VERSION.to_owned(),
            mechanisms: sasl::configured_mechanisms(settings, offers_external),
            channel_max: settings.channel_max,
            frame_bytes_max: settings.frame_max.as_u32(),
            frame_bytes_max_before_tune: settings.initial_frame_max.as_u32(),
            heartbeat_seconds: settings.heartbeat_seconds,
            message_bytes_max: settings.message_bytes_max.0,
            assembling_bytes_max: settings.assembling_bytes_per_connection.0,
            chunk_bytes: settings.chunk_bytes(),
            handshake_ms: settings.handshake_timeout_seconds.saturating_mul(1000),
            ..SessionConfig::default()
        });
        let listener = Arc::new(Listener {
            name: name.to_owned(),
            config,
        });
        Self { listener }
    }
}
