//! The progress of a drain's gradual disconnection of this node's clients (`tasks/drain.rs`).

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

#[derive(Default)]
pub(crate) struct Drain {
    /// Clients are disconnected in the order of their connections, so far up to this one.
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
    /// Another node's listener like the one that a client has reached at `local`, as `HOST:PORT`.
    /// Different values of `turn` spread clients over the nodes.
    pub(crate) fn counterpart(
        &self,
        own: &[Listener],
        local: SocketAddr,
        turn: u64,
    ) -> Option<String> {
        let reached = own.iter().find(|one| one.address.port() == local.port())?;
        let is_alike = |one: &&Listener| one.protocol == reached.protocol;
        let position = own
            .iter()
            .filter(is_alike)
            .position(|one| one.address == reached.address)?;
        let nodes = self.other_nodes.lock();
        let references: Vec<_> = nodes
            .iter()
            .filter_map(|listeners| {
                let mut alike = listeners.iter().filter(is_alike);
                let same_port = alike.clone().find(|one| one.address.port() == local.port());
                same_port
                    .or_else(|| alike.nth(position))?
                    .reference(local.ip())
            })
            .collect();
        let at = usize::try_from(turn).ok()?.checked_rem(references.len())?;
        references.into_iter().nth(at)
    }
}

impl Listener {
    /// `None` for a loopback listener, unless the client has reached this node over loopback too.
    fn reference(&self, reached: IpAddr) -> Option<String> {
        let ip = self.address.ip();
        if ip.is_unspecified() {
            return Some(format!("{}:{}", self.host, self.address.port()));
        }
        (!ip.is_loopback() || reached.to_canonical().is_loopback())
            .then(|| self.address.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners(host: &str, all: &[(&str, &str)]) -> Vec<Listener> {
        let listener = |(protocol, address): &(&str, &str)| Listener {
            protocol: (*protocol).to_owned(),
            address: address.parse().unwrap(),
            host: host.to_owned(),
        };
        all.iter().map(listener).collect()
    }

    #[test]
    fn a_client_is_sent_to_a_listener_of_its_kind_that_it_can_reach() {
        let own = listeners(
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
        let sent_to = |local: &str| {
            [0, 1].map(|turn| {
                drain
                    .counterpart(&own, local.parse().unwrap(), turn)
                    .unwrap_or_default()
            })
        };
        assert_eq!(sent_to("10.0.0.1:1"), ["b:1", "10.0.0.3:7"]);
        assert_eq!(sent_to("10.0.0.1:2"), ["b:2", "b:2"]);
        assert_eq!(sent_to("127.0.0.1:2"), ["b:2", "127.0.0.1:8"]);
        assert_eq!(sent_to("10.0.0.1:3"), ["", ""]);
    }
}
