//! The connection tasks of AMQP, MQTT, STOMP, Redis and stream clients: they join sockets, protocol
//! sessions and a node.
//!
//! Invariants:
//! - The broker's last frame follows the confirms of all messages that commit in time (ADR 0043).
//! - A planned close first executes the input that has arrived.
//!
//! This crate is internal; the stable paths are those that `menzil-server` re-exports.
#![expect(missing_docs, reason = "internal crate")]

mod amqp;
mod amqp1;
mod amqp_listener;
mod connection;
mod handover;
mod mqtt;
pub mod preamble;
mod resp;
mod resume;
mod reverse_dns;
mod sasl;
mod service;
mod stomp;
mod stream;
#[cfg(test)]
mod tests;
mod tunnels;

use std::sync::Arc;

use menzil_base::config::{Listener, Protocol};
use menzil_node::auth::sessions::TopicRules;
use menzil_node::driver::Node;

pub use connection::ResumingClient;
pub use service::{Incoming, Service};
pub use tunnels::serve_tunnels;

/// The service for a listener's messaging clients; `None` if it has none.
pub fn service_for(
    node: &Node,
    listener: &Listener,
    rules: Option<Arc<TopicRules>>,
) -> Option<Arc<dyn Service>> {
    Some(match listener.protocol {
        Protocol::Amqp | Protocol::Amqp1 => {
            Arc::new(amqp_listener::Service::new(&node.settings, &listener.name))
        }
        Protocol::Mqtt | Protocol::MqttWs | Protocol::Http => {
            Arc::new(mqtt::Service::new(node, listener, rules)?)
        }
        Protocol::Resp => {
            let mqtt = Arc::new(mqtt::Service::new(node, listener, rules)?);
            Arc::new(resp::Service { mqtt })
        }
        Protocol::Stream => Arc::new(stream::Service),
        Protocol::Stomp | Protocol::StompWs => Arc::new(stomp::Service::new(listener)),
        Protocol::Metrics => return None,
    })
}
