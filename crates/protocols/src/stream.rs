//! Connections of the RabbitMQ stream protocol.

mod connection;
mod executor;
mod framing;
mod handshake;

use std::sync::Arc;

use menzil_base::config::Protocol;
use menzil_node::driver::outbound::Outbound;

use self::connection::Connection;
pub(crate) use self::handshake::server_properties;
use crate::service::{self, Incoming};

/// A stream listener has no settings of its own.
pub(crate) struct Service;

impl service::Service for Service {
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, first_input: &mut [u8]) {
        let outbound = Outbound::Stream(menzil_stream::Outbound::default().into());
        if let Some(state) = incoming.admit(Protocol::Stream, outbound, None) {
            crate::connection::spawn(Connection::new(state), first_input);
        }
    }
}
