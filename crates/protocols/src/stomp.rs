//! STOMP connections, over TCP or WebSocket.

mod connection;
mod executor;
mod framing;
mod login;

use std::sync::Arc;

use menzil_base::config::{Listener, Protocol};
use menzil_base::websocket;
use menzil_model::Name;
use menzil_node::driver::outbound::Outbound;
use menzil_stomp::{Config, Framing};

use self::connection::Connection;
use crate::service::{self, Incoming};

/// What the connections of one listener share.
pub(crate) struct Service {
    protocol: Protocol,
    config: Arc<Config>,
    framing: Framing,
    /// The WebSocket options, or `None` for a plain TCP listener.
    websocket: Option<Arc<websocket::Options>>,
}

impl Service {
    pub(crate) fn new(listener: &Listener) -> Self {
        let settings = &listener.settings;
        let is_websocket = listener.protocol == Protocol::StompWs;
        let config = Config {
            topic_exchange: Name::truncated_from(settings.stomp_exchange.as_bytes()),
            connects_implicitly: settings.stomp_implicit_connect && !is_websocket,
            nack_requeues: settings.stomp_nack_requeue,
            initial_frame_bytes_max: settings.stomp_initial_frame_max.as_usize(),
            frame_bytes_max: settings.stomp_frame_max.as_usize(),
            message_bytes_max: settings.message_bytes_max.as_usize(),
            transaction_bytes_max: settings.tx_bytes_max.0,
            transaction_frames_max: settings.tx_messages_max,
            chunk_bytes: settings.chunk_bytes(),
        };
        let framing = if !is_websocket {
            Framing::Plain
        } else if settings.stomp_ws_frame == "binary" {
            Framing::Binary
        } else {
            Framing::Text
        };
        let websocket = if is_websocket {
            Some(Arc::new(websocket::Options {
                is_stomp: true,
                path: settings.stomp_ws_path.clone(),
                origins: settings.stomp_ws_origins.clone(),
                reads_credentials: settings.stomp_ws_http_auth,
            }))
        } else {
            None
        };
        Self {
            protocol: listener.protocol,
            config: Arc::new(config),
            framing,
            websocket,
        }
    }
}

impl service::Service for Service {
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, first_input: &mut [u8]) {
        let outbound = Outbound::Stomp(Box::new(menzil_stomp::Outbound::new(self.framing)));
        if let Some(state) = incoming.admit(self.protocol, outbound, None) {
            crate::connection::spawn(Connection::new(state, &self), first_input);
        }
    }
}
