//! The interface between a listener and the protocol that it serves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::config::{Listener, Protocol, name_value_pairs};
use menzil_base::log;
use menzil_base::transport::Stream;
use menzil_model::ConnectionId;
use menzil_node::auth::sessions::TopicRules;
use menzil_node::driver::Node;
use menzil_node::driver::connection::{ConnectionHandle, TunnelOrigin};
use menzil_node::driver::outbound::Outbound;

use crate::connection::{ConnectionState, ResumingClient};

/// Each listener's name and service.
pub(crate) type Services = Vec<(String, Arc<dyn Service>)>;

/// The state that the connections of one listener share.
pub trait Service: Send + Sync {
    /// Starts a connection, or drops it if a connection limit is reached. `first` is input that
    /// was already read from the stream.
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, first: &mut [u8]);

    /// Continues a connection of the previous leader. An error is the text that the refused client
    /// gets.
    fn restore(self: Arc<Self>, _client: ResumingClient) -> Result<(), String> {
        Err("the new leader's listener has another protocol".to_owned())
    }

    /// Applies the listener's reloaded settings.
    fn reload(&self, _listener: &Listener, _rules: Option<Arc<TopicRules>>) {}
}

/// An accepted socket, after its PROXY header and TLS handshake.
pub struct Incoming<'a> {
    pub node: &'a Arc<Node>,
    pub stream: Stream,
    pub peer: SocketAddr,
    /// The listener's name.
    pub listener: &'a str,
    /// The node that the client is connected to, if that node forwards the client to this one.
    pub entry_node: Option<Box<TunnelOrigin>>,
}

impl Incoming<'_> {
    /// Counts the connection and registers it with the node. Returns `None` if a connection limit
    /// of the node or the protocol is reached. If the listener's own limit is reached, the caller
    /// passes that limit as `limit_reached`, and the connection is refused too.
    pub(crate) fn admit<R>(
        self,
        protocol: Protocol,
        outbound: Outbound,
        limit_reached: Option<usize>,
    ) -> Option<ConnectionState<R>> {
        let Self {
            node,
            stream,
            peer,
            listener,
            entry_node,
        } = self;
        let number = node.connections_accepted.fetch_add(1, Ordering::Relaxed) + 1;
        // The entry node of a tunnelled client has applied its own limits.
        if entry_node.is_none()
            && let Some(limit) = limit_reached.or_else(|| reached_limit_of(node, protocol))
        {
            count_refusal(node, peer, limit);
            return None;
        }

        let (reader, writer) = stream.into_split();
        let connection =
            ConnectionHandle::new(ConnectionId(number), peer, protocol, writer, outbound)
                .with_tunnel(entry_node);
        let state = ConnectionState::new(node, connection, reader, listener);
        if node.settings.reverse_dns_lookups {
            crate::reverse_dns::look_up(&state.connection);
        }
        Some(state)
    }
}

fn count_refusal(node: &Node, peer: SocketAddr, limit: usize) {
    let refused = node.connections_refused.fetch_add(1, Ordering::Relaxed);
    if refused.is_multiple_of(REFUSALS_PER_LOG_LINE) {
        log::warn(
            "connection refused: connections_max is reached; raise it, or check for clients \
             that leak connections",
            &[("peer", &peer), ("connections_max", &limit)],
        );
    }
}

/// Returns `connections_max` or the protocol's `protocol_connections_max`, if either is reached.
fn reached_limit_of(node: &Node, protocol: Protocol) -> Option<usize> {
    if node.connection_count() >= node.settings.connections_max {
        return Some(node.settings.connections_max);
    }

    // The setting names protocols as the statistics do.
    let mut limits = name_value_pairs(&node.settings.protocol_connections_max);
    let (_, limit_text) = limits.find(|(name, _)| Some(*name) == protocol.names().stats)?;
    let limit = limit_text.parse().ok()?;
    let connections = node.connections.lock();
    // Avoid counting by protocol while even the total is below the limit.
    if connections.len() < limit {
        return None;
    }
    // A tunnelled client counts only where its socket is.
    let count = connections
        .values()
        .filter(|connection| connection.protocol == protocol && connection.tunnel_origin.is_none())
        .count();
    (count >= limit).then_some(limit)
}

const REFUSALS_PER_LOG_LINE: u64 = 1000;
