//! The state of a drain, which gradually disconnects this node's clients before maintenance
//! (`tasks/drain.rs`). It includes the listeners of other nodes, to which clients are redirected.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

#[derive(Default)]
pub(crate) struct Drain {
    /// The number of requests that are about to drain this node, unless their checks fail.
    pub(crate) announcements: AtomicU64,
    /// The same for requests to stop it.
    pub(crate) stop_announcements: AtomicU64,
    /// The highest connection ID that the drain has reached. Clients are disconnected in the order
    /// of their IDs.
    pub(crate) last_connection: AtomicU64,
    /// The listeners of each other node that served clients when the disconnection began.
    pub(crate) other_nodes: Mutex<Vec<Vec<Listener>>>,
}

/// A listener, as other nodes know it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Listener {
    /// Its protocol's name in the HTTP API, which differs with TLS.
    pub(crate) protocol: String,
    pub(crate) address: SocketAddr,
    /// The host of the node's cluster address.
    pub(crate) host: String,
}

impl Drain {
    /// Returns, as `HOST:PORT`, a listener of another node that corresponds to the one that a
    /// client has reached at `local_address`. Different values of `rotation` spread clients over
    /// the nodes.
    pub(crate) fn redirect_address(
        &self,
        local_listeners: &[Listener],
        local_address: SocketAddr,
        rotation: u64,
    ) -> Option<String> {
        let reached = local_listeners
            .iter()
            .find(|listener| listener.address.port() == local_address.port())?;
        let has_same_protocol = |listener: &&Listener| listener.protocol == reached.protocol;
        let position = local_listeners
            .iter()
            .filter(has_same_protocol)
            .position(|listener| listener.address == reached.address)?;

        // On each node, prefer the same port, and then the same position among the protocol's
        // listeners.
        let nodes = self.other_nodes.lock();
        let addresses: Vec<_> = nodes
            .iter()
            .filter_map(|listeners| {
                let mut candidates = listeners.iter().filter(has_same_protocol);
                let same_port = candidates
                    .clone()
                    .find(|listener| listener.address.port() == local_address.port());
                same_port
                    .or_else(|| candidates.nth(position))?
                    .address_for_client(local_address.ip())
            })
            .collect();
        let index = usize::try_from(rotation)
            .ok()?
            .checked_rem(addresses.len())?;
        addresses.into_iter().nth(index)
    }
}

impl Listener {
    /// Returns the `HOST:PORT` to give to a client. A loopback listener has none, unless the client
    /// has reached this node over loopback too.
    fn address_for_client(&self, reached: IpAddr) -> Option<String> {
        let ip = self.address.ip();
        if ip.is_unspecified() {
            return Some(format!("{}:{}", self.host, self.address.port()));
        }
        if ip.is_loopback() && !reached.to_canonical().is_loopback() {
            return None;
        }
        Some(self.address.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners(host: &str, endpoints: &[(&str, &str)]) -> Vec<Listener> {
        let listener = |(protocol, address): &(&str, &str)| Listener {
            protocol: (*protocol).to_owned(),
            address: address.parse().unwrap(),
            host: host.to_owned(),
        };
        endpoints.iter().map(listener).collect()
    }

    #[test]
    fn a_client_is_sent_to_a_listener_of_its_kind_that_it_can_reach() {
        let local_listeners = listeners(
            "a",
            &[
                ("mqtt", "0.0.0.0:1"),
                ("mqtt", "0.0.0.0:2"),
                ("mqtt/ssl", "0.0.0.0:3"),
            ],
        );
        let drain = Drain::default();
        *drain.other_nodes.lock() = vec![
            listeners("b", &[("mqtt", "[::]:2"), ("mqtt", "[::]:1")]),
            listeners(
                "c",
                &[
                    ("amqp", "10.0.0.3:1"),
                    ("mqtt", "10.0.0.3:7"),
                    ("mqtt", "127.0.0.1:8"),
                ],
            ),
        ];
        let sent_to = |local_address: &str| {
            [0, 1].map(|rotation| {
                drain
                    .redirect_address(&local_listeners, local_address.parse().unwrap(), rotation)
                    .unwrap_or_default()
            })
        };
        assert_eq!(sent_to("10.0.0.1:1"), ["b:1", "10.0.0.3:7"]);
        assert_eq!(sent_to("10.0.0.1:2"), ["b:2", "b:2"]);
        assert_eq!(sent_to("127.0.0.1:2"), ["b:2", "127.0.0.1:8"]);
        assert_eq!(sent_to("10.0.0.1:3"), ["", ""]);
    }
}
