//! The interface between a listener and the protocol that it serves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_base::transport::Stream;
use menzil_model::ConnectionId;
use menzil_node::driver::Node;
use menzil_node::sessions::TopicRules;

/// The state that the connections of one listener share.
pub trait Service: Send + Sync {
    /// Starts a connection, or drops it if a connection limit is reached. `first` is input that
    /// was already read from the stream.
    fn accept(
        self: Arc<Self>,
        node: &Arc<Node>,
        stream: Stream,
        peer: SocketAddr,
        first: &mut [u8],
    );

    /// Applies the listener's reloaded settings.
    fn reload(&self, _settings: &Settings, _rules: Option<Arc<TopicRules>>) {}
}

/// Counts a new connection and numbers it. `None` if the node is at its `connections_max`, or if
/// `limit_reached` holds a limit of the listener.
pub(crate) fn admit(
    node: &Node,
    limit_reached: Option<usize>,
    peer: SocketAddr,
) -> Option<ConnectionId> {
    let number = node.connections_accepted.fetch_add(1, Ordering::Relaxed) + 1;
    let of_node =
        || Some(node.settings.connections_max).filter(|max| node.links.lock().len() >= *max);
    let Some(limit) = limit_reached.or_else(of_node) else {
        return Some(ConnectionId(number));
    };
    let refused = node.connections_refused.fetch_add(1, Ordering::Relaxed);
    if refused.is_multiple_of(REFUSALS_PER_LOG_LINE) {
        log::warn(
            "connection refused: connections_max is reached; raise it, or check for clients \
             that leak connections",
            &[("peer", &peer), ("connections_max", &limit)],
        );
    }
    None
}

const REFUSALS_PER_LOG_LINE: u64 = 1000;
